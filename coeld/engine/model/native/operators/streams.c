/* The gates around a block: see streams.h.
 *
 * Each value is computed by one thread in one order, whichever rows are beside it. */
#include "streams.h"

#define WEIGHT_MIN 0.25f /* with which a stream counts for the step of a block's sums */
#define QUIETEST 1e-20f  /* that a block's input counts as */

enum {
    INPUT_STEPS = 4, /* of sums are one of an input, which then errs less than in bfloat16 and takes about 13 bits */
    DOWN_TILE = 32, /* outputs of a task in decode, so that all threads read a part of the matrix */
    HEADER = 2      /* numbers that travel with a row of input: its step, and the magnitude for its sums */
};

/* What the norm has found out about one stream of one row. */
typedef struct {
    float scale, magnitude;
    float logits[STREAMS_MAX]; /* its part of the product with `inject` */
} Measured;

/* The gates of some consecutive rows. */
typedef struct {
    const Processor *with;
    const StreamGates *gates;
    float epsilon;
    int64_t rows, hidden;
    const float *streams; /* (rows, count, hidden) */
    float *x;             /* (rows, hidden) */
    Measured *measured;   /* (rows, count) */
    float *low;           /* (rows, rank) */
    Rows rounded;         /* the input of `down`, then that of `up` */
    int64_t tile;         /* outputs of a task, which has AT_ONCE rows */
} Mixing;

/* One stream of some rows. The normed values are not kept: making them again costs less than storing them. */
static void norm_stream(void *data, size_t task)
{
    const Mixing *job = data;
    const StreamGates *gates = job->gates;
    const int64_t n = job->hidden, count = gates->count, stream = (int64_t)task % count;
    const int64_t first = (int64_t)task / count * SOME_ROWS;
    const float *weight = gates->norm + stream * n;
    float normed[n];
    for (int64_t row = first; row < fewer(first + SOME_ROWS, job->rows); row++) {
        const float *x = job->streams + (row * count + stream) * n;
        Measured *found = &job->measured[row * count + stream];
        const float scale = found->scale = 1 / sqrtf(job->with->dot(x, x, n) / (float)n + job->epsilon);
        for (int64_t i = 0; i < n; i++)
            normed[i] = x[i] * (scale * weight[i]);
        rows_put(job->with, &job->rounded, &gates->down, row, stream * n, normed, n);
        found->magnitude = coeld_magnitude(x, n);
        if (gates->inject != NULL) {
            const Matrix inject = {.bits = 32, .w = (const uint8_t *)gates->inject};
            rows_times(job->with, &(Rows){.k = n, .x = normed}, 1, NULL, &inject, stream * count, count, found->logits, 0);
        }
    }
}

static void down_tile(void *data, size_t task)
{
    const Mixing *job = data;
    const int64_t rank = job->gates->rank, tiles = tasks_of(rank, job->tile), first = (int64_t)task % tiles * job->tile;
    const int64_t row = (int64_t)task / tiles * AT_ONCE, rows = fewer(job->rows - row, AT_ONCE), n = fewer(rank - first, job->tile);
    const Rows rounded = rows_from(&job->rounded, row);
    float *low = job->low + row * rank + first, gate[TILE_MAX];
    rows_times(job->with, &rounded, rows, NULL, &job->gates->down, first, n, low, rank);
    for (const float *end = low + rows * rank; low < end; low += rank) {
        for (int64_t i = 0; i < n; i++)
            gate[i] = low[i] /= (float)job->gates->count;
        sigmoids(job->with, gate, n);
        for (int64_t i = 0; i < n; i++)
            low[i] *= gate[i];
    }
}

/* Some channels of x, from those of all streams. */
static void up_tile(void *data, size_t task)
{
    const Mixing *job = data;
    const int64_t hidden = job->hidden, count = job->gates->count, tiles = tasks_of(hidden, job->tile);
    const int64_t first = (int64_t)task % tiles * job->tile, n = fewer(hidden - first, job->tile);
    const int64_t first_row = (int64_t)task / tiles * AT_ONCE, rows = fewer(job->rows - first_row, AT_ONCE);
    const Rows rounded = rows_from(&job->rounded, first_row);
    float logits[AT_ONCE * TILE_MAX];
    for (int64_t stream = 0; stream < count; stream++) {
        const float *weight = job->gates->norm + stream * hidden + first;
        rows_times(job->with, &rounded, rows, NULL, &job->gates->up, stream * hidden + first, n, logits, n);
        for (int64_t row = first_row; row < first_row + rows; row++) {
            const int64_t at = row * count + stream;
            float *x = job->x + row * hidden + first;
            if (stream == 0)
                memset(x, 0, (size_t)n * sizeof *x);
            job->with->add_gated(x, job->streams + at * hidden + first, job->measured[at].scale / (float)count, weight,
                                 logits + (row - first_row) * n, n);
        }
    }
}

