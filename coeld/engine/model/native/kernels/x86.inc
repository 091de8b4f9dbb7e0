/* Rows on x86 with 256-bit vectors. Included once for each kind of processor. Before it, where there is an
 * instruction that multiplies bytes and adds them up:
 *   DOT(sum, levels, q)   sum + products of unsigned levels and q, at least two to a sum
 *   WIDE(sum)             sums of 32 bits of what `DOT` made of at most 16 levels a sum
 *   DOT8(sum, w, q)       the same of weights of 8 bits, in 32 bits
 *   ZERO8                 what `DOT8` takes such a weight for that stands for 0 */
#include <immintrin.h>
#include <string.h>

#include "rows.h"
#include "floats.inc"

/* Signed bytes are multiplied as |q| and w with q's sign. Sums of less than 8 bits have 16: 16 products of
 * 15 and 127 fit. */
#ifndef DOT
#define DOT(sum, levels, q) _mm256_add_epi16(sum, _mm256_maddubs_epi16(levels, q))
#define WIDE(sum) _mm256_madd_epi16(sum, _mm256_set1_epi16(1))
#define CENTRED(w) _mm256_xor_si256(w, _mm256_set1_epi8(-128))
#define DOT8(sum, w, q)                                                                      \
    _mm256_add_epi32(                                                                        \
        sum, WIDE(_mm256_maddubs_epi16(_mm256_abs_epi8(q), _mm256_sign_epi8(CENTRED(w), q))))
#define ZERO8 0
#define PAIRS /* sums of 8 bits take several instructions: see there */
#endif

/* 32 levels of one row, from the i-th on (a multiple of 32), unsigned. Their order
 * is that of `arrange`. */
ALWAYS __m256i levels(const uint8_t *row, int64_t i, int bits, int block)
{
    const uint8_t *w = row + i * bits / 8;
    if (bits == 8)
        return _mm256_loadu_si256((const __m256i *)w);
    if (bits == 4 && block % 64 == 0) { /* of 64, first the even ones */
        const __m256i both = _mm256_loadu_si256((const __m256i *)(row + i / 64 * 32));
        return _mm256_and_si256(i % 64 ? _mm256_srli_epi16(both, 4) : both, _mm256_set1_epi8(15));
    }
    if (bits == 4) {
        __m256i both = _mm256_broadcastsi128_si256(_mm_loadu_si128((const __m128i *)w));
        both = _mm256_srlv_epi32(both, _mm256_setr_epi32(0, 0, 0, 0, 4, 4, 4, 4));
        return _mm256_and_si256(both, _mm256_set1_epi8(15));
    }
    if (bits == 2) {
        __m256i all = _mm256_broadcastq_epi64(_mm_loadl_epi64((const __m128i *)w));
        all = _mm256_srlv_epi64(all, _mm256_setr_epi64x(0, 2, 4, 6));
        return _mm256_and_si256(all, _mm256_set1_epi8(3));
    }
    /* 3 bits: 8 levels in 3 bytes. Each is moved to the top of the two bytes that it lies in. */
    int32_t last;
    memcpy(&last, w + 8, 4);
    __m128i twelve = _mm_insert_epi32(_mm_loadl_epi64((const __m128i *)w), last, 2);
    __m256i all = _mm256_broadcastsi128_si256(twelve);
    const __m256i first = _mm256_setr_epi8(0, 1, 0, 1, 0, 1, 1, 2, 1, 2, 1, 2, 2, 3, 2, 3,
                                           6, 7, 6, 7, 6, 7, 7, 8, 7, 8, 7, 8, 8, 9, 8, 9);
    const __m256i up = _mm256_setr_epi16(1 << 13, 1 << 10, 1 << 7, 1 << 12, 1 << 9, 1 << 6, 1 << 11,
                                         1 << 8, 1 << 13, 1 << 10, 1 << 7, 1 << 12, 1 << 9, 1 << 6,
                                         1 << 11, 1 << 8);
    __m256i low = _mm256_shuffle_epi8(all, first);
    __m256i high = _mm256_shuffle_epi8(all, _mm256_add_epi8(first, _mm256_set1_epi8(3)));
    low = _mm256_srli_epi16(_mm256_mullo_epi16(low, up), 13);
    high = _mm256_srli_epi16(_mm256_mullo_epi16(high, up), 13);
    return _mm256_packus_epi16(low, high);
}

