/* Checksums and hashes, with the same results as Python's zlib.crc32 and hashlib. */
#ifndef DYNAMO_RAY_CHECKS_H
#define DYNAMO_RAY_CHECKS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Must be called once before crc32_update. */
void crc32_init(void);

/* True if the CPU has instructions that make crc32_update faster than zlib for any input size. */
extern bool has_fast_crc32;

/* Compute the same CRC-32 as zlib. `before` is the checksum of the preceding bytes, or 0. */
uint32_t crc32_update(uint32_t before, const uint8_t *pos, size_t size);

/* Compute the unkeyed 16-byte BLAKE2b digest of `head` (at most 128 bytes) followed by `body`. */
void blake2b_16(uint8_t out[16], const uint8_t *head, size_t head_size, const uint8_t *body,
                size_t body_size);

/* The precomputed state of a keyed BLAKE2b hash. The key has at most 64 bytes. */
typedef struct {
    uint64_t state[8];
} MacKey;

void mac_init(MacKey *mac, const uint8_t *key, size_t size);

/* Compute the keyed 16-byte BLAKE2b digest of the concatenated pieces (not all may be empty). */
void mac_16(uint8_t out[16], const MacKey *mac, const uint8_t *const *slices,
            const size_t *sizes, int count);

/* Compute the 16-byte BLAKE2b digests of four messages, using SIMD if available. Each message is
 * zero-padded to one block. If `mac` is NULL, the hash is unkeyed. */
enum { HASH_LANES = 4, HASH_BLOCK = 128 };
void blake2b_16_x4(uint8_t out[HASH_LANES][16], const MacKey *mac,
                   const uint8_t blocks[HASH_LANES][HASH_BLOCK], const size_t size[HASH_LANES]);

/* MD5, as in RFC 1321. */
void md5_16(uint8_t out[16], const uint8_t *pos, size_t size);

/* Compute the MD5 of eight messages of at most MD5_SHORT bytes each, using SIMD if available. */
enum { MD5_LANES = 8, MD5_SHORT = 55 };
void md5_16_x8(uint8_t out[MD5_LANES][16], const uint8_t *const pos[MD5_LANES],
               const size_t size[MD5_LANES]);

#endif
