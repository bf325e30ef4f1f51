#include "versions/merges.h"

/* The search for puts that were minted twice takes quadratic time, so it needs a limit. */
enum { MAX_VERSIONS = 1024 };

/* ---- clocks */

/* A position in a clock: its next writer, and that writer's next extra dot. */
typedef struct {
    const State *state;
    size_t index;
    const uint8_t *dot;
    bool is_current; /* the next writer is the one that is being joined */
} Cursor;

static const uint8_t *next_writer(const Cursor *at) {
    return at->index < at->state->writer_count ? writer_at(at->state, at->index) : NULL;
}

static uint64_t current_counter(const Cursor *at) {
    return at->is_current ? counter_of(next_writer(at)) : 0;
}

/* Return the counter of the current writer's next extra dot, or UINT64_MAX if there is none. */
static uint64_t next_extra(const Cursor *at) {
    bool has_dot = at->is_current && at->dot < at->state->versions;
    return has_dot && read_u32(at->dot) == at->index ? read_u64(at->dot + 4) : UINT64_MAX;
}

/* Join the events of the current writer, whose index in the result is `index`. Returns its counter,
 * and appends the extra dots that still leave a gap at `*extra`. */
static uint64_t join_writer(Cursor *a, Cursor *b, uint32_t index, uint8_t **extra) {
    uint64_t counter = Py_MAX(current_counter(a), current_counter(b));
    for (;;) {
        uint64_t of_a = next_extra(a), of_b = next_extra(b), dot = Py_MIN(of_a, of_b);
        if (dot == UINT64_MAX) return counter;
        if (of_a == dot) a->dot += EXTRA_DOT_SIZE;
        if (of_b == dot) b->dot += EXTRA_DOT_SIZE;
        if (dot == counter + 1) counter = dot;
        if (dot <= counter) continue;
        write_u32(*extra, index);
        write_u64(*extra + 4, dot);
        *extra += EXTRA_DOT_SIZE;
    }
}

bool join_clocks(Buffer *out, const State *a, const State *b) {
    uint8_t *head = reserve_or_raise(out, CLOCK_AT + clock_entries(a).size + clock_entries(b).size);
    if (head == NULL) return false;
    /* The number of writers is not known yet, so the extra dots are moved into place at the end. */
    uint8_t *writer = head + CLOCK_AT;
    uint8_t *first_extra = writer + (a->writer_count + b->writer_count) * WRITER_SIZE;
    uint8_t *extra = first_extra;
    Cursor in_a = {a, 0, a->extra_dots, false}, in_b = {b, 0, b->extra_dots, false};
    uint32_t count = 0;
    for (; next_writer(&in_a) != NULL || next_writer(&in_b) != NULL; writer += WRITER_SIZE) {
        const uint8_t *of_a = next_writer(&in_a), *of_b = next_writer(&in_b);
        int order = of_a == NULL ? 1 : of_b == NULL ? -1 : memcmp(of_a, of_b, WRITER_ID_SIZE);
        in_a.is_current = order <= 0;
        in_b.is_current = order >= 0;
        memcpy(writer, order <= 0 ? of_a : of_b, WRITER_ID_SIZE);
        write_u64(writer + WRITER_ID_SIZE, join_writer(&in_a, &in_b, count++, &extra));
        in_a.index += in_a.is_current;
        in_b.index += in_b.is_current;
    }
    size_t extra_size = (size_t)(extra - first_extra);
    if (extra_size) memmove(writer, first_extra, extra_size);
    memcpy(head, EMPTY_CLOCK, CLOCK_AT);
    write_u32(head + WRITERS_AT, count);
    write_u32(head + EXTRA_DOTS_AT, (uint32_t)(extra_size / EXTRA_DOT_SIZE));
    out->size += (size_t)(writer - head) + extra_size;
    return true;
}

static bool have_same_clock(const State *a, const State *b) {
    return a->writer_count == b->writer_count && are_equal(clock_entries(a), clock_entries(b));
}

/* ---- versions */

typedef struct {
    Version *items;
    size_t count;
} Versions;

