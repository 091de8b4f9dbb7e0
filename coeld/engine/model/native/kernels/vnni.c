/* x86 with AVX2 and the instruction that multiplies and adds four bytes at a time. */
#include "rows.h"
#if defined(__x86_64__)
#pragma GCC target("avx2,f16c,fma,avx512f,avx512bw,avx512vl,avx512vnni")
#define DOT(sum, levels, q) _mm256_dpbusd_epi32(sum, levels, q)
#define WIDE(sum) (sum)
#define DOT8 DOT
#define ZERO8 128
#define DPBUSD _mm512_dpbusd_epi32
#include "x86.inc"
#include "tiled.inc"
#include "flash.inc"

static int usable(void)
{
    return __builtin_cpu_supports("avx512vnni") && __builtin_cpu_supports("avx512vl");
}

const Processor coeld_vnni = {"vnni", usable, round_row, multiply, multiply_tiled, FLOATS, FLASH};
#endif
