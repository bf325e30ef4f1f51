/* Checks for encoded states (layout: core/versions/version.py). A state is
 * "simple" if it has one writer and one version, and that version is the writer's latest event. */
#pragma once

#include "bytes.h"

/* A writer id is a prefix (node and incarnation) and a key epoch. A dot adds a counter to it. */
enum { KEY_EPOCH_AT = WRITER_AT + PREFIX_SIZE, DOT_SIZE = WRITER_SIZE };

static const uint8_t EMPTY_CLOCK[CLOCK_AT] = {STATE_FORMAT};
static const uint8_t SIMPLE_HEAD[WRITER_AT] = {STATE_FORMAT, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1};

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
