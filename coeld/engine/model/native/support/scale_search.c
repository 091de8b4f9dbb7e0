/* The search for block scales at import; coeld/engine/model/quantizer.py explains it.
 *
 * A vector lane is a row, so each sum runs over its block in order and every machine finds the same scales. */
#include <math.h>
#include <stdint.h>

enum {
    ROWS = 16, /* at a time */
    BLOCK_MAX = 128,
    FITS = 2 /* rounds of fitting the scale to the levels and the levels to the scale */
};

/* The same block of several rows, each divided by its largest magnitude. */
typedef struct {
    int64_t size;
    float lowest, highest;
    const float *importance;
    float unit[BLOCK_MAX][ROWS], largest[ROWS];
    float scale[ROWS], gain[ROWS]; /* the best so far, and how much of the squared norm it explains */
} Blocks;

static inline float level(float x, float lowest, float highest)
{
    x = x > lowest ? x : lowest;
    x = x < highest ? x : highest;
    return (x + 0x1.8p23f) - 0x1.8p23f;
}

static void load_row(Blocks *b, int row, const float *w)
{
    float largest = 0;
    for (int64_t i = 0; i < b->size; i++)
        largest = fabsf(w[i]) > largest ? fabsf(w[i]) : largest;
    for (int64_t i = 0; i < b->size; i++)
        b->unit[i][row] = w[i] / (largest > 0 ? largest : 1);
    b->largest[row] = largest, b->scale[row] = 0, b->gain[row] = -1;
}

static float best_inverse(const Blocks *b, int row) { return fabsf(b->scale[row]) > 1e-6f ? 1 / b->scale[row] : 1; }

/* Round with an inverse scale (0: each row's best), fit a scale to the levels, and keep it if it is better. */
static void try_scale(Blocks *b, float candidate)
{
    float inverse[ROWS], along[ROWS] = {0}, square[ROWS] = {0};
    for (int row = 0; row < ROWS; row++)
        inverse[row] = candidate != 0 ? candidate : best_inverse(b, row);
    for (int64_t i = 0; i < b->size; i++)
#pragma GCC unroll 4 /* a fully unrolled loop is not vectorized */
        for (int row = 0; row < ROWS; row++) {
            const float step = level(b->unit[i][row] * inverse[row], b->lowest, b->highest);
            along[row] += b->unit[i][row] * b->importance[i] * step;
            square[row] += step * step * b->importance[i];
        }
    for (int row = 0; row < ROWS; row++) {
        const float fitted = along[row] / (square[row] > 1e-30f ? square[row] : 1e-30f);
        if (along[row] * fitted > b->gain[row])
            b->gain[row] = along[row] * fitted, b->scale[row] = fitted;
    }
}

static void store_row(const Blocks *b, int row, uint8_t *restrict levels, float *scale)
{
    const float inverse = best_inverse(b, row);
    for (int64_t i = 0; i < b->size; i++)
        levels[i] = (uint8_t)(level(b->unit[i][row] * inverse, b->lowest, b->highest) - b->lowest);
    *scale = b->scale[row] * b->largest[row];
}

/* w (n, k) and importance (k) to levels (n, k) and scales (n, k / block). */
void coeld_search_scales(const float *w, const float *importance, const float *candidates, uint8_t *levels,
                         float *scales, int64_t n, int64_t k, int64_t bits, int64_t block, int64_t count)
{
    Blocks b = {block, -(float)(1 << (bits - 1)), (float)(1 << (bits - 1)) - 1};
    for (int64_t first = 0; first < n; first += ROWS)
        for (int64_t column = 0; column < k; column += block) {
            const int64_t at = first * k + column;
            b.importance = importance + column;
            for (int row = 0; row < ROWS && first + row < n; row++)
                load_row(&b, row, w + at + row * k);
            for (int64_t i = 0; i < count + FITS; i++)
                try_scale(&b, i < count ? candidates[i] : 0);
            for (int row = 0; row < ROWS && first + row < n; row++)
                store_row(&b, row, levels + at + row * k, scales + (at + row * k) / block);
        }
}
