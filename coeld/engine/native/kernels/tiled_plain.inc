/* Matrix multiplication over tiled weights (tiled.h) in scalar C: the reference for all other kernels. */
#include "fused.h"

static int plane_bits(const uint8_t *lines, int i, int width)
{
    return lines[i / 4 * width / 8 * LINE + i % 4] >> i / 4 * width % 8 & ((1 << width) - 1);
}

/* Value `i` of a run; `lines` points at the row's first byte. */
static int tiled_value(const TileFormat *format, const uint8_t *lines, int i)
{
    const Geometry g = format->geometry;
    const int low = low_bits(g.bits);
    const int high = g.bits > low ? plane_bits(lines + low * LINE, i, g.bits - low) : 0;
    const int code = plane_bits(lines, i, low) | high << low, value = g.table_bits ? format->table[code] : code;
    return value_bits(g) == 8 ? (int8_t)value : value - format->zero;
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
    const uint8_t stored = record[record_of(g).scales + group * TILE_ROWS + row];
    return g.scales == SCALE_F16 ? 1 : g.scales == SCALE_UINT4 ? stored & 15 : (int8_t)stored;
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
    const uint8_t *lines = record + record_of(g).codes + run * g.bits * LINE + 4 * row;
    const int groups = groups_per_run(g), first = run * groups;
    int32_t products[2] = {0}, sums[2] = {0};
    for (int group = 0; group < groups; group++)
        for (int i = group * g.group; i < (group + 1) * g.group; i++)
            products[group] += tiled_value(format, lines, i) * q[i], sums[group] += q[i];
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
