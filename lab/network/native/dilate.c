/* Time dilation for unchanged programs, preloaded by the lab.
 *
 * Each thread has its own virtual time, which advances by the CPU time that it uses. Before it can
 * affect or observe anything (I/O, semaphores, clocks) it sleeps until the lab's clock has caught up.
 * So a device sees a whole core while it uses 1/K of one.
 *
 * A thread may also be behind the clock, because it had to wait for a host core. That delay is not
 * the device's: a thread that is woken continues from the time at which the waking event was due,
 * passes its lag on with what it sends, and catches up by sleeping less. A small lead is passed on
 * in the same way. */
#define _GNU_SOURCE
#include "clock.h"

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <linux/futex.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/select.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

typedef struct timespec Time;

#define NEVER INT64_MAX
#define AHEAD_MAX_NS (250 * MICROSECOND)   /* every sleep leaves the caches cold */
#define LAG_MAX_NS (20 * MILLISECOND)      /* lag beyond this is lost, and counted in late_ns */
#define EVENT_AGE_MAX_NS (2 * MILLISECOND) /* an older event is not what woke a thread */
#define SLICE_REAL_NS (100 * MILLISECOND)  /* timed waits notice a new factor within this */
#define LONG_CALL_NS (50 * MILLISECOND)    /* of CPU time in one call from Python */
#define TCP_TIMER_MAX_US 200000            /* the kernel's limit */
enum { SHARERS_MAX = 4, DISK_BYTES_MIN = 1 << 16, AIO_MAX = 512, AIO_CONTEXTS_MAX = 1024 };
enum { NICE_STEP = 10, NICE_WEIGHT = 9 }; /* in Linux, a thread that is 10 nicer weighs a ninth */
enum { RTO_MAX_MS = 44, RTO_MIN_US = 45, DELACK_MAX_US = 46 };

static Clock *lab;
static Device *device;
static int64_t reading_cost_ns;    /* of the thread's CPU clock; not charged */
static _Atomic int64_t reading_ns; /* the latest time that this process was told */

static __thread __attribute__((tls_model("initial-exec"))) struct {
    int64_t now_ns;           /* 0: not started */
    int64_t cpu_real_ns;      /* CPU time that now_ns accounts for */
    int64_t device_cpu_ns[2]; /* the device's cpu_ns that now_ns accounts for */
    int64_t core;
    bool is_nice;
} me = {.core = -2};

/* Condition variables have an older version on x86, which dlsym may return. */
static void *next_symbol(const char *name)
{
    void *found = dlvsym(RTLD_NEXT, name, "GLIBC_2.3.2");
    return found ? found : dlsym(RTLD_NEXT, name);
}

#define REAL(name) ({ static __typeof__(name) *real; real ? real : (real = next_symbol(#name)); })
#define KEEP_ERRNO(statement) do { const int saved = errno; statement; errno = saved; } while (0)

/* ---- a thread's time --------------------------------------------------------------------- */

static int64_t host_ns(clockid_t clock)
{
    Time now;
    REAL(clock_gettime)(clock, &now);
    return to_ns(&now);
}

static int64_t cpu_real_ns(void) { return host_ns(CLOCK_THREAD_CPUTIME_ID); }

