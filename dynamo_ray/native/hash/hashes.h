/* Checksums and hashes, with the same results as Python's zlib.crc32 and hashlib. */
#pragma once

#include "bytes.h"

/* Must be called once before crc32_update. */
void crc32_init(void);

/* True if the CPU has instructions that make crc32_update faster than zlib for any input size. */
extern bool has_fast_crc32;

/* Compute the same CRC-32 as zlib. `before` is the checksum of the preceding bytes, or 0. */
uint32_t crc32_update(uint32_t before, const uint8_t *pos, size_t size);

/* The precomputed state of a keyed BLAKE2b hash. The key has at most 64 bytes. */
typedef struct {
    uint64_t state[8];
} MacKey;

void mac_init(MacKey *mac, const uint8_t *key, size_t size);

/* Compute the 16-byte BLAKE2b digest of the concatenated pieces. If `mac` is NULL, the hash is
 * unkeyed. Otherwise not all pieces may be empty. */
void blake2b_16(uint8_t out[16], const MacKey *mac, const Slice *pieces, int count);

/* The input of a hash, in pieces. Unused pieces are empty. */
enum { MAX_PIECES = 4, HASH_LANES = 4 };
typedef struct {
    Slice pieces[MAX_PIECES];
} Message;

/* Compute the digests of up to HASH_LANES messages. Four short ones are hashed with SIMD. */
void blake2b_16_each(uint8_t out[HASH_LANES][16], const MacKey *mac, const Message *messages,
                     size_t count);

/* MD5, as in RFC 1321. */
void md5_16(uint8_t out[16], const uint8_t *pos, size_t size);

/* Compute the MD5 of eight messages of at most MD5_SHORT bytes each, using SIMD if available. */
enum { MD5_LANES = 8, MD5_SHORT = 55 };
void md5_16_x8(uint8_t out[MD5_LANES][16], const uint8_t *const pos[MD5_LANES],
               const size_t size[MD5_LANES]);

/* Find the partitions of up to MD5_LANES keys: floor(MD5 digest / 2^128 * `partitions`). */
void partitions_of(uint32_t *out, const Slice *keys, size_t count, uint64_t partitions);
