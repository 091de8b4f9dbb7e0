/* What the operators compute. */
#ifndef COELD_LAYERS_H
#define COELD_LAYERS_H

#include "../kernels/rows.h"

/* What computes: a processor's kernels, and threads. */
typedef struct Team {
    const Processor *with;
    /* Call work(data, i) for every i below `count`, side by side where there are threads. */
    void (*share)(const struct Team *, void (*work)(void *, size_t), size_t count, void *data);
    int64_t threads;
} Team;

/* An expert, or a shard of attention. Rows of the first matrix are gate and up by turns, or queries, then keys,
 * then values; the last one leads back to the residual stream. Tiled matrices are not fused, because each has
 * its own format: `first` is then gate and up, or q, k and v. */
typedef struct {
    Matrix first[3], last;
    const struct Session *session; /* ONNX Runtime computes this expert, whose matrices are then empty; or NULL */
    uint64_t holders;              /* in a group: a bit for the place of each device that has it */
} Part;

enum { SHARDS_MAX = 8 }; /* as in coeld/sizing/shares.py */

/* Byte offsets in a page of the KV cache (coeld/engine/model/kv_cache/page_format.py). A page begins with int32 (layers,
 * slots + 1): how many tokens it has of each shard, and of the saved inputs. */
typedef struct {
    int64_t bits;               /* of keys and values */
    int64_t blocks;             /* of full attention: a block for each KV head of each shard, see flash.h */
    int64_t saved, saved_bytes; /* by layer, the quantized inputs of recurrent mixers, and their size */
    int64_t states;             /* of the recurrent layers (recurrent.h), or the blocks of sliding-window layers */
} PageFormat;

/* A page of the KV cache. Each has its own order of shards. */
typedef struct {
    char *memory;
    const int64_t *offsets; /* (layers, slots): of each shard, from `blocks` or `states` */
} Page;

/* Where a layer's mixer is in the table of shards and in a page. */
typedef struct {
    int64_t layer, shards, slots; /* `slots`: the most shards that any layer has */
    Matrix form;                  /* bits and block of the first matrices */
} Place;

/* The tokens of an image: see ImageSpan in coeld/engine/model/batch.py. */
typedef struct {
    int64_t start, rows, columns, bidirectional, row_frequencies, column_frequencies;
} ImageSpan;

static inline int64_t image_stop(const ImageSpan *image) { return image->start + image->rows * image->columns; }

/* Consecutive tokens of one sequence in a batch. */
typedef struct {
    const Page *pages;
    int64_t position, count;
    const ImageSpan *images; /* of the whole sequence, in order */
    int64_t image_count;
    /* Only for recurrent layers, see recurrent.h: */
    int64_t draft;       /* so many of the last tokens may be rejected */
    const Page *live;    /* the sequence's own state */
    const uint8_t *keep; /* for each page, KEEP_STATE and KEEP_INPUTS */
    /* Attention is pruned between these positions, see Pruning in coeld/engine/model/batch.py: */
    int64_t pruned_start, pruned_stop, page_percent;
} Segment;

/* Supplies offloaded experts, whose Part in a Pass has no weights, in waves as they arrive in memory. */
typedef struct {
    /* Returns the number of parts in the next wave, which stay valid until the next call; -1: the pass has failed. A
     * layer's first call has the batch's rows, and does not wait; all further ones have 0. */
    int64_t (*next)(int64_t first_part, int64_t rows);
    int32_t *asking;     /* for the first call: how many rows ask each offloaded part of the layer */
    const int32_t *wave; /* indices into `parts` */
    const Part *parts;   /* of the layer */
} Pager;

/* What is counted for each segment of a pass: see RowCount in coeld/engine/model/batch.py. */
typedef enum {
    COUNT_ONNXRUNTIME,
    COUNT_FUSED,
    COUNT_DROPPED,
    COUNT_PAGES,
    COUNT_SKIPPED_PAGES,
    COUNT_GROUP_ROWS,
    COUNT_UNSENT_ROWS,
    ROW_COUNTS
} RowCount;