/* Fill in `x` and `measured`. 0: no memory. */
static int mix(const Team *team, Mixing *job)
{
    const StreamGates *gates = job->gates;
    const int64_t rows = job->rows, chunks = tasks_of(rows, AT_ONCE);
    if (rows == 0)
        return 1;
    job->low = scratch_new((size_t)(rows * gates->rank) * sizeof(float));
    int done = job->low != NULL && rows_new(&job->rounded, &gates->down, gates->count * job->hidden, rows);
    if (done) {
        team->share(team, norm_stream, row_groups(rows) * (size_t)gates->count, job);
        job->tile = rows < PROMPT_MIN ? DOWN_TILE : task_size(team, rows, TILE_MAX, gates->rank, chunks);
        team->share(team, down_tile, (size_t)(chunks * tasks_of(gates->rank, job->tile)), job);
        rows_free(&job->rounded);
        done = rows_of(team, &job->rounded, &gates->up, gates->rank, job->low, rows);
    }
    if (done) {
        job->tile = task_size(team, rows, tile_of(job->hidden), job->hidden, chunks);
        team->share(team, up_tile, (size_t)(chunks * tasks_of(job->hidden, job->tile)), job);
        rows_free(&job->rounded);
    }
    scratch_free(job->low);
    return done;
}

int coeld_mix_streams(const Team *team, const StreamGates *gates, float epsilon, const Stream *streams)
{
    Mixing job = {team->with, gates, epsilon, streams->rows, streams->hidden / gates->count, streams->x, streams->y};
    job.measured = scratch_new((size_t)(job.rows * gates->count) * sizeof *job.measured);
    const int done = job.measured != NULL && mix(team, &job);
    scratch_free(job.measured);
    return done;
}

/* ---- a block's input ------------------------------------------------------------------------- */

typedef struct {
    const Processor *with;
    const GatedBlock *block;
    const Measured *measured; /* of its own rows */
    float *x;
    RowSums *sums;
    double *numbers; /* with a group: of each rank its rows of x in steps, then their headers */
} Input;

/* Set a row's weights, and return the magnitude that sets the step of its sums. Each stream is normed by itself, so
 * the one counts in which the output weighs most: none gets a larger relative error than a single stream does. */
static float weigh_streams(const Processor *with, const Measured *measured, int64_t count, float *weights)
{
    for (int64_t to = 0; to < count; to++) {
        float logit = 0;
        for (int64_t from = 0; from < count; from++)
            logit += measured[from].logits[to];
        weights[to] = logit / (float)count;
    }
    sigmoids(with, weights, count);
    float magnitude = INFINITY;
    for (int64_t i = 0; i < count; i++)
        magnitude = fminf(magnitude, measured[i].magnitude / fmaxf(weights[i] *= 2, WEIGHT_MIN));
    return magnitude;
}

/* Where a row and its header are among the `numbers`. */
static double *numbers_of(const Input *job, int64_t row, double **header)
{
    const int64_t *borders = job->block->shares.borders + job->sums[row].rank, hidden = job->block->stream.hidden;
    double *rows = job->numbers + borders[0] * (hidden + HEADER);
    *header = rows + (borders[1] - borders[0]) * hidden + (row - borders[0]) * HEADER;
    return rows + (row - borders[0]) * hidden;
}

static void from_steps(const double *restrict numbers, float step, int64_t n, float *restrict x)
{
    for (int64_t i = 0; i < n; i++)
        x[i] = (float)numbers[i] * step;
}

static void round_some(void *data, size_t task)
{
    const Input *job = data;
    const GatedBlock *block = job->block;
    const int64_t n = block->stream.hidden, first = block->shares.first + (int64_t)task * SOME_ROWS;
    double room[n], *numbers = room, *header = NULL;
    for (int64_t row = first; row < fewer(first + SOME_ROWS, block->shares.stop); row++) {
        const int64_t own = (row - block->shares.first) * block->count;
        float *x = job->x + row * n;
        const float step = INPUT_STEPS * block->stream.pass->step * fmaxf(coeld_magnitude(x, n), QUIETEST);
        job->sums[row].magnitude = weigh_streams(job->with, job->measured + own, block->count, block->weights + own);
        if (job->numbers != NULL) {
            numbers = numbers_of(job, row, &header);
            header[0] = as_number(step), header[1] = as_number(job->sums[row].magnitude);
        }
        job->with->add_whole(memset(numbers, 0, (size_t)n * sizeof *numbers), x, 1 / step, n);
        from_steps(numbers, step, n, x);
    }
}

