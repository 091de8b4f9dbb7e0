/* The switch's data path: reads each packet from its sender's TUN and writes it to its receiver's
 * when the link says so. links.py describes the model, mirrors the structs and changes the links.
 *
 * The TUNs offload like a network adapter: the kernel hands over long TCP segments, which cross the
 * link as packets of the MTU, each timed and lost on its own, and arrive merged again (TSO and GRO).
 *
 * The ports of an Ethernet network are TAPs. Their frames go by MAC address and may carry anything. */
#define _GNU_SOURCE
#include "clock.h"

#include <linux/virtio_net.h>
#include <net/ethernet.h>
#include <netinet/in.h>
#include <netinet/ip.h>
#include <netinet/ip6.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define DROPPED INT64_C(-1)
#define QUEUE_NS (100 * MILLISECOND)
#define HELD_BACK_NS (2 * MILLISECOND)
#define MERGE_NS (100 * MICROSECOND)        /* packets that arrive within this are merged */
#define SEND_AGE_MAX_NS (100 * MICROSECOND) /* an older write is not what sent a packet */
enum { BURST = 64, PACKET_BYTES_MAX = 1 << 16 };

typedef struct {
    double delay_s, jitter_s, loss, rate_bps, reorder, queue_bytes;
    int64_t up;
    int64_t packets, bytes, lost, overflowed, cut;
    int64_t free_ns; /* when the link has sent all that waits for it */
    int64_t last_ns; /* when its last packet arrives; the next must not be earlier */
} Direction;

typedef struct {
    double port_bps;
    int64_t framing_bytes;
    uint64_t random;
    int64_t out_free_ns[DEVICES_MAX], in_free_ns[DEVICES_MAX];
    Direction directions[DEVICES_MAX][DEVICES_MAX];
} Fabric;

/* ---- links ------------------------------------------------------------------------------- */

/* In [0, 1), by SplitMix64. */
static double uniform(Fabric *fabric)
{
    uint64_t z = fabric->random += 0x9e3779b97f4a7c15;
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9;
    z = (z ^ z >> 27) * 0x94d049bb133111eb;
    return (double)((z ^ z >> 31) >> 11) / (double)(UINT64_C(1) << 53);
}

static int64_t transmission_ns(const Fabric *fabric, int64_t bytes, double bps)
{
    return (int64_t)((double)((bytes + fabric->framing_bytes) * 8 * SECOND) / bps);
}

/* When a packet that a sends now reaches b's port. An `ack` does not wait at a's port for data to other
 * devices, as with Linux's fair queueing. */
int64_t arrival_ns(Fabric *fabric, int a, int b, int64_t bytes, int64_t now_ns, bool ack)
{
    Direction *link = &fabric->directions[a][b];
    link->packets++, link->bytes += bytes;
    if (!link->up)
        return link->cut++, DROPPED;
    const int64_t port_free = max(now_ns, fabric->out_free_ns[a]), port_ns = transmission_ns(fabric, bytes, fabric->port_bps);
    int64_t start = ack ? now_ns : port_free, sent = start + port_ns;
    const double rate_bps = link->rate_bps;
    if (rate_bps > 0) {
        start = max(start, link->free_ns);
        sent = max(sent, start + transmission_ns(fabric, bytes, rate_bps));
    }
    if (start - now_ns > QUEUE_NS)
        return link->overflowed++, DROPPED;
    fabric->out_free_ns[a] = port_free + port_ns, link->free_ns = sent;
    if (uniform(fabric) < link->loss)
        return link->lost++, DROPPED;
    const int64_t arrival = sent + (int64_t)((link->delay_s + (2 * uniform(fabric) - 1) * link->jitter_s) * SECOND);
    if (uniform(fabric) < link->reorder)
        return arrival + HELD_BACK_NS + (int64_t)(link->delay_s * SECOND / 2);
    return link->last_ns = max(arrival, link->last_ns);
}

/* When a packet that has reached b's port is through it. Called in the order of arrival. */
int64_t admission_ns(Fabric *fabric, int a, int b, int64_t bytes, int64_t arrival)
{
    const int64_t through = max(arrival, fabric->in_free_ns[b] + transmission_ns(fabric, bytes, fabric->port_bps));
    Direction *link = &fabric->directions[a][b];
    const double waiting_bytes = (double)(through - arrival) * fabric->port_bps / 8 / SECOND;
    if (through - arrival > QUEUE_NS || (link->queue_bytes > 0 && waiting_bytes > link->queue_bytes))
        return link->overflowed++, DROPPED;
    return fabric->in_free_ns[b] = through;
}

