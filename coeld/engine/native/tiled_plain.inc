/* Matrix multiplication over tiled weights (tiled.h) in scalar C: the reference for all other kernels. */

static int plane_bits(const uint8_t *lines, int i, int width)
{
    return lines[i / 4 * width / 8 * LINE + i % 4] >> i / 4 * width % 8 & ((1 << width) - 1);
}

/* Value `i` of a run; `lines` points at the row's first byte. */
static int tiled_value(const Layout *layout, const uint8_t *lines, int i)
{
    const Geometry g = layout->geometry;
    const int low = low_bits(g.bits);
    const int high = g.bits > low ? plane_bits(lines + low * LINE, i, g.bits - low) : 0;
    const int code = plane_bits(lines, i, low) | high << low, value = g.table_bits ? layout->table[code] : code;
    return value_bits(g) == 8 ? (int8_t)value : value - layout->zero;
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

static float group_scale(Geometry g, const uint8_t *record, int group, int row)
{
    const uint8_t stored = record[record_of(g).scales + group * TILE_ROWS + row];
    if (g.scales >= SCALE_E8M0)
        return g.scales == SCALE_E8M0 ? from_bits((uint32_t)stored << 23) : from_bits((stored & 127u) << 20) * 0x1p120f;
    const int factor = g.scales == SCALE_F16 ? 1 : g.scales == SCALE_UINT4 ? stored & 15 : (int8_t)stored;
    return half_at(record + 2 * row) * (float)factor;
}

static float group_minimum(Geometry g, const uint8_t *record, int group, int row)
{
    const uint8_t *own = record + group * TILE_ROWS + row;
    const int factor = g.scales == SCALE_F16     ? 1
                       : g.scales == SCALE_UINT4 ? own[record_of(g).scales] >> 4
                                                 : (int8_t)own[record_of(g).minimums];
    return half_at(record + 2 * (TILE_ROWS + row)) * (float)factor;
}

static float tiled_product(const Matrix *m, int64_t n, const Rows *rows, int64_t token)
{
    const Geometry g = m->layout->geometry;
    const Record size = record_of(g);
    const int block = size.runs * RUN, row = (int)(n % TILE_ROWS);
    float total = 0;
    for (int64_t at = 0; at < rows->k; at += g.group) {
        const uint8_t *record = m->w + (n / TILE_ROWS * rows->k + at) / block * size.bytes;
        const uint8_t *lines = record + size.codes + at % block / RUN * g.bits * LINE + 4 * row;
        const int8_t *q = rows->q + token * rows->k + at;
        const int group = (int)(at % block / g.group);
        int32_t products = 0, sum = 0;
        for (int i = 0; i < g.group; i++)
            products += tiled_value(m->layout, lines, (int)(at % RUN) + i) * q[i], sum += q[i];
        float term = (float)products * group_scale(g, record, group, row);
        if (g.minimums)
            term += (float)sum * group_minimum(g, record, group, row);
        total += term * rows->scale[token * rows->padded + at / RUN];
    }
    return total * m->layout->multiplier;
}

static void multiply_tiled(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                           const int32_t *which, float *out, int64_t stride)
{
    for (int64_t j = 0; j < count; j++)
        for (int64_t i = 0; i < n; i++)
            out[i * stride + j] = tiled_product(m, first + j, rows, which ? which[i] : i);
}
