/* Arm without the instruction that multiplies and adds four bytes at a time (Raspberry Pi 4).
 *
 * Two products of bytes fit in 16 bits, so each lane has one of the first eight levels and one of the
 * last eight. For a sum per weight row, two of a row's four levels lie in either half. */
#include "rows.h"
#if defined(__aarch64__)
#include <arm_neon.h>

static inline int32x4_t add_products(int32x4_t sum, int8x16_t w, int8x16_t q)
{
    return vpadalq_s16(sum, vmlal_high_s8(vmull_s8(vget_low_s8(w), vget_low_s8(q)), w, q));
}

static inline int8x16_t in_halves(int8x16_t w)
{
    const uint8x16_t order = {0, 1, 4, 5, 8, 9, 12, 13, 2, 3, 6, 7, 10, 11, 14, 15};
    return vqtbl1q_s8(w, order);
}

/* Levels 4j and 4j+1 in the lower half, four times, the next two in the upper. */
static inline int8x16_t repeated(int8x16_t q, int j)
{
    const uint8_t a = (uint8_t)(4 * j), b = (uint8_t)(a + 1), c = (uint8_t)(a + 2), d = (uint8_t)(a + 3);
    const uint8x16_t order = {a, b, a, b, a, b, a, b, c, d, c, d, c, d, c, d};
    return vqtbl1q_s8(q, order);
}

#define DOT add_products
#define PLACED in_halves
#define FOUR(sum, w, q, j) add_products(sum, w, repeated(q, j))
#include "arm.inc"
#include "tiled.inc"
#include "flash.inc"

static int usable(void) { return 1; }

const Processor coeld_neon = {"neon", usable, round_row, multiply, multiply_tiled, FLOATS, FLASH};
#endif
