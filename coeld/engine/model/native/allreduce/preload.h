/* Loads what the next block will read into the processor's caches, while a rank waits for an
 * all-reduce in decode. It only reads, so no result depends on it. */
#ifndef COELD_PRELOAD_H
#define COELD_PRELOAD_H

#include "../operators/pool.h"
#include "../operators/recurrent.h"
#include "../operators/streams.h"

enum { PREDICTED_MAX = 16 };

/* The experts that the next router will probably choose. A worker that is late may read them while
 * they are replaced, and then loads the wrong ones. */
typedef struct {
    _Atomic int32_t count, experts[PREDICTED_MAX];
} Prediction;

/* Goes through the memory that one thread of the pool will read in a block, in the order of
 * reading. Most caches belong to one core, so a walk divides each loop among the threads as the
 * pool does. */
typedef struct Walk {
    const Pass *pass;
    int64_t rows, hidden; /* of the block's input */
    int64_t thread, threads;
    int (*visit)(void *data, const void *from, int64_t bytes); /* returns 0 to end the walk */
    void *data;
    int64_t ended;
    const Prediction *prediction;
} Walk;

void coeld_walk_norm(Walk *walk, const float *weight);
void coeld_walk_gates(Walk *walk, const StreamGates *gates);
void coeld_walk_attention(Walk *walk, const AttentionShape *shape, const Part *shards);
void coeld_walk_recurrent(Walk *walk, const Recurrent *mixer, const Part *shards);

/* The gate and up matrices of the predicted and the shared experts; the prediction has read the
 * router. Without a prediction, only the router. In a layer that has none, all experts. */
void coeld_walk_experts(Walk *walk, const ExpertShape *shape, const Router *router,
                        const Part *parts);

/* All that applies to a node of a graph (ops.c). */
struct Node;
typedef void WalkNode(Walk *walk, const struct Node *node);

/* Predicts a node's experts from a row `x` of an earlier node's input; none if it has no router. */
typedef void PredictNode(Prediction *prediction, const struct Node *node, const Pass *pass,
                         const float *x, int64_t hidden);

/* What a group loads during a pass. Call `coeld_withdraw` on `work` before the pass ends. */
typedef struct Preload {
    IdleWork work;
    WalkNode *walk_node;
    PredictNode *predict_node;
    const Pass *pass;
    int64_t rows, hidden;
    int64_t bytes;                     /* at most, by all threads together */
    _Atomic(const struct Node *) next; /* NULL: no block follows */
    const float *x;                    /* the input of the running node */
    Prediction prediction;
} Preload;

Preload coeld_new_preload(WalkNode *walk_node, PredictNode *predict_node, const Pass *pass,
                          int64_t rows, int64_t hidden, int64_t bytes);

/* Loads on all threads of the pool. Returns when the caller has loaded its part, or is no longer
 * idle. */
void coeld_preload(Preload *preload, IsIdle *is_idle, void *data);

#endif
