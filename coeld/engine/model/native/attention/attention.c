/* The attention of a layer for a batch: projections, and writing the KV cache. */
#include "attention.h"
#include "../operators/gpu.h"
#include "../operators/pool.h"

/* ---- queries, keys and values ------------------------------------------------------------ */

typedef struct {
    const Matrix *matrix;
    int64_t row, rows;
} Projection;

static int64_t kv_outputs(const AttentionShape *shape) { return kv_matrices(shape) * shape->kv_heads * shape->dim; }

/* The matrix and row that give one of a shard's outputs, counted through q, k and v. */
static Projection projection(const AttentionShape *shape, const Part *shard, int64_t output)
{
    const int64_t q = shape->heads * query_stride(shape), kv = shape->kv_heads * shape->dim;
    if (shard->first->format == NULL)
        return (Projection){shard->first, output, q + kv_outputs(shape)};
    if (output < q)
        return (Projection){shard->first, output, q};
    return (Projection){&shard->first[1 + (output - q) / kv], (output - q) % kv, kv};
}

/* `own` are the shard's `query_rows`. */
static int needs_query(const Attention *job, int64_t shard, RowRange own, int64_t row)
{
    return (has_row(own, row) && stays(&job->active, row)) || coeld_is_sampled(job, shard, row);
}

/* `n` outputs of the queries that this rank needs. `out` is their place in row 0. */
static void project_some_queries(const Attention *job, int64_t shard, Projection from, int64_t n, float *out)
{
    const RowRange own = query_rows(job, shard);
    int32_t which[job->rows];
    int64_t count = 0;
    for (int32_t row = 0; row < job->rows; row++)
        if (needs_query(job, shard, own, row))
            which[count++] = row;
    float part[AT_ONCE * TILE_MAX];
    for (int64_t at = 0; at < count; at += AT_ONCE) {
        const int64_t some = fewer(count - at, AT_ONCE);
        rows_times(job->team->with, &job->x, some, which + at, from.matrix, from.row, n, part, n);
        for (int64_t i = 0; i < some; i++)
            memcpy(out + which[at + i] * job->width, part + i * n, (size_t)n * sizeof *out);
    }
}

/* Some outputs of the first matrices, as if these were one. */
static void project_tile(void *data, size_t task)
{
    const Attention *job = data;
    const int64_t width = job->width, all = job->count * width, size = tile_for(job->team, job->rows, all);
    for (int64_t at = (int64_t)task * size, stop = fewer(all, at + size), n; at < stop; at += n) {
        const int64_t shard = at / width, first = at % width;
        const Projection from = projection(job->shape, &job->shards[job->which[shard]], first);
        const int64_t queries = job->q_width << job->shape->gated;
        const RowRange own = query_rows(job, shard);
        float *out = job->qkv + shard * job->rows * width + first;
        n = fewer(stop - at, first < queries ? queries - first : from.rows - from.row);
        if (first < queries && fewer(own.stop - own.first, active_count(job)) < job->rows)
            project_some_queries(job, shard, from, n, out);
        else
            rows_times(job->team->with, &job->x, job->rows, NULL, from.matrix, from.row, n, out, width);
    }
}

static int project_on_gpu(const Attention *job)
{
    MatrixRows matrices[3 * SHARDS_MAX];
    int64_t count = 0;
    for (int64_t at = 0; at < job->count * job->width; at += matrices[count++].n) {
        const Projection from = projection(job->shape, &job->shards[job->which[at / job->width]], at % job->width);
        matrices[count] = (MatrixRows){*from.matrix, 0, from.rows, job->x.k};
    }
    const OwnShards own = {job->shards, job->which, job->count};
    return coeld_gpu_input(job->team, job->pass, own, matrices, count, job->input, job->rows, job->qkv);
}

static int output_on_gpu(Attention *job)
{
    const OwnShards own = {job->shards, job->which, job->count};
    if (has_all_queries(job))
        job->on_gpu = coeld_gpu_output(job->team, job->pass, own, job->x.k, job->q_width, job->y, active_count(job));
    return job->on_gpu.count > 0;
}

