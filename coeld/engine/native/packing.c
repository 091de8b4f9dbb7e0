/* Sums on the wire, without loss: blocks of 128, each behind 16 bits that say how wide its numbers are.
 *
 * Up to 16 bits they lie in eight lanes, so that vectors pack them (Lemire and Boytsov, "Decoding billions of
 * integers per second through vectorization", 2015), with the sign in the lowest bit. Wider ones, and a last
 * block that is shorter, are int32, or float64. */
#include "step.h"
#include "tiles.h"

enum { BLOCK = 128, LANE_BITS = 16 };

typedef uint16_t Lanes __attribute__((vector_size(16), aligned(2), may_alias));
typedef int32_t Wide __attribute__((aligned(2), may_alias));
typedef double Widest __attribute__((aligned(2), may_alias));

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
        used |= (uint32_t)low[i] << 1 ^ (uint32_t)(low[i] >> 31);
    }
    return beyond >> 32 ? 64 : used >> LANE_BITS || count < BLOCK ? 32 : used ? (uint16_t)(32 - __builtin_clz(used)) : 0;
}

static void pack_lanes(const int32_t *low, int width, Lanes *to)
{
    uint16_t narrow[BLOCK];
    for (int i = 0; i < BLOCK; i++)
        narrow[i] = (uint16_t)((uint32_t)low[i] << 1 ^ (uint32_t)(low[i] >> 31));
    Lanes open = {0};
    for (int i = 0, at = 0; i < BLOCK / 8; i++) {
        const Lanes next = ((const Lanes *)narrow)[i];
        open |= next << at;
        if ((at += width) >= LANE_BITS) {
            *to++ = open;
            at -= LANE_BITS;
            open = at ? next >> (width - at) : (Lanes){0};
        }
    }
}

static void add_lanes(const Lanes *from, int width, double *sums)
{
    int16_t narrow[BLOCK];
    for (int i = 0; i < BLOCK / 8; i++) {
        const int word = i * width / LANE_BITS, at = i * width % LANE_BITS;
        Lanes next = from[word] >> at;
        if (at + width > LANE_BITS)
            next |= from[word + 1] << (LANE_BITS - at);
        next &= (uint16_t)((1 << width) - 1);
        ((Lanes *)narrow)[i] = next >> 1 ^ -(next & 1);
    }
    for (int i = 0; i < BLOCK; i++)
        sums[i] += narrow[i];
}

int64_t coeld_pack(const double *sums, int64_t count, char *to)
{
    char *at = to;
    for (; count > 0; sums += BLOCK, count -= BLOCK) {
        int32_t low[BLOCK];
        const int64_t n = fewer(count, BLOCK);
        const uint16_t width = width_of(sums, n, low);
        at = (char *)memcpy(at, &width, sizeof width) + sizeof width;
        if (width <= LANE_BITS)
            pack_lanes(low, width, (Lanes *)at);
        else
            memcpy(at, width == 32 ? (const void *)low : sums, (size_t)(n * width / 8));
        at += n * width / 8;
    }
    return at - to;
}

int coeld_unpack(const char *from, int64_t bytes, double *sums, int64_t count)
{
    for (uint16_t width; count > 0 && bytes >= 2; sums += BLOCK, count -= BLOCK) {
        memcpy(&width, from, sizeof width);
        const int64_t n = fewer(count, BLOCK), size = 2 + n * width / 8;
        if (size > bytes || !(width == 32 || width == 64 || (width <= LANE_BITS && n == BLOCK)))
            return 0;
        if (0 < width && width <= LANE_BITS)
            add_lanes((const Lanes *)(from + 2), width, sums);
        for (int64_t i = 0; width == 32 && i < n; i++)
            sums[i] += ((const Wide *)(from + 2))[i];
        for (int64_t i = 0; width == 64 && i < n; i++) {
            const double value = ((const Widest *)(from + 2))[i];
            if (!(fabs(value) < 0x1p63) || value != (double)(int64_t)value)
                return 0;
            sums[i] += value;
        }
        from += size, bytes -= size;
    }
    return count <= 0 && bytes == 0;
}
