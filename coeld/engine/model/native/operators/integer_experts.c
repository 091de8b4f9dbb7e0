/* Rounds weights and activations to one scale for each row, around ONNX Runtime's products. */
#include "integer_experts.h"
#include "tiles.h"

enum {
    ZERO_LEVEL = 128,
    LEVEL_MAX = 127,
    REMAINDER_STEPS = 2 * LEVEL_MAX, /* in one step; a remainder is at most half a step */
    LANES = 16,
    NEURONS_AT_ONCE = 128
};

/* A row has outliers if its largest value exceeds this multiple of its mean magnitude. One scale
 * would round most of its other values to a few levels, so the remainders of that rounding are
 * multiplied too, as a further row. A text's first token has outliers in many layers. */
#define CREST_MAX 24.0f

/* What is added to this float loses its fraction, and the sum's lowest byte is its level. */
#define ROUNDER (0x1.8p23f + ZERO_LEVEL)

static inline uint8_t level_of(float steps)
{
    const float sum = steps + ROUNDER;
    uint32_t bits;
    memcpy(&bits, &sum, sizeof bits);
    return (uint8_t)bits;
}

typedef struct {
    float largest, mean;
} Magnitudes;

/* k is a multiple of LANES, as every block is. */
static Magnitudes magnitudes_of(const float *x, int64_t k)
{
    float largest[LANES] = {0}, sums[LANES] = {0};
    for (int64_t i = 0; i < k; i += LANES)
#pragma GCC unroll 1 /* once unrolled, it is no longer vectorized */
        for (int j = 0; j < LANES; j++) {
            const float magnitude = fabsf(x[i + j]);
            largest[j] = magnitude > largest[j] ? magnitude : largest[j];
            sums[j] += magnitude;
        }
    Magnitudes all = {0, 0};
    for (int j = 0; j < LANES; j++) {
        all.largest = largest[j] > all.largest ? largest[j] : all.largest;
        all.mean += sums[j];
    }
    all.mean /= (float)k;
    return all;
}

typedef struct {
    float step;
    int has_remainders;
} RoundedRow;

/* Writes k levels, and then those of the remainders if the row has outliers. */
static RoundedRow round_whole(const float *restrict x, int64_t k, uint8_t *restrict levels)
{
    const Magnitudes row = magnitudes_of(x, k);
    const float inverse = row.largest > 1e-30f ? LEVEL_MAX / row.largest : 0;
    const int has_outliers = row.largest > CREST_MAX * row.mean;
    for (int64_t i = 0; i < k; i++)
        levels[i] = level_of(x[i] * inverse);
    if (has_outliers)
        for (int64_t i = 0; i < k; i++) {
            const float steps = x[i] * inverse, rounded = (steps + ROUNDER) - ROUNDER;
            levels[k + i] = level_of((steps - rounded) * REMAINDER_STEPS);
        }
    return (RoundedRow){isnan(row.mean) ? NAN : row.largest / LEVEL_MAX, has_outliers};
}

static void scale_sums(const IntegerMatrix *matrix, RoundedRow row, const int32_t *restrict sums,
                       float *restrict y)
{
    const int64_t n = matrix->n;
    const float *scales = matrix->scales, *bias = matrix->bias;
    if (row.has_remainders)
        for (int64_t j = 0; j < n; j++)
            y[j] = ((float)sums[j] + (float)sums[n + j] / REMAINDER_STEPS) * scales[j] * row.step;
    else
        for (int64_t j = 0; j < n; j++)
            y[j] = (float)sums[j] * scales[j] * row.step;
    for (int64_t j = 0; bias != NULL && j < n; j++)
        y[j] += bias[j];
}

struct WholeRows {
    int64_t count, k;
    const float *x;
    uint8_t *levels; /* (count, 2, k), after `rounded` */
    RoundedRow rounded[];
};

static void round_some(void *data, size_t task)
{
    WholeRows *rows = data;
    const int64_t k = rows->k, first = (int64_t)task * SOME_ROWS;
    for (int64_t i = first; i < fewer(first + SOME_ROWS, rows->count); i++)
        rows->rounded[i] = round_whole(rows->x + i * k, k, rows->levels + 2 * i * k);
}

/* Without a team, this thread rounds them. */
WholeRows *coeld_whole_rows(const Team *team, const float *x, int64_t count, int64_t k)
{
    WholeRows *rows = malloc(sizeof *rows + (size_t)count * (sizeof(RoundedRow) + 2 * (size_t)k));
    if (rows == NULL)
        return NULL;
    *rows = (WholeRows){count, k, x, (uint8_t *)(rows->rounded + count)};
    if (team != NULL)
        team->share(team, round_some, row_groups(count), rows);
    else
        for (size_t task = 0; task < row_groups(count); task++)
            round_some(rows, task);
    return rows;
}

