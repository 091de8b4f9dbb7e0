/* Vector primitives of tiled.inc and flash.inc for NEON, with or without the dot product extension. See tiled_x86.h. */
typedef uint8x16_t Bytes;
typedef int32x4_t Ints;
typedef float32x4_t Floats;

enum { IN_REGISTERS = 2, BATCH_MAX = 64, SIGNED_ZERO = 0, PREFETCH_BYTES = 2048 };

ALWAYS Bytes load_table(const uint8_t *table) { return vld1q_u8(table); }
ALWAYS Bytes look_up(Bytes table, Bytes codes) { return vqtbl1q_u8(table, codes); }
ALWAYS Floats load_halves(const uint8_t *at) { return vcvt_f32_f16(vreinterpret_f16_u8(vld1_u8(at))); }
ALWAYS Floats splat(float x) { return vdupq_n_f32(x); }
ALWAYS Floats multiply_add(Floats a, Floats b, Floats c) { return vfmaq_f32(c, a, b); }
ALWAYS Floats larger(Floats a, Floats b) { return vmaxq_f32(a, b); }
ALWAYS int32_t sum_16(const int8_t *q) { return vaddlvq_s8(vld1q_s8(q)); }
ALWAYS int32_t sum_32(const int8_t *q) { return vaddvq_s16(vpadalq_s8(vpaddlq_s8(vld1q_s8(q)), vld1q_s8(q + 16))); }

/* sum += a * b[lane]. With the intrinsic, GCC reorders long sequences of these and copies registers. */
#define MULTIPLY_ADD_LANE(sum, a, b, lane) __asm__ volatile("fmla %0.4s, %1.4s, %2.s[" #lane "]" : "+w"(sum) : "w"(a), "w"(b))

/* Reads four bytes too many; something always follows, in records and in KV blocks. */
ALWAYS Ints load_int8(const uint8_t *at) { return vmovl_s16(vget_low_s16(vmovl_s8(vld1_s8((const int8_t *)at)))); }

/* A sum below 2^22 that begins with the bits of MAGIC is the float MAGIC + sum. A subtraction then converts it, at a
 * quarter of the cost of scvtf on a Cortex-A76. */
#define MAGIC 0x1.8p23f
enum { SUM_START = 0x4b400000 };
ALWAYS Floats sum_to_floats(Ints sum) { return (Floats)sum - MAGIC; }

/* Volatile, because a load is cheaper than a register copy. */
static const volatile Ints sum_starts = {SUM_START, SUM_START, SUM_START, SUM_START};
ALWAYS Ints sum_start(void) { return sum_starts; }

ALWAYS Floats load_field(const uint8_t *at, int from, int width)
{
    const int8x8_t field = (int8x8_t)(vld1_u8(at) >> from & (uint8_t)(from + width < 8 ? (1 << width) - 1 : 255));
#ifdef __ARM_FEATURE_DOTPROD
    const int8x16_t identity = {1, 0, 0, 0, 0, 1, 0, 0, 0, 0, 1, 0, 0, 0, 0, 1};
    return sum_to_floats(vdotq_lane_s32(sum_start(), identity, field, 0));
#else
    return sum_to_floats(vaddw_s16(vdupq_n_s32(SUM_START), vget_low_s16(vmovl_s8(field))));
#endif
}

ALWAYS Bytes gather(const uint32_t *const *at)
{
    uint32x4_t words = {*at[0], *at[1], *at[2], *at[3]};
    __asm__ volatile("" : "+w"(words)); /* else GCC computes all addresses first, and runs out of registers */
    return (Bytes)words;
}

ALWAYS Bytes shifted(Bytes x, int from, int to) { return from >= to ? x >> (from - to) : x << (to - from); }
ALWAYS Bytes with_bits(Bytes x, Bytes other, uint8_t mask) { return vbslq_u8(vdupq_n_u8(mask), other, x); }

ALWAYS Bytes bit_field(Bytes x, int from, int width, int to)
{
    const Bytes moved = shifted(x, from, to);
    return to == 0 && from + width == 8 ? moved : moved & vdupq_n_u8((uint8_t)(((1 << width) - 1) << to));
}

#ifdef __ARM_FEATURE_DOTPROD
ALWAYS Ints dot_quads(Ints sum, const Bytes *w, const int8_t *q, int quads, int bits)
{
    (void)bits;
#pragma GCC unroll 2
    for (int i = 0; i < quads; i += 4) {
        const int8x16_t x = vld1q_s8(q + 4 * i);
        sum = vdotq_laneq_s32(sum, (int8x16_t)w[i], x, 0);
        sum = vdotq_laneq_s32(sum, (int8x16_t)w[i + 1], x, 1);
        sum = vdotq_laneq_s32(sum, (int8x16_t)w[i + 2], x, 2);
        sum = vdotq_laneq_s32(sum, (int8x16_t)w[i + 3], x, 3);
    }
    return sum;
}
#else
ALWAYS Ints dot_quads(Ints sum, const Bytes *w, const int8_t *q, int quads, int bits)
{
    const int fit = bits == 8 ? 2 : 256 >> bits; /* products in 16 bits */
    int16x8_t low = {0}, high = {0};
#pragma GCC unroll 8
    for (int i = 0; i < quads; i++) {
        int32_t quad;
        memcpy(&quad, q + 4 * i, sizeof quad);
        const int8x16_t x = (int8x16_t)vdupq_n_s32(quad), v = (int8x16_t)w[i];
        low = i % fit ? vmlal_s8(low, vget_low_s8(v), vget_low_s8(x)) : vmull_s8(vget_low_s8(v), vget_low_s8(x));
        high = i % fit ? vmlal_high_s8(high, v, x) : vmull_high_s8(v, x);
        if ((i + 1) % fit == 0 || i + 1 == quads)
            sum = 2 * quads <= fit ? vpadalq_s16(sum, vpaddq_s16(low, high))
                                   : sum + vpaddq_s32(vpaddlq_s16(low), vpaddlq_s16(high));
    }
    return sum;
}
#endif
