/* A thread pool for parallel loops that last tens of microseconds.
 *
 * Each thread gets a contiguous range of a loop's tasks and runs it from the front, so it reads weights in one stream
 * and what it prefetches beyond a task is its own next one. Then it steals from the back of the other ranges. The
 * caller waits only for tasks that have begun, never for a worker to arrive, so a worker that is asleep or has lost
 * its core delays nothing. */
#define _GNU_SOURCE
#include "pool.h"

#include <linux/futex.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum {
    THREADS_MAX = 1024,   /* as `engine.threads` */
    APART = 128,          /* bytes between what different threads write: processors fetch cache lines in pairs */
    STACK_BYTES = 8 << 20 /* of address space; kernels keep their buffers on the stack */
};

/* How long a thread spins before it sleeps. A worker outlasts an all-reduce on a cable and the gap between two tokens.
 * A caller that has waited long gives up its core, which the worker that it waits for may need. */
enum { WORKER_SPIN_NS = 1000000, CALLER_SPIN_NS = 200000, SPINS_PER_CLOCK = 64 };

/* A counter that threads wait for. With a condition variable, glibc before 2.41 would make the caller wait for workers
 * that were woken earlier and have not run yet. */
typedef struct {
    _Alignas(APART) _Atomic uint32_t value;
    _Atomic uint32_t sleepers;
    _Atomic int paused; /* no change is due soon, so nobody spins */
} Counter;

/* The tasks that nobody has claimed: first << 32 | stop. */
typedef struct {
    _Alignas(APART) _Atomic uint64_t tasks;
} Range;

static Counter loops;    /* that have begun, and offers */
static Counter finished; /* tasks that workers have run, of all loops */
static Counter idlers;   /* workers that are running offered work now */
static Range ranges[THREADS_MAX];
static _Alignas(APART) _Atomic(IdleWork *) offered;

/* The current loop. A thread may read it while it has a task that is not counted as finished. */
static struct {
    _Alignas(APART) void (*work)(void *, size_t);
    void *data;
} loop;

static _Alignas(APART) atomic_flag busy = ATOMIC_FLAG_INIT;
static _Alignas(APART) _Atomic int threads = 1;

static _Thread_local int64_t *task_counter;

void coeld_count_tasks_in(int64_t *counter) { task_counter = counter; }

/* Readers only look for a change, so an addition may be lost. */
static inline void count_task(int64_t *counter)
{
    if (counter != NULL)
        __atomic_store_n(counter, __atomic_load_n(counter, __ATOMIC_RELAXED) + 1, __ATOMIC_RELAXED);
}

static inline void relax(void)
{
#if defined(__x86_64__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    __asm__ volatile("isb"); /* `yield` does nothing on most cores */
#endif
}

int64_t coeld_now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000ll + now.tv_nsec;
}

/* Returns the counter's value once it is no longer `old`. */
static uint32_t await_change(Counter *counter, uint32_t old, int64_t spin_ns)
{
    uint32_t value;
    for (int64_t until_ns = 0; spin_ns > 0 && !counter->paused;) {
        for (int i = 0; i < SPINS_PER_CLOCK; i++, relax())
            if ((value = counter->value) != old)
                return value;
        if (until_ns == 0)
            until_ns = coeld_now_ns() + spin_ns;
        else if (coeld_now_ns() >= until_ns)
            break;
    }
    counter->sleepers++;
    while ((value = counter->value) == old)
        syscall(SYS_futex, &counter->value, FUTEX_WAIT_PRIVATE, old, NULL);
    counter->sleepers--;
    return value;
}

static void advance(Counter *counter, uint32_t by)
{
    if (counter->paused)
        counter->paused = 0;
    counter->value += by;
    if (counter->sleepers != 0)
        syscall(SYS_futex, &counter->value, FUTEX_WAKE_PRIVATE, THREADS_MAX);
}

/* Takes the first or the last task of a range; -1 if it is empty. */
static int64_t claim(Range *range, int from_front)
{
    for (uint64_t tasks = range->tasks;;) {
        const uint32_t first = (uint32_t)(tasks >> 32), stop = (uint32_t)tasks;
        if (first == stop)
            return -1;
        if (atomic_compare_exchange_weak(&range->tasks, &tasks, from_front ? tasks + (1ull << 32) : tasks - 1))
            return from_front ? first : stop - 1;
    }
}

