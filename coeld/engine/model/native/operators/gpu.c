/* Calls to the GPU's callbacks, and weights in the form that it reads: see gpu.h. */
#include "gpu.h"
#include "../kernels/tiled_plain.inc"

static int offered(int64_t rows_min, int64_t rows) { return 0 < rows_min && rows_min <= rows; }

static int count_call(Gpu *gpu, int64_t done)
{
    if (done)
        __atomic_add_fetch(&gpu->calls, 1, __ATOMIC_RELAXED);
    return done != 0;
}

/* Takes ownership of y, which rows_free releases. */
static Term term_of(float *y, int64_t rows, int64_t hidden, int done)
{
    if (done)
        return (Term){.inner = {.k = hidden, .x = y}, .count = rows};
    free(y);
    return (Term){0};
}

static int takes_linear(const Pass *pass, int64_t rows)
{
    return pass != NULL && pass->gpu != NULL && offered(pass->gpu->linear_rows_min, rows);
}

int coeld_gpu_linear(const Team *team, const Pass *pass, GpuLinear job)
{
    if (!takes_linear(pass, job.rows))
        return 0;
    job.team = team;
    pass->gpu->linear(&job);
    return count_call(pass->gpu, job.done);
}

static int shards_linear(const Team *team, const Pass *pass, OwnShards shards, GpuLinear job)
{
    job.table_row = shards.layer - pass->shards, job.shards = shards.count;
    for (int64_t i = 0; i < shards.count; i++)
        job.shard_mask |= 1 << shards.which[i];
    return coeld_gpu_linear(team, pass, job);
}

int coeld_gpu_input(const Team *team, const Pass *pass, OwnShards shards, const MatrixRows *matrices, int64_t count,
                    const float *x, int64_t rows, float *y)
{
    const GpuLinear job = {.matrices = matrices, .count = count, .rows = rows, .x = x, .y = y};
    return shards_linear(team, pass, shards, job);
}

Term coeld_gpu_output(const Team *team, const Pass *pass, OwnShards shards, int64_t n, int64_t k, const float *x,
                      int64_t rows)
{
    if (!takes_linear(pass, rows))
        return (Term){0};
    MatrixRows matrices[SHARDS_MAX];
    for (int64_t i = 0; i < shards.count; i++)
        matrices[i] = (MatrixRows){shards.layer[shards.which[i]].last, 0, n, k};
    float *y = malloc((size_t)(rows * n) * sizeof *y);
    const GpuLinear job = {.matrices = matrices, .count = shards.count, .summed = 1, .rows = rows, .x = x, .y = y};
    return term_of(y, rows, n, y != NULL && shards_linear(team, pass, shards, job));
}

static void count_rows(const ExpertShape *shape, const Stream *stream, const Gates *gates, int64_t part)
{
    for (int64_t row = 0; row < stream->rows; row++)
        if ((part < shape->count ? gates->routed[row * gates->count + part % gates->count] : gates->shared[row]) != 0)
            coeld_count_row(stream, row, COUNT_ONNXRUNTIME, 1);
}

Term coeld_gpu_experts(const Team *team, const ExpertShape *shape, const Part *parts, const Stream *stream,
                       const Gates *gates, int32_t *asking)
{
    Gpu *gpu = stream->pass->gpu;
    if (gpu == NULL || !offered(gpu->experts_rows_min, stream->rows))
        return (Term){0};
    GpuExperts job = {parts - stream->pass->experts, parts, asking, shape->count, shape->width, shape->shared,
                      shape->shared_width, gates->count, gates->routed, gates->shared, stream->rows, stream->hidden,
                      stream->x, malloc((size_t)(stream->rows * stream->hidden) * sizeof(float)), team};
    int32_t asked[shape->count + shape->shared];
    memcpy(asked, asking, sizeof asked);
    if (job.y != NULL)
        gpu->experts(&job);
    for (int64_t part = 0; part < shape->count + shape->shared; part++)
        if (asking[part] != asked[part])
            count_rows(shape, stream, gates, part);
    return term_of(job.y, job.rows, job.hidden, count_call(gpu, job.done));
}

/* ---- weights ----------------------------------------------------------------------------- */

enum { TASKS_PER_COPY = 8 };

