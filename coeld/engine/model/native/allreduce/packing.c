/* Sums on the wire, without loss: blocks of 128, each behind 16 bits that say how wide its numbers are.
 *
 * Up to 16 bits they lie in eight lanes, so that vectors pack them (Lemire and Boytsov, "Decoding billions of
 * integers per second through vectorization", 2015), with the sign in the lowest bit. Up to 31 bits, the low 16
 * of all come first, and then the rest in such lanes. Wider ones, and a last block that is shorter, are int32, or
 * float64. A tight block is in Rice's code: of each number so many zeros as its high bits say, a one, and its k
 * low bits. */
#include "step.h"
#include "../operators/pool.h"
#include "../operators/tiles.h"

enum { BLOCK = 128, LANE_BITS = 16, RICE = 0x8000 /* in place of a width, with k, and from bit 4 on the bytes */ };
enum { TASK_BLOCKS_MIN = 64, TASKS_MAX = 16, BLOCK_BYTES_MAX = 2 + 8 * BLOCK };

typedef uint16_t Lanes __attribute__((vector_size(16), aligned(2), may_alias));
typedef int32_t Wide __attribute__((aligned(2), may_alias));
typedef double Widest __attribute__((aligned(2), may_alias));

static uint32_t folded(int32_t x) { return (uint32_t)x << 1 ^ (uint32_t)(x >> 31); }

/* The numbers' lowest 32 bits into `low`; the width that they need. */
static uint16_t width_of(const double *sums, int64_t count, int32_t *low)
{
    uint64_t beyond = 0;
    uint32_t used = 0;
    for (int64_t i = 0; i < count; i++) {
        const double shifted = sums[i] + (WHOLE + 0x1p31); /* its last bits are the number, and 2^31 */
        uint64_t bits;
        memcpy(&bits, &shifted, sizeof bits);
        beyond |= bits ^ WHOLE_BITS;
        low[i] = (int32_t)((uint32_t)bits ^ 0x80000000u);
        used |= folded(low[i]);
    }
    if (beyond >> 32)
        return 64;
    return count < BLOCK ? 32 : used ? (uint16_t)(32 - __builtin_clz(used)) : 0;
}

/* With a constant width, the compiler resolves all shifts and branches of a block. */
#define EACH_WIDTH(use) \
    use(1) use(2) use(3) use(4) use(5) use(6) use(7) use(8) use(9) use(10) use(11) use(12) use(13) use(14) use(15) use(16)

static inline __attribute__((always_inline)) void pack_width(const Lanes *from, int width, Lanes *to)
{
    Lanes open = {0};
#pragma GCC unroll 16
    for (int i = 0, at = 0; i < BLOCK / 8; i++) {
        const Lanes next = from[i];
        open |= next << at;
        if ((at += width) >= LANE_BITS) {
            *to++ = open;
            at -= LANE_BITS;
            open = at ? next >> (width - at) : (Lanes){0};
        }
    }
}

/* `width` bits of each number, from bit `shift` on. */
static void pack_lanes(const int32_t *low, int shift, int width, Lanes *to)
{
    uint16_t narrow[BLOCK];
    for (int i = 0; i < BLOCK; i++)
        narrow[i] = (uint16_t)(folded(low[i]) >> shift);
#define PACK(bits) case bits: pack_width((const Lanes *)narrow, bits, to); break;
    switch (width) { EACH_WIDTH(PACK) }
}

static void pack_block(const int32_t *low, int width, Lanes *to)
{
    pack_lanes(low, 0, (int)fewer(width, LANE_BITS), to);
    if (width > LANE_BITS)
        pack_lanes(low, LANE_BITS, width - LANE_BITS, to + BLOCK / 8);
}

static inline __attribute__((always_inline)) void unpack_width(const Lanes *from, int width, Lanes *to)
{
#pragma GCC unroll 16
    for (int i = 0; i < BLOCK / 8; i++) {
        const int word = i * width / LANE_BITS, at = i * width % LANE_BITS;
        Lanes next = from[word] >> at;
        if (at + width > LANE_BITS)
            next |= from[word + 1] << (LANE_BITS - at);
        to[i] = next & (uint16_t)((1 << width) - 1);
    }
}

static void unpack_lanes(const Lanes *from, int width, uint16_t to[BLOCK])
{
#define UNPACK(bits) case bits: unpack_width(from, bits, (Lanes *)to); break;
    switch (width) { EACH_WIDTH(UNPACK) }
}

static void add_lanes(const Lanes *from, int width, double *sums)
{
    uint16_t narrow[BLOCK];
    unpack_lanes(from, width, narrow);
    for (int i = 0; i < BLOCK; i++)
        sums[i] += (int16_t)(narrow[i] >> 1 ^ -(narrow[i] & 1));
}

static void add_two_planes(const Lanes *from, int width, double *sums)
{
    uint16_t low[BLOCK], high[BLOCK];
    memcpy(low, from, sizeof low);
    unpack_lanes(from + BLOCK / 8, width - LANE_BITS, high);
    for (int i = 0; i < BLOCK; i++) {
        const int32_t value = high[i] << LANE_BITS | low[i];
        sums[i] += value >> 1 ^ -(value & 1);
    }
}