/* Bring 32 rounded activations, or 64 where two lots of `levels` belong together, into its order. */
ALWAYS void arrange(int8_t *q, int64_t bits, int64_t block)
{
    __m256i *all = (__m256i *)q;
    if (bits == 4) {
        const __m256i a = all[0], b = block % 64 ? a : all[1];
        const __m256i a_even = _mm256_srai_epi16(_mm256_slli_epi16(a, 8), 8);
        const __m256i b_even = _mm256_srai_epi16(_mm256_slli_epi16(b, 8), 8);
        const __m256i a_odd = _mm256_srai_epi16(a, 8), b_odd = _mm256_srai_epi16(b, 8);
        if (block % 64) {
            all[0] = _mm256_permute4x64_epi64(_mm256_packs_epi16(a_even, a_odd), 0xd8);
        } else {
            all[0] = _mm256_permute4x64_epi64(_mm256_packs_epi16(a_even, b_even), 0xd8);
            all[1] = _mm256_permute4x64_epi64(_mm256_packs_epi16(a_odd, b_odd), 0xd8);
        }
    } else if (bits == 2) {
        int8_t natural[32];
        memcpy(natural, q, 32);
        for (int i = 0; i < 32; i++)
            q[i % 4 * 8 + i / 4] = natural[i];
    }
}

/* s[i] += products of 32 levels of eight rows (from `w` on) with row x[i]. */
ALWAYS void add32(__m256i *s, const __m256i *w, const int8_t *q, const int64_t *x, int64_t k,
                  int64_t at, int n, int bits)
{
    __m256i part[4];
#pragma GCC unroll 4
    for (int i = 0; i < n; i++)
        part[i] = bits == 8 ? s[i] : _mm256_setzero_si256();
#pragma GCC unroll 8
    for (int j = 0; j < 8; j++)
#pragma GCC unroll 4
        for (int i = 0; i < n; i++) {
            int32_t next;
            memcpy(&next, q + x[i] * k + at + 4 * j, 4);
            const __m256i four = _mm256_set1_epi32(next);
            part[i] = bits == 8 ? DOT8(part[i], w[j], four) : DOT(part[i], w[j], four);
            __asm__("" : "+x"(part[i])); /* add it up now: else compilers keep dozens for later */
        }
#pragma GCC unroll 4
    for (int i = 0; i < n; i++)
        s[i] = bits == 8 ? part[i] : _mm256_add_epi32(s[i], WIDE(part[i]));
}

#include "x86_few.inc"

/* Eight weight rows side by side: of each the next four levels, and so on; scales (blocks, 8). */
typedef struct {
    __m256i w[K_MAX / 4];
    __m256 scale[K_MAX / 16];
} Tile;

/* Of eight rows the next 32 levels: out[j] are four of each. */
ALWAYS void side_by_side(__m256i *out, const uint8_t *w, int64_t k, int64_t i, int bits, int block)
{
    __m256i r[8], t[8];
#pragma GCC unroll 8
    for (int j = 0; j < 8; j++)
        r[j] = levels(w + j * (k * bits / 8), i, bits, block);
#pragma GCC unroll 4
    for (int j = 0; j < 8; j += 2) {
        t[j] = _mm256_unpacklo_epi32(r[j], r[j + 1]);
        t[j + 1] = _mm256_unpackhi_epi32(r[j], r[j + 1]);
    }
#pragma GCC unroll 2
    for (int j = 0; j < 8; j += 4) {
        r[j] = _mm256_unpacklo_epi64(t[j], t[j + 2]);
        r[j + 1] = _mm256_unpackhi_epi64(t[j], t[j + 2]);
        r[j + 2] = _mm256_unpacklo_epi64(t[j + 1], t[j + 3]);
        r[j + 3] = _mm256_unpackhi_epi64(t[j + 1], t[j + 3]);
    }
#pragma GCC unroll 4
    for (int j = 0; j < 4; j++) {
        out[j] = _mm256_permute2x128_si256(r[j], r[j + 4], 0x20);
        out[j + 4] = _mm256_permute2x128_si256(r[j], r[j + 4], 0x31);
    }
}