static void take_some(void *data, size_t task)
{
    const Input *job = data;
    const int64_t n = job->block->stream.hidden, first = (int64_t)task * SOME_ROWS;
    for (int64_t row = first; row < fewer(first + SOME_ROWS, job->block->stream.rows); row++) {
        if (job->sums[row].rank == job->block->shares.group->me)
            continue;
        double *header;
        const double *numbers = numbers_of(job, row, &header);
        from_steps(numbers, as_float(header[0]), n, job->x + row * n);
        job->sums[row].magnitude = as_float(header[1]);
    }
}

/* Round this rank's rows of x, and get those of the others. 0: no memory. */
static int share_input(const Team *team, Input *job)
{
    const RowShares *shares = &job->block->shares;
    const Stream *stream = &job->block->stream;
    Group *group = shares->group;
    for (int64_t row = 0, rank = 0; row < stream->rows; row++) {
        while (group != NULL && row >= shares->borders[rank + 1])
            rank++;
        job->sums[row].rank = group ? (int32_t)rank : EVERY_RANK;
    }
    if (group != NULL && !(job->numbers = scratch_new((size_t)(stream->rows * (stream->hidden + HEADER)) * sizeof(double))))
        return 0;
    team->share(team, round_some, row_groups(shares->stop - shares->first), job);
    if (group == NULL)
        return coeld_yield_turn(stream->pass->group), 1;
    int64_t borders[GROUP_MAX + 1];
    for (int64_t rank = 0; rank <= group->count; rank++)
        borders[rank] = shares->borders[rank] * (stream->hidden + HEADER);
    const int tightly = stream->pass->tight;
    coeld_send_sums(group, EVERY_RANK, job->numbers, borders[group->me], borders[group->me + 1], tightly);
    coeld_pass_turn(group);
    coeld_take_gathered(group, job->numbers, borders);
    coeld_take_turn(group);
    team->share(team, take_some, row_groups(stream->rows), job);
    scratch_free(job->numbers);
    return 1;
}

int coeld_begin_block(const Team *team, const StreamGates *gates, float epsilon, const Stream *streams, GatedBlock *block)
{
    const int64_t rows = streams->rows, count = gates->count, hidden = streams->hidden / count;
    const RowShares shares = coeld_share_rows(streams->pass, rows);
    const int64_t own = shares.stop - shares.first;
    const size_t small = (size_t)rows * sizeof(RowSums) + (size_t)(own * count) * (sizeof(Measured) + sizeof(float));
    float *y = scratch_new((size_t)(2 * rows * hidden) * sizeof *y + small);
    if (y == NULL)
        return 0;
    float *x = y + rows * hidden;
    RowSums *sums = (RowSums *)(x + rows * hidden);
    Measured *measured = (Measured *)(sums + rows);
    const Stream stream = {streams->pass, x, NULL, y, rows, hidden, .sums = sums};
    *block = (GatedBlock){stream, streams, count, shares, (float *)(measured + own * count)};
    Mixing mixing = {team->with, gates, epsilon, own, hidden, streams->x + shares.first * streams->hidden,
                     x + shares.first * hidden, measured};
    const int done = mix(team, &mixing) && share_input(team, &(Input){team->with, block, measured, x, sums});
    if (!done)
        scratch_free(y);
    return done;
}

/* ---- a block's output ------------------------------------------------------------------------ */

static void inject_some(void *data, size_t task)
{
    const GatedBlock *block = data;
    const int64_t n = block->stream.hidden, count = block->count, first = block->shares.first + (int64_t)task * SOME_ROWS;
    for (int64_t at = first * count; at < fewer(first + SOME_ROWS, block->shares.stop) * count; at++) {
        const float *restrict y = block->stream.y + at / count * n, *restrict from = block->streams->x + at * n;
        const float weight = block->weights[at - block->shares.first * count];
        float *restrict to = block->streams->y + at * n;
        for (int64_t i = 0; i < n; i++)
            to[i] = from[i] + weight * y[i];
    }
}

void coeld_end_block(const Team *team, const GatedBlock *block, int done)
{
    if (done)
        team->share(team, inject_some, row_groups(block->shares.stop - block->shares.first), (void *)block);
    scratch_free(block->stream.y);
}
