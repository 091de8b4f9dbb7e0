/* What is computed in float32, written so that a compiler makes vectors of it.
 *
 * Sums over the values of a row are 16 partial ones, and everything else follows the order of the
 * tokens, so a row's result depends neither on the rows beside it nor on the processor. */
#include <math.h>
#include <string.h>
#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

enum {
    SWIGLU_MAX = 128, /* pairs at a time */
    K_MAX = 32768,    /* levels of a row that is multiplied with many */
    FEW = 3           /* up to so many rows are multiplied with weights as they are stored */
};

static inline float least(float a, float b) { return a < b ? a : b; }
static inline float most(float a, float b) { return a > b ? a : b; }

/* e^x within 2 units in the last place, for |x| <= 87: 2^n * e^r with |r| <= ln(2) / 2, and the Taylor
 * series to the seventh power. */
static inline float exponential(float x)
{
    const float round = 12582912; /* 1.5 * 2^23: what is added to it loses its fraction */
    const float n = (x * 1.44269504f + round) - round;
    const float r = (x - n * 0.693359375f) + n * 2.12194440e-4f;
    const float r2 = r * r;
    float p = 1.0f / 24 + r * (1.0f / 120) + r2 * (1.0f / 720 + r * (1.0f / 5040));
    p = (1 + r) + r2 * (0.5f + r * (1.0f / 6) + r2 * p);
    const int32_t bits = ((int32_t)n + 127) << 23;
    float power;
    memcpy(&power, &bits, sizeof power);
    return p * power;
}

static void swiglu(const float *pairs, int64_t n, float alpha, float beta, float limit, float *out)
{
    float gates[SWIGLU_MAX], ups[SWIGLU_MAX];
    if (limit <= 0)
        limit = INFINITY;
    for (int64_t i = 0; i < n; i++) {
        gates[i] = pairs[2 * i];
        ups[i] = pairs[2 * i + 1];
    }
    for (int64_t i = 0; i < n; i++) {
        gates[i] = least(gates[i], limit);
        ups[i] = most(least(ups[i], limit), -limit) + beta;
    }
    for (int64_t i = 0; i < n; i++)
        out[i] = exponential(most(least(-alpha * gates[i], 87), -87));
    for (int64_t i = 0; i < n; i++)
        out[i] = gates[i] / (1 + out[i]) * ups[i];
}

/* Eight floats, in one register or two, from any address. */
typedef float Eight __attribute__((vector_size(32), aligned(4)));
typedef int32_t Places __attribute__((vector_size(32)));

#define ALWAYS static inline __attribute__((always_inline))
#define AT(address) (*(const Eight *)(address))

/* Eight finite numbers of 16 bits. */
ALWAYS Eight widened(const Half *x)
{
#if defined(__F16C__)
    return (Eight)_mm256_cvtph_ps(_mm_loadu_si128((const __m128i *)x));
#elif defined(__aarch64__)
    const float16x8_t all = vreinterpretq_f16_u16(vld1q_u16(x));
    const float32x4x2_t both = {{vcvt_f32_f16(vget_low_f16(all)), vcvt_high_f32_f16(all)}};
    Eight out;
    memcpy(&out, &both, sizeof out);
    return out;
#else /* exponent and fraction go to their places, and what exponents are counted from is made up for */
    typedef int16_t Halves __attribute__((vector_size(16), aligned(2)));
    const Places bits = __builtin_convertvector(*(const Halves *)x, Places) << 13;
    return (Eight)(bits & (int32_t)0x8fffe000) * 0x1p112f;
#endif
}

ALWAYS float total(Eight a, Eight b)
{
    a += b;
    a += __builtin_shuffle(a, (Places){4, 5, 6, 7, 0, 1, 2, 3});
    a += __builtin_shuffle(a, (Places){2, 3, 0, 1, 6, 7, 4, 5});
    return a[0] + a[1];
}

ALWAYS Eight eight_at(const void *x, int64_t i, int half)
{
    return half ? widened((const Half *)x + i) : AT((const float *)x + i);
}

/* out[r] = the product of `b` and row r of `a`, rows `stride` apart. `half`: b has 16 bits, and n is a
 * multiple of 16. */
ALWAYS void dots(int rows, const float *a, int64_t stride, const void *b, int half, int64_t n, float *out)
{
    Eight even[4], odd[4];
    int64_t i = 0;
#pragma GCC unroll 4
    for (int r = 0; r < rows; r++)
        even[r] = odd[r] = (Eight){0};
    for (; i + 16 <= n; i += 16) {
        const Eight first = eight_at(b, i, half);
        const Eight second = eight_at(b, i + 8, half);
#pragma GCC unroll 4
        for (int r = 0; r < rows; r++) {
            even[r] += AT(a + r * stride + i) * first;
            odd[r] += AT(a + r * stride + i + 8) * second;
        }
    }
#pragma GCC unroll 4
    for (int r = 0; r < rows; r++)
        out[r] = total(even[r], odd[r]);
    for (; i < n; i++)
        for (int r = 0; r < rows; r++)
            out[r] += a[r * stride + i] * ((const float *)b)[i];
}

static float dot_floats(const float *a, const float *b, int64_t n)
{
    float out;
    dots(1, a, 0, b, 0, n, &out);
    return out;
}

/* The products of a matrix of float32, as `multiply` of a Processor. */
static void multiply_floats(const Matrix *m, int64_t first, int64_t count, const Rows *rows, int64_t n,
                            const int32_t *which, float *out, int64_t stride)
{
    const int64_t k = rows->k;
    for (int64_t j = 0, some; j < count; j += some) {
        const float *w = (const float *)m->w + (first + j) * k;
        some = j + 4 <= count ? 4 : 1;
        for (int64_t i = 0; i < n; i++) {
            const float *x = rows->x + (which ? which[i] : i) * k;
            if (some == 4)
                dots(4, w, k, x, 0, k, out + i * stride + j);
            else
                out[i * stride + j] = dot_floats(w, x, k);
        }
    }
}

