/* The tiled weight formats; coeld/store/tile_formats.py describes and lists them.
 *
 * Activations are int8 in natural order, with one scale per run of 32. The product of a token and a weight row
 * is defined to the last bit. For each run in order, with integer sums, and float32 rounding after every product and
 * fused multiply-add:
 *
 *   for each group:  total = fma(sum(value * q) * group scale, activation scale, total)
 *   for each group:  total = fma(group minimum, sum(q) * activation scale, total)
 *
 * Formats without minimums omit the second line. With `has_integer_scales`, the first is done once for the run, with
 * sum(value * stored group scale * q) * block scale. The result is total * multiplier. */
#ifndef COELD_TILED_H
#define COELD_TILED_H

#include <stdint.h>

enum {
    TILE_ROWS = 16,
    RUN = 32,             /* weights of a row whose codes are stored together */
    LINE = 4 * TILE_ROWS, /* bytes: four of each row */
    RUNS_MAX = 4096       /* per row */
};

enum { SCALE_F16, SCALE_INT8, SCALE_UINT4, SCALE_E8M0, SCALE_E4M3 };

/* What a kernel is specialized for. */
typedef struct {
    int32_t bits, group, scales, minimums;
    int32_t table_bits; /* width of the codebook's entries; 0: no codebook */
} Geometry;

/* A value is its code or codebook entry: signed if that has 8 bits, else unsigned, minus `zero`. */
typedef struct {
    Geometry geometry;
    int32_t zero;
    float multiplier;
    uint8_t table[16];
} TileFormat;

#define GEOMETRIES(X)                                                                           \
    X(4, 32, F16, 0, 0) X(5, 32, F16, 0, 0) X(6, 32, F16, 0, 0) X(8, 32, F16, 0, 0)             \
    X(4, 32, F16, 1, 0) X(5, 32, F16, 1, 0) X(4, 32, F16, 0, 8)                                 \
    X(2, 16, UINT4, 1, 0) X(3, 16, INT8, 0, 0) X(4, 32, INT8, 1, 0) X(5, 32, INT8, 1, 0)        \
    X(6, 16, INT8, 0, 0) X(2, 32, INT8, 0, 5) X(3, 16, INT8, 0, 8) X(4, 32, INT8, 0, 8)         \
    X(4, 32, E8M0, 0, 5) X(4, 16, E4M3, 0, 5)

/* One block of one tile: its runs, the byte offsets of its fields, and its size. */
typedef struct {
    int runs, scales, minimums, codes, bytes;
} Record;

static inline __attribute__((always_inline)) Record record_of(Geometry g)
{
    const int runs = g.scales == SCALE_INT8 || g.scales == SCALE_UINT4 ? 8 : 1;
    const int halves = g.scales >= SCALE_E8M0 ? 0 : 2 * TILE_ROWS * (1 + g.minimums);
    const int groups = g.scales == SCALE_F16 ? 0 : TILE_ROWS * runs * RUN / g.group;
    const int codes = halves + groups * (1 + (g.minimums && g.scales == SCALE_INT8));
    return (Record){runs, halves, halves + groups, codes, codes + runs * g.bits * LINE};
}

/* Width of the first bit plane; the second has the remaining bits. */
static inline int low_bits(int bits) { return bits == 8 ? 8 : bits >= 4 ? 4 : 2; }

static inline int groups_per_run(Geometry g) { return RUN / g.group; }

static inline int value_bits(Geometry g) { return g.table_bits ? g.table_bits : g.bits; }

/* Q2_K and Q3_K: a value times its group's stored scale is a byte, so a run can be a single integer sum. */
static inline int has_integer_scales(Geometry g) { return g.bits <= 3 && !g.table_bits; }

#endif
