/* Token pruning and fusion: an expert computes a prompt's token only if that adds enough. Otherwise the token borrows
 * the output of the most similar earlier token that the expert has computed. In the same way, the tokens that most
 * resemble earlier ones leave the batch of a whole block, so that their rows are neither computed nor sent.
 *
 * Tokens borrow only within a window of their own sequence. Windows are at fixed positions and no batch divides one,
 * so a result does not depend on other requests. All ranks of a group have the same inputs and limits, so they choose
 * the same rows without a message. */
#include "tiles.h"
#include "../allreduce/step.h"

enum {
    COMPARED_ROWS = 32, /* of a task */
    BISECTIONS = 12     /* of the cosine above which rows leave */
};

/* The pruned rows of one window. */
typedef struct Window {
    const Team *team;
    const Stream *stream;
    int (*is_pruned)(const struct Window *, int64_t row);
    int (*choose)(const struct Window *); /* returns 0 if there is no memory */
    const Gates *gates;                   /* these two for single experts */
    Borrower *borrowers;
    BlockKind kind;                       /* these two for a whole block */
    Lender *lenders;
    int64_t count;
    int32_t rows[WINDOW_TOKENS];
    Rows x;        /* their inputs in 8 bits */
    Matrix matrix; /* the same as weights */
    float (*products)[WINDOW_TOKENS]; /* of each input with itself and the earlier ones; then their cosines */
} Window;

/* The rows of a window that one expert computes. */
typedef struct {
    uint8_t count, rows[WINDOW_TOKENS];
} Computed;

/* Only one rank of a group counts what all have chosen. */
static int is_counting(const Stream *stream) { return stream->pass->group == NULL || stream->pass->group->me == 0; }

static int64_t chosen_experts(const Gates *gates, int64_t row)
{
    int64_t count = 0;
    for (int64_t e = 0; e < gates->count; e++)
        count += gates->routed[row * gates->count + e] != 0;
    return count;
}

/* If gates were spread evenly around their mean, as many as the row's limit would be above this. */
static float threshold_of(const Window *window, int64_t row)
{
    const float chosen = (float)chosen_experts(window->gates, row);
    float sum = 0;
    for (int64_t e = 0; e < window->gates->count; e++)
        sum += window->gates->routed[row * window->gates->count + e];
    return 2 * (1 - window->stream->limits[row] / chosen) * sum / chosen;
}

/* Let expert `e` compute the window's row `i`, or lend to it. `cosines` are those with the earlier rows.
 *
 * A gated expert is about quadratic, so its outputs are as similar as the squared cosine s of their inputs, and
 * borrowing leaves an error of gate * sqrt(1 - s * s). A second root makes that more cautious for similar tokens: the
 * lines of a list differ little, but answers depend on these differences. */
static void compute_or_borrow(const Window *window, int64_t i, int64_t e, const float *cosines, float threshold,
                              Computed *computed)
{
    const Stream *stream = window->stream;
    int32_t row = window->rows[i], lender = -1;
    float *gate = &window->gates->routed[row * window->gates->count + e], cosine = 0;
    for (const uint8_t *j = computed->rows; j < computed->rows + computed->count; j++)
        if (cosines[*j] > cosine)
            cosine = cosines[*j], lender = window->rows[*j];
    const float similarity = fminf(1, cosine * cosine);
    if (*gate * sqrtf(sqrtf(1 - similarity * similarity)) >= threshold) {
        computed->rows[computed->count++] = (uint8_t)i;
        return;
    }
    Borrower *list = window->borrowers + e * stream->rows;
    if (lender >= 0) {
        list[row] = (Borrower){list[lender].next, *gate * similarity};
        list[lender].next = row;
    }
    if (*gate < threshold)
        *gate = 0;
    if (is_counting(stream))
        coeld_count_row(stream, row, lender >= 0 ? COUNT_FUSED : COUNT_DROPPED, 1);
}

static int has_limit(const Window *window, int64_t row)
{
    return window->stream->limits[row] != UNPRUNED && window->stream->limits[row] < chosen_experts(window->gates, row);
}

static int choose_expert_rows(const Window *window)
{
    const int64_t experts = window->gates->count;
    Computed *computed = calloc((size_t)experts, sizeof *computed);
    if (computed == NULL)
        return 0;
    for (int64_t i = 0; i < window->count; i++) {
        const float threshold = threshold_of(window, window->rows[i]);
        for (int64_t e = 0; e < experts; e++)
            if (window->gates->routed[window->rows[i] * experts + e] != 0)
                compute_or_borrow(window, i, e, window->products[i], threshold, &computed[e]);
    }
    free(computed);
    return 1;
}

static float leaving_share(const Window *window, int64_t row) { return window->stream->plans[row].leaving[window->kind]; }

static int may_leave(const Window *window, int64_t row) { return leaving_share(window, row) > 0 && window->lenders[row].row >= 0; }

