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

enum { SCALE_F16, SCALE_INT8, SCALE_UINT4, SCALE_ODD, SCALE_E8M0, SCALE_E4M3 };
enum { SIGNS_NONE, SIGNS_WORD, SIGNS_CHAINED, SIGNS_IN_SCALE, SIGNS_IN_INDEX };

/* What a kernel is specialized for. */
typedef struct {
    int32_t bits, group, scales, minimums;
    int32_t table_bits; /* width of the codebook's entries; 0: no codebook */
    int32_t runs;       /* of a record */
    int32_t index_bits; /* width of an index into the grid; 0: no grid, codes are stored */
    int32_t entry;      /* codes in an entry of the grid: 4 or 8 */
    int32_t signs;
} Geometry;

/* A value is its code or codebook entry: signed if that has 8 bits, else unsigned, minus `zero`. */
typedef struct {
    Geometry geometry;
    int32_t zero;
    float multiplier;
    uint8_t table[16];
    const uint32_t *grid; /* byte i of an entry has code i in its low half, and code 4 + i in its high half */
} TileFormat;

/* Each is named after one of the formats that have it. */
#define GEOMETRIES(X)                                                                           \
    X(Q4_0, 4, 32, SCALE_F16, 0, 0, 1)                                                          \
    X(Q5_0, 5, 32, SCALE_F16, 0, 0, 1)                                                          \
    X(Q6_0, 6, 32, SCALE_F16, 0, 0, 1)                                                          \
    X(Q8_0, 8, 32, SCALE_F16, 0, 0, 1)                                                          \
    X(Q4_1, 4, 32, SCALE_F16, 1, 0, 1)                                                          \
    X(Q5_1, 5, 32, SCALE_F16, 1, 0, 1)                                                          \
    X(IQ4_NL, 4, 32, SCALE_F16, 0, 8, 1)                                                        \
    X(Q2_K, 2, 16, SCALE_UINT4, 1, 0, 8)                                                        \
    X(Q3_K, 3, 16, SCALE_INT8, 0, 0, 8)                                                         \
    X(Q4_K, 4, 32, SCALE_INT8, 1, 0, 8)                                                         \
    X(Q5_K, 5, 32, SCALE_INT8, 1, 0, 8)                                                         \
    X(Q6_K, 6, 16, SCALE_INT8, 0, 0, 8)                                                         \
    X(IQ4_XS, 4, 32, SCALE_INT8, 0, 8, 8)                                                       \
    X(MXFP4, 4, 32, SCALE_E8M0, 0, 5, 1)                                                        \
    X(NVFP4, 4, 16, SCALE_E4M3, 0, 5, 1)                                                        \
    X(Q1_0, 1, 32, SCALE_F16, 0, 5, 4)                                                          \
    X(Q2_0, 2, 32, SCALE_F16, 0, 0, 2)                                                          \
    X(TQ2_0, 2, 32, SCALE_F16, 0, 0, 4)                                                         \
    X(TQ1_0, 2, 32, SCALE_F16, 0, 0, 8, 13, 8, SIGNS_NONE)                                      \
    X(IQ1_S, 1, 32, SCALE_ODD, 0, 5, 8, 11, 8, SIGNS_IN_SCALE)                                  \
    X(IQ1_M, 1, 16, SCALE_ODD, 0, 5, 8, 12, 8, SIGNS_IN_INDEX)                                  \
    X(IQ2_XXS, 2, 32, SCALE_ODD, 0, 7, 8, 8, 8, SIGNS_CHAINED)                                  \
    X(IQ2_XS, 2, 16, SCALE_ODD, 0, 7, 8, 9, 8, SIGNS_CHAINED)                                   \
    X(IQ2_S, 2, 16, SCALE_ODD, 0, 7, 8, 10, 8, SIGNS_WORD)                                      \
    X(IQ3_XXS, 3, 32, SCALE_ODD, 0, 6, 8, 8, 4, SIGNS_CHAINED)                                  \
    X(IQ3_S, 3, 32, SCALE_ODD, 0, 5, 8, 9, 4, SIGNS_WORD)                                       \
    X(IQ1_S_WIDENED, 2, 32, SCALE_INT8, 0, 5, 8)                                                \
    X(IQ2_S_WIDENED, 3, 16, SCALE_INT8, 0, 8, 8)

#define FOLDED static inline __attribute__((always_inline)) /* these become constants */

FOLDED int same_geometry(Geometry a, Geometry b)
{
    return a.bits == b.bits && a.group == b.group && a.scales == b.scales && a.minimums == b.minimums &&
           a.table_bits == b.table_bits && a.runs == b.runs && a.index_bits == b.index_bits && a.entry == b.entry &&
           a.signs == b.signs;
}

FOLDED int groups_per_run(Geometry g) { return RUN / g.group; }

/* With SCALE_ODD: how many of a run's scales are in its sign word. They come first. */
FOLDED int scales_in_signs(Geometry g) { return g.signs == SIGNS_CHAINED; }

/* Bytes of the grid indices of 16 rows, one each. */
FOLDED int index_line(Geometry g) { return TILE_ROWS * g.index_bits / 8; }

/* One block of one tile: its runs, the byte offsets of its fields, its size, and the size of a run's codes. */
typedef struct {
    int runs, scales, minimums, signs, codes, bytes, run_codes;
} Record;

FOLDED Record record_of(Geometry g)
{
    const int halves = g.scales >= SCALE_E8M0 ? 0 : 2 * TILE_ROWS * (1 + g.minimums);
    const int groups = TILE_ROWS * g.runs * (groups_per_run(g) - scales_in_signs(g));
    const int scales = g.scales == SCALE_F16 ? 0 : g.scales == SCALE_ODD ? groups / 2 : groups;
    const int signs = halves + scales * (1 + (g.minimums && g.scales == SCALE_INT8));
    const int codes = signs + (g.signs == SIGNS_WORD || g.signs == SIGNS_CHAINED ? g.runs * LINE : 0);
    const int run_codes = g.index_bits ? RUN / g.entry * index_line(g) : g.bits * LINE;
    return (Record){g.runs, halves, halves + scales, signs, codes, codes + g.runs * run_codes, run_codes};
}

/* The grid index of row `four + i`, where `four` is a multiple of 4 and i < 4. Such rows share one load, which ends
 * with their last bit: nothing may be read behind a record. */
FOLDED uint32_t grid_index(Geometry g, const uint8_t *line, int four, int i)
{
    if (g.index_bits == 8) {
        uint32_t bytes;
        __builtin_memcpy(&bytes, line + four, sizeof bytes);
        __asm__("" : "+r"(bytes)); /* else GCC loads each byte, and loads are what limits these kernels */
        return bytes >> 8 * i & 255;
    }
    const int end = (four + 4) * g.index_bits;
    uint64_t bits;
    __builtin_memcpy(&bits, line + (end + 7) / 8 - sizeof bits, sizeof bits);
    return bits << (-end & 7) >> (64 - (4 - i) * g.index_bits) & ((1u << g.index_bits) - 1);
}

/* Width of the first bit plane; the second has the remaining bits. */
static inline int low_bits(int bits) { return bits == 8 ? 8 : bits >= 4 ? 4 : bits >= 2 ? 2 : 1; }

static inline int value_bits(Geometry g) { return g.table_bits ? g.table_bits : g.bits; }

/* Q2_K and Q3_K: a value times its group's stored scale is a byte, so a run can be a single integer sum. */
static inline int has_integer_scales(Geometry g) { return g.bits <= 3 && !g.table_bits && g.scales != SCALE_F16; }

#endif
