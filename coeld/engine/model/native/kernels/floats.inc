/* What is computed in float32, written so that a compiler makes vectors of it.
 *
 * Sums over the values of a row are 16 partial ones, so a row's result depends neither on the rows beside it nor
 * on the processor. They use fused multiply-adds. */
#include <math.h>
#include <string.h>
#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

#include "fused.h"

enum {
    SWIGLU_MAX = 128, /* pairs at a time */
    K_MAX = 32768     /* levels of a row that is multiplied with many */
};

static inline float least(float a, float b) { return a < b ? a : b; }
static inline float most(float a, float b) { return a > b ? a : b; }

/* A NaN becomes `high`. On Arm, GCC makes a dozen instructions of the comparisons. */
static inline float clamp_to(float x, float low, float high)
{
#ifdef __aarch64__
    return fmaxf(fminf(x, high), low);
#else
    return most(least(x, high), low);
#endif
}

/* e^x within 2 units in the last place, for |x| <= 87: 2^n * e^r with |r| <= ln(2) / 2, and the Taylor
 * series to the seventh power. */
static inline float exponential(float x)
{
    const float round = 12582912; /* 1.5 * 2^23: what is added to it loses its fraction */
    const float shifted = x * 1.44269504f + round, n = shifted - round;
    const float r = (x - n * 0.693359375f) + n * 2.12194440e-4f;
    const float r2 = r * r;
    float p = 1.0f / 24 + r * (1.0f / 120) + r2 * (1.0f / 720 + r * (1.0f / 5040));
    p = (1 + r) + r2 * (0.5f + r * (1.0f / 6) + r2 * p);
    union { float value; uint32_t bits; } power = {shifted}; /* n is in its low bits */
    power.bits = (power.bits + 127) << 23;
    return p * power.value;
}

/* Sixteen at a time, so that the long chains of several vectors overlap. */
static void exponentials(float *x, int64_t n)
{
    for (; n >= 16; n -= 16, x += 16)
#pragma GCC unroll 16
        for (int i = 0; i < 16; i++)
            x[i] = exponential(clamp_to(x[i], -87, 87));
    for (int64_t i = 0; i < n; i++)
        x[i] = exponential(clamp_to(x[i], -87, 87));
}

static void swiglu(const float *pairs, int64_t n, Activation activation, float *restrict out)
{
    float gates[SWIGLU_MAX], ups[SWIGLU_MAX];
    const float limit = activation.limit > 0 ? activation.limit : INFINITY, beta = activation.beta;
    for (int64_t i = 0; i < n; i++) {
        gates[i] = least(pairs[2 * i], limit), ups[i] = pairs[2 * i + 1];
        out[i] = -activation.alpha * gates[i];
    }
    if (activation.cubic != 0)
        for (int64_t i = 0; i < n; i++)
            out[i] *= 1 + activation.cubic * gates[i] * gates[i];
    exponentials(out, n);
    for (int64_t i = 0; i < n; i++)
        out[i] = gates[i] / (1 + out[i]) * (clamp_to(ups[i], -limit, limit) + beta);
}

/* Eight floats, in one register or two, from any address. */
typedef float Eight __attribute__((vector_size(32), aligned(4)));
typedef int32_t Places __attribute__((vector_size(32)));

#define ALWAYS static inline __attribute__((always_inline))
#define AT(address) (*(const Eight *)(address))

ALWAYS float total(Eight a, Eight b)
{
    a += b;
    a += __builtin_shuffle(a, (Places){4, 5, 6, 7, 0, 1, 2, 3});
    a += __builtin_shuffle(a, (Places){2, 3, 0, 1, 6, 7, 4, 5});
    return a[0] + a[1];
}

/* Values from `at` on of an array of float32, or of bfloat16: the upper halves of float32. */
#ifdef __FMA__ /* GCC does not always find this instruction */
#define WIDENED(h) ((Eight)((Places)_mm256_cvtepu16_epi32(_mm_loadu_si128((const void *)(h))) << 16))
#else
#define WIDENED(h) ((Eight)((Places){(h)[0], (h)[1], (h)[2], (h)[3], (h)[4], (h)[5], (h)[6], (h)[7]} << 16))
#endif
#define EIGHT_OF(values, halved, at) \
    ((halved) ? WIDENED((const uint16_t *)(values) + (at)) : AT((const float *)(values) + (at)))

ALWAYS float one_of(const void *values, int halved, int64_t at)
{
    if (!halved)
        return ((const float *)values)[at];
    return (union { uint32_t bits; float value; }){(uint32_t)((const uint16_t *)values)[at] << 16}.value;
}