/* Norm and RoPE of some heads of one row, `stride` apart. */
static void apply_rope(const Attention *job, float *x, int64_t heads, int64_t stride, const float *norm, const float *angles)
{
    const Processor *with = job->team->with;
    const AttentionShape *shape = job->shape;
    const int64_t together = shape->normed_together ? heads : 1;
    for (int64_t i = 0; norm != NULL && i < heads; i += together)
        with->norm(x + i * stride, together * shape->dim, norm, shape->epsilon);
    for (int64_t i = 0; i < heads; i++)
        with->rotate(x + i * stride, angles, angles + shape->rope_half, shape->rope_half);
}

/* With 8 bits, a KV head's keys are divided by these factors and its queries multiplied. Otherwise NULL. */
static const float *balance_of(const Attention *job, int64_t shard, int64_t head)
{
    const AttentionShape *shape = job->shape;
    return job->pass->page.bits == 8 ? shape->balance + (job->which[shard] * shape->kv_heads + head) * shape->dim : NULL;
}

static void prepare_queries(const Attention *job, int64_t shard, float *q, const float *angles)
{
    const AttentionShape *shape = job->shape;
    apply_rope(job, q, shape->heads, query_stride(shape), shape->q_norm, angles);
    for (int64_t head = 0; head < shape->kv_heads; head++) {
        const float *balance = balance_of(job, shard, head);
        for (int64_t n = group_size(job); n > 0; n--, q += query_stride(shape)) {
            for (int64_t i = 0; balance != NULL && i < shape->dim; i++)
                q[i] *= balance[i];
            job->team->with->scale_query(q, shape->dim, shape->scale * LOG2_E, job->pass->page.bits, q);
        }
    }
}

/* Cache the keys and values of some rows, and prepare their queries in place. */
static void store_some(void *data, size_t task)
{
    const Attention *job = data;
    const AttentionShape *shape = job->shape;
    const Processor *with = job->team->with;
    const int64_t dim = shape->dim, kv_width = shape->kv_heads * dim, first = (int64_t)task * SOME_ROWS;
    const int64_t bits = job->pass->page.bits;
    const int sparse = shape->indexer.budget > 0;
    for (int64_t i = first; i < fewer(first + SOME_ROWS, job->count * job->rows); i++) {
        int64_t at;
        const Segment *segment = segment_of(job, i % job->rows, &at);
        float *q = job->qkv + i * job->width, *k = q + (job->q_width << shape->gated), raw_keys[kv_width];
        float angles[2 * shape->rope_half];
        rope_angles(job, segment, at, angles);
        if (needs_query(job, i / job->rows, query_rows(job, i / job->rows), i % job->rows))
            prepare_queries(job, i / job->rows, q, angles);
        if (shape->kv_distance)
            continue;
        float *v = shape->keys_as_values ? memcpy(raw_keys, k, sizeof raw_keys) : k + kv_width;
        apply_rope(job, k, shape->kv_heads, dim, shape->k_norm, angles);
        for (int64_t head = 0; head < shape->kv_heads; head++) {
            char *block = block_of(job, &segment->pages[at / PAGE_TOKENS], i / job->rows, head);
            if (shape->value_norm)
                with->norm(v + head * dim, dim, NULL, shape->epsilon);
            const float *balance = balance_of(job, i / job->rows, head);
            for (int64_t j = 0; balance != NULL && j < dim; j++)
                k[head * dim + j] /= balance[j];
            with->store_cached(key_entry(block, bits, dim, at % PAGE_TOKENS, sparse), bits, dim, k + head * dim);
            with->store_cached(value_entry(block, bits, dim, at % PAGE_TOKENS), bits, dim, v + head * dim);
        }
    }
}

