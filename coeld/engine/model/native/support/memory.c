/* How fast memory is read: plain sums, as nothing else could need less work per byte, of four places at
 * once, which processors read faster than one. */
#include <stddef.h>
#include <stdint.h>

uint64_t coeld_sum(const uint64_t *values, size_t count)
{
    const size_t quarter = count / 4 / 4 * 4;
    uint64_t sums[4][4] = {{0}}, all = 0;
    for (size_t i = 0; i < quarter; i += 4)
        for (int place = 0; place < 4; place++)
            for (int j = 0; j < 4; j++)
                sums[place][j] += values[(size_t)place * quarter + i + (size_t)j];
    for (int j = 0; j < 16; j++)
        all += sums[j / 4][j % 4];
    return all;
}
