/* Matrix multiplication over tiled weights (tiled.h) in scalar C: the reference for all other kernels. */
#include "fused.h"

static inline uint32_t word_at(const uint8_t *at)
{
    uint32_t word;
    memcpy(&word, at, sizeof word);
    return word;
}

/* One bit plane of four codes, a byte each. `lines` points at the row's first byte. */
static inline uint32_t plane_quad(const uint8_t *lines, int quad, int width)
{
    return word_at(lines + quad * width / 8 * LINE) >> quad * width % 8 & 0x01010101u * ((1u << width) - 1);
}

/* With SCALE_ODD: the four stored bits of a group of the record. */
FOLDED int scale_bits(Geometry g, const uint8_t *record, int group, int row)
{
    const int run = group / groups_per_run(g), at = group - (run + 1) * scales_in_signs(g);
    if (group % groups_per_run(g) < scales_in_signs(g))
        return (int)(word_at(record + record_of(g).signs + run * LINE + 4 * row) >> 28);
    return record[record_of(g).scales + at / 2 * TILE_ROWS + row] >> at % 2 * 4 & 15;
}

/* The signs of a run, in the order of a sign word. */
FOLDED uint32_t run_signs(Geometry g, const uint8_t *record, int run, int row)
{
    if (g.signs != SIGNS_WORD && g.signs != SIGNS_CHAINED)
        return g.signs == SIGNS_IN_SCALE && scale_bits(g, record, run, row) & 8 ? ~0u : 0;
    const uint32_t word = word_at(record + record_of(g).signs + run * LINE + 4 * row);
    return g.signs == SIGNS_CHAINED ? (word & 0x0fffffff) ^ word << 4 : word;
}

/* Codes 4 * quad to 4 * quad + 3 of a run, a byte each. */
FOLDED uint32_t quad_codes(Geometry g, const uint32_t *grid, const uint8_t *record, int run, int row, int quad)
{
    const uint8_t *lines = record + record_of(g).codes + run * record_of(g).run_codes;
    if (g.index_bits) {
        const uint32_t entry = grid[grid_index(g, lines + 4 * quad / g.entry * index_line(g), row / 4 * 4, row % 4)];
        const uint32_t signs = run_signs(g, record, run, row) >> (quad / 2 + quad % 2 * 4) & 0x01010101;
        return (entry >> 4 * quad % g.entry & 0x0f0f0f0f) | signs << 3;
    }
    const int low = low_bits(g.bits);
    const uint32_t high = g.bits > low ? plane_quad(lines + low * LINE + 4 * row, quad, g.bits - low) : 0;
    return plane_quad(lines + 4 * row, quad, low) | high << low;
}

/* The values of one run of a row. `g` is the format's, and may be a constant. */
FOLDED void run_values(Geometry g, const TileFormat *format, const uint8_t *record, int run, int row, int8_t *values)
{
    uint8_t codes[RUN];
    for (int quad = 0; quad < RUN / 4; quad++)
        memcpy(codes + 4 * quad, &(uint32_t){quad_codes(g, format->grid, record, run, row, quad)}, 4);
    for (int i = 0; g.table_bits && i < RUN; i++)
        codes[i] = format->table[codes[i]];
    const int zero = value_bits(g) == 8 ? 0 : format->zero;
    for (int i = 0; i < RUN; i++)
        values[i] = (int8_t)(codes[i] - zero);
}

static float from_bits(uint32_t bits)
{
    float x;
    memcpy(&x, &bits, sizeof x);
    return x;
}

static float half_at(const uint8_t *at)
{
    return from_bits((at[1] & 128u) << 24 | (at[1] & 127u) << 21 | (uint32_t)at[0] << 13) * 0x1p112f;
}

/* A group's scale as an integer multiple of the block's. */
static int stored_scale(Geometry g, const uint8_t *record, int group, int row)
{
    if (g.scales == SCALE_F16)
        return 1;
    if (g.scales == SCALE_ODD)
        return 2 * (scale_bits(g, record, group, row) & (g.signs == SIGNS_IN_SCALE ? 7 : 15)) + 1;
    const uint8_t stored = record[record_of(g).scales + group * TILE_ROWS + row];
    return g.scales == SCALE_UINT4 ? stored & 15 : (int8_t)stored;
}

static float group_scale(Geometry g, const uint8_t *record, int group, int row)
{
    const uint32_t stored = (uint8_t)stored_scale(g, record, group, row);
    if (g.scales >= SCALE_E8M0)
        return g.scales == SCALE_E8M0 ? from_bits(stored << 23) : from_bits((stored & 127) << 20) * 0x1p120f;
    return half_at(record + 2 * row) * (float)stored_scale(g, record, group, row);
}

static float group_minimum(Geometry g, const uint8_t *record, int group, int row)
{
    const uint8_t *own = record + group * TILE_ROWS + row;
    const int factor = g.scales == SCALE_F16     ? 1
                       : g.scales == SCALE_UINT4 ? own[record_of(g).scales] >> 4
                                                 : (int8_t)own[record_of(g).minimums];
    return half_at(record + 2 * (TILE_ROWS + row)) * (float)factor;
}

static float add_run(const TileFormat *format, const uint8_t *record, int run, int row, const int8_t *q, float scale,
                     float total)
{
    const Geometry g = format->geometry;
    const int groups = groups_per_run(g), first = run * groups;
    int32_t products[2] = {0}, sums[2] = {0};
    int8_t values[RUN];
    run_values(g, format, record, run, row, values);
    for (int group = 0; group < groups; group++)
        for (int i = group * g.group; i < (group + 1) * g.group; i++)
            products[group] += values[i] * q[i], sums[group] += q[i];
    if (has_integer_scales(g)) {
        const int32_t both = products[0] * stored_scale(g, record, first, row) +
                             products[1] * stored_scale(g, record, first + 1, row);
        total = fused((float)both * half_at(record + 2 * row), scale, total);
    } else {
        for (int i = 0; i < groups; i++)
            total = fused((float)products[i] * group_scale(g, record, first + i, row), scale, total);
    }
    for (int i = 0; g.minimums && i < groups; i++)
        total = fused(group_minimum(g, record, first + i, row), (float)sums[i] * scale, total);
    return total;
}

static float tiled_product(const Matrix *m, int64_t n, const Rows *rows, int64_t token)
{
    const Record size = record_of(m->format->geometry);
    const int8_t *q = rows->q + token * rows->k;
    float total = 0;
    for (int64_t run = 0; run < rows->blocks; run++) {
        const uint8_t *record = m->w + (n / TILE_ROWS * rows->blocks + run) / size.runs * size.bytes;
        total = add_run(m->format, record, (int)(run % size.runs), (int)(n % TILE_ROWS), q + run * RUN,
                        rows->scale[token * rows->padded + run], total);
    }
    return total * m->format->multiplier;
}

static void multiply_tiled(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                           const int32_t *which, float *out, int64_t stride, const uint8_t *next)
{
    for (int64_t j = 0; j < count; j++)
        for (int64_t i = 0; i < n; i++)
            out[i * stride + j] = tiled_product(m, first + j, rows, which ? which[i] : i);
}
