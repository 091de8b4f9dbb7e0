/* Runs one rank's share of an operator for benchmarks/single/arm_layer.py.
 *
 *   KERNELS OPERATOR FORMAT... ROWS HIDDEN SIZES...
 *
 * Of each parallel loop only a sample of the tasks runs, so the results are meaningless. For each section between two
 * marks it prints the address of the task's function, or 0 outside of loops, and how many such sections it stands for. */
#include "arm_model.h"
#include "pool.h"
#include "recurrent.h"
#include "../allreduce/step.h"

enum { THREADS = 4, SECTIONS_MAX = 256, PAGES_MAX = 64, PARTS_MAX = 512, PAGE_HEADER = 4096 };
enum { SAMPLED_EXPERTS = 4, RATE_TASKS = 2 };

typedef void Work(void *, size_t);

static struct {
    Work *work;
    double times;
} sections[SECTIONS_MAX];
static int section_count;
static size_t unsampled; /* so many first tasks of a loop differ from the others */
static size_t experts_tasks = SIZE_MAX; /* a loop of at least so many tasks is over experts, which differ in their rows */

static void begin_section(Work *work, double times)
{
    sections[section_count].work = work, sections[section_count++].times = times;
    trace_mark();
}

static void run_sample(Work *work, void *data, size_t first, size_t count, size_t samples)
{
    if (count == 0)
        return;
    begin_section(work, (double)count / (double)samples);
    for (size_t i = 0; i < samples; i++)
        work(data, first + (2 * i + 1) * count / (2 * samples));
}

static void share_sample(const Team *team, Work *work, size_t count, void *data)
{
    const size_t first = count > unsampled ? unsampled : 0;
    run_sample(work, data, 0, first, 1);
    run_sample(work, data, first, count - first, count >= experts_tasks ? SAMPLED_EXPERTS : 1);
    begin_section(NULL, 1);
}

static void share_all(const Team *team, Work *work, size_t count, void *data)
{
    for (size_t i = 0; i < count; i++)
        work(data, i);
}

static Team team = {NULL, share_sample, THREADS};
static Part parts[PARTS_MAX];
static Page pages[PAGES_MAX];
static Segment segment = {pages, .live = pages, .keep = (uint8_t[PAGES_MAX]){0}};
static Pass pass = {.segments = &segment, .segment_count = 1, .page = {.blocks = PAGE_HEADER, .states = PAGE_HEADER}, .step = 0x1p-11f};
static Stream stream = {&pass};

/* In place of the thread pool. */
Team coeld_team(const Processor *with) { return team; }
int64_t coeld_now_ns(void) { return 0; }
void coeld_pause_workers(void) {}
void coeld_offer(IdleWork *work) {}

/* All pages and shards share their memory. */
static void make_pages(int64_t shard_bytes)
{
    static const int64_t offsets[SHARDS_MAX];
    char *memory = memset(pattern(PAGE_HEADER + shard_bytes, 0x3e), 0, PAGE_HEADER);
    for (int i = 0; i < PAGES_MAX; i++)
        pages[i] = (Page){memory, offsets};
}

static void begin_block(void)
{
    begin_section(NULL, 1);
    coeld_norm(&team, stream.x, stream.x, 1e-6f, stream.rows, stream.hidden, stream.y);
}

/* One KV head. */
static int attention(int64_t heads, int64_t dim, int64_t gated, int64_t bits, int64_t position)
{
    AttentionShape shape = {{0, 1, 1, parts->last}, .heads = heads, .kv_heads = 1, .dim = dim, .rope_half = dim / 2,
                            .gated = gated, .scale = 0.1f, .epsilon = 1e-6f, .q_norm = stream.x, .k_norm = stream.x};
#if __has_include("../kernels/flash_int8.inc") /* older sources are compared too */
    shape.balance = stream.x;
#endif
    pass.cosine = pass.sine = stream.x, pass.page.bits = bits, segment.position = position;
    make_pages(block_bytes(bits, dim));
    begin_block();
    return coeld_attention(&team, &shape, parts, &stream);
}

