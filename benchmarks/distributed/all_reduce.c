/* Simulated peers for one real rank, and a log of where its all-reduces spend their time.
 * all_reduce_rank.py runs with this library preloaded, so it can wrap the kernels' own functions
 * as well as libc's. Both kinds of peers answer with a copy of the rank's sums. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

#include "seal.h"

enum { PEERS = 3, MESSAGE_BYTES_MAX = 1 << 16, TAG_BYTES = 24, EVENTS_MAX = 1 << 18 };

/* As Part in all_reduce_rank.py. */
enum { SEND_SUMS, TAKE_SUMS, LAST_ANSWER, PACK, ENCRYPT, SEND, RECEIVE, DECRYPT, UNPACK };

static void *kernels;

void use_kernels(const char *path) { kernels = dlopen(path, RTLD_NOW); }

#define REAL(library, name)                                                                        \
    ({                                                                                             \
        static __typeof__(name) *real;                                                             \
        real ? real : (real = (__typeof__(name) *)dlsym(library, #name));                          \
    })

static int64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000ll + now.tv_nsec;
}

/* ---- peers that are timers, and need no core --------------------------------------------- */

typedef struct {
    int timer;
    int64_t wait_ns;
    size_t size;
    char message[MESSAGE_BYTES_MAX];
} Echo;

static Echo echoes[PEERS];
static int echo_count;

/* Returns a descriptor that is readable `wait_ns` after each send. Nothing is encrypted. */
int new_echo(int64_t wait_ns)
{
    Echo *echo = &echoes[echo_count++];
    echo->wait_ns = wait_ns;
    return echo->timer = timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK);
}

static Echo *echo_of(int fd)
{
    for (int i = 0; i < echo_count; i++)
        if (echoes[i].timer == fd)
            return &echoes[i];
    return NULL;
}

static ssize_t send_to_echo(Echo *echo, const void *from, size_t size)
{
    memcpy(echo->message, from, echo->size = size);
    timerfd_settime(echo->timer, 0, &(struct itimerspec){.it_value.tv_nsec = echo->wait_ns}, NULL);
    return (ssize_t)size;
}

static ssize_t receive_from_echo(const Echo *echo, void *to)
{
    uint64_t expirations;
    if (read(echo->timer, &expirations, sizeof expirations) < 0)
        return -1;
    memcpy(to, echo->message, echo->size);
    return (ssize_t)echo->size;
}

/* ---- peers on another core, with TCP and encryption -------------------------------------- */

static struct {
    int sockets[PEERS], core;
    Seal *seals[PEERS];
    int64_t wait_ns, wire_ns;
    _Atomic int64_t began_ns;    /* when the rank began to send what has yet to be answered */
    _Atomic int64_t answered_ns; /* when the last peer began to send its answer */
    _Atomic int running;
    sem_t asked;
    pthread_t thread;
} peers;

/* The fourth word of a tag has the number of bytes that follow it. */
static ssize_t receive_message(int socket, char *to)
{
    uint32_t bytes;
    REAL(RTLD_NEXT, recv)(socket, to, TAG_BYTES, MSG_WAITALL);
    memcpy(&bytes, to + 3 * sizeof bytes, sizeof bytes);
    return TAG_BYTES + REAL(RTLD_NEXT, recv)(socket, to + TAG_BYTES, bytes, MSG_WAITALL);
}

/* The last answer comes `wait_ns` after the rank began to send, and the others `wire_ns` apart. */
static void answer(int64_t began_ns)
{
    static char messages[PEERS][MESSAGE_BYTES_MAX];
    ssize_t size = 0;
    for (int i = 0; i < PEERS; i++) {
        size = receive_message(peers.sockets[i], messages[i]);
        if (!REAL(kernels, seal_decrypt)(peers.seals[i], 0, messages[i], TAG_BYTES, size) ||
            !REAL(kernels, seal_encrypt)(peers.seals[i], messages[i], TAG_BYTES, size))
            abort();
    }
    for (int i = 0; i < PEERS; i++) {
        while (now_ns() < began_ns + peers.wait_ns - (PEERS - 1 - i) * peers.wire_ns)
            continue;
        if (i == PEERS - 1)
            peers.answered_ns = now_ns();
        REAL(RTLD_NEXT, send)(peers.sockets[i], messages[i], (size_t)size, 0);
    }
}

