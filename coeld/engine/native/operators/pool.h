/* The threads that share an operator's tasks. */
#ifndef COELD_POOL_H
#define COELD_POOL_H

#include "layers.h"

/* Compute with `count` threads from now on, the caller included. Workers inherit the calling thread's CPU affinity.
 * If the system refuses to start a thread, fewer compute. */
void coeld_set_threads(int count);

/* A team of these kernels and the pool. Any number of threads may use teams at once. */
Team coeld_team(const Processor *with);

#endif
