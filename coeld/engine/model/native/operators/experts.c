/* The experts of a layer: which rows ask which, who computes them, and their neurons. */
#include "gpu.h"
#include "integer_experts.h"
#include "pool.h"
#include "../allreduce/step.h"

enum {
    BLOCK_MAX = 128,  /* neurons: a multiple of every block of the last matrix */
    TASKS_MIN = 4,    /* for each thread in a prompt; wider tasks prepare their rows less often */
    READING_ROWS = 4, /* computing so many takes as long as reading an expert */
    FORMS_MAX = 17    /* widths and blocks among the experts of one layer: 4 x 4, and float32 */
};

enum {
    SESSION_ROWS = 32,      /* of one run in ONNX Runtime */
    WAVE_OUTPUTS = 1 << 19  /* values that its sessions return before they are added up */
};

/* An expert that is computed here. */
typedef struct {
    const Matrix *first;
    const Rows *x; /* all rows, as that wants them */
    int64_t width;
    const Session *session; /* if it has one, its term holds its outputs, and `x` is NULL */
} Asked;

typedef struct {
    const Team *team;
    const ExpertShape *shape;
    int64_t routed;        /* experts of the gates */
    int64_t widest;        /* neurons of any */
    int64_t count, size;   /* of asked ones; neurons of a task */
    Asked *asked;
    Term *terms, on_gpu;
    int64_t forms; /* of the first matrices so far, and the stream's rows as each wants them */
    Matrix form[FORMS_MAX];
    Rows rounded[FORMS_MAX];
    WholeRows *whole; /* the stream's rows, once an expert of integer products has asked for them */
} Experts;

/* The first weights of a task; none after the last one. */
static WeightRow first_weights(const Experts *job, int64_t task)
{
    const int64_t tasks = tasks_of(job->widest, job->size), first = task % tasks * job->size;
    if (task / tasks == job->count || job->asked[task / tasks].session != NULL)
        return (WeightRow){0};
    const Asked *asked = &job->asked[task / tasks];
    return (WeightRow){asked->first, asked->x->k, asked->first->format ? first : 2 * first};
}

/* pairs (count, n, 2): gate and up of `n` neurons. */
static void gate_and_up(const Processor *with, const Asked *asked, int64_t count, const int32_t *which, int64_t first,
                        int64_t n, float *pairs, WeightRow next)
{
    if (asked->first->format == NULL) {
        rows_times_before(with, asked->x, count, which, asked->first, 2 * first, 2 * n, pairs, 2 * n, next);
        return;
    }
    float gate[count * n], up[count * n];
    const WeightRow ups = {&asked->first[1], asked->x->k, first};
    rows_times_before(with, asked->x, count, which, &asked->first[0], first, n, gate, n, ups);
    rows_times_before(with, asked->x, count, which, &asked->first[1], first, n, up, n, next);
    for (int64_t i = 0; i < count * n; i++)
        pairs[2 * i] = gate[i], pairs[2 * i + 1] = up[i];
}

/* Some neurons of one expert: gate and up, SwiGLU, rounded as the last matrix wants them. */
static void inner_tile(void *data, size_t task)
{
    const Experts *job = data;
    const Processor *with = job->team->with;
    const int64_t tasks = tasks_of(job->widest, job->size), first = (int64_t)task % tasks * job->size;
    const Asked *asked = &job->asked[(int64_t)task / tasks];
    const Term *term = &job->terms[(int64_t)task / tasks];
    const int64_t n = asked->session ? 0 : fewer(asked->width - first, job->size);
    float pairs[AT_ONCE * 4 * BLOCK_MAX], out[2 * BLOCK_MAX];
    for (int64_t row = 0; n > 0 && row < term->count; row += AT_ONCE) {
        const int64_t some = fewer(term->count - row, AT_ONCE);
        gate_and_up(with, asked, some, term->which + row, first, n, pairs, first_weights(job, (int64_t)task + 1));
        for (int64_t i = 0; i < some; i++) {
            for (int64_t at = 0; at < n; at += BLOCK_MAX)
                with->swiglu(pairs + 2 * (i * n + at), fewer(n - at, BLOCK_MAX), job->shape->activation, out + at);
            rows_put(with, &term->inner, term->matrix, row + i, first, out, n);
        }
    }
}