#ifdef __aarch64__ /* where GCC would keep vectors of eight floats in memory */
ALWAYS float32x4_t four_of(const void *values, int halved, int64_t at)
{
    return halved ? (float32x4_t)vshll_n_u16(vld1_u16((const uint16_t *)values + at), 16) : vld1q_f32((const float *)values + at);
}

/* In the order of `total`. */
ALWAYS float total_of_fours(const float32x4_t *sums)
{
    const float32x4_t four = (sums[0] + sums[2]) + (sums[1] + sums[3]);
    return (four[0] + four[2]) + (four[1] + four[3]);
}

enum { TOKENS_AT_ONCE = 4 };

/* Four rows of `a` times several tokens, which share the loading and widening. The registers hold a quarter of the
 * partial sums, so there are four passes. */
ALWAYS void shared_dots(int tokens, const void *a, int halved, const float *const *b, int64_t n, float *out, int64_t stride)
{
    float32x4_t quarters[16][4];
#pragma GCC unroll 1
    for (int quarter = 0; quarter < 4; quarter++) {
        float32x4_t sums[16] = {0};
        for (int64_t i = 4 * quarter; i < n; i += 16)
#pragma GCC unroll 16
            for (int j = 0; j < 4 * tokens; j++)
                sums[j] = vfmaq_f32(sums[j], four_of(a, halved, j % 4 * n + i), vld1q_f32(b[j / 4] + i));
#pragma GCC unroll 16
        for (int j = 0; j < 4 * tokens; j++)
            quarters[j][quarter] = sums[j];
    }
    for (int j = 0; j < 4 * tokens; j++)
        out[j / 4 * stride + j % 4] = total_of_fours(quarters[j]);
}

/* As `dots`, for a multiple of 16 values. */
ALWAYS void whole_dots(int rows, const void *a, int halved, int64_t stride, const float *b, int64_t n, float *out)
{
    float32x4_t sums[4][4] = {0};
    for (int64_t i = 0; i < n; i += 16)
#pragma GCC unroll 16
        for (int j = 0; j < 4 * rows; j++) {
            const int64_t column = i + j % 4 * 4, at = j / 4 * stride + column;
            sums[j / 4][j % 4] = vfmaq_f32(sums[j / 4][j % 4], four_of(a, halved, at), vld1q_f32(b + column));
        }
#pragma GCC unroll 4
    for (int r = 0; r < rows; r++)
        out[r] = total_of_fours(sums[r]);
}
#else
ALWAYS void add_fused(Eight *sums, Eight a, Eight b)
{
#ifdef __FMA__
    *sums = _mm256_fmadd_ps(a, b, *sums);
#else
    for (int i = 0; i < 8; i++)
        (*sums)[i] = fused(a[i], b[i], (*sums)[i]);
#endif
}

enum { TOKENS_AT_ONCE = 3 };

/* As on Arm, in two passes. Each prefetches two of the next four rows. */
ALWAYS void shared_dots(int tokens, const void *a, int halved, const float *const *b, int64_t n, float *out, int64_t stride)
{
    Eight halves[4 * TOKENS_AT_ONCE][2];
#pragma GCC unroll 1
    for (int half = 0; half < 2; half++) {
        Eight sums[4 * TOKENS_AT_ONCE] = {0};
        for (int64_t i = 8 * half; i < n; i += 16) {
            __builtin_prefetch((const char *)a + ((4 + 2 * half) * n + 2 * i) * (halved ? 2 : 4), 0, 2);
            if (!halved)
                __builtin_prefetch((const float *)a + (4 + 2 * half) * n + 2 * i + 16, 0, 2);
#pragma GCC unroll 12
            for (int j = 0; j < 4 * tokens; j++)
                add_fused(&sums[j], EIGHT_OF(a, halved, j / tokens * n + i), AT(b[j % tokens] + i));
        }
#pragma GCC unroll 12
        for (int j = 0; j < 4 * tokens; j++)
            halves[j][half] = sums[j];
    }
    for (int j = 0; j < 4 * tokens; j++)
        out[j % tokens * stride + j / tokens] = total(halves[j][0], halves[j][1]);
}

