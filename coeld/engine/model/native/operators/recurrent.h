/* Mixers that keep a state of constant size in place of keys and values. recurrent.c does what all need:
 * projections, checkpoints and replay. A mixer only says how one unit of its state goes through some tokens.
 *
 * A sequence's `live` state lies in a page of its own, whose counts are each shard's position. It never includes
 * draft tokens. A page of the cache may hold a checkpoint: the state after its last token, with a count of
 * PAGE_TOKENS. Where the live state is behind a segment, it is taken from the latest checkpoint and brought up to
 * date from saved inputs. coeld/engine/model/kv_cache/checkpoints.py sees to it that these are there.
 *
 * Tokens are computed one after the other, so the bits do not depend on how a sequence is cut into segments. */
#ifndef COELD_RECURRENT_H
#define COELD_RECURRENT_H

#include "pages.h"

enum { KEEP_STATE = 1, KEEP_INPUTS = 2 };

/* Some tokens of one page, for one unit of a shard. */
typedef struct {
    int64_t shard, unit, count;
    float *state;
    float *rows;        /* (count, width + gate_width) of the shard; may be overwritten */
    const float *rates; /* (count, 2 * heads): the products of `rates` */
    float *y;           /* (count, inner) of the shard; NULL: only the state is wanted, and rows have no gates */
} Tokens;

typedef struct Recurrent {
    Place place;
    int64_t width, gate_width, inner; /* of a shard: rows of first[0] and first[1], columns of the last matrix */
    int64_t taps, heads, dim;         /* heads: of all shards, the rows of each of `rates` */
    int64_t grouped;                  /* a delta net lists the heads of y by key head */
    int64_t sigmoid_gate;             /* its output gate is not SiLU */
    const Matrix *rates[2];           /* NULL: none */
    const float *tap_weights, *decay, *decay_bias, *norm;
    float epsilon;
    /* Set by the mixer: */
    int64_t units, unit_values; /* of a shard: parts of its state that do not depend on each other */
    void (*advance)(const Processor *, const struct Recurrent *, const Tokens *);
} Recurrent;

int coeld_recurrent(const Team *team, const Recurrent *mixer, const Part *shards, const Stream *stream);
int coeld_delta_net(const Team *team, Recurrent mixer, const Part *shards, const Stream *stream);
int coeld_short_conv(const Team *team, Recurrent mixer, const Part *shards, const Stream *stream);

#define INLINE static inline __attribute__((always_inline))

/* One token of a causal convolution of `n` channels from `channel` on, in place. history (taps - 1, n). */
INLINE void convolve(const Recurrent *mixer, int64_t channels, int64_t channel, int64_t n, float *restrict history,
                     float *restrict x)
{
    const float *restrict weights = mixer->tap_weights + channel;
    float sums[n];
    for (int64_t i = 0; i < n; i++)
        sums[i] = history[i] * weights[i];
    for (int64_t tap = 1; tap < mixer->taps - 1; tap++, history += n)
        for (int64_t i = 0; i < n; i++)
            sums[i] += (history[i] = history[n + i]) * weights[tap * channels + i];
    weights += (mixer->taps - 1) * channels;
    for (int64_t i = 0; i < n; i++)
        x[i] = sums[i] + (history[i] = x[i]) * weights[i];
}

/* Compiles an INLINE `advance` for each vector width, and defines `best_advance`. Its loops may be vectorized but
 * not reordered, and the compiler fuses nothing, so all give the same bits. */
#define ADVANCE_FOR(bits, ...)                                                                    \
    __attribute__((__VA_ARGS__)) static void advance_##bits(const Processor *with,                \
                                                            const Recurrent *mixer,               \
                                                            const Tokens *tokens)                 \
    {                                                                                             \
        advance(bits, with, mixer, tokens);                                                       \
    }
#if defined(__x86_64__)
#define VECTORIZE_ADVANCE                                                                         \
    ADVANCE_FOR(128, noinline) ADVANCE_FOR(256, target("avx2"))                                   \
    ADVANCE_FOR(512, target("avx512f,avx512vl,prefer-vector-width=512"))                          \
    static __typeof__(advance_128) *best_advance(const Processor *with)                           \
    {                                                                                             \
        const int wide = with != &coeld_avx2 && __builtin_cpu_supports("avx512vl");               \
        return with == &coeld_plain ? advance_128 : wide ? advance_512 : advance_256;             \
    }
#else
#define VECTORIZE_ADVANCE                                                                         \
    ADVANCE_FOR(128, noinline)                                                                    \
    static __typeof__(advance_128) *best_advance(const Processor *with) { return (void)with, advance_128; }
#endif

#endif
