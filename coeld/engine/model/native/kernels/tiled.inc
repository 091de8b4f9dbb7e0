/* Matrix multiplication over tiled weights (tiled.h), for any vector width.
 *
 * A vector lane is a weight row, so there are no horizontal sums and the width cannot change a result. Each
 * group of weights is decoded once, into registers, and multiplied with all tokens of a batch. */
#if defined(__x86_64__)
#include "tiled_x86.h"
#else
#include "tiled_arm.h"
#endif

enum {
    VECTORS = LINE / sizeof(Bytes), /* per line */
    VECTOR_ROWS = TILE_ROWS / VECTORS,
    PAIRED = VECTORS == 1, /* two tiles fit in the registers, and share the loads of activations */
    TOTALS = VECTORS << PAIRED
};

/* One run of one token. */
typedef struct {
    _Alignas(16) int8_t q[RUN];
    float scale;
    union {
        float sum;    /* of q, times the scale, in formats with minimums */
        int32_t bias; /* in all others: cancels the zero point */
    } group[2];
} Activations;

/* One run of a vector of rows. With integer scales, `scale` is as stored and `block_scale` is apart. */
typedef struct {
    Bytes quads[RUN / 4];
    Floats scale[2], minimum[2], block_scale;
} Decoded;

/* What turns stored codes or indices into values. */
typedef struct {
    Bytes table;
    const uint32_t *grid;
} Codebook;

typedef uint32_t Unsigneds __attribute__((vector_size(sizeof(Bytes))));

ALWAYS Bytes plane(const uint8_t *lines, int quad, int width, int to_bit)
{
    Bytes line;
    memcpy(&line, lines + quad * width / 8 * LINE, sizeof line);
    return bit_field(line, quad * width % 8, width, to_bit);
}

/* Codes 4 * quad to 4 * quad + 3 of each row. */
ALWAYS Bytes stored_codes(Geometry g, const uint8_t *lines, int quad)
{
    const int low = low_bits(g.bits);
    Bytes codes = plane(lines, quad, low, 0);
    if (g.bits > low)
        codes |= plane(lines + low * LINE, quad, g.bits - low, low);
    return codes;
}

ALWAYS Unsigneds sign_word(Geometry g, const uint8_t *record, int run, int row)
{
    Unsigneds word;
    memcpy(&word, record + record_of(g).signs + run * LINE + 4 * row, sizeof word);
    return word;
}

/* With SCALE_ODD: a group's four stored bits, in the lowest bits of each lane. */
ALWAYS Ints scale_bits(Geometry g, const uint8_t *record, int run, int group, int row)
{
    if (group < scales_in_signs(g))
        return (Ints)(sign_word(g, record, run, row) >> 28);
    const unsigned at = run * (groups_per_run(g) - scales_in_signs(g)) + group - scales_in_signs(g);
    return load_int8(record + record_of(g).scales + at / 2 * TILE_ROWS + row) >> (int)(at % 2 * 4);
}

/* The signs of a run, in the order of a sign word. */
ALWAYS Bytes run_signs(Geometry g, const uint8_t *record, int run, int row)
{
    if (g.signs == SIGNS_IN_SCALE)
        return (Bytes)(scale_bits(g, record, run, 0, row) << 28 >> 31);
    const Unsigneds word = sign_word(g, record, run, row);
    return (Bytes)(g.signs == SIGNS_CHAINED ? (word & 0x0fffffff) ^ word << 4 : word);
}

/* Entry number `at` of a run, for each row, with its signs. */
ALWAYS Bytes grid_codes(Geometry g, const uint8_t *record, int run, int at, int row, const uint32_t *grid)
{
    const uint8_t *line = record + record_of(g).codes + run * record_of(g).run_codes + at * index_line(g);
    const uint32_t *found[VECTOR_ROWS];
#pragma GCC unroll 16
    for (int i = 0; i < VECTOR_ROWS; i++)
        found[i] = grid + grid_index(g, line, row + i / 4 * 4, i % 4);
    const Bytes entries = gather(found);
    if (g.signs == SIGNS_NONE || g.signs == SIGNS_IN_INDEX)
        return entries;
    const int from = g.signs == SIGNS_IN_SCALE ? 3 : g.entry == 8 ? at : at / 2 + at % 2 * 4;
    return with_bits(entries, shifted(run_signs(g, record, run, row), from, 3), g.entry == 8 ? 0x88 : 0x08);
}

