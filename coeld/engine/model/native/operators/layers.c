/* Single matrices, the head, norms and routers.
 *
 * Each value is computed by one thread in one order, so results do not depend on their number. */
#include "../allreduce/step.h"
#include "tiles.h"

enum { ROUTED_APART_MIN = 64 }; /* rows whose routing takes longer than an all-gather */
enum { SLOW_LINK_CHOICE = 1 << 14 }; /* multiply-adds that take as long as sending one choice at 100 Mbit/s */

/* ---- a matrix ---------------------------------------------------------------------------- */

typedef struct {
    const Team *team;
    const Matrix *matrix;
    int64_t first, n, count, stride; /* weight rows; rows, and how far their results are apart */
    float *y;
    int fine;              /* what rounding has lost of each row follows behind all of them */
    int64_t group, groups; /* rows of a task, and how many such there are */
    Rows rows;
} Linear;

/* Of each row the product, and that of what rounding it has lost. */
static void fine_tile(const Linear *job, int64_t first, int64_t n, float *y)
{
    float part[AT_ONCE * TILE_MAX];
    for (int64_t row = 0; row < job->count; row += AT_ONCE / 2) {
        const int64_t some = fewer(job->count - row, AT_ONCE / 2);
        int32_t which[AT_ONCE];
        for (int64_t i = 0; i < some; i++) {
            which[i] = (int32_t)(row + i);
            which[some + i] = (int32_t)(job->count + row + i);
        }
        job->team->with->multiply(job->matrix, first, n, &job->rows, 2 * some, which, part, n, NULL);
        for (int64_t i = 0; i < some; i++)
            for (int64_t j = 0; j < n; j++)
                y[(row + i) * job->stride + j] = part[i * n + j] + part[(some + i) * n + j];
    }
}

/* Outputs of a task. A router has few, and all threads are to read a part of it. */
static int64_t task_outputs(const Linear *job)
{
    return job->matrix->bits == 32 && job->n <= TILE_MAX ? 16 : tile_for(job->team, job->count, job->n);
}

static void linear_tile(void *data, size_t task)
{
    const Linear *job = data;
    const int64_t size = task_outputs(job), at = (int64_t)task / job->groups * size, first = job->first + at;
    const int64_t row = (int64_t)task % job->groups * job->group;
    const int64_t n = fewer(job->n - at, size), count = fewer(job->count - row, job->group);
    float *y = job->y + row * job->stride + at;
    if (job->fine) {
        fine_tile(job, first, n, y);
        return;
    }
    const Rows rows = rows_from(&job->rows, row);
    rows_times(job->team->with, &rows, count, NULL, job->matrix, first, n, y, job->stride);
}

static int run_linear(Linear *job, int64_t k, const float *x)
{
    const int exact = job->matrix->bits == 32; /* routers: few outputs, and many rows gain nothing */
    job->group = exact ? SOME_ROWS : job->count;
    job->groups = exact ? (int64_t)row_groups(job->count) : 1;
    if (!rows_of(job->team, &job->rows, job->matrix, k, x, job->count << job->fine))
        return 0;
    const int64_t tasks = (job->n + task_outputs(job) - 1) / task_outputs(job) * job->groups;
    job->team->share(job->team, linear_tile, (size_t)tasks, job);
    rows_free(&job->rows);
    return 1;
}

int coeld_linear(const Team *team, const Matrix *matrix, int64_t n, int64_t k, const float *x, int64_t rows,
                 float *y)
{
    Linear job = {team, matrix, 0, n, rows, n, y, 0};
    return run_linear(&job, k, x);
}

