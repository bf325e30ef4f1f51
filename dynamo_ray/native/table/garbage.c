/* Finds the garbage in a table, as `garbage_in` in core/versions/garbage.py does. */
#include "functions.h"
#include "table/table.h"
#include "versions/self_contained.h"

/* The first four are the lists of a result. */
typedef enum { DROPPABLE, EXPIRED, DEAD, LONG_CLOCK, KEPT, NOTHING } Fate;

typedef struct {
    long long expired_ms, quiet_ms, grace_ms;
    const uint8_t *backups;
    Py_ssize_t backups_size;
} Due;

static bool has_passed(uint64_t time_ms, long long limit_ms) {
    return limit_ms >= 0 && time_ms <= (uint64_t)limit_ms;
}

static int compare_nodes(const void *one, const void *other) {
    return memcmp(one, other, NODE_ID_SIZE);
}

static bool may_be_backed_up(const uint8_t *writer, const Due *due) {
    size_t count = (size_t)due->backups_size / WRITER_ID_SIZE;
    const uint8_t *bound = bsearch(writer, due->backups, count, WRITER_ID_SIZE, compare_nodes);
    return bound == NULL || memcmp(writer, bound, WRITER_ID_SIZE) <= 0;
}

static Fate fate_of(const Block *block, const Due *due) {
    uint64_t end = block_end_ms(block), changed = 0, expiry = 0;
    bool is_packed = block_put_id(block).ptr != NULL;
    if (is_packed && end > DELETED_MS && !has_passed(end, due->expired_ms))
        return NOTHING; /* most keys */
    StateView view;
    State state;
    read_state(block, &view);
    if (!parse_stored_state(&state, &view)) return NOTHING;
    if (is_droppable(&state, due->expired_ms)) return DROPPABLE;
    FOR_EACH_VERSION(version, &state) {
        uint64_t its = read_u64(version.fields + EXPIRY_IN_VERSION);
        uint8_t kind = version.fields[KIND_IN_VERSION];
        if (kind == VALUE && its > DELETED_MS && has_passed(its, due->expired_ms)) return EXPIRED;
        if (kind == PURGED) expiry = Py_MAX(expiry, its);
        changed = Py_MAX(changed, read_u64(version.fields + WALL_IN_VERSION));
    }
    if (end > DELETED_MS)
        return state.writer_count > 1 || state.version_count > 1 ? LONG_CLOCK : NOTHING;
    if (expiry && !has_passed(expiry, due->expired_ms)) return NOTHING;
    if (has_passed(Py_MAX(changed, expiry), due->grace_ms)) return DEAD;
    for (size_t i = mark_count(&state); i < state.writer_count; i++)
        if (may_be_backed_up(writer_at(&state, i), due)) return KEPT;
    return has_passed(changed, due->quiet_ms) ? DEAD : NOTHING;
}

/* The scan runs downwards. A compaction between two calls moves blocks down, so it misses none. */
PyObject *table_garbage(PyObject *self, PyObject *args) {
    enum { PREFETCH = 16 };
    const Table *table = (const Table *)self;
    Py_ssize_t end, count, kept = 0;
    Due due;
    if (!PyArg_ParseTuple(args, "nnLLLy#", &end, &count, &due.expired_ms, &due.quiet_ms,
                          &due.grace_ms, &due.backups, &due.backups_size))
        return NULL;
    PyObject *lists[KEPT], *result = NULL;
    bool ok = true;
    for (int i = 0; i < KEPT; i++) ok = (lists[i] = ok ? PyList_New(0) : NULL) != NULL;
    if (end < 0 || end > (Py_ssize_t)table->used) end = table->used;
    while (ok && end > 0 && count > 0) {
        const Block *block = table->blocks[--end];
        if (end >= PREFETCH) {
            uintptr_t later = (uintptr_t)table->blocks[end - PREFETCH];
            __builtin_prefetch((const void *)later);
            __builtin_prefetch((const void *)(later + 80)); /* about where its expiry is */
        }
        if (block == NULL) continue;
        Fate fate = fate_of(block, &due);
        count--;
        kept += fate == KEPT;
        if (fate < KEPT) ok = append_new(lists[fate], key_object(block));
    }
    if (ok) result = Py_BuildValue("nOOOOn", end, lists[0], lists[1], lists[2], lists[3], kept);
    for (int i = 0; i < KEPT; i++) Py_XDECREF(lists[i]);
    return result;
}
