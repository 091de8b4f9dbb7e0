/* x86 with AVX-512, but without the instruction of vnni.c: as avx2.c, but for many rows times 8 bits
 * and for tiled weights. */
#include "rows.h"
#if defined(__x86_64__)
#pragma GCC target("avx2,f16c,fma,avx512f,avx512bw,avx512vl")
#include "floats.inc"
#include "pairs.inc"
#include "tiled.inc"
#include "flash.inc"

static void multiply(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                     const int32_t *which, float *out, int64_t stride, const uint8_t *next)
{
    if (m->bits == 8 && m->block % 32 == 0 && n > FEW_8 && count >= TILE_8 && rows->k <= K_MAX)
        many_8(m, first, count, rows, n, which, out, stride, (int)m->block);
    else
        coeld_avx2.multiply(m, first, count, rows, n, which, out, stride, next);
}

static void round_row(const float *x, int64_t k, int64_t bits, int64_t block, int8_t *q, float *scale,
                      int32_t *zero)
{
    coeld_avx2.round(x, k, bits, block, q, scale, zero);
}

static int usable(void) { return __builtin_cpu_supports("avx512vl"); } /* and, where it does, avx512bw */

const Processor coeld_avx512 = {"avx512", usable, round_row, multiply, multiply_tiled, FLOATS, FLASH};
#endif
