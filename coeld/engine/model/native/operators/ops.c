/* Runs graphs: chains of operators, each of which reads the rows that the one before it has written.
 *
 *   Attention, DeltaNet, ShortConv, FeedForward   (n, H) -> (n, H)      each adds its result to its input
 *   LayerEmbedding                                (n, H) -> (n, H)      likewise
 *   Linear                                        (n, K) -> (n, columns)
 *   Head                                          (n, H) -> (n, the pass's logits)
 *   Experts                                       (n, H) -> (n, H)      the sum by the pass's gates
 *   PickOutputs                                   (n, H) -> (the pass's outputs, H)
 *   Ngrams, CollectStreams                        (n, C H) -> (n, C H)  these three: see streams.h
 *   MixStreams                                    (n, C H) -> (n, columns)
 *
 * An operator with a `norm` first normalizes its input. With `gates`, the address of StreamGates, rows have C streams,
 * and the gates replace norm and addition.
 *
 * `operators` lists the attributes of each; those that are not set are 0. Whoever sets an address keeps that memory for
 * as long as the graph may run (coeld/engine/model/graphs.py). */
#include <stdlib.h>
#include <string.h>

#include "../allreduce/preload.h"
#include "../allreduce/step.h"
#include "gpu.h"
#include "pool.h"
#include "recurrent.h"
#include "streams.h"

static const Processor *chosen;

/* Use the kernels called `name`; with NULL those that COELD_KERNELS names, or else the processor's best. Returns what
 * is used, NULL if it cannot be. */
const char *coeld_use(const char *name)
{
    const char *preferred = getenv("COELD_KERNELS");
    if (name == NULL && preferred != NULL && coeld_use(preferred) != NULL)
        return chosen->name;
    for (const Processor *const *one = coeld_processors; *one != NULL; one++)
        if ((*one)->usable() && (name == NULL || strcmp(name, (*one)->name) == 0))
            return (chosen = *one)->name;
    return NULL;
}

const char *coeld_in_use(void) { return chosen ? chosen->name : coeld_use(NULL); }

enum { SCRATCH_BYTES = 256 << 10 };

/* One operator of a graph. */
typedef struct Node {
    int (*run)(const struct Node *, const Team *, Stream *); /* returns 0 if there is no memory */
    const struct Attribute *attributes;
    const float *norm, *post_norms;
    const StreamGates *gates;
    int64_t columns, streams; /* `columns`: of the output; 0: as many as the input has */
    float epsilon;
    union {
        AttentionShape attention;
        Recurrent recurrent;
        const NgramLayer *ngrams;
        LayerEmbedding embedding;
        struct {
            const Matrix *matrix;
            float cap;
        };
        struct {
            ExpertShape experts;
            Router router;
            int64_t layer, first_part;
            float layer_scale;
        };
    };
} Node;

/* ---- the operators ----------------------------------------------------------------------- */

static int linear(const Node *self, const Team *team, Stream *stream)
{
    return coeld_linear(team, self->matrix, self->columns, stream->hidden, stream->x, stream->rows, stream->y);
}

static int head(const Node *self, const Team *team, Stream *stream)
{
    const Pass *pass = stream->pass;
    const MatrixRows own = {*self->matrix, pass->first_logit, pass->logits, stream->hidden};
    const int done = coeld_gpu_linear(team, pass, (GpuLinear){0, 0, &own, 1, 1, 0, stream->rows, stream->x, stream->y}) ||
                     coeld_head(team, self->matrix, own.first, own.n, stream->hidden, stream->x, stream->rows, stream->y);
    if (done && self->cap > 0)
        coeld_cap(team, stream->y, stream->rows * own.n, self->cap);
    return done;
}

static const Part *shards_of(const Place *place, const Stream *stream)
{
    return stream->pass->shards + place->layer * place->slots;
}

