/* The attention of a layer, shard by shard: queries, keys and values, the cache, and what is attended to. */
#include "step.h"
#include "tiles.h"

enum {
    ALONE = 1 << 17, /* less work than this is not worth waking others */
    REBUILT = 128    /* tokens at a time */
};

/* Some shards at some rows. */
typedef struct {
    const Team *team;
    const AttentionShape *shape;
    const Pass *pass;
    const Part *shards;
    Cache *cache;
    int64_t count, which[SHARDS_MAX];
    Rows x;
    int64_t rows, position;
    int64_t q_width, width; /* of a shard: queries (0: none are wanted), and with keys and values */
    float *qkv, *q, *y;     /* (count, rows, width); normed and rotated, and attended: (count, rows, q_width) */
    int failed;
} Attention;

/* Where the keys (0) or values (1) of a shard's head begin. */
static char *cached(const Attention *job, int values, int64_t shard, int64_t head)
{
    const AttentionShape *shape = job->shape;
    const int64_t place = (job->which[shard] * shape->kv_heads + head) * 2 + values;
    return job->cache->heads + place * job->pass->capacity * shape->dim * (shape->half ? 2 : 4);
}

typedef struct {
    const Matrix *matrix;
    int64_t row, rows;
} Projection;

/* The matrix and row that give one of a shard's outputs, counted through q, k and v. */
static Projection projection(const AttentionShape *shape, const Part *shard, int64_t output)
{
    const int64_t q = shape->heads * shape->dim, kv = shape->kv_heads * shape->dim;
    if (shard->first->layout == NULL)
        return (Projection){shard->first, output, q + 2 * kv};
    if (output < q)
        return (Projection){shard->first, output, q};
    return (Projection){&shard->first[1 + (output - q) / kv], (output - q) % kv, kv};
}

/* Some outputs of the first matrices, as if these were one. */
static void project_tile(void *data, size_t task)
{
    const Attention *job = data;
    const int64_t width = job->width, all = job->count * width, stop = fewer(all, ((int64_t)task + 1) * tile_of(all));
    const int64_t skipped = job->shape->heads * job->shape->dim - job->q_width;
    for (int64_t at = (int64_t)task * tile_of(all), n; at < stop; at += n) {
        const int64_t shard = at / width, first = at % width;
        const Projection from = projection(job->shape, &job->shards[job->which[shard]], skipped + first);
        n = fewer(stop - at, from.rows - from.row);
        rows_times(job->team->with, &job->x, job->rows, NULL, from.matrix, from.row, n,
                   job->qkv + shard * job->rows * width + first, width);
    }
}

/* Norm and rotation of the heads in `n` values of one row. */
static void turn(const Attention *job, float *x, int64_t n, const float *norm, int64_t position)
{
    const Processor *with = job->team->with;
    const int64_t dim = job->shape->dim, half = dim / 2, width = job->shape->normed_together ? n : dim;
    for (int64_t i = 0; norm != NULL && i < n; i += width)
        with->norm(x + i, width, norm, job->shape->epsilon);
    for (int64_t i = 0; i < n; i += dim)
        with->rotate(x + i, job->pass->cosine + position * half, job->pass->sine + position * half, half);
}

/* The nearest number of 16 bits; of two the even one, and beyond the largest that. */
static Half half(float x)
{
    uint32_t bits, sign;
    memcpy(&bits, &x, sizeof bits);
    sign = bits >> 16 & 0x8000;
    bits &= 0x7fffffff;
    if (bits >= 0x477fe000) /* 65504 */
        return (Half)(sign | 0x7bff);
    if (bits < 113u << 23) { /* in steps of 2^-24: those of float32 from 0.5 on */
        const float step = fabsf(x) + 0.5f;
        memcpy(&bits, &step, sizeof bits);
        return (Half)(sign | (bits - (126u << 23)));
    }
    return (Half)(sign | (bits - (112u << 23) + 0xfff + (bits >> 13 & 1)) >> 13);
}

static void keep(void *cache, int64_t at, const float *x, int64_t n, int in_half)
{
    if (!in_half)
        memcpy((float *)cache + at, x, (size_t)n * sizeof(float));
    else
        for (int64_t i = 0; i < n; i++)
            ((Half *)cache)[at + i] = half(x[i]);
}

/* Queries as they are compared, keys and values into the cache. */
static void prepare_some(void *data, size_t task)
{
    const Attention *job = data;
    const AttentionShape *shape = job->shape;
    const int64_t dim = shape->dim, kv_width = shape->kv_heads * dim, first = (int64_t)task * SOME_ROWS;
    for (int64_t i = first; i < fewer(first + SOME_ROWS, job->count * job->rows); i++) {
        const int64_t shard = i / job->rows, position = job->position + i % job->rows;
        float *row = job->qkv + i * job->width, *k = row + job->q_width;
        turn(job, row, job->q_width, shape->q_norm, position);
        turn(job, k, kv_width, shape->k_norm, position);
        memcpy(job->q + i * job->q_width, row, (size_t)job->q_width * sizeof *row);
        for (int64_t head = 0; head < shape->kv_heads; head++) {
            keep(cached(job, 0, shard, head), position * dim, k + head * dim, dim, (int)shape->half);
            keep(cached(job, 1, shard, head), position * dim, k + kv_width + head * dim, dim, (int)shape->half);
        }
    }
}