/* As many as leave each thread enough tasks, in whole blocks of the last matrices. */
static int64_t task_neurons(const Experts *job, int64_t rows)
{
    const int64_t wanted = job->team->threads * (rows < PROMPT_MIN ? 2 * DECODE_TASKS : TASKS_MIN);
    int64_t least = rows < PROMPT_MIN ? TILE_MIN : BLOCK_MAX, size = 2 * BLOCK_MAX;
    for (int64_t e = 0; e < job->count; e++)
        if (job->terms[e].matrix != NULL && job->terms[e].matrix->block > least)
            least = job->terms[e].matrix->block;
    while (job->team->threads > 1 && size > least && job->count * tasks_of(job->widest, size) < wanted)
        size /= 2;
    return size;
}

typedef struct {
    const Experts *job;
    const Stream *stream;
    int64_t tasks; /* for each expert */
    _Atomic int failed;
} SessionRuns;

/* Some rows of one expert, in ONNX Runtime. */
static void run_session(void *data, size_t task)
{
    SessionRuns *runs = data;
    const int64_t e = (int64_t)task / runs->tasks, first = (int64_t)task % runs->tasks * SESSION_ROWS;
    const Term *term = &runs->job->terms[e];
    const Session *session = runs->job->asked[e].session;
    const int64_t rows = fewer(term->count - first, SESSION_ROWS), hidden = runs->stream->hidden;
    if (session == NULL || rows <= 0)
        return;
    float *y = (float *)term->inner.x + first * hidden;
    if (session->matrices != NULL) {
        if (!coeld_integer_expert(runs->job->team->with, session->matrices, runs->job->shape->activation,
                                  runs->job->whole, term->which + first, rows, y))
            runs->failed = 1;
        return;
    }
    float *x = malloc((size_t)(rows * hidden) * sizeof *x);
    for (int64_t i = 0; x != NULL && i < rows; i++)
        memcpy(x + i * hidden, runs->stream->x + term->which[first + i] * hidden, (size_t)hidden * sizeof *x);
    if (x == NULL || !coeld_session_run(session, x, rows, hidden, y, hidden))
        runs->failed = 1;
    free(x);
}

/* The outputs of the experts that have a session. */
static int run_sessions(Experts *job, const Stream *stream)
{
    int64_t most = 0;
    for (int64_t e = 0; e < job->count; e++) {
        Term *term = &job->terms[e];
        if (job->asked[e].session == NULL)
            continue;
        if (!rows_new(&term->inner, &(Matrix){.bits = 32}, stream->hidden, term->count))
            return 0;
        if (job->asked[e].session->matrices != NULL && job->whole == NULL &&
            (job->whole = coeld_whole_rows(job->team, stream->x, stream->rows, stream->hidden)) == NULL)
            return 0;
        for (int64_t i = 0; i < term->count; i++)
            coeld_count_row(stream, term->which[i], COUNT_ONNXRUNTIME, 1);
        most = term->count > most ? term->count : most;
    }
    SessionRuns runs = {job, stream, tasks_of(most, SESSION_ROWS)};
    job->team->share(job->team, run_session, (size_t)(job->count * runs.tasks), &runs);
    return !runs.failed;
}

