/* Token pruning and fusion: an expert computes a prompt's token only if that adds enough. Otherwise the token borrows
 * the output of the most similar earlier token that the expert has computed. Tokens may also skip a whole block.
 *
 * Tokens borrow only within a window of their own sequence. Windows are at fixed positions and no batch divides one,
 * so a result does not depend on other requests. All ranks of a group have the same inputs and limits, so they choose
 * the same rows without a message. */
#include "tiles.h"
#include "../allreduce/step.h"

enum { COMPARED_ROWS = 32 }; /* of a task */

/* The pruned rows of one window. */
typedef struct {
    const Team *team;
    const Stream *stream;
    const Gates *gates;
    Borrower *borrowers;
    int64_t count;
    int32_t rows[WINDOW_TOKENS];
    Rows x;        /* their inputs in 8 bits */
    Matrix matrix; /* the same as weights */
    float (*products)[WINDOW_TOKENS]; /* of each input with itself and the earlier ones */
} Window;

/* The rows of a window that one expert computes. */
typedef struct {
    uint8_t count, rows[WINDOW_TOKENS];
} Computed;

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
    if (stream->pass->group == NULL || stream->pass->group->me == 0)
        coeld_count_row(stream, row, lender >= 0 ? COUNT_FUSED : COUNT_DROPPED);
}

static void choose_rows(const Window *window, Computed *computed)
{
    const int64_t experts = window->gates->count;
    float inverse_norms[WINDOW_TOKENS];
    for (int64_t i = 0; i < window->count; i++) {
        float *cosines = window->products[i];
        inverse_norms[i] = cosines[i] > 0 ? 1 / sqrtf(cosines[i]) : 0;
        for (int64_t j = 0; j < i; j++)
            cosines[j] *= inverse_norms[i] * inverse_norms[j];
        const float threshold = threshold_of(window, window->rows[i]);
        for (int64_t e = 0; e < experts; e++)
            if (window->gates->routed[window->rows[i] * experts + e] != 0)
                compute_or_borrow(window, i, e, cosines, threshold, &computed[e]);
    }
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
    Computed *computed = calloc((size_t)window->gates->count, sizeof *computed);
    window->products = scratch_new((size_t)count * sizeof *window->products);
    const int done = levels != NULL && scales != NULL && computed != NULL && window->products != NULL;
    if (done) {
        compare_rows(window, levels, scales);
        choose_rows(window, computed);
    }
    scratch_free(window->products);
    free(computed);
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

Borrower *coeld_fuse(const Team *team, const Stream *stream, const Gates *gates)
{
    Window window = {team, stream, gates, calloc((size_t)((gates->count + 1) * stream->rows), sizeof(Borrower))};
    int done = window.borrowers != NULL;
    for (int32_t row = 0; done && row < stream->rows; row++) {
        if (stream->limits[row] == UNPRUNED || stream->limits[row] >= chosen_experts(gates, row))
            continue;
        if (window.count > 0 && window_of(stream, row) != window_of(stream, window.rows[0])) {
            done = fuse_window(&window);
            window.count = 0;
        }
        window.rows[window.count++] = row;
    }
    if (done && fuse_window(&window))
        return window.borrowers;
    free(window.borrowers);
    return NULL;
}

int coeld_gather_active(const Stream *all, Stream *active)
{
    const int64_t hidden = all->hidden;
    int64_t rows = all->rows;
    for (int64_t row = 0; all->limits != NULL && row < all->rows; row++)
        rows -= all->limits[row] == 0;
    *active = *all, active->rows = rows;
    if (rows == all->rows || rows == 0)
        return 1;
    float *y = scratch_new((size_t)(3 * rows * hidden) * sizeof *y + (size_t)rows * (sizeof(int64_t) + sizeof(RowSums) + 1));
    if (y == NULL)
        return 0;
    float *x = y + rows * hidden, *residual = x + rows * hidden;
    int64_t *origins = (int64_t *)(residual + rows * hidden);
    RowSums *sums = (RowSums *)(origins + rows);
    uint8_t *limits = (uint8_t *)(sums + rows);
    active->sums = all->sums ? sums : NULL;
    active->origins = origins;
    active->y = y, active->x = x, active->residual = all->residual ? residual : NULL, active->limits = limits;
    for (int64_t row = 0, at = 0; row < all->rows; row++) {
        if (all->limits[row] == 0)
            continue;
        memcpy(x + at * hidden, all->x + row * hidden, (size_t)hidden * sizeof *x);
        if (all->residual != NULL)
            memcpy(residual + at * hidden, all->residual + row * hidden, (size_t)hidden * sizeof *x);
        if (all->sums != NULL)
            sums[at] = all->sums[row];
        origins[at] = origin_of(all, row);
        limits[at++] = all->limits[row];
    }
    return 1;
}

void coeld_scatter_active(const Stream *all, const Stream *active, float scale)
{
    if (active->rows == all->rows)
        return;
    const int64_t hidden = all->hidden;
    for (int64_t row = 0, at = 0; row < all->rows; row++) {
        float *y = all->y + row * hidden;
        if (all->limits[row] != 0)
            memcpy(y, active->y + at++ * hidden, (size_t)hidden * sizeof *y);
        else
            for (int64_t i = 0; i < hidden; i++)
                y[i] = all->residual ? all->residual[row * hidden + i] * scale : 0;
    }
    if (active->rows > 0)
        scratch_free(active->y);
}
