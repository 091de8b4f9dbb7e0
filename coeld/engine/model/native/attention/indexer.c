/* The indexer of sparse attention (Qwen4): it selects the micro-blocks of four tokens that each token attends to.
 *
 * A micro-block's key is the mean of its tokens' raw keys, normed, and rotated to its first token's position. Its score
 * is the sum of relu(q . k) over the index heads. A token sees its best complete micro-blocks, as many as the budget
 * allows, and the incomplete one. Of equal scores, the earlier micro-block wins.
 *
 * Every shard caches the index keys, so that shards can move between ranks one by one. A rank selects once for all of
 * its shards. A key for every token adds 25 % to the KV cache, but lets a sequence resume anywhere. */
#include "attention.h"

enum {
    SCORED_TOKENS = 16, /* tokens whose scores are in memory at a time */
    SCORED_PAGES = 8    /* of a task */
};

/* ---- keys -------------------------------------------------------------------------------- */

static int64_t pages_of(const Segment *segment)
{
    return (segment->position + segment->count - 1) / PAGE_TOKENS - segment->position / PAGE_TOKENS + 1;
}

static char *index_of(const Attention *job, const Page *page, int64_t shard)
{
    return block_of(job, page, shard, job->shape->kv_heads);
}

/* Normalize an index query or key, and rotate it to the sequence's token `at`. */
static void norm_and_rotate(const Attention *job, const Segment *segment, int64_t at, const float *norm, float *x)
{
    const AttentionShape *shape = job->shape;
    float angles[2 * shape->rope_half];
    rope_angles(job, segment, at, angles);
    job->team->with->norm(x, shape->indexer.dim, norm, shape->epsilon);
    job->team->with->rotate(x, angles, angles + shape->rope_half, shape->rope_half);
}

/* Turn the raw key of a micro-block's last token `at` into the pooled one. The other raw keys always come from the
 * cache, so that they are rounded alike wherever a batch begins. */
static void pool(const Attention *job, const Segment *segment, int64_t at, float *key)
{
    const Indexer *indexer = &job->shape->indexer;
    const int64_t bits = job->pass->page.bits, dim = indexer->dim, first = at + 1 - MICRO_TOKENS;
    char *index = index_of(job, &segment->pages[at / PAGE_TOKENS], 0);
    for (int64_t token = first; token < at; token++)
        job->team->with->add_cached(index_entry(index, bits, dim, token % PAGE_TOKENS), bits, dim, key);
    for (int64_t i = 0; i < dim; i++)
        key[i] /= MICRO_TOKENS;
    norm_and_rotate(job, segment, first, indexer->k_norm, key);
}

/* The tokens of one segment in one page. */
static void store_page(void *data, size_t task)
{
    const Attention *job = data;
    const Indexer *indexer = &job->shape->indexer;
    const Segment *segment = job->segments;
    int64_t page = (int64_t)task, row = 0;
    for (; page >= pages_of(segment); segment++)
        page -= pages_of(segment), row += segment->count;
    page += segment->position / PAGE_TOKENS;
    const int64_t first = page * PAGE_TOKENS > segment->position ? page * PAGE_TOKENS : segment->position;
    const int64_t count = fewer((page + 1) * PAGE_TOKENS, segment->position + segment->count) - first;
    const int64_t bits = job->pass->page.bits, dim = indexer->dim;
    const Rows x = rows_from(&job->x, row + first - segment->position);
    float keys[count][dim];
    rows_times(job->team->with, &x, count, NULL, indexer->k, 0, dim, *keys, dim);
    for (int64_t at = first; at < first + count; at++) {
        if (at % MICRO_TOKENS == MICRO_TOKENS - 1)
            pool(job, segment, at, keys[at - first]);
        for (int64_t shard = 0; shard < job->count; shard++) {
            const CacheEntry entry = index_entry(index_of(job, &segment->pages[page], shard), bits, dim, at % PAGE_TOKENS);
            job->team->with->store_cached(entry, bits, dim, keys[at - first]);
        }
    }
}

void coeld_store_index(const Attention *job)
{
    int64_t pages = 0;
    for (int64_t i = 0; i < job->segment_count; i++)
        pages += pages_of(&job->segments[i]);
    job->team->share(job->team, store_page, (size_t)pages, (void *)job);
}

/* ---- selecting --------------------------------------------------------------------------- */

typedef struct {
    const Attention *job;
    float *q;      /* (rows, heads, dim) */
    float *scores; /* (SCORED_TOKENS, queries.stride) */
    /* The tokens that are being scored: */
    const Segment *segment;
    int64_t row, position, pages;
    IndexQueries queries;
} Selection;

/* One head's queries of up to AT_ONCE rows. */
static void project_queries(void *data, size_t task)
{
    const Selection *selection = data;
    const Attention *job = selection->job;
    const Indexer *indexer = &job->shape->indexer;
    const int64_t dim = indexer->dim, width = indexer->heads * dim, column = (int64_t)task % indexer->heads * dim;
    const int64_t first = (int64_t)task / indexer->heads * AT_ONCE, count = fewer(job->rows - first, AT_ONCE);
    const Rows x = rows_from(&job->x, first);
    float *q = selection->q + first * width + column;
    rows_times(job->team->with, &x, count, NULL, indexer->q, column, dim, q, width);
    for (int64_t row = first; row < first + count; row++, q += width) {
        int64_t at;
        const Segment *segment = segment_of(job, row, &at);
        norm_and_rotate(job, segment, at, indexer->q_norm, q);
        job->team->with->scale_query(q, dim, 1, job->pass->page.bits, q);
    }
}

