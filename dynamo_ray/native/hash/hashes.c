/* The cryptographic hashes: BLAKE2b (RFC 7693), which also signs contexts, and MD5 (RFC 1321),
 * which only places keys. Unlike hashlib, they hash several short inputs at once. */
#include "hash/hashes.h"

/* ---- BLAKE2b */

enum { BLOCK = 128 };

static const uint64_t IV[8] = {
    0x6A09E667F3BCC908u, 0xBB67AE8584CAA73Bu, 0x3C6EF372FE94F82Bu, 0xA54FF53A5F1D36F1u,
    0x510E527FADE682D1u, 0x9B05688C2B3E6C1Fu, 0x1F83D9ABFB41BD6Bu, 0x5BE0CD19137E2179u,
};

static const uint8_t SIGMA[10][16] = {
    {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15},
    {14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3},
    {11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4},
    {7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8},
    {9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13},
    {2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9},
    {12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11},
    {13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10},
    {6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5},
    {10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0},
};

static inline uint64_t rotr64(uint64_t word, int bits) {
    return word >> bits | word << (64 - bits);
}

static inline void mix(uint64_t *a, uint64_t *b, uint64_t *c, uint64_t *d, uint64_t x, uint64_t y) {
    *a += *b + x;
    *d = rotr64(*d ^ *a, 32);
    *c += *d;
    *b = rotr64(*b ^ *c, 24);
    *a += *b + y;
    *d = rotr64(*d ^ *a, 16);
    *c += *d;
    *b = rotr64(*b ^ *c, 63);
}

static void compress(uint64_t state[8], const uint8_t block[BLOCK], uint64_t hashed, int is_last) {
    uint64_t m[16], v[16];
    for (int i = 0; i < 16; i++)
        m[i] = (uint64_t)read_le32(block + 8 * i + 4) << 32 | read_le32(block + 8 * i);
    for (int i = 0; i < 8; i++) {
        v[i] = state[i];
        v[i + 8] = IV[i];
    }
    v[12] ^= hashed;
    if (is_last) v[14] = ~v[14];
    /* The rounds are unrolled so that each word index is a compile-time constant. */
    /* clang-format off */
#define TWELVE_ROUNDS(F) ROUND(F, 0); ROUND(F, 1); ROUND(F, 2); ROUND(F, 3); ROUND(F, 4); \
    ROUND(F, 5); ROUND(F, 6); ROUND(F, 7); ROUND(F, 8); ROUND(F, 9); ROUND(F, 10); ROUND(F, 11)
/* clang-format on */
#define WORD(round, i) m[SIGMA[(round) % 10][i]]
#define ROUND(mix, r)                                            \
    mix(&v[0], &v[4], &v[8], &v[12], WORD(r, 0), WORD(r, 1));    \
    mix(&v[1], &v[5], &v[9], &v[13], WORD(r, 2), WORD(r, 3));    \
    mix(&v[2], &v[6], &v[10], &v[14], WORD(r, 4), WORD(r, 5));   \
    mix(&v[3], &v[7], &v[11], &v[15], WORD(r, 6), WORD(r, 7));   \
    mix(&v[0], &v[5], &v[10], &v[15], WORD(r, 8), WORD(r, 9));   \
    mix(&v[1], &v[6], &v[11], &v[12], WORD(r, 10), WORD(r, 11)); \
    mix(&v[2], &v[7], &v[8], &v[13], WORD(r, 12), WORD(r, 13));  \
    mix(&v[3], &v[4], &v[9], &v[14], WORD(r, 14), WORD(r, 15))
    TWELVE_ROUNDS(mix);
    for (int i = 0; i < 8; i++) state[i] ^= v[i] ^ v[i + 8];
}

void mac_init(MacKey *mac, const uint8_t *key, size_t size) {
    uint8_t block[BLOCK] = {0};
    memcpy(mac->state, IV, sizeof mac->state);
    mac->state[0] ^= 0x01010000u ^ size << 8 ^ 16;
    memcpy(block, key, size);
    compress(mac->state, block, BLOCK, 0);
}

/* Set the initial state of a hash. Returns the number of bytes that it already covers. */
static uint64_t begin_hash(uint64_t state[8], const MacKey *mac) {
    memcpy(state, mac != NULL ? mac->state : IV, sizeof IV);
    if (mac == NULL) state[0] ^= 0x01010000u ^ 16; /* no key, 16 bytes of digest */
    return mac != NULL ? BLOCK : 0;
}

