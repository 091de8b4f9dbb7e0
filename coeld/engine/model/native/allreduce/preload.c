/* What each kind of block reads first, and the loop that loads it: see preload.h. */
#include "preload.h"
#include "../attention/attention.h"
#include "../operators/gpu.h"

enum {
    CACHE_LINE_BYTES = 64,
    PREFETCH_BYTES = 2048, /* ahead of the loads, across the page ends at which hardware stops */
    WORKER_STEP_BYTES = 4 << 10,
    CALLER_STEP_BYTES = 16 << 10 /* larger, since asking whether it still waits is a system call */
};

/* ---- matrices ---------------------------------------------------------------------------- */

static void visit(Walk *walk, const void *from, int64_t bytes)
{
    walk->ended = walk->ended || (bytes > 0 && !walk->visit(walk->data, from, bytes));
}

/* The thread's part of `count` items that are shared out in tasks of `size`. */
static RowRange own_part(const Walk *walk, int64_t count, int64_t size)
{
    const int64_t tasks = tasks_of(count, size);
    const int64_t first = tasks_of(tasks * walk->thread, walk->threads) * size;
    const int64_t stop = tasks_of(tasks * (walk->thread + 1), walk->threads) * size;
    return (RowRange){fewer(first, count), fewer(stop, count)};
}

/* Those of `own` that lie within the `count` items from `first` on, counted from there. */
static RowRange within(RowRange own, int64_t first, int64_t count)
{
    return (RowRange){more(own.first - first, 0), fewer(own.stop - first, count)};
}

/* The rows of one tile, at most. Offloaded experts and those of ONNX Runtime have no weights. */
static void visit_tile(Walk *walk, const Matrix *m, int64_t k, int64_t first, int64_t count)
{
    if (m->w == NULL)
        return;
    if (m->format != NULL) {
        const Record record = record_of(m->format->geometry);
        const int64_t tile_bytes = k / RUN / record.runs * record.bytes;
        visit(walk, m->w + first / TILE_ROWS * tile_bytes, tile_bytes);
        return;
    }
    const int64_t row_bytes = k * (m->bits == 32 && m->block == 16 ? 16 : m->bits) / 8;
    if (m->bits != 32)
        visit(walk, m->scale + first * (k / m->block), count * (k / m->block) * sizeof(float));
    visit(walk, m->w + first * row_bytes, count * row_bytes);
}

/* The same rows of `count` matrices, tile by tile. */
static void visit_rows(Walk *walk, const Matrix *matrices, int64_t count, int64_t k, RowRange rows)
{
    for (int64_t at = rows.first, n; at < rows.stop && !walk->ended; at += n) {
        n = fewer(rows.stop - at, TILE_ROWS - at % TILE_ROWS);
        for (int64_t i = 0; i < count; i++)
            visit_tile(walk, &matrices[i], k, at, n);
    }
}

/* The thread's part of a matrix (n, k). */
static void visit_matrix(Walk *walk, const Matrix *m, int64_t n, int64_t k)
{
    visit_rows(walk, m, 1, k, own_part(walk, n, TILE_ROWS));
}

/* The thread's part of several matrices, whose rows are shared out as if they were one. */
static void visit_joined(Walk *walk, const MatrixRows *list, int64_t count)
{
    int64_t all = 0;
    for (int64_t i = 0; i < count; i++)
        all += list[i].n;
    const RowRange own = own_part(walk, all, TILE_ROWS);
    for (int64_t i = 0, first = 0; i < count; first += list[i++].n)
        visit_rows(walk, &list[i].matrix, 1, list[i].k, within(own, first, list[i].n));
}

/* ---- a block's input --------------------------------------------------------------------- */

void coeld_walk_norm(Walk *walk, const float *weight)
{
    if (walk->thread == 0)
        visit(walk, weight, walk->hidden * sizeof(float));
}

void coeld_walk_gates(Walk *walk, const StreamGates *gates)
{
    const int64_t hidden = walk->hidden;
    const RowRange own = own_part(walk, hidden, TILE_ROWS);
    visit_matrix(walk, &gates->down, gates->rank, gates->count * hidden);
    for (int64_t first = 0; first < gates->count * hidden; first += hidden)
        visit_rows(walk, &gates->up, 1, gates->rank,
                   (RowRange){first + own.first, first + own.stop});
}

/* ---- mixers ------------------------------------------------------------------------------ */

/* The shards of which this rank computes any outputs, and their number. */
static int64_t computed_shards(const Walk *walk, const Place *place, const Part *shards,
                               int64_t *which)
{
    int64_t count = 0;
    for (int64_t shard = 0; shard < place->shards; shard++) {
        if (!(shards[shard].holders >> walk->pass->group->me & 1))
            continue;
        const RowRange rows = own_rows(walk->pass, &shards[shard], walk->rows);
        if (rows.first < rows.stop)
            which[count++] = shard;
    }
    return count;
}

