/* What attention.c and indexer.c share: the attention of a layer in progress, and the positions of its tokens. */
#ifndef COELD_ATTENTION_H
#define COELD_ATTENTION_H

#include "pages.h"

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
    float *qkv, *y;         /* (count, rows, width) and (count, rows, q_width) */
    struct Task *tasks;
    const float *input; /* `x` before rounding */
    Term on_gpu;        /* the output projection, if the GPU has computed it */
    int32_t *selected;  /* (rows, budget / MICRO_TOKENS): the micro-blocks of the rows that select, ascending */
    int outputs_only;   /* see Stream */
} Attention;

/* A shard's index keys follow its last head. */
static inline char *block_of(const Attention *job, const Page *page, int64_t shard, int64_t head)
{
    const AttentionShape *shape = job->shape;
    const int64_t region = shape->window > 0 ? job->pass->page.states : job->pass->page.blocks;
    return shard_in(&shape->place, page, region, job->which[shard]) + head * block_bytes(job->pass->page.bits, shape->dim);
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

static inline int64_t image_stop(const ImageSpan *image) { return image->start + image->rows * image->columns; }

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
