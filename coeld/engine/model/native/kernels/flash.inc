/* The kernels of flash.h, for any vector width. The including file supplies the types Floats and Ints, with
 * splat, load_halves, sum_to_floats, multiply_add and larger.
 *
 * A vector lane is a token (keys) or a channel (values), so the width cannot change a result. */
#include "flash.h"

enum {
    WIDTH = sizeof(Floats) / sizeof(float),
    PER_16 = 16 / WIDTH,
    SCORES_STRIDE = PARTITION + 16,
    WIDEN_FROM = 16 /* queries, from which it pays to convert a block to float32 once */
};

typedef Floats Unaligned __attribute__((aligned(4)));
#define LANES_AT(address) (*(Unaligned *)(address))

ALWAYS Floats in_13_bits(Floats x) { return (Floats)(((Ints)x + 0x400) & ~0x7ff); }

ALWAYS Floats load_cached(const char *at, int64_t i, int bits)
{
    return bits == 32 ? LANES_AT((const float *)at + i) : load_halves((const uint8_t *)at + 2 * i);
}

ALWAYS Ints lane_numbers(void)
{
    Ints lanes;
    memcpy(&lanes, (const int32_t[]){0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}, sizeof lanes);
    return lanes;
}

ALWAYS float largest_lane(Floats x)
{
#pragma GCC unroll 4
    for (int apart = WIDTH / 2; apart > 0; apart /= 2)
        x = larger(x, __builtin_shuffle(x, lane_numbers() ^ apart));
    return x[0];
}

/* The sum of 16 lanes, in the order of `total`. */
ALWAYS float total_of_16(const Floats *sums)
{
    Floats x = PER_16 == 4 ? (sums[0] + sums[2]) + (sums[1] + sums[3]) : PER_16 == 2 ? sums[0] + sums[1] : sums[0];
#pragma GCC unroll 4
    for (int apart = WIDTH / 2; apart > 0; apart /= 2)
        x += __builtin_shuffle(x, lane_numbers() ^ apart);
    return x[0];
}

#define ROUNDER 0x1.8p23f /* what is added to it appears in its low bits, rounded */

typedef enum { PRECISE, ROUGH } Precision; /* within 2e-7 and 1.1e-4 */

/* 2^x for x <= 0; 0 below 2^-40. */
ALWAYS Floats power_of_two(Floats x, Precision precision)
{
    const Floats shifted = x + ROUNDER, r = x - (shifted - ROUNDER), tail = 0.00967151305f + r * 0.00132647273f;
    const Floats p = precision == ROUGH ? 1 + r * (0.69328293f + r * (0.24221096f + r * 0.05500893f))
                                        : 1 + r * (0.693146978f + r * (0.240222421f + r * (0.0555073375f + r * tail)));
    typedef uint32_t Bits __attribute__((vector_size(sizeof(Floats))));
    return (Floats)((Ints)((Bits)p + ((Bits)shifted << 23)) & (x > -40));
}

/* c (rows, n) = a (rows, depth) @ b (depth, n), added to c if `add`. */
typedef struct {
    const float *a;
    const char *b;
    float *c;
    int64_t rows, n, depth, a_stride, c_stride;
    int add;
} Product;

#ifdef MULTIPLY_ADD_LANE
enum { BY_LANE = 1 };

/* Add the products of depths k to k + 3, with one load from each row of a. */
ALWAYS void add_four_depths(const Product *p, const float *a, int64_t k, int64_t column, int rows, int vectors, int bits,
                            Floats (*sums)[8])
{
    Floats lanes[8];
#pragma GCC unroll 8
    for (int r = 0; r < rows; r++)
        lanes[r] = LANES_AT(a + r * p->a_stride + k);
#define DEPTH(lane)                                                                             \
    _Pragma("GCC unroll 4") for (int v = 0; v < vectors; v++) {                                 \
        const Floats b = load_cached(p->b, (k + lane) * p->n + column + v * WIDTH, bits);       \
        _Pragma("GCC unroll 8") for (int r = 0; r < rows; r++)                                  \
            MULTIPLY_ADD_LANE(sums[r][v], b, lanes[r], lane);                                   \
    }
    DEPTH(0) DEPTH(1) DEPTH(2) DEPTH(3)
#undef DEPTH
}
#else
enum { BY_LANE = 0 };
#endif

