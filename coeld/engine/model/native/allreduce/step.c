#include "step.h"
#include "../operators/pool.h"
#include "seal.h"
#include "wire.h"

#include <poll.h>
#include <sched.h>
#include <string.h>
#include <time.h>

enum {
    YIELD_US_MAX = 50,  /* a yield that takes longer has let another thread compute */
    SPIN_MISSES_MAX = 3 /* after so many in a row, a rank sleeps for the rest of the pass */
};

/* ---- an exchange ------------------------------------------------------------------------- */

/* Before each piece of what a device sends: values `first`..., in so many bytes, with their seal. None: a
 * rejection. */
typedef struct {
    uint32_t exchange, first, count, bytes;
    int64_t busy_us;
} Tag;

static int64_t clock_us(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

/* The first fault counts. */
static void fail(Group *group, const Member *culprit, int fault)
{
    if (group->fault)
        return;
    group->culprit = culprit - group->members;
    group->fault = fault;
    if (fault == WRONG && culprit->sent == culprit->until)
        wire_send(culprit->wire, &(Tag){0}, sizeof(Tag));
}

char *coeld_message(Group *group)
{
    const Member *me = &group->members[group->me];
    return me->buffer + me->have + sizeof(Tag);
}

/* Put a tag before the bytes at `coeld_message`, and seal them. */
static void queue_piece(Group *group, int64_t first, int64_t count, int64_t bytes)
{
    Member *me = &group->members[group->me];
    const int64_t now_us = clock_us(), size = (int64_t)sizeof(Tag) + bytes + (group->seal ? SEAL_BYTES : 0);
    me->busy_us += now_us - group->since_us;
    group->since_us = now_us;
    const Tag tag = {(uint32_t)group->exchange, (uint32_t)first, (uint32_t)count, (uint32_t)(size - sizeof tag), me->busy_us};
    memcpy(me->buffer + me->have, &tag, sizeof tag);
    if (group->seal == NULL || seal_encrypt(group->seal, me->buffer + me->have, sizeof tag, size))
        me->have += size;
    else
        fail(group, me, GONE);
}

/* Send what can be without waiting. Returns the bytes, or -1 if the peer is gone. Any thread may call this. */
static int64_t send_rest(const Group *group, const Member *other)
{
    if (other->wire < 0 || other->sent == other->until)
        return 0;
    const char *rest = group->members[group->me].buffer + other->sent;
    return wire_send(other->wire, rest, (size_t)(other->until - other->sent));
}

/* Record a result of `send_rest`. Returns whether more is left to send. */
static int record_sent(Group *group, Member *other, int64_t bytes)
{
    if (bytes < 0)
        fail(group, other, GONE);
    else
        other->sent += bytes, group->sent_bytes += bytes;
    return other->wire >= 0 && other->sent < other->until;
}

/* Each rank begins with another peer, so that no port of the switch gets all messages at once. */
static Member *nth_peer(Group *group, int64_t n) { return &group->members[(group->me + 1 + n) % group->count]; }

typedef struct {
    Group *group;
    int64_t bytes[GROUP_MAX];
} Sends;

static void send_task(void *data, size_t peer)
{
    Sends *sends = data;
    sends->bytes[peer] = send_rest(sends->group, nth_peer(sends->group, (int64_t)peer));
}

/* The pool's threads take one peer each: in decode, the kernel's TCP stack is most of an all-reduce's work. */
static void send_to_peers(Group *group)
{
    const Team team = coeld_team(NULL);
    Sends sends = {group};
    team.share(&team, send_task, (size_t)group->count - 1, &sends);
    for (int64_t peer = 0; peer < group->count - 1; peer++)
        record_sent(group, nth_peer(group, peer), sends.bytes[peer]);
}

/* Where the pieces of an exchange go. */
typedef struct {
    Reader *read;
    void *data;
    const Member *overflowed; /* the first peer that has sent NaN or infinity */
} Sink;

/* A peer's message is complete. Of the time since the last exchange, the link accounts for what neither end has spent
 * computing. One exchange also shows how far apart the two began, but that cancels out over a pass. */
static void time_message(const Group *group, Member *other)
{
    const int64_t own_us = group->since_us - group->ended_us, its_us = other->busy_us - other->heard_busy_us;
    if (group->ended_us && other->next == group->exchange)
        other->delay_us += clock_us() - group->ended_us - (its_us > own_us ? its_us : own_us), other->delays++;
    other->next = group->exchange + 1, other->heard_busy_us = other->busy_us;
}

/* Use the piece that a device's buffer begins with; 0: not yet. */
static int use_piece(Group *group, Member *other, Sink *sink)
{
    Tag tag;
    if (other->have < (int64_t)sizeof tag)
        return 0;
    memcpy(&tag, other->buffer, sizeof tag);
    const int64_t size = (int64_t)sizeof tag + tag.bytes, due = other->due - other->taken;
    if (tag.count == 0)
        fail(group, other, REJECTED);
    if (tag.exchange != (uint32_t)group->exchange || tag.first != other->taken || tag.count > due || size > group->room)
        fail(group, other, WRONG);
    if (group->fault || other->have < size)
        return 0;
    const int64_t rank = other - group->members, bytes = (int64_t)tag.bytes - (group->seal ? SEAL_BYTES : 0);
    const int is_intact = group->seal == NULL || seal_decrypt(group->seal, rank, other->buffer, sizeof tag, size);
    const int read = is_intact ? sink->read(sink->data, rank, tag.first, tag.count, other->buffer + sizeof tag, bytes) : 0;
    if (read == 0)
        fail(group, other, WRONG);
    if (read < 0 && sink->overflowed == NULL)
        sink->overflowed = other;
    other->taken += tag.count, other->busy_us = tag.busy_us, group->values += tag.count;
    if (other->taken == other->due)
        time_message(group, other);
    memmove(other->buffer, other->buffer + size, (size_t)(other->have -= size));
    return 1;
}

/* Take what has come; whether more is to. What belongs to the next exchange stays in the buffer. The socket is read
 * only if poll has found it `readable`: a read that fails costs nearly as much as one that succeeds. */
static int take_in(Group *group, Member *other, Sink *sink, int readable)
{
    while (other->wire >= 0 && other->taken < other->due && !group->fault) {
        if (use_piece(group, other, sink))
            continue;
        if (!readable && !wire_pending(other->wire))
            return 1;
        const size_t room = (size_t)(group->room - other->have);
        const int64_t some = wire_receive(other->wire, other->buffer + other->have, room);
        if (some < 0)
            fail(group, other, GONE);
        if (some <= 0)
            return 1;
        other->have += some, group->received_bytes += some;
    }
    return 0;
}

typedef struct {
    Group *group;
    Sink sink;
    Member *awaited;                 /* one that is waited for; NULL: nobody */
    struct pollfd polled[GROUP_MAX]; /* for what of each */
} Exchange;

/* Everything goes out and comes in at once: two devices that only sent a long prompt would wait for each other. */
static void trade(Exchange *exchange)
{
    Group *group = exchange->group;
    Member *awaited = NULL;
    for (int64_t i = 0; i < group->count; i++) {
        Member *other = &group->members[i];
        struct pollfd *polled = &exchange->polled[i];
        if (polled->revents) {
            const int out = record_sent(group, other, send_rest(group, other));
            const int in = take_in(group, other, &exchange->sink, polled->fd >= 0);
            const short wanted = (short)(out * POLLOUT | in * POLLIN);
            *polled = (struct pollfd){wanted ? wire_socket(other->wire) : -1, wanted, 0};
        }
        awaited = polled->events ? other : awaited;
    }
    exchange->awaited = group->fault ? NULL : awaited;
}

/* Trade if any connection is ready within that time. Returns 0 if the time has run out. */
static int trade_within(Exchange *exchange, int timeout_ms)
{
    const int ready = poll(exchange->polled, (nfds_t)exchange->group->count, timeout_ms);
    if (ready > 0)
        trade(exchange);
    return ready != 0;
}

static int is_waiting(void *data)
{
    Exchange *exchange = data;
    trade_within(exchange, 0);
    return exchange->awaited != NULL;
}

/* Wait for a short time without sleeping: being woken takes longer than all other work of an all-reduce. A spin yields
 * to any thread that wants the core, which may be the rank that is waited for. If one takes it, the spin ends. */
static void spin(Exchange *exchange)
{
    Group *group = exchange->group;
    const int64_t until_us = clock_us() + group->spin_us;
    if (group->preload != NULL) {
        coeld_offer(group->preload);
        group->preload->run(group->preload, 0, is_waiting, exchange);
    }
    int yielded = 0;
    for (; exchange->awaited != NULL && is_waiting(exchange); yielded = 1) {
        const int64_t before_us = clock_us();
        sched_yield();
        if (before_us >= until_us || clock_us() - before_us > YIELD_US_MAX) {
            group->spin_misses++;
            return;
        }
    }
    if (yielded)
        group->spin_misses = 0;
}

static void exchange(Group *group, Sink sink)
{
    Exchange state = {group, sink};
    for (int64_t i = 0; i < group->count; i++)
        state.polled[i] = (struct pollfd){-1, 0, !group->fault};
    group->members[group->me].busy_us += clock_us() - group->since_us;
    trade(&state);
    if (state.awaited != NULL && group->spin_us > 0 && group->spin_misses < SPIN_MISSES_MAX)
        spin(&state);
    if (state.awaited != NULL && group->has_cpu_quota)
        coeld_pause_workers();
    for (int64_t polls = 0; state.awaited != NULL && !group->fault;) {
        polls = trade_within(&state, POLL_MS) ? 0 : polls + 1;
        const int64_t failed = polls > 0 ? group->silent(polls, state.awaited - group->members) : -1;
        if (failed >= 0)
            fail(group, &group->members[failed], LATE);
    }
    /* Only after the whole exchange: if this rank left earlier, a slower peer would fail to send, and never check this
     * rank's sums for NaN. */
    if (state.sink.overflowed != NULL)
        fail(group, state.sink.overflowed, OVERFLOWED);
    for (int64_t i = 0; i < group->count; i++)
        group->members[i].sent = group->members[i].until = 0;
    group->members[group->me].have = 0;
    group->exchange++;
    group->since_us = group->ended_us = clock_us();
}

/* ---- sums -------------------------------------------------------------------------------- */

static int add_sums(void *sums, int64_t rank, int64_t first, int64_t count, const char *from, int64_t bytes)
{
    return (void)rank, coeld_unpack(from, bytes, (double *)sums + first, count);
}

void coeld_send_sums(Group *group, int64_t to, const double *sums, int64_t first, int64_t stop, int tightly)
{
    const Member *me = &group->members[group->me];
    if (first == stop || group->fault) /* others must not take incomplete sums for good ones */
        return;
    if (to != EVERY_RANK)
        group->members[to].sent = me->have;
    queue_piece(group, first, stop - first, coeld_pack(sums + first, stop - first, coeld_message(group), tightly));
    for (int64_t peer = 0; peer < group->count - 1; peer++) {
        Member *other = nth_peer(group, peer);
        if (to == EVERY_RANK || other == &group->members[to])
            other->until = me->have, group->values += stop - first;
    }
    send_to_peers(group);
}

void coeld_take_sums(Group *group, uint64_t working, double *sums, int64_t first, int64_t stop)
{
    for (int64_t i = 0; i < group->count; i++)
        group->members[i].taken = first, group->members[i].due = working >> i & 1 ? stop : first;
    exchange(group, (Sink){add_sums, sums});
}

void coeld_gather_sums(Group *group, double *sums, const int64_t *borders, int tightly)
{
    coeld_send_sums(group, EVERY_RANK, sums, borders[group->me], borders[group->me + 1], tightly);
    coeld_take_gathered(group, sums, borders);
}

void coeld_take_gathered(Group *group, double *sums, const int64_t *borders)
{
    for (int64_t i = 0; i < group->count; i++) {
        group->members[i].taken = borders[i], group->members[i].due = borders[i + 1];
        if (group->members[i].wire >= 0)
            memset(sums + borders[i], 0, (size_t)(borders[i + 1] - borders[i]) * sizeof *sums);
    }
    exchange(group, (Sink){add_sums, sums});
}

/* ---- messages to the leader -------------------------------------------------------------- */

void coeld_send_to_leader(Group *group, int64_t bytes)
{
    queue_piece(group, 0, 1, bytes);
    group->members[0].until = group->members[group->me].have;
    coeld_take_sums(group, 0, NULL, 0, 0);
}

void coeld_take_from_ranks(Group *group, Reader *read, void *data)
{
    for (int64_t i = 0; i < group->count; i++)
        group->members[i].taken = 0, group->members[i].due = 1;
    exchange(group, (Sink){read, data});
}

/* ---- two micro-batches ------------------------------------------------------------------- */

_Static_assert(sizeof(sem_t) <= 4 * sizeof(int64_t), "as in structs.py");

void coeld_begin_turns(Group *first, Group *second)
{
    first->partner = second, second->partner = first;
    first->has_turn = second->has_turn = 0, second->since_us = clock_us();
    sem_init(&first->turn, 0, 1);
    sem_init(&second->turn, 0, 0);
}

void coeld_take_turn(Group *group)
{
    if (group == NULL || group->partner == NULL || group->has_turn)
        return;
    group->members[group->me].busy_us += clock_us() - group->since_us;
    while (!group->fault && sem_wait(&group->turn) != 0)
        continue;
    group->has_turn = 1, group->since_us = clock_us();
    if (group->partner->fault) /* its keys and values may be missing */
        fail(group, &group->members[group->me], STOPPED);
}

void coeld_pass_turn(Group *group)
{
    if (group != NULL && group->has_turn)
        group->has_turn = 0, sem_post(&group->partner->turn);
}

void coeld_yield_turn(Group *group)
{
    coeld_pass_turn(group);
    coeld_take_turn(group);
}

void coeld_stop_turns(Group *group)
{
    fail(group, &group->members[group->me], STOPPED);
    sem_post(&group->partner->turn);
}
