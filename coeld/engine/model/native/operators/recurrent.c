/* A recurrent layer for a batch: projections, checkpoints, replay of saved inputs, and tasks for threads. */
#include "recurrent.h"
#include "gpu.h"
#include "../allreduce/step.h"

/* So many replayed and new tokens share one read of the weights and the state: two drafts and the token between. */
enum { JOINED_MAX = 15 };

/* Some shards of one layer, for some segments. */
typedef struct {
    const Team *team;
    const Recurrent *mixer;
    const Pass *pass;
    const Part *shards;
    int64_t count, which[SHARDS_MAX];
    const Segment *segments;
    int64_t segment_count, rows;
    Rows x;
    int64_t replayed;             /* so many first rows only advance the state, and are not in `y` */
    float *projected, *rates, *y; /* (count, rows, width + gate_width), (rows, 2 * heads), (count, rows, inner) */
    const float *input;           /* `x` before rounding; NULL in a replay */
    Term on_gpu;                  /* the output projection, if the GPU has computed it */
} Job;

static int64_t shard_values(const Recurrent *mixer) { return mixer->units * mixer->unit_values; }

static float *state_in(const Job *job, const Page *page, int64_t shard)
{
    return (float *)shard_in(&job->mixer->place, page, job->pass->page.states, shard);
}

static Rows saved_rows(const Pass *pass, const Place *place, const Page *page, int64_t k)
{
    return rows_at(page->memory + pass->page.saved + place->layer * pass->page.saved_bytes, &place->form, k,
                   PAGE_TOKENS);
}

/* `x` begins with the segment's rows. */
static void save_inputs(const Pass *pass, const Place *place, const Segment *segment, Rows x)
{
    for (int64_t at = segment->position, stop = at + segment->count, n; at < stop; at += n) {
        const Rows page = saved_rows(pass, place, &segment->pages[at / PAGE_TOKENS], x.k);
        n = fewer(stop - at, PAGE_TOKENS - at % PAGE_TOKENS);
        rows_copy(rows_from(&page, at % PAGE_TOKENS), rows_from(&x, at - segment->position), n);
    }
    mark_filled(place, segment, place->slots);
}

static int64_t stride_of(const Job *job) { return job->mixer->width + job->mixer->gate_width; }

static int64_t outputs_of(const Job *job) { return job->replayed == job->rows ? job->mixer->width : stride_of(job); }

static int64_t rate_tasks(const Job *job) { return job->mixer->rates[0] ? 2 : 0; }

/* One of the rates, or some outputs of the first matrices, as if these were one. */
static void project_tile(void *data, size_t task)
{
    const Job *job = data;
    const Recurrent *mixer = job->mixer;
    const int64_t outputs = outputs_of(job), all = job->count * outputs, tile = (int64_t)task - rate_tasks(job);
    if (tile < 0) {
        rows_times(job->team->with, &job->x, job->rows, NULL, mixer->rates[task], 0, mixer->heads,
                   job->rates + (int64_t)task * mixer->heads, 2 * mixer->heads);
        return;
    }
    const int64_t size = tile_for(job->team, job->rows, all);
    for (int64_t at = tile * size, stop = fewer(all, at + size), n; at < stop; at += n) {
        const int64_t shard = at / outputs, first = at % outputs, gates = first >= mixer->width;
        n = fewer(stop - at, (gates ? outputs : mixer->width) - first);
        const int64_t row = gates * job->replayed;
        const Rows x = rows_from(&job->x, row);
        rows_times(job->team->with, &x, job->rows - row, NULL, &job->shards[job->which[shard]].first[gates],
                   first - gates * mixer->width, n, job->projected + (shard * job->rows + row) * stride_of(job) + first,
                   stride_of(job));
    }
}

static int project_on_gpu(const Job *job)
{
    const int64_t widths[2] = {job->mixer->width, job->mixer->gate_width}, each = 1 + (widths[1] > 0);
    MatrixRows matrices[2 * SHARDS_MAX];
    for (int64_t i = 0; i < job->count * each; i++)
        matrices[i] = (MatrixRows){job->shards[job->which[i / each]].first[i % each], 0, widths[i % each], job->x.k};
    const OwnShards own = {job->shards, job->which, job->count};
    return coeld_gpu_input(job->team, job->pass, own, matrices, job->count * each, job->input, job->rows, job->projected);
}

static int output_on_gpu(Job *job)
{
    const OwnShards own = {job->shards, job->which, job->count};
    job->on_gpu = coeld_gpu_output(job->team, job->pass, own, job->x.k, job->mixer->inner, job->y, job->rows);
    return job->on_gpu.count > 0;
}

static int64_t committed(const Segment *segment) { return segment->position + segment->count - segment->draft; }