/* Other libraries' constructors may call us before ours has run. */
__attribute__((constructor)) static void attach(void)
{
    if (lab)
        return;
    const char *path = getenv("NETLAB_CLOCK"), *index = getenv("NETLAB_DEVICE");
    const int file = path && index ? open(path, O_RDWR | O_CLOEXEC) : -1;
    Clock *clock = mmap(NULL, sizeof *clock, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (clock == MAP_FAILED) {
        fputs("dilate.so: NETLAB_CLOCK and NETLAB_DEVICE name no running lab\n", stderr);
        _exit(126);
    }
    close(file);
    prctl(PR_SET_TIMERSLACK, 1);
    reading_cost_ns = NEVER;
    for (int i = 0; i < 32; i++) {
        const int64_t before = cpu_real_ns();
        reading_cost_ns = min(reading_cost_ns, cpu_real_ns() - before);
    }
    me.cpu_real_ns = cpu_real_ns();
    device = &clock->devices[atoi(index)];
    lab = clock;
}

static int64_t lab_ns(void)
{
    attach();
    return to_virtual(lab, host_ns(CLOCK_MONOTONIC));
}

/* The real time to wait for `deadline_ns`, at most one slice. */
static Time slice_until(int64_t deadline_ns)
{
    const double real_ns = (double)(deadline_ns - lab_ns()) * epoch_of(lab)->factor;
    return to_timespec(real_ns <= 0 ? 0 : real_ns < SLICE_REAL_NS ? (int64_t)real_ns + 1 : SLICE_REAL_NS);
}

static void sleep_until(int64_t deadline_ns)
{
    while (lab_ns() < deadline_ns) {
        const Time slice = slice_until(deadline_ns);
        REAL(syscall)(SYS_clock_nanosleep, CLOCK_MONOTONIC, 0, &slice, NULL);
    }
    me.cpu_real_ns = cpu_real_ns();
}

static void ignore_other_threads(void)
{
    me.device_cpu_ns[0] = device->cpu_ns[0], me.device_cpu_ns[1] = device->cpu_ns[1];
}

/* Advances the thread by the CPU time that it has used, and returns that. */
static int64_t charge(void)
{
    if (me.now_ns == 0)
        me.now_ns = lab_ns(), ignore_other_threads();
    const int64_t cpu = cpu_real_ns();
    const int64_t used = (int64_t)((double)max(0, cpu - me.cpu_real_ns - reading_cost_ns) / device->speed);
    me.cpu_real_ns = cpu, me.now_ns += used;
    device->cpu_ns[me.is_nice] += used;
    me.device_cpu_ns[me.is_nice] += used;
    return used;
}

/* Charges the thread and sleeps until the clock has caught up with it. The device has one core, so
 * what its other threads use meanwhile delays this one too, as far as their weights allow. */
static void pace(void)
{
    const int saved = errno;
    const int64_t used = charge();
    int64_t shared_max[2];
    shared_max[me.is_nice] = (SHARERS_MAX - 1) * used;
    shared_max[!me.is_nice] = me.is_nice ? used * NICE_WEIGHT : used / NICE_WEIGHT;
    for (;;) {
        for (int i = 0; i < 2; i++) {
            const int64_t total = device->cpu_ns[i], shared = min(total - me.device_cpu_ns[i], shared_max[i]);
            me.device_cpu_ns[i] = total, me.now_ns += shared, shared_max[i] -= shared;
        }
        const int64_t lag = lab_ns() - me.now_ns;
        if (lag > LAG_MAX_NS)
            me.now_ns += lag - LAG_MAX_NS, device->late_ns += lag - LAG_MAX_NS;
        if (lag >= -AHEAD_MAX_NS)
            break;
        sleep_until(me.now_ns);
    }
    follow_core(lab, &me.core);
    errno = saved;
}

static void resume_at(int64_t ns)
{
    KEEP_ERRNO(charge());
    me.now_ns = max(me.now_ns, ns), ignore_other_threads();
}

/* After a call that may have blocked. Without a recent event, the cause was outside the lab. */
static void resume_after_event(int64_t began_ns)
{
    const int64_t now = lab_ns(), age = now - max(began_ns, device->event_at_ns);
    resume_at(age > EVENT_AGE_MAX_NS ? now : device->event_ns);
}

/* Before a call that may wake another thread; returns the clock's time. */
static int64_t announce(void)
{
    const int64_t now = lab_ns();
    record_event(device, min(me.now_ns, now + AHEAD_MAX_NS), now);
    return now;
}

/* ---- clocks ------------------------------------------------------------------------------ */

int clock_gettime(clockid_t clock, Time *time)
{
    attach();
    if (clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID) {
        *time = to_timespec((int64_t)((double)host_ns(clock) / device->speed));
        return 0;
    }
    if (clock < 0 || clock > CLOCK_BOOTTIME)
        return REAL(clock_gettime)(clock, time);
    pace();
    me.now_ns = raise_to(&reading_ns, me.now_ns);
    const bool realtime = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    *time = to_timespec(me.now_ns + (realtime ? lab->realtime_offset_ns : 0));
    return 0;
}

/* ---- a machine of its own, with one core ------------------------------------------------- */

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *cores)
{
    (void)pid;
    CPU_ZERO_S(size, cores);
    CPU_SET_S(0, size, cores);
    return 0;
}

