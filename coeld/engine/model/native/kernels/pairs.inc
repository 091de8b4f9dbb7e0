/* Many rows times weights of 8 bits with half as many products, for processors that need several
 * instructions to multiply bytes and add them up. Of each two levels a, b of one row and v, w of one
 * weight row
 *
 *   (a + w) * (b + v) = a * v + b * w + a * b + v * w
 *
 * and the last two terms are sums over one row each (Winograd, A New Algorithm for Inner Product, 1968).
 * All of it are whole numbers: the result is the same to the last bit. */

/* Of a row the next 16 levels, and of that four further on. */
ALWAYS __m256i two_of(const uint8_t *w, int64_t k)
{
    const __m256i low = _mm256_castsi128_si256(_mm_loadu_si128((const __m128i *)w));
    return _mm256_inserti128_si256(low, _mm_loadu_si128((const __m128i *)(w + 4 * k)), 1);
}

#ifdef __AVX512BW__
typedef __m512i Whole;
typedef __m512 Real;
#define VECTOR(name) _mm512_##name
#define EVERY_FOURTH(w, k)                                                                      \
    _mm512_inserti64x4(_mm512_castsi256_si512(two_of(w, k)), two_of((w) + 8 * (k), k), 1)
#define ADD_UP(sum, x) sum = _mm512_add_epi32(sum, x)
#else
typedef __m256i Whole;
typedef __m256 Real;
#define VECTOR(name) _mm256_##name
#define EVERY_FOURTH two_of
#define ADD_UP(sum, x) __asm__("vpaddd %1, %0, %0" : "+x"(sum) : "x"(x)) /* now, not later */
#endif

enum {
    LANES = sizeof(Real) / 4,
    GROUP = LANES / 2,     /* rows of activations whose sums are in registers */
    FEW_8 = 64 / LANES,    /* up to so many rows, rearranging the weights does not pay */
    TILE_8 = 2 * LANES,    /* weight rows at a time, */
    PANEL = 8192 / TILE_8, /* and their levels: what is made of them fits the L1 cache */
    WIDE_ROWS = 128,       /* rows of activations at a time, */
    WIDE_MAX = 1 << 17     /* and their levels */
};

typedef struct {
    Whole even, odd; /* two levels of each lane's row, in 16 bits */
} Pair;

/* TILE_8 weight rows side by side, of each the next four levels. */
typedef struct {
    Pair w[PANEL / 4][2];
    Whole own[PANEL / 32][2]; /* of each block the products of its own pairs, below 0 */
    Real scale[PANEL / 32][2];
} Panel;

/* Rows of activations, a group side by side: of each 32 levels, first the even ones, and so on. `own` is
 * what the sums of a block have too much: the products of its own pairs, and what weights that are not
 * centred add. */
typedef struct {
    int64_t k, blocks;
    int16_t level[WIDE_MAX];
    int32_t own[WIDE_MAX / 32];
    float scale[WIDE_MAX / 32];
    Real sums[WIDE_ROWS / GROUP][4][GROUP][2]; /* [group][block % 4][row], so far */
} WideRows;

/* Of LANES rows the next 16 levels: out[j] are four of each. */
ALWAYS void side_by_side_16(Whole *out, const uint8_t *w, int64_t k)
{
    const Whole a = EVERY_FOURTH(w, k), b = EVERY_FOURTH(w + k, k);
    const Whole c = EVERY_FOURTH(w + 2 * k, k), d = EVERY_FOURTH(w + 3 * k, k);
    const Whole low = VECTOR(unpacklo_epi32)(a, b), next_low = VECTOR(unpacklo_epi32)(c, d);
    const Whole high = VECTOR(unpackhi_epi32)(a, b), next_high = VECTOR(unpackhi_epi32)(c, d);
    out[0] = VECTOR(unpacklo_epi64)(low, next_low);
    out[1] = VECTOR(unpackhi_epi64)(low, next_low);
    out[2] = VECTOR(unpacklo_epi64)(high, next_high);
    out[3] = VECTOR(unpackhi_epi64)(high, next_high);
}

