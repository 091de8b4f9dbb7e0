/* A prompt's projection and its sum, divided for each number of threads. Prints the threads, the tasks of both, and
 * whether the results have the bits of one thread's. */
#include <stdio.h>

#include "tiles.h"

enum { ROWS = 20, K = 64, OUTPUTS_MAX = 4096 };

static size_t most_tasks;

static void in_turn(const Team *team, void (*work)(void *, size_t), size_t count, void *data)
{
    most_tasks = count > most_tasks ? count : most_tasks;
    while (count > 0)
        work(data, --count);
}

int main(int argc, char **argv)
{
    static float w[OUTPUTS_MAX * K], x[ROWS * K], y[2][2][ROWS * OUTPUTS_MAX];
    const int64_t n = atoi(argv[1]);
    const Matrix matrix = {32, 32, (const uint8_t *)w};
    for (int i = 0; i < OUTPUTS_MAX * K; i++)
        w[i] = (float)(rand() % 2001 - 1000) / 1000, x[i % (ROWS * K)] = (float)(rand() % 201 - 100) / 100;
    const Term term = {&matrix, {.k = K, .x = x}, ROWS};
    Pass pass = {.step = 1e-3f, .coarse = 1e-2f};
    for (int threads = 1; threads <= 12; threads++) {
        const Team team = {&coeld_plain, in_turn, .threads = threads};
        float(*to)[ROWS * OUTPUTS_MAX] = y[threads > 1];
        memset(y[1], 0, sizeof y[1]);
        most_tasks = 0, coeld_linear(&team, &matrix, n, K, x, ROWS, to[0]);
        printf("%d %zu ", threads, most_tasks / row_groups(ROWS));
        most_tasks = 0, coeld_add_terms(&team, &(Stream){&pass, NULL, NULL, to[1], ROWS, n, 1}, &term, 1, 0);
        printf("%zu %d\n", most_tasks, memcmp(y[0], to, sizeof y[0]) == 0);
    }
    return 0;
}