/* Bring the job's rows into the cache. Its `qkv` is to be freed; 0: there is no memory. */
static int advance(Attention *job)
{
    const int64_t all = job->count * job->rows;
    job->width = job->q_width + 2 * job->shape->kv_heads * job->shape->dim;
    job->qkv = aligned_alloc(ALIGNED, aligned((size_t)(all * (job->width + 2 * job->q_width)) * sizeof(float)));
    if (job->qkv == NULL)
        return 0;
    job->q = job->qkv + all * job->width;
    job->y = job->q + all * job->q_width;
    job->team->share(job->team, project_tile, tiles(job->count * job->width), job);
    job->team->share(job->team, prepare_some, row_groups(all), job);
    for (int64_t i = 0; i < job->count; i++)
        job->cache->filled[job->which[i]] = job->position + job->rows;
    return 1;
}

/* Keys and values of the tokens for which another device had this shard. */
static int rebuild(Attention job, int64_t shard, const Rows *kept)
{
    job.count = 1, job.which[0] = shard, job.q_width = 0;
    while ((job.position = job.cache->filled[shard]) < job.pass->position) {
        job.rows = fewer(job.pass->position - job.position, REBUILT);
        job.x = rows_from(kept, job.position);
        if (!advance(&job))
            return 0;
        free(job.qkv);
    }
    return 1;
}

/* One row: the heads that share keys and values. Several: some rows of one head. */
static void attend_some(void *data, size_t task)
{
    Attention *job = data;
    const AttentionShape *shape = job->shape;
    const int64_t one = job->rows == 1, sharing = shape->heads / shape->kv_heads;
    const int64_t heads = one ? shape->kv_heads : shape->heads, shard = (int64_t)task / heads % job->count;
    const int64_t first = (int64_t)task / heads / job->count * SOME_ROWS, position = job->position + first;
    const int64_t head = (int64_t)task % heads * (one ? sharing : 1);
    const int64_t rows = one ? sharing : fewer(job->rows - first, SOME_ROWS);
    const int64_t at = (shard * job->rows + first) * job->q_width + head * shape->dim;
    const float *sinks = shape->sinks ? shape->sinks + job->which[shard] * shape->heads + head : NULL;
    float *scores = malloc((size_t)(rows * (position + rows)) * sizeof *scores);
    if (scores == NULL) {
        job->failed = 1;
        return;
    }
    job->team->with->attend(job->q + at, rows, one ? shape->dim : job->q_width, cached(job, 0, shard, head / sharing),
                            cached(job, 1, shard, head / sharing), (int)shape->half, position, !one, shape->dim,
                            shape->window, shape->scale, sinks, scores, job->y + at);
    free(scores);
}

/* What all of the job's shards attend to, one after the other, as their last matrices want it. */
static int attend(Attention *job, Rows *attended)
{
    if (!advance(job))
        return 0;
    const int64_t all = job->count * job->rows, heads = job->rows == 1 ? job->shape->kv_heads : job->shape->heads;
    const size_t tasks = row_groups(job->rows) * (size_t)(job->count * heads);
    if (all * (job->position + job->rows) * job->q_width < ALONE)
        for (size_t i = 0; i < tasks; i++)
            attend_some(job, i);
    else
        job->team->share(job->team, attend_some, tasks, job);
    const Matrix *last = &job->shards[job->which[0]].last;
    const int done = !job->failed && rows_of(job->team, attended, last, job->q_width, job->y, all);
    free(job->qkv);
    return done;
}

/* Give the job the shards that are computed here, each with all earlier tokens in its cache. */
static int take_shards(Attention *job, const int32_t *asking, const Rows *kept)
{
    for (int64_t shard = 0; shard < job->shape->shards; shard++) {
        job->cache->filled[shard] = fewer(job->cache->filled[shard], job->position);
        if (asking[shard] && !rebuild(*job, job->which[job->count++] = shard, kept))
            return 0;
    }
    return 1;
}

int coeld_attention(const Team *team, const AttentionShape *shape, const Part *shards, Cache *cache,
                    const Stream *stream)
{
    const Pass *pass = stream->pass;
    const int64_t rows = stream->rows, weights = 2 * (shape->heads + shape->kv_heads) * shape->dim * stream->hidden;
    const Rows kept = rows_at(cache->kept, &shape->form, stream->hidden, pass->capacity);
    Rows passing = {0}, attended = {0};
    if (pass->group == NULL && !rows_new(&passing, &shape->form, stream->hidden, rows))
        return 0;
    Attention job = {team, shape, pass, shards, cache, .x = pass->group ? rows_from(&kept, pass->position) : passing,
                     .rows = rows, .position = pass->position, .q_width = shape->heads * shape->dim};
    rows_fill(team, &job.x, &shape->form, stream->x, rows);
    int32_t asking[SHARDS_MAX];
    for (int64_t shard = 0; shard < shape->shards; shard++)
        asking[shard] = (int32_t)rows;
    const uint64_t working = coeld_deal(pass->group, shards, shape->shards, weights, asking);
    int done = take_shards(&job, asking, &kept) && (job.count == 0 || attend(&job, &attended));
    Term terms[SHARDS_MAX];
    for (int64_t i = 0; done && i < job.count; i++)
        terms[i] = (Term){&shards[job.which[i]].last, rows_from(&attended, i * rows), rows, NULL, NULL};
    done = done && coeld_add_terms(team, stream, terms, job.count, working, NULL);
    rows_free(&attended);
    rows_free(&passing);
    return done;
}