static void visit_projections(Walk *walk, const Attention *job)
{
    const AttentionShape *shape = job->shape;
    const int64_t q = shape->heads * query_stride(shape), kv = shape->kv_heads * shape->dim;
    const int64_t others = kv_matrices(shape);
    MatrixRows list[3 * SHARDS_MAX];
    int64_t count = 0;
    for (int64_t i = 0; i < job->count; i++) {
        const Matrix *first = job->shards[job->which[i]].first;
        const int fused = first->format == NULL;
        list[count++] = (MatrixRows){first[0], 0, fused ? q + others * kv : q, walk->hidden};
        for (int64_t j = 1; !fused && j <= others; j++)
            list[count++] = (MatrixRows){first[j], 0, kv, walk->hidden};
    }
    visit_joined(walk, list, count);
}

/* The pages that a segment's first token sees, without one that is still empty. None if the indexer
 * has yet to select from them. */
static RowRange seen_pages(const AttentionShape *shape, const Segment *segment)
{
    if (selects(&shape->indexer, segment->position))
        return (RowRange){0, 0};
    const int64_t first = shape->window > 0 ? more(segment->position - shape->window + 1, 0) : 0;
    return (RowRange){first / PAGE_TOKENS, tasks_of(segment->position, PAGE_TOKENS)};
}

/* In whole partitions, as tasks.c shares them out. */
static RowRange partition_pages(RowRange pages)
{
    const int64_t first = pages.first / PARTITION_PAGES * PARTITION_PAGES;
    return (RowRange){first, tasks_of(pages.stop, PARTITION_PAGES) * PARTITION_PAGES};
}

static void visit_cache(Walk *walk, const Attention *job)
{
    const AttentionShape *shape = job->shape;
    const Segment *const begin = job->pass->segments, *const end = begin + job->pass->segment_count;
    const int64_t heads = job->count * shape->kv_heads;
    const int64_t bytes = block_bytes(job->pass->page.bits, shape->dim);
    int64_t all = 0, first = 0;
    for (const Segment *segment = begin; segment < end; segment++) {
        const RowRange shared = partition_pages(seen_pages(shape, segment));
        all += heads * (shared.stop - shared.first);
    }
    const RowRange own = own_part(walk, all, PARTITION_PAGES);
    for (const Segment *segment = begin; segment < end; segment++) {
        const RowRange seen = seen_pages(shape, segment), shared = partition_pages(seen);
        for (int64_t head = 0; head < heads; head++, first += shared.stop - shared.first) {
            const int64_t offset = shared.first - first;
            const RowRange pages =
                common_rows(seen, (RowRange){own.first + offset, own.stop + offset});
            for (int64_t at = pages.first; at < pages.stop && !walk->ended; at++)
                visit(walk,
                      block_of(job, &segment->pages[at], head / shape->kv_heads,
                               head % shape->kv_heads),
                      bytes);
        }
    }
}

void coeld_walk_attention(Walk *walk, const AttentionShape *shape, const Part *shards)
{
    Attention job = {.shape = shape, .pass = walk->pass, .shards = shards};
    job.count = computed_shards(walk, &shape->place, shards, job.which);
    if (job.count <= 0)
        return;
    visit_projections(walk, &job);
    if (shape->indexer.budget > 0 && walk->thread == 0)
        visit_rows(walk, shape->indexer.k, 1, walk->hidden, (RowRange){0, shape->indexer.dim});
    visit_cache(walk, &job);
    for (int64_t i = 0; i < job.count; i++)
        visit_matrix(walk, &shards[job.which[i]].last, walk->hidden, shape->heads * shape->dim);
}

/* Of a state only a delta net's matrices are loaded. The convolution's history is small. */
static void visit_states(Walk *walk, const Recurrent *mixer, const int64_t *which, int64_t count)
{
    const Pass *pass = walk->pass;
    const int64_t bytes = mixer->inner * mixer->dim * sizeof(float),
                  states = pass->segment_count * count;
    const RowRange own = own_part(walk, states * bytes, CACHE_LINE_BYTES);
    for (int64_t i = 0; i < states; i++) {
        const RowRange part = within(own, i * bytes, bytes);
        const char *state = shard_in(&mixer->place, pass->segments[i / count].live,
                                     pass->page.states, which[i % count]);
        visit(walk, state + part.first, part.stop - part.first);
    }
}