void blake2b_16(uint8_t out[16], const MacKey *mac, const Slice *pieces, int count) {
    uint64_t state[8], hashed = begin_hash(state, mac);
    uint8_t block[BLOCK];
    size_t filled = 0;
    /* A block is compressed only once more input follows, because the last one is special. */
    for (int i = 0; i < count; i++)
        for (Slice rest = pieces[i]; rest.size;) {
            if (filled == BLOCK) {
                compress(state, block, hashed += BLOCK, 0);
                filled = 0;
            }
            for (; filled == 0 && rest.size > BLOCK; rest.ptr += BLOCK, rest.size -= BLOCK)
                compress(state, rest.ptr, hashed += BLOCK, 0);
            size_t n = rest.size < BLOCK - filled ? rest.size : BLOCK - filled;
            memcpy(block + filled, rest.ptr, n);
            filled += n;
            rest = (Slice){rest.ptr + n, rest.size - n};
        }
    memset(block + filled, 0, BLOCK - filled);
    compress(state, block, hashed + filled, 1);
    for (int i = 0; i < 16; i++) out[i] = (uint8_t)(state[i / 8] >> 8 * (i % 8));
}

#if defined(__x86_64__)
#include <immintrin.h>
#define TARGET_X4 __attribute__((target("avx2")))

/* One 64-bit word from each of four messages. x86 is little-endian, like BLAKE2b. */
typedef __m256i U64x4;

TARGET_X4 static inline void mix_x4(U64x4 *a, U64x4 *b, U64x4 *c, U64x4 *d, U64x4 x, U64x4 y) {
    const U64x4 by_24 = _mm256_set_epi64x(0x0A09080F0E0D0C0B, 0x0201000706050403,
                                          0x0A09080F0E0D0C0B, 0x0201000706050403);
    const U64x4 by_16 = _mm256_set_epi64x(0x09080F0E0D0C0B0A, 0x0100070605040302,
                                          0x09080F0E0D0C0B0A, 0x0100070605040302);
    *a = _mm256_add_epi64(_mm256_add_epi64(*a, *b), x);
    *d = _mm256_shuffle_epi32(_mm256_xor_si256(*d, *a), 0xB1);
    *c = _mm256_add_epi64(*c, *d);
    *b = _mm256_shuffle_epi8(_mm256_xor_si256(*b, *c), by_24);
    *a = _mm256_add_epi64(_mm256_add_epi64(*a, *b), y);
    *d = _mm256_shuffle_epi8(_mm256_xor_si256(*d, *a), by_16);
    *c = _mm256_add_epi64(*c, *d);
    *b = _mm256_xor_si256(*b, *c);
    *b = _mm256_or_si256(_mm256_srli_epi64(*b, 63), _mm256_add_epi64(*b, *b));
}

/* Hash the final block of four messages. `state` already covers the first `hashed` bytes. */
TARGET_X4 static void finish_x4(uint8_t out[HASH_LANES][16], const uint64_t state[8],
                                uint64_t hashed, const uint8_t blocks[HASH_LANES][BLOCK],
                                const size_t size[HASH_LANES]) {
    uint64_t words[16][HASH_LANES], digests[2][HASH_LANES];
    U64x4 m[16], v[16];
    for (int lane = 0; lane < HASH_LANES; lane++)
        for (int i = 0; i < 16; i++) memcpy(&words[i][lane], blocks[lane] + 8 * i, 8);
    memcpy(m, words, sizeof m);
    for (int i = 0; i < 8; i++) {
        v[i] = _mm256_set1_epi64x((long long)state[i]);
        v[i + 8] = _mm256_set1_epi64x((long long)IV[i]);
    }
    for (int lane = 0; lane < HASH_LANES; lane++) digests[0][lane] = IV[4] ^ (hashed + size[lane]);
    memcpy(&v[12], digests[0], sizeof v[12]);
    v[14] = _mm256_set1_epi64x((long long)~IV[6]);
    TWELVE_ROUNDS(mix_x4);
    for (int i = 0; i < 2; i++) {
        U64x4 digest = _mm256_xor_si256(_mm256_set1_epi64x((long long)state[i]),
                                        _mm256_xor_si256(v[i], v[i + 8]));
        memcpy(digests[i], &digest, sizeof digest);
    }
    for (int lane = 0; lane < HASH_LANES; lane++)
        for (int i = 0; i < 2; i++) memcpy(out[lane] + 8 * i, &digests[i][lane], 8);
}

/* Copy a message into a zero-padded block. Returns its size, or 0 if it does not fit. */
static size_t fill_block(uint8_t block[BLOCK], const Message *message) {
    size_t size = 0;
    for (const Slice *piece = message->pieces; piece < message->pieces + MAX_PIECES; piece++) {
        if (piece->size > BLOCK - size) return 0;
        if (piece->size) memcpy(block + size, piece->ptr, piece->size);
        size += piece->size;
    }
    memset(block + size, 0, BLOCK - size);
    return size;
}