typedef enum { MIXER, FEED_FORWARD } BlockKind;

/* What a layer does with a token's row; all 0 unless the token is pruned. See `row_plans` in coeld/engine/model/batch.py. */
typedef struct {
    float leaving[2]; /* by BlockKind: the share of its window that leaves the batch */
    float coarse;     /* replaces the pass's, if it is larger. If the pass has none, only the total is rounded. */
} RowPlan;

/* A batch on its way through layers. coeld/engine/model/native/structs.py has the same struct. */
typedef struct {
    const Part *experts, *shards; /* layer by layer */
    struct Group *group;          /* NULL: this device computes all */
    Pager *pager;                 /* NULL: all experts are in memory */
    struct Gpu *gpu;              /* see gpu.h; may be NULL */
    const float *cosine, *sine;   /* (positions, frequencies of all ropes) */
    const Segment *segments;
    int64_t segment_count;
    int64_t first_logit, logits; /* this rank's part of the vocabulary */
    PageFormat page;
    const uint8_t *limits; /* (pruned_layers, rows): see Stream */
    const RowPlan *plans;  /* (pruned_layers, rows); either may be NULL */
    int64_t pruned_layers; /* the model's first so many layers have limits and plans */
    const float *ngrams;   /* (rows, width) of the embedding table, if a layer of the pass reads it */
    const float *embedded; /* (rows, hidden): the first layer's input, for per-layer embeddings */
    const int64_t *outputs; /* the rows that go further than the last layer's mixer, ascending */
    int64_t output_count;
    float *gates;           /* (rows, experts), only for the operator Experts */
    uint32_t *row_counts;   /* (segments, ROW_COUNTS), or NULL */
    float step;   /* of sums, as a part of the mean magnitude in a row of the residual stream */
    float coarse; /* a larger one, to which each device rounds its sum before it is sent; 0: nothing is lost */
    int32_t tight; /* whether sums are entropy-coded: see coeld_pack */
    /* Out, for coeld/engine/model/work_speed.py: */
    int64_t neuron_rows;        /* of the routed experts that were computed here */
    int64_t own_shards, shards_seen; /* of all mixers: those that were computed here, and all */
    int64_t context_ns;         /* of attention to the KV cache */
    int64_t reusing_rows;       /* the part of neuron_rows beyond the first row of each neuron */
} Pass;

/* What takes the place of a row's residual in a model with several residual streams (streams.h). */
typedef struct {
    float magnitude;
    int32_t rank; /* the only one that needs the row's sums, ascending with the rows; or EVERY_RANK in all rows */
} RowSums;

/* Half a layer: y = residual + what its parts make of x, all (rows, hidden).
 *
 * What each part gives is rounded to whole steps, far finer than what rounding x to int8 has lost. Whole numbers
 * have the same sum in any order. So no bit depends on who computes what, each device sends one row whichever
 * parts it has, and that takes less than half the bytes of float32. */
typedef struct {
    Pass *pass;
    const float *x, *residual;
    float *y;
    int64_t rows, hidden;
    float unit; /* without a residual: what stands in for its magnitude */
    const uint8_t *limits; /* (rows), or NULL: see Pruning.experts in batch.py; 0: no feed-forward block at all */
    const RowSums *sums;   /* (rows), or NULL */
    const int64_t *origins; /* (rows): which token of the pass each row is; NULL: the one of its own index */
    int outputs_only;       /* only the pass's outputs are read from y */
    const RowPlan *plans;   /* (tokens of the pass), or NULL */
} Stream;

static inline int64_t origin_of(const Stream *stream, int64_t row) { return stream->origins ? stream->origins[row] : row; }

