/* Blocks whose output is normed before it joins the residual stream, and capped logits (Gemma). */
#include "tiles.h"

enum { CAPPED = 4096 }; /* logits of a task */

/* Sums that are normed can have any magnitude, whatever the residual's. But the norm's epsilon limits how much it
 * amplifies, so steps that are small beside sqrt(epsilon) suit every row. */
Stream coeld_unadded(const Stream *stream, float epsilon)
{
    Stream bare = *stream;
    bare.residual = NULL, bare.unit = 8 * sqrtf(epsilon);
    return bare;
}

/* y = (residual + norm(sum)) * scale, where the sum is y itself, or `routed` and `shared` after their norms. */
typedef struct {
    const Processor *with;
    const Stream *stream;
    ParallelNorms norms;
    float *routed, *shared;
} Joining;

static void join_some(void *data, size_t task)
{
    const Joining *job = data;
    const ParallelNorms norms = job->norms;
    const int64_t n = job->stream->hidden, first = (int64_t)task * SOME_ROWS;
    for (int64_t at = first * n; at < fewer(first + SOME_ROWS, job->stream->rows) * n; at += n) {
        float *y = job->stream->y + at;
        if (job->routed != NULL) {
            job->with->norm(job->routed + at, n, norms.after_routed, norms.epsilon);
            job->with->norm(job->shared + at, n, norms.after_shared, norms.epsilon);
            for (int64_t i = 0; i < n; i++)
                y[i] = job->routed[at + i] + job->shared[at + i];
        }
        job->with->norm(y, n, norms.after_both, norms.epsilon);
        for (int64_t i = 0; i < n; i++)
            y[i] = (job->stream->residual[at + i] + y[i]) * norms.scale;
    }
}

void coeld_add_normed(const Team *team, const Stream *stream, const float *weight, float epsilon, float scale)
{
    const ParallelNorms norms = {.after_both = weight, .epsilon = epsilon, .scale = scale};
    team->share(team, join_some, row_groups(stream->rows), &(Joining){team->with, stream, norms});
}

/* The two sums are normed apart, so each token becomes two rows of one all-reduce: the first half of the rows asks
 * only routed experts, the second only the shared one. */
int coeld_parallel_experts(const Team *team, const ExpertShape *shape, const Part *experts, const Router *router,
                           const ParallelNorms *norms, const Stream *stream)
{
    const int64_t rows = stream->rows, hidden = stream->hidden, half = rows * hidden;
    const size_t gate_bytes = (size_t)(2 * rows * (router->experts + 1)) * sizeof(float);
    float *x = scratch_new((size_t)(4 * half) * sizeof *x + gate_bytes);
    if (x == NULL)
        return 0;
    float *y = x + 2 * half, *shared_gates = memset(y + 2 * half, 0, gate_bytes);
    const Gates gates = {router->experts, shared_gates + 2 * rows, shared_gates};
    Stream both = coeld_unadded(stream, norms->epsilon);
    both.x = x, both.y = y;
    coeld_norm(team, stream->residual, norms->router, norms->epsilon, rows, hidden, x);
    int done = coeld_route(team, router, &both, &gates);
    int64_t origins[2 * rows];
    uint8_t limits[2 * rows];
    for (int64_t row = 0; row < 2 * rows; row++) {
        shared_gates[row] = row >= rows;
        origins[row] = origin_of(stream, row % rows);
        limits[row] = stream->limits && row < rows ? stream->limits[row] : UNPRUNED;
    }
    memcpy(x, stream->x, (size_t)half * sizeof *x);
    coeld_norm(team, stream->residual, norms->shared, norms->epsilon, rows, hidden, x + half);
    both.rows = 2 * rows;
    both.origins = origins;
    both.limits = stream->limits ? limits : NULL;
    done = done && coeld_experts(team, shape, experts, &both, &gates);
    if (done)
        team->share(team, join_some, row_groups(rows), &(Joining){team->with, stream, *norms, y, y + half});
    scratch_free(x);
    return done;
}

typedef struct {
    const Processor *with;
    float *x, cap;
    int64_t n;
} Capping;

static void cap_some(void *data, size_t task)
{
    const Capping *job = data;
    const int64_t n = fewer(job->n - (int64_t)task * CAPPED, CAPPED);
    float *x = job->x + task * CAPPED;
    const float cap = job->cap;
    for (int64_t i = 0; i < n; i++)
        x[i] *= 2 / cap;
    job->with->exponentials(x, n);
    for (int64_t i = 0; i < n; i++)
        x[i] = cap * ((x[i] - 1) / (x[i] + 1));
}

void coeld_cap(const Team *team, float *x, int64_t n, float cap)
{
    team->share(team, cap_some, (size_t)((n + CAPPED - 1) / CAPPED), &(Capping){team->with, x, cap, n});
}