/* `width` and `inner` are those of a shard, and `heads` those of all ranks. */
static int delta_net(int64_t shards, int64_t width, int64_t inner, int64_t heads, int64_t dim, int64_t taps)
{
    const Recurrent mixer = {{0, shards, shards, parts->last}, width, inner, inner, taps, heads, dim,
                             .rates = {&parts->last, &parts->last}, stream.x, stream.x, stream.x, stream.x, 1e-6f};
    make_pages(4 * (taps * width + inner * dim));
    unsampled = RATE_TASKS;
    begin_block();
    return coeld_delta_net(&team, mixer, parts, &stream);
}

/* Only the first `asked` have rows, whose number rises evenly from `fewest` to `most`. */
static int experts(int64_t count, int64_t width, int64_t asked, int64_t fewest, int64_t most)
{
    const Gates gates = {count, calloc((size_t)(stream.rows * count), sizeof(float))};
    for (int64_t e = 0, row = 0; e < asked; e++)
        for (int64_t i = 0; i < fewest + (most - fewest + 1) * (2 * e + 1) / (2 * asked); i++)
            gates.routed[row++ % stream.rows * count + e] = 0.125f;
    experts_tasks = fewest < most ? (size_t)asked : SIZE_MAX;
    begin_block();
    return coeld_experts(&team, &(ExpertShape){count, width, .activation = {1}}, parts, &stream, &gates);
}

static int router(int64_t count, int64_t chosen)
{
    const Matrix matrix = {32, 16, pattern(2 * count * stream.hidden, 0x3e)};
    const Gates gates = {count, floats(stream.rows * count), floats(stream.rows)};
    team.share = share_all;
    begin_section(NULL, 1);
    return coeld_route(&team, &(Router){count, chosen, .renormalise = 1, .scale = 1, .matrix = &matrix}, &stream, &gates);
}

/* All tasks run, because their results decide what follows. */
static void share_traced(const Team *team, Work *work, size_t count, void *data)
{
    run_sample(work, data, 0, count, count);
    begin_section(NULL, 1);
}

/* Pack sums of so many bits, or add them. */
static int sums(int64_t bits, int adding)
{
    const int64_t count = stream.rows * stream.hidden;
    double *values = malloc((size_t)count * sizeof *values);
    char *packed = malloc((size_t)(9 * count));
    for (int64_t i = 0; i < count; i++)
        values[i] = (double)(i * 997 % (1 << (bits - 1)));
    team.share = adding ? share_all : share_traced;
    const int64_t bytes = adding ? coeld_pack(values, count, packed, 0) : 0;
    begin_section(NULL, 1);
    return adding ? coeld_unpack(packed, bytes, values, count) : coeld_pack(values, count, packed, 0) > 0;
}

static int run(const char *name, const int *n)
{
    if (strcmp(name, "attention") == 0)
        return attention(n[0], n[1], n[2], n[3], n[4]);
    if (strcmp(name, "delta-net") == 0)
        return delta_net(n[0], n[1], n[2], n[3], n[4], n[5]);
    if (strcmp(name, "experts") == 0)
        return experts(n[0], n[1], n[2], n[3], n[4]);
    return strcmp(name, "router") == 0 ? router(n[0], n[1]) : sums(n[0], n[1]);
}

int main(int argc, char **argv)
{
    int n[FORMAT_NUMBERS + 8] = {0};
    if (argc < FORMAT_NUMBERS + 6 || argc > FORMAT_NUMBERS + 11)
        return 2;
    for (int i = 3; i < argc; i++)
        n[i - 3] = atoi(argv[i]);
    for (const Processor *const *with = coeld_processors; *with != NULL; with++)
        team.with = strcmp((*with)->name, argv[1]) == 0 ? *with : team.with;
    segment.count = stream.rows = n[FORMAT_NUMBERS], stream.hidden = n[FORMAT_NUMBERS + 1];
    stream.x = stream.residual = floats(stream.rows * stream.hidden), stream.y = floats(stream.rows * stream.hidden);
    const TileFormat format = tile_format(n);
    const Matrix zeros = {8, RUN, calloc(64, 1 << 20), .format = &format};
    for (int i = 0; i < PARTS_MAX; i++)
        parts[i] = (Part){{zeros, zeros, zeros}, zeros};
    if (team.with == NULL || !run(argv[2], n + FORMAT_NUMBERS + 2))
        return 1;
    trace_mark();
    for (int i = 0; i < section_count; i++)
        printf("%ju %f\n", (uintmax_t)(uintptr_t)sections[i].work, sections[i].times);
}