/* Of numbers of that width, if it makes them shorter; returns what stands before them then, else 0. */
static uint16_t pack_rice(const int32_t *low, int width, uint8_t *to)
{
    uint32_t sum = 0, bits = 0, k = 0;
    for (int i = 0; i < BLOCK; i++)
        sum += folded(low[i]);
    while (sum >> k > 7 * BLOCK / 4)
        k++;
    for (int i = 0; i < BLOCK; i++)
        bits += (folded(low[i]) >> k) + 1 + k;
    const uint32_t bytes = (bits + 15) / 16 * 2;
    if (bytes >= (uint32_t)width * BLOCK / 8)
        return 0;
    uint64_t open = 0;
    for (uint32_t i = 0, at = 0; i <= BLOCK; i++) {
        for (at += i < BLOCK ? folded(low[i]) >> k : 15; at >= 16; at -= 16, open >>= 16, to += 2)
            memcpy(to, &open, 2);
        if (i < BLOCK)
            open |= (uint64_t)((folded(low[i]) & ((1u << k) - 1)) << 1 | 1) << at, at += 1 + k;
    }
    return (uint16_t)(RICE | bytes << 4 | k);
}

/* 0: the bytes end too soon. */
static int add_rice(const char *from, int64_t bytes, int k, double *sums)
{
    uint8_t padded[2 * BLOCK + 8] = {0};
    memcpy(padded, from, (size_t)bytes);
    for (int64_t i = 0, at = 0, high = 0; i < BLOCK;) {
        uint64_t next;
        if (at >= 8 * bytes)
            return 0;
        memcpy(&next, padded + at / 8, sizeof next);
        const int zeros = __builtin_ctzll((next >>= at % 8) | 1ull << 32);
        high += zeros, at += zeros;
        if (zeros < 32) {
            const int64_t value = high << k | (int64_t)(next >> (zeros + 1) & ((1u << k) - 1));
            sums[i++] += (double)(value >> 1 ^ -(value & 1));
            high = 0, at += 1 + k;
        }
    }
    return 1;
}

/* Of a block of `n` numbers, after what stands before them. */
static int64_t bytes_of(uint16_t width, int64_t n) { return width & RICE ? (width ^ RICE) >> 4 : n * width / 8; }

static int64_t pack_blocks(const double *sums, int64_t count, char *to, int tightly)
{
    char *at = to;
    for (; count > 0; sums += BLOCK, count -= BLOCK) {
        int32_t low[BLOCK];
        const int64_t n = fewer(count, BLOCK);
        const uint16_t plain = width_of(sums, n, low);
        const uint16_t rice = tightly && plain <= LANE_BITS ? pack_rice(low, plain, (uint8_t *)at + 2) : 0;
        const uint16_t width = rice ? rice : plain;
        at = (char *)memcpy(at, &width, sizeof width) + sizeof width;
        if (width < 32)
            pack_block(low, width, (Lanes *)at);
        else if (!rice)
            memcpy(at, width == 32 ? (const void *)low : sums, (size_t)(n * width / 8));
        at += bytes_of(width, n);
    }
    return at - to;
}

typedef struct {
    const double *sums;
    int64_t count, blocks; /* `blocks`: of a task */
    char *to;
    int tightly;
    int64_t bytes[TASKS_MAX];
} Packing;

static void pack_task(void *data, size_t task)
{
    Packing *job = data;
    const int64_t first = (int64_t)task * job->blocks, count = fewer(job->count - first * BLOCK, job->blocks * BLOCK);
    job->bytes[task] = pack_blocks(job->sums + first * BLOCK, count, job->to + first * BLOCK_BYTES_MAX, job->tightly);
}

/* All threads pack a prompt's sums, each where the widest blocks would lie. Then the gaps are closed. */
int64_t coeld_pack(const double *sums, int64_t count, char *to, int tightly)
{
    const Team team = coeld_team(NULL);
    const int64_t blocks = tasks_of(count, BLOCK), tasks = fewer(fewer(team.threads, TASKS_MAX), blocks / TASK_BLOCKS_MIN);
    if (tasks < 2)
        return pack_blocks(sums, count, to, tightly);
    Packing job = {sums, count, tasks_of(blocks, tasks), to, tightly};
    team.share(&team, pack_task, (size_t)tasks, &job);
    int64_t bytes = job.bytes[0];
    for (int64_t task = 1; task < tasks; bytes += job.bytes[task++])
        memmove(to + bytes, to + task * job.blocks * BLOCK_BYTES_MAX, (size_t)job.bytes[task]);
    return bytes;
}

int coeld_unpack(const char *from, int64_t bytes, double *sums, int64_t count)
{
    for (uint16_t width; count > 0 && bytes >= 2; sums += BLOCK, count -= BLOCK) {
        memcpy(&width, from, sizeof width);
        const int64_t n = fewer(count, BLOCK), size = 2 + bytes_of(width, n);
        const int small = width < 32 || (width & RICE && size <= 2 * BLOCK && size % 2 == 0);
        if (size > bytes || !(width == 32 || width == 64 || (small && n == BLOCK)))
            return 0;
        if (width & RICE && !add_rice(from + 2, size - 2, width & 15, sums))
            return 0;
        if (0 < width && width <= LANE_BITS)
            add_lanes((const Lanes *)(from + 2), width, sums);
        if (LANE_BITS < width && width < 32)
            add_two_planes((const Lanes *)(from + 2), width, sums);
        for (int64_t i = 0; width == 32 && i < n; i++)
            sums[i] += ((const Wide *)(from + 2))[i];
        for (int64_t i = 0; width == 64 && i < n; i++) {
            const double value = ((const Widest *)(from + 2))[i];
            if (!(fabs(value) < 0x1p63))
                return -1;
            if (value != (double)(int64_t)value)
                return 0;
            sums[i] += value;
        }
        from += size, bytes -= size;
    }
    return count <= 0 && bytes == 0;
}
