/* The part of flash.inc for a cache of 8 bits, where both products are in integers.
 *
 * Queries, keys and values are multiplied by a Hadamard matrix, which spreads outliers over all channels (Ashkboos et al.,
 * QuaRot, 2024), and rounded to int8 with one scale each. Softmax is in float32. Probabilities times the values' scales are
 * rounded to uint8, with a scale for each query and page. */
#include "flash_dots.h"

enum {
    PAIR_MAX = 255,       /* of two adjacent probabilities before rounding, so that their products add up in 16 bits */
    SMALL_SUM_DEPTH = 256 /* so many products stay below 2^22, as `sum_to_floats` requires */
};

/* A query, or its probabilities for one page. */
typedef struct __attribute__((may_alias)) {
    float scale;
    int32_t start; /* of its sums: see KEY_EXCESS */
    int32_t padding[2];
    uint8_t codes[];
} ByteRow;

/* ---- rounding ------------------------------------------------------------------------------ */

/* The orthonormal Walsh-Hadamard transform, which is its own inverse, in blocks of the largest power of two that
 * divides `dim`. */
static void hadamard(float *x, int64_t dim)
{
    const int64_t block = dim & -dim;
    const float factor = 1 / sqrtf((float)block);
    const Ints lanes = lane_numbers();
    for (int64_t i = 0; i < dim; i += WIDTH) {
        Floats v = LANES_AT(x + i) * factor;
        UNROLLED for (int apart = 1; apart < WIDTH; apart *= 2)
            v = __builtin_shuffle(v, lanes ^ apart) + (Floats)((Ints)v ^ (((lanes & apart) != 0) & INT32_MIN));
        LANES_AT(x + i) = v;
    }
    for (int64_t apart = WIDTH; apart < block; apart *= 2)
        for (int64_t i = 0; i < dim; i = (i + apart + WIDTH) & ~apart) {
            const Floats a = LANES_AT(x + i), b = LANES_AT(x + i + apart);
            LANES_AT(x + i) = a + b, LANES_AT(x + i + apart) = a - b;
        }
}

ALWAYS Floats magnitudes(Floats x) { return (Floats)((Ints)x & INT32_MAX); }

/* Rotate a vector and round it to int8. Returns the scale, which is finite: NaN and values beyond 2^30 count as 0.
 * `codes` may overlap `from`. */
static float round_rotated(const float *from, int64_t dim, uint8_t *codes)
{
    _Alignas(64) float x[dim];
    for (int64_t i = 0; i < dim; i += WIDTH)
        LANES_AT(x + i) = (Floats)((Ints)LANES_AT(from + i) & (magnitudes(LANES_AT(from + i)) < 0x1p30f));
    hadamard(x, dim);
    Floats tops = splat(0x1p-40f);
    for (int64_t i = 0; i < dim; i += WIDTH)
        tops = larger(tops, magnitudes(LANES_AT(x + i)));
    const float top = largest_lane(tops), inverse = 127 / top;
    for (int64_t i = 0; i < dim; i++)
        codes[i] = (uint8_t)(union { float value; uint32_t bits; }){x[i] * inverse + ROUNDER}.bits;
    return top / 127;
}

static void round_query(const float *q, int64_t dim, float scale, ByteRow *to)
{
    to->scale = scale * round_rotated(q, dim, to->codes);
    int32_t sum = 0;
    for (int64_t i = 0; i < dim; i++)
        sum += (int8_t)to->codes[i];
    to->start = SUM_START - KEY_EXCESS * sum;
}

static void store_int8(CacheEntry to, int64_t dim, const float *x)
{
    uint8_t codes[dim];
    *to.scale = round_rotated(x, dim, codes);
    if (to.is_value)
        for (int64_t i = 0; i < dim; i++)
            to.values[i * to.stride] = (char)(codes[i] + VALUE_ZERO);
    else
        for (int64_t i = 0; i < dim; i += 4)
            memcpy(to.values + i * to.stride, codes + i, 4);
}

/* ---- products ------------------------------------------------------------------------------ */

/* c (rows, n) = a (rows, depth) @ b (depth / 4, n, 4). A product with values is added to c. */
typedef struct {
    const char *a, *b; /* `a`: a ByteRow every `a_stride` bytes */
    float *c;
    int64_t rows, n, depth, a_stride, c_stride;
    const float *key_scales; /* (n) */
    const char *next;        /* the `b` of the next product, or NULL */
} ByteProduct;

/* The next block is prefetched a few lines at a time. A burst would stall the core until most of it had arrived. */
typedef struct {
    const char *at, *end;
    int64_t step;
} NextBlock;

