/* What the files of this folder share: the attention of a layer in progress, and the positions of its tokens. */
#ifndef COELD_ATTENTION_H
#define COELD_ATTENTION_H

#include "../operators/pages.h"
#include "../allreduce/step.h"

#define LOG2_E 1.44269504f

/* One query head of a shard in one window of a pruned prompt. */
typedef struct {
    const Segment *segment;
    int64_t row, position; /* of its first token */
    int64_t shard, head;
    int32_t *pages; /* those that it reads, ascending */
    int64_t skipped;
} PrunedWindow;

/* Some shards of one layer, for some segments. */
typedef struct {
    const Team *team;
    const AttentionShape *shape;
    const Pass *pass;
    const Part *shards;
    int64_t count, which[SHARDS_MAX];
    const Segment *segments;
    int64_t segment_count, rows;
    Rows x;
    int64_t q_width, width; /* of a shard: queries, and with their gates, keys and values */
    float *qkv, *y;         /* (count, rows, width) and (count, active rows, q_width) */
    struct Task *tasks;
    const float *input; /* `x` before rounding */
    Term on_gpu;        /* the output projection, if the GPU has computed it */
    int32_t *selected;  /* (rows, budget / MICRO_TOKENS): the micro-blocks of the rows that select, ascending */
    int outputs_only;   /* see Stream */
    PrunedWindow *windows;
    int64_t window_count;
    ActiveRows active; /* only these have queries and outputs; all rows have keys and values */
} Attention;

typedef struct {
    int64_t first, stop;
} RowRange;

static inline int64_t more(int64_t a, int64_t b) { return a > b ? a : b; }

static inline int has_row(RowRange rows, int64_t row) { return rows.first <= row && row < rows.stop; }

static inline RowRange common_rows(RowRange a, RowRange b) { return (RowRange){more(a.first, b.first), fewer(a.stop, b.stop)}; }

static inline RowRange window_rows(int64_t first) { return (RowRange){first, first + WINDOW_TOKENS}; }

/* Ranks that hold the same shard all store its keys and values, and divide the rows of its queries and outputs. */
static inline RowRange rows_of_rank(const Part *shard, int64_t rank, int64_t rows)
{
    const int64_t count = __builtin_popcountll(shard->holders), index = __builtin_popcountll(shard->holders % (1ull << rank));
    return (RowRange){tasks_of(rows * index, count), tasks_of(rows * (index + 1), count)};
}

static inline RowRange own_rows(const Pass *pass, const Part *shard, int64_t rows)
{
    return pass->group ? rows_of_rank(shard, pass->group->me, rows) : (RowRange){0, rows};
}

static inline int64_t active_count(const Attention *job) { return job->active.stream.rows; }

/* The row of the batch that is active row `index`, or the end of the batch. */
static inline int64_t active_row(const Attention *job, int64_t index)
{
    return index < active_count(job) ? origin_of(&job->active.stream, index) : job->rows;
}

/* This rank computes the active ones of these rows. */
static inline RowRange query_rows(const Attention *job, int64_t shard)
{
    const RowRange own = own_rows(job->pass, &job->shards[job->which[shard]], active_count(job));
    return (RowRange){active_row(job, own.first), active_row(job, own.stop)};
}

static inline int has_all_queries(const Attention *job)
{
    int64_t rows = 0;
    for (int64_t shard = 0; shard < job->count; shard++)
        rows += query_rows(job, shard).stop - query_rows(job, shard).first;
    return rows == job->count * job->rows;
}

/* From one projected query to the next. */
static inline int64_t query_stride(const AttentionShape *shape) { return shape->dim << shape->gated; }

static inline int64_t kv_matrices(const AttentionShape *shape) { return shape->kv_distance ? 0 : 2 - shape->keys_as_values; }

static inline int64_t group_size(const Attention *job) { return job->shape->heads / job->shape->kv_heads; }

static inline int32_t within_partition(int64_t token) { return (int32_t)(token < 0 ? 0 : fewer(token, PARTITION)); }

/* A shard's index keys follow its last head. */
static inline char *block_of(const Attention *job, const Page *page, int64_t shard, int64_t head)
{
    const AttentionShape *shape = job->shape;
    const int64_t region = shape->window > 0 ? job->pass->page.states : job->pass->page.blocks;
    const Place source = {shape->place.layer - shape->kv_distance, .slots = shape->place.slots};
    return shard_in(&source, page, region, job->which[shard]) + head * block_bytes(job->pass->page.bits, shape->dim);
}

/* The segment that a row of the batch belongs to. `at` receives the row's position in its sequence. */
static inline const Segment *segment_of(const Attention *job, int64_t row, int64_t *at)
{
    const Segment *segment = job->segments;
    for (; row >= segment->count; segment++)
        row -= segment->count;
    *at = segment->position + row;
    return segment;
}

/* The cosines, then the sines, by which the sequence's token `at` is rotated. */
static inline void rope_angles(const Attention *job, const Segment *segment, int64_t at, float *angles)
{
    const AttentionShape *shape = job->shape;
    int64_t position = at, offsets[3] = {0}, counts[3] = {0}; /* of time, row and column */
    for (int64_t i = 0; i < segment->image_count && segment->images[i].start <= at; i++) {
        const ImageSpan *image = &segment->images[i];
        const int64_t index = at - image->start, rows = image->rows, columns = image->columns;
        if (image->row_frequencies == 0)
            continue;
        if (at >= image_stop(image)) {
            position -= rows * columns - (rows > columns ? rows : columns);
            continue;
        }
        position -= index, offsets[1] = index / columns, offsets[2] = index % columns;
        counts[1] = image->row_frequencies, counts[2] = image->column_frequencies;
    }
    for (int64_t i = 0; i < shape->rope_half; i++) {
        const int64_t own = position + (i / 3 < counts[i % 3] ? offsets[i % 3] : 0);
        angles[i] = job->pass->cosine[own * shape->rope_all + shape->rope_first + i];
        angles[shape->rope_half + i] = job->pass->sine[own * shape->rope_all + shape->rope_first + i];
    }
}

/* Fill in `y` from the prepared queries (tasks.c). 0: there is no memory. */
int coeld_attend_queries(Attention *job);

/* ---- pruned prompts: page_pruning.c -------------------------------------------------------- */

/* The rows whose attention is pruned, of a segment that begins at `row`. They are whole windows. */
RowRange coeld_pruned_rows(const Attention *job, const Segment *segment, int64_t row);

/* Whether this rank needs a row's queries to choose pages. Another holder of the shard may compute that row. */
int coeld_is_sampled(const Attention *job, int64_t shard, int64_t row);

/* Fill in `windows` if any row is pruned; it is to be freed. 0: there is no memory. */
int coeld_prune_pages(Attention *job);

/* ---- sparse attention: indexer.c ----------------------------------------------------------- */

/* Whether the token at `position` has more complete micro-blocks than the budget allows. */
static inline int selects(const Indexer *indexer, int64_t position)
{
    return indexer->budget > 0 && (position + 1) / MICRO_TOKENS > indexer->budget / MICRO_TOKENS;
}

/* How many tokens the token at `position` sees. */
static inline int64_t tokens_seen(const Indexer *indexer, int64_t position)
{
    return selects(indexer, position) ? indexer->budget + (position + 1) % MICRO_TOKENS : position + 1;
}

/* Write the index keys of the job's rows to the pages of each of its shards. */
void coeld_store_index(const Attention *job);

/* Fill in `selected` if any row selects; it is to be freed. 0: there is no memory. */
int coeld_select(Attention *job);

#endif
