/* Gated DeltaNet (Yang, Kautz and Hatamizadeh, arXiv 2412.06464), as in Qwen3.5. For each token and value head:
 *
 *   q, k, v = silu(convolution(projections)), q and k with a length of 1
 *   S = kept * S;   S += k (beta * (v - S'k))';   y = norm(S'q / sqrt(dim)) * silu(z)
 *
 * Qwen4 has sigmoid(z) in place of silu(z).
 *
 * A unit is a key head with its value heads. A shard's row is its queries, its keys, then the first value head of
 * each key head, the second of each, and so on; z is in the order of the values. So is y, unless it is
 * `grouped` by key head. */
#include "recurrent.h"
#include "../kernels/fused.h"

#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

/* S is stored in strips of so many columns, which do not depend on each other. A strip stays in the first-level
 * cache for all tokens, and a vector lane is a column. */
enum { STRIP = 32 };

INLINE void silu(const Processor *with, float *x, int64_t n)
{
    float powers[n];
    for (int64_t i = 0; i < n; i++)
        powers[i] = -x[i];
    with->exponentials(powers, n);
    for (int64_t i = 0; i < n; i++)
        x[i] /= 1 + powers[i];
}

INLINE void to_length(const Processor *with, float *x, int64_t n, float length)
{
    const float scale = length / sqrtf(with->dot(x, x, n) + 1e-6f);
    for (int64_t i = 0; i < n; i++)
        x[i] *= scale;
}

/* log(1 + u) for u in 0..1, by the series of 2 atanh(u / (2 + u)): the C library's bits vary. */
INLINE float log_1_plus(float u)
{
    const float s = u / (2 + u), square = s * s;
    float sum = 0;
    for (int i = 15; i > 0; i -= 2)
        sum = sum * square + 2.0f / (float)i;
    return sum * s;
}

/* Of each token: kept = exp(decay * softplus(a + bias)) and beta = sigmoid(b). */
INLINE void find_rates(const Processor *with, const Recurrent *mixer, const Tokens *tokens, int64_t head, float *kept,
                       float *beta)
{
    const int64_t count = tokens->count;
    float a[PAGE_TOKENS];
    for (int64_t t = 0; t < count; t++) {
        const float *rates = tokens->rates + t * 2 * mixer->heads + head;
        a[t] = rates[0] + mixer->decay_bias[head];
        kept[t] = -fabsf(a[t]), beta[t] = -rates[mixer->heads];
    }
    with->exponentials(kept, count), with->exponentials(beta, count);
    for (int64_t t = 0; t < count; t++)
        kept[t] = mixer->decay[head] * ((a[t] > 0 ? a[t] : 0) + log_1_plus(kept[t]));
    with->exponentials(kept, count);
    for (int64_t t = 0; t < count; t++) { /* subnormal products would be slow */
        kept[t] = kept[t] < 1e-20f ? 0 : kept[t];
        beta[t] = beta[t] > 1e20f ? 0 : 1 / (1 + beta[t]);
    }
}

typedef struct {
    const float *q, *k, *v;
    float kept, beta;
} Token;

typedef float Four __attribute__((vector_size(16)));

INLINE Four fused_128(Four a, Four b, Four c)
{
#ifdef __aarch64__
    return vfmaq_f32(c, a, b);
#else
    return (Four){fused(a[0], b[0], c[0]), fused(a[1], b[1], c[1]), fused(a[2], b[2], c[2]), fused(a[3], b[3], c[3])};
#endif
}

/* One token on one strip (dim, STRIP), with vectors of so many bytes. Even and odd rows are summed apart, to hide
 * the latency of additions. What lies `ahead` is fetched meanwhile. */
