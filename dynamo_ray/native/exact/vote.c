/* An owner's vote on a bulk round whose keys it all accepts: `BulkRules.vote` in C. */
#include "exact/acceptor.h"
#include "functions.h"

enum { KEYS, PARTITIONS, BALLOTS, CONTENTS, BASES, COLUMNS }; /* of an Accept */

/* Return whether a ballot is that of a write. A cutoff has no node id. */
static bool is_written(Slice ballot) {
    if (ballot.size < NODE_ID_SIZE) return ballot.size > 0;
    return read_u64(ballot.ptr + ballot.size - NODE_ID_SIZE) != 0;
}

static bool may_accept(const KeyState *own, Slice ballot, const Content *content, Slice base) {
    if (base.ptr == NULL) return compare_ballots(ballot, own->promised) >= 0;
    if (compare_ballots(ballot, own->promised) <= 0) return false;
    if (compare_ballots(latest_ballot(own), base) > 0) return false;
    if (is_written(base) || own->accepted.size) return true;
    return content->version > own->watermark.version &&
           compare_ids(content->forgotten, own->watermark.forgotten) >= 0;
}

/* Return (partition, key, register) for an accepted key, or else NULL. Changes nothing. */
static PyObject *accept_key(const Acceptor *acceptor, Slice following, PyObject *columns,
                            Py_ssize_t row) {
    PyObject *partition = cell(columns, PARTITIONS, row), *key = cell(columns, KEYS, row);
    PyObject *accepted = NULL;
    Slice ballot, bytes, base;
    Content content;
    KeyState own;
    if (read_key(acceptor, partition, key, &own) &&
        read_slice(cell(columns, BALLOTS, row), &ballot) &&
        read_slice(cell(columns, CONTENTS, row), &bytes) && decode_content(bytes, &content) &&
        read_slice(cell(columns, BASES, row), &base) &&
        has_acceptor_ids(ballot, own.acceptor_ids) &&
        memcmp(ballot.ptr + own.acceptor_ids.size, following.ptr, BALLOT_TAIL_SIZE) < 0 &&
        may_accept(&own, ballot, &content, base))
        accepted = Py_BuildValue("OON", partition, key,
                                 new_register(own.acceptor_ids, following, ballot, bytes));
    Py_XDECREF(own.stored);
    return accepted;
}

/* Start or stop timing the lifetime of an accepted value, as `Acceptor.age_ms` does. */
static bool update_timer(PyObject *timers, PyObject *place, const Content *content, PyObject *now) {
    PyObject *timer = PyDict_GetItem(timers, place), *seen_ms;
    Slice timed = {NULL, 0}, since = {content->since, OPERATION_ID_SIZE};
    if (content->value.ptr == NULL || content->ttl_ms == 0) {
        if (timer != NULL && PyDict_DelItem(timers, place)) return false;
        if (PyDict_GET_SIZE(timers) == 0) PyDict_Clear(timers); /* frees its table */
        return true;
    }
    if (timer != NULL && !PyArg_ParseTuple(timer, "O&O", as_slice, &timed, &seen_ms)) return false;
    if (are_equal(timed, since)) return true;
    timer = Py_BuildValue("NO", to_bytes(since), now);
    bool ok = timer != NULL && PyDict_SetItem(timers, place, timer) == 0;
    Py_XDECREF(timer);
    return ok;
}

/* accept_all(acceptor, following, columns, now_ms) */
PyObject *accept_all(PyObject *Py_UNUSED(module), PyObject *args) {
    Acceptor acceptor;
    PyObject *tail, *columns, *now;
    Slice following;
    if (!PyArg_ParseTuple(args, "O&OO!O", as_acceptor, &acceptor, &tail, &PyTuple_Type, &columns,
                          &now))
        return NULL;
    Py_ssize_t count = PyTuple_GET_SIZE(columns) == COLUMNS ? row_count(columns) : -1;
    if (count < 0 || !read_slice(tail, &following) || following.size != BALLOT_TAIL_SIZE)
        Py_RETURN_NONE;
    PyObject *rows = PyList_New(count);
    for (Py_ssize_t row = 0; rows != NULL && row < count; row++)
        set_or_clear(&rows, (size_t)row, accept_key(&acceptor, following, columns, row));
    for (Py_ssize_t row = 0; rows != NULL && row < count; row++) {
        Content content;
        decode_content(slice_of(cell(columns, CONTENTS, row)), &content);
        PyObject *place = PyTuple_GetSlice(PyList_GET_ITEM(rows, row), 0, 2);
        if (place == NULL || !update_timer(acceptor.ttl_started_at, place, &content, now))
            Py_CLEAR(rows);
        Py_XDECREF(place);
    }
    return rows != NULL || PyErr_Occurred() ? rows : Py_NewRef(Py_None);
}