ALWAYS Floats group_scale(Geometry g, const uint8_t *record, int run, int group, int row)
{
    const uint8_t *own = record + record_of(g).scales + (run * groups_per_run(g) + group) * TILE_ROWS + row;
    if (g.scales == SCALE_F16)
        return load_halves(record + 2 * row);
    if (g.scales == SCALE_ODD) {
        const Ints stored = scale_bits(g, record, run, group, row) & (g.signs == SIGNS_IN_SCALE ? 7 : 15);
        return load_halves(record + 2 * row) * sum_to_floats(2 * stored + (SUM_START + 1));
    }
    if (g.scales == SCALE_E8M0)
        return (Floats)((load_int8(own) & 255) << 23);
    if (g.scales == SCALE_E4M3)
        return (Floats)((load_int8(own) & 127) << 20) * 0x1p120f;
    const Floats stored = load_field(own, 0, g.scales == SCALE_UINT4 ? 4 : 8);
    return has_integer_scales(g) ? stored : load_halves(record + 2 * row) * stored;
}

ALWAYS Floats group_minimum(Geometry g, const uint8_t *record, int group, int row)
{
    const Floats block = load_halves(record + 2 * (TILE_ROWS + row));
    const uint8_t *own = record + group * TILE_ROWS + row;
    if (g.scales == SCALE_F16)
        return block;
    if (g.scales == SCALE_UINT4)
        return block * load_field(own + record_of(g).scales, 4, 4);
    return block * load_field(own + record_of(g).minimums, 0, 8);
}

/* The values of one group of a run, for the rows from `row` on. */
ALWAYS void decode_values(Geometry g, const uint8_t *record, int run, int group, int row, Codebook book, Decoded *w)
{
    const uint8_t *lines = record + record_of(g).codes + run * record_of(g).run_codes + 4 * row;
    Bytes entries = {0};
#pragma GCC unroll 8
    for (int i = 0; i < g.group / 4; i++) {
        const int quad = 4 * group + i;
        if (g.index_bits && 4 * i % g.entry == 0)
            entries = grid_codes(g, record, run, 4 * quad / g.entry, row, book.grid);
        const Bytes codes = !g.index_bits  ? stored_codes(g, lines, quad)
                            : g.entry == 8 ? bit_field(entries, i % 2 * 4, 4, 0)
                                           : entries;
        w->quads[quad] = g.table_bits ? look_up(book.table, codes) : codes;
    }
}

ALWAYS void decode_scales(Geometry g, const uint8_t *record, int run, int row, Decoded *w)
{
#pragma GCC unroll 2
    for (int i = 0; i < groups_per_run(g); i++)
        w->scale[i] = group_scale(g, record, run, i, row);
    if (has_integer_scales(g))
        w->block_scale = load_halves(record + 2 * row);
}

ALWAYS void decode_minimums(Geometry g, const uint8_t *record, int run, int row, Decoded *w)
{
#pragma GCC unroll 2
    for (int i = 0; i < g.minimums * groups_per_run(g); i++)
        w->minimum[i] = group_minimum(g, record, run * groups_per_run(g) + i, row);
}

ALWAYS Floats group_sum(Geometry g, const Decoded *w, const Activations *x, int group)
{
    const Ints start = g.minimums ? sum_start() : (Ints){0} + x->group[group].bias;
    return sum_to_floats(dot_quads(start, w->quads + 4 * group, x->q + group * g.group, g.group / 4, value_bits(g)));
}

/* The definition in tiled.h, given each group's sum. */
ALWAYS Floats add_run(Geometry g, const Decoded *w, const Floats *sums, const Activations *x, Floats total)
{
    Floats scaled = sums[0] * w->scale[0];
    if (has_integer_scales(g)) /* the sum is an integer below 2^24, and so exact */
        scaled = multiply_add(sums[1], w->scale[1], scaled) * w->block_scale;
    total = multiply_add(scaled, splat(x->scale), total);
    if (g.group < RUN && !has_integer_scales(g))
        total = multiply_add(sums[1] * w->scale[1], splat(x->scale), total);
#pragma GCC unroll 2
    for (int i = 0; i < g.minimums * groups_per_run(g); i++)
        total = multiply_add(w->minimum[i], splat(x->group[i].sum), total);
    return total;
}

/* One run of as many vectors as fit in registers, from `vector` on, times all tokens. A `paired` tile is
 * `apart` bytes behind the first. */
