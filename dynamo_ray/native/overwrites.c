#include "overwrites.h"

enum { WRITER_ID_SIZE = WRITER_SIZE - 8 };
/* With more writers, a merge may have to drop marks (MAX_IDLE_MARKS in versions/repeats.py). */
enum { MAX_WRITERS = 64 };

static const uint8_t *writer_at(const SingleVersion *single, size_t index) {
    return single->writers + index * WRITER_SIZE;
}

static uint64_t counter_of(const uint8_t *writer) { return read_u64(writer + WRITER_ID_SIZE); }

static const uint8_t *dot_writer(const SingleVersion *single) {
    return writer_at(single, read_u32(single->version));
}

static uint64_t dot_counter(const SingleVersion *single) { return read_u64(single->version + 4); }

bool read_single_version(SingleVersion *single, const uint8_t *state, size_t size) {
    size_t end = clock_end(state, size);
    if (end == 0 || size - end < VERSION_SIZE) return false;
    *single = (SingleVersion){state + CLOCK_AT, state + end, read_u32(state + 1)};
    if (read_u32(state + 5) != 0 || read_u32(state + VERSIONS_AT) != 1) return false;
    if (single->count > MAX_WRITERS || read_u32(single->version) >= single->count) return false;
    for (size_t i = 0; i < single->count; i++) {
        const uint8_t *writer = writer_at(single, i);
        if (counter_of(writer) == 0) return false;
        if (i && memcmp(writer - WRITER_SIZE, writer, WRITER_ID_SIZE) >= 0) return false;
    }
    return dot_counter(single) <= counter_of(dot_writer(single)) &&
           read_u32(single->version + LENGTH_IN_VERSION) == size - end - VERSION_SIZE;
}

void copy_dot(uint8_t dot[DOT_SIZE], const SingleVersion *single) {
    memcpy(dot, dot_writer(single), WRITER_ID_SIZE);
    write_u64(dot + WRITER_ID_SIZE, dot_counter(single));
}

static bool has_mark(const SingleVersion *single, const uint8_t *put_id) {
    /* Marks have an all-zero node id, so they sort first. */
    for (size_t i = 0; i < single->count && read_u64(writer_at(single, i)) == 0; i++)
        if (memcmp(writer_at(single, i) + NODE_ID_SIZE, put_id, PUT_ID_SIZE) == 0) return true;
    return false;
}

bool knows_put(const SingleVersion *single, const uint8_t *put_id) {
    return memcmp(put_id_of(single), put_id, PUT_ID_SIZE) == 0 || has_mark(single, put_id);
}

/* Return the number of writers whose prefix sorts before `prefix` or equals it. */
static size_t count_up_to(const SingleVersion *single, const uint8_t *prefix) {
    size_t count = single->count;
    while (count && memcmp(writer_at(single, count - 1), prefix, PREFIX_SIZE) > 0) count--;
    return count;
}

/* Return the latest writer of the incarnation with this prefix, or NULL; compare `own_dot`. */
static const uint8_t *own_writer(const SingleVersion *single, const uint8_t *prefix) {
    size_t count = count_up_to(single, prefix);
    const uint8_t *last = count ? writer_at(single, count - 1) : NULL;
    return last != NULL && memcmp(last, prefix, PREFIX_SIZE) == 0 ? last : NULL;
}

size_t write_overwrite(Buffer *out, const SingleVersion *held, const NewVersion *version,
                       const uint8_t *prefix, uint64_t *last_life) {
    const SingleVersion none = {prefix, NULL, 0};
    if (held == NULL) held = &none;
    const uint8_t *own = own_writer(held, prefix);
    size_t before = count_up_to(held, prefix), after = held->count - before;
    size_t index = own != NULL ? before - 1 : before, count = index + 1 + after;
    size_t size = CLOCK_AT + count * WRITER_SIZE + VERSION_SIZE + version->value.size;
    uint8_t *state = reserve(out, size);
    if (state == NULL) return 0;

    uint64_t counter = own != NULL ? counter_of(own) + 1 : 1;
    uint8_t *writer = state + CLOCK_AT + index * WRITER_SIZE;
    memcpy(state, SIMPLE_HEAD, CLOCK_AT);
    write_u32(state + 1, (uint32_t)count);
    if (index) memcpy(state + CLOCK_AT, held->writers, index * WRITER_SIZE);
    memcpy(writer, prefix, PREFIX_SIZE);
    write_u64(writer + PREFIX_SIZE, own != NULL ? read_u64(own + PREFIX_SIZE) : ++*last_life);
    write_u64(writer + WRITER_ID_SIZE, counter);
    if (after) memcpy(writer + WRITER_SIZE, writer_at(held, before), after * WRITER_SIZE);

    uint8_t *pos = state + CLOCK_AT + count * WRITER_SIZE;
    write_u32(pos, (uint32_t)index);
    write_u64(pos + 4, counter);
    pos[KIND_IN_VERSION] = VALUE;
    write_u64(pos + KIND_IN_VERSION + 1, version->wall_ms);
    write_u64(pos + EXPIRY_IN_VERSION, 0);
    memcpy(pos + PUT_ID_IN_VERSION, version->put_id, PUT_ID_SIZE);
    write_u32(pos + LENGTH_IN_VERSION, (uint32_t)version->value.size);
    memcpy(pos + VERSION_SIZE, version->value.ptr, version->value.size);
    return size;
}

/* Return whether the clock of `incoming` includes that of `held`, which has not seen its dot. */
static bool is_later(const SingleVersion *incoming, const SingleVersion *held) {
    size_t matched = 0;
    for (size_t i = 0; i < incoming->count && matched < held->count; i++) {
        const uint8_t *writer = writer_at(incoming, i), *known = writer_at(held, matched);
        if (memcmp(writer, known, WRITER_ID_SIZE) != 0) continue;
        if (counter_of(writer) < counter_of(known)) return false;
        if (writer == dot_writer(incoming) && dot_counter(incoming) <= counter_of(known))
            return false;
        matched++;
    }
    return matched == held->count;
}

bool supersedes(const SingleVersion *incoming, const SingleVersion *held, const uint8_t *prefix) {
    if (!is_later(incoming, held)) return false;
    /* A put that was minted twice may need a mark (versions/repeats.py). */
    const uint8_t *put_id = put_id_of(incoming);
    if (knows_put(held, put_id) || has_mark(incoming, put_id)) return false;
    /* A writer id that this node has stopped using must be noted (`watch` in replica/lives.py). */
    const uint8_t *newest = prefix != NULL ? own_writer(incoming, prefix) : NULL;
    const uint8_t *mine = newest != NULL ? own_writer(held, prefix) : NULL;
    return newest == NULL || (mine != NULL && memcmp(newest, mine, WRITER_ID_SIZE) == 0);
}
