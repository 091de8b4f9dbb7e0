/* Operators for ONNX Runtime, domain "coeld", over weights that lie where they are mapped.
 *
 *   Attention(x (n, H), norm (H)?, pass (1), q_norm?, k_norm?, sinks (heads)?, post_norm (H)?,
 *             index_q (6)?, index_k (6)?, index_q_norm?, index_k_norm?) -> (n, H)
 *   DeltaNet(x (n, H), norm (H)?, pass (1), taps, alpha (6), beta (6), decay, decay_bias, head_norm) -> (n, H)
 *   ShortConv(x (n, H), norm (H)?, pass (1), taps) -> (n, H)
 *   FeedForward(x (n, H), norm (H)?, pass (1), router (6)?, correction (E)?, score (H)?, scales (E)?,
 *               parallel norms (5, H)?) -> (n, H)
 *   Linear(x (n, K), norm (K)?, pass (1)?, matrix (6)) -> (n, N)         with a pass: that rank's logits
 *   Experts(x (n, H), norm (H)?, pass (1), residual (n, H), gates (n, E)) -> (n, H)
 *   Ngrams(x (n, C H), -, pass (1)) -> (n, C H)                          these three: see streams.h
 *   CollectStreams(x (n, C H), -, pass (1), rows (m)?) -> (m or n, C H)
 *   MixStreams(x (n, C H)) -> (n, H)
 *
 * Each begins by normalising x, if it is given a `norm`; the first four add their result to x. A layer is only two
 * nodes because each finds ONNX Runtime's caches cold, and all devices of a group pay for that alike.
 *
 * With the attribute `gates`, the address of StreamGates, x has C streams, and the gates replace norm and addition.
 *
 * Their attributes are listed in `operators`. `matrix` and `router` are a Matrix and `pass` the address of a Pass
 * (layers.h), as int64. Whoever makes these keeps the memory that they name for as long as a session may run. */
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "../allreduce/step.h"
#include "gpu.h"
#include "ort.h"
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

enum { X, NORM, PASS, OWN, INPUTS_MAX = 11, SCRATCH_BYTES = 256 << 10 };

/* Of an operator, with the inputs that are its own; returns 0 if there is no memory. */
struct Kernel;
typedef int Run(const struct Kernel *, const Team *, Stream *, void *const *own);

/* A node of a graph: what ONNX Runtime keeps for it. */
typedef struct Kernel {
    const Api *api;
    Run *run;
    const char *inputs; /* as of its operator */
    int64_t n, first_part, streams;
    const StreamGates *gates;
    const NgramLayer *ngrams;
    float epsilon, cap, layer_scale;
    Place place;
    Recurrent recurrent;
    ExpertShape experts;
    AttentionShape attention;
    Router router;
} Kernel;

static Status *shape_of(const Api *api, const Value *value, size_t wanted, int64_t *shape)
{
    TensorInfo *info = NULL;
    size_t dimensions = 0;
    Status *status = api->tensor_info(value, &info);
    if (status != NULL)
        return status;
    if ((status = api->dimensions_count(info, &dimensions)) == NULL && dimensions != wanted)
        status = api->create_status(ORT_INVALID_ARGUMENT, "another number of dimensions");
    if (status == NULL)
        status = api->dimensions(info, shape, wanted);
    api->release_tensor_info(info);
    return status;
}

/* The values of all inputs that are there, the shape of the first, and the rows of the output. */
static Status *take(const Kernel *self, const KernelContext *context, void **in, int64_t shape[2], int64_t *rows)
{
    Status *status = NULL;
    for (size_t i = 0; status == NULL && self->inputs[i] != 0; i++) {
        const Value *value = NULL;
        status = self->api->input(context, i, &value);
        if (status == NULL && value != NULL)
            status = self->api->tensor_data((Value *)value, &in[i]);
        if (status == NULL && i == X)
            status = shape_of(self->api, value, 2, shape), *rows = shape[0];
        if (status == NULL && value != NULL && i == OWN && self->streams > 0)
            status = shape_of(self->api, value, 1, rows);
    }
    return status;
}

static Status *give(const Kernel *self, KernelContext *context, int64_t rows, int64_t columns, void **out)
{
    Value *output = NULL;
    Status *status = self->api->output(context, 0, (int64_t[]){rows, columns}, 2, &output);
    return status ? status : self->api->tensor_data(output, out);
}

/* ---- the operators ----------------------------------------------------------------------- */

