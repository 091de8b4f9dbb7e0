/* The sum that each half of a layer ends with, in whole steps: see Stream in layers.h. */
#include "step.h"
#include "../operators/tiles.h"

enum { PIECES = 4 }; /* of a prompt's sums: one is on its way to other devices while the next is computed */

#define LOUD_MAX 1.25f /* see find_steps */

typedef struct {
    const Processor *with;
    const Stream *stream;
    const Term *terms;
    int64_t count, tile, tiles; /* of terms; outputs of a tile; how many there are */
    int64_t first;              /* the tile of task 0; after the last tile comes tile 0 */
    int64_t size;               /* outputs of a task: a tile, which is the same on all ranks, or a part of one */
    double *sums;               /* (tiles, rows, tile) */
    float *steps;               /* (rows) */
    float coarser;              /* times these: the steps that travel, unless a row has its own */
    int begins, ends;           /* whether these are the first terms, and the last */
} Sums;

float coeld_magnitude(const float *x, int64_t n)
{
    float parts[16] = {0}, sum = 0;
    int64_t i = 0;
    for (; i + 16 <= n; i += 16)
        for (int j = 0; j < 16; j++)
            parts[j] += fabsf(x[i + j]);
    for (int j = 0; j < 16; j++)
        sum += parts[j] + (i + j < n ? fabsf(x[i + j]) : 0);
    return sum / (float)n;
}

/* The first token of a text is far louder than all others, in a few channels; coarse steps of that size would
 * destroy what the model keeps in its other ones ("attention sink"). So these stay near their harmonic mean. */
static void find_steps(const Sums *job)
{
    const int64_t rows = job->stream->rows, hidden = job->stream->hidden;
    float inverses = 0;
    for (int64_t row = 0; row < rows; row++) {
        const Stream *stream = job->stream;
        const float loudness = stream->sums       ? fmaxf(stream->sums[row].magnitude, MAGNITUDE_MIN)
                               : stream->residual ? fmaxf(coeld_magnitude(stream->residual + row * hidden, hidden), MAGNITUDE_MIN)
                                                  : stream->unit;
        inverses += 1 / (job->steps[row] = job->stream->pass->step * loudness);
    }
    for (int64_t row = 0; job->coarser > 1 && row < rows; row++)
        job->steps[row] = fminf(job->steps[row], LOUD_MAX * (float)rows / inverses);
}

/* How many of a row's steps its plan allows in one. */
static float planned_steps(const Stream *stream, int64_t row)
{
    return stream->plans ? stream->plans[origin_of(stream, row)].coarse / stream->pass->step : 0;
}

/* How many of a row's steps travel as one. */
static float coarser_of(const Sums *job, int64_t row)
{
    return job->stream->pass->coarse > 0 ? fmaxf(job->coarser, planned_steps(job->stream, row)) : 1;
}

static void coarsen(double *sums, int64_t n, float coarser)
{
    const double shrunk = 1 / coarser;
    for (int64_t i = 0; i < n; i++)
        sums[i] = (sums[i] * shrunk + WHOLE) - WHOLE;
}

/* The weights that follow those of `term` from row `first` on: the next term's, or the next task's. */
static WeightRow weights_after(const Sums *job, const Term *term, int64_t first, int64_t n)
{
    if (++term == job->terms + job->count)
        term = job->terms, first += n;
    return (WeightRow){term->matrix, term->inner.k, first};
}

/* Some outputs of all terms. */
static void add_tile(void *data, size_t task)
{
    const Sums *job = data;
    const int64_t parts = tasks_of(job->tile, job->size), tile = (job->first + (int64_t)task / parts) % job->tiles;
    const int64_t offset = (int64_t)task % parts * job->size, first = tile * job->tile + offset, rows = job->stream->rows;
    const int64_t width = fewer(job->tile - offset, job->size), n = fewer(job->stream->hidden - first, width);
    double *sums = job->sums + tile * job->tile * rows + offset;
    for (int64_t row = 0; job->begins && row < rows; row++)
        memset(sums + row * job->tile, 0, (size_t)width * sizeof *sums);
    float part[AT_ONCE * TILE_MAX];
    for (const Term *term = job->terms; n > 0 && term < job->terms + job->count; term++)
        for (int64_t at = 0; at < term->count; at += AT_ONCE) {
            const int64_t some = fewer(term->count - at, AT_ONCE);
            const Rows inner = rows_from(&term->inner, at);
            if (term->matrix != NULL)
                rows_times_before(job->with, &inner, some, NULL, term->matrix, first, n, part, n,
                                  weights_after(job, term, first, n));
            for (int64_t i = 0; i < some; i++) {
                const int64_t row = term->which ? term->which[at + i] : at + i;
                const float gate = term->gates ? term->gates[at + i] : 1;
                const float *product = term->matrix ? part + i * n : inner.x + i * inner.k + first;
                job->with->add_whole(sums + row * job->tile, product, gate / job->steps[row], n);
                for (int64_t to = row; term->borrowers != NULL && (to = term->borrowers[to].next) != 0;)
                    job->with->add_whole(sums + to * job->tile, product, term->borrowers[to].gate / job->steps[to], n);
            }
        }
    for (int64_t row = 0; job->ends && job->stream->pass->coarse > 0 && row < rows; row++)
        coarsen(sums + row * job->tile, width, coarser_of(job, row));
}