/* Only a thread's own change of priority is emulated. */
int setpriority(__priority_which_t which, id_t who, int nice)
{
    const int result = REAL(setpriority)(which, who, nice);
    if (result == 0 && which == PRIO_PROCESS && who == (id_t)gettid())
        me.is_nice = nice >= getpriority(PRIO_PROCESS, (id_t)getpid()) + NICE_STEP;
    return result;
}

static int open_boot_id(void)
{
    const int file = memfd_create("boot_id", MFD_CLOEXEC);
    dprintf(file, "00000000-0000-4000-8000-%012x\n", (unsigned)(device - lab->devices));
    lseek(file, 0, SEEK_SET);
    return file;
}

/* /proc/stat without its lines for single CPUs: other devices are no load on this one's core. */
static int open_stat(void)
{
    const int file = memfd_create("stat", MFD_CLOEXEC);
    FILE *real = fopen("/proc/stat", "re");
    for (char line[256]; real != NULL && fgets(line, sizeof line, real) != NULL;)
        if (strncmp(line, "cpu ", 4) == 0 || strncmp(line, "btime ", 6) == 0)
            dprintf(file, "%s", line);
    if (real != NULL)
        fclose(real);
    lseek(file, 0, SEEK_SET);
    return file;
}

int open64(const char *path, int flags, ...)
{
    va_list arguments;
    va_start(arguments, flags);
    const int mode = va_arg(arguments, int);
    va_end(arguments);
    if (lab && strcmp(path, "/proc/stat") == 0)
        return open_stat();
    if (lab && strstr(path, "/schedstat") != NULL)
        path = "/dev/null";
    return lab && strcmp(path, "/proc/sys/kernel/random/boot_id") == 0 ? open_boot_id() : REAL(open64)(path, flags, mode);
}

/* ---- waiting ----------------------------------------------------------------------------- */

static int64_t after(const Time *timeout)
{
    pace();
    return timeout && timeout->tv_sec < INT32_MAX ? me.now_ns + to_ns(timeout) : NEVER;
}

static int64_t after_ms(int ms) { return after(ms < 0 ? NULL : &(Time){ms / 1000, ms % 1000 * MILLISECOND}); }

/* A condition variable does not tell its clock, but only real time is past the year 2001. */
static int64_t deadline_of(const Time *time)
{
    attach();
    if (time == NULL || time->tv_sec > UINT32_MAX)
        return NEVER;
    return to_ns(time) - (time->tv_sec > 1000000000 ? lab->realtime_offset_ns : 0);
}

static Time host_deadline(Time slice) { return to_timespec(host_ns(CLOCK_MONOTONIC) + to_ns(&slice)); }

/* Repeats `call`, which waits for `slice`, until it has not `timed_out` or the deadline has passed. */
#define WAIT(deadline, call, timed_out) ({                            \
    const int64_t deadline_ns = deadline, began_ns = lab_ns();        \
    long result;                                                      \
    for (;; me.cpu_real_ns = cpu_real_ns()) {                         \
        const Time slice = slice_until(deadline_ns);                  \
        result = call;                                                \
        if (!(timed_out) || lab_ns() >= deadline_ns)                  \
            break;                                                    \
    }                                                                 \
    (timed_out) ? resume_at(deadline_ns) : resume_after_event(began_ns); \
    result; })

