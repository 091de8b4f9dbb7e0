/* Many tokens times row-major weights with AVX-512 VNNI; included by x86.inc.
 *
 * 32 weight rows are transposed so that a lane is a row, and multiplied with up to 8 tokens at a time. */

enum { PANEL_ROWS = 32, PANEL_TOKENS = 8 };

typedef struct {
    __m512i w[K_MAX / 4][2]; /* four levels of each row */
    __m512 scale[K_MAX / 32][2];
} Panel;

/* The next 32 levels of 16 rows. */
ALWAYS void transpose_16(__m512i (*out)[2], int half, const uint8_t *w, int64_t row_bytes, int64_t i, int bits, int block)
{
    const __m512i low = _mm512_setr_epi64(0, 1, 8, 9, 4, 5, 12, 13), high = _mm512_setr_epi64(2, 3, 10, 11, 6, 7, 14, 15);
    __m512i r[8], t[8];
#pragma GCC unroll 8
    for (int j = 0; j < 8; j++)
        r[j] = _mm512_inserti64x4(_mm512_castsi256_si512(levels(w + j * row_bytes, i, bits, block)),
                                  levels(w + (j + 8) * row_bytes, i, bits, block), 1);
#pragma GCC unroll 4
    for (int j = 0; j < 8; j += 2)
        t[j] = _mm512_unpacklo_epi32(r[j], r[j + 1]), t[j + 1] = _mm512_unpackhi_epi32(r[j], r[j + 1]);
#pragma GCC unroll 2
    for (int j = 0; j < 8; j += 4) {
        r[j] = _mm512_unpacklo_epi64(t[j], t[j + 2]), r[j + 1] = _mm512_unpackhi_epi64(t[j], t[j + 2]);
        r[j + 2] = _mm512_unpacklo_epi64(t[j + 1], t[j + 3]), r[j + 3] = _mm512_unpackhi_epi64(t[j + 1], t[j + 3]);
    }
#pragma GCC unroll 4
    for (int j = 0; j < 4; j++) {
        out[j][half] = _mm512_permutex2var_epi64(r[j], low, r[j + 4]);
        out[j + 4][half] = _mm512_permutex2var_epi64(r[j], high, r[j + 4]);
    }
}

/* Fetches the weights that are needed next, a cache line at a time, while others are being used. */
typedef struct {
    const char *at, *stop;
} Prefetcher;

ALWAYS void prefetch_lines(Prefetcher *next, int lines)
{
    for (int i = 0; i < lines && next->at < next->stop; i++, next->at += 64)
        _mm_prefetch(next->at, _MM_HINT_T1);
}

ALWAYS void pack_panel(Panel *panel, const uint8_t *w, const float *scale, int64_t k, int bits, int block,
                       Prefetcher *next, int lines)
{
    const int64_t row_bytes = k * bits / 8, blocks = k / block;
    for (int half = 0; half < 2; half++, w += 16 * row_bytes, scale += 16 * blocks) {
        for (int64_t i = 0; i < k; i += 32) {
            prefetch_lines(next, lines);
            transpose_16(panel->w + i / 4, half, w, row_bytes, i, bits, block);
        }
        for (int j = 0; j < 16; j++)
            for (int64_t b = 0; b < blocks; b++)
                ((float *)&panel->scale[b][half])[j] = scale[j * blocks + b];
    }
}