/* Give a block's stream the plans of its layer, and count the rows that an exact pass would all-reduce. */
static void begin_layer(Stream *stream, int64_t layer)
{
    const Pass *pass = stream->pass;
    if (pass->plans != NULL && layer < pass->pruned_layers)
        stream->plans = pass->plans + layer * stream->rows;
    for (int64_t row = 0; pass->group != NULL && pass->group->me == 0 && row < stream->rows; row++)
        coeld_count_row(stream, row, COUNT_GROUP_ROWS, 1);
}

static int attention(const Node *self, const Team *team, Stream *stream)
{
    begin_layer(stream, self->attention.place.layer);
    const Stream bare = coeld_unadded(stream, self->epsilon);
    const Part *shards = shards_of(&self->attention.place, stream);
    const int done = coeld_attention(team, &self->attention, shards, self->post_norms ? &bare : stream);
    if (done && self->post_norms != NULL)
        coeld_add_normed(team, stream, self->post_norms, self->epsilon, 1);
    return done;
}

static int delta_net(const Node *self, const Team *team, Stream *stream)
{
    begin_layer(stream, self->recurrent.place.layer);
    return coeld_delta_net(team, self->recurrent, shards_of(&self->recurrent.place, stream), stream);
}

static int short_conv(const Node *self, const Team *team, Stream *stream)
{
    begin_layer(stream, self->recurrent.place.layer);
    return coeld_short_conv(team, self->recurrent, shards_of(&self->recurrent.place, stream), stream);
}

static int feed_forward(const Node *self, const Team *team, Stream *stream)
{
    const Router *router = &self->router;
    const Part *parts = stream->pass->experts + self->first_part;
    if (self->post_norms != NULL && router->matrix != NULL) {
        const float *w = self->post_norms;
        const int64_t h = stream->hidden;
        const ParallelNorms norms = {w, w + h, w + 2 * h, w + 3 * h, w + 4 * h, self->epsilon, self->layer_scale};
        return coeld_parallel_experts(team, &self->experts, parts, router, &norms, stream);
    }
    float *room = scratch_new((size_t)(stream->rows * (router->experts + 1)) * sizeof *room);
    if (room == NULL)
        return 0;
    const Gates gates = {router->experts, room + stream->rows, room};
    const Stream bare = coeld_unadded(stream, self->epsilon);
    const int done = coeld_route(team, router, stream, &gates) &&
                     coeld_experts(team, &self->experts, parts, self->post_norms ? &bare : stream, &gates);
    if (done && self->post_norms != NULL)
        coeld_add_normed(team, stream, self->post_norms, self->epsilon, self->layer_scale);
    scratch_free(room);
    return done;
}

/* Rows that leave the batch are neither computed nor sent. If all do, there is no all-reduce. */
static int pruned_feed_forward(const Node *self, const Team *team, Stream *stream)
{
    begin_layer(stream, self->layer);
    if (stream->pass->limits != NULL && self->layer < stream->pass->pruned_layers)
        stream->limits = stream->pass->limits + self->layer * stream->rows;
    ActiveRows active;
    if (!coeld_gather_active(team, stream, FEED_FORWARD, self->router.matrix ? self->router.chosen : 0, &active))
        return 0;
    if (active.stream.rows == 0 && stream->sums != NULL) /* as its sums would: see streams.h */
        coeld_yield_turn(stream->pass->group);
    else if (active.stream.rows == 0)
        coeld_take_turn(stream->pass->group);
    const int done = active.stream.rows == 0 || feed_forward(self, team, &active.stream);
    coeld_scatter_active(stream, &active, self->layer_scale);
    return done;
}

static int experts(const Node *self, const Team *team, Stream *stream)
{
    const Gates gates = {self->experts.count, stream->pass->gates};
    stream->residual = NULL, stream->unit = MAGNITUDE_MIN;
    stream->limits = stream->pass->limits;
    return coeld_experts(team, &self->experts, stream->pass->experts, stream, &gates);
}

