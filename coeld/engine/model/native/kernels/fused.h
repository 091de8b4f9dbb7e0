/* a * b + c with one rounding, also on processors without that instruction. */
#ifndef COELD_FUSED_H
#define COELD_FUSED_H

#include <math.h>
#include <stdint.h>
#include <string.h>

/* The C library's fmaf is slow there. The product is exact in float64, and rounding the sum twice is harmless unless
 * it lands halfway between two floats or is subnormal. */
static inline float fused(float a, float b, float c)
{
    const double sum = (double)a * b + c;
    uint64_t bits;
    memcpy(&bits, &sum, sizeof bits);
    return (bits & 0x1fffffff) == 0x10000000 || (fabs(sum) < 0x1p-126 && sum != 0) ? fmaf(a, b, c) : (float)sum;
}

#endif
