/* Scratch memory, the size of tasks, and rows of activations, rounded as a matrix wants them. */
#include "tiles.h"

enum { EXPECTED_SCALES = 128 }; /* those of the weights that a kernel prefetches beyond its end */

static __thread struct {
    char *memory;
    size_t size, used;
} scratch;

void scratch_use(char *memory, size_t size) { scratch.memory = memory, scratch.size = size, scratch.used = 0; }

void *scratch_new(size_t size)
{
    if ((size = aligned(size)) >= scratch.size - scratch.used)
        return aligned_alloc(ALIGNED, size);
    scratch.used += size;
    return scratch.memory + scratch.used - size;
}

void scratch_free(void *memory)
{
    if ((uintptr_t)memory - (uintptr_t)scratch.memory >= scratch.size)
        free(memory);
}

/* In outputs. Starting a task costs about as much as TILE_ROWS of them. */
static int64_t duration(const Team *team, int64_t size, int64_t n, int64_t count)
{
    return tasks_of(count * tasks_of(n, size), team->threads) * (size + TILE_ROWS);
}

int64_t task_size(const Team *team, int64_t rows, int64_t widest, int64_t n, int64_t count)
{
    int64_t best = widest;
    if (team->threads < 2)
        return best;
    if (rows < PROMPT_MIN) {
        const int64_t size = tasks_of(count * n, DECODE_TASKS * team->threads * TILE_ROWS) * TILE_ROWS;
        return fewer(widest, size > TILE_MIN ? size : TILE_MIN);
    }
    for (int64_t size = widest / TILE_ROWS * TILE_ROWS; size >= 2 * TILE_ROWS; size -= TILE_ROWS)
        if (duration(team, size, n, count) < duration(team, best, n, count))
            best = size;
    return best;
}

static int64_t padded(const Matrix *m, int64_t k) { return (k / m->block + 7) / 8 * 8; }

Rows rows_at(char *memory, const Matrix *m, int64_t k, int64_t count)
{
    if (m->bits == 32)
        return (Rows){.k = k, .x = (float *)memory};
    const float *scale = (float *)(memory + aligned((size_t)(count * k)));
    const int32_t *zero = (int32_t *)(scale + count * padded(m, k));
    return (Rows){k, k / m->block, padded(m, k), (int8_t *)memory, scale, zero, NULL};
}

int rows_new(Rows *rows, const Matrix *m, int64_t k, int64_t count)
{
    const int exact = m->bits == 32;
    const size_t values = aligned((size_t)(count * k * (exact ? 4 : 1)));
    const size_t scales = exact ? 0 : (size_t)(8 * count * padded(m, k));
    char *memory = scratch_new(values + scales);
    if (memory == NULL)
        return 0;
    memset(memory + values, 0, scales);
    *rows = rows_at(memory, m, k, count);
    return 1;
}

void rows_free(Rows *rows) { scratch_free(rows->x ? (void *)rows->x : (void *)rows->q); }

Rows rows_from(const Rows *rows, int64_t first)
{
    Rows rest = *rows;
    if (rest.x != NULL)
        rest.x += first * rest.k;
    else
        rest.q += first * rest.k, rest.scale += first * rest.padded, rest.zero += first * rest.padded;
    return rest;
}

void rows_copy(Rows to, Rows from, int64_t count)
{
    if (from.x != NULL) {
        memcpy((float *)to.x, from.x, (size_t)(count * from.k) * sizeof *from.x);
        return;
    }
    memcpy((int8_t *)to.q, from.q, (size_t)(count * from.k));
    memcpy((float *)to.scale, from.scale, (size_t)(count * from.padded) * sizeof *from.scale);
    memcpy((int32_t *)to.zero, from.zero, (size_t)(count * from.padded) * sizeof *from.zero);
}

void rows_put(const Processor *with, const Rows *rows, const Matrix *m, int64_t row, int64_t first, const float *x,
              int64_t values)
{
    const Rows one = rows_from(rows, row);
    if (m->bits == 32)
        memcpy((float *)one.x + first, x, (size_t)values * sizeof *x);
    else
        with->round(x, values, m->bits, m->block, (int8_t *)one.q + first, (float *)one.scale + first / m->block,
                    (int32_t *)one.zero + first / m->block);
}

typedef struct {
    const Processor *with;
    const Rows *rows;
    const Matrix *matrix;
    const float *x;
    int64_t count;
} Filling;

static void fill_some(void *data, size_t task)
{
    const Filling *job = data;
    const int64_t k = job->rows->k, first = (int64_t)task * SOME_ROWS;
    for (int64_t i = first; i < fewer(first + SOME_ROWS, job->count); i++)
        rows_put(job->with, job->rows, job->matrix, i, 0, job->x + i * k, k);
}

int rows_of(const Team *team, Rows *rows, const Matrix *m, int64_t k, const float *x, int64_t count)
{
    if (!rows_new(rows, m, k, count))
        return 0;
    team->share(team, fill_some, row_groups(count), &(Filling){team->with, rows, m, x, count});
    return 1;
}

/* Returns where a row's weights begin, and prefetches the first scales, which kernels cannot find from there. */
static const uint8_t *expect(WeightRow next)
{
    const Matrix *m = next.matrix;
    if (m == NULL || m->bits == 32)
        return NULL;
    if (m->format != NULL) {
        const Record size = record_of(m->format->geometry);
        return m->w + next.row / TILE_ROWS * (next.k / RUN / size.runs * size.bytes);
    }
    for (int i = 0; i < EXPECTED_SCALES; i += ALIGNED / (int)sizeof(float))
        __builtin_prefetch(m->scale + next.row * (next.k / m->block) + i);
    return m->w + next.row * next.k * m->bits / 8;
}

void rows_times_before(const Processor *with, const Rows *rows, int64_t count, const int32_t *which, const Matrix *m,
                       int64_t first, int64_t n, float *out, int64_t stride, WeightRow next)
{
    (m->format ? with->multiply_tiled : with->multiply)(m, first, n, rows, count, which, out, stride, expect(next));
    for (int64_t i = 0; m->bias != NULL && i < count; i++)
        for (int64_t j = 0; j < n; j++)
            out[i * stride + j] += m->bias[first + j];
}

void rows_times(const Processor *with, const Rows *rows, int64_t count, const int32_t *which, const Matrix *m,
                int64_t first, int64_t n, float *out, int64_t stride)
{
    rows_times_before(with, rows, count, which, m, first, n, out, stride, (WeightRow){0});
}
