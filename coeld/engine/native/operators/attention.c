/* The attention of a layer for a batch: projections, writing the KV cache, and dividing the work among threads. */
#include "attention.h"
#include "gpu.h"
#include "../allreduce/step.h"

#define LOG2_E 1.44269504f

enum { SERIAL_WORK = 1 << 17 }; /* multiplications that are not worth waking other threads for */

typedef struct {
    int64_t first, stop;
} RowRange;

/* Ranks that hold the same shard all store its keys and values, and divide the rows of its queries and outputs. */
static RowRange rows_of_rank(const Part *shard, int64_t rank, int64_t rows)
{
    const int64_t count = __builtin_popcountll(shard->holders), index = __builtin_popcountll(shard->holders % (1ull << rank));
    return (RowRange){tasks_of(rows * index, count), tasks_of(rows * (index + 1), count)};
}

static RowRange own_rows(const Pass *pass, const Part *shard, int64_t rows)
{
    return pass->group ? rows_of_rank(shard, pass->group->me, rows) : (RowRange){0, rows};
}

static RowRange query_rows(const Attention *job, int64_t shard)
{
    return own_rows(job->pass, &job->shards[job->which[shard]], job->rows);
}

static int has_all_queries(const Attention *job)
{
    int64_t rows = 0;
    for (int64_t shard = 0; shard < job->count; shard++)
        rows += query_rows(job, shard).stop - query_rows(job, shard).first;
    return rows == job->count * job->rows;
}

/* ---- queries, keys and values ------------------------------------------------------------ */

typedef struct {
    const Matrix *matrix;
    int64_t row, rows;
} Projection;

/* From one projected query to the next. */
static int64_t query_stride(const AttentionShape *shape) { return shape->dim << shape->gated; }

static int64_t kv_outputs(const AttentionShape *shape) { return (2 - shape->keys_as_values) * shape->kv_heads * shape->dim; }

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

