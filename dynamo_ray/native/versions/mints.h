/* Computes the stored id and the delta of a put, as core/versions/mint.py does. */
#pragma once

#include "hash/hashes.h"
#include "node/parser.h"
#include "versions/versions.h"

/* Compute the ids that the versions of up to HASH_LANES puts store; see `stored_put_id`. */
void hash_put_ids(uint8_t out[HASH_LANES][PUT_ID_SIZE], const Row *puts, size_t count);

/* The version that a put adds. */
typedef struct {
    uint8_t writer[WRITER_ID_SIZE];
    uint64_t counter, wall_ms, expiry_ms;
    bool is_self_contained;
    const uint8_t *stored_id;
    const Row *put;
} NewVersion;

/* Set a version's expiry, and whether it is self-contained. `held` is NULL for an absent key. */
void set_expiry(NewVersion *version, const State *held, const State *replaced);

/* Replace the content of `out` with a put's delta: its version, and the clock of `replaced` joined
 * with the version's dot. Returns false on error. */
bool write_delta(Buffer *out, const NewVersion *version, const State *replaced);
