/* Prunes the attention of a long prompt. In each window, a few sampled tokens score all keys. A query head then reads
 * only the pages on which these tokens put enough weight.
 *
 * Each head and window is decided from its own queries and keys, so results depend on neither the batch nor the rank. */
#include "attention.h"

enum {
    SAMPLES = 8,
    SAMPLE_STRIDE = WINDOW_TOKENS / SAMPLES,
    RECENT_PAGES = 2 * WINDOW_TOKENS / PAGE_TOKENS /* a window always reads itself, the one before, and the first page */
};

RowRange coeld_pruned_rows(const Attention *job, const Segment *segment, int64_t row)
{
    const int64_t first = tasks_of(more(segment->position, segment->pruned_start), WINDOW_TOKENS) * WINDOW_TOKENS;
    const int64_t stop = fewer(segment->position + segment->count, segment->pruned_stop) / WINDOW_TOKENS * WINDOW_TOKENS;
    const int is_full = job->shape->window == 0 && job->shape->indexer.budget == 0;
    if (segment->page_percent == 0 || first >= stop || !is_full || job->outputs_only)
        return (RowRange){row, row};
    return (RowRange){row + first - segment->position, row + stop - segment->position};
}

int coeld_is_sampled(const Attention *job, int64_t shard, int64_t row)
{
    int64_t at;
    const Segment *segment = segment_of(job, row, &at);
    if (at % SAMPLE_STRIDE != SAMPLE_STRIDE / 2 || !has_row(coeld_pruned_rows(job, segment, row - at + segment->position), row))
        return 0;
    const RowRange own = common_rows(query_rows(job, shard), window_rows(row - at % WINDOW_TOKENS));
    return own.first < own.stop;
}

/* weights (partitions, SAMPLES) */
static void weigh_samples(const Attention *job, const PrunedWindow *window, int64_t partitions, PageWeights *weights)
{
    const int64_t dim = job->shape->dim, kv_head = window->head / group_size(job);
    const Page *pages = window->segment->pages;
    _Alignas(ALIGNED) float q[SAMPLES * dim];
    for (int64_t i = 0; i < SAMPLES; i++) {
        const int64_t row = window->shard * job->rows + window->row + i * SAMPLE_STRIDE + SAMPLE_STRIDE / 2;
        memcpy(q + i * dim, job->qkv + row * job->width + window->head * query_stride(job->shape), (size_t)dim * sizeof *q);
    }
    for (int64_t index = 0; index < partitions; index++, pages += PARTITION_PAGES) {
        Partition part = {job->pass->page.bits, dim, SAMPLES, q};
        for (int64_t i = 0; i < SAMPLES; i++)
            part.stop[i] = within_partition(window->position + i * SAMPLE_STRIDE + SAMPLE_STRIDE / 2 + 1 - index * PARTITION);
        for (int64_t i = 0; i * PAGE_TOKENS < part.stop[SAMPLES - 1]; i++)
            part.blocks[i] = block_of(job, &pages[i], window->shard, kv_head);
        if (index + 1 < partitions)
            part.next = block_of(job, &pages[PARTITION_PAGES], window->shard, kv_head);
        job->team->with->weigh_pages(&part, weights + index * SAMPLES);
    }
}

/* Add each page's share of one sample's attention to `shares`. Its weights are SAMPLES apart. */
static void add_shares(const Processor *with, const PageWeights *weights, int64_t partitions, float *shares)
{
    float top = NO_SCORE, total = 0, factors[partitions];
    for (int64_t i = 0; i < partitions; i++)
        top = fmaxf(top, weights[i * SAMPLES].top);
    for (int64_t i = 0; i < partitions; i++)
        factors[i] = (weights[i * SAMPLES].top - top) / LOG2_E;
    with->exponentials(factors, partitions);
    float own[partitions * PARTITION_PAGES];
    for (int64_t page = 0; page < partitions * PARTITION_PAGES; page++) {
        const int64_t i = page / PARTITION_PAGES;
        total += own[page] = factors[i] * weights[i * SAMPLES].pages[page % PARTITION_PAGES];
    }
    for (int64_t page = 0; page < partitions * PARTITION_PAGES; page++)
        shares[page] += own[page] / total;
}

static int64_t visible_pages(const PrunedWindow *window) { return (window->position + WINDOW_TOKENS) / PAGE_TOKENS; }

static void choose_pages(void *data, size_t task)
{
    const Attention *job = data;
    PrunedWindow *window = &job->windows[task];
    const int64_t pages = visible_pages(window), partitions = tasks_of(pages, PARTITION_PAGES);
    PageWeights weights[partitions * SAMPLES];
    float shares[partitions * PARTITION_PAGES];
    memset(shares, 0, sizeof shares);
    weigh_samples(job, window, partitions, weights);
    for (int64_t i = 0; i < SAMPLES; i++)
        add_shares(job->team->with, weights + i, partitions, shares);
    const float threshold = (float)(SAMPLES * window->segment->page_percent) / (float)(100 * pages);
    for (int64_t page = 0; page < pages; page++)
        if (page > 0 && page < pages - RECENT_PAGES && shares[page] < threshold)
            window->skipped++;
        else
            window->pages[page - window->skipped] = (int32_t)page;
    if (job->pass->row_counts != NULL && has_row(query_rows(job, window->shard), window->row)) {
        uint32_t *counts = job->pass->row_counts + (window->segment - job->segments) * ROW_COUNTS;
        __atomic_add_fetch(&counts[COUNT_PAGES], pages, __ATOMIC_RELAXED);
        __atomic_add_fetch(&counts[COUNT_SKIPPED_PAGES], window->skipped, __ATOMIC_RELAXED);
    }
}

/* Count the windows of which this rank computes any row, and write them if the job has room for them. Returns how many
 * pages they may list. */
static int64_t list_windows(Attention *job, int32_t *lists)
{
    int64_t listed = 0, first_row = 0;
    job->window_count = 0;
    for (const Segment *segment = job->segments; segment < job->segments + job->segment_count; first_row += segment++->count) {
        const RowRange pruned = coeld_pruned_rows(job, segment, first_row);
        for (int64_t head = 0; pruned.first < pruned.stop && head < job->count * job->shape->heads; head++)
            for (int64_t row = pruned.first; row < pruned.stop; row += WINDOW_TOKENS) {
                PrunedWindow window = {segment, row, segment->position + row - first_row, head / job->shape->heads, head % job->shape->heads};
                const RowRange own = common_rows(query_rows(job, window.shard), window_rows(row));
                if (own.first >= own.stop)
                    continue;
                if (lists != NULL)
                    window.pages = lists + listed, job->windows[job->window_count] = window;
                job->window_count++, listed += visible_pages(&window);
            }
    }
    return listed;
}

int coeld_prune_pages(Attention *job)
{
    const int64_t listed = list_windows(job, NULL);
    if (listed == 0)
        return 1;
    job->windows = scratch_new((size_t)job->window_count * sizeof *job->windows + (size_t)listed * sizeof(int32_t));
    if (job->windows == NULL)
        return 0;
    list_windows(job, (int32_t *)(job->windows + job->window_count));
    job->team->share(job->team, choose_pages, (size_t)job->window_count, job);
    return 1;
}