static int keeps_state(const Segment *segment, int64_t position)
{
    return position % PAGE_TOKENS == 0 && segment->keep[position / PAGE_TOKENS - 1] & KEEP_STATE;
}

/* One unit of one shard through one segment. */
static void advance_unit(void *data, size_t task)
{
    const Job *job = data;
    const Recurrent *mixer = job->mixer;
    const int64_t unit = (int64_t)task % mixer->units, shard = (int64_t)task / mixer->units % job->count;
    const int64_t offset = unit * mixer->unit_values;
    const Segment *segment = job->segments;
    int64_t row = 0;
    for (int64_t i = (int64_t)task / mixer->units / job->count; i > 0; i--)
        row += segment++->count;
    _Alignas(ALIGNED) float scratch[segment->draft ? mixer->unit_values : 1];
    Tokens some = {job->which[shard], unit, .state = state_in(job, segment->live, job->which[shard]) + offset};
    for (int64_t at = segment->position, stop = at + segment->count; at < stop; row += some.count) {
        if (at == committed(segment))
            some.state = memcpy(scratch, some.state, sizeof scratch);
        some.count = fewer((at < committed(segment) ? committed(segment) : stop) - at, PAGE_TOKENS - at % PAGE_TOKENS);
        some.count = row < job->replayed ? fewer(some.count, job->replayed - row) : some.count;
        some.rows = job->projected + (shard * job->rows + row) * stride_of(job);
        some.rates = job->rates + row * 2 * mixer->heads;
        const int64_t output = shard * (job->rows - job->replayed) + row - job->replayed;
        some.y = row < job->replayed ? NULL : job->y + output * mixer->inner;
        mixer->advance(job->team->with, mixer, &some);
        at += some.count;
        if (at <= committed(segment) && keeps_state(segment, at))
            memcpy(state_in(job, &segment->pages[at / PAGE_TOKENS - 1], some.shard) + offset, some.state,
                   (size_t)mixer->unit_values * sizeof(float));
    }
}

static void mark_advanced(const Job *job, const Segment *segment, int64_t shard)
{
    const Place *place = &job->mixer->place;
    *filled(place, segment->live, shard) = (int32_t)committed(segment);
    for (int64_t page = segment->position / PAGE_TOKENS; page < committed(segment) / PAGE_TOKENS; page++)
        if (segment->keep[page] & KEEP_STATE)
            __atomic_store_n(filled(place, &segment->pages[page], shard), PAGE_TOKENS, __ATOMIC_RELEASE);
}

/* Its `projected` is to be freed; 0: there is no memory. */
static int advance_all(Job *job)
{
    const Recurrent *mixer = job->mixer;
    const int64_t all = job->count * job->rows, values = all * (stride_of(job) + mixer->inner);
    job->projected = scratch_new((size_t)(values + job->rows * 2 * mixer->heads) * sizeof(float));
    if (job->projected == NULL)
        return 0;
    job->y = job->projected + all * stride_of(job), job->rates = job->projected + values;
    const int64_t outputs = job->count * outputs_of(job), size = tile_for(job->team, job->rows, outputs);
    const size_t left = job->input != NULL && project_on_gpu(job) ? 0 : (size_t)tasks_of(outputs, size);
    job->team->share(job->team, project_tile, (size_t)rate_tasks(job) + left, job);
    job->team->share(job->team, advance_unit, (size_t)(job->segment_count * job->count * mixer->units), job);
    for (int64_t i = 0; i < job->count * job->segment_count; i++)
        mark_advanced(job, &job->segments[i / job->count], job->which[i % job->count]);
    return 1;
}

/* Take the latest checkpoint between a shard's live state and the segment, if there is one. */
static void restore(const Job *job, const Segment *segment, int64_t shard)
{
    int32_t *position = filled(&job->mixer->place, segment->live, shard);
    for (int64_t page = segment->position / PAGE_TOKENS - 1; page >= *position / PAGE_TOKENS; page--)
        if (__atomic_load_n(filled(&job->mixer->place, &segment->pages[page], shard), __ATOMIC_ACQUIRE) == PAGE_TOKENS) {
            memcpy(state_in(job, segment->live, shard), state_in(job, &segment->pages[page], shard),
                   (size_t)shard_values(job->mixer) * sizeof(float));
            *position = (int32_t)((page + 1) * PAGE_TOKENS);
        }
}