ALWAYS void pack(Tile *tile, const uint8_t *w, const float *scale, int64_t k, int64_t blocks, int bits,
                 int block)
{
    for (int64_t i = 0; i < k; i += 32)
        side_by_side(tile->w + i / 4, w, k, i, bits, block);
    for (int64_t b = 0; b < blocks; b++)
        for (int j = 0; j < 8; j++)
            ((float *)&tile->scale[b])[j] = scale[j * blocks + b];
}

/* Eight weight rows times `n` (1 to 4) rows. */
ALWAYS void eight(const Tile *tile, const Rows *rows, const int64_t *x, int n, int bits, int block,
                  float *const *out)
{
    __m256 four[4][4];
    for (int i = 0; i < n; i++)
        for (int j = 0; j < 4; j++)
            four[i][j] = _mm256_setzero_ps();
    for (int64_t b = 0; b < rows->blocks; b++) {
        __m256i s[4];
#pragma GCC unroll 4
        for (int i = 0; i < n; i++)
            s[i] = _mm256_setzero_si256();
        for (int i = 0; i < block; i += 32)
            add32(s, tile->w + (b * block + i) / 4, rows->q, x, rows->k, b * block + i, n, bits);
#pragma GCC unroll 4
        for (int i = 0; i < n; i++) {
            const int64_t place = x[i] * rows->padded + b;
            const __m256i whole = _mm256_sub_epi32(s[i], _mm256_set1_epi32(rows->zero[place]));
            const __m256 scale = _mm256_mul_ps(tile->scale[b], _mm256_set1_ps(rows->scale[place]));
            four[i][b % 4] =
                _mm256_add_ps(four[i][b % 4], _mm256_mul_ps(_mm256_cvtepi32_ps(whole), scale));
        }
    }
    for (int i = 0; i < n; i++)
        _mm256_storeu_ps(out[i], _mm256_add_ps(_mm256_add_ps(four[i][0], four[i][2]),
                                               _mm256_add_ps(four[i][1], four[i][3])));
}

#ifdef PAIRS
#include "pairs.inc"
#define FEW(bits) (bits == 8 ? FEW_8 : 4) /* up to so many rows are multiplied with weights as they are stored */
#else
#define TILE_8 8
#define FEW(bits) (bits == 8 ? 6 : 4)
#endif
#ifdef __AVX512VNNI__
#include "vnni_gemm.inc"
#endif

/* Rows first..first+count-1 of the weights times many rows; of weights at least `TILE(bits)`. */
#define TILE(bits) (bits == 8 ? TILE_8 : 8)
ALWAYS void many(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                 const int32_t *which, float *out, int64_t stride, const uint8_t *next, int bits, int block)
{
    (void)next; /* with many rows, memory is not the limit */
#ifdef PAIRS
    if (bits == 8) {
        many_8(m, first, count, rows, n, which, out, stride, block);
        return;
    }
#endif
#ifdef __AVX512VNNI__
    if (count >= PANEL_ROWS) {
        many_wide(m, first, count, rows, n, which, out, stride, bits, block);
        return;
    }
#endif
    const int64_t k = rows->k, blocks = rows->blocks, row_bytes = k * bits / 8;
    const int64_t ahead = 8 * row_bytes / ((n + 3) / 4) + 64;
    Tile tile;
    for (int64_t j = 0; j < count; j += 8) {
        const int64_t at = first + (j + 8 > count ? count - 8 : j); /* the last ones perhaps again */
        const uint8_t *w = m->w + at * row_bytes;
        pack(&tile, w, m->scale + at * blocks, k, blocks, bits, block);
        const char *later = (const char *)w + 8 * row_bytes;
        for (int64_t i = 0; i < n; i += 4) {
            const int some = n - i < 4 ? (int)(n - i) : 4;
            for (int64_t byte = i / 4 * ahead; byte < (i / 4 + 1) * ahead; byte += 64)
                _mm_prefetch(later + byte, _MM_HINT_T1);
            int64_t x[4];
            float *to[4];
            for (int r = 0; r < some; r++) {
                x[r] = which ? which[i + r] : i + r;
                to[r] = out + (i + r) * stride + at - first;
            }
            if (some == 4)
                eight(&tile, rows, x, 4, bits, block, to);
            else
                for (int r = 0; r < some; r++)
                    eight(&tile, rows, x + r, 1, bits, block, to + r);
        }
    }
}

