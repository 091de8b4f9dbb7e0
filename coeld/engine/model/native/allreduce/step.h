/* Devices that compute each layer together, in step: every one its share, and an all-reduce adds these up.
 * Nobody asks and waits for an answer. This is all that the kernels know of the network; nothing here
 * allocates. coeld/engine/model/native/structs.py has the same structs. */
#ifndef COELD_STEP_H
#define COELD_STEP_H

#include "../operators/layers.h"
#include "seal.h"

#include <semaphore.h>

enum { GROUP_MAX = SEAL_RANKS_MAX, POLL_MS = 20, EVERY_RANK = -1 };
enum { MESSAGE_SPARE_BYTES = 64 }; /* of a buffer: for a tag, a seal and a RankReport */

/* Why a group is over. A device that has sent something WRONG is notified, and has then been REJECTED. A
 * micro-batch is STOPPED when the other one has failed. Sums that have OVERFLOWED may be the request's fault. */
enum { SOUND, GONE, LATE, WRONG, REJECTED, STOPPED, OVERFLOWED };

/* One device of a group, this one included. */
typedef struct {
    int64_t wire;              /* -1: nobody is there, and nothing is waited for */
    int64_t work;              /* how much it does in the same time as the others */
    int64_t busy_us;           /* how long it has computed so far, by its own word */
    char *buffer;              /* of what comes from it; this device's own: of what goes out */
    int64_t have;              /* bytes in that */
    int64_t sent, until;       /* the bytes of this device's buffer that it is still to get */
    int64_t taken, due;        /* the values that are still to come from it */
    int64_t next;              /* the exchange after the last in which its message was complete */
    int64_t heard_busy_us;     /* its `busy_us` then */
    int64_t delay_us, delays;  /* out: the sum and the count of its messages' delays; see `time_message` */
} Member;

typedef struct Group {
    int64_t me, count;   /* places; the first leads */
    int64_t room;        /* bytes of each buffer */
    int64_t exchange;    /* its number, the same everywhere; each group begins at another */
    _Atomic int64_t fault;
    int64_t culprit;
    int64_t since_us; /* when this device last went on computing */
    int64_t sent_bytes, received_bytes, values; /* so far */
    struct Seal *seal;                          /* see seal.h; NULL: nothing is encrypted here */
    struct Group *partner;                      /* the channel of the other micro-batch; NULL: there is one only */
    int64_t spin_us, preload_bytes; /* how it waits in this pass: see coeld/engine/parallel/waits.py */
    int64_t spin_misses;            /* spins in a row that have lost their core or timed out */
    struct IdleWork *preload;       /* see preload.h; NULL: nothing is loaded */
    int64_t has_turn;
    union {
        sem_t turn;
        int64_t turn_words[4];
    };
    /* Called after every POLL_MS without data, with the number of such calls in a row and a rank that is waited
     * for. Returns a rank that has failed, or -1 to wait on. */
    int64_t (*silent)(int64_t polls, int64_t awaited);
    Member members[GROUP_MAX];
    int64_t has_cpu_quota; /* workers that spin during a wait would use it up */
    int64_t ended_us;      /* when the last exchange of this pass ended; 0: there was none */
} Group;

/* The rank that computes each part that rows are `asking` (count); -1 for the others (experts.c). */
void coeld_balance(const Group *group, const Part *parts, int64_t count, const int32_t *asking, int32_t *ranks);

/* Begin to send sums first..stop-1 `to` one rank, once in an exchange, or to EVERY_RANK. Never waits. */
void coeld_send_sums(Group *group, int64_t to, const double *sums, int64_t first, int64_t stop, int tightly);

/* End an exchange: add these sums of the others that are `working`. After a fault sums are of no use. */
void coeld_take_sums(Group *group, uint64_t working, double *sums, int64_t first, int64_t stop);

/* All-gather: rank i has the sums from borders[i] to borders[i + 1], and afterwards every rank has all. */
void coeld_gather_sums(Group *group, double *sums, const int64_t *borders, int tightly);

/* Its second half, for a rank that has sent its own sums to EVERY_RANK. */
void coeld_take_gathered(Group *group, double *sums, const int64_t *borders);

/* Two micro-batches take turns, beginning with `first` (coeld/engine/parallel/micro_batches.py). Every operator takes
 * the turn, unless it has it, and passes it on before it waits for its all-reduce, or else when it ends. Without a
 * group or a partner, these two do nothing. */
void coeld_begin_turns(Group *first, Group *second);
void coeld_take_turn(Group *group);
void coeld_pass_turn(Group *group);

/* Let the other micro-batch have a turn. */
void coeld_yield_turn(Group *group);

/* This micro-batch will run no more operators. The other one then ends without waiting or writing to the KV cache. */
void coeld_stop_turns(Group *group);

/* Takes a piece that `rank` has sent: its values from `first` on, in so many bytes. 0: they are not what is due;
 * -1: they have overflowed. */
typedef int Reader(void *data, int64_t rank, int64_t first, int64_t count, const char *from, int64_t bytes);

/* An exchange in which every other rank sends the leader one message, which it has written to `coeld_message`. */
char *coeld_message(Group *group);
void coeld_send_to_leader(Group *group, int64_t bytes);
void coeld_take_from_ranks(Group *group, Reader *read, void *data);

/* What a rank says of its pass. */
typedef struct {
    uint32_t checksum, used_gpu;
} RankReport;

typedef struct {
    int64_t rows, top;      /* only the `top` largest logits of a row are needed; 0: all */
    const int64_t *borders; /* rank i has the logits of tokens borders[i] to borders[i + 1] */
    const float *own;       /* (rows, this rank's tokens) */
    float *logits;          /* (rows, all tokens), on the leader only */
    RankReport *reports;        /* (ranks); each rank fills in its own */
    uint32_t *counts;       /* this rank's row counts, to which the leader adds those of the others */
    int64_t count_values;
    int64_t floor_place;    /* nor are logits needed that lie below this floor; see LogitFloor in batch.py */
    float floor_factor, floor_offset;
} PassResults;

/* End a pass: the leader gets all reports and logits, with -inf for those that are not needed. A buffer must hold one
 * row of logits with its length, the counts and MESSAGE_SPARE_BYTES. */
void coeld_gather_results(Group *group, const PassResults *results);

/* Whole numbers in as few bits as the largest of each 128 needs; returns the bytes, at most 8 a number and 2
 * for each 128 that are begun. `tightly`: a bit or two fewer for each, in more time. */
int64_t coeld_pack(const double *sums, int64_t count, char *to, int tightly);

/* Add what was packed. 0: these bytes are not `count` whole numbers; -1: one is NaN or too large. */
int coeld_unpack(const char *from, int64_t bytes, double *sums, int64_t count);

#endif
