/* Vector primitives of tiled.inc and flash.inc for AVX2 and AVX-512, each with or without VNNI. */
#ifdef __AVX512BW__
typedef __m512i Bytes;
#define MM(name) _mm512_##name

ALWAYS Bytes load_table(const uint8_t *table) { return _mm512_broadcast_i32x4(_mm_loadu_si128((const void *)table)); }
ALWAYS __m256i half_vector(const uint8_t *at) { return _mm256_loadu_si256((const void *)at); }
ALWAYS __m128i quarter_vector(const uint8_t *at) { return _mm_loadu_si128((const void *)at); }
ALWAYS Bytes times_sign(Bytes x, Bytes w) { return _mm512_mask_sub_epi8(x, _mm512_movepi8_mask(w), (Bytes){0}, x); }
#else
typedef __m256i Bytes;
#define MM(name) _mm256_##name

ALWAYS Bytes load_table(const uint8_t *table) { return _mm256_broadcastsi128_si256(_mm_loadu_si128((const void *)table)); }
ALWAYS __m128i half_vector(const uint8_t *at) { return _mm_loadu_si128((const void *)at); }
ALWAYS __m128i quarter_vector(const uint8_t *at) { return _mm_loadl_epi64((const void *)at); }
ALWAYS Bytes times_sign(Bytes x, Bytes w) { return _mm256_sign_epi8(x, w); }
#endif

typedef int32_t Ints __attribute__((vector_size(sizeof(Bytes))));
typedef float Floats __attribute__((vector_size(sizeof(Bytes))));

/* Weights are prefetched beyond the next page border, where the hardware stops. */
enum { IN_REGISTERS = 1, BATCH_MAX = 32, PREFETCH_BYTES = 6144 };

ALWAYS Floats load_halves(const uint8_t *at) { return (Floats)MM(cvtph_ps)(half_vector(at)); }
ALWAYS Ints load_int8(const uint8_t *at) { return (Ints)MM(cvtepi8_epi32)(quarter_vector(at)); }
ALWAYS Floats splat(float x) { return x - (Floats){0}; }
ALWAYS Floats multiply_add(Floats a, Floats b, Floats c) { return MM(fmadd_ps)(a, b, c); }
ALWAYS Floats larger(Floats a, Floats b) { return MM(max_ps)(a, b); }
ALWAYS Bytes look_up(Bytes table, Bytes codes) { return MM(shuffle_epi8)(table, codes); }

ALWAYS __m128i gather_4(const uint32_t *const *at)
{
    const __m128i two = _mm_insert_epi32(_mm_cvtsi32_si128((int)*at[0]), (int)*at[1], 1);
    return _mm_insert_epi32(_mm_insert_epi32(two, (int)*at[2], 2), (int)*at[3], 3);
}

/* One word for each lane. The gather instructions are slower on AMD, and on Intel with the fix for Downfall. */
ALWAYS Bytes gather(const uint32_t *const *at)
{
    const __m256i low = _mm256_set_m128i(gather_4(at + 4), gather_4(at));
#ifdef __AVX512BW__
    return _mm512_inserti64x4(_mm512_castsi256_si512(low), _mm256_set_m128i(gather_4(at + 12), gather_4(at + 8)), 1);
#else
    return low;
#endif
}

/* Integer sums begin with SUM_START, which `sum_to_floats` takes off again. */
enum { SUM_START = 0 };
ALWAYS Ints sum_start(void) { return (Ints){0}; }
ALWAYS Floats sum_to_floats(Ints sum) { return __builtin_convertvector(sum, Floats); }

/* Of one byte for each lane, `width` bits from bit `from` on; all eight are signed. */
ALWAYS Floats load_field(const uint8_t *at, int from, int width)
{
    return sum_to_floats(width == 8 ? load_int8(at) : load_int8(at) >> from & ((1 << width) - 1));
}

/* In each byte, move bit `from` to bit `to`. What is shifted in is undefined. */
ALWAYS Bytes shifted(Bytes x, int from, int to)
{
    return from > to ? MM(srli_epi16)(x, from - to) : from < to ? MM(slli_epi16)(x, to - from) : x;
}

/* In each byte, move `width` bits from bit `from` to bit `to` and clear the others. */
ALWAYS Bytes bit_field(Bytes x, int from, int width, int to)
{
    return shifted(x, from, to) & MM(set1_epi8)((char)(((1 << width) - 1) << to));
}

/* In each byte, take the bits of `mask` from `other`. They must be clear in x. */
ALWAYS Bytes with_bits(Bytes x, Bytes other, uint8_t mask) { return x | (other & MM(set1_epi8)((char)mask)); }

ALWAYS int32_t sum_16(const int8_t *q)
{
    const __m128i halves = _mm_sad_epu8(_mm_loadu_si128((const void *)q) ^ _mm_set1_epi8(-128), (__m128i){0});
    return (int32_t)(halves[0] + halves[1]) - 16 * 128;
}

ALWAYS int32_t sum_32(const int8_t *q)
{
    const __m256i parts = _mm256_sad_epu8(_mm256_loadu_si256((const void *)q) ^ _mm256_set1_epi8(-128), (__m256i){0});
    const __m128i halves = _mm256_castsi256_si128(parts) + _mm256_extracti128_si256(parts, 1);
    return _mm_cvtsi128_si32(halves + _mm_unpackhi_epi64(halves, halves)) - 32 * 128;
}

ALWAYS Bytes broadcast_quad(const int8_t *q)
{
    int32_t quad;
    memcpy(&quad, q, sizeof quad);
    return MM(set1_epi32)(quad);
}

/* dot_quads: sum + each row's products of `quads` times four values of `bits` bits with q. Signed values count
 * as SIGNED_ZERO more than they are. */
#ifdef DPBUSD
enum { SIGNED_ZERO = 128 };

ALWAYS Ints dot_quads(Ints sum, const Bytes *w, const int8_t *q, int quads, int bits)
{
    Bytes chains[2] = {(Bytes)sum}; /* two, to hide the instruction's latency */
#pragma GCC unroll 8
    for (int i = 0; i < quads; i++)
        chains[i % 2] = DPBUSD(chains[i % 2], w[i] ^ MM(set1_epi8)(bits == 8 ? -128 : 0), broadcast_quad(q + 4 * i));
    return (Ints)chains[0] + (Ints)chains[1];
}
#else
enum { SIGNED_ZERO = 0 };

ALWAYS Ints dot_quads(Ints sum, const Bytes *w, const int8_t *q, int quads, int bits)
{
    const int fit = bits == 8 ? 1 : 128 >> bits; /* pairs of products in 16 bits */
    Bytes partial = {0};
#pragma GCC unroll 8
    for (int i = 0; i < quads; i++) {
        const Bytes x = broadcast_quad(q + 4 * i);
        partial = MM(add_epi16)(partial, bits == 8 ? MM(maddubs_epi16)(MM(abs_epi8)(w[i]), times_sign(x, w[i]))
                                                   : MM(maddubs_epi16)(w[i], x));
        __asm__("" : "+v"(partial)); /* else GCC reorders the sum and runs out of registers */
        if ((i + 1) % fit == 0 || i + 1 == quads) {
            sum += (Ints)MM(madd_epi16)(partial, MM(set1_epi16)(1));
            partial = (Bytes){0};
        }
    }
    return sum;
}
#endif