/* A call without a timeout. One that fails has observed nothing. */
#define BLOCK(call) ({                                                \
    pace();                                                           \
    const int64_t began_ns = lab_ns();                                \
    const long result = call;                                         \
    if (result >= 0 || errno != EAGAIN)                               \
        resume_after_event(began_ns);                                 \
    result; })

int poll(struct pollfd *fds, nfds_t count, int ms) { return WAIT(after_ms(ms), ppoll(fds, count, &slice, NULL), result == 0); }
int __poll_chk(struct pollfd *fds, nfds_t count, int ms, size_t size) { return (void)size, poll(fds, count, ms); }
int epoll_wait(int fd, struct epoll_event *events, int count, int ms) { return epoll_pwait(fd, events, count, ms, NULL); }

int epoll_pwait(int fd, struct epoll_event *events, int count, int ms, const sigset_t *mask)
{
    return WAIT(after_ms(ms), REAL(epoll_pwait)(fd, events, count, (to_ns(&slice) + MILLISECOND - 1) / MILLISECOND, mask), result == 0);
}

static int select_again(int count, fd_set *sets[3], const fd_set asked[3], const Time *timeout)
{
    for (int i = 0; i < 3; i++)
        if (sets[i])
            *sets[i] = asked[i];
    return pselect(count, sets[0], sets[1], sets[2], timeout, NULL);
}

int select(int count, fd_set *readable, fd_set *writable, fd_set *failed, struct timeval *timeout)
{
    fd_set *sets[3] = {readable, writable, failed}, asked[3];
    for (int i = 0; i < 3; i++)
        if (sets[i])
            asked[i] = *sets[i];
    const int64_t deadline = after(timeout ? &(Time){timeout->tv_sec, timeout->tv_usec * MICROSECOND} : NULL);
    return WAIT(deadline, select_again(count, sets, asked, &slice), result == 0);
}

int clock_nanosleep(clockid_t clock, int flags, const Time *time, Time *left)
{
    (void)clock;
    const int64_t deadline = flags & TIMER_ABSTIME ? (pace(), deadline_of(time)) : after(time);
    const int error = WAIT(deadline, REAL(clock_nanosleep)(CLOCK_MONOTONIC, 0, &slice, NULL), result == 0);
    if (error == EINTR && left)
        *left = to_timespec(max(0, deadline - me.now_ns));
    return error;
}

int nanosleep(const Time *time, Time *left)
{
    const int error = clock_nanosleep(CLOCK_MONOTONIC, 0, time, left);
    return error ? (errno = error, -1) : 0;
}

int sem_post(sem_t *semaphore) { return pace(), announce(), REAL(sem_post)(semaphore); }
int sem_wait(sem_t *semaphore) { return BLOCK(REAL(sem_wait)(semaphore)); }
int sem_timedwait(sem_t *semaphore, const Time *time) { return sem_clockwait(semaphore, CLOCK_REALTIME, time); }

int sem_clockwait(sem_t *semaphore, clockid_t clock, const Time *time)
{
    (void)clock;
    pace();
    return WAIT(deadline_of(time), REAL(sem_clockwait)(semaphore, CLOCK_MONOTONIC, (Time[]){host_deadline(slice)}),
                result < 0 && errno == ETIMEDOUT);
}

