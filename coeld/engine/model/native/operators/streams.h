/* Several residual streams with gates (Qwen4): see Streams and Ngrams in coeld/store/qwen4.py. A row of hidden states
 * holds a token's streams side by side.
 *
 * In decode every rank of a group repeats the gates: dividing them would add two exchanges to every block.
 * A prompt's rows are divided among the ranks instead: each keeps the
 * streams of its own rows only, and the other rows of its hidden states are undefined until `coeld_collect_streams`. A
 * block's all-reduce then becomes an all-gather of its input and a reduce-scatter of its output, with as many bytes. For
 * that the input is rounded to whole steps, on a single device too.
 *
 * With two micro-batches (step.h) a block always takes three turns: for its gates, for what precedes its last matrices,
 * and for these. The second micro-batch lags one more turn, so that neither exchange waits beside the short gates:
 *
 *     first    gates | gather | inner  |        | last   | scatter | gates | gather
 *     second         | last   | scatter| gates  | gather | inner   |       | last        */
#ifndef COELD_STREAMS_H
#define COELD_STREAMS_H

#include "../allreduce/step.h"
#include "tiles.h"

enum { STREAMS_MAX = 8 }; /* as in coeld/store/qwen4.py */

/* The gates of one block. coeld/engine/model/streams.py fills in this struct and NgramLayer. */
typedef struct {
    int64_t count, rank;
    Matrix down, up;
    const float *norm;   /* (count, hidden) */
    const float *inject; /* (stream that is read, stream that is written, hidden); NULL before the head */
} StreamGates;

/* Who keeps the streams of which rows. */
typedef struct {
    Group *group;                   /* NULL: this device has all rows */
    int64_t first, stop;            /* its own */
    int64_t borders[GROUP_MAX + 1]; /* of each rank's, with a group */
} RowShares;

/* The same on all ranks, in proportion to their speed. `pass` may be NULL. */
RowShares coeld_share_rows(const Pass *pass, int64_t rows);

/* All-gather of x (rows, width), bit for bit, whose rows are `stride` apart. 0: no memory. */
int coeld_gather_floats(const RowShares *shares, float *x, int64_t width, int64_t stride);

/* y (count, width) = these rows of the hidden states x (rows, width), on every rank. NULL: all. 0: no memory. */
int coeld_collect_streams(const Stream *streams, int64_t stream_count, const int64_t *which, int64_t count);

/* y (rows, hidden) = the head's input. 0: no memory. */
int coeld_mix_streams(const Team *team, const StreamGates *gates, float epsilon, const Stream *streams);

/* A mixer or feed-forward block between its gates. */
typedef struct {
    Stream stream; /* what the block computes: it has no residual */
    const Stream *streams;
    int64_t count;
    RowShares shares;
    float *weights; /* (own rows, count): of the block's output in each stream */
} GatedBlock;

/* Make a block's input. 0: no memory. */
int coeld_begin_block(const Team *team, const StreamGates *gates, float epsilon, const Stream *streams, GatedBlock *block);

/* Add its output to the streams, if it is `done`, and free it. */
void coeld_end_block(const Team *team, const GatedBlock *block, int done);

typedef struct {
    int64_t layer, slots; /* its row of a page's counts and offsets; as in Place */
    int64_t count, width; /* of streams; of a token's rows of the table */
    int64_t taps, dilation;
    Matrix key, value;
    const float *key_norm, *query_norm, *conv_norm, *tap_weights;
} NgramLayer;

/* y = x + what the pass's rows of the n-gram table add to the streams. 0: no memory. */
int coeld_add_ngrams(const Team *team, const NgramLayer *layer, float epsilon, const Stream *streams);

/* The whole number that has a float's bits, and back. What a peer has sent may be out of range. */
static inline double as_number(float value) { return (union { float value; int32_t bits; }){value}.bits; }
static inline float as_float(double number)
{
    return (union { int32_t bits; float value; }){fabs(number + 0.5) < 0x1p31 ? (int32_t)number : 0}.value;
}

#endif