/* Bring the job's rows into the cache. Its `qkv` is to be freed; 0: there is no memory. */
static int project(Attention *job)
{
    const int64_t all = job->count * job->rows;
    job->width = (job->q_width << job->shape->gated) + kv_outputs(job->shape);
    job->qkv = scratch_new((size_t)(all * (job->width + job->q_width)) * sizeof(float));
    if (job->qkv == NULL)
        return 0;
    job->y = job->qkv + all * job->width;
    const int64_t outputs = job->count * job->width, tasks = tasks_of(outputs, tile_for(job->team, job->rows, outputs));
    if (!project_on_gpu(job))
        job->team->share(job->team, project_tile, (size_t)tasks, job);
    job->team->share(job->team, store_some, row_groups(all), job);
    if (job->shape->indexer.budget > 0)
        coeld_store_index(job);
    for (int64_t i = 0; !job->shape->kv_distance && i < job->count * job->segment_count; i++)
        mark_filled(&job->shape->place, &job->segments[i / job->count], job->which[i % job->count]);
    return 1;
}

/* ---- the operator ------------------------------------------------------------------------ */

/* The work that grows with the context, whose time is added to `took_ns`. */
static int read_context(Attention *job, int64_t *took_ns)
{
    const int64_t began_ns = coeld_now_ns();
    const int done = coeld_select(job) && coeld_prune_pages(job) && coeld_attend_queries(job);
    *took_ns += coeld_now_ns() - began_ns;
    return done;
}

/* What all of the job's shards attend to, one after the other, as their last matrices want it. */
static int attend(Attention *job, Rows *attended, int64_t *context_ns)
{
    const Matrix *last = &job->shards[job->which[0]].last;
    const int done = project(job) && read_context(job, context_ns) &&
                     (output_on_gpu(job) ||
                      rows_of(job->team, attended, last, job->q_width, job->y, job->count * active_count(job)));
    scratch_free(job->windows);
    scratch_free(job->selected);
    scratch_free(job->qkv);
    return done;
}

int64_t coeld_own_shards(const Stream *stream, const Place *place, const Part *shards, int64_t *which, uint64_t *working)
{
    Group *group = stream->pass->group;
    int64_t count = 0;
    *working = 0;
    for (int64_t shard = 0; shard < place->shards; shard++) {
        const uint64_t holders = group ? shards[shard].holders : 0;
        *working |= holders;
        if (group == NULL || (holders >> group->me & 1 && !group->fault))
            which[count++] = shard;
    }
    stream->pass->own_shards += count, stream->pass->shards_seen += place->shards;
    return count;
}

int coeld_add_shards(const Team *team, const Stream *stream, const Part *shards, const int64_t *which, int64_t count,
                     uint64_t working, const Rows *inner, const Term *on_gpu)
{
    if (on_gpu->count > 0)
        return coeld_add_terms(team, stream, on_gpu, 1, working);
    Term terms[SHARDS_MAX];
    int32_t numbers[stream->rows];
    for (int32_t row = 0; row < stream->rows; row++)
        numbers[row] = row;
    for (int64_t i = 0; i < count; i++) {
        const RowRange own = own_rows(stream->pass, &shards[which[i]], stream->rows);
        terms[i] = (Term){&shards[which[i]].last, rows_from(inner, i * stream->rows + own.first), own.stop - own.first,
                          numbers + own.first};
    }
    return coeld_add_terms(team, stream, terms, count, working);
}

int coeld_attention(const Team *team, const AttentionShape *shape, const Part *shards, const Stream *stream)
{
    const Pass *pass = stream->pass;
    const int64_t rows = stream->rows;
    Attention job = {team, shape, pass, shards, .segments = pass->segments, .segment_count = pass->segment_count,
                     .rows = rows, .q_width = shape->heads * shape->dim, .input = stream->x,
                     .outputs_only = stream->outputs_only};
    if (!coeld_gather_active(team, stream, MIXER, 0, &job.active))
        return 0;
    const Stream *active = &job.active.stream;
    uint64_t working;
    job.count = coeld_own_shards(active, &shape->place, shards, job.which, &working);
    Rows attended = {0};
    int done = rows_of(team, &job.x, &shape->place.form, stream->hidden, stream->x, rows);
    done = done && (job.count == 0 || attend(&job, &attended, &stream->pass->context_ns));
    done = done && coeld_add_shards(team, active, shards, job.which, job.count, working, &attended, &job.on_gpu);
    rows_free(&job.on_gpu.inner);
    rows_free(&attended);
    rows_free(&job.x);
    coeld_scatter_active(stream, &job.active, 1);
    return done;
}