/* Hash four messages with SIMD. Returns false unless the CPU can, and each fits into one block. */
static bool hash_x4(uint8_t out[HASH_LANES][16], const MacKey *mac, const Message *messages) {
    uint8_t blocks[HASH_LANES][BLOCK];
    size_t sizes[HASH_LANES];
    uint64_t state[8], hashed = begin_hash(state, mac);
    if (!__builtin_cpu_supports("avx2")) return false;
    for (int lane = 0; lane < HASH_LANES; lane++)
        if ((sizes[lane] = fill_block(blocks[lane], &messages[lane])) == 0) return false;
    finish_x4(out, state, hashed, (const uint8_t (*)[BLOCK])blocks, sizes);
    return true;
}
#endif

void blake2b_16_each(uint8_t out[HASH_LANES][16], const MacKey *mac, const Message *messages,
                     size_t count) {
    CHECK(count <= HASH_LANES);
#if defined(__x86_64__)
    if (count == HASH_LANES && hash_x4(out, mac, messages)) return;
#endif
    for (size_t i = 0; i < count; i++) blake2b_16(out[i], mac, messages[i].pieces, MAX_PIECES);
}

/* ---- MD5 */

static const uint32_t SINES[64] = {
    0xD76AA478u, 0xE8C7B756u, 0x242070DBu, 0xC1BDCEEEu, 0xF57C0FAFu, 0x4787C62Au, 0xA8304613u,
    0xFD469501u, 0x698098D8u, 0x8B44F7AFu, 0xFFFF5BB1u, 0x895CD7BEu, 0x6B901122u, 0xFD987193u,
    0xA679438Eu, 0x49B40821u, 0xF61E2562u, 0xC040B340u, 0x265E5A51u, 0xE9B6C7AAu, 0xD62F105Du,
    0x02441453u, 0xD8A1E681u, 0xE7D3FBC8u, 0x21E1CDE6u, 0xC33707D6u, 0xF4D50D87u, 0x455A14EDu,
    0xA9E3E905u, 0xFCEFA3F8u, 0x676F02D9u, 0x8D2A4C8Au, 0xFFFA3942u, 0x8771F681u, 0x6D9D6122u,
    0xFDE5380Cu, 0xA4BEEA44u, 0x4BDECFA9u, 0xF6BB4B60u, 0xBEBFBC70u, 0x289B7EC6u, 0xEAA127FAu,
    0xD4EF3085u, 0x04881D05u, 0xD9D4D039u, 0xE6DB99E5u, 0x1FA27CF8u, 0xC4AC5665u, 0xF4292244u,
    0x432AFF97u, 0xAB9423A7u, 0xFC93A039u, 0x655B59C3u, 0x8F0CCC92u, 0xFFEFF47Du, 0x85845DD1u,
    0x6FA87E4Fu, 0xFE2CE6E0u, 0xA3014314u, 0x4E0811A1u, 0xF7537E82u, 0xBD3AF235u, 0x2AD7D2BBu,
    0xEB86D391u,
};
static const uint8_t SHIFTS[4][4] = {
    {7, 12, 17, 22}, {5, 9, 14, 20}, {4, 11, 16, 23}, {6, 10, 15, 21}};

#define ROTL32(words, bits) ((words) << (bits) | (words) >> (32 - (bits)))
/* The steps are unrolled so that word indexes and rotations are compile-time constants. */
#define STEP(i, mixed, word)                     \
    f = (mixed) + a + SINES[i] + m[(word) % 16]; \
    a = d;                                       \
    d = c;                                       \
    c = b;                                       \
    b += ROTL32(f, SHIFTS[(i) / 16][(i) % 4])
#define STEP4(i, mixed, word, by)            \
    STEP(i, mixed, word);                    \
    STEP((i) + 1, mixed, (word) + (by));     \
    STEP((i) + 2, mixed, (word) + 2 * (by)); \
    STEP((i) + 3, mixed, (word) + 3 * (by))
#define STEP16(i, mixed, word, by)                \
    STEP4(i, mixed, word, by);                    \
    STEP4((i) + 4, mixed, (word) + 4 * (by), by); \
    STEP4((i) + 8, mixed, (word) + 8 * (by), by); \
    STEP4((i) + 12, mixed, (word) + 12 * (by), by)
#define ALL_STEPS()                      \
    STEP16(0, d ^ (b & (c ^ d)), 0, 1);  \
    STEP16(16, c ^ (d & (b ^ c)), 1, 5); \
    STEP16(32, b ^ c ^ d, 5, 3);         \
    STEP16(48, c ^ (b | ~d), 0, 7)

static void md5_block(uint32_t state[4], const uint8_t *block) {
    uint32_t m[16], a = state[0], b = state[1], c = state[2], d = state[3], f;
    for (int i = 0; i < 16; i++) m[i] = read_le32(block + 4 * i);
    ALL_STEPS();
    state[0] += a;
    state[1] += b;
    state[2] += c;
    state[3] += d;
}