ALWAYS void panel_times(const Panel *panel, const Rows *rows, const int64_t *x, int n, int block, float *out,
                        int64_t stride, Prefetcher *next, int lines)
{
    __m512 four[4][PANEL_TOKENS][2];
    const int8_t *q[PANEL_TOKENS];
    for (int t = 0; t < n; t++)
        q[t] = rows->q + x[t] * rows->k;
    for (int64_t b = 0; b < rows->blocks; b++) {
        __m512i s[PANEL_TOKENS][2];
#pragma GCC unroll 8
        for (int t = 0; t < n; t++)
            s[t][0] = s[t][1] = _mm512_set1_epi32(-rows->zero[x[t] * rows->padded + b]);
        for (int64_t run = b * block; run < (b + 1) * block; run += 32) {
            prefetch_lines(next, lines);
#pragma GCC unroll 2
            for (int64_t i = run; i < run + 32; i += 4) {
                const __m512i w0 = panel->w[i / 4][0], w1 = panel->w[i / 4][1];
#pragma GCC unroll 8
                for (int t = 0; t < n; t++) {
                    int32_t quad;
                    memcpy(&quad, q[t] + i, 4);
                    const __m512i all = _mm512_set1_epi32(quad);
                    /* As intrinsics, GCC copies each sum to another register and back. */
                    __asm__("vpdpbusd %2, %1, %0" : "+v"(s[t][0]) : "v"(w0), "v"(all));
                    __asm__("vpdpbusd %2, %1, %0" : "+v"(s[t][1]) : "v"(w1), "v"(all));
                }
            }
        }
#pragma GCC unroll 8
        for (int t = 0; t < n; t++)
#pragma GCC unroll 2
            for (int v = 0; v < 2; v++) {
                const __m512 scale = panel->scale[b][v] * rows->scale[x[t] * rows->padded + b];
                four[b % 4][t][v] = (b < 4 ? (__m512){0} : four[b % 4][t][v]) + _mm512_cvtepi32_ps(s[t][v]) * scale;
            }
    }
#define PART(j) (j < rows->blocks ? four[j][t][v] : (__m512){0})
    for (int t = 0; t < n; t++)
        for (int v = 0; v < 2; v++)
            _mm512_storeu_ps(out + t * stride + 16 * v, (PART(0) + PART(2)) + (PART(1) + PART(3)));
#undef PART
}

#define PANEL_TIMES(n)                                                                                         \
    static __attribute__((noinline)) void panel_times_##n(const Panel *panel, const Rows *rows, const int64_t *x, \
                                                          int block, float *out, int64_t stride,               \
                                                          Prefetcher *next, int lines)                         \
    {                                                                                                          \
        const Rows own = *rows;                                                                                \
        Prefetcher ahead = *next;                                                                              \
        panel_times(panel, &own, x, n, block, out, stride, &ahead, lines);                                     \
        *next = ahead;                                                                                         \
    }
PANEL_TIMES(4) PANEL_TIMES(5) PANEL_TIMES(6) PANEL_TIMES(7) PANEL_TIMES(8)

/* As `many`, with at least PANEL_ROWS weight rows and 4 tokens. */
ALWAYS void many_wide(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                      const int32_t *which, float *out, int64_t stride, int bits, int block)
{
    static typeof(panel_times_4) *const times[] = {panel_times_4, panel_times_5, panel_times_6, panel_times_7, panel_times_8};
    const int64_t row_bytes = rows->k * bits / 8, groups = (n + PANEL_TOKENS - 1) / PANEL_TOKENS;
    const int packing_lines = groups <= 2 ? bits / 2 : 0, lines = (int)((2 * (bits - packing_lines) + groups - 1) / groups);
    Panel panel;
    for (int64_t j = 0; j < count; j += PANEL_ROWS) {
        const int64_t at = first + (j + PANEL_ROWS > count ? count - PANEL_ROWS : j); /* the last perhaps again */
        const char *w = (const char *)m->w + at * row_bytes;
        Prefetcher next = {w + PANEL_ROWS * row_bytes, w + 2 * PANEL_ROWS * row_bytes};
        pack_panel(&panel, (const uint8_t *)w, m->scale + at * rows->blocks, rows->k, bits, block, &next, packing_lines);
        for (int64_t i = 0; i < PANEL_ROWS * rows->blocks; i += 16)
            _mm_prefetch(m->scale + (at + PANEL_ROWS) * rows->blocks + i, _MM_HINT_T1);
        for (int64_t g = 0; g < groups; g++) {
            const int64_t token = n * g / groups, some = n * (g + 1) / groups - token;
            int64_t x[PANEL_TOKENS];
            for (int64_t t = 0; t < some; t++)
                x[t] = which ? which[token + t] : token + t;
            times[some - 4](&panel, rows, x, block, out + token * stride + at - first, stride, &next, lines);
        }
    }
}
