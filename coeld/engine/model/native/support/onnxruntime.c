/* Calls ONNX Runtime's C API. Its wheels have the library but not the header, so the functions are declared here.
 *
 * All are in version 12 of `OrtApi` (onnxruntime_c_api.h), a table to which later versions only append. */
#include "onnxruntime.h"

#include <stddef.h>
#include <stdio.h>

typedef struct OrtStatus OrtStatus; /* NULL is success */

typedef struct {
    void *unused_0[2];
    const char *(*GetErrorMessage)(const OrtStatus *);
    OrtStatus *(*CreateEnv)(int log_level, const char *log_id, void **env);
    void *unused_4[4];
    OrtStatus *(*CreateSessionFromArray)(void *env, const void *model, size_t bytes, void *options, void **session);
    OrtStatus *(*Run)(void *session, void *options, const char *const *input_names, void *const *inputs, size_t input_count,
                      const char *const *output_names, size_t output_count, void **outputs);
    OrtStatus *(*CreateSessionOptions)(void **options);
    void *unused_11;
    OrtStatus *(*CloneSessionOptions)(const void *options, void **copy);
    void *unused_13[4];
    OrtStatus *(*DisableMemPattern)(void *options);
    void *unused_18;
    OrtStatus *(*DisableCpuMemArena)(void *options);
    void *unused_20[3];
    OrtStatus *(*SetSessionGraphOptimizationLevel)(void *options, int level);
    OrtStatus *(*SetIntraOpNumThreads)(void *options, int threads);
    void *unused_25[24];
    OrtStatus *(*CreateTensorWithDataAsOrtValue)(void *memory_info, const void *data, size_t bytes, const int64_t *shape,
                                                 size_t rank, int type, void **value);
    void *unused_50[19];
    OrtStatus *(*CreateCpuMemoryInfo)(int allocator_type, int memory_type, void **memory_info);
    void *unused_70[23];
    void (*ReleaseStatus)(OrtStatus *);
    void *unused_94;
    void (*ReleaseSession)(void *session);
    void (*ReleaseValue)(void *value);
    void *unused_97[3];
    void (*ReleaseSessionOptions)(void *options);
    void *unused_101[109];
    OrtStatus *(*AddExternalInitializers)(void *options, const char *const *names, void *const *values, size_t count);
} OrtApi;

typedef struct {
    const OrtApi *(*GetApi)(uint32_t version);
} OrtApiBase;

enum {
    ORT_API_VERSION = 12,
    ORT_LOGGING_LEVEL_ERROR = 3,
    ORT_DISABLE_ALL = 0,
    ONNX_TENSOR_ELEMENT_DATA_TYPE_FLOAT = 1,
    ONNX_TENSOR_ELEMENT_DATA_TYPE_UINT8 = 2,
    ONNX_TENSOR_ELEMENT_DATA_TYPE_INT8 = 3,
    ONNX_TENSOR_ELEMENT_DATA_TYPE_INT32 = 6,
    OrtDeviceAllocator = 0,
    OrtMemTypeDefault = 0
};

static const OrtApi *api;
static void *env, *options, *memory_info;
static __thread char error[400];

/* Why this thread's last call has failed. */
const char *coeld_session_error(void) { return error; }

static int ok(OrtStatus *status)
{
    if (status == NULL)
        return 1;
    snprintf(error, sizeof error, "%s", api->GetErrorMessage(status));
    api->ReleaseStatus(status);
    return 0;
}

/* Call this once, before the first session. A model has thousands, so they get no threads, arenas or optimizers. */
int64_t coeld_sessions_start(const OrtApiBase *base)
{
    api = base->GetApi(ORT_API_VERSION);
    return ok(api->CreateEnv(ORT_LOGGING_LEVEL_ERROR, "coeld", &env)) &&
           ok(api->CreateCpuMemoryInfo(OrtDeviceAllocator, OrtMemTypeDefault, &memory_info)) &&
           ok(api->CreateSessionOptions(&options)) && ok(api->SetIntraOpNumThreads(options, 1)) &&
           ok(api->DisableCpuMemArena(options)) && ok(api->DisableMemPattern(options)) &&
           ok(api->SetSessionGraphOptimizationLevel(options, ORT_DISABLE_ALL));
}

static int wrap_as(int type, const void *data, int64_t rows, int64_t columns, void **value)
{
    const int64_t shape[] = {rows, columns};
    const int is_byte = type == ONNX_TENSOR_ELEMENT_DATA_TYPE_UINT8 || type == ONNX_TENSOR_ELEMENT_DATA_TYPE_INT8;
    const size_t bytes = (size_t)(rows * columns) * (is_byte ? 1 : 4);
    return ok(api->CreateTensorWithDataAsOrtValue(memory_info, data, bytes, shape, 2, type, value));
}

static int wrap(const float *data, int64_t rows, int64_t columns, void **value)
{
    return wrap_as(ONNX_TENSOR_ELEMENT_DATA_TYPE_FLOAT, data, rows, columns, value);
}

/* coeld/engine/model/native/sessions.py has the same struct. */
typedef struct {
    const char *name;
    const void *data;
    int64_t type, rows, columns;
} Initializer;

/* If the model has an initializer with external data, `external` gives that data, which is copied. Otherwise it is NULL. */
int64_t coeld_session_open(Session *session, const void *model, int64_t bytes, const Initializer *external)
{
    void *own = NULL, *value = NULL;
    int done = ok(api->CloneSessionOptions(options, &own));
    if (done && external != NULL)
        done = wrap_as((int)external->type, external->data, external->rows, external->columns, &value) &&
               ok(api->AddExternalInitializers(own, &external->name, &value, 1));
    done = done && ok(api->CreateSessionFromArray(env, model, (size_t)bytes, own, &session->handle));
    api->ReleaseSessionOptions(own);
    api->ReleaseValue(value);
    return done;
}

void coeld_session_close(void *handle) { api->ReleaseSession(handle); }

int coeld_session_multiply(const Session *session, const uint8_t *x, int64_t rows, int64_t k, int32_t *y, int64_t n)
{
    void *input = NULL, *output = NULL;
    const int done = wrap_as(ONNX_TENSOR_ELEMENT_DATA_TYPE_UINT8, x, rows, k, &input) &&
                     wrap_as(ONNX_TENSOR_ELEMENT_DATA_TYPE_INT32, y, rows, n, &output) &&
                     ok(api->Run(session->handle, NULL, &session->input, &input, 1, &session->output, 1, &output));
    api->ReleaseValue(input);
    api->ReleaseValue(output);
    return done;
}

int64_t coeld_session_run(const Session *session, const float *x, int64_t rows, int64_t k, float *y, int64_t n)
{
    float gates[rows];
    for (int64_t row = 0; row < rows; row++)
        gates[row] = 1;
    const char *const names[] = {session->input, "gate"};
    void *inputs[2] = {NULL}, *output = NULL;
    const int done = wrap(x, rows, k, &inputs[0]) && wrap(gates, rows, 1, &inputs[1]) && wrap(y, rows, n, &output) &&
                     ok(api->Run(session->handle, NULL, names, inputs, session->gated ? 2 : 1, &session->output, 1, &output));
    api->ReleaseValue(inputs[0]);
    api->ReleaseValue(inputs[1]);
    api->ReleaseValue(output);
    return done;
}
