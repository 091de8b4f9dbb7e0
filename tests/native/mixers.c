/* The recurrent mixers, routers and SwiGLU with every kernel of this processor. Prints a checksum of the results of each. */
#include <stdio.h>

#include "recurrent.h"

enum { COUNT = 37, DIM = 64, HEADS = 6, WIDTH = (4 + HEADS) * DIM, INNER = HEADS * DIM, TAPS = 4 };

static uint32_t seed, checksum;

static float *drawn(int64_t count, float centre)
{
    float *values = malloc((size_t)count * sizeof *values);
    for (int64_t i = 0; i < count; i++)
        values[i] = centre + (float)((seed = seed * 1664525 + 1013904223) >> 8) * 0x1p-23f - 1;
    return values;
}

static void add(const float *values, int64_t count)
{
    for (const uint8_t *byte = (const uint8_t *)values; byte < (const uint8_t *)(values + count); byte++)
        checksum = checksum * 31 + *byte;
}

/* In place of recurrent.c: the last unit of one shard goes through some tokens. */
int coeld_recurrent(const Team *team, const Recurrent *mixer, const Part *shards, const Stream *stream)
{
    Tokens some = {0, mixer->units - 1, COUNT, drawn(mixer->unit_values, 0)};
    some.rows = drawn(COUNT * (mixer->width + mixer->gate_width), 0);
    some.rates = drawn(COUNT * 2 * HEADS, 0);
    some.y = drawn(COUNT * mixer->inner, 0);
    mixer->advance(team->with, mixer, &some);
    add(some.state, mixer->unit_values), add(some.y, COUNT * mixer->inner);
    return 1;
}

/* Matrices in float32 and bfloat16, whose sizes leave a rest in every loop, and activations beyond all limits. */
static void add_float_kernels(const Processor *with)
{
    enum { OUTPUTS = 10, TOKENS = 6, K_MAX = 83 };
    float *w = drawn(OUTPUTS * K_MAX, 0), out[TOKENS * OUTPUTS], activated[TOKENS * OUTPUTS / 2];
    uint16_t halves[OUTPUTS * K_MAX];
    for (int i = 0; i < OUTPUTS * K_MAX; i++)
        memcpy(&halves[i], (char *)&w[i] + 2, 2);
    for (int form = 0; form < 4; form++) {
        const Matrix m = {32, form % 2 * 16, form % 2 ? (uint8_t *)halves : (uint8_t *)w};
        const Rows rows = {.k = form < 2 ? 80 : K_MAX, .x = drawn(TOKENS * K_MAX, (float)(10 * form))};
        with->multiply(&m, 0, OUTPUTS, &rows, TOKENS, (int32_t[]){5, 0, 3, 1, 4, 2}, out, OUTPUTS, NULL);
        with->swiglu(out, TOKENS * OUTPUTS / 2, form % 2 ? (Activation){1} : (Activation){1.7f, 1, 7, 0.04f}, activated);
        add(out, TOKENS * OUTPUTS), add(activated, TOKENS * OUTPUTS / 2);
    }
}

int main(void)
{
    for (const Processor *const *with = coeld_processors; *with != NULL; with++) {
        if (!(*with)->usable())
            continue;
        seed = checksum = 0;
        Recurrent mixer = {.place = {.shards = 1, .slots = 1}, .width = WIDTH, .gate_width = INNER, .inner = INNER,
                           .taps = TAPS, .heads = HEADS, .dim = DIM, .epsilon = 1e-6f};
        mixer.tap_weights = drawn(TAPS * WIDTH, 0);
        mixer.decay = drawn(HEADS, -1);
        mixer.decay_bias = drawn(HEADS, 0);
        mixer.norm = drawn(DIM, 1);
        coeld_delta_net(&(Team){*with}, mixer, NULL, NULL);
        mixer.width = 3 * INNER, mixer.gate_width = 0;
        coeld_short_conv(&(Team){*with}, mixer, NULL, NULL);
        add_float_kernels(*with);
        printf("%s %08x\n", (*with)->name, checksum);
    }
}
