/* The threads that share an operator's tasks. */
#ifndef COELD_POOL_H
#define COELD_POOL_H

#include "layers.h"

/* Compute with `count` threads from now on, the caller included. Workers inherit the calling thread's CPU affinity.
 * If the system refuses to start a thread, fewer compute. */
void coeld_set_threads(int count);

/* A team of these kernels and the pool. Any number of threads may use teams at once. */
Team coeld_team(const Processor *with);

/* From now on, add 1 to `*counter` for each task that this thread finishes. Threads may share a counter. */
void coeld_count_tasks_in(int64_t *counter);

/* The monotonic clock. */
int64_t coeld_now_ns(void);

/* Idle workers stop spinning, and sleep until the next loop or offer. */
void coeld_pause_workers(void);

/* Whether a thread still has nothing better to do. */
typedef int IsIdle(void *data);

/* Optional work, which each worker runs for as long as it `is_idle`. Workers are numbered from 1. */
typedef struct IdleWork {
    void (*run)(struct IdleWork *, int thread, IsIdle *is_idle, void *data);
} IdleWork;

/* Offer work until the next loop or offer. Nobody waits for the workers, which may also skip it. */
void coeld_offer(IdleWork *work);

/* Returns once no worker runs that work any more. */
void coeld_withdraw(IdleWork *work);

#endif
