/* Rows of activations and rows of weights: what one device's kernels have in common.
 *
 * Tiled matrices are specified in tiled.h; what follows is about row-major ones.
 *
 * A matrix of weights is stored as coeld.store.shape says: N rows of K levels of 2, 3, 4 or 8
 * bits, and for each block of B levels along K a float32 scale; a weight is
 * (level - 2^(bits-1)) * scale. Activations are rounded to int8 with a scale for each such block.
 * With 8 bits, level 0 must not occur: kernels without VNNI negate weights, and -128 would overflow.
 *
 * The product of a row of activations and a row of weights is defined to the last bit, so that it
 * does not depend on how many rows are multiplied at a time, nor on the processor: whole numbers
 * within a block; then p_b = sum_b * (weight scale * activation scale); four sums, sum j over the
 * blocks b = j (mod 4) in order, rounded at each step; at the end (0 + 2) + (1 + 3).
 */
#ifndef COELD_ROWS_H
#define COELD_ROWS_H

#include <stddef.h>
#include <stdint.h>

#include "flash.h"
#include "tiled.h"

/* What is added to this float64 loses its fraction; and its bits. */
#define WHOLE 0x1.8p52
#define WHOLE_BITS 0x4338000000000000ull

typedef uint16_t Half; /* a number of 16 bits, IEEE 754 binary16 */

/* N rows of K weights, where they are mapped. */
typedef struct {
    int64_t bits;  /* 2, 3, 4, 8; 32: float32 without scales */
    int64_t block; /* levels with one scale: 16, 32, 64 or 128. With 32 bits, 16 means stored as bfloat16 */
    const uint8_t *w;
    const float *scale;
    const float *bias;    /* (N), or NULL */
    const TileFormat *format; /* of a tiled matrix, whose `bits` and `block` are those of its activations; else NULL */
} Matrix;

/* Rounded rows of activations; of a matrix of float32, the rows themselves. */
typedef struct {
    int64_t k, blocks, padded; /* blocks, and the next multiple of 8 */
    const int8_t *q;           /* (rows, k), in the order that the matrix's width wants */
    const float *scale;        /* (rows, padded), 0 beyond `blocks` */
    const int32_t *zero;       /* (rows, padded): what levels that are not centred add to a block */
    const float *x;            /* (rows, k) */
} Rows;

/* The weights that a kernel reads up to `end`, and those that are read after them, as one stream. */
typedef struct {
    uintptr_t end, jump;
} Lookahead;

static inline Lookahead lookahead(const uint8_t *end, const uint8_t *next)
{
    return (Lookahead){(uintptr_t)end, next ? (uintptr_t)next - (uintptr_t)end : 0};
}

/* The address to prefetch for `at`, which may lie beyond the end. */
static inline const uint8_t *upcoming(Lookahead stream, const uint8_t *at)
{
    return (const uint8_t *)((uintptr_t)at + ((uintptr_t)at < stream.end ? 0 : stream.jump));
}

/* See Activation in coeld/store/shape.py. */
typedef struct {
    float alpha, beta, limit, cubic;
} Activation;

/* One processor's way to do it. */
typedef struct {
    const char *name;
    int (*usable)(void);
    /* Round one row of `k` activations. */
    void (*round)(const float *x, int64_t k, int64_t bits, int64_t block, int8_t *q, float *scale,
                  int32_t *zero);
    /* Products of weight rows first..first+count-1 with `n` rows, whose numbers are `which` (NULL:
     * 0, 1, ...): out[i * stride + j] of row which[i] and weight row first + j. No bias. `next` is a hint for
     * prefetching: the weights that this thread reads afterwards; NULL: those that follow in memory. */
    void (*multiply)(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                     const int32_t *which, float *out, int64_t stride, const uint8_t *next);
    void (*multiply_tiled)(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                           const int32_t *which, float *out, int64_t stride, const uint8_t *next);
    /* See floats.inc. */
    void (*add_whole)(double *sums, const float *x, float factor, int64_t n);
    float (*dot)(const float *a, const float *b, int64_t n);
    void (*swiglu)(const float *pairs, int64_t n, Activation activation, float *out);
    void (*norm)(float *x, int64_t n, const float *weight, float epsilon);
    void (*exponentials)(float *x, int64_t n);
    void (*rotate)(float *x, const float *cosine, const float *sine, int64_t half);
    void (*add_gated)(float *sums, const float *x, float scale, const float *weight, const float *logits, int64_t n);
    /* See flash.inc. */
    void (*attend)(const Partition *part, float *partial);
    void (*weigh_pages)(const Partition *part, PageWeights *weights);
    void (*merge)(float *so_far, const float *next, int64_t count, int64_t dim);
    void (*scale_query)(const float *q, int64_t dim, float scale, int64_t bits, float *to);
    void (*store_cached)(CacheEntry to, int64_t bits, int64_t dim, const float *x);
    void (*add_cached)(CacheEntry from, int64_t bits, int64_t dim, float *sums);
    void (*score_index)(const IndexQueries *queries, const char *index, const char *next, float *scores);
    void (*hadamard)(float *x, int64_t dim);
} Processor;

extern const Processor coeld_plain, coeld_avx2, coeld_avxvnni, coeld_avx512, coeld_vnni, coeld_neon,
    coeld_dotprod;
extern const Processor *const coeld_processors[]; /* of this architecture, the best first, then NULL */

#endif
