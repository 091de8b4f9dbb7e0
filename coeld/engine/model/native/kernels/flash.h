/* Tiled attention with online softmax (Dao et al., FlashAttention, 2022) over a paged KV cache.
 *
 * The context is cut into partitions at fixed positions. Each gives a partial result by itself, and partial
 * results are merged in order. Prefill, decode and any number of threads therefore give the same bits.
 *
 * With a cache of 16 bits, queries and probabilities are rounded to 13 significant bits, so their products are exact in
 * float32. Processors with and without fused multiply-add then agree too. With 8 bits, the products are in integers
 * (flash_int8.inc).
 *
 * Sparse attention (attention/indexer.c) sees selected micro-blocks of four tokens. They are gathered into the format
 * of a page, so the same kernels compute it as dense attention over a shorter context. */
#ifndef COELD_FLASH_H
#define COELD_FLASH_H

#include <stddef.h>
#include <stdint.h>

enum {
    PAGE_TOKENS = 64,
    PARTITION_PAGES = 4,
    PARTITION = PARTITION_PAGES * PAGE_TOKENS,
    QUERIES_MAX = 48, /* per call */
    MICRO_TOKENS = 4, /* of a micro-block: INDEX_BLOCK in coeld/store/qwen4.py */
    PAGE_MICROS = PAGE_TOKENS / MICRO_TOKENS,
    VALUE_ZERO = 128 /* values of 8 bits are stored unsigned, with this added */
};

#define NO_SCORE -1e30f

/* One KV head in one page is a block: keys (dim, PAGE_TOKENS), then values (PAGE_TOKENS, dim), in float32 or
 * float16. In 8 bits, four terms of a dot product lie together: keys are (dim / 4, PAGE_TOKENS, 4) and values
 * (PAGE_TOKENS / 4, dim, 4). Then float32 scales follow: one per key, then one per value.
 *
 * In sparse attention the keys of each micro-block are contiguous, laid out like a page of MICRO_TOKENS. */
static inline int64_t keys_bytes(int64_t bits, int64_t dim) { return PAGE_TOKENS * dim * bits / 8; }

static inline int64_t block_bytes(int64_t bits, int64_t dim)
{
    return 2 * keys_bytes(bits, dim) + (bits == 8 ? 2 * PAGE_TOKENS * 4 : 0);
}

/* Where one cached vector is. */
typedef struct {
    char *values;
    int64_t stride; /* in values; for keys of 8 bits, in groups of four */
    float *scale;   /* of 8 bits */
    int is_value;
} CacheEntry;

/* From one token's key to the next one's, where they are interleaved. */
static inline int64_t key_lane_bytes(int64_t bits) { return bits == 16 ? 2 : 4; }

static inline float *block_scales(const char *block, int64_t bits, int64_t dim)
{
    return (float *)(block + 2 * keys_bytes(bits, dim));
}

static inline CacheEntry key_entry(char *block, int64_t bits, int64_t dim, int64_t token, int sparse)
{
    const int64_t stride = sparse ? MICRO_TOKENS : PAGE_TOKENS, lane = token % stride;
    char *values = block + (token - lane) * dim * bits / 8 + lane * key_lane_bytes(bits);
    return (CacheEntry){values, stride, block_scales(block, bits, dim) + token};
}

static inline CacheEntry value_entry(char *block, int64_t bits, int64_t dim, int64_t token)
{
    const int64_t stride = bits == 8 ? 4 : 1, lane = token % stride;
    char *values = block + keys_bytes(bits, dim) + (token - lane) * dim * bits / 8 + lane;
    return (CacheEntry){values, stride, block_scales(block, bits, dim) + PAGE_TOKENS + token, 1};
}

/* The index keys of a page take half as much as a block, with one entry for each token. The last token of a
 * micro-block has its pooled key; these come first, like a page of PAGE_MICROS. The other tokens have their raw keys,
 * because a sequence may resume at any token. With int8, a float32 scale for each entry follows, in that order. */
static inline CacheEntry index_entry(char *index, int64_t bits, int64_t dim, int64_t token)
{
    float *scales = (float *)(index + keys_bytes(bits, dim));
    const int64_t micro = token / MICRO_TOKENS, raw = PAGE_MICROS + token - micro;
    if (token % MICRO_TOKENS == MICRO_TOKENS - 1)
        return (CacheEntry){index + micro * key_lane_bytes(bits), PAGE_MICROS, scales + micro};
    return (CacheEntry){index + raw * dim * bits / 8, 1, scales + raw};
}

/* Index queries of some tokens, and their scores of micro-blocks. */
typedef struct {
    int64_t bits, dim, heads, count;
    const float *q; /* (count, heads, dim), from `scale_query` */
    int64_t stride; /* from one token's scores to the next one's */
} IndexQueries;

typedef struct {
    const char *block;
    int64_t token; /* its first, in the page */
} MicroBlock;

/* Queries that share a KV head, and one partition of that head. */
typedef struct {
    int64_t bits, dim, count; /* dim is a multiple of 16 */
    const float *q;           /* (count, dim), from `scale_query` */
    const char *blocks[PARTITION_PAGES];
    int32_t first[QUERIES_MAX], stop[QUERIES_MAX]; /* the tokens that each query sees; both ascending */
    const MicroBlock *selected; /* sparse attention has these in place of `blocks`: ascending, for whole pages */
    const char *next;           /* the block that is likely read after these, or NULL */
} Partition;

/* A query's partial result is `dim` weighted sums of values, then these. Scores are base-2 logarithms. With
 * 8 bits the sums are rotated, and `hadamard` turns them back. */
enum { TOP_SCORE, WEIGHT, PARTIAL_EXTRA = 16 };

/* A query's unnormalized probabilities in one partition, summed by page and divided by 2^top. */
typedef struct {
    float top, pages[PARTITION_PAGES];
} PageWeights;

#endif