ALWAYS void whole_dots(int rows, const void *a, int halved, int64_t stride, const float *b, int64_t n, float *out)
{
    Eight even[4], odd[4];
#pragma GCC unroll 4
    for (int r = 0; r < rows; r++)
        even[r] = odd[r] = (Eight){0};
    for (int64_t i = 0; i < n; i += 16) {
        const Eight first = AT(b + i), second = AT(b + i + 8);
#pragma GCC unroll 4
        for (int r = 0; r < rows; r++) {
            if (rows > 1) /* the next rows: hardware prefetchers stop at the end of each page */
                __builtin_prefetch((const char *)a + ((rows + r) * stride + i) * (halved ? 2 : 4), 0, 2);
            add_fused(&even[r], EIGHT_OF(a, halved, r * stride + i), first);
            add_fused(&odd[r], EIGHT_OF(a, halved, r * stride + i + 8), second);
        }
    }
#pragma GCC unroll 4
    for (int r = 0; r < rows; r++)
        out[r] = total(even[r], odd[r]);
}
#endif

/* out[r] = the product of `b` and row r of `a`, rows `stride` apart. */
ALWAYS void dots(int rows, const void *a, int halved, int64_t stride, const float *b, int64_t n, float *out)
{
    whole_dots(rows, a, halved, stride, b, n & ~15, out);
    for (int64_t i = n & ~15; i < n; i++)
        for (int r = 0; r < rows; r++)
            out[r] += one_of(a, halved, r * stride + i) * b[i];
}

static float dot_floats(const float *a, const float *b, int64_t n)
{
    float out;
    dots(1, a, 0, 0, b, n, &out);
    return out;
}

ALWAYS void float_products(const uint8_t *weights, int halved, int64_t count, const Rows *rows, int64_t n,
                           const int32_t *which, float *out, int64_t stride)
{
    const int64_t k = rows->k;
    for (int64_t j = 0, some; j < count; j += some) {
        const uint8_t *w = weights + j * k * (halved ? 2 : 4);
        some = j + 4 <= count ? 4 : 1;
        const int64_t most = some == 4 && k % 16 == 0 ? TOKENS_AT_ONCE : 1;
        for (int64_t i = 0; i < n; i += most) {
            const int64_t tokens = n - i < most ? n - i : most;
            const float *x[TOKENS_AT_ONCE];
            for (int t = 0; t < tokens; t++)
                x[t] = rows->x + (which ? which[i + t] : i + t) * k;
            float *to = out + i * stride + j;
            if (tokens == TOKENS_AT_ONCE) /* constants, so that the sums stay in registers */
                shared_dots(TOKENS_AT_ONCE, w, halved, x, k, to, stride);
            else if (tokens == 3)
                shared_dots(3, w, halved, x, k, to, stride);
            else if (tokens == 2)
                shared_dots(2, w, halved, x, k, to, stride);
            else if (some == 4)
                dots(4, w, halved, k, x[0], k, to);
            else
                dots(1, w, halved, k, x[0], k, to);
        }
    }
}

/* The products of a matrix of 32 bits, as `multiply` of a Processor. With a `block` of 16 its weights are stored
 * as bfloat16; the results are those of the same values in float32. */
static void multiply_floats(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                            const int32_t *which, float *out, int64_t stride)
{
    if (m->block == 16)
        float_products(m->w + first * rows->k * 2, 1, count, rows, n, which, out, stride);
    else
        float_products(m->w + first * rows->k * 4, 0, count, rows, n, which, out, stride);
}

/* Root mean square normalisation (Zhang and Sennrich, 2019), times `weight` unless that is NULL. */
static void norm_floats(float *x, int64_t n, const float *weight, float epsilon)
{
    const float scale = 1 / sqrtf(dot_floats(x, x, n) / (float)n + epsilon);
    for (int64_t i = 0; i < n; i++)
        x[i] *= weight ? scale * weight[i] : scale;
}

/* Rotary position embedding (Su et al., 2021), halves of the head paired. */
static void rotate(float *x, const float *cosine, const float *sine, int64_t half)
{
    for (int64_t i = 0; i < half; i++) {
        const float a = x[i], b = x[i + half];
        x[i] = a * cosine[i] - b * sine[i];
        x[i + half] = b * cosine[i] + a * sine[i];
    }
}

/* sums += x * factor, each rounded to a whole number first. */
static void add_whole(double *sums, const float *x, float factor, int64_t n)
{
    for (int64_t i = 0; i < n; i++)
        sums[i] += ((double)(x[i] * factor) + WHOLE) - WHOLE;
}

/* sums += x * scale * weight * sigmoid(logits) */
static void add_gated(float *restrict sums, const float *x, float scale, const float *weight, const float *logits, int64_t n)
{
    for (int64_t i = 0; i < n; i++)
        sums[i] += x[i] * (scale * weight[i]) / (1 + exponential(clamp_to(-logits[i], -87, 87)));
}

#define FLOATS add_whole, dot_floats, swiglu, norm_floats, exponentials, rotate, add_gated