/* x (rows, k), and below it what rounding to int8 in blocks will lose. */
static void add_lost(const Matrix *m, int64_t k, const float *x, int64_t rows, float *both)
{
    memcpy(both, x, (size_t)(rows * k) * sizeof *x);
    for (int64_t at = 0; at < rows * k; at += m->block) {
        float loudest = 0, *lost = both + rows * k + at;
        for (int64_t i = 0; i < m->block; i++)
            loudest = fabsf(x[at + i]) > loudest ? fabsf(x[at + i]) : loudest;
        const float scale = fmaxf(loudest * (1 / 127.0f), 1e-30f);
        for (int64_t i = 0; i < m->block; i++)
            lost[i] = x[at + i] - nearbyintf(x[at + i] / scale) * scale;
    }
}

int coeld_head(const Team *team, const Matrix *matrix, int64_t first, int64_t n, int64_t k, const float *x,
               int64_t rows, float *y)
{
    Linear job = {team, matrix, first, n, rows, n, y, matrix->bits != 32 && matrix->format == NULL};
    if (!job.fine)
        return run_linear(&job, k, x);
    float *both = scratch_new((size_t)(2 * rows * k) * sizeof *both);
    if (both == NULL)
        return 0;
    add_lost(matrix, k, x, rows, both);
    const int done = run_linear(&job, k, both);
    scratch_free(both);
    return done;
}

/* ---- between matrices -------------------------------------------------------------------- */

typedef struct {
    const Processor *with;
    const float *x, *weight;
    float epsilon;
    int64_t rows, n;
    float *normed;
} Norm;

static void norm_some(void *data, size_t task)
{
    const Norm *job = data;
    const int64_t first = (int64_t)task * SOME_ROWS, n = job->n;
    for (int64_t row = first; row < fewer(first + SOME_ROWS, job->rows); row++) {
        float *to = job->normed + row * n;
        memcpy(to, job->x + row * n, (size_t)n * sizeof *to);
        job->with->norm(to, n, job->weight, job->epsilon);
    }
}

void coeld_norm(const Team *team, const float *x, const float *weight, float epsilon, int64_t rows, int64_t n,
                float *y)
{
    team->share(team, norm_some, row_groups(rows), &(Norm){team->with, x, weight, epsilon, rows, n, y});
}

/* The indices of the `count` largest values in descending order, of equal ones the first. `best` has room for one more. */
static void find_largest(const float *values, int64_t n, int64_t count, int64_t *best)
{
    for (int64_t i = 0; i < n; i++) {
        int64_t at = fewer(i, count);
        for (; at > 0 && values[i] > values[best[at - 1]]; at--)
            best[at] = best[at - 1];
        best[at] = i;
    }
}

/* One row; `scores` and `order` have room for its experts. */
static void route_one(const Processor *with, const Router *router, const float *logits, float *scores, float *order,
                      float *gates)
{
    const int64_t experts = router->experts;
    const float *correction = router->correction;
    const int among = !router->sigmoid && router->renormalise && correction == NULL;
    float top = logits[0], sum = 0;
    for (int64_t e = 1; e < experts; e++)
        top = logits[e] > top ? logits[e] : top;
    for (int64_t e = 0; e < experts; e++)
        scores[e] = router->sigmoid ? -logits[e] : logits[e] - top;
    with->exponentials(scores, experts);
    for (int64_t e = 0; !among && !router->sigmoid && e < experts; e++)
        sum += scores[e];
    for (int64_t e = 0; e < experts; e++) {
        scores[e] = router->sigmoid ? 1 / (1 + scores[e]) : among ? scores[e] : scores[e] / sum;
        order[e] = among ? logits[e] : scores[e] + (correction ? correction[e] : 0);
        gates[e] = 0;
    }
    sum = router->epsilon;
    int64_t best[router->chosen + 1];
    find_largest(order, experts, router->chosen, best);
    for (int64_t i = 0; i < router->chosen; i++)
        sum += gates[best[i]] = scores[best[i]] > 1e-30f ? scores[best[i]] : 1e-30f;
    for (const int64_t *e = best; e < best + router->chosen; e++) {
        gates[*e] = (router->renormalise ? gates[*e] / sum : gates[*e]) * router->scale;
        if (router->scales != NULL)
            gates[*e] *= router->scales[*e];
    }
}

