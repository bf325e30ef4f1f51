/* CRC-32, by the CPU's instructions or "slicing by 8". Python gets it if it beats zlib's. */
#include "hash/hashes.h"
#include "functions.h"

enum { CHUNK = 16, MIN_FOLD = 64 };
static uint32_t table[8][256];

static bool can_fold(void), can_fold_wide(void), use_wide;

void crc32_init(void) {
    has_fast_crc32 = can_fold();
    use_wide = has_fast_crc32 && can_fold_wide();
    for (uint32_t i = 0; i < 256; i++) {
        uint32_t crc = i;
        for (int bit = 0; bit < 8; bit++) crc = crc >> 1 ^ (crc & 1 ? 0xEDB88320u : 0);
        table[0][i] = crc;
    }
    for (uint32_t i = 0; i < 256; i++)
        for (int t = 1; t < 8; t++)
            table[t][i] = table[t - 1][i] >> 8 ^ table[0][table[t - 1][i] & 0xFF];
}

#if defined(__x86_64__)
/* Computes the CRC 16 bytes at a time by carry-less multiplication ("folding"), as described in
 * "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ Instruction", Intel 2009. */
#include <immintrin.h>

#define TARGET_CLMUL __attribute__((target("pclmul,sse4.1")))

TARGET_CLMUL static inline __m128i fold_step(__m128i before, __m128i keys, __m128i next) {
    __m128i low = _mm_clmulepi64_si128(before, keys, 0x00);
    __m128i high = _mm_clmulepi64_si128(before, keys, 0x11);
    return _mm_xor_si128(_mm_xor_si128(low, high), next);
}

/* Fold `size` more bytes (a multiple of CHUNK) into the accumulator `acc`, and reduce it to the
 * CRC. The result still needs its final bit inversion. */
TARGET_CLMUL static uint32_t fold_rest(__m128i acc, const uint8_t *pos, size_t size) {
    const __m128i by_one = _mm_set_epi64x(0x00CCAA009E, 0x01751997D0);
    const __m128i to_64 = _mm_set_epi64x(0, 0x0163CD6124);
    const __m128i to_32 = _mm_set_epi64x(0x01F7011641, 0x01DB710641);
    const __m128i low_words = _mm_setr_epi32(~0, 0, ~0, 0);
    for (; size; pos += CHUNK, size -= CHUNK)
        acc = fold_step(acc, by_one, _mm_loadu_si128((const __m128i *)pos));
    acc = _mm_xor_si128(_mm_srli_si128(acc, 8), _mm_clmulepi64_si128(acc, by_one, 0x10));
    __m128i rest = _mm_clmulepi64_si128(_mm_and_si128(acc, low_words), to_64, 0x00);
    acc = _mm_xor_si128(rest, _mm_srli_si128(acc, 4));
    rest = _mm_clmulepi64_si128(_mm_and_si128(acc, low_words), to_32, 0x10);
    rest = _mm_clmulepi64_si128(_mm_and_si128(rest, low_words), to_32, 0x00);
    return (uint32_t)_mm_extract_epi32(_mm_xor_si128(acc, rest), 1);
}

/* Update `crc` with `size` bytes, which must be at least MIN_FOLD and a multiple of CHUNK. The
 * caller inverts the bits of the CRC before and after the call. */
TARGET_CLMUL static uint32_t fold(uint32_t crc, const uint8_t *pos, size_t size) {
    const __m128i by_four = _mm_set_epi64x(0x01C6E41596, 0x0154442BD4);
    const __m128i by_one = _mm_set_epi64x(0x00CCAA009E, 0x01751997D0);
    __m128i lanes[4];
    for (int i = 0; i < 4; i++) lanes[i] = _mm_loadu_si128((const __m128i *)(pos + CHUNK * i));
    lanes[0] = _mm_xor_si128(lanes[0], _mm_cvtsi32_si128((int)crc));
    for (pos += MIN_FOLD, size -= MIN_FOLD; size >= MIN_FOLD; pos += MIN_FOLD, size -= MIN_FOLD)
        for (int i = 0; i < 4; i++)
            lanes[i] =
                fold_step(lanes[i], by_four, _mm_loadu_si128((const __m128i *)(pos + CHUNK * i)));
    __m128i acc = lanes[0];
    for (int i = 1; i < 4; i++) acc = fold_step(acc, by_one, lanes[i]);
    return fold_rest(acc, pos, size);
}

static bool can_fold(void) {
    return __builtin_cpu_supports("pclmul") && __builtin_cpu_supports("sse4.1");
}
#elif defined(__AARCH64EL__) && (defined(__linux__) || defined(__ARM_FEATURE_CRC32))
/* Arm has an instruction for this polynomial. It is written as assembly, because GCC and Clang
 * differ in how a single function enables the intrinsic. */
static uint32_t fold(uint32_t crc, const uint8_t *pos, size_t size) {
    for (uint64_t word; size; pos += sizeof word, size -= sizeof word) {
        memcpy(&word, pos, sizeof word);
        __asm__ volatile(".arch_extension crc\n\tcrc32x %w0, %w0, %x1" : "+r"(crc) : "r"(word));
    }
    return crc;
}

