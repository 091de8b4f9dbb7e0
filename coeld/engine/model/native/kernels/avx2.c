/* x86 with AVX2. */
#include "rows.h"
#if defined(__x86_64__)
#pragma GCC target("avx2,f16c,fma")
#include "x86.inc"
#include "tiled.inc"
#include "flash.inc"

#include <cpuid.h>

static int usable(void)
{
    unsigned a, b, c, d;
    return __builtin_cpu_supports("avx2") && __get_cpuid(1, &a, &b, &c, &d) && (c & bit_F16C) && (c & bit_FMA);
}

const Processor coeld_avx2 = {"avx2", usable, round_row, multiply, multiply_tiled, FLOATS, FLASH};
#endif