ALWAYS void prefetch_some(NextBlock *ahead)
{
    if (ahead->at >= ahead->end)
        return;
    const char *stop = ahead->at + ahead->step;
#pragma GCC unroll 1
    do
        __builtin_prefetch(ahead->at, 0, 2);
    while ((ahead->at += 64) != stop);
}

ALWAYS const ByteRow *byte_row(const ByteProduct *p, int64_t row) { return (const ByteRow *)(p->a + row * p->a_stride); }

ALWAYS void scale_tile(const ByteProduct *p, DotTile sums, int64_t row, int64_t column, int rows, int vectors, int values, int small)
{
    UNROLLED for (int r = 0; r < rows; r++) {
        const float scale = byte_row(p, row + r)->scale;
        float *c = p->c + (row + r) * p->c_stride + column;
        Floats x[DOT_VECTORS];
        UNROLLED for (int v = 0; v < vectors; v++) {
            x[v] = scale * (small ? sum_to_floats(sums[r][v]) : __builtin_convertvector(sums[r][v] - SUM_START, Floats));
            x[v] = values ? x[v] + LANES_AT(c + v * WIDTH) : x[v] * LANES_AT(p->key_scales + column + v * WIDTH);
        }
        UNROLLED for (int v = 0; v < vectors; v++)
            LANES_AT(c + v * WIDTH) = x[v];
    }
}

ALWAYS void byte_tile(const ByteProduct *p, const volatile Ints *starts, NextBlock *ahead, int64_t row, int64_t column, int rows,
                      int vectors, int values)
{
    DotTile sums;
    UNROLLED for (int i = 0; i < rows * vectors; i++)
        sums[i / vectors][i % vectors] = starts[i / vectors];
    const uint8_t *a = byte_row(p, row)->codes, *end = a + p->depth, *b = (const uint8_t *)p->b + 4 * column;
#pragma GCC unroll 1
    do {
        prefetch_some(ahead);
        add_16_depths(sums, a, p->a_stride, b, p->n, rows, vectors, values);
        a += 16, b += 16 * p->n;
    } while (a < end);
    if (values || SUM_START == 0 || p->depth <= SMALL_SUM_DEPTH)
        scale_tile(p, sums, row, column, rows, vectors, values, 1);
    else
        scale_tile(p, sums, row, column, rows, vectors, values, 0);
}

ALWAYS void byte_rows(const ByteProduct *p, NextBlock *ahead, int64_t row, int rows, int values)
{
    volatile Ints starts[DOT_ROWS]; /* volatile, because a load is cheaper than a register copy */
    UNROLLED for (int r = 0; r < rows; r++)
        starts[r] = (Ints){0} + byte_row(p, row + r)->start;
    int64_t column = 0;
    for (; column + DOT_VECTORS * WIDTH <= p->n; column += DOT_VECTORS * WIDTH)
        byte_tile(p, starts, ahead, row, column, rows, DOT_VECTORS, values);
    for (; DOT_VECTORS * WIDTH > 16 && column < p->n; column += 16)
        byte_tile(p, starts, ahead, row, column, rows, PER_16, values);
}

ALWAYS void byte_product(const ByteProduct p, int values)
{
    const int lines = DOT_VECTORS * WIDTH / 4, passes = (int)(p.rows + DOT_ROWS - 1) / DOT_ROWS; /* `lines`: of 16 depths of a tile */
    NextBlock ahead = {p.next, p.next ? p.next + p.depth * p.n : NULL, (lines + passes - 1) / passes * 64};
    int64_t row = 0;
    for (; p.rows - row >= DOT_ROWS; row += DOT_ROWS)
        byte_rows(&p, &ahead, row, DOT_ROWS, values);
    if (p.rows & 2)
        byte_rows(&p, &ahead, row, 2, values);
    if (p.rows & 1)
        byte_rows(&p, &ahead, p.rows - 1, 1, values);
}

enum { PROBABILITY_BYTES = sizeof(ByteRow) + PAGE_TOKENS };

/* scores (count, n) of queries from `scale_query`. */
static __attribute__((noinline)) void times_keys(const float *q, int64_t count, int64_t dim, PageData keys, const float *scales,
                                                 int64_t n, float *scores, int64_t stride)
{
    byte_product((ByteProduct){(const char *)q, keys.at, scores, count, n, dim, 4 * dim, stride, scales, keys.next}, 0);
}

static __attribute__((noinline)) void times_values(const char *p, int64_t count, int64_t dim, PageData values, float *partial)
{
    const int64_t stride = dim + PARTIAL_EXTRA;
    byte_product((ByteProduct){p, values.at, partial, count, dim, PAGE_TOKENS, PROBABILITY_BYTES, stride, NULL, values.next}, 1);
}

/* ---- one partition ------------------------------------------------------------------------- */

