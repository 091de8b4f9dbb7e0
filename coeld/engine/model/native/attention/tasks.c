/* Divides the queries of a layer among threads, and runs the kernels of flash.h over the pages that they see. */
#include "attention.h"

enum { SERIAL_WORK = 1 << 17 }; /* multiplications that are not worth waking other threads for */
enum { QUERIES_MIN = 4 };       /* of a task that is divided for idle threads: each reads the same keys and values */

/* Queries of one segment and KV head, numbered through the batch's active rows, over some partitions. Few queries get a
 * task for each partition, so that decode uses all threads even with one KV head; the last to finish merges them. */
typedef struct Task {
    const Segment *segment;
    int64_t row, shard, head; /* `row`: the segment's first in the batch */
    int64_t query, count;
    int64_t first, stop, part; /* partitions: all, and the only one of this task, or -1 */
    int64_t unfinished;        /* in the task of the first partition */
    float *partials;           /* (stop - first, count, dim + PARTIAL_EXTRA) */
    const PrunedWindow *pruned; /* or NULL; the task then has only that head's queries, and partitions divide its pages */
} Task;

static int64_t query_step(const Attention *job, const Task *task) { return task->pruned ? group_size(job) : 1; }

static int64_t query_number(const Attention *job, const Task *task, int64_t i) { return task->query + i * query_step(job, task); }

static int64_t skipped_tokens(const Task *task) { return task->pruned ? task->pruned->skipped * PAGE_TOKENS : 0; }

/* `page` counts only those that are not skipped. */
static const char *task_block(const Attention *job, const Task *task, int64_t page)
{
    return block_of(job, &task->segment->pages[task->pruned ? task->pruned->pages[page] : page], task->shard, task->head);
}

static int64_t row_of(const Attention *job, const Task *task, int64_t i)
{
    return active_row(job, query_number(job, task, i) / group_size(job));
}

static int64_t position_of(const Attention *job, const Task *task, int64_t i)
{
    return task->segment->position + row_of(job, task, i) - task->row;
}

static int64_t head_of(const Attention *job, const Task *task, int64_t i)
{
    return task->head * group_size(job) + query_number(job, task, i) % group_size(job);
}

static float *output_of(const Attention *job, const Task *task, int64_t i)
{
    const int64_t row = task->shard * active_count(job) + query_number(job, task, i) / group_size(job);
    return job->y + row * job->q_width + head_of(job, task, i) * job->shape->dim;
}

static float *projected_query(const Attention *job, const Task *task, int64_t i)
{
    const int64_t row = task->shard * job->rows + row_of(job, task, i);
    return job->qkv + row * job->width + head_of(job, task, i) * query_stride(job->shape);
}

static int64_t window_start(const Attention *job, int64_t position)
{
    return job->shape->window > 0 && position >= job->shape->window ? position - job->shape->window + 1 : 0;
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
        part.stop[i] = within_partition(window_stop(job, task->segment, position) - skipped_tokens(task) - index * PARTITION);
    }
    for (int64_t i = 0; i * PAGE_TOKENS < part.stop[task->count - 1]; i++)
        part.blocks[i] = task_block(job, task, index * PARTITION_PAGES + i);
    if (index + 1 < task->stop)
        part.next = task_block(job, task, (index + 1) * PARTITION_PAGES);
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
        float *y = output_of(job, task, i), factor = 1 / merged[dim + WEIGHT];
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
    int64_t queries; /* of a task, at most */
    int64_t tasks, floats, work;
} Totals;

/* After the last partition that any query of a task sees. */
static int64_t partitions_stop(const Attention *job, const Task *task)
{
    const int64_t stop = window_stop(job, task->segment, position_of(job, task, task->count - 1)) - skipped_tokens(task);
    const int64_t budget = job->shape->indexer.budget;
    return tasks_of(budget > 0 ? fewer(stop, budget + MICRO_TOKENS - 1) : stop, PARTITION);
}

/* Whether anything reads a task's results. In the last layer, most of a prompt is needed only for keys and values. */
static int is_needed(const Attention *job, const Task *task)
{
    const int64_t first = row_of(job, task, 0), last = row_of(job, task, task->count - 1);
    int needed = !job->outputs_only;
    for (int64_t i = 0; !needed && i < job->pass->output_count; i++)
        needed = first <= job->pass->outputs[i] && job->pass->outputs[i] <= last;
    return needed;
}

