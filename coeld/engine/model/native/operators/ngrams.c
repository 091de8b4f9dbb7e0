/* What the n-gram table adds to the residual streams: see Ngrams in coeld/store/qwen4.py.
 *
 * The convolution reads earlier tokens' gated values. These follow from a token's rows of the table and one gate for
 * each stream, which is a thirteenth of the bytes. Pages of the KV cache keep just that, like keys and values, so the
 * prefix cache, drafts and failover need no checkpoints of it. Every rank of a group has it for all tokens. */
#include "pages.h"
#include "streams.h"

/* A token of a segment: one of this rank's rows, or one before these that the convolution reaches. */
typedef struct {
    const Page *page;
    int64_t position;
    int64_t row; /* in the batch; -1: only an earlier token */
} Token;

typedef struct {
    const Processor *with;
    const NgramLayer *layer;
    const Stream *streams;
    float epsilon;
    int64_t hidden;
    Place place;
    RowShares shares;
    float *gates;  /* (rows of the batch, count) */
    float *keys;   /* (AT_ONCE, count, hidden) of the rows from `first` on */
    int64_t first; /* row of the batch */
    Token *tokens;
    float *values; /* (tokens, hidden) */
    float *scales; /* (tokens, count): a gate times what the norm of its gated value multiplies by */
} Job;

/* A page has the gates (PAGE_TOKENS, count), then the table's rows, rounded as the matrices want them. */
static float *gates_in(const Job *job, const Page *page, int64_t position)
{
    return (float *)shard_in(&job->place, page, job->streams->pass->page.blocks, 0) + position % PAGE_TOKENS * job->layer->count;
}

static Rows row_in(const Job *job, const Page *page, int64_t position)
{
    char *memory = (char *)(gates_in(job, page, 0) + PAGE_TOKENS * job->layer->count);
    const Rows rows = rows_at(memory, &job->layer->value, job->layer->width, PAGE_TOKENS);
    return rows_from(&rows, position % PAGE_TOKENS);
}

static void gate_stream(void *data, size_t task)
{
    const Job *job = data;
    const NgramLayer *layer = job->layer;
    const int64_t n = job->hidden, at = job->first * layer->count + (int64_t)task, channel = at % layer->count * n;
    float query[n], *key = job->keys + (int64_t)task * n;
    job->with->norm(key, n, layer->key_norm + channel, job->epsilon);
    job->with->norm(memcpy(query, job->streams->x + at * n, sizeof query), n, layer->query_norm + channel, job->epsilon);
    const float score = job->with->dot(key, query, n) / sqrtf((float)n);
    job->gates[at] = score == 0 ? 0 : copysignf(sqrtf(fmaxf(fabsf(score), 1e-6f)), score);
    sigmoids(job->with, &job->gates[at], 1);
}

/* The gates of all rows, each computed by the rank that has its streams. 0: no memory. */
static int find_gates(const Team *team, Job *job)
{
    const NgramLayer *layer = job->layer;
    const int64_t width = job->streams->hidden, stop = job->shares.stop;
    job->keys = scratch_new((size_t)(fewer(job->streams->rows, AT_ONCE) * width) * sizeof(float));
    int done = job->keys != NULL;
    for (job->first = job->shares.first; done && job->first < stop; job->first += AT_ONCE) {
        const int64_t rows = fewer(stop - job->first, AT_ONCE);
        const float *table = job->streams->pass->ngrams + job->first * layer->width;
        if ((done = coeld_linear(team, &layer->key, width, layer->width, table, rows, job->keys)))
            team->share(team, gate_stream, (size_t)(rows * layer->count), job);
    }
    scratch_free(job->keys);
    return done && coeld_gather_floats(&job->shares, job->gates, layer->count, layer->count);
}

static void cache_segment(const Job *job, const Segment *segment, int64_t row)
{
    const NgramLayer *layer = job->layer;
    for (int64_t at = segment->position; at < segment->position + segment->count; at++, row++) {
        const Page *page = &segment->pages[at / PAGE_TOKENS];
        const Rows rounded = row_in(job, page, at);
        rows_put(job->with, &rounded, &layer->value, 0, 0, job->streams->pass->ngrams + row * layer->width, layer->width);
        memcpy(gates_in(job, page, at), job->gates + row * layer->count, (size_t)layer->count * sizeof(float));
    }
    mark_filled(&job->place, segment, 0);
}

/* List this rank's rows, those of each segment after the earlier tokens that they need. Returns how many that is. */
static int64_t list_tokens(const Job *job)
{
    const Pass *pass = job->streams->pass;
    const int64_t reach = (job->layer->taps - 1) * job->layer->dilation;
    int64_t count = 0, row = 0;
    for (const Segment *segment = pass->segments; segment < pass->segments + pass->segment_count; row += segment++->count) {
        const int64_t first = row > job->shares.first ? row : job->shares.first, shift = segment->position - row;
        const int64_t stop = fewer(row + segment->count, job->shares.stop);
        for (int64_t at = first - fewer(reach, first + shift); first < stop && at < stop; at++)
            job->tokens[count++] = (Token){&segment->pages[(at + shift) / PAGE_TOKENS], at + shift, at < first ? -1 : at};
    }
    return count;
}

