/* Reads the clock and the versions of an encoded state (layout: core/versions/version.py). */
#pragma once

#include "table/block.h"

/* A state in canonical form. The pointers refer to its encoding. A clock has no versions. */
typedef struct {
    const uint8_t *head, *writers, *extra_dots, *versions;
    const uint8_t *payload; /* of the first version; a packed block stores it separately */
    size_t writer_count, extra_count, version_count, size;
    bool is_simple; /* as defined in state.h */
} State;

typedef struct {
    const uint8_t *writer; /* the writer id of its dot */
    const uint8_t *fields; /* the VERSION_SIZE bytes before its payload; NULL after the last one */
    Slice payload;
    size_t left; /* the number of versions that follow it */
} Version;

/* Parse a state. These return false unless it is in canonical form. */
bool parse_state(State *state, Slice bytes);
bool parse_stored_state(State *state, const StateView *view);

/* Return the parts of a state that is known to be in canonical form. */
State state_of(Slice bytes);

/* ---- the clock */

static inline const uint8_t *writer_at(const State *state, size_t index) {
    return state->writers + index * WRITER_SIZE;
}

/* Return a writer's counter in the version vector. */
static inline uint64_t counter_of(const uint8_t *writer) {
    return read_u64(writer + WRITER_ID_SIZE);
}

/* Return the encoded clock without its head: the writers and the extra dots. */
static inline Slice clock_entries(const State *state) {
    return (Slice){state->writers, (size_t)(state->versions - state->writers)};
}

/* Return the index of a writer id in the clock, or `writer_count` if it is absent. */
size_t find_writer(const State *state, const uint8_t *writer);

/* Return whether the clock covers a dot. */
bool covers(const State *state, const uint8_t *writer, uint64_t counter);

/* Return whether the clock of `state` covers that of `other`. */
bool includes(const State *state, const State *other, bool with_marks);

/* Return the latest writer in the version vector that has this prefix, or NULL; see `own_dot`. */
const uint8_t *own_writer(const State *state, const uint8_t *prefix);

/* ---- marks (core/versions/duplicate_puts.py) */

size_t mark_count(const State *state);

/* Return whether the clock has any mark for a put, or the mark that says that it was replaced. */
bool has_mark(const State *state, const uint8_t *put_id);
bool has_replaced_mark(const State *state, const uint8_t *put_id);

/* ---- the versions */

static inline Version version_at(const State *state, const uint8_t *fields, const uint8_t *payload,
                                 size_t left) {
    return (Version){writer_at(state, read_u32(fields)),
                     fields,
                     {payload, read_u32(fields + LENGTH_IN_VERSION)},
                     left};
}

static inline Version first_version(const State *state) {
    if (state->version_count == 0) return (Version){0};
    return version_at(state, state->versions, state->payload, state->version_count - 1);
}

static inline Version next_version(const State *state, const Version *version) {
    if (version->left == 0) return (Version){0};
    const uint8_t *fields = version->payload.ptr + version->payload.size;
    return version_at(state, fields, fields + VERSION_SIZE, version->left - 1);
}

#define FOR_EACH_VERSION(version, state)                                 \
    for (Version version = first_version(state); version.fields != NULL; \
         version = next_version(state, &version))

static inline uint64_t dot_counter(const Version *version) {
    return read_u64(version->fields + COUNTER_IN_VERSION);
}

static inline const uint8_t *put_id_of(const Version *version) {
    return version->fields + PUT_ID_IN_VERSION;
}

static inline bool is_of_put(const Version *version, const uint8_t *put_id) {
    return memcmp(put_id_of(version), put_id, PUT_ID_SIZE) == 0;
}

/* Copy a version's dot: its writer id and counter. */
static inline void copy_dot(uint8_t dot[DOT_SIZE], const Version *version) {
    memcpy(dot, version->writer, WRITER_ID_SIZE);
    write_u64(dot + WRITER_ID_SIZE, dot_counter(version));
}

/* Return whether one of the state's versions has this put id. */
bool has_version_of(const State *state, const uint8_t *put_id);
