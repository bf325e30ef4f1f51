/* Finds the exact keys that are or will be garbage: `GarbageRules` (core/exact/gc_rules.py) in C.
 */
#include "exact/acceptor.h"
#include "functions.h"

#define MAX_MS ((uint64_t)1 << 52) /* greater times are left to Python, so nothing overflows */

typedef enum { EXPIRED_VALUE, OLD_TOMBSTONE, LONE_PROMISE, NO_GARBAGE } Garbage;

/* The acceptor, a Timing, and the arguments that only `enqueue` has. */
typedef struct {
    Acceptor acceptor;
    long long now_ms, old_before_ms, turn_ms, period_ms;
    int is_busy;
    PyObject *ranks, *queues, *kinds[NO_GARBAGE];
} Examiner;

/* The result of `_examine`. */
typedef struct {
    Garbage kind;
    long long wait_ms, later_ms;
} Finding;

/* All functions below that return a bool return false if Python must decide, or on error. */

/* Examine a tombstone, or a value with a TTL. */
static bool examine_content(const Examiner *self, Place place, const Content *held, long rank,
                            Finding *found) {
    uint64_t written_ms = last_write_ms(held);
    if (written_ms > MAX_MS || held->ttl_ms > MAX_MS) return false;
    long long old_ms = (long long)written_ms + 1 - self->old_before_ms;
    *found = (Finding){OLD_TOMBSTONE, old_ms, rank * self->turn_ms};
    /* Python checks a tombstone from the future against the partition's watermark. */
    if (held->value.ptr == NULL) return old_ms <= 2 * self->turn_ms + 1;

    const Timer *timer = ttl_timer(self->acceptor.timers, place, held->since);
    if (timer == NULL) return false;
    double end_ms = (double)held->ttl_ms * (held->has_no_margin ? 1 : MAX_DRIFT);
    long long wait_ms = (long long)end_ms + 1 - (self->now_ms - timer->seen_ms);
    bool is_short = CONTENT_HEAD + held->done.size + held->value.size <= SHORT_CONTENT_SIZE;
    bool may_postpone = (rank > 0 || self->is_busy) && is_short;
    if (may_postpone && wait_ms < old_ms && old_ms <= wait_ms + self->turn_ms) wait_ms = old_ms;
    *found = (Finding){EXPIRED_VALUE, wait_ms, found->later_ms};
    return true;
}

static bool examine_register(const Examiner *self, Place place, Slice stored, PyObject *partition,
                             Finding *found) {
    Slice promised, accepted, rest = stored;
    Content held = {0};
    if (stored.size && !(take_ballot(&rest, &promised) && take_ballot(&rest, &accepted)))
        return false;
    if (rest.size && !decode_content(rest, &held)) return false;
    bool has_value = held.value.ptr != NULL;
    if (!has_value || held.ttl_ms == 0) stop_ttl(self->acceptor.timers, place);
    *found = (Finding){.kind = NO_GARBAGE};
    if (stored.size == 0 || (has_value && held.ttl_ms == 0)) return true;
    PyObject *rank = PyDict_GetItemWithError(self->ranks, partition);
    if (rank == NULL || !PyLong_Check(rank)) return false;
    *found = (Finding){LONE_PROMISE, -self->turn_ms, self->turn_ms};
    return rest.size == 0 || examine_content(self, place, &held, PyLong_AsLong(rank), found);
}

static bool schedule(const Examiner *self, Place place, Finding found) {
    if (found.kind == NO_GARBAGE) {
        unschedule_key(self->acceptor.timers, place);
        return true;
    }
    long long due_ms = self->now_ms + Py_MAX(found.wait_ms, 0) + found.later_ms;
    long long shift_ms = (place.partition * BUCKET_MS - due_ms) % self->period_ms;
    due_ms += shift_ms < 0 ? shift_ms + self->period_ms : shift_ms;
    return schedule_key(self->acceptor.timers, place, due_ms, self->now_ms);
}

static bool enqueue(const Examiner *self, PyObject *partition, PyObject *key, Place place,
                    Finding found) {
    if (found.kind == NO_GARBAGE) return true;
    long long left_ms = found.wait_ms + found.later_ms;
    if (left_ms > 0)
        return schedule_key(self->acceptor.timers, place, self->now_ms + left_ms, self->now_ms);
    PyObject *id = PyTuple_Pack(2, partition, self->kinds[found.kind]);
    PyObject *queue = id == NULL ? NULL : PyObject_GetItem(self->queues, id);
    bool ok = queue != NULL && PyObject_SetItem(queue, key, Py_None) == 0;
    Py_XDECREF(queue);
    Py_XDECREF(id);
    return ok;
}

static bool examine_key(const Examiner *self, PyObject *columns, Py_ssize_t row) {
    PyObject *partition = cell(columns, PARTITION_COLUMN, row),
             *key = cell(columns, KEY_COLUMN, row);
    Place place;
    Slice bytes;
    Finding found;
    prefetch_registers(self->acceptor.maps, self->acceptor.timers,
                       PyTuple_GET_ITEM(columns, PARTITION_COLUMN),
                       PyTuple_GET_ITEM(columns, KEY_COLUMN), row);
    if (!read_place(partition, key, &place)) return false;
    if (place.key.bytes.size == 0) return true; /* the partition's metadata */
    PyObject *map = PyList_GetItem(self->acceptor.maps, place.partition);
    PyObject *stored = map == NULL ? NULL : stored_register(map, key);
    bool ok = stored != NULL && read_slice(stored, &bytes) &&
              examine_register(self, place, bytes, partition, &found);
    Py_XDECREF(stored);
    if (!ok) return false;
    return self->queues ? enqueue(self, partition, key, place, found)
                        : schedule(self, place, found);
}