/* Add to a count of the row's segment. Two micro-batches share their counts. */
static inline void coeld_count_row(const Stream *stream, int64_t row, RowCount kind, int64_t count)
{
    const Pass *pass = stream->pass;
    if (pass->row_counts == NULL)
        return;
    int64_t segment = 0;
    for (int64_t token = origin_of(stream, row); token >= pass->segments[segment].count; segment++)
        token -= pass->segments[segment].count;
    __atomic_add_fetch(&pass->row_counts[segment * ROW_COUNTS + kind], count, __ATOMIC_RELAXED);
}

#define MAGNITUDE_MIN 1e-6f /* of a row, so that one of zeros has steps, too */

/* The mean of magnitudes, in which a few huge values count less than in that of squares. */
float coeld_magnitude(const float *x, int64_t n);

/* y (rows, n) = x (rows, k) @ W.T + b. All return 0 if there is no memory. */
int coeld_linear(const Team *team, const Matrix *matrix, int64_t n, int64_t k, const float *x, int64_t rows,
                 float *y);

/* y (rows, n) = x with a root mean square of 1, times `weight`. */
void coeld_norm(const Team *team, const float *x, const float *weight, float epsilon, int64_t rows, int64_t n,
                float *y);

/* x = 1 / (1 + exp(-x)) */
static inline void sigmoids(const Processor *with, float *x, int64_t n)
{
    for (int64_t i = 0; i < n; i++)
        x[i] = -x[i];
    with->exponentials(x, n);
    for (int64_t i = 0; i < n; i++)
        x[i] = 1 / (1 + x[i]);
}

/* Which experts rows ask: see Routing in coeld/store/shape.py. */
typedef struct {
    int64_t experts, chosen, sigmoid, renormalise;
    float scale, epsilon;
    const Matrix *matrix;    /* NULL: all, with a weight of 1; or none, if none are `chosen` */
    const float *correction; /* (experts), or NULL: counts for who is chosen */
    const float *score;      /* (hidden): of the shared expert; NULL: its weight is 1 */
    const float *scales;     /* (experts), or NULL: of each one's weight */
} Router;

/* Weights of experts in rows; 0 where one is not asked. */
typedef struct {
    int64_t count;
    float *routed, *shared; /* (rows, count), (rows) */
} Gates;

/* Fill in those of a stream. 0: no memory. */
int coeld_route(const Team *team, const Router *router, const Stream *stream, const Gates *gates);

/* Logits y (rows, n) = x (rows, k) @ W[first:first + n].T. Of each row also what rounding it to int8 loses is
 * multiplied and added: activations of about 15 bits for the price of a second row, which is nothing while memory
 * is the limit. It halves the error of the logits. A tiled head does without: its activations have a scale per 32
 * values. */
int coeld_head(const Team *team, const Matrix *matrix, int64_t first, int64_t n, int64_t k, const float *x,
               int64_t rows, float *y);

typedef struct {
    int64_t count, width;
    int64_t shared, shared_width; /* slices of the shared expert, which follow the others */
    Activation activation;
} ExpertShape;

/* Adds gate * expert(x) of each. Experts that are `gates->count` apart are slices or stripes of one. */
int coeld_experts(const Team *team, const ExpertShape *shape, const Part *experts, const Stream *stream,
                  const Gates *gates);

/* Selects what sparse attention sees: see Indexer in coeld/store/qwen4.py, and indexer.c. */
typedef struct {
    int64_t heads, dim, budget; /* `budget`: in tokens; 0: attention is dense */
    const Matrix *q, *k;
    const float *q_norm, *k_norm;
} Indexer;

