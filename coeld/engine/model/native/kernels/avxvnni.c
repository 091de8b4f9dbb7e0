/* x86 with the instruction of vnni.c in its form for processors without AVX-512: small and recent ones,
 * such as the N100. */
#include "rows.h"
#if defined(__x86_64__)
#pragma GCC target("avx2,f16c,fma,avxvnni")
#define DOT(sum, levels, q) _mm256_dpbusd_avx_epi32(sum, levels, q)
#define WIDE(sum) (sum)
#define DOT8 DOT
#define ZERO8 128
#define DPBUSD _mm256_dpbusd_avx_epi32
#include "x86.inc"
#include "tiled.inc"
#include "flash.inc"

static int usable(void) { return __builtin_cpu_supports("avxvnni"); }

const Processor coeld_avxvnni = {"avxvnni", usable, round_row, multiply, multiply_tiled, FLOATS, FLASH};
#endif