static float shared_gate(const Processor *with, const float *score, const float *x, int64_t n)
{
    float against = -with->dot(score, x, n);
    with->exponentials(&against, 1);
    return 1 / (1 + against);
}

static int route_rows(const Team *team, const Router *router, const Stream *stream, int64_t first, int64_t stop, float *gates)
{
    const int64_t rows = stop - first, k = stream->hidden, n = router->experts;
    float *scores = scratch_new((size_t)((2 + rows) * n) * sizeof *scores);
    const int done = scores != NULL && coeld_linear(team, router->matrix, n, k, stream->x + first * k, rows, scores + 2 * n);
    for (int64_t row = 0; done && row < rows; row++)
        route_one(team->with, router, scores + (2 + row) * n, scores, scores + n, gates + (first + row) * n);
    scratch_free(scores);
    return done;
}

/* A row's chosen experts as whole numbers: the expert, then the 32 bits of its gate. */
static void pack_choices(const Router *router, const float *gates, double *choices)
{
    for (int64_t e = 0, count = 0; e < router->experts && count < router->chosen; e++) {
        uint32_t bits;
        memcpy(&bits, &gates[e], sizeof bits);
        if (gates[e] != 0)
            choices[count++] = (double)(e << 32 | bits);
    }
}

/* Invalid choices are skipped: the ranks' checksums then differ. */
static void unpack_choices(const Router *router, const double *choices, float *gates)
{
    memset(gates, 0, (size_t)router->experts * sizeof *gates);
    for (const double *one = choices; one < choices + router->chosen; one++) {
        const int64_t choice = 0 < *one && *one < 0x1p32 * (double)router->experts ? (int64_t)*one : 0;
        float gate;
        memcpy(&gate, &(uint32_t){(uint32_t)choice}, sizeof gate);
        if (gate != 0 && isfinite(gate))
            gates[choice >> 32] = gate;
    }
}

/* Each rank routes its share of a prompt's rows, and all gather the choices. */
static int route_apart(const Team *team, const Router *router, const Stream *stream, Group *group, float *gates)
{
    const int64_t rows = stream->rows, n = router->experts, k = router->chosen;
    int64_t borders[GROUP_MAX + 1];
    for (int64_t rank = 0; rank <= group->count; rank++)
        borders[rank] = rows * rank / group->count * k;
    const int64_t first = borders[group->me] / k, stop = borders[group->me + 1] / k;
    double *choices = calloc((size_t)(rows * k), sizeof *choices);
    const int done = choices != NULL && route_rows(team, router, stream, first, stop, gates);
    for (int64_t row = first; done && row < stop; row++)
        pack_choices(router, gates + row * n, choices + row * k);
    if (done)
        coeld_gather_sums(group, choices, borders, 0);
    for (int64_t row = 0; done && row < rows; row++)
        unpack_choices(router, choices + row * k, gates + row * n);
    free(choices);
    return done;
}

int coeld_route(const Team *team, const Router *router, const Stream *stream, const Gates *gates)
{
    const int64_t rows = stream->rows, k = stream->hidden;
    for (int64_t row = 0; row < rows; row++)
        gates->shared[row] = router->score ? shared_gate(team->with, router->score, stream->x + row * k, k) : 1;
    if (router->matrix == NULL) {
        for (int64_t i = 0; i < rows * router->experts; i++)
            gates->routed[i] = router->chosen > 0;
        return 1;
    }
    Group *group = stream->pass->group;
    const int connected = group != NULL && group->members[(group->me + 1) % group->count].wire >= 0;
    const int pays = rows >= ROUTED_APART_MIN && (!stream->pass->tight || router->experts * k >= router->chosen * SLOW_LINK_CHOICE);
    return connected && pays ? route_apart(team, router, stream, group, gates->routed)
                             : route_rows(team, router, stream, 0, rows, gates->routed);
}
