/* Finds the exact keys that are or will be garbage: `GarbageRules.examine` and `removable` in C. */
#include "exact/acceptor.h"
#include "functions.h"

#define MAX_MS ((uint64_t)1 << 52) /* greater times are left to Python, so nothing overflows */

typedef struct {
    Acceptor acceptor;
    PyObject *expired, *tombstone, *promise; /* the members of Garbage */
    PyObject *found;
    long long now_ms, old_before_ms;
} Examiner;

/* All functions below that return a bool return false if Python must decide, or on error. */

static bool add_finding(Examiner *self, PyObject *place, PyObject *kind, long long wait_ms,
                        long long busy_ms) {
    append_new(self->found, Py_BuildValue("OOOLL", PyTuple_GET_ITEM(place, 0),
                                          PyTuple_GET_ITEM(place, 1), kind, wait_ms, busy_ms));
    return !PyErr_Occurred();
}

static bool stop_timing(Examiner *self, PyObject *place) {
    PyObject *timers = self->acceptor.ttl_started_at;
    if (PyDict_GET_SIZE(timers) == 0 || PyDict_GetItem(timers, place) == NULL) return true;
    if (PyDict_DelItem(timers, place)) return false;
    if (PyDict_GET_SIZE(timers) == 0) PyDict_Clear(timers); /* frees its table */
    return true;
}

static bool examine_register(Examiner *self, PyObject *place, Slice rest) {
    Slice promised, accepted;
    Content held;
    if (!take_ballot(&rest, &promised) || !take_ballot(&rest, &accepted)) return false;
    if (rest.size == 0)
        return stop_timing(self, place) && add_finding(self, place, self->promise, 0, 0);
    if (!decode_content(rest, &held)) return false;
    if (held.value.ptr != NULL && held.ttl_ms == 0) return stop_timing(self, place);

    Slice done = held.done;
    uint64_t written_ms =
        read_u64(done.size ? done.ptr + done.size - CONTENT_ENTRY : held.forgotten);
    if (written_ms > MAX_MS || held.ttl_ms > MAX_MS) return false;
    long long old_ms = (long long)written_ms + 1 - self->old_before_ms;
    if (held.value.ptr == NULL)
        return stop_timing(self, place) &&
               add_finding(self, place, self->tombstone, old_ms, old_ms);

    uint64_t age_ms;
    if (!observe_age(&self->acceptor, place, &held, self->now_ms, &age_ms)) return false;
    double end_ms = (double)held.ttl_ms * (held.has_no_margin ? 1 : MAX_DRIFT);
    long long wait_ms = (long long)end_ms + 1 - (long long)age_ms;
    long long busy_ms = rest.size <= SHORT_CONTENT_SIZE ? Py_MAX(wait_ms, old_ms) : wait_ms;
    return add_finding(self, place, self->expired, wait_ms, busy_ms);
}

static bool examine_key(Examiner *self, PyObject *place) {
    if (!is_place(place)) return false;
    PyObject *partition = PyTuple_GET_ITEM(place, 0), *key = PyTuple_GET_ITEM(place, 1);
    if (PyBytes_GET_SIZE(key) == 0) return true; /* the partition's metadata */
    PyObject *map = PyList_GetItem(self->acceptor.maps, PyLong_AsSsize_t(partition));
    PyObject *stored = map == NULL ? NULL : PyObject_CallMethodOneArg(map, names.get, key);
    Slice bytes;
    bool ok = stored != NULL && read_slice(stored, &bytes) &&
              (bytes.size ? examine_register(self, place, bytes) : stop_timing(self, place));
    Py_XDECREF(stored);
    return ok;
}

/* find_garbage(acceptor, places, kinds, now_ms, old_before_ms) */
PyObject *find_garbage(PyObject *Py_UNUSED(module), PyObject *args) {
    Examiner self;
    PyObject *places;
    if (!PyArg_ParseTuple(args, "O&O!(OOO)LL", as_acceptor, &self.acceptor, &PyTuple_Type, &places,
                          &self.expired, &self.tombstone, &self.promise, &self.now_ms,
                          &self.old_before_ms))
        return NULL;
    self.found = PyList_New(0);
    for (Py_ssize_t i = 0; self.found != NULL && i < PyTuple_GET_SIZE(places); i++)
        if (!examine_key(&self, PyTuple_GET_ITEM(places, i))) Py_CLEAR(self.found);
    return self.found != NULL || PyErr_Occurred() ? self.found : Py_NewRef(Py_None);
}

static const uint8_t *highest_id(const Content *content) {
    const uint8_t *id = content->forgotten;
    for (size_t at = 0; at < content->done.size; at += CONTENT_ENTRY)
        if (compare_ids(content->done.ptr + at, id) > 0) id = content->done.ptr + at;
    return id;
}

/* Return the Removable for a tombstone that was accepted under `ballot`, or else NULL. */
static PyObject *removable(const Acceptor *acceptor, PyObject *partition, PyObject *key,
                           PyObject *ballot) {
    PyObject *found = NULL;
    KeyState own;
    Content held;
    Slice stored, promised; /* unlike `own.promised`, without the partition's least promise */
    if (read_key(acceptor, partition, key, &own) && decode_content(own.content, &held) &&
        held.value.ptr == NULL && PyBytes_Check(ballot) &&
        compare_ballots(own.accepted, slice_of(ballot)) == 0 && read_slice(own.stored, &stored) &&
        take_ballot(&stored, &promised))
        found = Py_BuildValue("OONNK", partition, key, to_bytes(promised),
                              to_bytes((Slice){highest_id(&held), OPERATION_ID_SIZE}),
                              (unsigned long long)held.version);
    Py_XDECREF(own.stored);
    return found;
}

/* all_removable(acceptor, (partitions, keys, ballots)) */
PyObject *all_removable(PyObject *Py_UNUSED(module), PyObject *args) {
    enum { PARTITIONS, KEYS, BALLOTS, COLUMNS };
    Acceptor acceptor;
    PyObject *columns;
    if (!PyArg_ParseTuple(args, "O&O!", as_acceptor, &acceptor, &PyTuple_Type, &columns))
        return NULL;
    Py_ssize_t count = PyTuple_GET_SIZE(columns) == COLUMNS ? row_count(columns) : -1;
    PyObject *found = count < 0 ? NULL : PyList_New(count);
    for (Py_ssize_t row = 0; found != NULL && row < count; row++)
        set_or_clear(&found, (size_t)row,
                     removable(&acceptor, cell(columns, PARTITIONS, row), cell(columns, KEYS, row),
                               cell(columns, BALLOTS, row)));
    return found != NULL || PyErr_Occurred() ? found : Py_NewRef(Py_None);
}