ALWAYS void product_tile(const Product *p, int64_t row, int64_t column, int rows, int vectors, int bits, int exact)
{
    const float *a = p->a + row * p->a_stride;
    float *c = p->c + row * p->c_stride + column;
    Floats sums[8][8], b[8];
#pragma GCC unroll 8
    for (int r = 0; r < rows; r++)
#pragma GCC unroll 8
        for (int v = 0; v < vectors; v++)
            sums[r][v] = p->add ? LANES_AT(c + r * p->c_stride + v * WIDTH) : (Floats){0};
    int64_t k = 0;
#ifdef MULTIPLY_ADD_LANE
    for (; exact && rows >= 4 && k + 4 <= p->depth; k += 4)
        add_four_depths(p, a, k, column, rows, vectors, bits, sums);
#endif
    for (; k < p->depth; k++) {
#pragma GCC unroll 8
        for (int v = 0; v < vectors; v++)
            b[v] = load_cached(p->b, k * p->n + column + v * WIDTH, bits);
#pragma GCC unroll 8
        for (int r = 0; r < rows; r++) {
            const Floats x = splat(a[r * p->a_stride + k]);
#pragma GCC unroll 8
            for (int v = 0; v < vectors; v++)
                sums[r][v] = exact ? multiply_add(x, b[v], sums[r][v]) : x * b[v] + sums[r][v];
        }
    }
#pragma GCC unroll 8
    for (int r = 0; r < rows; r++)
#pragma GCC unroll 8
        for (int v = 0; v < vectors; v++)
            LANES_AT(c + r * p->c_stride + v * WIDTH) = sums[r][v];
}

/* As many columns at a time as the registers hold. */
ALWAYS void product_rows(const Product *p, int64_t row, int rows, int bits, int exact)
{
    const int vectors = WIDTH == 16 ? 4 : rows == 8 ? 2 : rows <= 2 ? 2 * PER_16 : PER_16;
    int64_t column = 0;
    for (; column + vectors * WIDTH <= p->n; column += vectors * WIDTH)
        product_tile(p, row, column, rows, vectors, bits, exact);
    for (; vectors > PER_16 && column < p->n; column += 16)
        product_tile(p, row, column, rows, PER_16, bits, exact);
}

/* `exact`: no product is rounded, so it may be fused with its addition. Six rows would spill NEON's registers; eight
 * rows of two vectors do not, and convert each key and value only once for eight queries. */
#define PRODUCT(name, bits, exact)                                                              \
    static __attribute__((noinline)) void name(const Product p)                                 \
    {                                                                                           \
        int64_t row = 0;                                                                        \
        for (; BY_LANE && bits < 32 && p.rows - row >= 8; row += 8)                             \
            product_rows(&p, row, 8, bits, exact);                                              \
        for (; WIDTH > 4 && p.rows - row >= 6 && p.rows - row != 8; row += 6)                   \
            product_rows(&p, row, 6, bits, exact);                                              \
        for (; p.rows - row >= 4; row += 4)                                                     \
            product_rows(&p, row, 4, bits, exact);                                              \
        for (; p.rows - row >= 2; row += 2)                                                     \
            product_rows(&p, row, 2, bits, exact);                                              \
        if (row < p.rows)                                                                       \
            product_rows(&p, row, 1, bits, exact);                                              \
    }
PRODUCT(product_16, 16, 1) PRODUCT(product_widened, 32, 1) PRODUCT(product_32, 32, 0)

/* `size` is a multiple of 16. */
ALWAYS void widen_block(const char *from, int64_t size, const char *next, Floats *to)
{
    for (int64_t i = 0; i < size; i += 16, next += 32) {
        __builtin_prefetch(next, 0, 2);
#pragma GCC unroll 4
        for (int v = 0; v < PER_16; v++)
            *to++ = load_cached(from, i + v * WIDTH, 16);
    }
}

/* `next` is the block that is read after this one, or NULL. */
static void cached_product(Product p, int64_t bits, const char *next)
{
    const int64_t size = p.depth * p.n;
    if (bits == 32 || p.rows < WIDEN_FROM) {
        for (int64_t i = 0; next != NULL && i < size * bits / 8; i += 64)
            __builtin_prefetch(next + i, 0, 2);
        (bits == 32 ? product_32 : product_16)(p);
        return;
    }
    Floats widened[size / WIDTH];
    widen_block(p.b, size, next ? next : p.b, widened);
    p.b = (const char *)widened;
    product_widened(p);
}

/* ---- gathering the micro-blocks of sparse attention ------------------------------------------
 *
 * Each cache line that is copied prefetches one of the `next` page, so copying hides behind the wait for memory. */