static int pick_outputs(const Node *self, const Team *team, Stream *stream)
{
    const Pass *pass = stream->pass;
    const int64_t hidden = stream->hidden;
    if (self->streams > 0)
        return coeld_collect_streams(stream, self->streams, pass->outputs, pass->output_count);
    for (int64_t i = 0; i < pass->output_count; i++)
        memcpy(stream->y + i * hidden, stream->x + pass->outputs[i] * hidden, (size_t)hidden * sizeof(float));
    return (void)team, 1;
}

static int ngrams(const Node *self, const Team *team, Stream *stream)
{
    return coeld_add_ngrams(team, self->ngrams, self->epsilon, stream);
}

static int layer_embedding(const Node *self, const Team *team, Stream *stream)
{
    return coeld_add_layer_embedding(team, &self->embedding, stream);
}

static int collect_streams(const Node *self, const Team *team, Stream *stream)
{
    return (void)team, coeld_collect_streams(stream, self->streams, NULL, stream->rows);
}

static int mix_streams(const Node *self, const Team *team, Stream *stream)
{
    return coeld_mix_streams(team, self->gates, self->epsilon, stream);
}

/* ---- what the next block reads ----------------------------------------------------------- */

static int is_block(const Node *node)
{
    return node->run == attention || node->run == delta_net || node->run == short_conv || node->run == pruned_feed_forward;
}

/* The first block from `node` on; NULL: there is none before `end`. */
static const Node *find_block(const Node *node, const Node *end)
{
    while (node < end && !is_block(node))
        node++;
    return node < end ? node : NULL;
}

void coeld_walk_node(Walk *walk, const Node *node)
{
    const Stream stream = {(Pass *)walk->pass};
    if (node->gates != NULL) {
        walk->hidden /= node->gates->count;
        coeld_walk_gates(walk, node->gates);
    }
    if (node->norm != NULL)
        coeld_walk_norm(walk, node->norm);
    if (node->run == attention)
        coeld_walk_attention(walk, &node->attention, shards_of(&node->attention.place, &stream));
    else if (node->run == delta_net || node->run == short_conv)
        coeld_walk_recurrent(walk, &node->recurrent, shards_of(&node->recurrent.place, &stream));
    else if (node->run == pruned_feed_forward)
        coeld_walk_experts(walk, &node->experts, &node->router, walk->pass->experts + node->first_part);
}

/* ---- running a graph --------------------------------------------------------------------- */

static int run_gated(const Node *self, const Team *team, Stream *stream)
{
    GatedBlock block;
    if (!coeld_begin_block(team, self->gates, self->epsilon, stream, &block))
        return 0;
    block.stream.origins = stream->origins;
    block.stream.outputs_only = stream->outputs_only;
    const int done = self->run(self, team, &block.stream);
    coeld_end_block(team, &block, done);
    return done;
}

static int run_normed(const Node *self, const Team *team, Stream *stream)
{
    if (self->gates != NULL && self->gates->inject != NULL)
        return run_gated(self, team, stream);
    float *normed = NULL;
    if (self->norm != NULL) {
        if ((normed = scratch_new((size_t)(stream->rows * stream->hidden) * sizeof *normed)) == NULL)
            return 0;
        coeld_norm(team, stream->x, self->norm, self->epsilon, stream->rows, stream->hidden, normed);
        stream->x = normed;
    }
    const int done = self->run(self, team, stream);
    scratch_free(normed);
    return done;
}

static int run_node(const Node *self, const Team *team, Stream stream)
{
    Group *group = stream.pass ? stream.pass->group : NULL;
    if (self->run != pruned_feed_forward || self->gates != NULL) /* routing needs no turn: see coeld_experts */
        coeld_take_turn(group);
    const int done = run_normed(self, team, &stream);
    if (done && self->run != layer_embedding) /* too short to hide the other micro-batch's all-reduce */
        coeld_pass_turn(group);
    return done;
}

/* y = what `count` nodes make of x (rows, columns). Only the last node may widen the rows. `pass` may be NULL if none
 * uses it. Returns 0 if there is no memory, or the pass's pager has failed. */
