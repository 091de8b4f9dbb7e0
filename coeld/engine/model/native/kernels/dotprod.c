/* Arm with the instruction that multiplies and adds four bytes at a time (Raspberry Pi 5, Jetson). */
#if defined(__aarch64__)
/* This precedes every header: it takes away what CFLAGS may add, such as +crypto, and GCC does not
 * inline a function into one with fewer features. */
#pragma GCC target("arch=armv8.2-a+dotprod")
#include "rows.h"
#define DOT vdotq_s32
#define PLACED(w) (w)
#define FOUR vdotq_laneq_s32
#include "arm.inc"
#include "tiled.inc"
#include "flash.inc"

#include <sys/auxv.h>

static int usable(void) { return (getauxval(AT_HWCAP) & 1 << 20) != 0; } /* HWCAP_ASIMDDP */

const Processor coeld_dotprod = {"dotprod", usable, round_row, multiply, multiply_tiled, FLOATS, FLASH};
#endif
