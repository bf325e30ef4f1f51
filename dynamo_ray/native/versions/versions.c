#include "versions/versions.h"

/* A mark is a writer id made of an all-zero node id, a put id and one of three suffixes. */
enum { SUFFIX_IN_MARK = NODE_ID_SIZE + PUT_ID_SIZE };
static const uint8_t REPLACED[WRITER_ID_SIZE - SUFFIX_IN_MARK] = {255, 255, 255, 255, 255, 255};

/* Return the index of `key` among `count` sorted items that begin with a key, or else `count`. */
static inline size_t search(const uint8_t *items, size_t count, size_t item_size, Slice key) {
    for (size_t low = 0, high = count; low < high;) {
        size_t middle = low + (high - low) / 2;
        int order = memcmp(items + middle * item_size, key.ptr, key.size);
        if (order == 0) return middle;
        if (order < 0) low = middle + 1;
        else high = middle;
    }
    return count;
}

size_t find_writer(const State *state, const uint8_t *writer) {
    return search(state->writers, state->writer_count, WRITER_SIZE,
                  (Slice){writer, WRITER_ID_SIZE});
}

static bool covers_at(const State *state, size_t index, uint64_t counter) {
    uint8_t dot[EXTRA_DOT_SIZE];
    if (counter <= counter_of(writer_at(state, index))) return true;
    write_u32(dot, (uint32_t)index);
    write_u64(dot + 4, counter);
    return search(state->extra_dots, state->extra_count, sizeof dot, (Slice){dot, sizeof dot}) <
           state->extra_count;
}

bool covers(const State *state, const uint8_t *writer, uint64_t counter) {
    size_t index = find_writer(state, writer);
    return index < state->writer_count && covers_at(state, index, counter);
}

const uint8_t *own_writer(const State *state, const uint8_t *prefix) {
    for (size_t i = state->writer_count; i--;) {
        const uint8_t *writer = writer_at(state, i);
        if (memcmp(writer, prefix, PREFIX_SIZE) == 0 && counter_of(writer)) return writer;
    }
    return NULL;
}

/* ---- marks and put ids */

size_t mark_count(const State *state) {
    size_t count = 0; /* marks sort before all other writers */
    while (count < state->writer_count && read_u64(writer_at(state, count)) == 0) count++;
    return count;
}

/* Return the last of a put's marks, or NULL. */
static const uint8_t *last_mark(const State *state, const uint8_t *put_id) {
    for (size_t i = mark_count(state); i--;)
        if (memcmp(writer_at(state, i) + NODE_ID_SIZE, put_id, PUT_ID_SIZE) == 0)
            return writer_at(state, i);
    return NULL;
}

bool has_mark(const State *state, const uint8_t *put_id) {
    return last_mark(state, put_id) != NULL;
}

bool has_replaced_mark(const State *state, const uint8_t *put_id) {
    const uint8_t *mark = last_mark(state, put_id); /* no suffix sorts after REPLACED */
    return mark != NULL && memcmp(mark + SUFFIX_IN_MARK, REPLACED, sizeof REPLACED) == 0;
}

bool includes(const State *state, const State *other, bool with_marks) {
    for (size_t i = 0; i < other->writer_count; i++) {
        const uint8_t *writer = writer_at(other, i);
        if (!with_marks && read_u64(writer) == 0) continue;
        size_t index = find_writer(state, writer);
        if (index == state->writer_count) return false;
        if (counter_of(writer_at(state, index)) < counter_of(writer)) return false;
    }
    for (size_t i = 0; i < other->extra_count; i++) {
        const uint8_t *dot = other->extra_dots + i * EXTRA_DOT_SIZE;
        const uint8_t *writer = writer_at(other, read_u32(dot));
        if (!covers(state, writer, read_u64(dot + 4))) return false;
    }
    return true;
}

bool has_version_of(const State *state, const uint8_t *put_id) {
    FOR_EACH_VERSION(version, state)
        if (is_of_put(&version, put_id)) return true;
    return false;
}

/* ---- parsing */

