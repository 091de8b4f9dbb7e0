/* One rank of two waits for sums by spinning, in the way that argv[1] names. Its peer is silent
 * until the rank has loaded its part (`load`), or has gone on to sleep (`stall`), or for ever
 * (`lost`). Prints the last sum, the group's fault, its misses, and the bytes that the rank has
 * loaded. */
#include <stdio.h>
#include <sys/mman.h>
#include <sys/socket.h>

#include "../../coeld/engine/model/native/allreduce/preload.h"

enum { VALUES = 256, ROOM = 1 << 16, WEIGHTS_BYTES = 1 << 20, PIECE_BYTES = 5000, EXCHANGES = 5 };

static const char *way;

static int64_t loaded_bytes;
static Group groups[2];

static void answer(void)
{
    double sums[VALUES];
    for (int i = 0; i < VALUES; i++)
        sums[i] = 1000 * i;
    coeld_send_sums(&groups[1], EVERY_RANK, sums, 0, VALUES, 0);
    coeld_take_sums(&groups[1], 1, sums, 0, VALUES);
}

static int64_t silent(int64_t polls, int64_t awaited)
{
    if (strcmp(way, "stall") == 0)
        answer();
    return polls < 2 ? -1 : awaited;
}

/* In place of a graph: all weights, which end at a page that cannot be read. */
static void walk_node(Walk *walk, const struct Node *node)
{
    for (int64_t at = 0; at < WEIGHTS_BYTES; at += PIECE_BYTES) {
        const int64_t bytes = fewer(WEIGHTS_BYTES - at, PIECE_BYTES);
        if (strcmp(way, "load") == 0 && at == 20 * PIECE_BYTES)
            answer();
        loaded_bytes += bytes;
        if (!walk->visit(walk->data, (const char *)node + at, bytes))
            return;
    }
}

void coeld_balance(const Group *group, const Part *parts, int64_t count, const int32_t *asking,
                   int32_t *ranks)
{
    abort();
}

int main(int argc, char **argv)
{
    static char buffers[2][2][ROOM];
    int ends[2];
    way = argv[1];
    socketpair(AF_UNIX, SOCK_STREAM, 0, ends);
    char *weights = mmap(NULL, 2 * WEIGHTS_BYTES, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    mprotect(weights + WEIGHTS_BYTES, WEIGHTS_BYTES, PROT_NONE);
    for (int me = 0; me < 2; me++) {
        groups[me] = (Group){me, 2, ROOM, .silent = silent};
        for (int i = 0; i < 2; i++)
            groups[me].members[i] = (Member){i == me ? -1 : ends[me], .buffer = buffers[me][i]};
    }
    Preload preload = coeld_new_preload(walk_node, NULL, 1, VALUES, atoi(argv[2]));
    preload.next = (const struct Node *)weights;
    groups[0].spin_us = 1000, groups[0].preload = &preload.work;
    double sums[VALUES];
    for (int exchange = 0; exchange < EXCHANGES; exchange++) {
        for (int i = 0; i < VALUES; i++)
            sums[i] = i;
        coeld_send_sums(&groups[0], EVERY_RANK, sums, 0, VALUES, 0);
        coeld_take_sums(&groups[0], 2, sums, 0, VALUES);
    }
    coeld_withdraw(&preload.work);
    printf("%.0f %d %d %d\n", sums[VALUES - 1], (int)groups[0].fault, (int)groups[0].spin_misses,
           (int)loaded_bytes);
    return 0;
}