/* `levels` of TILE_8 weight rows of `k`. */
ALWAYS void pack_pairs(Panel *panel, const uint8_t *w, const float *scale, int64_t k, int64_t levels,
                       int block)
{
    for (int v = 0; v < 2; v++, w += LANES * k, scale += LANES * (k / block))
        for (int64_t b = 0; b < levels / block; b++) {
            Whole own = {0};
            for (int64_t i = b * block; i < (b + 1) * block; i += 16) {
                Whole some[4];
                side_by_side_16(some, w + i, k);
#pragma GCC unroll 4
                for (int j = 0; j < 4; j++) {
                    const Whole even = some[j] & VECTOR(set1_epi16)(255);
                    const Pair pair = {even, VECTOR(srli_epi16)(some[j], 8)};
                    panel->w[i / 4 + j][v] = pair;
                    own = VECTOR(sub_epi32)(own, VECTOR(madd_epi16)(pair.even, pair.odd));
                }
            }
            panel->own[b][v] = own;
            for (int j = 0; j < LANES; j++)
                ((float *)&panel->scale[b][v])[j] = scale[j * (k / block) + b];
        }
}

/* Row `i` becomes row `x` of `rows`. */
ALWAYS void widen(WideRows *wide, int64_t i, const Rows *rows, int64_t x, int block)
{
    const int8_t *q = rows->q + x * rows->k;
    int16_t *to = wide->level + i / GROUP * GROUP * rows->k + i % GROUP * 32;
    for (int64_t b = 0; b < rows->blocks; b++) {
        __m256i own = _mm256_setzero_si256();
        for (int64_t at = b * block; at < (b + 1) * block; at += 32) {
            const __m256i some = _mm256_load_si256((const __m256i *)(q + at));
            const __m256i odd = _mm256_srai_epi16(some, 8);
            const __m256i even = _mm256_srai_epi16(_mm256_slli_epi16(some, 8), 8);
            const __m256i both = _mm256_add_epi16(even, odd);
            _mm256_storeu_si256((__m256i *)(to + GROUP * at), even);
            _mm256_storeu_si256((__m256i *)(to + GROUP * at + 16), odd);
            own = _mm256_add_epi32(own, _mm256_madd_epi16(even, odd));
            own = _mm256_add_epi32(own, _mm256_madd_epi16(both, _mm256_set1_epi16(128)));
        }
        const Places all = (Places)own;
        wide->own[(i / GROUP * rows->blocks + b) * GROUP + i % GROUP] =
            all[0] + all[1] + all[2] + all[3] + all[4] + all[5] + all[6] + all[7];
        wide->scale[(i / GROUP * rows->blocks + b) * GROUP + i % GROUP] = rows->scale[x * rows->padded + b];
    }
}

/* s[i] += products of the next four levels of TILE_8 weight rows and of row i, whose even ones
 * begin at x[i]. */
ALWAYS void add_four(Whole (*s)[2], const Pair *pairs, const int16_t (*x)[32], int n)
{
    Pair w[2] = {pairs[0], pairs[1]};
    /* Compilers would read these anew for each row. */
    __asm__("" : "+v"(w[0].even), "+v"(w[0].odd), "+v"(w[1].even), "+v"(w[1].odd));
#pragma GCC unroll 8
    for (int i = 0; i < n; i++) {
        int32_t two[2];
        memcpy(&two[0], x[i], 4);
        memcpy(&two[1], x[i] + 16, 4);
        const Whole x_even = VECTOR(set1_epi32)(two[0]), x_odd = VECTOR(set1_epi32)(two[1]);
#pragma GCC unroll 2
        for (int v = 0; v < 2; v++) {
            const Whole both = VECTOR(madd_epi16)(VECTOR(add_epi16)(x_even, w[v].odd),
                                                  VECTOR(add_epi16)(x_odd, w[v].even));
            ADD_UP(s[i][v], both);
        }
    }
}

/* Blocks first..stop-1 of TILE_8 weight rows and of rows i..i+n-1 (1 to 4): their products are added
 * to the rows' sums. */
ALWAYS void blocks_of(const Panel *panel, WideRows *wide, int64_t i, int64_t first, int64_t stop, int n,
                      int block)
{
    for (int64_t b = first; b < stop; b++) {
        Whole s[GROUP][2];
        const int16_t *x = wide->level + i * wide->k + GROUP * b * block;
        const Pair(*w)[2] = panel->w + (b - first) * block / 4;
#pragma GCC unroll 8
        for (int r = 0; r < n; r++)
            memcpy(s[r], panel->own[b - first], sizeof s[r]);
        for (int at = 0; at < block; at += 32)
            for (int j = 0; j < 8; j += 2) { /* two at a time, which GCC does not do by itself */
                add_four(s, w[at / 4 + j], (const int16_t(*)[32])(x + GROUP * at + 2 * j), n);
                add_four(s, w[at / 4 + j + 1], (const int16_t(*)[32])(x + GROUP * at + 2 * j + 2), n);
            }
        Real(*sums)[2] = wide->sums[i / GROUP][b % 4];
#pragma GCC unroll 8
        for (int r = 0; r < n; r++) {
            const Whole own = VECTOR(set1_epi32)(wide->own[i * wide->blocks + GROUP * b + r]);
            const Real scale = VECTOR(set1_ps)(wide->scale[i * wide->blocks + GROUP * b + r]);
            Real *to = sums[r];
#pragma GCC unroll 2
            for (int v = 0; v < 2; v++) {
                const Real whole = VECTOR(cvtepi32_ps)(VECTOR(sub_epi32)(s[r][v], own));
                to[v] += whole * (panel->scale[b - first][v] * scale);
            }
        }
    }
}