/* The scales of one page's keys, then of its values. Those of values that no query sees may be stale, and become 0. */
static void collect_scales(const Partition *part, int64_t page, float (*scales)[PAGE_TOKENS])
{
    if (part->selected == NULL)
        memcpy(scales, block_scales(part->blocks[page], 8, part->dim), 2 * sizeof *scales);
    for (int i = 0; part->selected != NULL && i < PAGE_MICROS; i++) {
        const MicroBlock micro = part->selected[page * PAGE_MICROS + i];
        const float *from = block_scales(micro.block, 8, part->dim) + micro.token;
        for (int values = 0; values < 2; values++)
            memcpy(scales[values] + i * MICRO_TOKENS, from + values * PAGE_TOKENS, MICRO_TOKENS * sizeof *from);
    }
    for (int64_t t = 0; t < part->first[0] - page * PAGE_TOKENS; t++)
        scales[1][t] = 0;
    for (int64_t t = part->stop[part->count - 1] - page * PAGE_TOKENS; t < PAGE_TOKENS; t++)
        scales[1][t] = 0;
}

/* Turn one page's scores into probabilities, add these to `sums`, and multiply them by the values' scales. Returns the
 * largest sum of a pair. */
ALWAYS float weigh_page(float *scores, float top, const float *scales, Floats *sums)
{
    Floats pairs = splat(0x1p-100f);
#pragma GCC unroll 1
    for (int t = 0; t < PAGE_TOKENS; t += 4 * WIDTH) {
        Floats p[4];
        UNROLLED for (int v = 0; v < 4; v++) {
            p[v] = power_of_two(LANES_AT(scores + t + v * WIDTH) - top, ROUGH);
            sums[v % PER_16] += p[v];
            p[v] *= LANES_AT(scales + t + v * WIDTH);
        }
        UNROLLED for (int v = 0; v < 4; v++)
            LANES_AT(scores + t + v * WIDTH) = p[v];
        pairs = larger(pairs, larger(pair_sums(p[0], p[1]), pair_sums(p[2], p[3])));
    }
    return largest_lane(pairs);
}

ALWAYS void round_page(const float *p, float inverse, ByteRow *to)
{
    UNROLLED for (int t = 0; t < PAGE_TOKENS; t += 4 * WIDTH) {
        Ints codes[4];
        UNROLLED for (int v = 0; v < 4; v++)
            codes[v] = (Ints)(LANES_AT(p + t + v * WIDTH) * inverse + ROUNDER);
        store_low_bytes(codes, to->codes + t);
    }
    uint16_t sum = 0;
    for (int t = 0; t < PAGE_TOKENS; t++)
        sum += to->codes[t];
    to->start = SUM_START - VALUE_EXCESS * sum;
}

static void attend_int8(const Partition *part, float *partial)
{
    const int64_t count = part->count, dim = part->dim, stride = dim + PARTIAL_EXTRA;
    const int64_t first = part->first[0] / PAGE_TOKENS, last = (part->stop[count - 1] - 1) / PAGE_TOKENS;
    _Alignas(64) float scores[QUERIES_MAX][SCORES_STRIDE], scales[PARTITION_PAGES][2][PAGE_TOKENS];
    _Alignas(64) char rounded[PARTITION_PAGES][QUERIES_MAX][PROBABILITY_BYTES], room[gathered_bytes(part)];
    for (int64_t i = first; i <= last; i++)
        collect_scales(part, i, scales[i]);
    for (int64_t i = first; i <= last; i++) {
        const PageData keys = page_data(part, 0, i, first, last, room);
        times_keys(part->q, count, dim, keys, scales[i][0], PAGE_TOKENS, *scores + i * PAGE_TOKENS, SCORES_STRIDE);
    }
    memset(partial, 0, (size_t)(count * stride) * sizeof *partial);
    for (int64_t r = 0; r < count; r++) {
        const float top = top_score(part, r, first * PAGE_TOKENS, (last + 1) * PAGE_TOKENS, scores[r]);
        Floats sums[PER_16] = {0};
        float inverses[PARTITION_PAGES];
        for (int64_t i = first; i <= last; i++) {
            const float pair = weigh_page(scores[r] + i * PAGE_TOKENS, top, scales[i][1], sums);
            inverses[i] = PAIR_MAX / pair, ((ByteRow *)rounded[i][r])->scale = pair * (1.0f / PAIR_MAX);
        }
        for (int64_t i = first; i <= last; i++)
            round_page(scores[r] + i * PAGE_TOKENS, inverses[i], (ByteRow *)rounded[i][r]);
        partial[r * stride + dim + TOP_SCORE] = top, partial[r * stride + dim + WEIGHT] = total_of_16(sums);
    }
    for (int64_t i = first; i <= last; i++)
        times_values(*rounded[i], count, dim, page_data(part, 1, i, first, last, room), partial);
}
