/* What the kernels use of ONNX Runtime's C interface, declared here because its wheels bring no
 * header. The interface only grows at its end; places are those of version 17 (1.17, 2024). */
#ifndef COELD_ORT_H
#define COELD_ORT_H

#include <stddef.h>
#include <stdint.h>

#define ORT_VERSION 17

enum { ORT_FAIL = 1, ORT_INVALID_ARGUMENT = 2 };
enum { ORT_ANY, ORT_FLOAT, ORT_INT32 = 6, ORT_INT64 = 7 };
enum { ORT_REQUIRED = 0, ORT_OPTIONAL = 1 };

typedef struct Status Status;
typedef struct Value Value;
typedef struct TensorInfo TensorInfo;
typedef struct KernelInfo KernelInfo;
typedef struct KernelContext KernelContext;
typedef struct SessionOptions SessionOptions;
typedef struct OpDomain OpDomain;
typedef struct CustomOp CustomOp;

typedef struct {
    Status *(*create_status)(int code, const char *message);
    void *to_26[25];
    Status *(*create_domain)(const char *name, OpDomain **out); /* CreateCustomOpDomain */
    Status *(*domain_add)(OpDomain *domain, const CustomOp *op);
    Status *(*add_domain)(SessionOptions *options, OpDomain *domain);
    void *to_51[22];
    Status *(*tensor_data)(Value *value, void **out); /* GetTensorMutableData */
    void *to_61[9];
    Status *(*dimensions_count)(const TensorInfo *info, size_t *out); /* GetDimensionsCount */
    Status *(*dimensions)(const TensorInfo *info, int64_t *out, size_t count);
    void *to_65[2];
    Status *(*tensor_info)(const Value *value, TensorInfo **out); /* GetTensorTypeAndShape */
    void *to_85[19];
    Status *(*attribute_float)(const KernelInfo *info, const char *name, float *out); /* KernelInfoGetAttribute */
    Status *(*attribute_int)(const KernelInfo *info, const char *name, int64_t *out);
    void *to_90[3];
    Status *(*input)(const KernelContext *context, size_t index, const Value **out); /* KernelContext_GetInput */
    Status *(*output)(KernelContext *context, size_t index, const int64_t *dimensions, size_t count,
                      Value **out);
    void *to_99[7];
    void (*release_tensor_info)(TensorInfo *info); /* ReleaseTensorInfo */
} Api;

_Static_assert(offsetof(Api, release_tensor_info) == 99 * sizeof(void *), "a place is missing");

typedef struct {
    const Api *(*api)(uint32_t version);
    const char *(*version)(void);
} ApiBase;

struct CustomOp {
    uint32_t version;
    void *(*create)(const CustomOp *op, const Api *api, const KernelInfo *info);
    const char *(*name)(const CustomOp *op);
    const char *(*provider)(const CustomOp *op);
    int (*input_type)(const CustomOp *op, size_t index);
    size_t (*inputs)(const CustomOp *op);
    int (*output_type)(const CustomOp *op, size_t index);
    size_t (*outputs)(const CustomOp *op);
    void (*compute)(void *kernel, KernelContext *context);
    void (*destroy)(void *kernel);
    int (*input_kind)(const CustomOp *op, size_t index);
    int (*output_kind)(const CustomOp *op, size_t index);
    int (*input_memory)(const CustomOp *op, size_t index);
    int (*variadic_inputs_min)(const CustomOp *op);
    int (*variadic_inputs_alike)(const CustomOp *op);
    int (*variadic_outputs_min)(const CustomOp *op);
    int (*variadic_outputs_alike)(const CustomOp *op);
    Status *(*create_v2)(const CustomOp *op, const Api *api, const KernelInfo *info, void **out);
    Status *(*compute_v2)(void *kernel, KernelContext *context);
    Status *(*infer_shape)(const CustomOp *op, void *context);
    int (*first_version)(const CustomOp *op);
    int (*last_version)(const CustomOp *op);
    void *later[4];
};

#endif