static void add_tiles(const Team *team, Sums *job, int64_t count)
{
    job->size = task_size(team, job->stream->rows, fewer(job->tile, TILE_MAX), job->tile, count);
    team->share(team, add_tile, (size_t)(count * tasks_of(job->tile, job->size)), job);
    job->first += count;
}

/* Whether each row's sums go to one rank only. */
static int by_rows(const Stream *stream) { return stream->sums != NULL && stream->sums->rank != EVERY_RANK; }

static void finish_some(void *data, size_t task)
{
    const Sums *job = data;
    const int64_t rows = job->stream->rows, hidden = job->stream->hidden, first = (int64_t)task * SOME_ROWS;
    for (int64_t row = first; row < fewer(first + SOME_ROWS, rows); row++) {
        if (by_rows(job->stream) && job->stream->sums[row].rank != job->stream->pass->group->me)
            continue;
        const int rounds_total = job->stream->pass->coarse == 0 && planned_steps(job->stream, row) > 1;
        const float coarser = rounds_total ? planned_steps(job->stream, row) : coarser_of(job, row);
        const float step = job->steps[row] * coarser;
        for (int64_t at = 0; at < hidden; at += job->tile) {
            double *sums = job->sums + at * rows + row * job->tile;
            if (rounds_total)
                coarsen(sums, job->tile, coarser);
            const float *residual = job->stream->residual ? job->stream->residual + row * hidden + at : NULL;
            float *y = job->stream->y + row * hidden + at;
            for (int64_t j = 0, n = fewer(hidden - at, job->tile); j < n; j++)
                y[j] = residual ? residual[j] + (float)sums[j] * step : (float)sums[j] * step;
        }
    }
}

static int pieces_of(const Stream *stream)
{
    return stream->pass->group != NULL && stream->rows >= PROMPT_MIN ? PIECES : 1;
}

/* Half as wide where the ranks could not have equal shares of a prompt's tiles. Where ranks share rows, it is a whole
 * piece; and there is only one if another micro-batch computes while it travels. */
static int64_t tile_of_sums(const Stream *stream)
{
    if (by_rows(stream))
        return stream->pass->group->partner ? stream->hidden : tasks_of(stream->hidden, PIECES * TILE_ROWS) * TILE_ROWS;
    const int64_t wide = tile_of(stream->hidden);
    const int even = pieces_of(stream) == 1 || tasks_of(stream->hidden, wide) % stream->pass->group->count == 0;
    return even ? wide : tile_of(stream->hidden / 2);
}

/* With the `sums` of earlier terms, or new ones: NULL if there is no memory. */
static Sums sums_of(const Team *team, const Stream *stream, const Term *terms, int64_t count, double *sums)
{
    const int64_t tile = tile_of_sums(stream);
    const int64_t all = (stream->hidden + tile - 1) / tile, values = all * tile * stream->rows;
    Sums job = {team->with, stream, terms, .count = count, .tile = tile, .tiles = all, .begins = sums == NULL,
                .coarser = fmaxf(1, stream->pass->coarse / stream->pass->step)};
    job.sums = sums ? sums : scratch_new((size_t)(values + stream->rows) * sizeof *sums);
    job.steps = job.sums ? (float *)(job.sums + values) : NULL;
    if (job.begins && job.sums != NULL)
        find_steps(&job);
    return job;
}

/* Compute the next piece, of the tiles before `stop`. */
static void add_piece(const Team *team, Sums *job, int64_t stop)
{
    const int64_t pieces = pieces_of(job->stream), some = fewer(stop - job->first, (job->tiles + pieces - 1) / pieces);
    add_tiles(team, job, some);
}

