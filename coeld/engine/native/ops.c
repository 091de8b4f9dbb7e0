/* Operators for ONNX Runtime, domain "coeld", over weights that lie where they are mapped.
 *
 *   Linear(x (n, K), matrix (5), pass (1)?) -> (n, N)         with a pass it is the head
 *   Norm(x (n, H), weight (H)) -> (n, H)
 *   Route(logits (n, E), correction (E)?) -> gates (n, E)
 *   Attention(x, residual (n, H), pass (1), q_norm?, k_norm?, sinks (heads)?) -> (n, H)
 *   Experts(x, residual (n, H), pass (1), gates (n, E)?) -> (n, H)
 *
 * Their attributes are listed in `operators`. `matrix` is a Matrix and `pass` the address of a Pass (layers.h),
 * as int64. Whoever makes these keeps the memory that they name for as long as a session may run. */
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "layers.h"
#include "ort.h"

static const Processor *chosen;

/* Use the processor's best kernels, or those called `name`. What is used, NULL if it cannot be. */
const char *coeld_use(const char *name)
{
    for (const Processor *const *one = coeld_processors; *one != NULL; one++)
        if ((*one)->usable() && (name == NULL || strcmp(name, (*one)->name) == 0))
            return (chosen = *one)->name;
    return NULL;
}

enum { INPUTS_MAX = 6 };

/* A tensor's values and shape. */
typedef struct Tensor {
    void *data;
    int64_t shape[8];
    size_t dimensions;
} Tensor;

struct Kernel;
typedef int Run(const struct Kernel *, const Team *, const Tensor *in, float *y);

/* A node of a graph: what ONNX Runtime keeps for it. */
typedef struct Kernel {
    const Api *api;
    Run *run;
    const char *inputs; /* as of its operator */
    int64_t n, layer;
    ExpertShape experts;
    AttentionShape attention;
    Routing routing;
} Kernel;

static void share(const Team *team, void (*work)(void *, size_t), size_t count, void *data)
{
    const Api *api = team->api;
    Status *failed = count > 1 ? api->parallel_for(team->context, work, count, 0, data) : NULL;
    if (failed != NULL)
        api->release_status(failed);
    if (count == 1 || failed != NULL) /* a failure is one to begin */
        for (size_t i = 0; i < count; i++)
            work(data, i);
}

static Status *look(const Api *api, const Value *value, Tensor *out)
{
    TensorInfo *info = NULL;
    Status *status;
    if ((status = api->tensor_data((Value *)value, &out->data)) != NULL ||
        (status = api->tensor_info(value, &info)) != NULL)
        return status;
    status = api->dimensions_count(info, &out->dimensions);
    if (status == NULL && out->dimensions > 8)
        status = api->create_status(ORT_INVALID_ARGUMENT, "more than 8 dimensions");
    if (status == NULL)
        status = api->dimensions(info, out->shape, out->dimensions);
    api->release_tensor_info(info);
    return status;
}

/* All inputs; those that are absent have no data. */
static Status *take(const Kernel *self, const KernelContext *context, Tensor *in)
{
    Status *status = NULL;
    memset(in, 0, INPUTS_MAX * sizeof *in);
    for (size_t i = 0; status == NULL && self->inputs[i] != 0; i++) {
        const Value *value = NULL;
        status = self->api->input(context, i, &value);
        if (status == NULL && value != NULL)
            status = look(self->api, value, &in[i]);
    }
    return status;
}

static Status *give(const Kernel *self, KernelContext *context, const Tensor *like, void **out)
{
    Value *output = NULL;
    Status *status = self->api->output(context, 0, like->shape, like->dimensions, &output);
    return status ? status : self->api->tensor_data(output, out);
}

/* ---- the operators: all return 0 if there is no memory ----------------------------------- */

enum { X, RESIDUAL, PASS, GATES, Q_NORM = GATES, K_NORM, SINKS };

static Stream stream_of(const Tensor *in, float *y)
{
    return (Stream){*(Pass **)in[PASS].data, in[X].data, in[RESIDUAL].data, y, in[X].shape[0], in[X].shape[1]};
}

static int linear(const Kernel *self, const Team *team, const Tensor *in, float *y)
{
    const int64_t rows = in[X].shape[0], k = in[X].shape[1];
    if (in[PASS].data == NULL)
        return coeld_linear(team, in[1].data, self->n, k, in[X].data, rows, y);
    return coeld_head(team, in[1].data, self->n, k, in[X].data, rows, (*(Pass **)in[PASS].data)->group, y);
}

static int norm(const Kernel *self, const Team *team, const Tensor *in, float *y)
{
    coeld_norm(team, in[X].data, in[1].data, self->attention.epsilon, in[X].shape[0], in[X].shape[1], y);
    return 1;
}

static int route(const Kernel *self, const Team *team, const Tensor *in, float *y)
{
    return coeld_route(team->with, &self->routing, in[X].data, in[1].data, in[X].shape[0], in[X].shape[1], y);
}

static int attention(const Kernel *self, const Team *team, const Tensor *in, float *y)
{
    const Stream stream = stream_of(in, y);
    AttentionShape shape = self->attention;
    shape.q_norm = in[Q_NORM].data, shape.q_norm_width = in[Q_NORM].shape[0];
    shape.k_norm = in[K_NORM].data, shape.k_norm_width = in[K_NORM].shape[0];
    shape.sinks = in[SINKS].data;
    return coeld_attention(team, &shape, stream.pass->shards + self->layer * shape.shards,
                           stream.pass->caches + self->layer, &stream);
}

static int experts(const Kernel *self, const Team *team, const Tensor *in, float *y)
{
    const Stream stream = stream_of(in, y);
    const Part *parts = stream.pass->experts + self->layer * self->experts.count;
    return coeld_experts(team, &self->experts, parts, &stream, in[GATES].data, in[GATES].shape[1]);
}

/* Any of them. The output is like the first input, but for its N columns if it has that attribute. */
static Status *compute(void *kernel, KernelContext *context)
{
    const Kernel *self = kernel;
    Tensor in[INPUTS_MAX];
    Status *status = take(self, context, in);
    Tensor y = {NULL, {in[X].shape[0], self->n ? self->n : in[X].shape[1]}, 2};
    if (status != NULL || (status = give(self, context, &y, &y.data)) != NULL)
        return status;
    const int done = self->run(self, &(Team){chosen, share, self->api, context}, in, y.data);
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
    Attribute attributes[12];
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

static const Operator operators[] = {
    {ASKED, "Linear", linear, "flL", {COUNT("N", n)}},
    {ASKED, "Norm", norm, "ff", {REAL("epsilon", attention.epsilon)}},
    {ASKED, "Route", route, "fF",
     {COUNT("chosen", routing.chosen), COUNT("sigmoid", routing.sigmoid), COUNT("renormalise", routing.renormalise),
      REAL("scale", routing.scale)}},
    {ASKED, "Attention", attention, "fflFFF",
     {COUNT("layer", layer), COUNT("shards", attention.shards), COUNT("heads", attention.heads),
      COUNT("kv_heads", attention.kv_heads), COUNT("dim", attention.dim), COUNT("window", attention.window),
      COUNT("half", attention.half), COUNT("bits", attention.form.bits), COUNT("block", attention.form.block),
      REAL("scale", attention.scale), REAL("epsilon", attention.epsilon)}},
    {ASKED, "Experts", experts, "fflF",
     {COUNT("layer", layer), COUNT("count", experts.count), COUNT("width", experts.width),
      REAL("alpha", experts.alpha), REAL("beta", experts.beta), REAL("limit", experts.limit)}},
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