void coeld_walk_recurrent(Walk *walk, const Recurrent *mixer, const Part *shards)
{
    int64_t which[SHARDS_MAX];
    const int64_t count = computed_shards(walk, &mixer->place, shards, which);
    for (int i = 0; i < 2 && count > 0 && mixer->rates[i] != NULL && walk->thread == 0; i++)
        visit_rows(walk, mixer->rates[i], 1, walk->hidden, (RowRange){0, mixer->heads});
    MatrixRows list[2 * SHARDS_MAX];
    for (int64_t i = 0; i < count; i++) {
        list[2 * i] = (MatrixRows){shards[which[i]].first[0], 0, mixer->width, walk->hidden};
        list[2 * i + 1] =
            (MatrixRows){shards[which[i]].first[1], 0, mixer->gate_width, walk->hidden};
    }
    visit_joined(walk, list, 2 * count);
    visit_states(walk, mixer, which, count);
    for (int64_t i = 0; i < count; i++)
        visit_matrix(walk, &shards[which[i]].last, walk->hidden, mixer->inner);
}

/* ---- feed-forward blocks ----------------------------------------------------------------- */

static int64_t neurons_of(const ExpertShape *shape, int64_t part)
{
    return part < shape->count ? shape->width : shape->shared_width;
}

/* Tiled gate and up matrices are apart; other formats have their rows by turns. */
static void visit_neurons(Walk *walk, const Part *part, RowRange neurons)
{
    if (part->first->format != NULL)
        visit_rows(walk, part->first, 2, walk->hidden, neurons);
    else
        visit_rows(walk, part->first, 1, walk->hidden,
                   (RowRange){2 * neurons.first, 2 * neurons.stop});
}

void coeld_walk_experts(Walk *walk, const ExpertShape *shape, const Router *router,
                        const Part *parts)
{
    if (router->matrix != NULL) {
        visit_matrix(walk, router->matrix, router->experts, walk->hidden);
        return;
    }
    const Group *group = walk->pass->group;
    const int64_t count = shape->count + shape->shared;
    int32_t asking[count], ranks[count];
    memset(asking, 0, sizeof asking);
    for (int64_t e = router->chosen > 0 ? 0 : shape->count; e < count; e++)
        asking[e] = (int32_t)walk->rows;
    coeld_balance(group, parts, count, asking, ranks);
    int64_t all = 0;
    for (int64_t e = 0; e < count; e++)
        all += ranks[e] == group->me ? neurons_of(shape, e) : 0;
    const RowRange own = own_part(walk, all, TILE_ROWS);
    for (int64_t e = 0, first = 0; e < count; e++)
        if (ranks[e] == group->me) {
            visit_neurons(walk, &parts[e], within(own, first, neurons_of(shape, e)));
            first += neurons_of(shape, e);
        }
    for (int64_t e = 0; e < count; e++)
        if (ranks[e] == group->me)
            visit_matrix(walk, &parts[e].last, walk->hidden, neurons_of(shape, e));
}

/* ---- loading ----------------------------------------------------------------------------- */

typedef struct {
    IsIdle *is_idle;
    void *data;
    int64_t step_bytes;      /* between two calls of `is_idle` */
    int64_t unchecked_bytes; /* since the last one */
    int64_t left_bytes;
} Loader;

/* With loads, because a processor may drop prefetch instructions. The values are discarded, so it
 * does not matter that the next layer may be writing them. */
__attribute__((no_sanitize("thread"))) static int load(void *data, const void *from, int64_t bytes)
{
    Loader *loader = data;
    for (const char *at = from, *const end = at + bytes; at < end;) {
        const int64_t some = fewer(end - at, loader->step_bytes - loader->unchecked_bytes);
        for (int64_t i = 0; i < some; i += CACHE_LINE_BYTES) {
            __builtin_prefetch(at + i + PREFETCH_BYTES, 0, 2);
            (void)*(const volatile char *)(at + i);
        }
        at += some;
        loader->left_bytes -= some;
        loader->unchecked_bytes = (loader->unchecked_bytes + some) % loader->step_bytes;
        if (loader->left_bytes <= 0 ||
            (loader->unchecked_bytes == 0 && !loader->is_idle(loader->data)))
            return 0;
    }
    return 1;
}

static void load_part(IdleWork *work, int thread, IsIdle *is_idle, void *data)
{
    const Preload *preload = (const Preload *)work;
    const struct Node *next = preload->next;
    const int64_t threads = coeld_team(NULL).threads;
    const int64_t step_bytes = thread == 0 ? CALLER_STEP_BYTES : WORKER_STEP_BYTES;
    Loader loader = {is_idle, data, step_bytes, .left_bytes = preload->bytes / threads};
    Walk walk = {preload->pass, preload->rows, preload->hidden, thread, threads, load, &loader};
    if (next != NULL)
        preload->walk_node(&walk, next);
}

Preload coeld_new_preload(WalkNode *walk_node, const Pass *pass, int64_t rows, int64_t hidden,
                          int64_t bytes)
{
    return (Preload){{load_part}, walk_node, pass, rows, hidden, bytes};
}
