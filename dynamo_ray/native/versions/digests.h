/* Digests, which are states without their payloads; see core/versions/digests.py. */
#pragma once

#include "msgpack.h"
#include "versions/versions.h"

static inline bool is_digest(Slice bytes) {
    return bytes.size >= CLOCK_AT && bytes.ptr[0] == DIGEST_FORMAT;
}

static inline size_t digest_size(const State *state) {
    return (size_t)(state->versions - state->head) + state->version_count * VERSION_SIZE;
}

/* Append a state's digest to a reply, as a msgpack bytes field. */
static inline void put_digest(Buffer *out, const State *state) {
    put_bytes_head(out, digest_size(state));
    put_byte(out, DIGEST_FORMAT);
    append_bytes(out, (Slice){state->head + 1, (size_t)(state->versions - state->head) - 1});
    FOR_EACH_VERSION(version, state) append_bytes(out, (Slice){version.fields, VERSION_SIZE});
}

/* Return whether a digest is that of a state, which may be absent. */
static inline bool is_digest_of(Slice digest, Slice bytes) {
    State state;
    if (!parse_state(&state, bytes) || digest.size != digest_size(&state)) return false;
    size_t at = (size_t)(state.versions - state.head);
    bool is_same = memcmp(digest.ptr + 1, state.head + 1, at - 1) == 0;
    FOR_EACH_VERSION(version, &state) {
        is_same &= memcmp(digest.ptr + at, version.fields, VERSION_SIZE) == 0;
        at += VERSION_SIZE;
    }
    return is_same;
}

/* Return the size of the payloads that a digest lacks. */
static inline size_t omitted_bytes(Slice digest) {
    size_t count = Py_MIN(read_u32(digest.ptr + VERSIONS_AT), digest.size / VERSION_SIZE), size = 0;
    for (size_t i = 1; i <= count; i++)
        size += read_u32(digest.ptr + digest.size - i * VERSION_SIZE + LENGTH_IN_VERSION);
    return size;
}