void md5_16(uint8_t out[16], const uint8_t *pos, size_t size) {
    enum { MD5_BLOCK = 64, LENGTH_BYTES = 8 };
    uint32_t state[4] = {0x67452301u, 0xEFCDAB89u, 0x98BADCFEu, 0x10325476u};
    uint8_t last[2 * MD5_BLOCK] = {0};
    uint64_t bits = (uint64_t)size * 8;
    for (; size >= MD5_BLOCK; pos += MD5_BLOCK, size -= MD5_BLOCK) md5_block(state, pos);
    if (size) memcpy(last, pos, size);
    last[size] = 0x80;
    size_t end = size + 1 + LENGTH_BYTES <= MD5_BLOCK ? MD5_BLOCK : 2 * MD5_BLOCK;
    for (int i = 0; i < LENGTH_BYTES; i++) last[end - LENGTH_BYTES + i] = (uint8_t)(bits >> 8 * i);
    for (size_t i = 0; i < end; i += MD5_BLOCK) md5_block(state, last + i);
    for (int i = 0; i < 16; i++) out[i] = (uint8_t)(state[i / 4] >> 8 * (i % 4));
}

#if defined(__x86_64__)
/* One 32-bit word from each of eight messages. x86 is little-endian, like MD5. */
typedef uint32_t U32x8 __attribute__((vector_size(4 * MD5_LANES)));

#define TARGET_X8 __attribute__((target("avx2")))

TARGET_X8 static void md5_x8(uint8_t out[MD5_LANES][16], const uint8_t blocks[MD5_LANES][64]) {
    const U32x8 start[4] = {(U32x8){0} + 0x67452301u, (U32x8){0} + 0xEFCDAB89u,
                            (U32x8){0} + 0x98BADCFEu, (U32x8){0} + 0x10325476u};
    U32x8 m[16], a = start[0], b = start[1], c = start[2], d = start[3], f;
    uint32_t words[16][MD5_LANES], digests[4][MD5_LANES];
    for (int lane = 0; lane < MD5_LANES; lane++)
        for (int i = 0; i < 16; i++) words[i][lane] = read_le32(blocks[lane] + 4 * i);
    memcpy(m, words, sizeof m);
    ALL_STEPS();
    const U32x8 state[4] = {start[0] + a, start[1] + b, start[2] + c, start[3] + d};
    memcpy(digests, state, sizeof digests);
    for (int lane = 0; lane < MD5_LANES; lane++)
        for (int i = 0; i < 4; i++) memcpy(out[lane] + 4 * i, &digests[i][lane], 4);
}

void md5_16_x8(uint8_t out[MD5_LANES][16], const uint8_t *const pos[MD5_LANES],
               const size_t size[MD5_LANES]) {
    uint8_t blocks[MD5_LANES][64] = {{0}};
    if (!__builtin_cpu_supports("avx2")) {
        for (int lane = 0; lane < MD5_LANES; lane++) md5_16(out[lane], pos[lane], size[lane]);
        return;
    }
    for (int lane = 0; lane < MD5_LANES; lane++) {
        uint8_t *block = blocks[lane];
        if (size[lane]) memcpy(block, pos[lane], size[lane]);
        block[size[lane]] = 0x80;
        block[56] = (uint8_t)(size[lane] << 3);
        block[57] = (uint8_t)(size[lane] >> 5);
    }
    md5_x8(out, blocks);
}
#else
void md5_16_x8(uint8_t out[MD5_LANES][16], const uint8_t *const pos[MD5_LANES],
               const size_t size[MD5_LANES]) {
    for (int lane = 0; lane < MD5_LANES; lane++) md5_16(out[lane], pos[lane], size[lane]);
}
#endif

void partitions_of(uint32_t *out, const Slice *keys, size_t count, uint64_t partitions) {
    uint8_t digests[MD5_LANES][16];
    const uint8_t *pos[MD5_LANES];
    size_t size[MD5_LANES];
    bool all_short = count == MD5_LANES;
    for (size_t i = 0; all_short && i < MD5_LANES; i++) {
        pos[i] = keys[i].ptr;
        size[i] = keys[i].size;
        all_short = size[i] <= MD5_SHORT;
    }
    if (all_short) md5_16_x8(digests, pos, size);
    for (size_t i = 0; i < count; i++) {
        if (!all_short) md5_16(digests[i], keys[i].ptr, keys[i].size);
        uint64_t carry = 0;
        for (int at = 12; at >= 0; at -= 4)
            carry = (read_u32(digests[i] + at) * partitions + carry) >> 32;
        out[i] = (uint32_t)carry;
    }
}