int64_t coeld_run(const Node *nodes, int64_t count, Pass *pass, const float *x, int64_t rows, int64_t columns, float *y)
{
    const size_t size = aligned((size_t)(rows * columns) * sizeof *x);
    char *between = count > 1 ? aligned_alloc(ALIGNED, 2 * size) : NULL; /* each node writes the half that it does not read */
    const Team team = coeld_team(chosen);
    _Alignas(ALIGNED) char scratch[SCRATCH_BYTES];
    const int64_t *origins = NULL;
    Group *group = pass ? pass->group : NULL;
    Preload preload = coeld_new_preload(coeld_walk_node, pass, rows, columns, group ? group->preload_bytes : 0);
    if (preload.bytes > 0)
        group->preload = &preload.work;
    int done = count == 1 || between != NULL;
    for (int64_t i = 0; done && i < count; i++) {
        float *out = i + 1 < count ? (float *)(between + i % 2 * size) : y;
        scratch_use(scratch, sizeof scratch);
        if (preload.bytes > 0)
            preload.next = find_block(&nodes[i + 1], nodes + count);
        const int outputs_only = i + 1 < count && nodes[i + 1].run == pick_outputs;
        done = run_node(&nodes[i], &team, (Stream){pass, x, x, out, rows, columns, .origins = origins, outputs_only});
        x = out;
        if (nodes[i].run == pick_outputs)
            rows = pass->output_count, origins = pass->outputs;
        columns = nodes[i].columns ? nodes[i].columns : columns;
    }
    if (done)
        coeld_pass_turn(group);
    if (preload.bytes > 0) {
        group->preload = NULL;
        coeld_withdraw(&preload.work);
    }
    scratch_use(NULL, 0);
    free(between);
    return done;
}

/* ---- building a graph -------------------------------------------------------------------- */

typedef struct Attribute {
    const char *name;
    size_t at;    /* in a Node */
    int is_float; /* else it is an int64 or an address */
} Attribute;

#define NAMED(name, member) {name, offsetof(Node, member), _Generic((Node){0}.member, float: 1, default: 0)}
#define OWN(member) NAMED(#member, member)
#define ATTENTION(member) NAMED(#member, attention.member)
#define RECURRENT(member) NAMED(#member, recurrent.member)
#define EMBEDDING(member) NAMED(#member, embedding.member)
#define ROUTER(member) NAMED(#member, router.member)
#define ACTIVATION(member) NAMED(#member, experts.activation.member)
#define OF_BLOCKS OWN(norm), OWN(epsilon), OWN(gates)
#define OF_MIXERS(kind)                                                                                       \
    OF_BLOCKS, NAMED("epsilon", kind.epsilon), NAMED("layer", kind.place.layer),                              \
        NAMED("shards", kind.place.shards), NAMED("slots", kind.place.slots),                                 \
        NAMED("bits", kind.place.form.bits), NAMED("block", kind.place.form.block)
#define OF_RECURRENT OF_MIXERS(recurrent), RECURRENT(width), RECURRENT(inner), RECURRENT(taps), RECURRENT(tap_weights)
#define OF_EXPERTS                                                                                            \
    NAMED("count", experts.count), NAMED("width", experts.width), ACTIVATION(alpha), ACTIVATION(beta),        \
        ACTIVATION(limit), ACTIVATION(cubic)
#define OPERATOR(name, run, ...) {name, run, (const Attribute[]){__VA_ARGS__, {NULL}}}