/* The inner rows of all terms. The stream's rows are rounded once for each form of matrix. */
static int compute_inner(Experts *job, const Stream *stream)
{
    for (int64_t e = 0; e < job->count; e++) {
        const Matrix *first = job->asked[e].first;
        Term *term = &job->terms[e];
        if (job->asked[e].session != NULL)
            continue;
        int64_t at = 0;
        while (at < job->forms && (job->form[at].bits != first->bits || job->form[at].block != first->block))
            at++;
        if (at == job->forms) {
            job->form[job->forms++] = *first;
            if (!rows_of(job->team, &job->rounded[at], first, stream->hidden, stream->x, stream->rows))
                return 0;
        }
        job->asked[e].x = &job->rounded[at];
        if (!rows_new(&term->inner, term->matrix, job->asked[e].width, term->count))
            return 0;
    }
    job->size = task_neurons(job, stream->rows);
    job->team->share(job->team, inner_tile, (size_t)(job->count * tasks_of(job->widest, job->size)), job);
    return run_sessions(job, stream);
}

/* The rows that ask an expert, and their gates. */
typedef struct {
    int64_t count;
    int32_t *which;
    float *gates;
    const Borrower *borrowers;
} RowList;

/* A list for each of the gates' experts and one for the shared expert, stored in `which` and `chosen`. */
static void list_rows(RowList *listed, const Gates *gates, const Borrower *borrowers, int shared, int64_t rows,
                      int32_t *which, float *chosen)
{
    for (int64_t e = 0; e <= gates->count; e++) {
        RowList list = {0, which, chosen, borrowers ? borrowers + e * rows : NULL};
        for (int64_t row = 0; row < rows && e < gates->count + shared; row++) {
            const float gate = e < gates->count ? gates->routed[row * gates->count + e] : gates->shared[row];
            if (gate != 0 && (borrowers == NULL || list.borrowers[row].gate == 0))
                *which++ = (int32_t)row, *chosen++ = gate, list.count++;
        }
        listed[e] = list;
    }
}

/* That of part `e` of the layer: all slices of an expert have the same. */
static const RowList *list_of(const Experts *job, const RowList *listed, int64_t e)
{
    return &listed[e < job->shape->count ? e % job->routed : job->routed];
}

/* How many rows ask each part of the layer: as `list_of`, without a division for each. */
static void count_asking(const Experts *job, const RowList *listed, int32_t *asking)
{
    const int64_t count = job->shape->count, routed = fewer(job->routed, count);
    for (int64_t e = 0; e < routed; e++)
        asking[e] = (int32_t)listed[e].count;
    for (int64_t e = routed; e < count; e += routed)
        memcpy(asking + e, asking, (size_t)fewer(routed, count - e) * sizeof *asking);
    for (int64_t e = 0; e < job->shape->shared; e++)
        asking[job->shape->count + e] = (int32_t)listed[job->routed].count;
}

/* ---- who computes what: as `balanced` in test_shares.py ----------------------------------------- */

/* The work of a rank, or what it would be. */
typedef struct {
    int64_t rank, load;
} Load;

static int ends_before(const Group *group, Load a, Load b)
{
    return a.load * group->members[b.rank].work < b.load * group->members[a.rank].work;
}

/* The holder that would be done first with so much `more`. */
static Load best_holder(const Group *group, uint64_t holders, const int64_t *loads, int64_t more)
{
    Load best = {-1, 0};
    for (; holders != 0; holders &= holders - 1) {
        const Load one = {__builtin_ctzll(holders), loads[__builtin_ctzll(holders)] + more};
        best = best.rank < 0 || ends_before(group, one, best) ? one : best;
    }
    return best;
}

/* A part that rows ask for. */
typedef struct {
    uint64_t holders;
    int64_t load, copies;
    int32_t *rank;
} Wanted;