ALWAYS void add_vectors(Geometry g, const uint8_t *record, int paired, int64_t apart, int run, int vector, Codebook book,
                        const Activations *x, int64_t tokens, Floats (*totals)[TOTALS])
{
    const int single = __builtin_constant_p(tokens); /* then each group is used at once, which needs fewer registers */
    Decoded w[2];
    Floats sums[2][2];
#pragma GCC unroll 2
    for (int v = 0; v < IN_REGISTERS << paired; v++) {
        const uint8_t *own = record + paired * v * apart;
        const int row = paired ? 0 : (vector + v) * VECTOR_ROWS;
#pragma GCC unroll 2
        for (int i = 0; i < groups_per_run(g); i++) {
            decode_values(g, own, run, i, row, book, &w[v]);
            if (single)
                sums[v][i] = group_sum(g, &w[v], x, i);
        }
        decode_scales(g, own, run, row, &w[v]);
        decode_minimums(g, own, run, row, &w[v]);
    }
    for (int64_t t = 0; t < tokens; t++)
#pragma GCC unroll 2
        for (int v = 0; v < IN_REGISTERS << paired; v++) {
#pragma GCC unroll 2
            for (int i = 0; i < !single * groups_per_run(g); i++)
                sums[v][i] = group_sum(g, &w[v], x + t, i);
            totals[t][vector + v] = add_run(g, &w[v], sums[v], x + t, totals[t][vector + v]);
        }
}

/* totals[token] += one tile, or two that are `paired`, times x (runs, tokens). */
ALWAYS void add_tile(Geometry g, const uint8_t *record, int paired, int64_t runs, const TileFormat *format,
                     const Activations *x, int64_t tokens, Floats (*totals)[TOTALS], Lookahead stream)
{
    const Record size = record_of(g);
    const Codebook book = {load_table(format->table), format->grid};
    const int rolled = g.index_bits && VECTOR_ROWS >= 8; /* unrolled, such kernels are slower and compile longer */
    const int64_t apart = runs / size.runs * size.bytes, ahead = paired ? 2 * apart : PREFETCH_BYTES;
    for (const uint8_t *stop = record + apart; record < stop;) { /* twice if prefetching reaches the stream's end */
        const uint8_t *later = upcoming(stream, record + ahead);
        const int64_t before_end = (int64_t)(stream.end - (uintptr_t)(record + ahead));
        const uint8_t *until = 0 < before_end && before_end < stop - record ? record + before_end : stop;
        for (; record < until; record += size.bytes, later += size.bytes)
#pragma GCC unroll 1
            for (int run = 0; run < size.runs; run++, x += tokens) {
#pragma GCC unroll 9
                for (int i = 0; i < size.bytes / size.runs; i += LINE)
                    for (int tile = 0; tile <= paired; tile++)
                        __builtin_prefetch(later + tile * apart + run * (size.bytes / size.runs) + i);
#pragma GCC unroll 1
                for (int vector = 0; rolled && vector < VECTORS; vector += IN_REGISTERS) {
                    __asm__ volatile("" : "+r"(x)); /* else GCC loads the activations once, and spills them */
                    add_vectors(g, record, paired, apart, run, vector, book, x, tokens, totals);
                }
#pragma GCC unroll 2
                for (int vector = 0; !rolled && vector < VECTORS; vector += IN_REGISTERS) {
                    add_vectors(g, record, paired, apart, run, vector, book, x, tokens, totals);
                    __asm__ volatile(""); /* else GCC interleaves the vectors and runs out of registers */
                }
            }
    }
}

#ifdef __ARM_FEATURE_DOTPROD
#include "tiled_batch_arm.inc"
#else
enum { CENTRED_BATCHES = 0, SPARE_TOTALS = 0 };

ALWAYS void add_tile_batch(Geometry g, const uint8_t *tile, int64_t runs, const TileFormat *format,
                           const Activations *x, int64_t tokens, Floats (*totals)[TOTALS], Lookahead stream)
{
    add_tile(g, tile, 0, runs, format, x, tokens, totals, stream);
}
#endif

#define TILE_ARGUMENTS                                                                          \
    const uint8_t *restrict tile, int paired, int64_t runs, const TileFormat *format,           \
        const Activations *restrict x, int64_t tokens, Floats(*restrict totals)[TOTALS], Lookahead stream
typedef void TileKernel(TILE_ARGUMENTS);

#define SPECIALIZE(name, ...)                                                                   \
    static void tile_##name(TILE_ARGUMENTS)                                                     \
    {                                                                                           \
        const Geometry g = {__VA_ARGS__};                                                       \
        if (tokens == 1) /* its totals stay in registers */                                     \
            add_tile(g, tile, 0, runs, format, x, 1, totals, stream);                           \
        else if (PAIRED && paired)                                                              \
            add_tile(g, tile, 1, runs, format, x, tokens, totals, stream);                      \
        else                                                                                    \
            add_tile_batch(g, tile, runs, format, x, tokens, totals, stream);                   \
    }
