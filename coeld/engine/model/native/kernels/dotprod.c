/* Arm with the instruction that multiplies and adds four bytes at a time (Raspberry Pi 5, Jetson). */
#include "rows.h"
#if defined(__aarch64__)
#pragma GCC target("arch=armv8.2-a+dotprod")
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