static int linear(const Kernel *self, const Team *team, Stream *stream, void *const *own)
{
    const Pass *pass = stream->pass;
    if (pass == NULL)
        return coeld_linear(team, own[0], self->n, stream->hidden, stream->x, stream->rows, stream->y);
    const MatrixRows head = {*(const Matrix *)own[0], pass->first_logit, pass->logits, stream->hidden};
    const int done = coeld_gpu_linear(team, pass, (GpuLinear){0, 0, &head, 1, 1, 0, stream->rows, stream->x, stream->y}) ||
                     coeld_head(team, own[0], head.first, head.n, stream->hidden, stream->x, stream->rows, stream->y);
    if (done && self->cap > 0)
        coeld_cap(team, stream->y, stream->rows * head.n, self->cap);
    return done;
}

static const Part *shards_of(const Kernel *self, const Stream *stream)
{
    return stream->pass->shards + self->place.layer * self->place.slots;
}

static int attention(const Kernel *self, const Team *team, Stream *stream, void *const *own)
{
    AttentionShape shape = self->attention;
    shape.epsilon = self->epsilon, shape.q_norm = own[0], shape.k_norm = own[1], shape.sinks = own[2];
    shape.place = self->place;
    shape.indexer.q = own[4], shape.indexer.k = own[5], shape.indexer.q_norm = own[6], shape.indexer.k_norm = own[7];
    const Stream bare = coeld_unadded(stream, self->epsilon);
    const int done = coeld_attention(team, &shape, shards_of(self, stream), own[3] ? &bare : stream);
    if (done && own[3] != NULL)
        coeld_add_normed(team, stream, own[3], self->epsilon);
    return done;
}

static Recurrent recurrent(const Kernel *self, void *const *own)
{
    Recurrent mixer = self->recurrent;
    mixer.place = self->place, mixer.epsilon = self->epsilon, mixer.tap_weights = own[0];
    mixer.rates[0] = own[1], mixer.rates[1] = own[2];
    mixer.decay = own[3], mixer.decay_bias = own[4], mixer.norm = own[5];
    return mixer;
}

static int delta_net(const Kernel *self, const Team *team, Stream *stream, void *const *own)
{
    return coeld_delta_net(team, recurrent(self, own), shards_of(self, stream), stream);
}

static int short_conv(const Kernel *self, const Team *team, Stream *stream, void *const *own)
{
    return coeld_short_conv(team, recurrent(self, own), shards_of(self, stream), stream);
}

static int feed_forward(const Kernel *self, const Team *team, Stream *stream, void *const *own)
{
    Router router = self->router;
    router.matrix = own[0], router.correction = own[1], router.score = own[2], router.scales = own[3];
    const Part *parts = stream->pass->experts + self->first_part;
    if (own[4] != NULL) {
        const float *w = own[4];
        const int64_t h = stream->hidden;
        const ParallelNorms norms = {w, w + h, w + 2 * h, w + 3 * h, w + 4 * h, self->epsilon, self->layer_scale};
        return coeld_parallel_experts(team, &self->experts, parts, &router, &norms, stream);
    }
    float *room = scratch_new((size_t)(stream->rows * (router.experts + 1)) * sizeof *room);
    if (room == NULL)
        return 0;
    const Gates gates = {router.experts, room + stream->rows, room};
    const int done = coeld_route(team, &router, stream, &gates) &&
                     coeld_experts(team, &self->experts, parts, stream, &gates);
    scratch_free(room);
    return done;
}

/* Rows that skip the block are neither computed nor sent. If all do, there is no all-reduce. */
static int pruned_feed_forward(const Kernel *self, const Team *team, Stream *stream, void *const *own)
{
    if (self->place.layer < stream->pass->pruned_layers)
        stream->limits = stream->pass->limits + self->place.layer * stream->rows;
    Stream active;
    if (!coeld_gather_active(stream, &active))
        return 0;
    if (active.rows == 0 && stream->sums != NULL) /* as its sums would: see streams.h */
        coeld_yield_turn(stream->pass->group);
    else if (active.rows == 0)
        coeld_take_turn(stream->pass->group);
    const int done = active.rows == 0 || feed_forward(self, team, &active, own);
    coeld_scatter_active(stream, &active, self->layer_scale);
    return done;
}

static int experts(const Kernel *self, const Team *team, Stream *stream, void *const *own)
{
    stream->residual = own[0];
    return coeld_experts(team, &self->experts, stream->pass->experts, stream, &(Gates){self->experts.count, own[1]});
}

static int ngrams(const Kernel *self, const Team *team, Stream *stream, void *const *own)
{
    return (void)own, coeld_add_ngrams(team, self->ngrams, self->epsilon, stream);
}

static int mix_streams(const Kernel *self, const Team *team, Stream *stream, void *const *own)
{
    return (void)own, coeld_mix_streams(team, self->gates, self->epsilon, stream);
}