/* ---- packets in flight, in a binary heap ------------------------------------------------- */

typedef struct {
    int64_t due_ns, sequence;
    int64_t lag_ns; /* of the thread that sent it; see dilate.c */
    int from, to;
    int64_t wire_bytes; /* of all its packets, with the framing between them */
    bool admitted;
    int size; /* of `data` */
    struct virtio_net_hdr offload;
    struct ether_header ethernet;
    _Alignas(struct iphdr) uint8_t data[];
} Packet;

typedef struct {
    Fabric *fabric;
    Clock *clock;
    struct pollfd tuns[DEVICES_MAX + 1]; /* the last is `attached` of forward() */
    int devices;
    size_t ethernet_bytes; /* 0 between TUNs */
    Packet *incoming, **heap;
    int64_t count, capacity, sequence;
    int64_t receive_ns; /* real: the quickest write to a TUN so far */
} Switch;

static void *checked(void *allocated)
{
    if (allocated == NULL)
        abort();
    return allocated;
}

static bool earlier(const Packet *a, const Packet *b)
{
    return a->due_ns != b->due_ns ? a->due_ns < b->due_ns : a->sequence < b->sequence;
}

static void push(Switch *s, Packet *packet)
{
    if (s->count == s->capacity)
        s->heap = checked(realloc(s->heap, (s->capacity = 2 * s->capacity + BURST) * sizeof *s->heap));
    packet->sequence = s->sequence++;
    int64_t at = s->count++;
    for (; at > 0 && earlier(packet, s->heap[(at - 1) / 2]); at = (at - 1) / 2)
        s->heap[at] = s->heap[(at - 1) / 2];
    s->heap[at] = packet;
}

static Packet *pop(Switch *s)
{
    Packet *first = s->heap[0], *last = s->heap[--s->count];
    int64_t at = 0;
    for (int64_t child; (child = 2 * at + 1) < s->count; at = child) {
        child += child + 1 < s->count && earlier(s->heap[child + 1], s->heap[child]);
        if (!earlier(s->heap[child], last))
            break;
        s->heap[at] = s->heap[child];
    }
    s->heap[at] = last;
    return first;
}

/* ---- forwarding -------------------------------------------------------------------------- */

static int64_t real_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return to_ns(&now);
}

static int64_t now_ns(Switch *s) { return to_virtual(s->clock, real_ns()); }

static struct iphdr *ip_of(Packet *packet) { return (struct iphdr *)packet->data; }
static struct ip6_hdr *ip6_of(Packet *packet) { return (struct ip6_hdr *)packet->data; }
static bool is_ip4(Packet *packet) { return ip_of(packet)->version == 4; }
static bool is_ip6(Packet *packet) { return ip_of(packet)->version == 6; }
static int ip_header_of(Packet *packet) { return is_ip4(packet) ? 4 * ip_of(packet)->ihl : (int)sizeof(struct ip6_hdr); }
static struct tcphdr *tcp_of(Packet *packet) { return (struct tcphdr *)(packet->data + ip_header_of(packet)); }
static int size_of(Packet *packet) { return packet->size; }
static int tcp_headers_of(Packet *packet) { return ip_header_of(packet) + 4 * tcp_of(packet)->doff; }

static bool is_tcp(Packet *packet)
{
    return is_ip4(packet) ? ip_of(packet)->protocol == IPPROTO_TCP : is_ip6(packet) && ip6_of(packet)->ip6_nxt == IPPROTO_TCP;
}

/* TUN i has the address 10.77.0.(i + 1), and TAP i a MAC address that ends in i + 1. Multicast and broadcast go to all. */
static bool is_for(Switch *s, Packet *packet, int device)
{
    const uint8_t *mac = packet->ethernet.ether_dhost;
    if (s->ethernet_bytes)
        return s->tuns[device].fd >= 0 && (mac[0] & 1 || mac[ETH_ALEN - 1] == device + 1);
    if (!is_ip4(packet))
        return false;
    const uint32_t to = ntohl(ip_of(packet)->daddr);
    return IN_MULTICAST(to) || (to & 255) == 255 || to == (10u << 24 | 77 << 16 | (device + 1));
}