typedef int32_t Words __attribute__((vector_size(16), aligned(4), may_alias));
enum { LINE_WORDS = 64 / sizeof(Words) };

/* The keys or the values of PAGE_MICROS micro-blocks. */
typedef struct {
    const char *at[PAGE_MICROS];
} Scattered;

/* Those of one page of a partition: keys (`values` 0) or values (1). */
static Scattered scattered(const Partition *part, int values, int64_t page)
{
    Scattered found;
    for (int i = 0; i < PAGE_MICROS; i++) {
        const MicroBlock *micro = &part->selected[page * PAGE_MICROS + i];
        found.at[i] = micro->block + (values * PAGE_TOKENS + micro->token) * part->dim * part->bits / 8;
    }
    return found;
}

/* Transpose keys to (dim, PAGE_TOKENS). A vector holds one channel of a micro-block, or two in float16, which are
 * interleaved with those of the next micro-block. */
ALWAYS void gather_keys(const Scattered *keys, const Scattered *next, int bits, int64_t dim, Words *to)
{
    const int n = 32 / bits;
    for (int first = 0; first < PAGE_MICROS; first += n) {
        const Words *a = (const Words *)keys->at[first], *b = (const Words *)keys->at[first + n - 1];
        for (int64_t line = 0; line < dim / n; line += LINE_WORDS) {
            for (int i = 0; i < n; i++)
                __builtin_prefetch((const Words *)next->at[first + i] + line, 0, 2);
#pragma GCC unroll 4
            for (int64_t at = line; at < line + LINE_WORDS; at++) {
                const Words x = a[at], y = b[at];
                for (int i = 0; i < n; i++)
                    to[((at * n + i) * PAGE_MICROS + first) / n] = n == 1 ? x : __builtin_shuffle(x, y, (Words){0, 1, 4, 5} + 2 * i);
            }
        }
    }
}

/* `size`: the bytes of each micro-block, a multiple of 64. */
static void gather_values(const Scattered *values, const Scattered *next, int64_t size, char *to)
{
    for (int i = 0; i < PAGE_MICROS; i++) {
        const char *from = values->at[i], *ahead = next->at[i];
        for (int64_t at = 0; at < size; at += 64, to += 64) {
            __builtin_prefetch(ahead + at, 0, 2);
            memcpy(to, from + at, 64);
        }
    }
}

/* ---- one partition ------------------------------------------------------------------------- */

/* The keys or the values of a page, and those to prefetch meanwhile, or NULL. */
typedef struct {
    const char *at, *next;
} PageData;

ALWAYS int64_t gathered_bytes(const Partition *part) { return part->selected ? keys_bytes(part->bits, part->dim) : 1; }

/* The keys (`values` 0) or values (1) of one of the pages first..last of a partition. `room` has `gathered_bytes`. */
static PageData page_data(const Partition *part, int values, int64_t page, int64_t first, int64_t last, char *room)
{
    const int64_t bits = part->bits, dim = part->dim, size = keys_bytes(bits, dim);
    const int next_values = values || page == last;
    const int64_t next = page < last ? page + 1 : values ? last : first;
    if (part->selected == NULL) {
        const char *ahead = values && page == last ? part->next : part->blocks[next] + next_values * size;
        return (PageData){part->blocks[page] + values * size, ahead};
    }
    const Scattered own = scattered(part, values, page), ahead = scattered(part, next_values, next);
    if (values)
        gather_values(&own, &ahead, size / PAGE_MICROS, room);
    else if (bits == 16)
        gather_keys(&own, &ahead, 16, dim, (Words *)room);
    else /* four channels of int8 move like one of float32 */
        gather_keys(&own, &ahead, 32, dim * bits / 32, (Words *)room);
    return (PageData){room, NULL};
}

/* Mask what a query does not see of its scores begin..end-1 (multiples of 16), and return the largest. */
ALWAYS float top_score(const Partition *part, int64_t query, int64_t begin, int64_t end, float *scores)
{
    for (int64_t t = begin; t < part->first[query]; t++)
        scores[t] = 2 * NO_SCORE;
    for (int64_t t = part->stop[query]; t < end; t++)
        scores[t] = 2 * NO_SCORE;
    Floats tops = splat(NO_SCORE);
    for (int64_t t = begin; t < end; t += 16) {
        Floats some = LANES_AT(scores + t);
#pragma GCC unroll 4
        for (int v = 1; v < PER_16; v++)
            some = larger(some, LANES_AT(scores + t + v * WIDTH));
        tops = larger(tops, some);
    }
    return largest_lane(tops);
}