/* The versions of two states, by what the merge does with them. */
typedef struct {
    Versions kept, removed, ignored; /* `removed` are from `held`, and `ignored` from `other` */
} Selection;

static void add(Versions *to, const Version *version) { to->items[to->count++] = *version; }

/* Compare two dots like `memcmp`. The end of the versions sorts last. */
static int compare_dots(const Version *a, const Version *b) {
    if (a->fields == NULL || b->fields == NULL) return a->fields == NULL ? 1 : -1;
    int order = memcmp(a->writer, b->writer, WRITER_ID_SIZE);
    return order ? order : (dot_counter(a) > dot_counter(b)) - (dot_counter(a) < dot_counter(b));
}

static bool have_same_content(const Version *a, const Version *b) {
    enum { AFTER_DOT = VERSION_SIZE - KIND_IN_VERSION };
    return memcmp(a->fields + KIND_IN_VERSION, b->fields + KIND_IN_VERSION, AFTER_DOT) == 0 &&
           are_equal(a->payload, b->payload);
}

/* Rule one-merge: a version survives if both states hold it, or if the other state has not seen it.
 * Returns false if the states hold different copies of one version. */
static bool select_versions(Selection *to, const State *held, const State *other) {
    Version a = first_version(held), b = first_version(other);
    while (a.fields != NULL || b.fields != NULL) {
        int order = compare_dots(&a, &b);
        if (order == 0 && !have_same_content(&a, &b)) return false;
        if (order == 0) add(&to->kept, &a);
        if (order < 0) add(covers(other, a.writer, dot_counter(&a)) ? &to->removed : &to->kept, &a);
        if (order > 0) add(covers(held, b.writer, dot_counter(&b)) ? &to->ignored : &to->kept, &b);
        if (order <= 0) a = next_version(held, &a);
        if (order >= 0) b = next_version(other, &b);
    }
    return true;
}

/* Return whether a put was overwritten in a state that loses the versions `lost` in the merge. */
static bool was_replaced(const uint8_t *put_id, const State *state, const Versions *lost) {
    for (size_t i = 0; i < lost->count; i++)
        if (is_of_put(&lost->items[i], put_id)) return true;
    return has_mark(state, put_id) && !has_version_of(state, put_id);
}

/* Rule one-event: return whether the slow path might add a mark to the merged `clock`. */
static bool may_change_marks(const Selection *selection, const State *held, const State *other,
                             const State *clock) {
    for (size_t i = 0; i < selection->kept.count; i++) {
        const uint8_t *put_id = put_id_of(&selection->kept.items[i]);
        if (was_replaced(put_id, held, &selection->removed) ||
            was_replaced(put_id, other, &selection->ignored) || has_replaced_mark(clock, put_id))
            return true;
    }
    return false;
}

static bool is_idle(const uint8_t *mark, const Versions *kept) {
    for (size_t i = 0; i < kept->count; i++)
        if (is_of_put(&kept->items[i], mark + NODE_ID_SIZE)) return false;
    return true;
}

/* Remove a writer that sorts before all those with extra dots from the merged clock. */
static void remove_writer(Merge *merge, size_t index) {
    Buffer *joined = &merge->joined;
    uint8_t *writer = joined->ptr + CLOCK_AT + index * WRITER_SIZE;
    joined->size -= WRITER_SIZE;
    memmove(writer, writer + WRITER_SIZE, (size_t)(joined->ptr + joined->size - writer));
    write_u32(joined->ptr + WRITERS_AT, (uint32_t)merge->clock.writer_count - 1);
    merge->clock = state_of((Slice){joined->ptr, joined->size});
    size_t at = (size_t)(merge->clock.extra_dots - joined->ptr);
    for (; at < joined->size; at += EXTRA_DOT_SIZE)
        write_u32(joined->ptr + at, read_u32(joined->ptr + at) - 1);
}

/* Drop the oldest marks of puts without a version, as `normalize_marks` does. Returns false if the
 * slow path is needed, because a mark has a date (core/versions/pruning.py). */