/* Move one part from the busiest rank to a holder that is then still done before it. 0: there is none. */
static int relieve(const Group *group, const Wanted *wanted, int64_t count, int64_t *loads)
{
    Load busiest = {0, loads[0]};
    for (int64_t i = 1; i < group->count; i++)
        busiest = ends_before(group, busiest, (Load){i, loads[i]}) ? (Load){i, loads[i]} : busiest;
    Load best = busiest;
    const Wanted *moved = NULL;
    for (const Wanted *part = wanted; part < wanted + count; part++) {
        if (part->copies == 1 || *part->rank != busiest.rank)
            continue;
        const Load one = best_holder(group, part->holders, loads, part->load);
        if (ends_before(group, one, best))
            best = one, moved = part;
    }
    if (moved == NULL)
        return 0;
    loads[busiest.rank] -= moved->load;
    loads[*moved->rank = (int32_t)best.rank] = best.load;
    return 1;
}

/* The rank of each part that rows are `asking` (count); -1 of the others. */
void coeld_balance(const Group *group, const Part *parts, int64_t count, const int32_t *asking, int32_t *ranks)
{
    int64_t loads[GROUP_MAX] = {0}, asked = 0;
    Wanted wanted[count + 1];
    memset(ranks, -1, (size_t)count * sizeof *ranks);
    for (int64_t at = 0; at < count; at++)
        if (asking[at] != 0)
            wanted[asked++] = (Wanted){parts[at].holders, READING_ROWS + asking[at], .rank = &ranks[at]};
    for (Wanted *part = wanted; part < wanted + asked; part++) /* apart, so that the loads above overlap */
        part->copies = __builtin_popcountll(part->holders);
    for (int64_t copies = 1; copies <= group->count; copies++)
        for (const Wanted *part = wanted; part < wanted + asked; part++)
            if (part->copies == copies) {
                const Load best = best_holder(group, part->holders, loads, part->load);
                loads[*part->rank = (int32_t)best.rank] = best.load;
            }
    while (relieve(group, wanted, asked, loads))
        continue;
}

/* Deal out the parts that rows are `asking` (count). What others get becomes 0 there, and
 * so does all once the group is over. Returns the ranks that have work, a bit for each. */
static uint64_t deal(Group *group, const Part *parts, int64_t count, int32_t *asking, int32_t *ranks)
{
    uint64_t working = 0;
    coeld_balance(group, parts, count, asking, ranks);
    for (int64_t at = 0; at < count; at++) {
        if (ranks[at] < 0)
            continue;
        working |= 1ull << ranks[at];
        if (ranks[at] != group->me || group->fault)
            asking[at] = 0;
    }
    return working;
}

/* ---- a layer ------------------------------------------------------------------------------ */

/* Add part `e` of the layer to the wave that is computed next. */
static void take(Experts *job, const RowList *listed, const Part *parts, int64_t e)
{
    const int64_t width = e < job->shape->count ? job->shape->width : job->shape->shared_width;
    job->asked[job->count] = (Asked){parts[e].first, NULL, width, parts[e].session};
    const RowList *list = list_of(job, listed, e);
    const Matrix *last = parts[e].session ? NULL : &parts[e].last;
    job->terms[job->count++] = (Term){last, .count = list->count, list->which, list->gates, list->borrowers};
}

static void free_terms(Experts *job)
{
    while (job->count > 0)
        rows_free(&job->terms[--job->count].inner);
}

/* Take the parts that rows are `asking` and that are resident. Returns how many are left to the pager; -1: no memory.
 * Sessions return whole rows of floats, so a prompt's are added to `sums` in several waves. */
static int64_t take_resident(Experts *job, const RowList *listed, const Part *parts, const Stream *stream,
                             const int32_t *asking, double **sums)
{
    Pager *pager = stream->pass->pager;
    int64_t offloaded = 0, outputs = 0;
    for (int64_t e = 0; e < job->shape->count + job->shape->shared; e++) {
        const int resident = pager == NULL || parts[e].last.w != NULL || parts[e].session != NULL;
        if (pager != NULL)
            offloaded += (pager->asking[e] = resident ? 0 : asking[e]) != 0;
        if (!resident || asking[e] == 0)
            continue;
        if (outputs >= WAVE_OUTPUTS * job->team->threads) {
            const int done = compute_inner(job, stream) && coeld_add_early_terms(job->team, stream, job->terms, job->count, sums);
            free_terms(job);
            if (!done)
                return -1;
            outputs = 0;
        }
        take(job, listed, parts, e);
        if (e < job->shape->count) {
            stream->pass->neuron_rows += asking[e] * job->shape->width;
            stream->pass->reusing_rows += (asking[e] - 1) * job->shape->width;
        }
        outputs += parts[e].session ? asking[e] * stream->hidden : 0;
    }
    return offloaded;
}

