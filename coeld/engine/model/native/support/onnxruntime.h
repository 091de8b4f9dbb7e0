/* Sessions on ONNX Runtime's CPU provider, which the kernels' threads run without Python's lock. */
#ifndef COELD_ONNXRUNTIME_H
#define COELD_ONNXRUNTIME_H

#include <stdint.h>

/* coeld/engine/model/native/sessions.py has the same struct. */
typedef struct Session {
    void *handle;
    const char *input, *output; /* the graph's names */
    int64_t gated;              /* it also has the input "gate" (rows, 1), as a stored expert does */
    const struct IntegerMatrix *matrices; /* not NULL: an expert of these two (integer_experts.h), without a handle */
} Session;

/* y (rows, n) = the graph's output for x (rows, k) and gates of 1, on the calling thread. Any threads may run a session
 * side by side. Returns 0 on failure. */
int64_t coeld_session_run(const Session *session, const float *x, int64_t rows, int64_t k, float *y, int64_t n);

/* The same for a graph from bytes to int32, which has no gates. */
int coeld_session_multiply(const Session *session, const uint8_t *x, int64_t rows, int64_t k, int32_t *y, int64_t n);

#endif
