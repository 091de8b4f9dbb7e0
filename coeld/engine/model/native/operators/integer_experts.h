/* Experts whose two matrices are integer products over whole rows, in ONNX Runtime. See
 * coeld/engine/model/ort/integer_experts.py. */
#ifndef COELD_INTEGER_EXPERTS_H
#define COELD_INTEGER_EXPERTS_H

#include "layers.h"
#include "../support/onnxruntime.h"

/* The session multiplies bytes (rows, k) by the matrix's levels, and returns int32 (rows, n).
 * coeld/engine/model/native/sessions.py has the same struct. */
typedef struct IntegerMatrix {
    const Session *session;
    int64_t n, k;
    const float *scales, *bias; /* (n); the bias may be NULL */
} IntegerMatrix;

/* Rows of activations with one scale each. */
typedef struct WholeRows WholeRows;

/* Rounds x (rows, k). Returns NULL if there is no memory; `free` releases the result. */
WholeRows *coeld_whole_rows(const Team *team, const float *x, int64_t rows, int64_t k);

/* y (rows, hidden) = the expert's output for the rows `which` of x, on the calling thread. No bit
 * of a row depends on the other rows, on their number or on the processor. Returns 0 on failure. */
int coeld_integer_expert(const Processor *with, const IntegerMatrix matrices[2],
                         Activation activation, const WholeRows *x, const int32_t *which,
                         int64_t rows, float *y);

#endif