/* Some outputs of the first matrices, as if these were one. */
static void project_tile(void *data, size_t task)
{
    const Attention *job = data;
    const int64_t width = job->width, all = job->count * width, size = tile_for(job->team, job->rows, all);
    for (int64_t at = (int64_t)task * size, stop = fewer(all, at + size), n; at < stop; at += n) {
        const int64_t shard = at / width, first = at % width;
        const Projection from = projection(job->shape, &job->shards[job->which[shard]], first);
        const int64_t queries = job->q_width << job->shape->gated;
        const RowRange rows = first < queries ? query_rows(job, shard) : (RowRange){0, job->rows};
        const Rows x = rows_from(&job->x, rows.first);
        n = fewer(stop - at, first < queries ? queries - first : from.rows - from.row);
        if (rows.first < rows.stop)
            rows_times(job->team->with, &x, rows.stop - rows.first, NULL, from.matrix, from.row, n,
                       job->qkv + (shard * job->rows + rows.first) * width + first, width);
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
        job->on_gpu = coeld_gpu_output(job->team, job->pass, own, job->x.k, job->q_width, job->y, job->rows);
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

static int64_t group_size(const Attention *job) { return job->shape->heads / job->shape->kv_heads; }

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
        float *v = shape->keys_as_values ? memcpy(raw_keys, k, sizeof raw_keys) : k + kv_width;
        float angles[2 * shape->rope_half];
        rope_angles(job, segment, at, angles);
        const RowRange own = query_rows(job, i / job->rows);
        if (own.first <= i % job->rows && i % job->rows < own.stop)
            prepare_queries(job, i / job->rows, q, angles);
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
    for (int64_t i = 0; i < job->count * job->segment_count; i++)
        mark_filled(&job->shape->place, &job->segments[i / job->count], job->which[i % job->count]);
    return 1;
}

static int64_t window_start(const Attention *job, int64_t position)
{
    return job->shape->window > 0 && position >= job->shape->window ? position - job->shape->window + 1 : 0;
}

/* ---- attending --------------------------------------------------------------------------- */

/* Queries of one segment and KV head, numbered token by token, over some partitions. Few queries get a task for
 * each partition, so that decode uses all threads even with one KV head; the last to finish merges them. */
typedef struct Task {
    const Segment *segment;
    int64_t row, shard, head; /* `row`: the segment's first in the batch */
    int64_t query, count;
    int64_t first, stop, part; /* partitions: all, and the only one of this task, or -1 */
    int64_t unfinished;        /* in the task of the first partition */
    float *partials;           /* (stop - first, count, dim + PARTIAL_EXTRA) */
} Task;

static int64_t position_of(const Attention *job, const Task *task, int64_t i)
{
    return task->segment->position + (task->query + i) / group_size(job);
}

static int64_t head_of(const Attention *job, const Task *task, int64_t i)
{
    return task->head * group_size(job) + (task->query + i) % group_size(job);
}

/* Query `i` of a task in an array (shards, rows, width) whose heads are `stride` apart. */
static float *query_in(const Attention *job, const Task *task, int64_t i, float *array, int64_t width, int64_t stride)
{
    const int64_t row = task->shard * job->rows + task->row + (task->query + i) / group_size(job);
    return array + row * width + head_of(job, task, i) * stride;
}

static float *projected_query(const Attention *job, const Task *task, int64_t i)
{
    return query_in(job, task, i, job->qkv, job->width, query_stride(job->shape));
}

/* After the last token that a query sees. */
static int64_t window_stop(const Attention *job, const Segment *segment, int64_t position)
{
    for (int64_t i = 0; job->shape->window > 0 && i < segment->image_count; i++) {
        const ImageSpan *image = &segment->images[i];
        if (image->bidirectional && image->start <= position && position < image_stop(image))
            return fewer(image_stop(image), segment->position + segment->count);
    }
    return position + 1;
}

static int32_t within_partition(int64_t token) { return (int32_t)(token < 0 ? 0 : fewer(token, PARTITION)); }

/* List the micro-blocks in one partition of what query `i` sees. Its last page is padded with the first one. */
static void list_selected(const Attention *job, const Task *task, int64_t i, int64_t index, int64_t tokens, MicroBlock *to)
{
    const Indexer *indexer = &job->shape->indexer;
    const int64_t position = position_of(job, task, i), budget = indexer->budget / MICRO_TOKENS;
    const int64_t row = task->row + position - task->segment->position, count = tasks_of(tokens, MICRO_TOKENS);
    for (int64_t j = 0; j < count; j++) {
        int64_t micro = index * (PARTITION / MICRO_TOKENS) + j;
        if (selects(indexer, position))
            micro = micro < budget ? job->selected[row * budget + micro] : position / MICRO_TOKENS;
        const Page *page = &task->segment->pages[micro / PAGE_MICROS];
        to[j] = (MicroBlock){block_of(job, page, task->shard, task->head), micro % PAGE_MICROS * MICRO_TOKENS};
    }
    for (int64_t j = count; j % PAGE_MICROS; j++)
        to[j] = to[count / PAGE_MICROS * PAGE_MICROS];
}

/* In sparse attention, partitions divide the tokens that a query sees. Beyond the budget, only the heads of one token
 * see the same ones. */
static void attend_selected(const Attention *job, const Task *task, const float *q, int64_t index, float *partial)
{
    const Indexer *indexer = &job->shape->indexer;
    const int64_t dim = job->shape->dim, group = group_size(job), stride = dim + PARTIAL_EXTRA;
    const int apart = selects(indexer, position_of(job, task, task->count - 1));
    for (int64_t i = 0, n; i < task->count; i += n) {
        MicroBlock selected[PARTITION / MICRO_TOKENS];
        n = apart ? fewer(task->count - i, group - (task->query + i) % group) : task->count;
        Partition part = {job->pass->page.bits, dim, n, q + i * dim, .selected = selected};
        for (int64_t j = 0; j < n; j++)
            part.stop[j] = within_partition(tokens_seen(indexer, position_of(job, task, i + j)) - index * PARTITION);
        if (part.stop[n - 1] > 0) {
            list_selected(job, task, i, index, part.stop[n - 1], selected);
            job->team->with->attend(&part, partial + i * stride);
            continue;
        }
        memset(partial + i * stride, 0, (size_t)(n * stride) * sizeof *partial);
        for (int64_t j = i; j < i + n; j++)
            partial[j * stride + dim + TOP_SCORE] = NO_SCORE;
    }
}

static void attend_partition(const Attention *job, const Task *task, const float *q, int64_t index, float *partial)
{
    if (job->shape->indexer.budget > 0) {
        attend_selected(job, task, q, index, partial);
        return;
    }
    Partition part = {job->pass->page.bits, job->shape->dim, task->count, q};
    for (int64_t i = 0; i < task->count; i++) {
        const int64_t position = position_of(job, task, i);
        part.first[i] = within_partition(window_start(job, position) - index * PARTITION);
        part.stop[i] = within_partition(window_stop(job, task->segment, position) - index * PARTITION);
    }
    for (int64_t i = 0; i * PAGE_TOKENS < part.stop[task->count - 1]; i++)
        part.blocks[i] = block_of(job, &task->segment->pages[index * PARTITION_PAGES + i], task->shard, task->head);
    if (index + 1 < task->stop)
        part.next = block_of(job, &task->segment->pages[(index + 1) * PARTITION_PAGES], task->shard, task->head);
    job->team->with->attend(&part, partial);
}

/* y *= sigmoid(gates), which are overwritten. */
static void apply_gates(const Processor *with, float *y, float *gates, int64_t n)
{
    for (int64_t i = 0; i < n; i++)
        gates[i] = -gates[i];
    with->exponentials(gates, n);
    for (int64_t i = 0; i < n; i++)
        y[i] /= 1 + gates[i];
}

/* Normalize the merged results. A sink is a key without a value. */
static void finish(const Attention *job, const Task *task, float *merged)
{
    const AttentionShape *shape = job->shape;
    const int64_t dim = shape->dim;
    for (int64_t i = 0; i < task->count; i++, merged += dim + PARTIAL_EXTRA) {
        if (shape->sinks != NULL) {
            float sink[dim + PARTIAL_EXTRA];
            memset(sink, 0, sizeof sink);
            sink[dim + TOP_SCORE] = LOG2_E * shape->sinks[job->which[task->shard] * shape->heads + head_of(job, task, i)];
            sink[dim + WEIGHT] = 1;
            job->team->with->merge(merged, sink, 1, dim);
        }
        float *y = query_in(job, task, i, job->y, job->q_width, dim), factor = 1 / merged[dim + WEIGHT];
        for (int64_t j = 0; j < dim; j++)
            y[j] = merged[j] * factor;
        if (job->pass->page.bits == 8)
            job->team->with->hadamard(y, dim);
        if (shape->gated)
            apply_gates(job->team->with, y, projected_query(job, task, i) + dim, dim);
    }
}

static void attend_task(void *data, size_t index)
{
    const Attention *job = data;
    const Processor *with = job->team->with;
    Task *task = &job->tasks[index];
    const int64_t dim = job->shape->dim, size = task->count * (dim + PARTIAL_EXTRA), parts = task->stop - task->first;
    _Alignas(ALIGNED) float q[task->count * dim], own[2 * size];
    for (int64_t i = 0; i < task->count; i++)
        memcpy(q + i * dim, projected_query(job, task, i), (size_t)dim * sizeof *q);
    if (task->part < 0) {
        attend_partition(job, task, q, task->first, own);
        for (int64_t part = task->first + 1; part < task->stop; part++) {
            attend_partition(job, task, q, part, own + size);
            with->merge(own, own + size, task->count, dim);
        }
        finish(job, task, own);
        return;
    }
    attend_partition(job, task, q, task->part, task->partials + (task->part - task->first) * size);
    if (__atomic_sub_fetch(&task[task->first - task->part].unfinished, 1, __ATOMIC_ACQ_REL) > 0)
        return;
    for (int64_t part = 1; part < parts; part++)
        with->merge(task->partials, task->partials + part * size, task->count, dim);
    finish(job, task, task->partials);
}

typedef struct {
    int64_t tasks, floats, work;
} Totals;

/* After the last partition that any query of a task sees. */
static int64_t partitions_stop(const Attention *job, const Task *task)
{
    const int64_t stop = window_stop(job, task->segment, position_of(job, task, task->count - 1));
    const int64_t budget = job->shape->indexer.budget;
    return tasks_of(budget > 0 ? fewer(stop, budget + MICRO_TOKENS - 1) : stop, PARTITION);
}

/* Whether anything reads a task's results. In the last layer, most of a prompt is needed only for keys and values. */
static int is_needed(const Attention *job, const Task *task)
{
    const int64_t first = task->row + task->query / group_size(job);
    const int64_t last = task->row + (task->query + task->count - 1) / group_size(job);
    int needed = !job->outputs_only;
    for (int64_t i = 0; !needed && i < job->pass->output_count; i++)
        needed = first <= job->pass->outputs[i] && job->pass->outputs[i] <= last;
    return needed;
}

/* Count the tasks, and write them if the job has room for them. */
static Totals list_tasks(const Attention *job, float *partials)
{
    Totals sum = {0};
    Task task = {job->segments};
    for (; task.segment < job->segments + job->segment_count; task.row += task.segment++->count) {
        const int64_t queries = task.segment->count * group_size(job), split = queries <= QUERIES_MAX;
        sum.work += task.segment->count * (task.segment->position + task.segment->count) * job->count * job->q_width;
        for (int64_t head = 0; head < job->count * job->shape->kv_heads; head++) {
            task.shard = head / job->shape->kv_heads, task.head = head % job->shape->kv_heads;
            const RowRange own = query_rows(job, task.shard);
            const int64_t first = (own.first - fewer(own.first, task.row)) * group_size(job);
            const int64_t stop = fewer(queries, (own.stop - task.row) * group_size(job));
            for (task.query = first; task.query < stop; task.query += QUERIES_MAX) {
                task.count = fewer(stop - task.query, QUERIES_MAX);
                if (!is_needed(job, &task))
                    continue;
                task.first = window_start(job, position_of(job, &task, 0)) / PARTITION;
                task.stop = partitions_stop(job, &task);
                const int64_t parts = task.unfinished = split ? task.stop - task.first : 1;
                for (int64_t i = 0; job->tasks != NULL && i < parts; i++) {
                    task.part = parts > 1 ? task.first + i : -1, task.partials = partials + sum.floats;
                    job->tasks[sum.tasks + i] = task;
                }
                sum.tasks += parts;
                sum.floats += parts > 1 ? parts * task.count * (job->shape->dim + PARTIAL_EXTRA) : 0;
            }
        }
    }
    return sum;
}

static int run_tasks(Attention *job)
{
    if (job->outputs_only || !has_all_queries(job))
        memset(job->y, 0, (size_t)(job->count * job->rows * job->q_width) * sizeof *job->y);
    const Totals sum = list_tasks(job, NULL);
    float *partials = scratch_new((size_t)sum.floats * 4 + (size_t)sum.tasks * sizeof(Task));
    if (partials == NULL)
        return 0;
    job->tasks = (Task *)(partials + sum.floats);
    list_tasks(job, partials);
    if (sum.work >= SERIAL_WORK)
        job->team->share(job->team, attend_task, (size_t)sum.tasks, job);
    else
        for (int64_t i = 0; i < sum.tasks; i++)
            attend_task(job, (size_t)i);
    scratch_free(partials);
    return 1;
}

/* What all of the job's shards attend to, one after the other, as their last matrices want it. */
static int attend(Attention *job, Rows *attended)
{
    const Matrix *last = &job->shards[job->which[0]].last;
    const int done = project(job) && coeld_select(job) && run_tasks(job) &&
                     (output_on_gpu(job) ||
                      rows_of(job->team, attended, last, job->q_width, job->y, job->count * job->rows));
    scratch_free(job->selected);
    scratch_free(job->qkv);
    return done;
}

int64_t coeld_own_shards(const Stream *stream, const Place *place, const Part *shards, int64_t weights, int64_t *which,
                         uint64_t *working)
{
    Group *group = stream->pass->group;
    int64_t count = 0;
    *working = 0;
    for (int64_t shard = 0; shard < place->shards; shard++) {
        const uint64_t holders = group ? shards[shard].holders : 0;
        for (uint64_t left = holders; left != 0; left &= left - 1) {
            const RowRange rows = rows_of_rank(&shards[shard], __builtin_ctzll(left), stream->rows);
            group->members[__builtin_ctzll(left)].weights += weights * (rows.stop - rows.first) / stream->rows;
        }
        *working |= holders;
        if (group == NULL || (holders >> group->me & 1 && !group->fault))
            which[count++] = shard;
    }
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
    const int64_t rows = stream->rows, weights = 2 * (shape->heads + shape->kv_heads) * shape->dim * stream->hidden;
    Attention job = {team, shape, pass, shards, .segments = pass->segments, .segment_count = pass->segment_count,
                     .rows = rows, .q_width = shape->heads * shape->dim, .input = stream->x,
                     .outputs_only = stream->outputs_only};
    if (!rows_of(team, &job.x, &shape->place.form, stream->hidden, stream->x, rows))
        return 0;
    uint64_t working;
    job.count = coeld_own_shards(stream, &shape->place, shards, weights, job.which, &working);
    Rows attended = {0};
    int done = job.count == 0 || attend(&job, &attended);
    done = done && coeld_add_shards(team, stream, shards, job.which, job.count, working, &attended, &job.on_gpu);
    rows_free(&job.on_gpu.inner);
    rows_free(&attended);
    rows_free(&job.x);
    return done;
}
