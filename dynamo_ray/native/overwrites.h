/* Overwrites of a key that has one version: the usual case of core/versions/mint.py and merge.py.
 *
 * A key's clock gains a writer whenever another node or incarnation mints it, as after a failover
 * or a restart. Such a state is no longer simple (state.h), but it still has a single version. */
#ifndef DYNAMO_RAY_OVERWRITES_H
#define DYNAMO_RAY_OVERWRITES_H

#include "state.h"

/* A canonical state with one version and no extra dots. The pointers refer to its encoding. */
typedef struct {
    const uint8_t *writers, *version;
    size_t count; /* the number of writers */
} SingleVersion;

/* The version that a put adds. */
typedef struct {
    const uint8_t *put_id;
    Slice value;
    uint64_t wall_ms;
} NewVersion;

/* Parse a state of `size` bytes, or return false if it is of another form. Reads no payload. */
bool read_single_version(SingleVersion *single, const uint8_t *state, size_t size);

static inline const uint8_t *put_id_of(const SingleVersion *single) {
    return single->version + PUT_ID_IN_VERSION;
}

/* Copy the version's dot: its writer id and counter. */
void copy_dot(uint8_t dot[DOT_SIZE], const SingleVersion *single);

/* Return whether the state's version or one of its marks (versions/repeats.py) has this put id. */
bool knows_put(const SingleVersion *single, const uint8_t *put_id);

/* Write the state that a put without a context creates from `held`, which is NULL for a new key,
 * just past the end of `out`. Returns its size, or 0 if out of memory. `prefix` is the writer
 * prefix of the minting incarnation. If that is new to the key, it takes a new life number. */
size_t write_overwrite(Buffer *out, const SingleVersion *held, const NewVersion *version,
                       const uint8_t *prefix, uint64_t *last_life);

/* Return whether merging `incoming` into `held` gives exactly `incoming`, with no other effect.
 * `prefix` is the writer prefix of this incarnation, or NULL if it has none. */
bool supersedes(const SingleVersion *incoming, const SingleVersion *held, const uint8_t *prefix);

#endif