static int compute_waves(Experts *job, const RowList *listed, const Part *parts, const Stream *stream,
                         const int32_t *asking, uint64_t working)
{
    Pager *pager = stream->pass->pager;
    double *sums = NULL;
    int64_t left = take_resident(job, listed, parts, stream, asking, &sums);
    for (int64_t rows = stream->rows;; rows = 0) {
        const int64_t arrived = left > 0 ? pager->next(parts - stream->pass->experts, rows) : 0;
        for (int64_t i = 0; i < arrived; i++, left--)
            take(job, listed, pager->parts, pager->wave[i]);
        int done = left >= 0 && arrived >= 0 && compute_inner(job, stream);
        if (rows > 0 && job->on_gpu.count > 0) /* in the place of an expert that it contains */
            job->terms[job->count++] = job->on_gpu;
        if (done && left == 0)
            done = coeld_add_last_terms(job->team, stream, job->terms, job->count, working, sums), sums = NULL;
        else if (done && job->count > 0)
            done = coeld_add_early_terms(job->team, stream, job->terms, job->count, &sums);
        free_terms(job);
        if (!done || left == 0) {
            scratch_free(sums);
            return done;
        }
    }
}

static int add_experts(const Team *team, const ExpertShape *shape, const Part *experts, const Stream *stream,
                       const Gates *gates, const Borrower *borrowers)
{
    coeld_take_turn(stream->pass->group); /* only now, so that the routers' all-gather is hidden too */
    const int64_t rows = stream->rows, count = shape->count + shape->shared, lists = gates->count + 1;
    const int64_t all = rows * lists;
    const int64_t widest = shape->width > shape->shared_width ? shape->width : shape->shared_width;
    const size_t size = (size_t)lists * sizeof(RowList) + (size_t)count * (sizeof(Term) + sizeof(Asked)) +
                        (size_t)(2 * all + 2 * count) * 4;
    RowList *listed = scratch_new(size);
    if (listed == NULL)
        return 0;
    Term *terms = (Term *)(listed + lists);
    Experts job = {team, shape, gates->count, widest, .asked = (Asked *)(terms + count), terms};
    float *chosen = (float *)(job.asked + count);
    int32_t *which = (int32_t *)(chosen + all), *asking = which + all;
    list_rows(listed, gates, borrowers, shape->shared > 0, rows, which, chosen);
    count_asking(&job, listed, asking);
    Group *group = stream->pass->group;
    const uint64_t working = group ? deal(group, experts, count, asking, asking + count) : 0;
    job.on_gpu = coeld_gpu_experts(team, shape, experts, stream, gates, asking);
    const int done = compute_waves(&job, listed, experts, stream, asking, working);
    for (int64_t i = 0; i < job.forms; i++)
        rows_free(&job.rounded[i]);
    free(job.whole);
    scratch_free(listed);
    return done;
}

int coeld_experts(const Team *team, const ExpertShape *shape, const Part *experts, const Stream *stream,
                  const Gates *gates)
{
    if (stream->limits == NULL)
        return add_experts(team, shape, experts, stream, gates, NULL);
    Borrower *borrowers = coeld_fuse(team, stream, gates);
    const int done = borrowers != NULL && add_experts(team, shape, experts, stream, gates, borrowers);
    free(borrowers);
    return done;
}