/* Turn these scores into unnormalized probabilities. */
ALWAYS void softmax(const Partition *part, int bits, int64_t query, int64_t begin, int64_t end, float *scores, float *totals)
{
    const float top = top_score(part, query, begin, end, scores);
    Floats sums[PER_16] = {0};
    for (int64_t t = begin; t < end; t += 16)
#pragma GCC unroll 4
        for (int v = 0; v < PER_16; v++) {
            const Floats p = power_of_two(LANES_AT(scores + t + v * WIDTH) - top, PRECISE);
            sums[v] += p;
            LANES_AT(scores + t + v * WIDTH) = bits == 32 ? p : in_13_bits(p);
        }
    totals[TOP_SCORE] = top, totals[WEIGHT] = total_of_16(sums);
}

static void attend_floats(const Partition *part, float *partial)
{
    const int64_t count = part->count, dim = part->dim, bits = part->bits, stride = dim + PARTIAL_EXTRA;
    const int64_t first = part->first[0] / PAGE_TOKENS, stop = part->stop[count - 1];
    const int64_t last = (stop - 1) / PAGE_TOKENS, begin = first * PAGE_TOKENS, end = (stop + 15) & ~15;
    _Alignas(64) float scores[QUERIES_MAX][SCORES_STRIDE];
    _Alignas(64) char room[gathered_bytes(part)];
    for (int64_t i = first; i <= last; i++) {
        const PageData keys = page_data(part, 0, i, first, last, room);
        const Product p = {part->q, keys.at, *scores + i * PAGE_TOKENS, count, PAGE_TOKENS, dim, dim, SCORES_STRIDE, 0};
        cached_product(p, bits, keys.next);
    }
    for (int64_t r = 0; r < count; r++) {
        float *totals = partial + r * stride + dim;
        bits == 16 ? softmax(part, 16, r, begin, end, scores[r], totals) : softmax(part, 32, r, begin, end, scores[r], totals);
    }
    for (int64_t i = first; i <= last; i++) {
        const int64_t tokens = i < last ? PAGE_TOKENS : stop - i * PAGE_TOKENS;
        const PageData values = page_data(part, 1, i, first, last, room);
        const Product p = {*scores + i * PAGE_TOKENS, values.at, partial, count, dim, tokens, SCORES_STRIDE, stride, i > first};
        cached_product(p, bits, values.next);
    }
}

#include "flash_int8.inc"

/* partial (count, dim + PARTIAL_EXTRA) */
static void attend(const Partition *part, float *partial) { (part->bits == 8 ? attend_int8 : attend_floats)(part, partial); }

/* weights (count). It reads no values. The partition has `blocks`, and no sliding window. */
static void weigh_pages(const Partition *part, PageWeights *weights)
{
    const int64_t count = part->count, dim = part->dim, pages = (part->stop[count - 1] - 1) / PAGE_TOKENS + 1;
    _Alignas(64) float scores[count][SCORES_STRIDE];
    for (int64_t i = 0; i < pages; i++) {
        const PageData keys = {part->blocks[i], i + 1 < pages ? part->blocks[i + 1] : part->next};
        float *to = *scores + i * PAGE_TOKENS;
        if (part->bits == 8)
            times_keys(part->q, count, dim, keys, block_scales(keys.at, 8, dim), PAGE_TOKENS, to, SCORES_STRIDE);
        else
            cached_product((Product){part->q, keys.at, to, count, PAGE_TOKENS, dim, dim, SCORES_STRIDE, 0}, part->bits, keys.next);
    }
    for (int64_t r = 0; r < count; r++) {
        const float top = top_score(part, r, 0, pages * PAGE_TOKENS, scores[r]);
        weights[r] = (PageWeights){top};
        for (int64_t i = 0; i < pages; i++) {
            Floats sums[PER_16] = {0};
            UNROLLED for (int v = 0; v < PAGE_TOKENS / WIDTH; v++)
                sums[v % PER_16] += power_of_two(LANES_AT(scores[r] + i * PAGE_TOKENS + v * WIDTH) - top, ROUGH);
            weights[r].pages[i] = total_of_16(sums);
        }
    }
}