/* Runs tasks until none is left to claim, and returns how many. */
static uint32_t run_tasks(int me, int count)
{
    int64_t *counter = task_counter;
    uint32_t done = 0;
    for (int i = 0; i < count; i++)
        for (int64_t task; (task = claim(&ranges[(me + i) % count], i == 0)) >= 0; done++) {
            loop.work(loop.data, (size_t)task);
            count_task(counter);
        }
    return done;
}

static int is_idle(void *seen) { return loops.value == *(uint32_t *)seen && offered != NULL; }

/* A worker is counted before it reads the offer, so that `coeld_withdraw` cannot miss it. */
static void take_offer(int me, uint32_t seen)
{
    advance(&idlers, 1);
    IdleWork *work = offered;
    if (work != NULL)
        work->run(work, me, is_idle, &seen);
    advance(&idlers, (uint32_t)-1);
}

static void *serve(void *number)
{
    const int me = (int)(intptr_t)number;
    for (uint32_t seen = 0;;) {
        seen = await_change(&loops, seen, me < threads ? WORKER_SPIN_NS : 0);
        const int count = threads;
        const uint32_t done = me < count ? run_tasks(me, count) : 0;
        if (done > 0)
            advance(&finished, done);
        else if (me < count && offered != NULL)
            take_offer(me, seen);
    }
    return NULL;
}

/* Tasks first..stop-1, by the caller that holds `busy` and the workers. */
static void run_loop(void (*work)(void *, size_t), void *data, uint64_t first, uint64_t stop)
{
    const uint64_t count = (uint64_t)threads, tasks = stop - first;
    uint32_t seen = finished.value;
    if (offered != NULL)
        offered = NULL;
    loop.work = work, loop.data = data;
    for (uint64_t i = 0, from = first, to; i < count; i++, from = to) {
        to = first + (tasks * (i + 1) + count - 1) / count;
        atomic_store_explicit(&ranges[i].tasks, from << 32 | to, memory_order_release);
    }
    advance(&loops, 1);
    const uint32_t target = seen + (uint32_t)tasks - run_tasks(0, (int)count);
    while (seen != target)
        seen = await_change(&finished, seen, CALLER_SPIN_NS);
}

/* While the workers serve another caller, this one runs its tasks itself. */
static void share(const Team *team, void (*work)(void *, size_t), size_t count, void *data)
{
    int64_t *counter = task_counter;
    for (size_t task = 0; task < count; task++) {
        if (team->threads > 1 && task + 1 < count && !atomic_flag_test_and_set(&busy)) {
            run_loop(work, data, task, count);
            atomic_flag_clear(&busy);
            return;
        }
        work(data, task);
        count_task(counter);
    }
}

void coeld_offer(IdleWork *work)
{
    offered = work;
    advance(&loops, 1);
}

void coeld_withdraw(IdleWork *work)
{
    atomic_compare_exchange_strong(&offered, &work, NULL);
    for (uint32_t count = idlers.value; count != 0;)
        count = await_change(&idlers, count, CALLER_SPIN_NS);
}

void coeld_pause_workers(void) { loops.paused = 1; }

/* Workers last as long as the process, and take none of its signals. Returns 0 on failure. */
static int start_worker(int number)
{
    pthread_t worker;
    pthread_attr_t attributes;
    sigset_t all, before;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, STACK_BYTES);
    pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    const int started = pthread_create(&worker, &attributes, serve, (void *)(intptr_t)number) == 0;
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    pthread_attr_destroy(&attributes);
    if (started)
        pthread_setname_np(worker, "engine.kernels");
    return started;
}

void coeld_set_threads(int count)
{
    static pthread_mutex_t starting = PTHREAD_MUTEX_INITIALIZER;
    static int started = 1;
    pthread_mutex_lock(&starting);
    while (started < count && started < THREADS_MAX && start_worker(started))
        started++;
    threads = count < 1 ? 1 : count < started ? count : started;
    pthread_mutex_unlock(&starting);
}

Team coeld_team(const Processor *with) { return (Team){with, share, threads}; }