/* Bring the live state of all the job's shards to the segment's first token, a page at a time. */
static int catch_up(const Job *of, const Segment *segment)
{
    const Place *place = &of->mixer->place;
    int64_t at = segment->position;
    for (int64_t i = 0; i < of->count; i++) {
        restore(of, segment, of->which[i]);
        at = fewer(at, *filled(place, segment->live, of->which[i]));
    }
    for (Segment missed = *segment; at < segment->position; at += missed.count) {
        missed.position = at, missed.draft = 0;
        missed.count = fewer(segment->position - at, PAGE_TOKENS - at % PAGE_TOKENS);
        const Rows saved = saved_rows(of->pass, place, &segment->pages[at / PAGE_TOKENS], of->x.k);
        Job job = {of->team, of->mixer, of->pass, of->shards, .segments = &missed, .segment_count = 1,
                   .rows = missed.count, .x = rows_from(&saved, at % PAGE_TOKENS), .replayed = missed.count};
        for (int64_t i = 0; i < of->count; i++)
            if (*filled(place, segment->live, of->which[i]) == at)
                job.which[job.count++] = of->which[i];
        if (!advance_all(&job))
            return 0;
        scratch_free(job.projected);
    }
    return 1;
}

/* How many tokens all shards lack before a lone, short segment, as after an accepted draft; else 0. */
static int64_t few_missed(const Job *job)
{
    const Place *place = &job->mixer->place;
    for (int64_t i = 0; i < job->count; i++)
        restore(job, job->segments, job->which[i]);
    const int64_t at = *filled(place, job->segments->live, job->which[0]), missed = job->segments->position - at;
    for (int64_t i = 1; i < job->count; i++)
        if (*filled(place, job->segments->live, job->which[i]) != at)
            return 0;
    return job->segment_count == 1 && missed > 0 && missed + job->rows <= JOINED_MAX ? missed : 0;
}

/* As `advance_all`, with the saved inputs of the missed tokens before the segment's own. */
static int advance_joined(Job *of, int64_t missed)
{
    const Place *place = &of->mixer->place;
    Segment segment = *of->segments;
    segment.position -= missed, segment.count += missed;
    Job job = *of;
    job.segments = &segment, job.rows += missed, job.replayed = missed, job.input = NULL;
    if (!rows_new(&job.x, &place->form, of->x.k, job.rows))
        return 0;
    for (int64_t i = 0, at = segment.position; i < missed; i++, at++) {
        const Rows saved = saved_rows(of->pass, place, &segment.pages[at / PAGE_TOKENS], of->x.k);
        rows_copy(rows_from(&job.x, i), rows_from(&saved, at % PAGE_TOKENS), 1);
    }
    rows_copy(rows_from(&job.x, missed), of->x, of->rows);
    const int done = advance_all(&job);
    of->projected = job.projected, of->y = job.y;
    rows_free(&job.x);
    return done;
}

static void save_wanted(const Job *job, const Segment *segment, int64_t row)
{
    Segment some = *segment;
    for (const int64_t stop = some.position + some.count; some.position < stop; some.position += some.count) {
        some.count = fewer(stop - some.position, PAGE_TOKENS - some.position % PAGE_TOKENS);
        if (job->count > 0 && segment->keep[some.position / PAGE_TOKENS] & KEEP_INPUTS)
            save_inputs(job->pass, &job->mixer->place, &some, rows_from(&job->x, row));
        row += some.count;
    }
}

/* The outputs of all the job's shards, one after the other, as their last matrices want them. */
static int mix(Job *job, Rows *mixed)
{
    const int64_t missed = few_missed(job);
    for (int64_t i = 0; missed == 0 && i < job->segment_count; i++)
        if (!catch_up(job, &job->segments[i]))
            return 0;
    const Matrix *last = &job->shards[job->which[0]].last;
    const int done = (missed ? advance_joined(job, missed) : advance_all(job)) &&
                     (output_on_gpu(job) ||
                      rows_of(job->team, mixed, last, job->mixer->inner, job->y, job->count * job->rows));
    scratch_free(job->projected);
    return done;
}

int coeld_recurrent(const Team *team, const Recurrent *mixer, const Part *shards, const Stream *stream)
{
    const Pass *pass = stream->pass;
    const int64_t rows = stream->rows;
    Job job = {team, mixer, pass, shards, .segments = pass->segments, .segment_count = pass->segment_count,
               .rows = rows, .input = stream->x};
    if (!rows_of(team, &job.x, &mixer->place.form, stream->hidden, stream->x, rows))
        return 0;
    uint64_t working;
    job.count = coeld_own_shards(stream, &mixer->place, shards, job.which, &working);
    const int failed = pass->group != NULL && pass->group->fault; /* then the rows are garbage */
    for (int64_t i = 0, row = 0; !failed && i < job.segment_count; row += job.segments[i++].count)
        save_wanted(&job, &job.segments[i], row);
    Rows mixed = {0};
    int done = job.count == 0 || mix(&job, &mixed);
    done = done && coeld_add_shards(team, stream, shards, job.which, job.count, working, &mixed, &job.on_gpu);
    rows_free(&job.on_gpu.inner);
    rows_free(&mixed);
    rows_free(&job.x);
    return done;
}