/* The callers hold a mutex, so they are not made to sleep here. The end of a slice is a spurious wakeup. */
static int wait_for_condition(pthread_cond_t *condition, pthread_mutex_t *mutex, int64_t deadline_ns)
{
    const int64_t began_ns = lab_ns();
    const Time until = host_deadline(slice_until(deadline_ns));
    const int error = deadline_ns == NEVER ? REAL(pthread_cond_wait)(condition, mutex)
                                           : REAL(pthread_cond_clockwait)(condition, mutex, CLOCK_MONOTONIC, &until);
    const bool expired = error == ETIMEDOUT && lab_ns() >= deadline_ns;
    expired ? resume_at(deadline_ns) : resume_after_event(began_ns);
    return error == ETIMEDOUT && !expired ? 0 : error;
}

int pthread_cond_wait(pthread_cond_t *c, pthread_mutex_t *m) { return wait_for_condition(c, m, NEVER); }
int pthread_cond_timedwait(pthread_cond_t *c, pthread_mutex_t *m, const Time *t) { return wait_for_condition(c, m, deadline_of(t)); }
int pthread_cond_clockwait(pthread_cond_t *c, pthread_mutex_t *m, clockid_t clock, const Time *t) { return (void)clock, wait_for_condition(c, m, deadline_of(t)); }
int pthread_cond_signal(pthread_cond_t *c) { return announce(), REAL(pthread_cond_signal)(c); }
int pthread_cond_broadcast(pthread_cond_t *c) { return announce(), REAL(pthread_cond_broadcast)(c); }

/* ---- files and sockets ------------------------------------------------------------------- */

/* Queues a request at the device's disk; returns when it is complete. */
static int64_t book_disk(int64_t now_ns, int64_t bytes)
{
    device->disk_bytes += bytes;
    raise_to(&device->disk_free_ns, now_ns);
    return (device->disk_free_ns += (int64_t)((double)bytes * device->disk_ns_per_byte)) + device->disk_latency_ns;
}

/* Large transfers always reach the disk: the host's page cache is not the device's. */
static bool used_disk(int fd, ssize_t bytes)
{
    struct stat status;
    if (bytes < DISK_BYTES_MIN || fstat(fd, &status) != 0 || !S_ISREG(status.st_mode))
        return false;
    resume_at(book_disk(me.now_ns, bytes));
    pace();
    return true;
}

#define INPUT(fd, call) ({                                            \
    pace();                                                           \
    const int64_t began_ns = lab_ns();                                \
    const ssize_t result = call;                                      \
    if (!used_disk(fd, result) && (result >= 0 || errno != EAGAIN))   \
        resume_after_event(began_ns);                                 \
    result; })

#define OUTPUT(fd, call) ({                                           \
    pace();                                                           \
    const int64_t began_ns = announce();                              \
    device->sent_lag_ns = began_ns - me.now_ns;                       \
    device->sent_at_ns = began_ns;                                    \
    const ssize_t result = call;                                      \
    if (!used_disk(fd, result) && lab_ns() - began_ns > EVENT_AGE_MAX_NS) \
        resume_after_event(began_ns);                                 \
    result; })

