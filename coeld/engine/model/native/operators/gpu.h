/* Callbacks through which the operators hand large matrix products to a GPU (coeld/engine/model/ort). Whatever a callback
 * does not take, because the CPU is faster or the GPU has failed, the caller computes as usual.
 * coeld/engine/model/ort/hooks.py has the same structs. */
#ifndef COELD_GPU_H
#define COELD_GPU_H

#include "tiles.h"

/* Rows first..first+n-1 of a matrix with k columns. */
typedef struct {
    Matrix matrix;
    int64_t first, n, k;
} MatrixRows;

/* x times the matrices of some shards, or times the head.
 *
 * Not `summed`: x (rows, k) gives y (shards, rows, n), where n counts the rows of all matrices of one shard.
 * `summed`: each shard has one matrix and its own x (shards, rows, k), and y (rows, n) is the sum of the products. */
typedef struct {
    int64_t table_row, shard_mask; /* identify the weights, whose addresses may change; both 0 for the head */
    const MatrixRows *matrices;
    int64_t count, shards, summed;
    int64_t rows;
    const float *x;
    float *y;
    const Team *team;
    int64_t done; /* set by the callback */
} GpuLinear;

/* y (rows, hidden) = the gated sum of some experts whose `asking` is not 0. The callback sets it to 0 for those. */
typedef struct {
    int64_t table_row; /* of the layer's first part */
    const Part *parts;
    int32_t *asking;
    int64_t count, width, shared, shared_width; /* as in ExpertShape */
    int64_t routed;
    const float *gates, *shared_gates; /* (rows, routed), (rows) */
    int64_t rows, hidden;
    const float *x;
    float *y;
    const Team *team;
    int64_t done;
} GpuExperts;

typedef struct Gpu {
    void (*linear)(GpuLinear *);
    void (*experts)(GpuExperts *);
    int64_t linear_rows_min, experts_rows_min; /* smaller batches are not offered; 0: none is */
    int64_t calls;                             /* that were taken */
} Gpu;

/* Whether the GPU has computed y. */
int coeld_gpu_linear(const Team *team, const Pass *pass, GpuLinear job);

/* Those of a layer's shards that this device computes. */
typedef struct {
    const Part *layer;
    const int64_t *which;
    int64_t count;
} OwnShards;

/* The same for their input projections, which are these `matrices`. */
int coeld_gpu_input(const Team *team, const Pass *pass, OwnShards shards, const MatrixRows *matrices, int64_t count,
                    const float *x, int64_t rows, float *y);

/* The sum of their output projections (n, k), as a term without a matrix. Its count is 0 if the GPU has not
 * computed it. */
Term coeld_gpu_output(const Team *team, const Pass *pass, OwnShards shards, int64_t n, int64_t k, const float *x,
                      int64_t rows);

/* Such a term for the experts that the GPU takes. All parts whose `asking` is not 0 must be in memory. */
Term coeld_gpu_experts(const Team *team, const ExpertShape *shape, const Part *parts, const Stream *stream,
                       const Gates *gates, int32_t *asking);

/* Where matrix rows go in the operands of ONNX Runtime's MatMulNBits. Strides are in bytes. */
typedef struct {
    MatrixRows from;
    int64_t bits; /* of the destination: those of a row-major source; 8 for any tiled one, or 4 if its values fit */
    char *levels;
    int64_t levels_stride;
    char *scales;
    int64_t scales_stride;
} GpuCopy;

/* Tiled matrices get one scale per run of 32. That is exact unless they have minimums or groups of 16. `team` may be NULL. */
void coeld_gpu_copy(const Team *team, const GpuCopy *copies, int64_t count);

#endif