static bool is_bare_ack(Packet *packet)
{
    return is_tcp(packet) && size_of(packet) == tcp_headers_of(packet) &&
           !(tcp_of(packet)->th_flags & (TH_SYN | TH_FIN | TH_RST));
}

static void set_size(Packet *packet, int size)
{
    packet->size = size;
    if (is_ip6(packet)) {
        ip6_of(packet)->ip6_plen = htons(size - sizeof(struct ip6_hdr));
        return;
    }
    struct iphdr *ip = ip_of(packet);
    ip->tot_len = htons(size), ip->check = 0;
    uint32_t sum = 0;
    for (const uint8_t *at = (uint8_t *)ip; at < (uint8_t *)ip + 4 * ip->ihl; at += 2)
        sum += at[0] << 8 | at[1];
    sum = (sum & 0xffff) + (sum >> 16);
    ip->check = htons(~(sum + (sum >> 16)));
}

/* A copy with only the bytes `first` to `stop` of what follows the `headers`. The receiver verifies no
 * TCP checksum, because `offload` says that it was never computed. */
static Packet *slice(Packet *whole, int headers, int first, int stop)
{
    Packet *part = checked(malloc(sizeof *part + headers + stop - first));
    *part = *whole;
    memcpy(part->data, whole->data, headers);
    memcpy(part->data + headers, whole->data + headers + first, stop - first);
    if (headers + stop - first == size_of(whole))
        return part;
    set_size(part, headers + stop - first);
    tcp_of(part)->seq = htonl(ntohl(tcp_of(whole)->seq) + first);
    if (headers + stop < size_of(whole))
        tcp_of(part)->th_flags &= ~(TH_FIN | TH_PUSH);
    if (stop - first <= whole->offload.gso_size)
        part->offload.gso_type = VIRTIO_NET_HDR_GSO_NONE, part->offload.gso_size = 0;
    return part;
}

/* Sends a segment over its link, packet by packet, and puts each run of merged packets in flight. */
static void transmit(Switch *s, Packet *whole, int64_t sent_ns)
{
    const bool long_segment = whole->offload.gso_type != VIRTIO_NET_HDR_GSO_NONE;
    const int headers = long_segment ? tcp_headers_of(whole) : 0, size = size_of(whole) - headers;
    const int step = long_segment ? whole->offload.gso_size : size;
    int first = 0;
    int64_t first_ns = DROPPED;
    for (int at = 0, stop;; at = stop) {
        stop = min(size, at + step);
        const int64_t bytes = headers + stop - at;
        const int64_t due = at < size ? arrival_ns(s->fabric, whole->from, whole->to, bytes, sent_ns, is_bare_ack(whole)) : DROPPED;
        if (first_ns != DROPPED && due >= whole->due_ns && due - first_ns <= MERGE_NS) {
            whole->due_ns = due, whole->wire_bytes += s->fabric->framing_bytes + bytes;
            continue;
        }
        if (first_ns != DROPPED)
            push(s, slice(whole, headers, first, at));
        if (at == size)
            return;
        first = at, first_ns = whole->due_ns = due, whole->wire_bytes = bytes;
    }
}

typedef struct {
    int64_t ns, lag_ns;
} Moment;

/* When a dilated program on the device last wrote; 0: there is none. */
static Moment last_write(Switch *s, int device)
{
    return (Moment){s->clock->devices[device].sent_at_ns, s->clock->devices[device].sent_lag_ns};
}

/* Puts what a device has sent in flight, as of `sent`. */
static void receive(Switch *s, int from, Moment sent)
{
    Packet *whole = s->incoming;
    const struct iovec parts[] = {{&whole->offload, sizeof whole->offload}, {&whole->ethernet, s->ethernet_bytes}, {whole->data, PACKET_BYTES_MAX}};
    const int before_data = (int)(sizeof whole->offload + s->ethernet_bytes);
    whole->from = from, whole->lag_ns = sent.lag_ns;
    for (int n = 0; n < BURST && (whole->size = (int)readv(s->tuns[from].fd, parts, 3) - before_data) > 0; n++)
        for (whole->to = 0; whole->to < s->devices; whole->to++)
            if (whole->to != from && is_for(s, whole, whole->to))
                transmit(s, whole, sent.ns);
}

