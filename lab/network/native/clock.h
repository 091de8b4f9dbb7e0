/* The memory that all processes of a lab share: the virtual clock and the state of each device.
 * clock.py mirrors these structs. Times are virtual nanoseconds unless they are called real. */
#pragma once

#include <sched.h>
#include <stdatomic.h>
#include <stdint.h>
#include <time.h>

#define MICROSECOND INT64_C(1000)
#define MILLISECOND INT64_C(1000000)
#define SECOND INT64_C(1000000000)

enum { DEVICES_MAX = 64, EPOCHS = 8 };

/* From `real_ns` on, the clock runs `factor` times slower than the host's. */
typedef struct {
    int64_t real_ns, virtual_ns;
    double factor;
    int64_t core; /* the host core that all devices share; -1: any */
} Epoch;

typedef struct {
    double speed; /* relative to a host core */
    double disk_ns_per_byte;
    int64_t disk_latency_ns;
    _Atomic int64_t late_ns;      /* time lost because the host could not keep up */
    _Atomic int64_t cpu_ns[2];    /* used by its usual threads and for receiving packets; by nice threads */
    _Atomic int64_t disk_bytes;   /* read and written */
    _Atomic int64_t disk_free_ns; /* when its disk has finished all requests */
    _Atomic int64_t event_ns;     /* when the latest event that can wake a thread was due, */
    _Atomic int64_t event_at_ns;  /* and when it happened */
    _Atomic int64_t sent_at_ns;   /* when a thread last wrote to a descriptor, */
    _Atomic int64_t sent_lag_ns;  /* and how far that thread was behind the clock */
} Device;

typedef struct {
    _Atomic int64_t epoch; /* counts up; an epoch is complete before it is published */
    int64_t realtime_offset_ns;
    double timer_factor; /* for the kernel's TCP timers, which cannot follow a change of the factor */
    double port_bps;
    Epoch epochs[EPOCHS];
    Device devices[DEVICES_MAX];
} Clock;

static inline int64_t min(int64_t a, int64_t b) { return a < b ? a : b; }
static inline int64_t max(int64_t a, int64_t b) { return a > b ? a : b; }
static inline int64_t to_ns(const struct timespec *t) { return t->tv_sec * SECOND + t->tv_nsec; }
static inline struct timespec to_timespec(int64_t ns) { return (struct timespec){ns / SECOND, ns % SECOND}; }
static inline const Epoch *epoch_of(Clock *clock) { return &clock->epochs[clock->epoch % EPOCHS]; }

static inline int64_t to_virtual(Clock *clock, int64_t real_ns)
{
    const Epoch *epoch = epoch_of(clock);
    return epoch->virtual_ns + (int64_t)((double)(real_ns - epoch->real_ns) / epoch->factor);
}

/* Raises `value` to at least `floor`; returns the new value. */
static inline int64_t raise_to(_Atomic int64_t *value, int64_t floor)
{
    int64_t seen = *value;
    while (seen < floor && !atomic_compare_exchange_weak(value, &seen, floor)) {}
    return max(seen, floor);
}

static inline void record_event(Device *device, int64_t due_ns, int64_t now_ns)
{
    raise_to(&device->event_ns, due_ns);
    device->event_at_ns = now_ns;
}

/* Moves the calling thread to the epoch's core. `*core` is where it was last moved. */
static inline void follow_core(Clock *clock, int64_t *core)
{
    if (*core == epoch_of(clock)->core)
        return;
    *core = epoch_of(clock)->core;
    cpu_set_t cores;
    CPU_ZERO(&cores);
    for (int i = 0; i < CPU_SETSIZE; i++)
        if (*core < 0 || *core == i)
            CPU_SET(i, &cores);
    sched_setaffinity(0, sizeof cores, &cores);
}
