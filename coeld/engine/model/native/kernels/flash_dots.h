/* What flash_int8.inc needs of each instruction set. All sums are exact, so each may arrange them in its own way.
 *
 * add_16_depths      adds 16 depths of a product to a tile of sums. `a` has `rows` rows of queries (int8) or, with `values`,
 *                    of probabilities (uint8). `b` has keys (int8) or values (uint8) as (depth / 4, n, 4).
 * KEY_EXCESS,        it takes keys and values for so much more than they are. Sums begin at minus that times the sum of the
 * VALUE_EXCESS       row of `a`.
 * store_low_bytes    stores the lowest byte of each lane of four vectors.
 * pair_sums          adds each even lane of two vectors to the next one. The sums come in any order. */
enum { DOT_ROWS = 4, DOT_VECTORS = WIDTH == 8 ? 2 : 4 };

typedef Ints DotTile[DOT_ROWS][DOT_VECTORS];

#define UNROLLED _Pragma("GCC unroll 16")

#if defined(PLAIN_C)
enum { KEY_EXCESS = 0, VALUE_EXCESS = VALUE_ZERO };

ALWAYS void add_16_depths(DotTile sums, const uint8_t *a, int64_t a_stride, const uint8_t *b, int64_t n, int rows, int vectors,
                          int values)
{
    for (int i = 0; i < vectors * WIDTH; i++) {
        uint8_t column[16];
        for (int quad = 0; quad < 4; quad++)
            memcpy(column + 4 * quad, b + 4 * (quad * n + i), 4);
        for (int r = 0; r < rows; r++) {
            int32_t sum = 0;
#pragma GCC unroll 1 /* so that it is vectorized */
            for (int k = 0; k < 16; k++)
                sum += values ? a[r * a_stride + k] * column[k] : (int8_t)a[r * a_stride + k] * (int8_t)column[k];
            sums[r][i / WIDTH][i % WIDTH] += sum;
        }
    }
}

ALWAYS void store_low_bytes(const Ints *x, uint8_t *to)
{
    for (int i = 0; i < 4 * WIDTH; i++)
        to[i] = (uint8_t)x[i / WIDTH][i % WIDTH];
}

ALWAYS Floats pair_sums(Floats a, Floats b) { return (Floats){a[0] + a[1], a[2] + a[3], b[0] + b[1], b[2] + b[3]}; }

#elif defined(__aarch64__)
enum { KEY_EXCESS = 0, VALUE_EXCESS = VALUE_ZERO };

#ifdef __ARM_FEATURE_DOTPROD
/* With the intrinsics, GCC reorders these and copies registers. */
#define DOT_LANE(op, sum, w, x, lane) __asm__ volatile(op " %0.4s, %1.16b, %2.4b[" #lane "]" : "+w"(sum) : "w"(w), "w"(x))

ALWAYS void add_16_depths(DotTile sums, const uint8_t *a, int64_t a_stride, const uint8_t *b, int64_t n, int rows, int vectors,
                          int values)
{
    Bytes x[DOT_ROWS];
    UNROLLED for (int r = 0; r < rows; r++)
        x[r] = vld1q_u8(a + r * a_stride);
#define QUAD(quad)                                                \
    UNROLLED for (int v = 0; v < vectors; v++) {                  \
        const Bytes w = vld1q_u8(b + 4 * (quad * n + v * WIDTH)); \
        UNROLLED for (int r = 0; r < rows; r++)                   \
            if (values)                                           \
                DOT_LANE("udot", sums[r][v], w, x[r], quad);      \
            else                                                  \
                DOT_LANE("sdot", sums[r][v], w, x[r], quad);      \
    }
    QUAD(0) QUAD(1) QUAD(2) QUAD(3)
#undef QUAD
}
#else
/* Eight columns, whose even and odd depths are in separate vectors. The products of two adjacent depths fit in 16 bits. */
#define DOT_PAIRS(sign, sums, w, even, odd)                                                       \
    __asm__ volatile(sign "mull %2.8h, %4.8b, %6.8b\n" sign "mull2 %3.8h, %4.16b, %6.16b\n"       \
                     sign "mlal %2.8h, %5.8b, %7.8b\n" sign "mlal2 %3.8h, %5.16b, %7.16b\n"       \
                     sign "adalp %0.4s, %2.8h\n" sign "adalp %1.4s, %3.8h"                        \
                     : "+w"((sums)[0]), "+w"((sums)[1]), "=&w"((Bytes){0}), "=&w"((Bytes){0})     \
                     : "w"(w.val[0]), "w"(w.val[1]), "w"(even), "w"(odd))