#define ARGUMENTS                                                                               \
    const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,                 \
        const int32_t *which, float *out, int64_t stride, const uint8_t *next
#define PRODUCTS(how, bits, block)                                                              \
    static __attribute__((noinline)) void how##_##bits##_##block(ARGUMENTS)                     \
    {                                                                                           \
        how(m, first, count, rows, n, which, out, stride, next, bits, block);                   \
    }
#define OF(bits, block) PRODUCTS(few, bits, block) PRODUCTS(many, bits, block)
OF(2, 32) OF(2, 64) OF(2, 128) OF(3, 32) OF(3, 64) OF(3, 128) OF(4, 32) OF(4, 64) OF(4, 128)
OF(8, 32) OF(8, 64) OF(8, 128)

static void multiply(ARGUMENTS)
{
#define BLOCKS(how, bits) {how##_##bits##_32, how##_##bits##_64, how##_##bits##_128}
    static void (*const by[2][4][3])(ARGUMENTS) = {
        {BLOCKS(few, 2), BLOCKS(few, 3), BLOCKS(few, 4), BLOCKS(few, 8)},
        {BLOCKS(many, 2), BLOCKS(many, 3), BLOCKS(many, 4), BLOCKS(many, 8)},
    };
#undef BLOCKS
    const int many = n > FEW(m->bits) && count >= TILE(m->bits) && rows->k <= K_MAX;
    const int64_t bits = m->bits == 8 ? 3 : m->bits - 2, block = m->block / 64;
    if (m->bits == 32)
        multiply_floats(m, first, count, rows, n, which, out, stride);
    else
        (m->block % 32 ? coeld_plain.multiply : by[many][bits][block])(m, first, count, rows, n, which, out, stride, next);
}

static void round_row(const float *x, int64_t k, int64_t bits, int64_t block, int8_t *q,
                      float *scale, int32_t *zero)
{
    if (block % 32) {
        coeld_plain.round(x, k, bits, block, q, scale, zero);
        return;
    }
    const __m256 sign = _mm256_set1_ps(-0.0f);
    for (int64_t b = 0; b < k / block; b++) {
        const float *from = x + b * block;
        __m256 top = _mm256_setzero_ps();
        for (int64_t i = 0; i < block; i += 8)
            top = _mm256_max_ps(top, _mm256_andnot_ps(sign, _mm256_loadu_ps(from + i)));
        __m128 half = _mm_max_ps(_mm256_castps256_ps128(top), _mm256_extractf128_ps(top, 1));
        half = _mm_max_ps(half, _mm_movehl_ps(half, half));
        half = _mm_max_ss(half, _mm_movehdup_ps(half));
        const float loudest = _mm_cvtss_f32(half);
        const float inverse = loudest > 1e-30f ? 127.0f / loudest : 0.0f;
        const __m256 factor = _mm256_set1_ps(inverse);
        __m256i sum = _mm256_setzero_si256();
        for (int64_t i = 0; i < block; i += 32) {
            __m256i part[4];
            for (int j = 0; j < 4; j++) {
                part[j] = _mm256_cvtps_epi32(
                    _mm256_mul_ps(_mm256_loadu_ps(from + i + 8 * j), factor));
                sum = _mm256_add_epi32(sum, part[j]);
            }
            const __m256i bytes = _mm256_permutevar8x32_epi32(
                _mm256_packs_epi16(_mm256_packs_epi32(part[0], part[1]),
                                   _mm256_packs_epi32(part[2], part[3])),
                _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
            _mm256_store_si256((__m256i *)(q + b * block + i), bytes);
        }
        for (int64_t i = 0; i < block; i += bits == 4 && block % 64 == 0 ? 64 : 32)
            arrange(q + b * block + i, bits, block);
        const __m256i only[4] = {sum}, halves = half_sums(only);
        const int32_t all = _mm256_extract_epi32(halves, 0) + _mm256_extract_epi32(halves, 4);
        scale[b] = loudest / 127.0f;
        zero[b] = all * (bits == 8 ? ZERO8 : 1 << (bits - 1));
    }
}