typedef struct {
    Place place;
    int64_t heads, kv_heads;                   /* of each shard */
    int64_t dim, window;                       /* 0: no window */
    int64_t rope_first, rope_half, rope_all;   /* its frequencies, among those of a position in the pass's tables */
    int64_t gated, value_norm, keys_as_values; /* see Attention in coeld/store/shape.py */
    float scale, epsilon;
    const float *q_norm, *k_norm; /* NULL: none */
    int64_t normed_together;      /* whether these are of all heads, not of each */
    const float *sinks;           /* for all heads: logits of a key without a value; NULL: none */
    const float *balance;         /* (all KV heads, dim): see coeld/engine/model/balance.py */
    Indexer indexer;
    int64_t kv_distance; /* it has only queries, and reads the cache of the layer so far before it; 0: its own */
} AttentionShape;

/* Writes the segments' keys and values to their pages, and adds what each shard attends to. */
int coeld_attention(const Team *team, const AttentionShape *shape, const Part *shards, const Stream *stream);

/* ---- pruned tokens of a prompt: pruning.c ---------------------------------------------------- */

enum {
    UNPRUNED = 255,     /* as a limit; as in coeld/engine/model/batch.py */
    WINDOW_TOKENS = 128 /* as FUSION_TOKENS there */
};

/* A row at one expert. The rows that borrow a computed row's output form a list that begins at that row. */
typedef struct {
    int32_t next; /* a later row than the computed one; 0 ends the list */
    float gate;   /* of the borrowed output; 0: the row borrows nothing */
} Borrower;

/* Choose the rows that experts compute, by the stream's limits, none of which is 0. Returns (gates->count + 1, rows),
 * to be freed; NULL: no memory. Gates that are too small to be worth computing become 0. The other borrowers keep theirs
 * for a GPU, which cannot lend outputs and computes these rows. */
Borrower *coeld_fuse(const Team *team, const Stream *stream, const Gates *gates);

/* Whose output of a block a row gets. */
typedef struct {
    int32_t row; /* its own if it stays in the batch, else an earlier one that stays; -1: it skips the block */
    float weight;
} Lender;

/* The rows that stay in a block's batch. */
typedef struct {
    Stream stream;   /* may have no rows */
    BlockKind kind;
    Lender *lenders; /* (all rows); NULL: all stay */
} ActiveRows;

static inline int stays(const ActiveRows *active, int64_t row) { return active->lenders == NULL || active->lenders[row].row == row; }

/* Choose them by the stream's limits and plans. A borrower counts as fused at so many `experts`. 0: no memory. */
int coeld_gather_active(const Team *team, const Stream *all, BlockKind kind, int64_t experts, ActiveRows *active);

/* Copy their results back, and free them. The other rows become their residual times `scale`, plus what they borrow. */
void coeld_scatter_active(const Stream *all, const ActiveRows *active, float scale);

/* ---- blocks whose output is normed before it is added: post_norms.c ------------------------- */

/* The same stream, giving its sums alone. */
Stream coeld_unadded(const Stream *stream, float epsilon);

/* y = (residual + norm(y)) * scale. */
void coeld_add_normed(const Team *team, const Stream *stream, const float *weight, float epsilon, float scale);

typedef struct {
    const float *shared, *router, *after_routed, *after_shared, *after_both;
    float epsilon, scale; /* `scale`: of the layer's output */
} ParallelNorms;

/* Routed experts on the stream's x, and beside them the shared expert, each with norms of its own. */
int coeld_parallel_experts(const Team *team, const ExpertShape *shape, const Part *experts, const Router *router,
                           const ParallelNorms *norms, const Stream *stream);

/* One layer's part of per-layer embeddings: see layer_embedding.c. */
typedef struct {
    int64_t width, first, stride; /* of its values in a row of the pass's `ngrams` */
    const Matrix *in, *gate, *out;
    const float *norm, *post_norm;
    Activation activation;
    float epsilon, scale; /* `scale`: of the layer's output */
} LayerEmbedding;

int coeld_add_layer_embedding(const Team *team, const LayerEmbedding *layer, const Stream *stream);

/* x = cap * tanh(x / cap) */
void coeld_cap(const Team *team, float *x, int64_t n, float cap);

#endif