static void copy_row_major(const GpuCopy *copy, int64_t first, int64_t stop)
{
    const Matrix *m = &copy->from.matrix;
    const int64_t bytes = copy->from.k * m->bits / 8, blocks = copy->from.k / m->block;
    for (int64_t row = first; row < stop; row++) {
        const int64_t from = copy->from.first + row;
        memcpy(copy->levels + row * copy->levels_stride, m->w + from * bytes, (size_t)bytes);
        memcpy(copy->scales + row * copy->scales_stride, m->scale + from * blocks, (size_t)blocks * sizeof(float));
    }
}

/* A run as 8-bit levels around 128; returns their scale. `group`: the run's first in its record. */
static inline __attribute__((always_inline)) float run_to_8_bits(Geometry g, const uint8_t *record, int group, int row,
                                                                 const int8_t *values, uint8_t *levels)
{
    if (g.group == RUN && !g.minimums) {
        for (int i = 0; i < RUN; i++)
            levels[i] = (uint8_t)(values[i] + 128);
        return group_scale(g, record, group, row);
    }
    float weights[RUN];
    for (int at = 0; at < RUN; at += g.group, group++) {
        const float scale = group_scale(g, record, group, row);
        const float minimum = g.minimums ? group_minimum(g, record, group, row) : 0;
        for (int i = at; i < at + g.group; i++)
            weights[i] = (float)values[i] * scale + minimum;
    }
    int32_t magnitudes[RUN], largest = 0; /* the bits of floats compare as integers, which vectorizes */
    memcpy(magnitudes, weights, sizeof weights);
    for (int i = 0; i < RUN; i++)
        largest = (magnitudes[i] & INT32_MAX) > largest ? magnitudes[i] & INT32_MAX : largest;
    const float step = fmaxf(from_bits((uint32_t)largest) / 127, 1e-30f), inverse = 1 / step;
    for (int i = 0; i < RUN; i++)
        levels[i] = (uint8_t)(int32_t)(weights[i] * inverse + 128.5f);
    return step;
}

static inline __attribute__((always_inline)) void copy_tiled_row(Geometry g, const GpuCopy *copy, int64_t to)
{
    const Matrix *m = &copy->from.matrix;
    const Record size = record_of(g);
    const int64_t from = copy->from.first + to, runs = copy->from.k / RUN;
    const int row = (int)(from % TILE_ROWS);
    uint8_t *levels = (uint8_t *)copy->levels + to * copy->levels_stride;
    int8_t values[RUN];
    float *scales = (float *)(copy->scales + to * copy->scales_stride);
    for (int64_t run = 0; run < runs; run++) {
        const uint8_t *record = m->w + (from / TILE_ROWS * runs + run) / size.runs * size.bytes;
        const int within = (int)(run % size.runs), group = within * RUN / g.group;
        run_values(g, m->format, record, within, row, values);
        for (int i = 0; copy->bits == 4 && i < RUN / 2; i++)
            levels[run * RUN / 2 + i] = (uint8_t)((values[2 * i] + 8) | (values[2 * i + 1] + 8) << 4);
        const float scale = copy->bits == 4 ? group_scale(g, record, group, row)
                                            : run_to_8_bits(g, record, group, row, values, levels + run * RUN);
        scales[run] = scale * m->format->multiplier;
    }
}

static void copy_tiled(const GpuCopy *copy, int64_t first, int64_t stop)
{
#define COPY_ROWS(name, ...)                                                                     \
    if (same_geometry((Geometry){__VA_ARGS__}, copy->from.matrix.format->geometry))              \
        for (int64_t row = first; row < stop; row++)                                             \
            copy_tiled_row((Geometry){__VA_ARGS__}, copy, row);
    GEOMETRIES(COPY_ROWS)
}

static void copy_some(void *data, size_t task)
{
    const GpuCopy *copy = (const GpuCopy *)data + task / TASKS_PER_COPY;
    const int64_t part = (int64_t)task % TASKS_PER_COPY, n = copy->from.n;
    (copy->from.matrix.format ? copy_tiled : copy_row_major)(copy, n * part / TASKS_PER_COPY,
                                                             n * (part + 1) / TASKS_PER_COPY);
}

void coeld_gpu_copy(const Team *team, const GpuCopy *copies, int64_t count)
{
    const size_t tasks = (size_t)count * TASKS_PER_COPY;
    if (team != NULL)
        team->share(team, copy_some, tasks, (void *)copies);
    else
        for (size_t task = 0; task < tasks; task++)
            copy_some((void *)copies, task);
}