/* Let at most `wanted` rows leave, whose cosine with an earlier row that stays is above `threshold`. Returns how many. */
static int64_t leave_above(const Window *window, float threshold, int64_t wanted)
{
    Computed staying = {0};
    for (int64_t i = 0; i < window->count; i++) {
        int64_t lender = i;
        float cosine = threshold;
        for (const uint8_t *j = staying.rows; i - staying.count < wanted && j < staying.rows + staying.count; j++)
            if (window->products[i][*j] > cosine)
                cosine = window->products[i][lender = *j];
        window->lenders[window->rows[i]] = (Lender){window->rows[lender], fminf(1, cosine * cosine)};
        if (lender == i)
            staying.rows[staying.count++] = (uint8_t)i;
    }
    return window->count - staying.count;
}

/* A schedule fixes the share that leaves, not the cosine: a fixed cosine would take most from lists, which bear least. */
static int choose_leaving_rows(const Window *window)
{
    const int64_t wanted = (int64_t)(leaving_share(window, window->rows[0]) * (float)window->count + 0.5f);
    float threshold = 0, step = 0.5f;
    for (int i = 0; i < BISECTIONS; i++, step /= 2)
        if (leave_above(window, threshold + step, wanted) == wanted)
            threshold += step;
    leave_above(window, threshold, wanted);
    return 1;
}

static void compare_some(void *data, size_t task)
{
    const Window *window = data;
    const int64_t first = (int64_t)task * COMPARED_ROWS, stop = fewer(first + COMPARED_ROWS, window->count);
    const Rows x = rows_from(&window->x, first);
    rows_times(window->team->with, &x, stop - first, NULL, &window->matrix, 0, stop, window->products[first], WINDOW_TOKENS);
}

/* Fill in `products`. `levels` and `scales` are the room of the window's matrix. */
static void compare_rows(Window *window, uint8_t *levels, float *scales)
{
    const int64_t hidden = window->stream->hidden, blocks = window->x.blocks;
    for (int64_t i = 0; i < window->count; i++) {
        rows_put(window->team->with, &window->x, &window->matrix, i, 0, window->stream->x + window->rows[i] * hidden, hidden);
        const Rows one = rows_from(&window->x, i);
        memcpy(scales + i * blocks, one.scale, (size_t)blocks * sizeof *scales);
        for (int64_t at = 0; at < hidden; at++)
            levels[i * hidden + at] = (uint8_t)(one.q[at] + 128);
    }
    window->matrix.w = levels, window->matrix.scale = scales;
    window->team->share(window->team, compare_some, (size_t)tasks_of(window->count, COMPARED_ROWS), window);
    float inverse_norms[WINDOW_TOKENS];
    for (int64_t i = 0; i < window->count; i++) {
        float *cosines = window->products[i];
        inverse_norms[i] = cosines[i] > 0 ? 1 / sqrtf(cosines[i]) : 0;
        for (int64_t j = 0; j < i; j++)
            cosines[j] *= inverse_norms[i] * inverse_norms[j];
    }
}

/* Choose the rows of a window. 0: no memory. */
static int fuse_window(Window *window)
{
    const int64_t hidden = window->stream->hidden, count = window->count;
    if (count == 0)
        return 1;
    window->matrix = (Matrix){.bits = 8, .block = fewer(128, hidden & -hidden)};
    if (!rows_new(&window->x, &window->matrix, hidden, count))
        return 0;
    uint8_t *levels = scratch_new((size_t)(count * hidden));
    float *scales = scratch_new((size_t)(count * window->x.blocks) * sizeof *scales);
    window->products = scratch_new((size_t)count * sizeof *window->products);
    int done = levels != NULL && scales != NULL && window->products != NULL;
    if (done) {
        compare_rows(window, levels, scales);
        done = window->choose(window);
    }
    scratch_free(window->products);
    scratch_free(scales);
    scratch_free(levels);
    rows_free(&window->x);
    return done;
}

/* A number that only the rows of one window share. Windows also end at the borders of images, as batches may. */
static int64_t window_of(const Stream *stream, int64_t row)
{
    const Segment *segment = stream->pass->segments;
    int64_t token = origin_of(stream, row);
    for (; token >= segment->count; segment++)
        token -= segment->count;
    const int64_t position = segment->position + token;
    int64_t number = position / WINDOW_TOKENS;
    for (int64_t i = 0; i < segment->image_count; i++)
        number += (position >= segment->images[i].start) + (position >= image_stop(&segment->images[i]));
    return (segment - stream->pass->segments) << 32 | number;
}

/* Choose the rows of all windows. 0: no memory. */
static int fuse_windows(Window *window)
{
    const Stream *stream = window->stream;
    for (int32_t row = 0; row < stream->rows; row++) {
        if (!window->is_pruned(window, row))
            continue;
        if (window->count > 0 && window_of(stream, row) != window_of(stream, window->rows[0])) {
            if (!fuse_window(window))
                return 0;
            window->count = 0;
        }
        window->rows[window->count++] = row;
    }
    return fuse_window(window);
}

Borrower *coeld_fuse(const Team *team, const Stream *stream, const Gates *gates)
{
    Borrower *borrowers = calloc((size_t)((gates->count + 1) * stream->rows), sizeof *borrowers);
    if (borrowers != NULL && fuse_windows(&(Window){team, stream, has_limit, choose_expert_rows, gates, borrowers}))
        return borrowers;
    free(borrowers);
    return NULL;
}