/* Every rank sends all its sums to all others: one network latency. */
static void reduce_directly(const Team *team, Sums *job, Group *group, uint64_t working)
{
    const int64_t values = job->stream->rows * job->tile;
    for (int64_t first; (first = job->first) < job->tiles;) {
        add_piece(team, job, job->tiles);
        if (job->count > 0)
            coeld_send_sums(group, EVERY_RANK, job->sums, first * values, job->first * values, job->stream->pass->tight);
    }
    coeld_pass_turn(group);
    coeld_take_sums(group, working, job->sums, 0, job->tiles * values);
}

/* The first tile that a rank adds up for all. The leader always has one, so it hears how busy each rank is. */
static int64_t first_tile(const Sums *job, const Group *group, int64_t rank)
{
    return (job->tiles * rank + group->count - 1) / group->count;
}

/* Reduce-scatter, then all-gather: two latencies, but 2 / ranks of the bytes. A rank computes its own tiles last,
 * while those of the others travel. */
static void reduce_in_shares(const Team *team, Sums *job, Group *group, uint64_t working)
{
    const int64_t me = group->me, ranks = group->count, stop = first_tile(job, group, me + 1 + ranks);
    int64_t borders[GROUP_MAX + 1];
    for (int64_t rank = 0; rank <= ranks; rank++)
        borders[rank] = first_tile(job, group, rank) * job->stream->rows * job->tile;
    job->first = first_tile(job, group, me + 1);
    for (int64_t next = me + 1; next <= me + ranks; next++) {
        const int64_t to = next % ranks;
        while (job->first < first_tile(job, group, next + 1))
            add_piece(team, job, stop);
        if (to != me && job->count > 0)
            coeld_send_sums(group, to, job->sums, borders[to], borders[to + 1], job->stream->pass->tight);
    }
    coeld_pass_turn(group);
    coeld_take_sums(group, working, job->sums, borders[me], borders[me + 1]);
    coeld_gather_sums(group, job->sums, borders, job->stream->pass->tight);
}

/* Reduce-scatter by rows, an exchange for each tile. One travels while the next is computed. */
static void reduce_by_rows(const Team *team, Sums *job, Group *group, uint64_t working)
{
    const int64_t me = group->me, rows = job->stream->rows;
    int64_t borders[GROUP_MAX + 1] = {0};
    for (int64_t row = 0; row < rows; row++)
        borders[job->stream->sums[row].rank + 1] += job->tile;
    for (int64_t rank = 0; rank < group->count; rank++)
        borders[rank + 1] += borders[rank];
    add_tiles(team, job, 1);
    for (int64_t tile = 0; tile < job->tiles; tile++) {
        double *sums = job->sums + tile * rows * job->tile;
        for (int64_t i = 1; job->count > 0 && i < group->count; i++) {
            const int64_t to = (me + i) % group->count;
            coeld_send_sums(group, to, sums, borders[to], borders[to + 1], job->stream->pass->tight);
        }
        if (job->first < job->tiles)
            add_tiles(team, job, 1);
        coeld_pass_turn(group);
        coeld_take_sums(group, working, sums, borders[me], borders[me + 1]);
    }
}

int coeld_add_early_terms(const Team *team, const Stream *stream, const Term *terms, int64_t count, double **sums)
{
    Sums job = sums_of(team, stream, terms, count, *sums);
    if ((*sums = job.sums) != NULL)
        add_tiles(team, &job, job.tiles);
    return *sums != NULL;
}

int coeld_add_terms(const Team *team, const Stream *stream, const Term *terms, int64_t count, uint64_t working)
{
    return coeld_add_last_terms(team, stream, terms, count, working, NULL);
}

int coeld_add_last_terms(const Team *team, const Stream *stream, const Term *terms, int64_t count, uint64_t working,
                         double *sums)
{
    Sums job = sums_of(team, stream, terms, count, sums);
    if ((sums = job.sums) == NULL)
        return 0;
    job.ends = 1;
    Group *group = stream->pass->group;
    if (stream->sums != NULL) /* see streams.h */
        coeld_yield_turn(group);
    if (group == NULL)
        add_piece(team, &job, job.tiles);
    else if (by_rows(stream))
        reduce_by_rows(team, &job, group, working);
    else if (group->count > 2 && pieces_of(stream) > 1)
        reduce_in_shares(team, &job, group, working);
    else
        reduce_directly(team, &job, group, working);
    team->share(team, finish_some, row_groups(stream->rows), &job);
    scratch_free(sums);
    return 1;
}