#ifdef __ARM_FEATURE_CRC32
static bool can_fold(void) { return true; }
#else
#include <sys/auxv.h>
static bool can_fold(void) { return getauxval(AT_HWCAP) & HWCAP_CRC32; }
#endif
#else
static uint32_t fold(uint32_t crc, const uint8_t *Py_UNUSED(pos), size_t Py_UNUSED(size)) {
    return crc;
}
static bool can_fold(void) { return false; }
#endif

#if defined(__x86_64__) && (defined(__clang__) || __GNUC__ >= 8) /* for vpclmulqdq */
/* Folds 32 bytes at a time on CPUs with VPCLMULQDQ. The input needs at least MIN_WIDE bytes. */
enum { WIDE = 2 * CHUNK, MIN_WIDE = 4 * WIDE };
#define TARGET_VPCLMUL __attribute__((target("avx2,pclmul,vpclmulqdq")))

TARGET_VPCLMUL static uint32_t fold_wide(uint32_t crc, const uint8_t *pos, size_t size) {
    const __m256i by_eight =
        _mm256_set_epi64x(0x014A7FE880, 0x01E88EF372, 0x014A7FE880, 0x01E88EF372);
    const __m128i by_one = _mm_set_epi64x(0x00CCAA009E, 0x01751997D0);
    __m256i lanes[4];
    for (int i = 0; i < 4; i++) lanes[i] = _mm256_loadu_si256((const __m256i *)(pos + WIDE * i));
    lanes[0] = _mm256_xor_si256(
        lanes[0], _mm256_inserti128_si256(_mm256_setzero_si256(), _mm_cvtsi32_si128((int)crc), 0));
    for (pos += MIN_WIDE, size -= MIN_WIDE; size >= MIN_WIDE; pos += MIN_WIDE, size -= MIN_WIDE)
        for (int i = 0; i < 4; i++) {
            __m256i next = _mm256_loadu_si256((const __m256i *)(pos + WIDE * i));
            __m256i low = _mm256_clmulepi64_epi128(lanes[i], by_eight, 0x00);
            __m256i high = _mm256_clmulepi64_epi128(lanes[i], by_eight, 0x11);
            lanes[i] = _mm256_xor_si256(_mm256_xor_si256(low, high), next);
        }
    __m128i acc = _mm256_castsi256_si128(lanes[0]);
    acc = fold_step(acc, by_one, _mm256_extracti128_si256(lanes[0], 1));
    for (int i = 1; i < 4; i++) {
        acc = fold_step(acc, by_one, _mm256_castsi256_si128(lanes[i]));
        acc = fold_step(acc, by_one, _mm256_extracti128_si256(lanes[i], 1));
    }
    return fold_rest(acc, pos, size);
}

static bool can_fold_wide(void) {
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("vpclmulqdq");
}
#else
enum { MIN_WIDE = MIN_FOLD };
static uint32_t fold_wide(uint32_t crc, const uint8_t *pos, size_t size) {
    return fold(crc, pos, size);
}
static bool can_fold_wide(void) { return false; }
#endif

bool has_fast_crc32;

uint32_t crc32_update(uint32_t before, const uint8_t *pos, size_t size) {
    uint32_t crc = ~before;
    if (has_fast_crc32 && size >= MIN_FOLD) {
        size_t bulk = size - size % CHUNK;
        crc = use_wide && bulk >= MIN_WIDE ? fold_wide(crc, pos, bulk) : fold(crc, pos, bulk);
        pos += bulk;
        size -= bulk;
    }
    for (; size >= 8; pos += 8, size -= 8) {
        uint32_t low = read_le32(pos) ^ crc, high = read_le32(pos + 4);
        crc = table[7][low & 0xFF] ^ table[6][low >> 8 & 0xFF] ^ table[5][low >> 16 & 0xFF] ^
              table[4][low >> 24] ^ table[3][high & 0xFF] ^ table[2][high >> 8 & 0xFF] ^
              table[1][high >> 16 & 0xFF] ^ table[0][high >> 24];
    }
    while (size--) crc = crc >> 8 ^ table[0][(crc ^ *pos++) & 0xFF];
    return ~crc;
}

static PyObject *py_crc32(PyObject *Py_UNUSED(module), PyObject *data) {
    Py_buffer bytes;
    if (PyObject_GetBuffer(data, &bytes, PyBUF_SIMPLE)) return NULL;
    uint32_t sum = crc32_update(0, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return PyLong_FromUnsignedLong(sum);
}

static PyMethodDef functions[] = {
    {"crc32", py_crc32, METH_O, "Return the CRC-32 of a bytes-like object."},
    {NULL, NULL, 0, NULL},
};

int add_crc32(PyObject *module) {
    return has_fast_crc32 ? PyModule_AddFunctions(module, functions) : 0;
}