typedef struct {
    const Job *job;
    Rows rounded;
    int64_t count, tile;
} Values;

static void value_tile(void *data, size_t task)
{
    const Values *values = data;
    const Job *job = values->job;
    const int64_t first = (int64_t)task * values->tile, n = fewer(job->hidden - first, values->tile);
    rows_times(job->with, &values->rounded, values->count, NULL, &job->layer->value, first, n, job->values + first, job->hidden);
}

/* Fill in `values` and `scales` from the pages. 0: no memory. */
static int find_values(const Team *team, const Job *job, int64_t count)
{
    const NgramLayer *layer = job->layer;
    Rows rounded;
    if (!rows_new(&rounded, &layer->value, layer->width, count))
        return 0;
    for (int64_t i = 0; i < count; i++)
        rows_copy(rows_from(&rounded, i), row_in(job, job->tokens[i].page, job->tokens[i].position), 1);
    const int64_t tile = tile_for(team, count, job->hidden);
    team->share(team, value_tile, (size_t)tasks_of(job->hidden, tile), &(Values){job, rounded, count, tile});
    rows_free(&rounded);
    for (int64_t i = 0; i < count; i++) {
        const float *value = job->values + i * job->hidden, *gates = gates_in(job, job->tokens[i].page, job->tokens[i].position);
        const float square = job->with->dot(value, value, job->hidden) / (float)job->hidden;
        for (int64_t j = 0; j < layer->count; j++)
            job->scales[i * layer->count + j] = gates[j] / sqrtf(gates[j] * gates[j] * square + job->epsilon);
    }
    return 1;
}

/* One stream of one token. The last tap is the token's own. */
static void add_to_stream(void *data, size_t task)
{
    const Job *job = data;
    const NgramLayer *layer = job->layer;
    const int64_t n = job->hidden, token = (int64_t)task / layer->count, stream = (int64_t)task % layer->count;
    if (job->tokens[token].row < 0)
        return;
    float mixed[n], gate[n];
    memset(mixed, 0, sizeof mixed);
    for (int64_t back = fewer(layer->taps - 1, job->tokens[token].position / layer->dilation); back >= 0; back--) {
        const int64_t earlier = token - back * layer->dilation;
        const float *taps = layer->tap_weights + ((layer->taps - 1 - back) * layer->count + stream) * n;
        const float *value = job->values + earlier * n, scale = job->scales[earlier * layer->count + stream];
        for (int64_t i = 0; i < n; i++)
            mixed[i] += value[i] * scale * taps[i];
    }
    for (int64_t i = 0; i < n; i++)
        gate[i] = mixed[i] *= layer->conv_norm[stream * n + i];
    sigmoids(job->with, gate, n);
    const int64_t at = job->tokens[token].row * layer->count + stream;
    const float *restrict x = job->streams->x + at * n, *restrict value = job->values + token * n, own = job->gates[at];
    float *restrict y = job->streams->y + at * n;
    for (int64_t i = 0; i < n; i++)
        y[i] = x[i] + (own * value[i] + mixed[i] * gate[i]);
}

static int add_all(const Team *team, Job *job)
{
    const Stream *streams = job->streams;
    const Pass *pass = streams->pass;
    if (pass->group != NULL && pass->group->fault) { /* the gates are garbage, and must not be cached */
        memset(streams->y, 0, (size_t)(streams->rows * streams->hidden) * sizeof(float));
        return 1;
    }
    for (int64_t i = 0, row = 0; i < pass->segment_count; row += pass->segments[i++].count)
        cache_segment(job, &pass->segments[i], row);
    const int64_t count = list_tokens(job);
    if (count == 0)
        return 1;
    if (!find_values(team, job, count))
        return 0;
    team->share(team, add_to_stream, (size_t)(count * job->layer->count), job);
    return 1;
}

int coeld_add_ngrams(const Team *team, const NgramLayer *layer, float epsilon, const Stream *streams)
{
    Job job = {team->with, layer, streams, epsilon, streams->hidden / layer->count, {layer->layer, 1, layer->slots},
               coeld_share_rows(streams->pass, streams->rows)};
    const int64_t earlier = streams->pass->segment_count * (layer->taps - 1) * layer->dilation;
    const int64_t tokens = job.shares.stop - job.shares.first + earlier;
    const int64_t floats = tokens * (job.hidden + layer->count) + streams->rows * layer->count;
    if ((job.tokens = scratch_new((size_t)tokens * sizeof(Token) + (size_t)floats * sizeof(float))) == NULL)
        return 0;
    job.values = (float *)(job.tokens + tokens), job.scales = job.values + tokens * job.hidden;
    job.gates = job.scales + tokens * layer->count;
    const int done = find_gates(team, &job) && add_all(team, &job);
    scratch_free(job.tokens);
    return done;
}