static int run_gated(const Kernel *self, const Team *team, Stream *stream, void *const *in)
{
    GatedBlock block;
    if (!coeld_begin_block(team, self->gates, self->epsilon, stream, &block))
        return 0;
    const int done = self->run(self, team, &block.stream, in + OWN);
    coeld_end_block(team, &block, done);
    return done;
}

static int run_normed(const Kernel *self, const Team *team, Stream *stream, void *const *in)
{
    if (self->gates != NULL && self->gates->inject != NULL)
        return run_gated(self, team, stream, in);
    float *normed = NULL;
    if (in[NORM] != NULL) {
        stream->x = normed = scratch_new((size_t)(stream->rows * stream->hidden) * sizeof *normed);
        if (normed == NULL)
            return 0;
        coeld_norm(team, in[X], in[NORM], self->epsilon, stream->rows, stream->hidden, normed);
    }
    const int done = self->run(self, team, stream, in + OWN);
    scratch_free(normed);
    return done;
}

/* Any of them. The output is like the first input, but for the columns of a Linear and the rows collected. */
static Status *compute(void *kernel, KernelContext *context)
{
    const Kernel *self = kernel;
    void *in[INPUTS_MAX] = {0}, *y = NULL;
    int64_t shape[2] = {0}, rows = 0;
    Status *status = take(self, context, in, shape, &rows);
    Pass *pass = in[PASS] ? *(Pass **)in[PASS] : NULL;
    const int64_t columns = self->n == 0 ? shape[1] : pass ? pass->logits : self->n;
    if (status != NULL || (status = give(self, context, rows, columns, &y)) != NULL)
        return status;
    Stream stream = {pass, in[X], in[X], y, shape[0], shape[1]};
    _Alignas(ALIGNED) char scratch[SCRATCH_BYTES];
    scratch_use(scratch, sizeof scratch);
    const Team team = coeld_team(chosen);
    if (self->run != pruned_feed_forward || self->gates != NULL) /* routing needs no turn: see coeld_experts */
        coeld_take_turn(pass ? pass->group : NULL);
    const int done = self->streams ? coeld_collect_streams(&stream, self->streams, in[OWN], rows)
                                   : run_normed(self, &team, &stream, in);
    if (done)
        coeld_pass_turn(pass ? pass->group : NULL);
    scratch_use(NULL, 0);
    return done ? NULL : self->api->create_status(ORT_FAIL, "no memory to compute in");
}

/* ---- what ONNX Runtime asks -------------------------------------------------------------- */

typedef struct {
    const char *name;
    size_t at; /* in a Kernel */
    int whole; /* int64, else float */
} Attribute;

#define COUNT(name, member) {name, offsetof(Kernel, member), 1}
#define REAL(name, member) {name, offsetof(Kernel, member), 0}

typedef struct {
    CustomOp asked; /* the first, so that its address is the operator's */
    const char *name;
    Run *run;
    const char *inputs; /* a letter each: float32 or int64 (long); capitals may be absent */
    Attribute attributes[32];
} Operator;

static Status *create(const CustomOp *op, const Api *api, const KernelInfo *info, void **out)
{
    const Operator *operator= (const Operator *)op;
    Kernel *self = *out = calloc(1, sizeof *self);
    if (self == NULL)
        return api->create_status(ORT_FAIL, "no memory");
    self->api = api;
    self->run = operator->run;
    self->inputs = operator->inputs;
    Status *status = NULL;
    for (const Attribute *one = operator->attributes; status == NULL && one->name != NULL; one++) {
        void *to = (char *)self + one->at;
        status = one->whole ? api->attribute_int(info, one->name, to) : api->attribute_float(info, one->name, to);
    }
    return status;
}

static const char *name(const CustomOp *op) { return ((const Operator *)op)->name; }
static size_t inputs(const CustomOp *op) { return strlen(((const Operator *)op)->inputs); }

static int input_type(const CustomOp *op, size_t i)
{
    const char letter = ((const Operator *)op)->inputs[i] | 32;
    return letter == 'f' ? ORT_FLOAT : ORT_INT64;
}

static int input_kind(const CustomOp *op, size_t i)
{
    return ((const Operator *)op)->inputs[i] & 32 ? ORT_REQUIRED : ORT_OPTIONAL;
}

static const char *provider(const CustomOp *op) { return (void)op, "CPUExecutionProvider"; }
static int output_type(const CustomOp *op, size_t i) { return (void)op, (void)i, ORT_FLOAT; }
static size_t outputs(const CustomOp *op) { return (void)op, 1; }
static int output_kind(const CustomOp *op, size_t i) { return (void)op, (void)i, ORT_REQUIRED; }
static int zero_at(const CustomOp *op, size_t i) { return (void)op, (void)i, 0; }
static int one_of(const CustomOp *op) { return (void)op, 1; }
static int newest(const CustomOp *op) { return (void)op, INT32_MAX; }