static bool limit_idle_marks(Merge *merge, const Versions *kept) {
    const State *clock = &merge->clock;
    for (size_t count = mark_count(clock); count > MAX_IDLE_MARKS; count--) {
        if (clock->extra_count && read_u32(clock->extra_dots) < count) return false;
        size_t idle = 0, oldest = 0;
        for (size_t i = 0; i < count; i++) {
            const uint8_t *mark = writer_at(clock, i);
            if (!is_idle(mark, kept)) continue;
            if (!idle++ || counter_of(mark) < counter_of(writer_at(clock, oldest))) oldest = i;
        }
        if (idle <= MAX_IDLE_MARKS) break;
        remove_writer(merge, oldest);
    }
    return true;
}

/* ---- states */

/* Return whether both states are simple, and `other` is a later put by the same writer. */
static bool is_next_put(const State *held, const State *other) {
    return held->is_simple && other->is_simple &&
           memcmp(held->writers, other->writers, WRITER_ID_SIZE) == 0 &&
           counter_of(held->writers) < counter_of(other->writers);
}

static void take_other(Merge *merge, const State *other, size_t removed_count) {
    merge->result = EQUALS_OTHER;
    merge->clock = *other;
    merge->kept_count = other->version_count;
    merge->removed_count = removed_count;
    merge->size = other->size;
}

static void take_selection(Merge *merge, const Selection *selection, const State *held,
                           const State *other) {
    merge->kept = selection->kept.items;
    merge->kept_count = selection->kept.count;
    merge->removed_count = selection->removed.count;
    merge->size = merge->clock.size;
    for (size_t i = 0; i < merge->kept_count; i++)
        merge->size += VERSION_SIZE + merge->kept[i].payload.size;
    bool keeps_held = !selection->removed.count && merge->kept_count == held->version_count;
    bool keeps_other = !selection->ignored.count && merge->kept_count == other->version_count;
    merge->result = keeps_held && have_same_clock(&merge->clock, held)     ? EQUALS_HELD
                    : keeps_other && have_same_clock(&merge->clock, other) ? EQUALS_OTHER
                                                                           : IS_NEW;
}

int merge_states(Merge *merge, const State *held, const State *other) {
    if (held == NULL) {
        take_other(merge, other, 0);
        return 1;
    }
    size_t count = held->version_count + other->version_count;
    if (count > MAX_VERSIONS) return 0;
    Version *items = (Version *)reserve_or_raise(&merge->candidates, 2 * count * sizeof(Version));
    if (items == NULL) return -1;
    merge->removed = items;
    if (is_next_put(held, other)) { /* a shortcut for most puts */
        items[0] = first_version(held);
        take_other(merge, other, 1);
        return 1;
    }
    Selection selection = {.removed = {items, 0},
                           .ignored = {items + held->version_count, 0},
                           .kept = {items + count, 0}};
    merge->joined.size = 0;
    if (!join_clocks(&merge->joined, held, other)) return -1;
    merge->clock = state_of((Slice){merge->joined.ptr, merge->joined.size});
    if (!select_versions(&selection, held, other)) return 0;
    if (may_change_marks(&selection, held, other, &merge->clock)) return 0;
    if (!limit_idle_marks(merge, &selection.kept)) return 0;
    take_selection(merge, &selection, held, other);
    return 1;
}

void write_merged(uint8_t *out, const Merge *merge) {
    CHECK(merge->result == IS_NEW);
    memcpy(out, merge->clock.head, merge->clock.size);
    write_u32(out + VERSIONS_AT, (uint32_t)merge->kept_count);
    uint8_t *pos = out + merge->clock.size;
    for (const Version *one = merge->kept; one < merge->kept + merge->kept_count; one++) {
        memcpy(pos, one->fields, VERSION_SIZE);
        write_u32(pos, (uint32_t)find_writer(&merge->clock, one->writer));
        memcpy(pos + VERSION_SIZE, one->payload.ptr, one->payload.size);
        pos += VERSION_SIZE + one->payload.size;
    }
    assert(parse_state(&(State){0}, (Slice){out, merge->size}));
}

void free_merge(Merge *merge) {
    PyMem_Free(merge->joined.ptr);
    PyMem_Free(merge->candidates.ptr);
}