/* The receiver's kernel handles the packet within this write, so the device is charged for it, but not for
 * the host's cold caches and preemptions: these would depend on the dilation factor. */
static void hand_over(Switch *s, Packet *packet)
{
    const struct iovec parts[] = {{&packet->offload, sizeof packet->offload}, {&packet->ethernet, s->ethernet_bytes}, {packet->data, size_of(packet)}};
    Device *device = &s->clock->devices[packet->to];
    const int64_t began = real_ns();
    if (!is_bare_ack(packet))
        record_event(device, packet->due_ns - packet->lag_ns, to_virtual(s->clock, began));
    if (writev(s->tuns[packet->to].fd, parts, 3) < 0) /* its interface is down */
        return;
    if (s->ethernet_bytes) /* time is not dilated, and a port's number is not its device's */
        return;
    s->receive_ns = min(s->receive_ns, real_ns() - began);
    device->cpu_ns[0] += (int64_t)((double)s->receive_ns / device->speed);
}

/* Delivers what is due, and takes the kernels' replies. */
static void deliver(Switch *s)
{
    Moment delivered[DEVICES_MAX] = {0};
    for (const int64_t now = now_ns(s); s->count > 0 && s->heap[0]->due_ns <= now;) {
        Packet *packet = pop(s);
        if (packet->admitted) {
            hand_over(s, packet);
            delivered[packet->to] = (Moment){packet->due_ns, packet->lag_ns};
        } else if ((packet->due_ns = admission_ns(s->fabric, packet->from, packet->to, packet->wire_bytes, packet->due_ns)) != DROPPED) {
            packet->admitted = true;
            push(s, packet);
            continue;
        }
        free(packet);
    }
    for (int i = 0; i < s->devices; i++) {
        const Moment written = last_write(s, i), now = {now_ns(s), 0};
        if (delivered[i].ns)
            receive(s, i, written.ns == 0 ? now : written.ns > delivered[i].ns ? written : delivered[i]);
    }
}

/* A short time slice lets this thread preempt others when it wakes (Linux 6.12). */
static void wake_promptly(void)
{
    struct {
        uint32_t size, policy;
        uint64_t flags;
        int32_t nice;
        uint32_t priority;
        uint64_t runtime_ns, deadline_ns, period_ns;
    } attributes = {.size = sizeof attributes, .nice = nice(0), .runtime_ns = 100 * MICROSECOND};
    syscall(SYS_sched_setattr, 0, &attributes, 0);
    prctl(PR_SET_TIMERSLACK, 1);
}

static void watch(Switch *s, const int *tuns)
{
    for (int i = 0; i < s->devices; i++)
        s->tuns[i] = (struct pollfd){tuns[i], POLLIN, 0};
}

/* Forwards until the process ends. Between TUNs, `attached` is -1. In an Ethernet network it is an eventfd
 * that is written when a free port (-1 in `tuns`) has got a TAP. */
void forward(Fabric *fabric, Clock *clock, const int *tuns, int devices, int attached)
{
    Switch s = {.fabric = fabric, .clock = clock, .devices = devices, .receive_ns = INT64_MAX};
    s.ethernet_bytes = attached < 0 ? 0 : ETH_HLEN;
    s.tuns[devices] = (struct pollfd){attached, POLLIN, 0};
    watch(&s, tuns);
    s.incoming = checked(calloc(1, sizeof *s.incoming + PACKET_BYTES_MAX));
    wake_promptly();
    for (int64_t core = -1;;) {
        follow_core(clock, &core);
        const int64_t wait_ns = s.count ? s.heap[0]->due_ns - now_ns(&s) : 0;
        const struct timespec timeout = to_timespec((int64_t)((double)max(0, wait_ns) * epoch_of(clock)->factor));
        ppoll(s.tuns, devices + 1, s.count ? &timeout : NULL, NULL);
        if (s.tuns[devices].revents && eventfd_read(attached, &(eventfd_t){0}) == 0)
            watch(&s, tuns);
        const int64_t now = now_ns(&s);
        for (int i = 0; i < devices; i++) {
            const Moment written = last_write(&s, i);
            if (s.tuns[i].revents)
                receive(&s, i, now - written.ns < SEND_AGE_MAX_NS ? written : (Moment){now, 0});
        }
        deliver(&s);
    }
}