/* How many active rows precede a row. */
static int64_t active_before(const Attention *job, int64_t row)
{
    int64_t count = fewer(row, active_count(job));
    while (count > 0 && active_row(job, count - 1) >= row)
        count--;
    return count;
}

/* Add the tasks of those of `rows` that this rank computes. `task` has their segment and head. */
static void add_tasks(const Attention *job, Task task, RowRange rows, float *partials, Totals *sum)
{
    const RowRange own = common_rows(rows, query_rows(job, task.shard));
    const int64_t group = group_size(job), step = query_step(job, &task), split = task.segment->count * group <= QUERIES_MAX;
    const int64_t first = active_before(job, own.first) * group + (task.pruned ? task.pruned->head % group : 0);
    const int64_t stop = active_before(job, own.stop) * group;
    for (task.query = first; task.query < stop; task.query += sum->queries * step) {
        task.count = fewer(tasks_of(stop - task.query, step), sum->queries);
        if (!is_needed(job, &task))
            continue;
        task.first = window_start(job, position_of(job, &task, 0)) / PARTITION;
        task.stop = partitions_stop(job, &task);
        const int64_t parts = task.unfinished = split ? task.stop - task.first : 1;
        for (int64_t i = 0; job->tasks != NULL && i < parts; i++) {
            task.part = parts > 1 ? task.first + i : -1, task.partials = partials + sum->floats;
            job->tasks[sum->tasks + i] = task;
        }
        sum->tasks += parts;
        sum->floats += parts > 1 ? parts * task.count * (job->shape->dim + PARTIAL_EXTRA) : 0;
    }
}

/* Count the tasks, and write them if the job has room for them. */
static Totals list_tasks(const Attention *job, int64_t queries, float *partials)
{
    Totals sum = {queries};
    for (Task task = {job->segments}; task.segment < job->segments + job->segment_count; task.row += task.segment++->count) {
        const RowRange pruned = coeld_pruned_rows(job, task.segment, task.row);
        sum.work += task.segment->count * (task.segment->position + task.segment->count) * job->count * job->q_width;
        for (int64_t head = 0; head < job->count * job->shape->kv_heads; head++) {
            task.shard = head / job->shape->kv_heads, task.head = head % job->shape->kv_heads;
            add_tasks(job, task, (RowRange){task.row, pruned.first}, partials, &sum);
            add_tasks(job, task, (RowRange){pruned.stop, task.row + task.segment->count}, partials, &sum);
        }
    }
    for (int64_t i = 0; i < job->window_count; i++) {
        const PrunedWindow *window = &job->windows[i];
        const int64_t row = window->row - (window->position - window->segment->position);
        const Task task = {window->segment, row, window->shard, window->head / group_size(job), .pruned = window};
        add_tasks(job, task, window_rows(window->row), partials, &sum);
    }
    return sum;
}

int coeld_attend_queries(Attention *job)
{
    if (job->outputs_only || !has_all_queries(job))
        memset(job->y, 0, (size_t)(job->count * job->rows * job->q_width) * sizeof *job->y);
    Totals sum = list_tasks(job, QUERIES_MAX, NULL);
    if (sum.work >= SERIAL_WORK && 0 < sum.tasks && sum.tasks < job->team->threads) {
        const int64_t queries = fewer(job->rows * group_size(job), QUERIES_MAX), pieces = tasks_of(job->team->threads, sum.tasks);
        sum = list_tasks(job, tasks_of(queries, pieces * QUERIES_MIN) * QUERIES_MIN, NULL);
    }
    float *partials = scratch_new((size_t)sum.floats * 4 + (size_t)sum.tasks * sizeof(Task));
    if (partials == NULL)
        return 0;
    job->tasks = (Task *)(partials + sum.floats);
    list_tasks(job, sum.queries, partials);
    if (sum.work >= SERIAL_WORK)
        job->team->share(job->team, attend_task, (size_t)sum.tasks, job);
    else
        for (int64_t i = 0; i < sum.tasks; i++)
            attend_task(job, (size_t)i);
    scratch_free(partials);
    return 1;
}
