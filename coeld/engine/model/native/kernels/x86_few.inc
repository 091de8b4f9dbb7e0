/* Row-major weights times a few rows, multiplied as they are stored; part of x86.inc.
 *
 * A pass multiplies four weight rows with one or two rows. The first pass over some weights prefetches later ones. */

enum { AHEAD = 4096 }; /* bytes between the weight rows in use and those that are prefetched */

/* Four weight rows. They are the same one four times if `apart` is 0. */
typedef struct {
    const uint8_t *w;
    const float *scale;
    int64_t apart;             /* rows */
    const uint8_t *prefetched; /* where this pass begins to prefetch; NULL: it does not */
    Lookahead stream;
} FourRows;

/* In each half of the result, the sums of that half of four vectors. */
ALWAYS __m256i half_sums(const __m256i *v)
{
    const __m256i low = _mm256_add_epi32(_mm256_unpacklo_epi32(v[0], v[1]), _mm256_unpackhi_epi32(v[0], v[1]));
    const __m256i high = _mm256_add_epi32(_mm256_unpacklo_epi32(v[2], v[3]), _mm256_unpackhi_epi32(v[2], v[3]));
    return _mm256_add_epi32(_mm256_unpacklo_epi64(low, high), _mm256_unpackhi_epi64(low, high));
}

/* Sums over one block of four weight rows, `apart` bytes from each other, times q[0] in the lower half, and times
 * q[n - 1] in the upper. */
ALWAYS __m256i block_sums(const uint8_t *w, int64_t apart, const int8_t *const *q, int n, int bits, int block)
{
    __m256i s[2][4] = {0};
#pragma GCC unroll 4
    for (int i = 0; i < block; i += 32)
#pragma GCC unroll 4
        for (int r = 0; r < 4; r++) {
            const __m256i some = levels(w + r * apart, i, bits, block);
#pragma GCC unroll 2
            for (int t = 0; t < n; t++) {
                const __m256i x = _mm256_load_si256((const __m256i *)(q[t] + i));
                s[t][r] = bits == 8 ? DOT8(s[t][r], some, x) : DOT(s[t][r], some, x);
                __asm__ volatile("" : "+x"(s[t][r])); /* else GCC reorders the sums and runs out of registers */
            }
        }
#pragma GCC unroll 8
    for (int i = 0; i < 4 * n; i++)
        s[i / 4][i % 4] = bits == 8 ? s[i / 4][i % 4] : WIDE(s[i / 4][i % 4]);
    const __m256i first = half_sums(s[0]), last = half_sums(s[n - 1]);
    return _mm256_add_epi32(_mm256_blend_epi32(first, last, 0xf0), _mm256_permute2x128_si256(first, last, 0x21));
}

/* values[at[0]] in the lower half, and values[at[n - 1]] in the upper; both have 32 bits. */
ALWAYS __m256 of_rows(const void *values, const int64_t *at, int n)
{
    const __m256 first = _mm256_broadcast_ss((const float *)values + at[0]);
    return n == 1 ? first : _mm256_blend_ps(first, _mm256_broadcast_ss((const float *)values + at[1]), 0xf0);
}

/* What block `b` adds to the products of four weight rows and the `n` rows `x`. */
ALWAYS __m256 block_products(const FourRows *four, const Rows *rows, const int64_t *x, int n, int64_t b, int bits,
                             int block)
{
    const int bytes = block * bits / 8;
    if (four->prefetched != NULL) {
        const uint8_t *later = upcoming(four->stream, four->prefetched + 4 * b * bytes);
#pragma GCC unroll 8
        for (int i = 0; i < 4 * bytes; i += 64)
            __builtin_prefetch(later + i);
    }
    const int8_t *q[2] = {rows->q + x[0] * rows->k + b * block, rows->q + x[1] * rows->k + b * block};
    const int64_t at[2] = {x[0] * rows->padded + b, x[1] * rows->padded + b}, apart = four->apart * rows->blocks;
    __m256i sum = block_sums(four->w + b * bytes, apart * bytes, q, n, bits, block);
    if (bits != 8 || ZERO8)
        sum = _mm256_sub_epi32(sum, (__m256i)of_rows(rows->zero, at, n));
    const float *scale = four->scale + b;
    const __m256 low = _mm256_blend_ps(_mm256_broadcast_ss(scale), _mm256_broadcast_ss(scale + apart), 0x22);
    const __m256 high = _mm256_blend_ps(_mm256_broadcast_ss(scale + 2 * apart), _mm256_broadcast_ss(scale + 3 * apart), 0x88);
    return _mm256_cvtepi32_ps(sum) * (_mm256_blend_ps(low, high, 0xcc) * of_rows(rows->scale, at, n));
}

/* The products with row x[0] in the lower half, and with row x[n - 1] in the upper. */
ALWAYS __m256 four_rows(const FourRows *four, const Rows *rows, const int64_t *x, int n, int bits, int block)
{
    /* The four sums of rows.h take turns. Their total is the same whichever comes first. */
    __m256 a = {0}, b = {0}, c = {0}, d = {0};
    for (int64_t i = 0; i < rows->blocks; i++) {
        const __m256 sum = a + block_products(four, rows, x, n, i, bits, block);
        a = b, b = c, c = d, d = sum;
    }
    return (a + c) + (b + d);
}

ALWAYS void store_four(float *out, __m128 products, int64_t count)
{
    if (count == 4)
        _mm_storeu_ps(out, products);
    else
        _mm_store_ss(out, products);
}

/* As `multiply` of a Processor. */
ALWAYS void few(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n, const int32_t *which,
                float *out, int64_t stride, const uint8_t *next, int bits, int block)
{
    const Rows own = *rows; /* stores to `out` cannot change a copy */
    const int64_t blocks = own.blocks, row_bytes = own.k * bits / 8, ahead = 4 * row_bytes + AHEAD;
    FourRows four = {m->w + first * row_bytes, m->scale + first * blocks};
    four.stream = lookahead(four.w + count * row_bytes, next);
    for (int64_t j = 0, some; j < count; j += some, four.w += some * row_bytes, four.scale += some * blocks) {
        some = j + 4 <= count ? 4 : 1;
        four.apart = some / 4, four.prefetched = four.w + ahead;
        for (int64_t i = 0; i < 4 * blocks; i += 16)
            __builtin_prefetch(four.scale + ahead / (block * bits / 8) + i);
        for (int64_t i = 0; i < n; i += 2, four.prefetched = NULL) {
            const int64_t last = i + 1 < n ? i + 1 : i, x[2] = {which ? which[i] : i, which ? which[last] : last};
            const __m256 found = last > i ? four_rows(&four, &own, x, 2, bits, block) : four_rows(&four, &own, x, 1, bits, block);
            store_four(out + last * stride + j, _mm256_extractf128_ps(found, 1), some);
            store_four(out + i * stride + j, _mm256_castps256_ps128(found), some);
        }
    }
}
