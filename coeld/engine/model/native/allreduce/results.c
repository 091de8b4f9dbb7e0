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

/* Select the logits that reach the floor. Returns their number, or 0 if they are more than `room`
 * or one is a NaN. */
static int64_t select_above_floor(const PassResults *results, const float *logits, int64_t width,
                                  int64_t room, Candidate *found)
{
    select_largest(logits, width, results->floor_place, found);
    const float last = found[0].logit, factor = results->floor_factor;
    const float least = (last > 0 ? last / factor : last * factor) - results->floor_offset;
    int64_t count = 0;
    for (int64_t token = 0; token < width; token++)
        if (logits[token] >= least) {
            if (count == room)
                return 0;
            found[count++] = (Candidate){logits[token], (uint32_t)token};
        }
    return count;
}

/* Some rows of a pass's results. */
typedef struct {
    const PassResults *all;
    int64_t vocab, first, count;
} Chunk;

static int64_t width_of(const PassResults *results, int64_t rank) { return results->borders[rank + 1] - results->borders[rank]; }

/* At most so many candidates stand for a row of this rank; 0: the row may travel whole. */
static int64_t candidates_max(const PassResults *results, int64_t rank)
{
    return 8 * results->top < width_of(results, rank) ? results->top : 0;
}

/* A row is the number of its candidates and then those, or 0 and then all its logits. */
static int64_t row_bytes(int64_t width, int64_t candidates)
{
    const int64_t values =
        candidates ? candidates * (int64_t)sizeof(Candidate) : width * (int64_t)sizeof(float);
    return (int64_t)sizeof(uint32_t) + values;
}

static int64_t counts_bytes(const PassResults *results)
{
    return results->count_values * (int64_t)sizeof *results->counts;
}

/* Returns the end of the row. */
static char *write_row(const PassResults *results, int64_t rank, int64_t row, char *to)
{
    const int64_t width = width_of(results, rank), most = candidates_max(results, rank),
                  room = most ? most : width / 8;
    const float *logits = results->own + row * width;
    Candidate *const values = (Candidate *)(to + sizeof(uint32_t));
    uint32_t count = 0;
    if (results->top && 0 < results->floor_place && results->floor_place < room)
        count = (uint32_t)select_above_floor(results, logits, width, room, values);
    if (count == 0 && most) {
        select_largest(logits, width, most, values);
        count = (uint32_t)most;
    }
    if (count == 0)
        memcpy(values, logits, (size_t)width * sizeof(float));
    memcpy(to, &count, sizeof count);
    return to + row_bytes(width, count);
}

static void send_chunk(Group *group, const Chunk *chunk)
{
    const PassResults *results = chunk->all;
    char *const message = coeld_message(group);
    char *to = (char *)memcpy(message, &results->reports[group->me], sizeof(RankReport)) + sizeof(RankReport);
    to = (char *)memcpy(to, results->counts, (size_t)counts_bytes(results)) + counts_bytes(results);
    for (int64_t row = chunk->first; row < chunk->first + chunk->count; row++)
        to = write_row(results, group->me, row, to);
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
    const char *const end = from + bytes;
    if (bytes < (int64_t)sizeof(RankReport) + counts_bytes(results))
        return 0;
    memcpy(&results->reports[rank], from, sizeof(RankReport));
    from += sizeof(RankReport);
    for (int64_t i = 0; chunk->first == 0 && i < results->count_values; i++) { /* each chunk repeats them */
        uint32_t theirs;
        memcpy(&theirs, from + i * (int64_t)sizeof theirs, sizeof theirs);
        results->counts[i] += theirs;
    }
    from += counts_bytes(results);
    for (int64_t row = chunk->first; row < chunk->first + chunk->count; row++) {
        const int64_t width = width_of(results, rank);
        float *logits = results->logits + row * chunk->vocab + results->borders[rank];
        uint32_t candidates;
        if (end - from < (int64_t)sizeof candidates)
            return 0;
        memcpy(&candidates, from, sizeof candidates);
        if (end - from < row_bytes(width, candidates) ||
            !read_row(from + sizeof candidates, width, candidates, logits))
            return 0;
        from += row_bytes(width, candidates);
    }
    return from == end;
}

void coeld_gather_results(Group *group, const PassResults *results)
{
    int64_t widest = 1;
    for (int64_t rank = 1; rank < group->count; rank++) {
        const int64_t bytes = row_bytes(width_of(results, rank), candidates_max(results, rank));
        widest = bytes > widest ? bytes : widest;
    }
    const int64_t rows_max = (group->room - MESSAGE_SPARE_BYTES - counts_bytes(results)) / widest,
                  own = width_of(results, 0);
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
