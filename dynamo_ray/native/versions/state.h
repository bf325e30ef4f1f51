/* Field offsets and checks for encoded states (layout: core/versions/version.py). A state is
 * "simple" if it has one writer and one version, and that version is the writer's latest event. */
#pragma once

#include "bytes.h"

enum {
    WRITER_AT = 13,
    COUNTER_AT = 43,
    DOT_COUNTER_AT = 55,
    KIND_AT = 63,
    WALL_AT = 64,
    EXPIRY_AT = 72,
    PUT_ID_AT = 80,
    LENGTH_AT = 96,
    PAYLOAD_AT = 100,
    KEY_EPOCH_AT = 35, /* the key epoch, which is the last part of the writer id */
    DOT_SIZE = 38,
    PREFIX_SIZE = KEY_EPOCH_AT - WRITER_AT,
};
enum { VALUE = 0, TOMBSTONE = 1, PURGED = 2 }; /* kinds of versions */
/* These constants apply to every state, whereas the offsets above are for simple states only. */
enum { WRITERS_AT = 1, EXTRA_DOTS_AT = 5, VERSIONS_AT = 9 }; /* the three counts */
enum { CLOCK_AT = 13, WRITER_SIZE = 38, WRITER_ID_SIZE = 30, EXTRA_DOT_SIZE = 12 };
enum { VERSION_SIZE = 49, KIND_IN_VERSION = 12, WALL_IN_VERSION = 13, EXPIRY_IN_VERSION = 21 };
enum { PUT_ID_IN_VERSION = 29, LENGTH_IN_VERSION = 45 };
enum { PUT_ID_SIZE = 16, NODE_ID_SIZE = 8, VALUE_HASH_SIZE = 16 };
enum { DELTA_RECORD = 2 }; /* the first byte of a delta in the log (core/versions/deltas.py) */

static const uint8_t EMPTY_CLOCK[CLOCK_AT] = {1};
static const uint8_t SIMPLE_HEAD[WRITER_AT] = {1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1};

static inline bool is_simple(const uint8_t *state, size_t size) {
    return size >= PAYLOAD_AT && memcmp(state, SIMPLE_HEAD, WRITER_AT) == 0 &&
           memcmp(state + COUNTER_AT, state + DOT_COUNTER_AT, 8) == 0;
}

/* Return the offset at which a state's versions begin, or 0 if the state is malformed. */
static inline size_t clock_end(const uint8_t *state, size_t size) {
    if (size < CLOCK_AT || state[0] != SIMPLE_HEAD[0]) return 0;
    uint64_t end = CLOCK_AT + (uint64_t)read_u32(state + WRITERS_AT) * WRITER_SIZE +
                   (uint64_t)read_u32(state + EXTRA_DOTS_AT) * EXTRA_DOT_SIZE;
    return end <= size ? (size_t)end : 0;
}
