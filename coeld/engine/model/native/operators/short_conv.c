/* LFM2's mixer: y = c * convolution(b * x), channel by channel. A row is b, c, x; a unit is some channels. */
#include "recurrent.h"

enum { UNIT_MAX = 256 };

INLINE void advance(int bits, const Processor *with, const Recurrent *mixer, const Tokens *tokens)
{
    const int64_t inner = mixer->inner, n = inner / mixer->units, first = tokens->unit * n;
    for (int64_t t = 0; t < tokens->count; t++) {
        const float *b = tokens->rows + t * mixer->width + first, *c = b + inner, *x = c + inner;
        float mixed[UNIT_MAX];
        for (int64_t i = 0; i < n; i++)
            mixed[i] = b[i] * x[i];
        convolve(mixer, inner * mixer->place.shards, tokens->shard * inner + first, n, tokens->state, mixed);
        for (int64_t i = 0; tokens->y != NULL && i < n; i++)
            tokens->y[t * inner + first + i] = c[i] * mixed[i];
    }
}
VECTORIZE_ADVANCE

int coeld_short_conv(const Team *team, Recurrent mixer, const Part *shards, const Stream *stream)
{
    int64_t n = UNIT_MAX;
    while (mixer.inner % n != 0)
        n /= 2;
    mixer.units = mixer.inner / n, mixer.unit_values = (mixer.taps - 1) * n;
    mixer.advance = best_advance(team->with);
    return coeld_recurrent(team, &mixer, shards, stream);
}