ssize_t read(int fd, void *to, size_t size) { return INPUT(fd, REAL(read)(fd, to, size)); }
ssize_t readv(int fd, const struct iovec *to, int count) { return INPUT(fd, REAL(readv)(fd, to, count)); }
ssize_t pread(int fd, void *to, size_t size, off_t at) { return pread64(fd, to, size, at); }
ssize_t pread64(int fd, void *to, size_t size, off64_t at) { return INPUT(fd, REAL(pread64)(fd, to, size, at)); }
ssize_t preadv64(int fd, const struct iovec *to, int count, off64_t at) { return INPUT(fd, REAL(preadv64)(fd, to, count, at)); }
ssize_t preadv64v2(int fd, const struct iovec *to, int count, off64_t at, int flags) { return INPUT(fd, REAL(preadv64v2)(fd, to, count, at, flags)); }
ssize_t recv(int fd, void *to, size_t size, int flags) { return BLOCK(REAL(recv)(fd, to, size, flags)); }
ssize_t recvfrom(int fd, void *to, size_t size, int flags, __SOCKADDR_ARG from, socklen_t *length) { return BLOCK(REAL(recvfrom)(fd, to, size, flags, from, length)); }
ssize_t recvmsg(int fd, struct msghdr *message, int flags) { return BLOCK(REAL(recvmsg)(fd, message, flags)); }
int accept(int fd, __SOCKADDR_ARG from, socklen_t *length) { return accept4(fd, from, length, 0); }
int accept4(int fd, __SOCKADDR_ARG from, socklen_t *length, int flags) { return BLOCK(REAL(accept4)(fd, from, length, flags)); }
int connect(int fd, __CONST_SOCKADDR_ARG to, socklen_t length) { return BLOCK(OUTPUT(fd, REAL(connect)(fd, to, length))); }
ssize_t write(int fd, const void *from, size_t size) { return OUTPUT(fd, REAL(write)(fd, from, size)); }
ssize_t writev(int fd, const struct iovec *from, int count) { return OUTPUT(fd, REAL(writev)(fd, from, count)); }
ssize_t pwrite64(int fd, const void *from, size_t size, off64_t at) { return OUTPUT(fd, REAL(pwrite64)(fd, from, size, at)); }
ssize_t send(int fd, const void *from, size_t size, int flags) { return OUTPUT(fd, REAL(send)(fd, from, size, flags)); }
ssize_t sendto(int fd, const void *from, size_t size, int flags, __CONST_SOCKADDR_ARG to, socklen_t length) { return OUTPUT(fd, REAL(sendto)(fd, from, size, flags, to, length)); }
ssize_t sendmsg(int fd, const struct msghdr *message, int flags) { return OUTPUT(fd, REAL(sendmsg)(fd, message, flags)); }
ssize_t sendfile64(int fd, int file, off64_t *at, size_t size) { return OUTPUT(file, REAL(sendfile64)(fd, file, at, size)); }

/* The kernel measures round trips and rates in real time. A rate above the port's only means that
 * the host has delayed some acknowledgements. */
int getsockopt(int fd, int level, int name, void *value, socklen_t *size)
{
    const int result = REAL(getsockopt)(fd, level, name, value, size);
    if (result != 0 || level != IPPROTO_TCP || name != TCP_INFO)
        return result;
    struct tcp_info *info = value;
    const double factor = epoch_of(lab)->factor;
#define HAS(field) (*size >= offsetof(struct tcp_info, field) + sizeof info->field)
    if (HAS(tcpi_rtt))
        info->tcpi_rtt /= factor;
    if (HAS(tcpi_rttvar))
        info->tcpi_rttvar /= factor;
    if (HAS(tcpi_min_rtt))
        info->tcpi_min_rtt /= factor;
    if (HAS(tcpi_delivery_rate))
        info->tcpi_delivery_rate = min(info->tcpi_delivery_rate * factor, lab->port_bps / 8);
    return 0;
}

int setsockopt(int fd, int level, int name, const void *value, socklen_t size)
{
    const bool short_timer = name == RTO_MIN_US || name == DELACK_MAX_US;
    const bool long_timer = name == TCP_KEEPIDLE || name == TCP_KEEPINTVL || name == TCP_USER_TIMEOUT || name == RTO_MAX_MS;
    if (level != IPPROTO_TCP || size != sizeof(int) || !(short_timer || long_timer))
        return REAL(setsockopt)(fd, level, name, value, size);
    const int scaled = min(*(const int *)value * lab->timer_factor, short_timer ? TCP_TIMER_MAX_US : INT32_MAX);
    return REAL(setsockopt)(fd, level, name, &scaled, size);
}

/* ---- system calls without a wrapper in libc ---------------------------------------------- */

/* When the asynchronous reads of one context are complete, in the order of their submission. */
typedef struct { _Atomic long context; int64_t submitted, completed, due_ns[AIO_MAX]; } Reads;