/* find_garbage(acceptor, (keys, partitions), timing[, queues, kinds]): `schedule` or `enqueue`. */
PyObject *find_garbage(PyObject *Py_UNUSED(module), PyObject *args) {
    Examiner self = {.kinds = {Py_None, Py_None, Py_None}};
    PyObject *columns;
    if (!PyArg_ParseTuple(args, "O&O!(LLLpLO!)|O(OOO)", as_acceptor, &self.acceptor, &PyTuple_Type,
                          &columns, &self.now_ms, &self.old_before_ms, &self.turn_ms, &self.is_busy,
                          &self.period_ms, &PyDict_Type, &self.ranks, &self.queues,
                          &self.kinds[EXPIRED_VALUE], &self.kinds[OLD_TOMBSTONE],
                          &self.kinds[LONE_PROMISE]))
        return NULL;
    Py_ssize_t row = 0, count = PyTuple_GET_SIZE(columns) == 2 ? row_count(columns) : -1;
    while (row < count && self.period_ms > 0 && examine_key(&self, columns, row)) row++;
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(row);
}

static const uint8_t *highest_id(const Content *content) {
    const uint8_t *id = content->forgotten;
    for (size_t at = 0; at < content->done.size; at += CONTENT_ENTRY)
        if (compare_ids(content->done.ptr + at, id) > 0) id = content->done.ptr + at;
    return id;
}

/* The GC watermark for a run of keys of one partition. `owner` holds the bytes of `promised`. */
typedef struct {
    PyObject *partition, *owner;
    Slice promised;
    uint8_t id[OPERATION_ID_SIZE];
    unsigned long long version;
} Watermark;

/* Append (partition, promised, id, version) to `marks` if a run has begun, and reset `mark`. */
static bool end_run(Watermark *mark, PyObject *marks) {
    bool ok = mark->owner == NULL ||
              append_new(marks, Py_BuildValue("ONNK", mark->partition, to_bytes(mark->promised),
                                              to_bytes((Slice){mark->id, OPERATION_ID_SIZE}),
                                              mark->version));
    Py_XDECREF(mark->owner);
    *mark = (Watermark){0};
    return ok;
}

/* Raise `mark` to cover a key. Returns false unless it has a tombstone accepted under `ballot`. */
static bool cover_tombstone(Watermark *mark, const KeyState *own, PyObject *ballot) {
    Content held;
    Slice stored, promised; /* unlike `own->promised`, without the partition's least promise */
    if (!decode_content(own->content, &held) || held.value.ptr != NULL) return false;
    if (!PyBytes_Check(ballot) || compare_ballots(own->accepted, slice_of(ballot)) != 0)
        return false;
    if (!read_slice(own->stored, &stored) || !take_ballot(&stored, &promised)) return false;
    if (mark->owner == NULL || compare_ballots(promised, mark->promised) > 0) {
        Py_XSETREF(mark->owner, Py_NewRef(own->stored));
        mark->promised = promised;
    }
    const uint8_t *id = highest_id(&held);
    if (compare_ids(id, mark->id) > 0) memcpy(mark->id, id, OPERATION_ID_SIZE);
    mark->version = Py_MAX(mark->version, held.version);
    mark->partition = own->partition;
    return true;
}

/* all_removable(acceptor, (keys, partitions, ballots)) */
PyObject *all_removable(PyObject *Py_UNUSED(module), PyObject *args) {
    enum { BALLOTS = PARTITION_COLUMN + 1, COLUMNS };
    Acceptor acceptor;
    PyObject *columns;
    if (!PyArg_ParseTuple(args, "O&O!", as_acceptor, &acceptor, &PyTuple_Type, &columns))
        return NULL;
    Py_ssize_t count = PyTuple_GET_SIZE(columns) == COLUMNS ? row_count(columns) : -1;
    PyObject *deletions = count < 0 ? NULL : new_updates(count);
    PyObject *marks = deletions == NULL ? NULL : PyList_New(0);
    Watermark mark = {0};
    for (Py_ssize_t row = 0; marks != NULL && row < count; row++) {
        KeyState own; /* within a run, `own.partition` is one object */
        if (!read_key(&acceptor, columns, row, &own) ||
            (own.partition != mark.partition && !end_run(&mark, marks)) ||
            !cover_tombstone(&mark, &own, cell(columns, BALLOTS, row)))
            Py_CLEAR(marks);
        else set_update(deletions, row, &own, Py_NewRef(Py_None));
        Py_XDECREF(own.stored);
    }
    if (marks != NULL && !end_run(&mark, marks)) Py_CLEAR(marks);
    Py_XDECREF(mark.owner);
    if (marks != NULL) return Py_BuildValue("NN", deletions, marks);
    Py_XDECREF(deletions);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}
