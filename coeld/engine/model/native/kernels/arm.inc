/* Rows on Arm with 128-bit vectors. Included once for each way to multiply bytes: before it,
 *   DOT(sum, w, q)           sum + products of 16 signed levels and q, four to a sum of 32 bits
 *   PLACED(w)                how four levels of each of four weight rows lie for
 *   FOUR(sum, w, q, j)       sum + their products with levels 4j to 4j+3 of q, a sum for each row
 * The structure is that of x86.inc; levels are centred, so nothing is taken off a block's sum. */
#include <arm_neon.h>
#include <string.h>

#include "rows.h"
#include "floats.inc"

#define FEW 3 /* up to so many rows are multiplied with weights as they are stored */
#define AHEAD 1024 /* bytes of weights that are fetched before they are needed */

/* 16 levels of 2 or 3 bits, from the `first` on, out of a stream of bits. */
ALWAYS int8x16_t small_levels(uint8x16_t stream, int first, int bits)
{
    const uint8x16_t index = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
    const uint8x16_t bit = (index + (uint8_t)first) * (uint8_t)bits;
    const int8x16_t shift = -(int8x16_t)(bit & 7);
    uint8x16_t found = vshlq_u8(vqtbl1q_u8(stream, bit >> 3), shift);
    if (bits == 3) /* a level may continue in the next byte */
        found |= vshlq_u8(vqtbl1q_u8(stream, (bit >> 3) + 1), shift + 8);
    return (int8x16_t)(found & (uint8_t)((1 << bits) - 1)) - (int8_t)(1 << (bits - 1));
}

/* 32 levels of one row, from the i-th on (a multiple of 32): of 4 bits first the even ones. */
ALWAYS int8x16x2_t levels(const uint8_t *row, uint64_t i, int bits)
{
    int8x16x2_t out;
    if (bits == 8) {
        const uint8x16_t sign = vdupq_n_u8(0x80);
        out.val[0] = vreinterpretq_s8_u8(veorq_u8(vld1q_u8(row + i), sign));
        out.val[1] = vreinterpretq_s8_u8(veorq_u8(vld1q_u8(row + i + 16), sign));
    } else if (bits < 4) {
        uint32_t last = 0;
        memcpy(&last, row + i / 8 * bits + 8, (size_t)(4 * bits - 8));
        const uint8x16_t stream = vcombine_u8(vld1_u8(row + i / 8 * bits), vcreate_u8(last));
        out.val[0] = small_levels(stream, 0, bits);
        out.val[1] = small_levels(stream, 16, bits);
    } else {
        const uint8x16_t both = vld1q_u8(row + i / 2);
        const int8x16_t half = vdupq_n_s8(8);
        out.val[0] = vsubq_s8(vreinterpretq_s8_u8(vandq_u8(both, vdupq_n_u8(15))), half);
        out.val[1] = vsubq_s8(vreinterpretq_s8_u8(vshrq_n_u8(both, 4)), half);
    }
    return out;
}

ALWAYS int32x4_t block_sum(const uint8_t *w, const int8_t *q, int64_t b, int bits, int block)
{
    int32x4_t even = vdupq_n_s32(0), odd = even;
#pragma GCC unroll 4
    for (int i = 0; i < block; i += 32) {
        const uint64_t at = (uint64_t)(b * block + i); /* signed divisions cost a third of the speed */
        if (at * bits % 512 < 32u * bits)
            __builtin_prefetch(w + at * bits / 8 + AHEAD);
        const int8x16x2_t some = levels(w, at, bits);
        even = DOT(even, some.val[0], vld1q_s8(q + at));
        odd = DOT(odd, some.val[1], vld1q_s8(q + at + 16));
    }
    return vaddq_s32(even, odd);
}

/* One weight row, as it is stored, times one row: four blocks at a time. */
ALWAYS float one(const uint8_t *w, const float *scale, const int8_t *q, const float *q_scale,
                 int64_t blocks, int bits, int block)
{
    float32x4_t four = vdupq_n_f32(0);
    for (int64_t b = 0; b < blocks; b += 4) {
        int32x4_t s[4];
        float some[4] = {0};
#pragma GCC unroll 4
        for (int j = 0; j < 4; j++) {
            s[j] = vdupq_n_s32(0);
            if (b + j < blocks) {
                s[j] = block_sum(w, q, b + j, bits, block);
                some[j] = scale[b + j];
            }
        }
        const int32x4_t whole = vpaddq_s32(vpaddq_s32(s[0], s[1]), vpaddq_s32(s[2], s[3]));
        const float32x4_t scales = vmulq_f32(vld1q_f32(some), vld1q_f32(q_scale + b));
        four = vaddq_f32(four, vmulq_f32(vcvtq_f32_s32(whole), scales));
    }
    const float32x2_t two = vadd_f32(vget_low_f32(four), vget_high_f32(four));
    return vget_lane_f32(two, 0) + vget_lane_f32(two, 1);
}