ALWAYS void add_16_depths(DotTile sums, const uint8_t *a, int64_t a_stride, const uint8_t *b, int64_t n, int rows, int vectors,
                          int values)
{
#pragma GCC unroll 1
    for (int quad = 0; quad < 4; quad++, a += 4, b += 4 * n) {
        const uint8x16x2_t w[2] = {vld2q_u8(b), vld2q_u8(b + 32)};
        UNROLLED for (int r = 0; r < rows; r++) {
            uint32_t four;
            memcpy(&four, a + r * a_stride, sizeof four);
            const Bytes x = (Bytes)vdupq_n_u32(four), even = vuzp1q_u8(x, x), odd = vuzp2q_u8(x, x);
            UNROLLED for (int v = 0; v < vectors; v += 2)
                if (values)
                    DOT_PAIRS("u", sums[r] + v, w[v / 2], even, odd);
                else
                    DOT_PAIRS("s", sums[r] + v, w[v / 2], even, odd);
        }
    }
}
#endif

ALWAYS void store_low_bytes(const Ints *x, uint8_t *to)
{
    vst1q_u8(to, vuzp1q_u8(vuzp1q_u8((Bytes)x[0], (Bytes)x[1]), vuzp1q_u8((Bytes)x[2], (Bytes)x[3])));
}

ALWAYS Floats pair_sums(Floats a, Floats b) { return vpaddq_f32(a, b); }

#else /* x86 multiplies unsigned bytes by signed ones */
typedef Bytes AnyBytes __attribute__((aligned(1), may_alias));

#ifdef DPBUSD
enum { KEY_EXCESS = 128, VALUE_EXCESS = 0 };

ALWAYS Ints add_quads(Ints sum, Bytes u, Bytes s) { return (Ints)DPBUSD((Bytes)sum, u, s); }
#else
enum { KEY_EXCESS = 0, VALUE_EXCESS = 0 };

/* The sum of two adjacent products must fit in 16 bits. With a plain addition, GCC reorders sums and copies registers. */
ALWAYS Ints add_quads(Ints sum, Bytes u, Bytes s)
{
    __asm__ volatile("vpaddd %1, %0, %0" : "+v"(sum) : "v"(MM(madd_epi16)(MM(maddubs_epi16)(u, s), MM(set1_epi16)(1))));
    return sum;
}
#endif

ALWAYS void add_16_depths(DotTile sums, const uint8_t *a, int64_t a_stride, const uint8_t *b, int64_t n, int rows, int vectors,
                          int values)
{
    UNROLLED for (int quad = 0; quad < 4; quad++) {
        Bytes w[DOT_VECTORS];
        UNROLLED for (int v = 0; v < vectors; v++)
            w[v] = *(const AnyBytes *)(b + 4 * (quad * n + v * WIDTH)) ^ MM(set1_epi8)(values || KEY_EXCESS > 0 ? -128 : 0);
        UNROLLED for (int r = 0; r < rows; r++) {
            const Bytes x = broadcast_quad((const int8_t *)a + r * a_stride + 4 * quad);
            UNROLLED for (int v = 0; v < vectors; v++)
                sums[r][v] = values           ? add_quads(sums[r][v], x, w[v])
                             : KEY_EXCESS > 0 ? add_quads(sums[r][v], w[v], x)
                                              : add_quads(sums[r][v], MM(abs_epi8)(w[v]), times_sign(x, w[v]));
        }
    }
}

ALWAYS void store_low_bytes(const Ints *x, uint8_t *to)
{
    const Bytes low = MM(packus_epi32)((Bytes)(x[0] & 255), (Bytes)(x[1] & 255));
    const Bytes high = MM(packus_epi32)((Bytes)(x[2] & 255), (Bytes)(x[3] & 255));
    const Ints lanes = lane_numbers(), order = lanes % (WIDTH / 4) * 4 + lanes / (WIDTH / 4); /* packing stays within 128 bits */
    *(AnyBytes *)to = (Bytes)__builtin_shuffle((Ints)MM(packus_epi16)(low, high), order);
}

ALWAYS Floats pair_sums(Floats a, Floats b) { return MM(shuffle_ps)(a, b, 0x88) + MM(shuffle_ps)(a, b, 0xdd); }
#endif
