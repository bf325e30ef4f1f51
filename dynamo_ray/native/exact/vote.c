/* An owner's vote on a bulk round whose keys it all accepts: `BulkRules.vote` in C. */
#include "exact/acceptor.h"
#include "functions.h"

enum { BALLOTS = PARTITION_COLUMN + 1, CONTENTS, BASES, COLUMNS }; /* of an Accept */

/* Return whether a ballot is that of a write. A cutoff has no node id. */
static bool is_written(Slice ballot) {
    if (ballot.size < NODE_ID_SIZE) return ballot.size > 0;
    return read_u64(ballot.ptr + ballot.size - NODE_ID_SIZE) != 0;
}

static bool may_accept(const KeyState *own, Slice ballot, const Content *content, Slice base) {
    if (base.ptr == NULL) return compare_ballots(ballot, own->promised) >= 0;
    if (compare_ballots(ballot, own->promised) <= 0) return false;
    if (compare_ballots(latest_ballot(own), base) > 0) return false;
    if (own->accepted.size) return true;
    if (is_written(base)) return compare_ballots(base, own->watermark_promised) >= 0;
    return content->version > own->watermark.version &&
           compare_ids(content->forgotten, own->watermark.forgotten) >= 0;
}

/* Return whether the node accepts a key. If so, set its row of `updates`. Stores nothing. */
static bool accept_key(Acceptor *acceptor, Slice following, PyObject *columns, Py_ssize_t row,
                       PyObject *updates) {
    Slice ballot, bytes, base;
    Content content;
    KeyState own;
    bool is_accepted =
        read_key(acceptor, columns, row, &own) &&
        read_slice(cell(columns, BALLOTS, row), &ballot) &&
        read_slice(cell(columns, CONTENTS, row), &bytes) && decode_content(bytes, &content) &&
        read_slice(cell(columns, BASES, row), &base) &&
        has_acceptor_ids(ballot, own.acceptor_ids) &&
        memcmp(ballot.ptr + own.acceptor_ids.size, following.ptr, BALLOT_TAIL_SIZE) < 0 &&
        may_accept(&own, ballot, &content, base) &&
        set_update(updates, row, &own, new_register(own.acceptor_ids, following, ballot, bytes));
    Py_XDECREF(own.stored);
    return is_accepted;
}

/* Start or stop timing the lifetime of an accepted value, as `Acceptor.age_ms` does. */
static bool update_timer(Timers *timers, Place place, const Content *content, long long now_ms) {
    if (content->value.ptr == NULL || content->ttl_ms == 0) {
        stop_ttl(timers, place);
        return true;
    }
    return ttl_timer(timers, place, content->since) != NULL ||
           start_ttl(timers, place, content->since, now_ms, false);
}

/* accept_all(acceptor, following, columns, now_ms) */
PyObject *accept_all(PyObject *Py_UNUSED(module), PyObject *args) {
    Acceptor acceptor;
    PyObject *tail, *columns;
    long long now_ms;
    Slice following;
    if (!PyArg_ParseTuple(args, "O&OO!L", as_acceptor, &acceptor, &tail, &PyTuple_Type, &columns,
                          &now_ms))
        return NULL;
    Py_ssize_t count = PyTuple_GET_SIZE(columns) == COLUMNS ? row_count(columns) : -1;
    if (count < 0 || !read_slice(tail, &following) || following.size != BALLOT_TAIL_SIZE)
        Py_RETURN_NONE;
    PyObject *updates = new_updates(count);
    for (Py_ssize_t row = 0; updates != NULL && row < count; row++)
        if (!accept_key(&acceptor, following, columns, row, updates)) Py_CLEAR(updates);
    for (Py_ssize_t row = 0; updates != NULL && row < count; row++) {
        Content content;
        decode_content(slice_of(cell(columns, CONTENTS, row)), &content);
        Place place = {0};
        read_place(cell(columns, PARTITION_COLUMN, row), cell(columns, KEY_COLUMN, row), &place);
        if (!update_timer(acceptor.timers, place, &content, now_ms)) Py_CLEAR(updates);
    }
    return updates != NULL || PyErr_Occurred() ? updates : Py_NewRef(Py_None);
}