State state_of(Slice bytes) {
    State state = {.head = bytes.ptr,
                   .writers = bytes.ptr + CLOCK_AT,
                   .size = bytes.size,
                   .is_simple = is_simple(bytes.ptr, bytes.size),
                   .writer_count = read_u32(bytes.ptr + WRITERS_AT),
                   .extra_count = read_u32(bytes.ptr + EXTRA_DOTS_AT),
                   .version_count = read_u32(bytes.ptr + VERSIONS_AT)};
    state.extra_dots = state.writers + state.writer_count * WRITER_SIZE;
    state.versions = state.extra_dots + state.extra_count * EXTRA_DOT_SIZE;
    bool has_fields = bytes.size - (size_t)(state.versions - bytes.ptr) >= VERSION_SIZE;
    state.payload = has_fields ? state.versions + VERSION_SIZE : NULL;
    return state;
}

/* Return whether the writers and extra dots are sorted, the clock is compact, and every writer has
 * an event. */
static bool has_canonical_clock(const State *state) {
    const uint8_t *dot = state->extra_dots;
    for (size_t i = 0; i < state->writer_count; i++) {
        const uint8_t *writer = writer_at(state, i);
        if (i && memcmp(writer - WRITER_SIZE, writer, WRITER_ID_SIZE) >= 0) return false;
        uint64_t last = counter_of(writer), least = last + 2; /* an extra dot leaves a gap */
        if (last > INT64_MAX) return false;                   /* so that no counter overflows */
        for (; dot < state->versions && read_u32(dot) == i; dot += EXTRA_DOT_SIZE) {
            last = read_u64(dot + 4);
            if (last < least || last > INT64_MAX) return false;
            least = last + 1;
        }
        if (last == 0) return false;
    }
    return dot == state->versions;
}

static bool has_valid_payload(const uint8_t *fields) {
    uint8_t kind = fields[KIND_IN_VERSION];
    uint32_t length = read_u32(fields + LENGTH_IN_VERSION);
    return kind == VALUE || (kind == TOMBSTONE && length == 0) ||
           (kind == PURGED && length == VALUE_HASH_SIZE);
}

/* Return whether the versions fill the state exactly, are sorted, and are covered by the clock.
 * Reads no payload. */
static bool has_canonical_versions(const State *state) {
    size_t at = (size_t)(state->versions - state->head);
    const uint8_t *before = NULL;
    for (size_t i = 0; i < state->version_count; i++) {
        if (state->size - at < VERSION_SIZE) return false;
        const uint8_t *fields = state->head + at;
        size_t index = read_u32(fields), length = read_u32(fields + LENGTH_IN_VERSION);
        uint64_t counter = read_u64(fields + COUNTER_IN_VERSION);
        if (length > state->size - at - VERSION_SIZE || !has_valid_payload(fields)) return false;
        if (index >= state->writer_count || counter == 0) return false;
        if (!covers_at(state, index, counter)) return false;
        if (before != NULL && memcmp(before, fields, EXTRA_DOT_SIZE) >= 0) return false;
        before = fields;
        at += VERSION_SIZE + length;
    }
    return at == state->size;
}

/* The same checks for a simple state, as a shortcut for most keys. */
static bool parse_simple_state(State *state, Slice bytes) {
    const uint8_t *fields = bytes.ptr + CLOCK_AT + WRITER_SIZE;
    uint64_t counter = read_u64(bytes.ptr + COUNTER_AT);
    *state = (State){.head = bytes.ptr,
                     .writers = bytes.ptr + CLOCK_AT,
                     .extra_dots = fields,
                     .versions = fields,
                     .payload = fields + VERSION_SIZE,
                     .writer_count = 1,
                     .version_count = 1,
                     .size = bytes.size,
                     .is_simple = true};
    return counter > 0 && counter <= INT64_MAX && read_u32(fields) == 0 &&
           read_u32(fields + LENGTH_IN_VERSION) == bytes.size - PAYLOAD_AT &&
           has_valid_payload(fields);
}

bool parse_state(State *state, Slice bytes) {
    if (is_simple(bytes.ptr, bytes.size)) return parse_simple_state(state, bytes);
    if (clock_end(bytes.ptr, bytes.size) == 0) return false;
    *state = state_of(bytes);
    return has_canonical_clock(state) && has_canonical_versions(state);
}

bool parse_stored_state(State *state, const StateView *view) {
    if (!parse_state(state, (Slice){view->head, state_size(view)})) return false;
    if (state->is_simple) state->payload = view->rest;
    return true;
}
