/* How a group divides the residual streams of a prompt by token, and collects them again: see streams.h. */
#include "streams.h"

RowShares coeld_share_rows(const Pass *pass, int64_t rows)
{
    Group *group = pass ? pass->group : NULL;
    if (group == NULL || rows < PROMPT_MIN || group->members[(group->me + 1) % group->count].wire < 0)
        return (RowShares){.stop = rows};
    RowShares shares = {group};
    int64_t work[GROUP_MAX + 1] = {0};
    for (int64_t rank = 0; rank < group->count; rank++)
        work[rank + 1] = work[rank] + group->members[rank].work;
    const int64_t all = work[group->count];
    for (int64_t rank = 0; rank <= group->count; rank++)
        shares.borders[rank] = (rows * work[rank] + all - 1) / all;
    shares.first = shares.borders[group->me], shares.stop = shares.borders[group->me + 1];
    return shares;
}

/* Each float travels as the int32 that has its bits. */
int coeld_gather_floats(const RowShares *shares, float *x, int64_t width, int64_t stride)
{
    if (shares->group == NULL)
        return 1;
    const int64_t ranks = shares->group->count, rows = shares->borders[ranks];
    double *numbers = scratch_new((size_t)(rows * width + 1) * sizeof *numbers);
    if (numbers == NULL)
        return 0;
    int64_t borders[GROUP_MAX + 1];
    for (int64_t rank = 0; rank <= ranks; rank++)
        borders[rank] = shares->borders[rank] * width;
    for (int64_t row = shares->first; row < shares->stop; row++)
        for (int64_t i = 0; i < width; i++)
            numbers[row * width + i] = as_number(x[row * stride + i]);
    coeld_gather_sums(shares->group, numbers, borders, 0);
    for (int64_t row = 0; row < rows; row++)
        for (int64_t i = 0; i < width; i++)
            x[row * stride + i] = as_float(numbers[row * width + i]);
    scratch_free(numbers);
    return 1;
}

/* One stream at a time, for which the group's buffers have room. `which` is ascending. */
int coeld_collect_streams(const Stream *streams, int64_t stream_count, const int64_t *which, int64_t count)
{
    const int64_t width = streams->hidden, hidden = width / stream_count;
    const RowShares all = coeld_share_rows(streams->pass, streams->rows);
    RowShares wanted = {all.group};
    for (int64_t i = 0; i < count; i++) {
        const int64_t row = which ? which[i] : i;
        if (all.first <= row && row < all.stop)
            memcpy(streams->y + i * width, streams->x + row * width, (size_t)width * sizeof(float));
        wanted.first += row < all.first, wanted.stop += row < all.stop;
        for (int64_t rank = 0; all.group != NULL && rank <= all.group->count; rank++)
            wanted.borders[rank] += row < all.borders[rank];
    }
    for (int64_t at = 0; at < width; at += hidden)
        if (!coeld_gather_floats(&wanted, streams->y + at, hidden, width))
            return 0;
    return 1;
}