static void score_pages(void *data, size_t task)
{
    const Selection *selection = data;
    const Attention *job = selection->job;
    const Page *pages = selection->segment->pages;
    const int64_t first = (int64_t)task * SCORED_PAGES, stop = fewer(first + SCORED_PAGES, selection->pages);
    for (int64_t page = first; page < stop; page++) {
        const char *next = page + 1 < stop ? index_of(job, &pages[page + 1], 0) : NULL;
        float *scores = selection->scores + page * PAGE_MICROS;
        job->team->with->score_index(&selection->queries, index_of(job, &pages[page], 0), next, scores);
    }
}

/* The bits of a score. No score is negative, so these have the same order. */
typedef int32_t ScoreBits __attribute__((may_alias));

static int32_t count_from(const ScoreBits *scores, int64_t n, int32_t least)
{
    int32_t count = 0;
    for (int64_t i = 0; i < n; i++)
        count += scores[i] >= least;
    return count;
}

/* List the k best of n scores by ascending index. The threshold is found bit by bit, in passes that vectorize. */
static void top_k(const ScoreBits *scores, int64_t n, int64_t k, int32_t *best)
{
    int32_t threshold = 0, reaching = (int32_t)n, exceeding = 0;
    for (int32_t bit = 1 << 30; bit > 0 && reaching > k; bit >>= 1) {
        const int32_t count = count_from(scores, n, threshold | bit);
        if (count >= k)
            threshold |= bit, reaching = count;
        else
            exceeding = count;
    }
    int64_t ties = k - exceeding; /* so many scores that equal the threshold still fit */
    for (int64_t i = 0, found = 0; found < k; i++) {
        const int tied = scores[i] == threshold;
        best[found] = (int32_t)i;
        found += (scores[i] > threshold) | (tied & (ties > 0));
        ties -= tied;
    }
}

static void select_for_token(void *data, size_t task)
{
    const Selection *selection = data;
    const int64_t token = (int64_t)task, k = selection->job->shape->indexer.budget / MICRO_TOKENS;
    const ScoreBits *scores = (const ScoreBits *)selection->scores + token * selection->queries.stride;
    const int64_t complete = (selection->position + token + 1) / MICRO_TOKENS;
    top_k(scores, complete, k, selection->job->selected + (selection->row + token) * k);
}

/* `row` is the segment's first in the batch. */
static void select_for_segment(Selection *selection, const Segment *segment, int64_t row)
{
    const Attention *job = selection->job;
    const Indexer *indexer = &job->shape->indexer;
    const int64_t first = indexer->budget + MICRO_TOKENS - 1, stop = segment->position + segment->count;
    selection->segment = segment;
    for (int64_t at = first > segment->position ? first : segment->position; at < stop; at += SCORED_TOKENS) {
        const int64_t count = fewer(stop - at, SCORED_TOKENS);
        selection->position = at, selection->row = row + at - segment->position;
        selection->pages = tasks_of((at + count) / MICRO_TOKENS, PAGE_MICROS);
        selection->queries = (IndexQueries){job->pass->page.bits, indexer->dim, indexer->heads, count,
                                            selection->q + selection->row * indexer->heads * indexer->dim,
                                            selection->pages * PAGE_MICROS};
        job->team->share(job->team, score_pages, (size_t)tasks_of(selection->pages, SCORED_PAGES), selection);
        job->team->share(job->team, select_for_token, (size_t)count, selection);
    }
}

int coeld_select(Attention *job)
{
    const Indexer *indexer = &job->shape->indexer;
    int64_t longest = 0;
    for (const Segment *segment = job->segments; segment < job->segments + job->segment_count; segment++)
        if (segment->position + segment->count > longest)
            longest = segment->position + segment->count;
    if (!selects(indexer, longest - 1))
        return 1;
    const int64_t queries = job->rows * indexer->heads * indexer->dim;
    const int64_t scores = fewer(job->rows, SCORED_TOKENS) * tasks_of(longest, PAGE_TOKENS) * PAGE_MICROS;
    job->selected = scratch_new((size_t)(job->rows * indexer->budget / MICRO_TOKENS) * sizeof *job->selected);
    float *room = job->selected ? scratch_new((size_t)(queries + scores) * sizeof *room) : NULL;
    if (room == NULL)
        return 0;
    Selection selection = {job, room, room + queries};
    job->team->share(job->team, project_queries, (size_t)(indexer->heads * tasks_of(job->rows, AT_ONCE)), &selection);
    for (int64_t i = 0, row = 0; i < job->segment_count; row += job->segments[i++].count)
        select_for_segment(&selection, &job->segments[i], row);
    scratch_free(room);
    return 1;
}