#define EACH_VECTOR _Pragma("GCC unroll 8") for (int j = 0; j < N; j++)
#define SPLAT(value) ((value) - (Lanes){0})
#define UPDATE_STRIP(name, bytes, multiply_add, ...)                                                                 \
    __attribute__((__VA_ARGS__)) static void name(float *state, int64_t dim, const Token x, int64_t ahead, float *y) \
    {                                                                                                                \
        typedef float Lanes __attribute__((vector_size(bytes), aligned(4)));                                         \
        enum { N = STRIP * sizeof(float) / bytes };                                                                  \
        Lanes *s = (Lanes *)state, even[N], odd[N], delta[N], out[N];                                                \
        EACH_VECTOR even[j] = odd[j] = out[j] = (Lanes){0};                                                          \
        for (int64_t i = 0; i < dim; i += 2) {                                                                       \
            EACH_VECTOR even[j] = multiply_add(SPLAT(x.k[i]), s[i * N + j], even[j]);                                \
            EACH_VECTOR odd[j] = multiply_add(SPLAT(x.k[i + 1]), s[(i + 1) * N + j], odd[j]);                        \
        }                                                                                                            \
        EACH_VECTOR delta[j] = x.beta * (((const Lanes *)x.v)[j] - x.kept * (even[j] + odd[j]));                     \
        for (int64_t i = 0; i < dim; i++, s += N) {                                                                  \
            const Lanes k = SPLAT(x.k[i]), q = SPLAT(x.q[i]);                                                        \
            __builtin_prefetch((float *)s + ahead, 1, 2), __builtin_prefetch((float *)s + ahead + STRIP / 2, 1, 2);  \
            EACH_VECTOR out[j] = multiply_add(q, s[j] = multiply_add(k, delta[j], x.kept * s[j]), out[j]);           \
        }                                                                                                            \
        EACH_VECTOR((Lanes *)y)[j] = out[j];                                                                         \
    }
UPDATE_STRIP(update_128, 16, fused_128, noinline)
#ifdef __x86_64__
UPDATE_STRIP(update_256, 32, _mm256_fmadd_ps, target("avx2,fma"))
UPDATE_STRIP(update_512, 64, _mm512_fmadd_ps, target("avx512f"))
#define UPDATE_FOR(bits) (bits == 512 ? update_512 : bits == 256 ? update_256 : update_128)
#else
#define UPDATE_FOR(bits) update_128
#endif

INLINE void advance(int bits, const Processor *with, const Recurrent *mixer, const Tokens *tokens)
{
    const int64_t dim = mixer->dim, stride = mixer->width + mixer->gate_width, apart = mixer->units * dim;
    const int64_t groups = mixer->width / apart, shards = mixer->place.shards, count = tokens->count;
    const int64_t key_head = tokens->shard * mixer->units + tokens->unit;
    float *const q = tokens->rows + tokens->unit * dim, *state = tokens->state;
    for (int64_t group = 0; group < groups; group++, state += (mixer->taps - 1) * dim)
        for (float *x = q + group * apart; x < q + count * stride; x += stride) {
            convolve(mixer, shards * mixer->width, group * shards * apart + key_head * dim, dim, state, x);
            silu(with, x, dim);
            if (group < 2)
                to_length(with, x, dim, group == 0 ? 1 / sqrtf((float)dim) : 1);
        }
    for (int64_t own = 0; own < groups - 2; own++) {
        float kept[PAGE_TOKENS], beta[PAGE_TOKENS], unwanted[STRIP], *v = q + (2 + own) * apart;
        const int64_t head = mixer->grouped ? tokens->unit * (groups - 2) + own : own * mixer->units + tokens->unit;
        float *y = tokens->y ? tokens->y + head * dim : NULL;
        find_rates(with, mixer, tokens, own * shards * mixer->units + key_head, kept, beta);
        for (int64_t column = 0; column < dim; column += STRIP, state += dim * STRIP)
            for (int64_t t = 0, at = 0; t < count; t++, at += stride)
                UPDATE_FOR(bits)(state, dim, (Token){q + at, q + apart + at, v + at + column, kept[t], beta[t]},
                                 t == count - 1 ? dim * STRIP : 0, y ? y + t * mixer->inner + column : unwanted);
        for (int64_t t = 0; y != NULL && t < count; t++, y += mixer->inner) {
            float *z = q + t * stride + mixer->width + own * apart;
            with->norm(y, dim, mixer->norm, mixer->epsilon);
            mixer->sigmoid_gate ? sigmoids(with, z, dim) : silu(with, z, dim);
            for (int64_t i = 0; i < dim; i++)
                y[i] *= z[i];
        }
    }
}
VECTORIZE_ADVANCE

int coeld_delta_net(const Team *team, Recurrent mixer, const Part *shards, const Stream *stream)
{
    mixer.units = (mixer.width - mixer.inner) / (2 * mixer.dim);
    mixer.unit_values = ((mixer.taps - 1) * mixer.width + mixer.inner * mixer.dim) / mixer.units;
    mixer.advance = best_advance(team->with);
    return coeld_recurrent(team, &mixer, shards, stream);
}