static Reads *reads_of(long context)
{
    static Reads all[AIO_CONTEXTS_MAX];
    for (Reads *each = all; each < all + AIO_CONTEXTS_MAX; each++)
        if (each->context == context || atomic_compare_exchange_strong(&each->context, &(long){0}, context))
            return each;
    abort();
}

static long aio_submit(long context, long count, struct iocb **requests)
{
    pace();
    const long taken = REAL(syscall)(SYS_io_submit, context, count, requests);
    Reads *reads = reads_of(context);
    for (long i = 0; i < taken; i++)
        reads->due_ns[reads->submitted++ % AIO_MAX] = book_disk(me.now_ns, requests[i]->aio_nbytes);
    return taken;
}

static long aio_events(long context, long least, long most, struct io_event *events, const Time *timeout)
{
    Reads *reads = reads_of(context);
    const int64_t deadline = after(timeout), first = reads->completed, pending = min(most, reads->submitted - first);
    if (least > 0 && pending > 0)
        resume_at(min(deadline, reads->due_ns[(first + min(least, pending) - 1) % AIO_MAX]));
    pace();
    long due = 0;
    while (due < pending && reads->due_ns[(first + due) % AIO_MAX] <= me.now_ns)
        due++;
    const long count = due ? REAL(syscall)(SYS_io_getevents, context, due, due, events, timeout) : 0;
    reads->completed += max(0, count);
    return count;
}

/* Rust's and Abseil's locks. */
static long futex(long address, long operation, long value, const Time *time, long other, long bits)
{
    const long command = operation & FUTEX_CMD_MASK, private = operation & FUTEX_PRIVATE_FLAG;
    if (command != FUTEX_WAIT && command != FUTEX_WAIT_BITSET)
        return announce(), REAL(syscall)(SYS_futex, address, operation, value, time, other, bits);
    const int64_t deadline = command == FUTEX_WAIT ? after(time) : (pace(), deadline_of(time));
    const long mask = command == FUTEX_WAIT ? FUTEX_BITSET_MATCH_ANY : bits;
    return WAIT(deadline,
                REAL(syscall)(SYS_futex, address, FUTEX_WAIT_BITSET | private, value, time ? (Time[]){host_deadline(slice)} : NULL, 0, mask),
                result < 0 && errno == ETIMEDOUT);
}

long syscall(long number, ...)
{
    long a[6];
    va_list arguments;
    va_start(arguments, number);
    for (int i = 0; i < 6; i++)
        a[i] = va_arg(arguments, long);
    va_end(arguments);
    switch (number) {
    case SYS_io_submit: return aio_submit(a[0], a[1], (struct iocb **)a[2]);
    case SYS_io_getevents: return aio_events(a[0], a[1], a[2], (struct io_event *)a[3], (const Time *)a[4]);
    case SYS_futex: return futex(a[0], (int)a[1], a[2], (const Time *)a[3], a[4], a[5]);
    default: return REAL(syscall)(number, a[0], a[1], a[2], a[3], a[4], a[5]);
    }
}

/* ---- calls from Python ------------------------------------------------------------------- */

/* After a long call, a thread waits for the clock before it takes the GIL again. Otherwise it would
 * sleep with the GIL, and its process would answer no ping for as long as the call took. */
void ffi_call(void *interface, void (*function)(void), void *result, void **arguments)
{
    static __thread void *caller;
    static __thread __typeof__(ffi_call) *real;
    if (caller != __builtin_return_address(0)) { /* libffi is loaded locally, so RTLD_NEXT misses it */
        Dl_info module;
        dladdr(caller = __builtin_return_address(0), &module);
        real = dlsym(dlopen(module.dli_fname, RTLD_LAZY | RTLD_NOLOAD), "ffi_call");
    }
    const int64_t began_ns = cpu_real_ns();
    real(interface, function, result, arguments);
    if (cpu_real_ns() - began_ns > LONG_CALL_NS)
        pace();
}