static void *serve(void *unused)
{
    cpu_set_t cores;
    CPU_ZERO(&cores);
    CPU_SET(peers.core, &cores);
    sched_setaffinity(0, sizeof cores, &cores);
    while (sem_wait(&peers.asked) == 0 && peers.running)
        answer(peers.began_ns);
    return unused;
}

/* Peer `index` is rank `index + 1`, and has the other end of that rank's connection. */
void add_peer(int index, int socket, const unsigned char *key)
{
    peers.sockets[index] = socket;
    peers.seals[index] = REAL(kernels, seal_new)(key, 0, index + 1);
}

/* They use that core from the end of the rank's sends to their last answer. */
void start_peers(int core, int64_t wait_ns, int64_t wire_ns)
{
    peers.core = core, peers.wait_ns = wait_ns, peers.wire_ns = wire_ns;
    sem_init(&peers.asked, 0, 0);
    peers.running = 1;
    pthread_create(&peers.thread, NULL, serve, NULL);
}

void stop_peers(void)
{
    peers.running = 0;
    sem_post(&peers.asked);
    pthread_join(peers.thread, NULL);
}

/* ---- the log, which is kept while those peers run ---------------------------------------- */

struct {
    int64_t part, begin_ns, end_ns;
} events[EVENTS_MAX];
_Atomic int64_t event_count;

static void note(int64_t part, int64_t begin_ns, int64_t end_ns)
{
    const int64_t at = event_count++;
    if (at >= EVENTS_MAX)
        abort();
    events[at].part = part;
    events[at].begin_ns = begin_ns;
    events[at].end_ns = end_ns;
}

#define TIMED(part, call)                                                                          \
    ({                                                                                             \
        const int64_t begin_ns = peers.running ? now_ns() : 0;                                     \
        const __auto_type result = call;                                                           \
        if (begin_ns != 0)                                                                         \
            note(part, begin_ns, now_ns());                                                        \
        result;                                                                                    \
    })

void coeld_send_sums(void *group, int64_t to, const double *sums, int64_t first, int64_t stop,
                     int tightly)
{
    const int64_t began_ns = now_ns();
    REAL(kernels, coeld_send_sums)(group, to, sums, first, stop, tightly);
    if (peers.running) {
        note(SEND_SUMS, began_ns, now_ns());
        peers.began_ns = began_ns;
        sem_post(&peers.asked);
    }
}

void coeld_take_sums(void *group, uint64_t working, double *sums, int64_t first, int64_t stop)
{
    TIMED(TAKE_SUMS, (REAL(kernels, coeld_take_sums)(group, working, sums, first, stop), 0));
    if (peers.running)
        note(LAST_ANSWER, peers.answered_ns, peers.answered_ns);
}

int64_t coeld_pack(const double *sums, int64_t count, char *to, int tightly)
{
    return TIMED(PACK, REAL(kernels, coeld_pack)(sums, count, to, tightly));
}

int coeld_unpack(const char *from, int64_t bytes, double *sums, int64_t count)
{
    return TIMED(UNPACK, REAL(kernels, coeld_unpack)(from, bytes, sums, count));
}

int seal_encrypt(Seal *seal, char *message, int64_t clear, int64_t size)
{
    return TIMED(ENCRYPT, REAL(kernels, seal_encrypt)(seal, message, clear, size));
}

int seal_decrypt(Seal *seal, int64_t sender, char *message, int64_t clear, int64_t size)
{
    return TIMED(DECRYPT, REAL(kernels, seal_decrypt)(seal, sender, message, clear, size));
}

ssize_t send(int fd, const void *from, size_t size, int flags)
{
    Echo *echo = echo_of(fd);
    return echo ? send_to_echo(echo, from, size)
                : TIMED(SEND, REAL(RTLD_NEXT, send)(fd, from, size, flags));
}

ssize_t recv(int fd, void *to, size_t room, int flags)
{
    const Echo *echo = echo_of(fd);
    return echo ? receive_from_echo(echo, to)
                : TIMED(RECEIVE, REAL(RTLD_NEXT, recv)(fd, to, room, flags));
}