GEOMETRIES(SPECIALIZE)

static TileKernel *tile_kernel(Geometry g)
{
#define MATCH(name, ...)                                                                        \
    if (same_geometry(g, (Geometry){__VA_ARGS__}))                                              \
        return tile_##name;
    GEOMETRIES(MATCH)
    __builtin_trap(); /* manifests can name only known formats */
}

/* Copy one token into a batch of `tokens`. */
ALWAYS void gather_runs(const TileFormat *format, int groups, int minimums, const Rows *rows, int64_t row,
                        Activations *restrict to, int64_t tokens)
{
    const int32_t zero = value_bits(format->geometry) == 8 ? SIGNED_ZERO : format->zero;
    const int8_t *q = rows->q + row * rows->k;
    const float *scale = rows->scale + row * rows->padded;
    for (int64_t runs = rows->blocks; runs > 0; runs--, to += tokens, q += RUN) {
        memcpy(to->q, q, RUN);
        to->scale = *scale++;
        if (CENTRED_BATCHES && tokens > 1 && !minimums)
            continue;
        for (int i = 0; i < groups; i++) {
            const int32_t sum = groups == 1 ? sum_32(q) : sum_16(q + 16 * i);
            if (minimums)
                to->group[i].sum = (float)sum * to->scale;
            else
                to->group[i].bias = SUM_START - zero * sum;
        }
    }
}

static void gather_token(const TileFormat *format, const Rows *rows, int64_t row, Activations *to, int64_t tokens)
{
    if (format->geometry.group == RUN)
        gather_runs(format, 1, format->geometry.minimums, rows, row, to, tokens);
    else
        gather_runs(format, 2, format->geometry.minimums, rows, row, to, tokens);
}

/* Write the outputs at..at+15 of each token, as far as they lie in 0..count-1, and clear the totals. */
ALWAYS void store_tile(Floats *totals, int64_t tokens, float multiplier, int64_t at, int64_t count, float *out,
                       int64_t stride)
{
    for (int64_t t = 0; multiplier != 1 && t < tokens; t++)
        for (int v = 0; v < VECTORS; v++)
            totals[t * TOTALS + v] *= multiplier;
    const int whole = at >= 0 && at + TILE_ROWS <= count;
    for (int64_t t = 0; whole && t < tokens; t++)
        memcpy(out + t * stride + at, totals + t * TOTALS, LINE);
    for (int64_t t = 0; !whole && t < tokens; t++)
        for (int64_t i = at < 0 ? -at : 0; i < TILE_ROWS && at + i < count; i++)
            out[t * stride + at + i] = ((const float *)(totals + t * TOTALS))[i];
    for (int64_t t = 0; t < tokens; t++)
        for (int v = 0; v < VECTORS; v++)
            totals[t * TOTALS + v] = (Floats){0};
}

static void multiply_tiled(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                           const int32_t *which, float *out, int64_t stride, const uint8_t *next)
{
    const TileFormat *format = m->format;
    const Record size = record_of(format->geometry);
    const int64_t runs = rows->blocks, tile_bytes = runs / size.runs * size.bytes;
    const int64_t batch = runs * BATCH_MAX <= RUNS_MAX ? BATCH_MAX : RUNS_MAX / runs;
    TileKernel *kernel = tile_kernel(format->geometry);
    const Lookahead stream = lookahead(m->w + (first + count + TILE_ROWS - 1) / TILE_ROWS * tile_bytes, next);
    for (int64_t done = 0; done < n; done += batch) {
        const int64_t tokens = n - done < batch ? n - done : batch;
        Activations x[runs * tokens];
        Floats totals[tokens + SPARE_TOTALS][TOTALS];
        memset(totals, 0, sizeof totals);
        for (int64_t t = 0; t < tokens; t++)
            gather_token(format, rows, which ? which[done + t] : done + t, x + t, tokens);
        for (int64_t row = first / TILE_ROWS * TILE_ROWS; row < first + count;) {
            const int paired = PAIRED && tokens > 1 && row + TILE_ROWS < first + count;
            kernel(m->w + row / TILE_ROWS * tile_bytes, paired, runs, format, x, tokens, totals, stream);
            for (int tile = 0; tile <= paired; tile++, row += TILE_ROWS)
                store_tile((Floats *)totals + tile, tokens, format->multiplier, row - first, count, out + done * stride, stride);
        }
    }
}
