/* Pruning by depth: a prompt's tokens use fewer experts in some layers, or skip the feed-forward block altogether.
 *
 * A row's result depends only on its own limit, so pruned and exact requests can share a batch. All ranks of a group
 * have the same limits, so they leave out the same rows without a message. */
#include "tiles.h"

/* Keep the `limit` largest gates of a row; of equal ones the first. The outputs of different experts are only weakly
 * correlated, so the remaining gates are scaled a quarter of the way (geometrically) to their former sum. */
static void keep_largest(float *gates, int64_t experts, int64_t limit)
{
    float *chosen[experts], all = 0, kept = 0;
    int64_t count = 0;
    for (float *gate = gates; gate < gates + experts; gate++) {
        if (*gate == 0)
            continue;
        int64_t at = count++;
        for (; at > 0 && *chosen[at - 1] < *gate; at--)
            chosen[at] = chosen[at - 1];
        chosen[at] = gate, all += *gate;
    }
    if (count <= limit)
        return;
    for (int64_t i = 0; i < limit; i++)
        kept += *chosen[i];
    const float scale = sqrtf(sqrtf(all / kept));
    for (int64_t i = 0; i < count; i++)
        *chosen[i] = i < limit ? *chosen[i] * scale : 0;
}

void coeld_prune_gates(float *gates, const uint8_t *limits, int64_t rows, int64_t experts)
{
    for (int64_t row = 0; row < rows; row++)
        if (limits[row] != UNPRUNED)
            keep_largest(gates + row * experts, experts, limits[row]);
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