/* Add the partial results of the next partition to those so far. */
static void merge(float *so_far, const float *next, int64_t count, int64_t dim)
{
    for (; count > 0; count--, so_far += dim + PARTIAL_EXTRA, next += dim + PARTIAL_EXTRA) {
        const float old = so_far[dim + TOP_SCORE], new = next[dim + TOP_SCORE];
        const float smaller = power_of_two(splat(-fabsf(old - new)), PRECISE)[0];
        const float *high = old < new ? next : so_far, *low = old < new ? so_far : next;
        for (int64_t i = 0; i < dim; i += 16) {
            Floats sums[PER_16];
            for (int v = 0; v < PER_16; v++)
                sums[v] = LANES_AT(high + i + v * WIDTH) + LANES_AT(low + i + v * WIDTH) * smaller;
            for (int v = 0; v < PER_16; v++)
                LANES_AT(so_far + i + v * WIDTH) = sums[v];
        }
        so_far[dim + TOP_SCORE] = most(old, new);
        so_far[dim + WEIGHT] = high[dim + WEIGHT] + low[dim + WEIGHT] * smaller;
    }
}

/* Bring a query into the form that this processor multiplies with such keys. `to` has `dim` floats, and may be `q`. */
static void scale_query(const float *q, int64_t dim, float scale, int64_t bits, float *to)
{
    if (bits == 8) {
        round_query(q, dim, scale, (ByteRow *)to);
        return;
    }
    for (int64_t i = 0; i < dim; i += WIDTH) {
        const Floats x = LANES_AT(q + i) * scale;
        const Ints large = (x > 0x1p-60f) | (x < -0x1p-60f); /* products of smaller ones could underflow */
        LANES_AT(to + i) = bits == 32 ? x : (Floats)((Ints)in_13_bits(x) & large);
    }
}

/* The nearest float16, ties to even, saturating. */
ALWAYS Half to_half(float x)
{
    const float size = least(fabsf(x), 65504), subnormal = size + 0.5f; /* has steps of 2^-24 */
    uint32_t sign, bits, steps;
    memcpy(&sign, &x, 4), memcpy(&bits, &size, 4), memcpy(&steps, &subnormal, 4);
    const uint32_t normal = (bits - (112u << 23) + 0xfff + (bits >> 13 & 1)) >> 13;
    return (Half)((sign >> 16 & 0x8000) | (bits < 113u << 23 ? steps - (126u << 23) : normal));
}

static void store_cached(CacheEntry to, int64_t bits, int64_t dim, const float *x)
{
    if (bits == 32) {
        for (int64_t i = 0; i < dim; i++)
            ((float *)to.values)[i * to.stride] = x[i];
    } else if (bits == 16) {
        Half halves[dim];
        for (int64_t i = 0; i < dim; i++)
            halves[i] = to_half(x[i]);
        for (int64_t i = 0; i < dim; i++)
            ((Half *)to.values)[i * to.stride] = halves[i];
    } else {
        store_int8(to, dim, x);
    }
}

/* Add a cached key, whose stride is 1, to `sums`. */
static void add_cached(CacheEntry from, int64_t bits, int64_t dim, float *sums)
{
    float key[dim];
    if (bits == 8) {
        for (int64_t i = 0; i < dim; i++)
            key[i] = (int8_t)from.values[i] * *from.scale;
        hadamard(key, dim);
    }
    for (int64_t i = 0; i < dim; i += WIDTH)
        LANES_AT(sums + i) += bits == 8 ? LANES_AT(key + i) : load_cached(from.values, i, (int)bits);
}

/* Score the micro-blocks of one page for each token: the sum over heads of relu(q . k). `next` is read after `index`. */
static void score_index(const IndexQueries *queries, const char *index, const char *next, float *scores)
{
    const int64_t bits = queries->bits, dim = queries->dim, rows = queries->count * queries->heads;
    const float *scales = (const float *)(index + keys_bytes(bits, dim));
    _Alignas(64) float products[rows][PAGE_MICROS];
    if (bits == 8)
        times_keys(queries->q, rows, dim, (PageData){index, next}, scales, PAGE_MICROS, *products, PAGE_MICROS);
    else
        cached_product((Product){queries->q, index, *products, rows, PAGE_MICROS, dim, dim, PAGE_MICROS, 0}, bits, next);
    for (int64_t row = 0; row < rows; row += queries->heads, scores += queries->stride)
        for (int at = 0; at < PAGE_MICROS; at += WIDTH) {
            Floats sum = {0};
            for (int64_t head = 0; head < queries->heads; head++) {
                const Floats product = LANES_AT(products[row + head] + at);
                sum += (Floats)((Ints)product & (product > 0));
            }
            LANES_AT(scores + at) = sum;
        }
}

#define FLASH attend, weigh_pages, merge, scale_query, store_cached, add_cached, score_index, hadamard
