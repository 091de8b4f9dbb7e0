/* Loads what the next block will read into the processor's caches, while a rank waits for an
 * all-reduce in decode. It only reads, so no result depends on it. */
#ifndef COELD_PRELOAD_H
#define COELD_PRELOAD_H

#include "../operators/pool.h"
#include "../operators/recurrent.h"
#include "../operators/streams.h"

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
} Walk;

void coeld_walk_norm(Walk *walk, const float *weight);
void coeld_walk_gates(Walk *walk, const StreamGates *gates);
void coeld_walk_attention(Walk *walk, const AttentionShape *shape, const Part *shards);
void coeld_walk_recurrent(Walk *walk, const Recurrent *mixer, const Part *shards);

/* The router. Only a layer without one has experts that are known in advance. */
void coeld_walk_experts(Walk *walk, const ExpertShape *shape, const Router *router,
                        const Part *parts);

/* All that applies to a node of a graph (ops.c). */
struct Node;
typedef void WalkNode(Walk *walk, const struct Node *node);

/* What a group loads during a pass. The waiting thread runs `work` as thread 0, and offers it to
 * the workers. Call `coeld_withdraw` on `work` before the pass ends. */
typedef struct Preload {
    IdleWork work;
    WalkNode *walk_node;
    const Pass *pass;
    int64_t rows, hidden;
    int64_t bytes;                     /* at most, by all threads together */
    _Atomic(const struct Node *) next; /* NULL: no block follows */
} Preload;

Preload coeld_new_preload(WalkNode *walk_node, const Pass *pass, int64_t rows, int64_t hidden,
                          int64_t bytes);

#endif
