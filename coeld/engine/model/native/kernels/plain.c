/* Rows in plain C, for any processor and any form. Levels are in their natural order. */
#include "rows.h"
#include "floats.inc"
#include "tiled_plain.inc"

typedef int32_t Ints __attribute__((vector_size(16)));
typedef float Floats __attribute__((vector_size(16)));

ALWAYS Floats splat(float x) { return x - (Floats){0}; }
ALWAYS Floats multiply_add(Floats a, Floats b, Floats c) { return a * b + c; }
ALWAYS Floats larger(Floats a, Floats b) { return (Floats)(((a > b) & (Ints)a) | (~(a > b) & (Ints)b)); }

enum { SUM_START = 0 };
ALWAYS Floats sum_to_floats(Ints sum) { return __builtin_convertvector(sum, Floats); }

/* Finite ones: move exponent and fraction to their places, and correct the exponent's bias. */
ALWAYS Floats load_halves(const uint8_t *at)
{
    typedef int16_t Halves __attribute__((vector_size(8), aligned(2)));
    return (Floats)(__builtin_convertvector(*(const Halves *)at, Ints) * (1 << 13) & (int32_t)0x8fffe000) * 0x1p112f;
}

#define PLAIN_C
#include "flash.inc"

static int level(const uint8_t *row, int64_t i, int64_t bits)
{
    const int64_t at = i * bits;
    const unsigned low = row[at / 8] >> at % 8;
    const unsigned high = at % 8 + bits > 8 ? row[at / 8 + 1] << (8 - at % 8) : 0;
    return (int)((low | high) & ((1u << bits) - 1)) - (1 << (bits - 1));
}

static float rounded(const Matrix *m, int64_t n, const Rows *rows, int64_t x)
{
    const int64_t k = rows->k, block = m->block;
    const uint8_t *w = m->w + n * k * m->bits / 8;
    const float *w_scale = m->scale + n * rows->blocks, *x_scale = rows->scale + x * rows->padded;
    const int8_t *q = rows->q + x * k;
    float four[4] = {0};
    for (int64_t b = 0; b < rows->blocks; b++) {
        int32_t sum = 0;
        if (m->bits == 8)
            for (int64_t i = b * block; i < (b + 1) * block; i++)
                sum += (int8_t)(w[i] ^ 0x80) * q[i];
        else
            for (int64_t i = b * block; i < (b + 1) * block; i++)
                sum += level(w, i, m->bits) * q[i];
        four[b % 4] += (float)sum * (w_scale[b] * x_scale[b]);
    }
    return (four[0] + four[2]) + (four[1] + four[3]);
}

static void multiply(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                     const int32_t *which, float *out, int64_t stride, const uint8_t *next)
{
    if (m->bits == 32) {
        multiply_floats(m, first, count, rows, n, which, out, stride);
        return;
    }
    for (int64_t j = 0; j < count; j++)
        for (int64_t i = 0; i < n; i++)
            out[i * stride + j] = rounded(m, first + j, rows, which ? which[i] : i);
}

static void round_row(const float *x, int64_t k, int64_t bits, int64_t block, int8_t *q,
                      float *scale, int32_t *zero)
{
    (void)bits;
    for (int64_t b = 0; b < k / block; b++) {
        float loudest = 0;
        for (int64_t i = b * block; i < (b + 1) * block; i++)
            loudest = fabsf(x[i]) > loudest ? fabsf(x[i]) : loudest;
        const float inverse = loudest > 1e-30f ? 127.0f / loudest : 0.0f;
        for (int64_t i = b * block; i < (b + 1) * block; i++)
            q[i] = (int8_t)lrintf(x[i] * inverse);
        scale[b] = loudest / 127.0f;
        zero[b] = 0;
    }
}

/* out (count, k) = these rows of a tiled matrix, bit for bit as `dequantize` of coeld/store/tiles.py gives them. */
void coeld_dequantize(const uint8_t *w, const TileFormat *format, int64_t k, const int64_t *rows, int64_t count,
                      float *out)
{
    const Geometry g = format->geometry;
    const Record size = record_of(g);
    for (const int64_t *row = rows; row < rows + count; row++)
        for (int64_t run = 0; run < k / RUN; run++) {
            const uint8_t *record = w + (*row / TILE_ROWS * (k / RUN) + run) / size.runs * size.bytes;
            const int lane = (int)(*row % TILE_ROWS), within = (int)(run % size.runs);
            int8_t values[RUN];
            run_values(g, format, record, within, lane, values);
            for (int i = 0, group = within * groups_per_run(g); i < RUN; group++) {
                const float scale = group_scale(g, record, group, lane);
                const float minimum = g.minimums ? group_minimum(g, record, group, lane) : -0.0f;
                for (const int stop = i + g.group; i < stop; i++)
                    *out++ = ((float)values[i] * scale + minimum) * format->multiplier;
            }
        }
}

static int usable(void) { return 1; }

const Processor coeld_plain = {"plain", usable, round_row, multiply, multiply_tiled, FLOATS, FLASH};

/* Placeholders for the variants that a build leaves out (setup.py). */
static int never(void) { return 0; }
#define OPTIONAL(name) __attribute__((weak)) const Processor coeld_##name = {#name, never};
OPTIONAL(vnni) OPTIONAL(avx512) OPTIONAL(avxvnni) OPTIONAL(avx2) OPTIONAL(dotprod) OPTIONAL(neon)

const Processor *const coeld_processors[] = {
#if defined(__x86_64__)
    &coeld_vnni, &coeld_avx512, &coeld_avxvnni, &coeld_avx2,
#elif defined(__aarch64__)
    &coeld_dotprod, &coeld_neon,
#endif
    &coeld_plain, NULL,
};