/* y (rows, n) = the rows `which` of x (NULL: the first ones) times the matrix, plus its bias. */
static int multiply(const IntegerMatrix *matrix, const WholeRows *x, const int32_t *which,
                    int64_t rows, float *y)
{
    const int64_t n = matrix->n, k = matrix->k;
    int64_t count = rows;
    for (int64_t i = 0; i < rows; i++)
        count += x->rounded[which ? which[i] : i].has_remainders;
    int32_t *sums = malloc((size_t)count * ((size_t)n * sizeof *sums + (size_t)k));
    if (sums == NULL)
        return 0;
    uint8_t *levels = (uint8_t *)(sums + count * n), *end = levels;
    for (int64_t i = 0; i < rows; i++) {
        const int64_t row = which ? which[i] : i, bytes = k + k * x->rounded[row].has_remainders;
        memcpy(end, x->levels + 2 * row * k, (size_t)bytes);
        end += bytes;
    }
    const int done = rows > 0 && coeld_session_multiply(matrix->session, levels, count, k, sums, n);
    for (int64_t i = 0, at = 0; done && i < rows; i++) {
        const RoundedRow row = x->rounded[which ? which[i] : i];
        scale_sums(matrix, row, sums + at * n, y + i * n);
        at += 1 + row.has_remainders;
    }
    free(sums);
    return done;
}

/* The same for x (rows, k) in floats. */
int64_t coeld_integer_product(const IntegerMatrix *matrix, const float *x, int64_t rows, float *y)
{
    WholeRows *rounded = coeld_whole_rows(NULL, x, rows, matrix->k);
    const int done = rounded != NULL && multiply(matrix, rounded, NULL, rows, y);
    free(rounded);
    return done;
}

int coeld_integer_expert(const Processor *with, const IntegerMatrix matrices[2],
                         Activation activation, const WholeRows *x, const int32_t *which,
                         int64_t rows, float *y)
{
    const int64_t neurons = rows * matrices[1].k;
    float *pairs = malloc((size_t)(3 * neurons) * sizeof *pairs);
    if (pairs == NULL)
        return 0;
    float *inner = pairs + 2 * neurons;
    int done = multiply(&matrices[0], x, which, rows, pairs);
    for (int64_t at = 0; done && at < neurons; at += NEURONS_AT_ONCE)
        with->swiglu(pairs + 2 * at, fewer(neurons - at, NEURONS_AT_ONCE), activation, inner + at);
    done = done && coeld_integer_product(&matrices[1], inner, rows, y);
    free(pairs);
    return done;
}

/* ---- weights ---- */

/* Writes the largest scale of each row of a row-major matrix (n, k) to `scales`. Returns how many
 * times coarser these are than the blocks' scales, as a ratio of root mean squares. */
float coeld_row_scales(const Matrix *matrix, int64_t n, int64_t k, float *scales)
{
    const int64_t blocks = k / matrix->block;
    double of_rows = 0, of_blocks = 0;
    for (int64_t row = 0; row < n; row++) {
        float largest = 0;
        for (int64_t b = row * blocks; b < (row + 1) * blocks; b++) {
            const float scale = fabsf(matrix->scale[b]);
            largest = scale > largest ? scale : largest;
            of_blocks += (double)scale * scale;
        }
        scales[row] = largest;
        of_rows += (double)largest * largest;
    }
    return of_blocks == 0 ? 1 : (float)sqrt(of_rows * (double)blocks / of_blocks);
}

/* Writes `stored` (LANES, k) as columns of `levels` (k, n). Each of the four rounds interleaves
 * the two halves of a square, which compilers turn into vector instructions. */
static void transpose(const uint8_t *stored, int64_t k, uint8_t *levels, int64_t n)
{
    enum { HALF = LANES * LANES / 2 };
    for (int64_t first = 0; first < k; first += LANES) {
        uint8_t squares[2][LANES * LANES];
        for (int row = 0; row < LANES; row++)
            memcpy(squares[0] + row * LANES, stored + row * k + first, LANES);
        for (int round = 0; round < 4; round++)
            for (int i = 0; i < HALF; i++) {
                squares[~round & 1][2 * i] = squares[round & 1][i];
                squares[~round & 1][2 * i + 1] = squares[round & 1][HALF + i];
            }
        for (int row = 0; row < LANES; row++)
            memcpy(levels + (first + row) * n, squares[0] + row * LANES, LANES);
    }
}

/* Rounds a row-major matrix (n, k) of 8 bits anew, to the `scales` (n) of its rows, which are no
 * smaller than those of its blocks. `levels` (k, n) gets int8, or uint8 around ZERO_LEVEL. n is a
 * multiple of LANES. Returns 0 if there is no memory. */
int64_t coeld_round_matrix(const Matrix *matrix, int64_t n, int64_t k, const float *scales,
                           int64_t is_signed, uint8_t *levels)
{
    const int64_t block = matrix->block, blocks = k / block;
    const uint8_t flip = is_signed ? ZERO_LEVEL : 0;
    uint8_t *restrict some = malloc((size_t)(LANES * k));
    if (some == NULL)
        return 0;
    for (int64_t first = 0; first < n; first += LANES) {
        const uint8_t *restrict stored = matrix->w + first * k;
        for (int64_t row = 0; row < LANES; row++) {
            const float scale = scales[first + row];
            for (int64_t b = row * blocks; b < (row + 1) * blocks; b++) {
                const float ratio = scale > 0 ? matrix->scale[first * blocks + b] / scale : 0;
                for (int64_t i = b * block; i < (b + 1) * block; i++)
                    some[i] = level_of((float)(stored[i] - ZERO_LEVEL) * ratio) ^ flip;
            }
        }
        transpose(some, k, levels + first, n);
    }
    free(some);
    return 1;
}
