/* The last exchange of a pass: each rank sends the leader a checksum, and its part of the logits. */
#include "step.h"

#include <math.h>
#include <string.h>

/* One of a row's largest logits. */
typedef struct {
    float logit;
    uint32_t token; /* counts from the first of the rank's part */
} __attribute__((packed, may_alias)) Candidate;

/* Of equal logits the sampler keeps those of the lowest tokens. */
static int is_worse(Candidate a, Candidate b) { return a.logit < b.logit || (a.logit == b.logit && a.token > b.token); }

/* Put `one` in place of heap[at], and restore the order below it: the worst candidate is first. */
static void sift_down(Candidate *heap, int64_t count, int64_t at, Candidate one)
{
    for (int64_t child; (child = 2 * at + 1) < count; at = child) {
        child += child + 1 < count && is_worse(heap[child + 1], heap[child]);
        if (!is_worse(heap[child], one))
            break;
        heap[at] = heap[child];
    }
    heap[at] = one;
}

/* The `count` largest of `width` logits, in no order. A NaN is always among them, so that the leader sees it. */
static void select_largest(const float *logits, int64_t width, int64_t count, Candidate *heap)
{
    for (int64_t token = count - 1; token >= 0; token--)
        sift_down(heap, count, token, (Candidate){logits[token], (uint32_t)token});
    for (int64_t token = count; token < width; token++)
        if (logits[token] > heap[0].logit)
            sift_down(heap, count, 0, (Candidate){logits[token], (uint32_t)token});
    int has_nan = 0;
    for (int64_t token = 0; token < width; token++)
        has_nan |= logits[token] != logits[token];
    if (has_nan)
        heap[0].logit = NAN;
}

/* Some rows of a pass's results. */
typedef struct {
    const PassResults *all;
    int64_t vocab, first, count;
} Chunk;

static int64_t width_of(const PassResults *results, int64_t rank) { return results->borders[rank + 1] - results->borders[rank]; }

/* How many candidates stand for a row of this rank; 0: the row travels whole. */
static int64_t candidates_of(const PassResults *results, int64_t rank)
{
    return 8 * results->top < width_of(results, rank) ? results->top : 0;
}

static int64_t row_bytes(const PassResults *results, int64_t rank)
{
    const int64_t candidates = candidates_of(results, rank);
    return candidates ? candidates * (int64_t)sizeof(Candidate) : width_of(results, rank) * (int64_t)sizeof(float);
}

static int64_t counts_bytes(const PassResults *results) { return results->count_values * (int64_t)sizeof *results->counts; }

static void send_chunk(Group *group, const Chunk *chunk)
{
    const PassResults *results = chunk->all;
    const int64_t width = width_of(results, group->me), candidates = candidates_of(results, group->me);
    char *const message = coeld_message(group);
    char *to = (char *)memcpy(message, &results->reports[group->me], sizeof(RankReport)) + sizeof(RankReport);
    to = (char *)memcpy(to, results->counts, (size_t)counts_bytes(results)) + counts_bytes(results);
    for (int64_t row = chunk->first; row < chunk->first + chunk->count; row++, to += row_bytes(results, group->me))
        if (candidates)
            select_largest(results->own + row * width, width, candidates, (Candidate *)to);
        else
            memcpy(to, results->own + row * width, (size_t)width * sizeof(float));
    coeld_send_to_leader(group, to - message);
}

/* 0: a token is not of this part. */
static int read_row(const char *from, int64_t width, int64_t candidates, float *logits)
{
    if (candidates == 0) {
        memcpy(logits, from, (size_t)width * sizeof *logits);
        return 1;
    }
    for (int64_t token = 0; token < width; token++)
        logits[token] = -INFINITY;
    for (const Candidate *one = (const Candidate *)from; candidates-- > 0; one++) {
        if (one->token >= width)
            return 0;
        logits[one->token] = one->logit;
    }
    return 1;
}

static int read_chunk(void *data, int64_t rank, int64_t first, int64_t count, const char *from, int64_t bytes)
{
    const Chunk *chunk = data;
    const PassResults *results = chunk->all;
    (void)first, (void)count;
    if (bytes != (int64_t)sizeof(RankReport) + counts_bytes(results) + chunk->count * row_bytes(results, rank))
        return 0;
    memcpy(&results->reports[rank], from, sizeof(RankReport));
    from += sizeof(RankReport);
    for (int64_t i = 0; chunk->first == 0 && i < results->count_values; i++) { /* each chunk repeats them */
        uint32_t theirs;
        memcpy(&theirs, from + i * (int64_t)sizeof theirs, sizeof theirs);
        results->counts[i] += theirs;
    }
    from += counts_bytes(results);
    for (int64_t row = chunk->first; row < chunk->first + chunk->count; row++, from += row_bytes(results, rank)) {
        float *logits = results->logits + row * chunk->vocab + results->borders[rank];
        if (!read_row(from, width_of(results, rank), candidates_of(results, rank), logits))
            return 0;
    }
    return 1;
}

void coeld_gather_results(Group *group, const PassResults *results)
{
    int64_t widest = 1;
    for (int64_t rank = 1; rank < group->count; rank++)
        widest = row_bytes(results, rank) > widest ? row_bytes(results, rank) : widest;
    const int64_t rows_max = (group->room - MESSAGE_SPARE_BYTES - counts_bytes(results)) / widest, own = width_of(results, 0);
    Chunk chunk = {results, results->borders[group->count]};
    for (int64_t row = 0; group->me == 0 && row < results->rows; row++)
        memcpy(results->logits + row * chunk.vocab, results->own + row * own, (size_t)own * sizeof(float));
    do {
        chunk.count = results->rows - chunk.first < rows_max ? results->rows - chunk.first : rows_max;
        if (group->me == 0)
            coeld_take_from_ranks(group, read_chunk, &chunk);
        else
            send_chunk(group, &chunk);
    } while ((chunk.first += chunk.count) < results->rows && !group->fault);
}
