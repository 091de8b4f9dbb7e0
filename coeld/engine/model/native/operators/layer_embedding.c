/* Per-layer embeddings (Gemma 4 E2B and E4B), which end each layer.
 *
 * With e the token's row of the table for this layer, x the first layer's input and N an RMS norm:
 *
 *   p = (sqrt(width) e + N(in(x) / sqrt(hidden))) / sqrt(2)
 *   h = (h + N(out(gelu(gate(h)) p))) scale
 *
 * Every rank of a group computes all of it: the matrices are too small for another all-reduce. */
#include "tiles.h"

enum { NEURONS_MAX = 128 }; /* of one call to swiglu */

typedef struct {
    const Processor *with;
    const LayerEmbedding *layer;
    const Stream *stream;
    float *projected, *gates; /* (rows, width); `gates` become the input of `out` */
} Gating;

static void gate_row(const Gating *job, int64_t row)
{
    const LayerEmbedding *layer = job->layer;
    const Stream *stream = job->stream;
    const float *table = stream->pass->ngrams + origin_of(stream, row) * layer->stride;
    const float table_scale = sqrtf((float)layer->width);
    float *p = job->projected + row * layer->width, *gates = job->gates + row * layer->width;
    /* A larger epsilon is the same as a smaller input. */
    job->with->norm(p, layer->width, layer->norm, layer->epsilon * (float)stream->hidden);
    for (int64_t at = 0; at < layer->width; at += NEURONS_MAX) {
        const int64_t n = fewer(layer->width - at, NEURONS_MAX);
        float pairs[2 * NEURONS_MAX];
        for (int64_t i = 0; i < n; i++) {
            pairs[2 * i] = gates[at + i];
            pairs[2 * i + 1] =
                (table[layer->first + at + i] * table_scale + p[at + i]) * sqrtf(0.5f);
        }
        job->with->swiglu(pairs, n, layer->activation, gates + at);
    }
}

static void gate_some(void *data, size_t task)
{
    const Gating *job = data;
    const int64_t first = (int64_t)task * SOME_ROWS;
    for (int64_t row = first; row < fewer(first + SOME_ROWS, job->stream->rows); row++)
        gate_row(job, row);
}

/* The first layer's input for the stream's rows. Picked rows are gathered in y, which is free. */
static const float *embedded_rows(const Stream *stream)
{
    const int64_t hidden = stream->hidden;
    if (stream->origins == NULL)
        return stream->pass->embedded;
    for (int64_t row = 0; row < stream->rows; row++)
        memcpy(stream->y + row * hidden, stream->pass->embedded + stream->origins[row] * hidden,
               (size_t)hidden * sizeof(float));
    return stream->y;
}

int coeld_add_layer_embedding(const Team *team, const LayerEmbedding *layer, const Stream *stream)
{
    const int64_t rows = stream->rows, hidden = stream->hidden, width = layer->width;
    float *room = scratch_new((size_t)(2 * rows * width) * sizeof *room);
    if (room == NULL)
        return 0;
    Gating job = {team->with, layer, stream, room, room + rows * width};
    int done =
        coeld_linear(team, layer->in, width, hidden, embedded_rows(stream), rows, job.projected) &&
        coeld_linear(team, layer->gate, width, hidden, stream->x, rows, job.gates);
    if (done)
        team->share(team, gate_some, row_groups(rows), &job);
    done = done && coeld_linear(team, layer->out, hidden, width, job.gates, rows, stream->y);
    if (done)
        coeld_add_normed(team, stream, layer->post_norm, layer->epsilon, layer->scale);
    scratch_free(room);
    return done;
}