/* Returns how many rows stay; -1: no memory. With several residual streams no row borrows, because its lender's output
 * may reach only another rank. */
static int64_t find_lenders(const Team *team, const Stream *all, BlockKind kind, int64_t experts, Lender *lenders)
{
    for (int32_t row = 0; row < all->rows; row++)
        lenders[row] = (Lender){all->limits != NULL && all->limits[row] == 0 ? -1 : row};
    Window window = {team, all, may_leave, choose_leaving_rows, .kind = kind, lenders};
    if (all->plans != NULL && all->sums == NULL && !fuse_windows(&window))
        return -1;
    int64_t staying = 0;
    for (int64_t row = 0; row < all->rows; row++)
        if (lenders[row].row == row) {
            staying++;
        } else if (is_counting(all)) {
            coeld_count_row(all, row, COUNT_FUSED, lenders[row].row >= 0 ? experts : 0);
            coeld_count_row(all, row, COUNT_UNSENT_ROWS, all->pass->group != NULL);
        }
    return staying;
}

int coeld_gather_active(const Team *team, const Stream *all, BlockKind kind, int64_t experts, ActiveRows *active)
{
    *active = (ActiveRows){*all, kind};
    if (all->limits == NULL && all->plans == NULL)
        return 1;
    Lender lenders[all->rows];
    const int64_t hidden = all->hidden, rows = find_lenders(team, all, kind, experts, lenders);
    if (rows < 0 || rows == all->rows)
        return rows >= 0;
    const size_t small = (size_t)rows * (sizeof(int64_t) + sizeof(RowSums) + 1) + sizeof lenders;
    float *y = scratch_new((size_t)(3 * rows * hidden) * sizeof *y + small);
    if (y == NULL)
        return 0;
    float *x = y + rows * hidden, *residual = x + rows * hidden;
    int64_t *origins = (int64_t *)(residual + rows * hidden);
    RowSums *sums = (RowSums *)(origins + rows);
    active->lenders = memcpy(sums + rows, lenders, sizeof lenders);
    uint8_t *limits = (uint8_t *)(active->lenders + all->rows);
    Stream *stream = &active->stream;
    stream->rows = rows, stream->y = y, stream->x = x, stream->origins = origins;
    stream->residual = all->residual ? residual : NULL;
    stream->sums = all->sums ? sums : NULL;
    stream->limits = all->limits ? limits : NULL;
    for (int64_t row = 0, at = 0; row < all->rows; row++) {
        if (!stays(active, row))
            continue;
        memcpy(x + at * hidden, all->x + row * hidden, (size_t)hidden * sizeof *x);
        if (all->residual != NULL)
            memcpy(residual + at * hidden, all->residual + row * hidden, (size_t)hidden * sizeof *x);
        if (all->sums != NULL)
            sums[at] = all->sums[row];
        if (all->limits != NULL)
            limits[at] = all->limits[row];
        origins[at++] = origin_of(all, row);
    }
    return 1;
}

static float residual_at(const Stream *stream, int64_t at) { return stream->residual ? stream->residual[at] : 0; }

/* Attention gives neighbouring tokens much the same. So a borrower takes the rest of its weight from the mean output of
 * its window's earlier pruned rows that stay. That more than halves its loss; with experts it gains nothing. */
static void add_mean_outputs(const Stream *all, const ActiveRows *active)
{
    const int64_t hidden = all->hidden;
    float sum[hidden];
    for (int64_t row = 0, window = -1, count = 0; row < all->rows; row++) {
        if (all->plans[row].leaving[MIXER] == 0)
            continue;
        if (window_of(all, row) != window) {
            window = window_of(all, row), count = 0;
            memset(sum, 0, sizeof sum);
        }
        float *y = all->y + row * hidden;
        if (stays(active, row)) {
            count++;
            for (int64_t i = 0; i < hidden; i++)
                sum[i] += y[i] - residual_at(all, row * hidden + i);
        } else {
            const float weight = (1 - active->lenders[row].weight) / (float)count;
            for (int64_t i = 0; i < hidden; i++)
                y[i] += weight * sum[i];
        }
    }
}

void coeld_scatter_active(const Stream *all, const ActiveRows *active, float scale)
{
    if (active->lenders == NULL)
        return;
    const int64_t hidden = all->hidden;
    for (int64_t row = 0, at = 0; row < all->rows; row++) {
        float *y = all->y + row * hidden;
        if (stays(active, row)) {
            memcpy(y, active->stream.y + at++ * hidden, (size_t)hidden * sizeof *y);
            continue;
        }
        const Lender lender = active->lenders[row];
        for (int64_t i = 0; i < hidden; i++)
            y[i] = residual_at(all, row * hidden + i) * scale;
        for (int64_t i = 0, from = lender.row * hidden; lender.row >= 0 && i < hidden; i++)
            y[i] += lender.weight * (all->y[from + i] - residual_at(all, from + i) * scale);
    }
    if (active->kind == MIXER)
        add_mean_outputs(all, active);
    scratch_free(active->stream.y);
}