/* Eight weight rows side by side: of each the next four levels, and so on; scales (blocks, 8). */
typedef struct {
    int8x16_t w[K_MAX / 4][2];
    float scale[K_MAX / 16][8];
} Tile;

/* Of four rows 16 levels each: half `half` of `to` is given four of each, and so on. */
ALWAYS void side_by_side(int8x16_t (*to)[2], int half, const int8x16_t *rows)
{
#define PAIRS(which, a, b)                                                                      \
    vreinterpretq_s64_s32(which(vreinterpretq_s32_s8(a), vreinterpretq_s32_s8(b)))
    const int64x2_t even = PAIRS(vtrn1q_s32, rows[0], rows[1]), odd = PAIRS(vtrn2q_s32, rows[0], rows[1]);
    const int64x2_t even2 = PAIRS(vtrn1q_s32, rows[2], rows[3]), odd2 = PAIRS(vtrn2q_s32, rows[2], rows[3]);
#undef PAIRS
    to[0][half] = PLACED(vreinterpretq_s8_s64(vtrn1q_s64(even, even2)));
    to[1][half] = PLACED(vreinterpretq_s8_s64(vtrn1q_s64(odd, odd2)));
    to[2][half] = PLACED(vreinterpretq_s8_s64(vtrn2q_s64(even, even2)));
    to[3][half] = PLACED(vreinterpretq_s8_s64(vtrn2q_s64(odd, odd2)));
}

ALWAYS void pack(Tile *tile, const uint8_t *w, const float *scale, int64_t k, int64_t blocks, int bits)
{
    for (int half = 0; half < 2; half++)
        for (int64_t i = 0; i < k; i += 32) {
            int8x16_t first[4], second[4];
#pragma GCC unroll 4
            for (int j = 0; j < 4; j++) {
                const int8x16x2_t some = levels(w + (4 * half + j) * (k * bits / 8), i, bits);
                first[j] = some.val[0];
                second[j] = some.val[1];
            }
            side_by_side(tile->w + i / 4, half, first);
            side_by_side(tile->w + i / 4 + 4, half, second);
        }
    for (int64_t b = 0; b < blocks; b++)
        for (int j = 0; j < 8; j++)
            tile->scale[b][j] = scale[j * blocks + b];
}

/* Eight weight rows times `n` (1 or 4) rows. */
ALWAYS void eight(const Tile *tile, const Rows *rows, const int64_t *x, int n, int block,
                  float *const *out)
{
    const int8_t *from[4];
    float32x4_t four[4][4][2];
    for (int i = 0; i < n; i++)
        from[i] = rows->q + x[i] * rows->k;
    memset(four, 0, sizeof four);
    for (int64_t b = 0; b < rows->blocks; b++) {
        int32x4_t low[4], high[4];
#pragma GCC unroll 4
        for (int i = 0; i < n; i++)
            low[i] = high[i] = vdupq_n_s32(0);
        for (int64_t at = b * block; at < (b + 1) * block; at += 16) {
            int8x16_t q[4];
#pragma GCC unroll 4
            for (int i = 0; i < n; i++)
                q[i] = vld1q_s8(from[i] + at);
#define LANE(j)                                                                                 \
    for (int i = 0; i < n; i++) {                                                               \
        low[i] = FOUR(low[i], tile->w[at / 4 + j][0], q[i], j);                                 \
        high[i] = FOUR(high[i], tile->w[at / 4 + j][1], q[i], j);                               \
    }
            LANE(0) LANE(1) LANE(2) LANE(3)
#undef LANE
        }
#pragma GCC unroll 4
        for (int i = 0; i < n; i++) {
            const float scale = rows->scale[x[i] * rows->padded + b];
            float32x4_t *to = four[i][b % 4];
            const float32x4_t first = vmulq_n_f32(vld1q_f32(tile->scale[b]), scale);
            const float32x4_t second = vmulq_n_f32(vld1q_f32(tile->scale[b] + 4), scale);
            to[0] = vaddq_f32(to[0], vmulq_f32(vcvtq_f32_s32(low[i]), first));
            to[1] = vaddq_f32(to[1], vmulq_f32(vcvtq_f32_s32(high[i]), second));
        }
    }
    for (int i = 0; i < n; i++)
        for (int half = 0; half < 2; half++)
            vst1q_f32(out[i] + 4 * half,
                      vaddq_f32(vaddq_f32(four[i][0][half], four[i][2][half]),
                                vaddq_f32(four[i][1][half], four[i][3][half])));
}