static const struct {
    const char *name;
    int (*run)(const Node *, const Team *, Stream *);
    const Attribute *attributes;
} operators[] = {
    OPERATOR("Attention", attention, OF_MIXERS(attention), OWN(post_norms), ATTENTION(heads), ATTENTION(kv_heads),
             ATTENTION(dim), ATTENTION(window), ATTENTION(rope_first), ATTENTION(rope_half), ATTENTION(rope_all),
             ATTENTION(gated), ATTENTION(value_norm), ATTENTION(keys_as_values), ATTENTION(scale), ATTENTION(q_norm),
             ATTENTION(k_norm), ATTENTION(normed_together), ATTENTION(sinks), ATTENTION(balance), ATTENTION(kv_distance),
             NAMED("budget", attention.indexer.budget),
             NAMED("index_heads", attention.indexer.heads), NAMED("index_dim", attention.indexer.dim),
             NAMED("index_q", attention.indexer.q), NAMED("index_q_norm", attention.indexer.q_norm),
             NAMED("index_k", attention.indexer.k), NAMED("index_k_norm", attention.indexer.k_norm)),
    OPERATOR("DeltaNet", delta_net, OF_RECURRENT, RECURRENT(gate_width), RECURRENT(heads), RECURRENT(dim),
             RECURRENT(grouped), RECURRENT(sigmoid_gate), RECURRENT(decay), RECURRENT(decay_bias),
             NAMED("alpha", recurrent.rates[0]), NAMED("beta", recurrent.rates[1]), NAMED("head_norm", recurrent.norm)),
    OPERATOR("ShortConv", short_conv, OF_RECURRENT),
    OPERATOR("FeedForward", pruned_feed_forward, OF_BLOCKS, OF_EXPERTS, OWN(post_norms), OWN(layer), OWN(first_part),
             OWN(layer_scale), NAMED("shared", experts.shared), NAMED("shared_width", experts.shared_width),
             NAMED("router", router.matrix), NAMED("routed", router.experts), NAMED("router_epsilon", router.epsilon),
             ROUTER(chosen), ROUTER(sigmoid), ROUTER(renormalise), ROUTER(scale), ROUTER(correction), ROUTER(score),
             ROUTER(scales)),
    OPERATOR("LayerEmbedding", layer_embedding, EMBEDDING(width), EMBEDDING(first), EMBEDDING(stride),
             NAMED("ple_in", embedding.in), NAMED("ple_gate", embedding.gate), NAMED("ple_out", embedding.out),
             NAMED("ple_norm", embedding.norm), NAMED("ple_post_norm", embedding.post_norm), EMBEDDING(epsilon),
             EMBEDDING(scale), NAMED("alpha", embedding.activation.alpha), NAMED("cubic", embedding.activation.cubic)),
    OPERATOR("Linear", linear, OWN(matrix), OWN(columns)),
    OPERATOR("Head", head, OWN(matrix), OWN(norm), OWN(epsilon), OWN(cap)),
    OPERATOR("Experts", experts, OF_EXPERTS),
    OPERATOR("PickOutputs", pick_outputs, OWN(streams)),
    OPERATOR("Ngrams", ngrams, OWN(ngrams), OWN(epsilon)),
    OPERATOR("CollectStreams", collect_streams, OWN(streams)),
    OPERATOR("MixStreams", mix_streams, OWN(gates), OWN(columns), OWN(epsilon)),
};

int64_t coeld_node_bytes(void) { return sizeof(Node); }

/* Make a node of zeros that operator. Returns 0 if there is none of this name. */
int64_t coeld_set_operator(Node *node, const char *name)
{
    coeld_in_use(); /* so that kernels are chosen before any graph runs */
    for (size_t i = 0; i < sizeof operators / sizeof *operators; i++)
        if (strcmp(name, operators[i].name) == 0)
            node->run = operators[i].run, node->attributes = operators[i].attributes;
    return node->run != NULL;
}

/* Set an attribute to `integer` or `real`, by its type. Returns 0 if the operator has none of this name. */
int64_t coeld_set_attribute(Node *node, const char *name, int64_t integer, float real)
{
    int64_t found = 0;
    for (const Attribute *one = node->attributes; one->name != NULL; one++) {
        if (strcmp(name, one->name) != 0)
            continue;
        if (one->is_float)
            memcpy((char *)node + one->at, &real, sizeof real);
        else
            memcpy((char *)node + one->at, &integer, sizeof integer);
        found = 1;
    }
    return found;
}