/* Root mean square normalisation (Zhang and Sennrich, 2019), times `weight`. */
static void norm_floats(float *x, int64_t n, const float *weight, float epsilon)
{
    const float scale = 1 / sqrtf(dot_floats(x, x, n) / (float)n + epsilon);
    for (int64_t i = 0; i < n; i++)
        x[i] *= scale * weight[i];
}

static void exponentials(float *x, int64_t n)
{
    for (int64_t i = 0; i < n; i++)
        x[i] = exponential(most(least(x[i], 87), -87));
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

/* scores[r][t] of `rows` rows for all tokens from `begin` on. */
ALWAYS void score(int rows, const float *q, int64_t stride, const void *keys, int half, int64_t begin,
                  int64_t tokens, int64_t dim, float scale, float *scores)
{
    for (int64_t t = begin; t < tokens; t++) {
        float found[4];
        dots(rows, q, stride, (const char *)keys + t * dim * (half ? 2 : 4), half, dim, found);
        for (int r = 0; r < rows; r++)
            scores[r * tokens + t] = scale * found[r];
    }
}

/* out[r] = the sum of weights[r][t] * values[t], 16 values of a head at a time. */
ALWAYS void mix(int rows, const float *weights, const void *values, int half, int64_t begin,
                int64_t tokens, int64_t dim, float *out, int64_t stride)
{
    for (int64_t i = 0; i < dim; i += 16) {
        Eight even[4], odd[4];
#pragma GCC unroll 4
        for (int r = 0; r < rows; r++)
            even[r] = odd[r] = (Eight){0};
        for (int64_t t = begin; t < tokens; t++) {
            const Eight first = eight_at(values, t * dim + i, half);
            const Eight second = eight_at(values, t * dim + i + 8, half);
#pragma GCC unroll 4
            for (int r = 0; r < rows; r++) {
                const float weight = weights[r * tokens + t];
                even[r] += weight * first;
                odd[r] += weight * second;
            }
        }
#pragma GCC unroll 4
        for (int r = 0; r < rows; r++) {
            memcpy(out + r * stride + i, &even[r], sizeof even[r]);
            memcpy(out + r * stride + i + 8, &odd[r], sizeof odd[r]);
        }
    }
}

/* The scores of one row's tokens first..last become weights that add up to 1, all others 0. */
static void soften(float *row, int64_t begin, int64_t first, int64_t last, int64_t tokens,
                   const float *sink)
{
    float top = sink ? *sink : row[first], sums[16] = {0};
    for (int64_t t = first; t <= last; t++)
        top = most(top, row[t]);
    for (int64_t t = first; t <= last; t++)
        row[t] = exponential(most(row[t] - top, -87));
    for (int64_t t = first; t <= last; t++)
        sums[(t - first) % 16] += row[t];
    float sum = sink ? exponential(most(*sink - top, -87)) : 0;
    for (int j = 0; j < 16; j++)
        sum += sums[j];
    for (int64_t t = first; t <= last; t++)
        row[t] /= sum;
    memset(row + begin, 0, (size_t)(first - begin) * sizeof *row);
    memset(row + last + 1, 0, (size_t)(tokens - last - 1) * sizeof *row);
}

/* Attention of rows that share keys and values: of one head at positions `position`, `position` + 1, ...
 * (`step` 1), or of several heads at the same (`step` 0). q (rows, dim) apart by `stride`, like `out`;
 * keys and values (tokens, dim), dim a multiple of 16, `half`: of 16 bits. `scores`: room for rows *
 * tokens floats. */
static void attend(const float *q, int64_t rows, int64_t stride, const void *keys,
                   const void *values, int half, int64_t position, int64_t step, int64_t dim,
                   int64_t window, float scale, const float *sinks, float *scores, float *out)
{
    const int64_t tokens = position + 1 + (rows - 1) * step;
    const int64_t begin = window > 0 && position >= window ? position - window + 1 : 0;
#define GROUPS(work)                                                                            \
    for (int64_t r = 0, some; r < rows; r += some) {                                            \
        some = rows - r >= 4 ? 4 : rows - r >= 2 ? 2 : 1;                                       \
        half ? (some == 4 ? work(4, 1) : some == 2 ? work(2, 1) : work(1, 1))                   \
             : (some == 4 ? work(4, 0) : some == 2 ? work(2, 0) : work(1, 0));                  \
    }
#define SCORE(n, half)                                                                          \
    score(n, q + r * stride, stride, keys, half, begin, tokens, dim, scale, scores + r * tokens)
#define MIX(n, half)                                                                            \
    mix(n, scores + r * tokens, values, half, begin, tokens, dim, out + r * stride, stride)
    GROUPS(SCORE)
    for (int64_t r = 0; r < rows; r++) {
        const int64_t last = position + r * step;
        soften(scores + r * tokens, begin, window > 0 && last >= window ? last - window + 1 : 0, last,
               tokens, sinks ? sinks + r * (1 - step) : NULL);
    }
    GROUPS(MIX)
#undef GROUPS
#undef SCORE
#undef MIX
}

/* sums += x * factor, each rounded to a whole number first. */
static void add_whole(double *sums, const float *x, float factor, int64_t n)
{
    for (int64_t i = 0; i < n; i++)
        sums[i] += ((double)(x[i] * factor) + WHOLE) - WHOLE;
}

#define FLOATS add_whole, dot_floats, swiglu, norm_floats, exponentials, rotate, attend