#define ASKED                                                                                   \
    {                                                                                           \
        .version = ORT_VERSION, .name = name, .provider = provider, .input_type = input_type,   \
        .inputs = inputs, .output_type = output_type, .outputs = outputs, .destroy = free,      \
        .input_kind = input_kind, .output_kind = output_kind, .input_memory = zero_at,              \
        .variadic_inputs_min = one_of, .variadic_inputs_alike = one_of,                         \
        .variadic_outputs_min = one_of, .variadic_outputs_alike = one_of, .create_v2 = create,  \
        .compute_v2 = compute, .first_version = one_of, .last_version = newest                  \
    }

#define OF_EXPERTS                                                                              \
    COUNT("count", experts.count), COUNT("width", experts.width),                               \
        REAL("alpha", experts.activation.alpha), REAL("beta", experts.activation.beta),         \
        REAL("limit", experts.activation.limit), REAL("cubic", experts.activation.cubic)
#define OF_MIXERS                                                                               \
    COUNT("layer", place.layer), COUNT("shards", place.shards), COUNT("slots", place.slots),    \
        COUNT("bits", place.form.bits), COUNT("block", place.form.block), REAL("epsilon", epsilon), \
        COUNT("gates", gates)
#define ATTENTION(member) COUNT(#member, attention.member)
#define RECURRENT(member) COUNT(#member, recurrent.member)
#define OF_RECURRENT OF_MIXERS, RECURRENT(width), RECURRENT(inner), RECURRENT(taps)

static const Operator operators[] = {
    {ASKED, "Attention", attention, "fFlFFFFLLFF",
     {OF_MIXERS, ATTENTION(heads), ATTENTION(kv_heads), ATTENTION(dim), ATTENTION(window), ATTENTION(rope_first),
      ATTENTION(rope_half), ATTENTION(rope_all), ATTENTION(gated),
      ATTENTION(value_norm), ATTENTION(keys_as_values), ATTENTION(normed_together), REAL("scale", attention.scale),
      COUNT("index_heads", attention.indexer.heads), COUNT("index_dim", attention.indexer.dim),
      COUNT("budget", attention.indexer.budget)}},
    {ASKED, "DeltaNet", delta_net, "fFlfllfff",
     {OF_RECURRENT, RECURRENT(gate_width), RECURRENT(heads), RECURRENT(dim), RECURRENT(grouped), RECURRENT(sigmoid_gate)}},
    {ASKED, "ShortConv", short_conv, "fFlf", {OF_RECURRENT}},
    {ASKED, "FeedForward", pruned_feed_forward, "fFlLFFFF",
     {OF_EXPERTS, COUNT("layer", place.layer), COUNT("first_part", first_part), COUNT("shared", experts.shared),
      COUNT("shared_width", experts.shared_width), COUNT("routed", router.experts), COUNT("chosen", router.chosen),
      COUNT("sigmoid", router.sigmoid), COUNT("renormalise", router.renormalise), REAL("scale", router.scale),
      REAL("router_epsilon", router.epsilon), REAL("epsilon", epsilon), REAL("layer_scale", layer_scale),
      COUNT("gates", gates)}},
    {ASKED, "Linear", linear, "fFLl", {COUNT("N", n), REAL("epsilon", epsilon), REAL("cap", cap)}},
    {ASKED, "Experts", experts, "fFlff", {OF_EXPERTS}},
    {ASKED, "Ngrams", ngrams, "fFl", {COUNT("layer", ngrams), REAL("epsilon", epsilon)}},
    {ASKED, "CollectStreams", NULL, "fFlL", {COUNT("streams", streams)}},
    {ASKED, "MixStreams", mix_streams, "f", {COUNT("gates", gates), COUNT("N", n), REAL("epsilon", epsilon)}},
};

static OpDomain *domain;
static Status *unmade;

static void make_domain(const Api *api)
{
    OpDomain *made;
    if (chosen == NULL)
        coeld_use(NULL);
    unmade = api->create_domain("coeld", &made);
    for (size_t i = 0; unmade == NULL && i < sizeof operators / sizeof *operators; i++)
        unmade = api->domain_add(made, &operators[i].asked);
    if (unmade == NULL)
        domain = made;
}

/* Called by ONNX Runtime for each session's options; one domain serves all. */
Status *RegisterCustomOps(SessionOptions *options, const ApiBase *base)
{
    static pthread_mutex_t making = PTHREAD_MUTEX_INITIALIZER;
    const Api *api = base->api(ORT_VERSION);
    pthread_mutex_lock(&making);
    if (domain == NULL)
        make_domain(api);
    pthread_mutex_unlock(&making);
    return domain ? api->add_domain(options, domain) : unmade;
}
