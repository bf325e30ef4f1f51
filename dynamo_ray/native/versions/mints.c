#include "versions/mints.h"

#include "versions/merges.h"
#include "versions/self_contained.h"

/* ---- put ids */

enum { MAX_DIGITS = 20, MAX_HEADER = 2 + 2 * (MAX_DIGITS + 1) };

/* Write a decimal number and a full stop. Returns the position after them. */
static uint8_t *put_field(uint8_t *pos, uint64_t number) {
    size_t digits = 1;
    for (uint64_t rest = number; rest >= 10; rest /= 10) digits++;
    for (size_t i = digits; i--; number /= 10) pos[i] = (uint8_t)('0' + number % 10);
    pos[digits] = '.';
    return pos + digits + 1;
}

static uint8_t kind_of(const Row *put) { return put->value.ptr != NULL ? VALUE : TOMBSTONE; }

/* Write a put's kind, TTL and size of the context. */
static Slice write_header(uint8_t header[MAX_HEADER], const Row *put) {
    uint8_t *pos = put_field(put_field(header, kind_of(put)), put->ttl_ms);
    pos = put_field(pos, put->context.size);
    return (Slice){header, (size_t)(pos - header)};
}

void hash_put_ids(uint8_t out[HASH_LANES][PUT_ID_SIZE], const Row *puts, size_t count) {
    uint8_t headers[HASH_LANES][MAX_HEADER];
    Message messages[HASH_LANES];
    bool needs_hash = false;
    for (size_t i = 0; i < count; i++) needs_hash |= ticket_of(&puts[i]) == NULL;
    for (size_t i = 0; needs_hash && i < count; i++) {
        const Row *put = &puts[i];
        messages[i] =
            (Message){{put->put_id, write_header(headers[i], put), put->context, put->value}};
    }
    if (needs_hash) blake2b_16_each(out, NULL, messages, count);
    for (size_t i = 0; i < count; i++)
        if (ticket_of(&puts[i]) != NULL) memcpy(out[i], ticket_of(&puts[i]), PUT_ID_SIZE);
}

/* ---- deltas */

/* As in core/versions/expiry.py. */
static uint64_t expiry_of(uint64_t ttl_ms, uint64_t wall_ms) {
    if (ttl_ms > TTL_MAX_MS) return ttl_ms - TTL_MAX_MS;
    return ttl_ms ? wall_ms + ttl_ms : 0;
}

void set_expiry(NewVersion *version, const State *held, const State *replaced) {
    bool is_delete = kind_of(version->put) == TOMBSTONE;
    version->expiry_ms = expiry_of(version->put->ttl_ms, version->wall_ms);
    uint64_t others_ms =
        version->expiry_ms || is_delete ? replaced_expiry_ms(held, replaced) : NO_END;
    if (is_delete) version->expiry_ms = others_ms == NO_END ? 0 : others_ms;
    version->is_self_contained = version->expiry_ms && others_ms <= version->expiry_ms;
}

enum { MAX_DOT_CLOCK = CLOCK_AT + WRITER_SIZE + EXTRA_DOT_SIZE };

/* Write the clock that covers only the version's dot. */
static Slice write_dot(uint8_t clock[MAX_DOT_CLOCK], const NewVersion *version) {
    bool has_gap = version->counter > 1;
    memcpy(clock, EMPTY_CLOCK, CLOCK_AT);
    write_u32(clock + WRITERS_AT, 1);
    write_u32(clock + EXTRA_DOTS_AT, has_gap);
    memcpy(clock + CLOCK_AT, version->writer, WRITER_ID_SIZE);
    write_u64(clock + CLOCK_AT + WRITER_ID_SIZE, has_gap ? 0 : 1);
    write_u32(clock + CLOCK_AT + WRITER_SIZE, 0);
    write_u64(clock + CLOCK_AT + WRITER_SIZE + 4, version->counter);
    return (Slice){clock, MAX_DOT_CLOCK - (has_gap ? 0 : EXTRA_DOT_SIZE)};
}

/* Append the clock of `replaced` joined with the version's dot. Returns the index of the version's
 * writer in it, or -1 on error. */
static int64_t write_clock(Buffer *out, const NewVersion *version, const State *replaced) {
    uint8_t clock[MAX_DOT_CLOCK];
    Slice encoded = write_dot(clock, version);
    bool is_next = replaced->writer_count == 1 && replaced->extra_count == 0 &&
                   counter_of(replaced->writers) + 1 == version->counter &&
                   memcmp(replaced->writers, version->writer, WRITER_ID_SIZE) == 0;
    if (is_next) { /* a shortcut for most puts: the dot closes its own gap */
        write_u32(clock + EXTRA_DOTS_AT, 0);
        write_u64(clock + COUNTER_AT, version->counter);
        return append_or_raise(out, clock, CLOCK_AT + WRITER_SIZE) ? 0 : -1;
    }
    State dot = state_of(encoded);
    if (!join_clocks(out, replaced, &dot)) return -1;
    State joined = state_of((Slice){out->ptr, out->size});
    return (int64_t)find_writer(&joined, version->writer);
}

bool write_delta(Buffer *out, const NewVersion *version, const State *replaced) {
    const Row *put = version->put;
    out->size = 0;
    int64_t writer = write_clock(out, version, replaced);
    if (writer < 0) return false;
    uint8_t *fields = reserve_or_raise(out, VERSION_SIZE + put->value.size);
    if (fields == NULL) return false;
    write_u32(out->ptr + VERSIONS_AT, 1);
    write_u32(fields, (uint32_t)writer);
    write_u64(fields + COUNTER_IN_VERSION, version->counter);
    fields[KIND_IN_VERSION] = kind_of(put);
    write_u64(fields + WALL_IN_VERSION, version->wall_ms);
    write_u64(fields + EXPIRY_IN_VERSION, version->expiry_ms);
    memcpy(fields + PUT_ID_IN_VERSION, version->stored_id, PUT_ID_SIZE);
    write_u32(fields + LENGTH_IN_VERSION, (uint32_t)put->value.size);
    if (put->value.size) memcpy(fields + VERSION_SIZE, put->value.ptr, put->value.size);
    out->size += VERSION_SIZE + put->value.size;
    return true;
}