ALWAYS void products(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                     const int32_t *which, float *out, int64_t stride, int bits, int block)
{
    const int64_t k = rows->k, blocks = rows->blocks, row_bytes = k * bits / 8;
    int64_t j = 0;
    if (n > FEW && k <= K_MAX) {
        Tile tile;
        for (; j + 8 <= count; j += 8) {
            pack(&tile, m->w + (first + j) * row_bytes, m->scale + (first + j) * blocks, k, blocks,
                 bits);
            for (int64_t i = 0; i < n; i += 4) {
                const int some = n - i < 4 ? (int)(n - i) : 4;
                int64_t x[4];
                float *to[4];
                for (int r = 0; r < some; r++) {
                    x[r] = which ? which[i + r] : i + r;
                    to[r] = out + (i + r) * stride + j;
                }
                if (some == 4)
                    eight(&tile, rows, x, 4, block, to);
                else
                    for (int r = 0; r < some; r++)
                        eight(&tile, rows, x + r, 1, block, to + r);
            }
        }
    }
    for (; j < count; j++)
        for (int64_t i = 0; i < n; i++) {
            const int64_t x = which ? which[i] : i;
            out[i * stride + j] =
                one(m->w + (first + j) * row_bytes, m->scale + (first + j) * blocks,
                    rows->q + x * k, rows->scale + x * rows->padded, blocks, bits, block);
        }
}

static void multiply(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                     const int32_t *which, float *out, int64_t stride, const uint8_t *next)
{
#define FORM(bits, block) products(m, first, count, rows, n, which, out, stride, bits, block)
#define WIDTH(bits) (block == 128 ? FORM(bits, 128) : block == 64 ? FORM(bits, 64) : FORM(bits, 32))
    const int block = (int)m->block;
    if (m->bits == 32)
        multiply_floats(m, first, count, rows, n, which, out, stride);
    else if (block % 32)
        coeld_plain.multiply(m, first, count, rows, n, which, out, stride, next);
    else
        m->bits == 8 ? WIDTH(8) : m->bits == 4 ? WIDTH(4) : m->bits == 3 ? WIDTH(3) : WIDTH(2);
#undef WIDTH
#undef FORM
}

/* One block, to the same bits as in plain.c, which compilers do not vectorize. Returns its scale. */
ALWAYS float round_block(const float *x, int64_t n, int8_t *q)
{
    float32x4_t tops = vdupq_n_f32(0);
    for (int64_t i = 0; i < n; i += 8)
        tops = vmaxnmq_f32(tops, vmaxnmq_f32(vabsq_f32(vld1q_f32(x + i)), vabsq_f32(vld1q_f32(x + i + 4))));
    const float top = vmaxnmvq_f32(tops), inverse = top > 1e-30f ? 127.0f / top : 0.0f;
    for (int64_t i = 0; i < n; i += 16) {
        uint8x16x4_t wide;
        for (int v = 0; v < 4; v++) /* adding 1.5 * 2^23 leaves the rounded value in the low byte */
            wide.val[v] = (uint8x16_t)(vld1q_f32(x + i + 4 * v) * inverse + 0x1.8p23f);
        const uint8x16_t low = vuzp1q_u8(wide.val[0], wide.val[1]), high = vuzp1q_u8(wide.val[2], wide.val[3]);
        vst1q_u8((uint8_t *)q + i, vuzp1q_u8(low, high));
    }
    return top / 127.0f;
}

static void round_row(const float *x, int64_t k, int64_t bits, int64_t block, int8_t *q,
                      float *scale, int32_t *zero)
{
    for (int64_t b = 0; b < k / block; b++)
        scale[b] = round_block(x + b * block, block, q + b * block), zero[b] = 0;
    if (bits == 4 && block % 32 == 0)
        for (int64_t i = 0; i < k; i += 32) {
            const int8x16x2_t halves = vld2q_s8(q + i); /* even and odd ones */
            vst1q_s8(q + i, halves.val[0]);
            vst1q_s8(q + i + 16, halves.val[1]);
        }
}