/* Rows `i` on, up to a group, as long as there are so many; an odd one with its copy. */
ALWAYS void up_to_group(const Panel *panel, WideRows *wide, int64_t i, int64_t rows, int64_t first,
                        int64_t stop, int block)
{
    switch ((rows - i + 1) / 2) {
#define CASE(pairs)                                                                             \
    case pairs:                                                                                 \
        blocks_of(panel, wide, i, first, stop, 2 * pairs, block);                               \
        break;
        CASE(1)
#ifdef __AVX512BW__
        CASE(2) CASE(3)
#endif
#undef CASE
    default:
        blocks_of(panel, wide, i, first, stop, GROUP, block);
    }
}

/* Row `r` of a group: its sums are added up, and begin anew for the next weight rows. */
ALWAYS void finish(Real (*sums)[GROUP][2], int64_t r, float *out)
{
    for (int v = 0; v < 2; v++) {
        const Real even = sums[0][r][v] + sums[2][r][v], odd = sums[1][r][v] + sums[3][r][v];
        VECTOR(storeu_ps)(out + LANES * v, even + odd);
        for (int j = 0; j < 4; j++)
            sums[j][r][v] = (Real){0};
    }
}

/* TILE_8 weight rows times `n` rows. */
ALWAYS void products(const uint8_t *w, const float *scale, WideRows *wide, int64_t n, int block,
                     float *out, int64_t stride)
{
    const int64_t k = wide->k, groups = (n + GROUP - 1) / GROUP;
    Panel panel;
    for (int64_t at = 0; at < k; at += PANEL) {
        const int64_t levels = k - at < PANEL ? k - at : PANEL;
        const uint8_t *next = w + (at + PANEL < k ? at + PANEL : TILE_8 * k);
        pack_pairs(&panel, w + at, scale + at / block, k, levels, block);
        for (int64_t g = 0, row = 0; g < groups; g++) {
            for (; row * groups < TILE_8 * (g + 1); row++)
                for (int64_t i = 0; i < levels; i += 64)
                    _mm_prefetch((const char *)next + row * k + i, _MM_HINT_T1);
            up_to_group(&panel, wide, GROUP * g, n, at / block, (at + levels) / block, block);
            for (int64_t i = GROUP * g; at + PANEL >= k && i < GROUP * (g + 1) && i < n; i++)
                finish(wide->sums[g], i % GROUP, out + i * stride);
        }
    }
}

/* As `many` does it, with at least TILE_8 weight rows. */
ALWAYS void many_8(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                       const int32_t *which, float *out, int64_t stride, int block)
{
    const int64_t k = rows->k, fit = WIDE_MAX / k / GROUP * GROUP, at_once = fit < WIDE_ROWS ? fit : WIDE_ROWS;
    WideRows wide;
    wide.k = k;
    wide.blocks = rows->blocks;
    memset(wide.sums, 0, (size_t)((n < at_once ? n : at_once) + GROUP - 1) / GROUP * sizeof *wide.sums);
    for (int64_t begin = 0; begin < n; begin += at_once) {
        const int64_t some = n - begin < at_once ? n - begin : at_once;
        for (int64_t i = 0; i < some + some % 2; i++) {
            const int64_t x = begin + (i < some ? i : i - 1);
            widen(&wide, i, rows, which ? which[x] : x, block);
        }
        for (int64_t j = 0; j < count; j += TILE_8) {
            const int64_t at = j + TILE_8 > count ? count - TILE_8 : j; /* the last ones perhaps again */
            products(m->w + (first + at) * k, m->scale + (first + at) * rows->blocks, &wide, some, block,
                     out + begin * stride + at, stride);
        }
    }
}
