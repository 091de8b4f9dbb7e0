/* What matrices, attention and experts have in common: rounded rows, tasks for threads, and the sum that
 * both halves of a layer end with. */
#ifndef COELD_TILES_H
#define COELD_TILES_H

#include "layers.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

enum {
    ALIGNED = 64,
    TILE_MAX = 256,  /* outputs of a task */
    AT_ONCE = 64,    /* rows of activations that a task has on its stack */
    SOME_ROWS = 8,   /* of a task */
    PROMPT_MIN = 16, /* rows */
    TILE_MIN = 64,   /* outputs of a task in decode */
    DECODE_TASKS = 8 /* for each thread: at the end of a loop, threads wait for half a task on average */
};

static inline int64_t fewer(int64_t a, int64_t b) { return a < b ? a : b; }

static inline size_t aligned(size_t size) { return (size + ALIGNED - 1) / ALIGNED * ALIGNED; }

/* Aligned memory for as long as an operator runs, on the thread that called it; NULL: there is none. It comes from the
 * operator's stack while that lasts, as a rule throughout decode: the heap's free lists are cold after every matrix. */
void *scratch_new(size_t size);
void scratch_free(void *memory);

/* This thread's scratch memory from now on; none with NULL. */
void scratch_use(char *memory, size_t size);

/* Tasks of SOME_ROWS rows. */
static inline size_t row_groups(int64_t rows) { return (size_t)((rows + SOME_ROWS - 1) / SOME_ROWS); }

/* Outputs of a task: an eighth, so that two, four or eight threads have equal shares, but not so few
 * that reading begins anew all the time. */
static inline int64_t tile_of(int64_t n)
{
    const int64_t eighth = (n / 8 + 7) / 8 * 8;
    return eighth < TILE_MAX / 4 ? TILE_MAX / 4 : eighth > TILE_MAX ? TILE_MAX : eighth;
}

static inline int64_t tasks_of(int64_t n, int64_t size) { return (n + size - 1) / size; }

/* Outputs of a task, at most `widest`, for `count` ranges of `n` outputs and so many rows. A prompt gets narrower
 * tasks where threads would else be idle in the last round. In decode, where a task costs little to start and threads
 * arrive at different times, each thread gets DECODE_TASKS. */
int64_t task_size(const Team *team, int64_t rows, int64_t widest, int64_t n, int64_t count);

/* The same for one range. */
static inline int64_t tile_for(const Team *team, int64_t rows, int64_t n) { return task_size(team, rows, tile_of(n), n, 1); }

/* Room for `count` rows of `k` activations as matrix `m` wants them: at `memory`, or new (0: there is none). */
Rows rows_at(char *memory, const Matrix *m, int64_t k, int64_t count);
int rows_new(Rows *rows, const Matrix *m, int64_t k, int64_t count);
void rows_free(Rows *rows);

/* The same rows from `first` on. */
Rows rows_from(const Rows *rows, int64_t first);

void rows_copy(Rows to, Rows from, int64_t count);

/* Give a row `values` activations, from `first` on: whole blocks. */
void rows_put(const Processor *with, const Rows *rows, const Matrix *m, int64_t row, int64_t first, const float *x,
              int64_t values);

/* All of x (count, k), in new room. */
int rows_of(const Team *team, Rows *rows, const Matrix *m, int64_t k, const float *x, int64_t count);

/* out[i * stride + j] = row i times weight row first + j, and its bias. */
void rows_times(const Processor *with, const Rows *rows, int64_t count, const int32_t *which, const Matrix *m,
                int64_t first, int64_t n, float *out, int64_t stride);

/* A row of a matrix with `k` columns. */
typedef struct {
    const Matrix *matrix; /* NULL: none */
    int64_t k, row;
} WeightRow;

/* The same for a thread that goes on with the weights at `next`, which are prefetched meanwhile. */
void rows_times_before(const Processor *with, const Rows *rows, int64_t count, const int32_t *which, const Matrix *m,
                       int64_t first, int64_t n, float *out, int64_t stride, WeightRow next);

/* What an expert or a shard adds to some rows: its inner rows times its last matrix. */
typedef struct {
    const Matrix *matrix; /* NULL: `inner.x` is the product already (gpu.h) */
    Rows inner;
    int64_t count;
    int32_t *which; /* NULL: all rows */
    float *gates;   /* NULL: all 1 */
    const Borrower *borrowers; /* for each row of the stream, or NULL */
} Term;

/* y = residual + these terms, and those of the other devices that are `working` (a bit for each place). 0: no memory. */
int coeld_add_terms(const Team *team, const Stream *stream, const Term *terms, int64_t count, uint64_t working);

/* The same in several calls, so that weights need not be in memory all at once. `sums` is NULL at first; the last
 * call frees it. */
int coeld_add_early_terms(const Team *team, const Stream *stream, const Term *terms, int64_t count, double **sums);
int coeld_add_last_terms(const Team *team, const Stream *stream, const Term *terms, int64_t count, uint64_t working,
                         double *sums);

#endif
