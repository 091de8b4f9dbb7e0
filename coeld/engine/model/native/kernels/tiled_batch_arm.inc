/* The tile kernel for several tokens with Arm's dot product instruction; part of tiled.inc.
 *
 * A Cortex-A76 has two vector pipes. Register copies and stores occupy them, loads do not. So totals stay in
 * registers, and what an instruction overwrites is loaded again for each token. `benchmarks/run arm_cycles` estimates the
 * effect of a change. */

enum {
    CENTRED_BATCHES = 1, /* the zero point is taken off the weights, so activations need no bias */
    STRIP = 8,           /* runs between two stores of the totals: a whole number of records */
    IN_FLIGHT = 16,      /* tokens whose totals are in registers */
    DIRECT_MAX = 12,     /* the same while weights are decoded too; for more tokens they go through a buffer */
    SPARE_TOTALS = IN_FLIGHT - 1
};

ALWAYS int sums_per_run(Geometry g) { return has_integer_scales(g) ? 1 : groups_per_run(g); }

/* Multiply the integer group scales into the centred values. Q3_K's are negated, since -4 * -32 is no signed byte. */
ALWAYS void fold_scales(Geometry g, const uint8_t *record, int run, int row, Bytes zero, Decoded *w)
{
    const Bytes each_row = {0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2, 3, 3, 3, 3};
    const uint8_t *stored = record + record_of(g).scales + 2 * run * TILE_ROWS + row;
#pragma GCC unroll 8
    for (int i = 0; i < RUN / 4; i++) {
        const Bytes scales = look_up(vld1q_u8(stored + i / 4 * TILE_ROWS), each_row);
        w->quads[i] = g.minimums ? w->quads[i] * (scales & 15) : (zero - w->quads[i]) * scales;
    }
    w->scale[0] = g.minimums ? load_halves(record + 2 * row) : -load_halves(record + 2 * row);
}

/* `add_run` for signed values. (MAGIC + sum) * scale - MAGIC * scale is sum * scale with one rounding, because a scale
 * has at most 19 significant bits and MAGIC has 2. */
ALWAYS Floats add_signed_run(Geometry g, const Decoded *w, const volatile Floats *offsets, const Activations *x,
                             Floats total)
{
    const int groups = sums_per_run(g), quads = RUN / 4 / groups;
    const Floats factors = vld1q_f32(&x->scale);
#pragma GCC unroll 2
    for (int i = 0; i < groups; i++) {
        const Ints sum = dot_quads(sum_start(), w->quads + i * quads, x->q + 4 * i * quads, quads, 8);
        const Floats scaled = g.scales == SCALE_E8M0 ? sum_to_floats(sum) * w->scale[i] /* its offset may overflow */
                                                     : multiply_add((Floats)sum, w->scale[i], offsets[i]);
        total = vfmaq_laneq_f32(total, scaled, factors, 0);
    }
    if (g.minimums)
        total = vfmaq_laneq_f32(total, w->minimum[0], factors, 1);
    if (g.minimums && g.group < RUN)
        total = vfmaq_laneq_f32(total, w->minimum[1], factors, 2);
    return total;
}

/* One vector of rows in `runs` runs of a tile. */
typedef struct {
    const uint8_t *records;
    int runs, vector;
    Codebook book; /* with the zero point taken off */
    Bytes zero;
} Strip;

ALWAYS void decode_signed(Geometry g, const Strip *strip, int at, Decoded *w, volatile Floats *offsets)
{
    const Record size = record_of(g);
    const uint8_t *record = strip->records + (size.runs == STRIP ? 0 : at / size.runs * size.bytes);
    const int run = size.runs == STRIP ? at : at % size.runs;
    const int row = strip->vector * VECTOR_ROWS, run_bytes = size.bytes / size.runs;
#pragma GCC unroll 3
    for (int i = 0; i < run_bytes / VECTORS; i += LINE) /* the next strip, at an even pace */
        __builtin_prefetch(strip->records + STRIP * run_bytes + (strip->vector * STRIP + at) * (run_bytes / VECTORS) + i);
#pragma GCC unroll 2
    for (int i = 0; i < groups_per_run(g); i++)
        decode_values(g, record, run, i, row, strip->book, w);
    decode_minimums(g, record, run, row, w);
    if (has_integer_scales(g)) {
        fold_scales(g, record, run, row, strip->zero, w);
    } else {
        decode_scales(g, record, run, row, w);
#pragma GCC unroll 8
        for (int i = 0; i < RUN / 4; i++)
            w->quads[i] -= g.minimums || g.table_bits || g.bits == 8 ? (Bytes){0} : strip->zero;
    }
    for (int i = 0; i < sums_per_run(g); i++)
        offsets[i] = w->scale[i] * -MAGIC;
}

/* A strip times `count` of the batch's `tokens`. `decoded` is NULL if the strip is to be decoded here. */
ALWAYS void add_strip(Geometry g, const Strip *strip, const Decoded *decoded, Floats (*offsets)[2], const Activations *x,
                      int64_t tokens, int64_t count, Floats (*totals)[TOTALS])
{
    const int in_flight = decoded ? IN_FLIGHT : DIRECT_MAX;
    Floats sums[IN_FLIGHT];
#pragma GCC unroll 16
    for (int t = 0; t < in_flight; t++)
        sums[t] = totals[t][strip->vector]; /* beyond `count` these are spare */
#pragma GCC unroll 1
    for (int run = 0; run < strip->runs; run++, x += tokens) {
        Decoded w;
        if (decoded == NULL)
            decode_signed(g, strip, run, &w, offsets[run]);
        else
            w = decoded[run];
#pragma GCC unroll 16
        for (int t = 0; t < in_flight; t++) {
            sums[t] = add_signed_run(g, &w, offsets[run], x + t, sums[t]);
            if (t + 1 == count)
                break;
        }
    }
#pragma GCC unroll 16
    for (int t = 0; t < in_flight; t++) {
        totals[t][strip->vector] = sums[t];
        if (t + 1 == count)
            break;
    }
}

ALWAYS void add_tile_batch(Geometry g, const uint8_t *tile, int64_t runs, const TileFormat *format,
                           const Activations *x, int64_t tokens, Floats (*totals)[TOTALS], Lookahead stream)
{
    (void)stream; /* strips prefetch what follows them in memory */
    const int64_t strip_bytes = STRIP / record_of(g).runs * record_of(g).bytes;
    const Bytes zero = vdupq_n_u8((uint8_t)(value_bits(g) == 8 ? 0 : format->zero));
    Strip strip = {tile, .book = {load_table(format->table) - zero, format->grid}, zero};
    Decoded decoded[STRIP];
    Floats offsets[STRIP][2];
    for (; runs > 0; runs -= STRIP, strip.records += strip_bytes, x += STRIP * tokens)
#pragma GCC unroll 1
        for (strip.vector = 0; strip.vector < VECTORS; strip.vector++) {
            strip.runs = runs < STRIP ? (int)runs : STRIP;
            if (tokens <= DIRECT_MAX) {
                add_strip(g, &strip, NULL, offsets, x, tokens, tokens, totals);
                continue;
            }
#pragma GCC unroll 1
            for (int run = 0; run < strip.runs; run++)
                decode_signed(g, &strip, run, &decoded[run], offsets[run]);
            for (int64_t t = 0; t < tokens; t += IN_FLIGHT)
                add_strip(g, &strip, decoded, offsets, x + t, tokens, tokens - t, totals + t);
        }
}
