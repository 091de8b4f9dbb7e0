/* What all mixers keep in a page of the KV cache: how many tokens it has of each shard. */
#ifndef COELD_PAGES_H
#define COELD_PAGES_H

#include "tiles.h"

/* `slot`: a shard, or `slots` for the saved inputs of a recurrent layer. */
static inline int32_t *filled(const Place *place, const Page *page, int64_t slot)
{
    return (int32_t *)page->memory + place->layer * (place->slots + 1) + slot;
}

/* A shard's keys and values, or its state, in the region that begins at `region`. */
static inline char *shard_in(const Place *place, const Page *page, int64_t region, int64_t shard)
{
    return page->memory + region + page->offsets[place->layer * place->slots + shard];
}

/* Count a segment's tokens as present, unless that leaves a gap. Other threads may be writing the same. */
static inline void mark_filled(const Place *place, const Segment *segment, int64_t slot)
{
    for (int64_t at = segment->position, stop = at + segment->count, n; at < stop; at += n) {
        const int32_t first = (int32_t)(at % PAGE_TOKENS);
        n = fewer(stop - at, PAGE_TOKENS - first);
        int32_t *count = filled(place, &segment->pages[at / PAGE_TOKENS], slot), old = first;
        while (old >= first && old < first + n &&
               !__atomic_compare_exchange_n(count, &old, first + n, 0, __ATOMIC_RELEASE, __ATOMIC_RELAXED))
            ;
    }
}

/* The shards that this rank computes, and their number. `working`: the ranks that have any. */
int64_t coeld_own_shards(const Stream *stream, const Place *place, const Part *shards, int64_t *which, uint64_t *working);

/* Add those shards' output projections of `inner` to the stream, or `on_gpu` if the GPU has computed them. */
int coeld_add_shards(const Team *team, const Stream *stream, const Part *shards, const int64_t *which, int64_t count,
                     uint64_t working, const Rows *inner, const Term *on_gpu);

#endif
