/* Turns a request's writes into the proposals of a bulk round: `BulkRules.propose` in C. */
#include "exact/acceptor.h"
#include "functions.h"

enum { KINDS = PARTITION_COLUMN + 1, VALUES, CONDITIONS, TTLS, IDS, COLUMNS }; /* of an Operate */

/* A ProposerState (core/exact/bulk_rules.py), and the request. */
typedef struct {
    Acceptor acceptor;
    PyObject *prepared, *in_rounds, *in_bulk, *columns, *settled_ms;
    Slice conditional, following, date;
    long long now_ms, wall_ms, bytes_left;
} Proposer;

static bool read_int(PyObject *object, int64_t *number) {
    int overflow = 1;
    *number = PyLong_Check(object) ? PyLong_AsLongLongAndOverflow(object, &overflow) : 0;
    return !overflow;
}

static bool read_count(PyObject *object, uint64_t *number) {
    return read_int(object, (int64_t *)number) && *number <= INT64_MAX;
}

static bool read_write(const Proposer *proposer, Py_ssize_t row, Write *write) {
    PyObject *columns = proposer->columns, *condition = cell(columns, CONDITIONS, row);
    write->has_condition = condition != Py_None;
    return read_count(cell(columns, KINDS, row), &write->kind) &&
           read_slice(cell(columns, VALUES, row), &write->value) &&
           (!write->has_condition || read_int(condition, &write->condition)) &&
           read_count(cell(columns, TTLS, row), &write->ttl_ms) &&
           read_count(proposer->settled_ms, &write->settled_ms) &&
           read_slice(cell(columns, IDS, row), &write->id) &&
           write->id.size == (write->kind == EXACT_GET ? 0 : OPERATION_ID_SIZE);
}

static bool is_ahead(const Write *write, long long wall_ms) {
    return wall_ms && read_u64(write->id.ptr) > (uint64_t)wall_ms + MAX_AHEAD_MS;
}

static bool depends_on_expiry(const Write *write) {
    uint64_t kind = write->kind;
    bool overwrites = kind == EXACT_PUT || kind == EXACT_SET || kind == EXACT_DELETE;
    return !overwrites || write->has_condition || write->ttl_ms == KEEP_TTL;
}

static PyObject *new_ballot(Slice ids, Slice tail) {
    PyObject *ballot = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(ids.size + tail.size));
    if (ballot == NULL) return NULL;
    memcpy(PyBytes_AS_STRING(ballot), ids.ptr, ids.size);
    memcpy(PyBytes_AS_STRING(ballot) + ids.size, tail.ptr, tail.size);
    return ballot;
}

/* Return the ballot that a majority promised with the key's last write, or NULL. */
static PyObject *prepared_ballot(PyObject *prepared, const KeyState *own) {
    Slice ballot, previous;
    if (prepared == NULL ||
        !PyArg_ParseTuple(prepared, "O&O&", as_slice, &ballot, as_slice, &previous))
        return NULL;
    if (compare_ballots(previous, own->accepted) != 0) return NULL;
    if (!has_acceptor_ids(ballot, own->acceptor_ids)) return NULL;
    return Py_NewRef(PyTuple_GET_ITEM(prepared, 0));
}

/* Promise a conditional ballot and return it, or NULL if a restart could lose the promise. */
static PyObject *promise_ballot(const Proposer *proposer, const KeyState *own) {
    const Acceptor *acceptor = &proposer->acceptor;
    Slice ids = own->acceptor_ids, tail = proposer->conditional;
    PyObject *ballot = new_ballot(ids, tail), *promised = NULL;
    if (ballot != NULL && compare_ballots(slice_of(ballot), own->promised) > 0 &&
        compare_ballots(slice_of(ballot), own->reserved) <= 0 && !acceptor->is_torn &&
        PyDict_Contains(acceptor->pending, own->partition) == 0 &&
        PyDict_Contains(acceptor->pending, own->key) == 0)
        promised = new_register(ids, tail, own->accepted, own->content);
    /* A table maintains its own key order, so `Registers.observers` need not be called. */
    if (promised == NULL || PyDict_SetItem(acceptor->changed, own->key, own->partition) ||
        PyObject_SetItem(own->map, own->key, promised))
        Py_CLEAR(ballot);
    Py_XDECREF(promised);
    return ballot;
}

static uint64_t remaining_ms(const Content *before, const Content *after, uint64_t age_ms) {
    uint64_t passed_ms = compare_ids(after->since, before->since) == 0 ? age_ms : 0;
    return after->ttl_ms > passed_ms ? after->ttl_ms - passed_ms : after->ttl_ms > 0;
}

/* Return the Proposal for a row, or NULL if it needs a round of its own or on error. */
static PyObject *propose_write(Proposer *proposer, Py_ssize_t row, PyObject *place,
                               const KeyState *own) {
    Content held = own->watermark;
    uint64_t age_ms = 0;
    Write write;
    Written written;
    if (!read_write(proposer, row, &write) || write.id.ptr == NULL) return NULL;
    uint64_t removed = own->watermark.version;
    write.floor = removed >= TIMED_VERSIONS ? removed - removed % FLOOR_STEP : 0;
    write.date = proposer->date;
    bool is_get = write.kind == EXACT_GET; /* proposed only if it must commit an expiry */
    if (is_get) write.id.ptr = NO_ID;
    if (is_ahead(&write, proposer->wall_ms)) return NULL;
    if (PySequence_Contains(proposer->in_rounds, place) != 0) return NULL;
    if (PySequence_Contains(proposer->in_bulk, place) != 0) return NULL;
    if (own->accepted.size && !decode_content(own->content, &held)) return NULL;
    if (held.ttl_ms &&
        !observe_age(&proposer->acceptor, own->place, &held, proposer->now_ms, &age_ms))
        return NULL;
    if (is_get && held.done.size >= sizeof written.done) return NULL;
    const Content before = after_expiry(held, age_ms), *after = is_get ? &before : &written.content;
    if (is_get ? before.version == held.version : !apply_write(&before, &write, &written))
        return NULL;
    if (after->version < held.version) return NULL; /* it has overflowed */

    PyObject *prepared = PyDict_GetItem(proposer->prepared, place);
    PyObject *ballot = prepared_ballot(prepared, own);
    Slice base = {NULL, 0}, sum = write.kind == EXACT_ADD ? after->value : (Slice){NULL, 0};
    if (ballot == NULL) {
        if (PyErr_Occurred() || proposer->conditional.size == 0) return NULL;
        if (before.ttl_ms && depends_on_expiry(&write)) return NULL;
        if ((ballot = promise_ballot(proposer, own)) == NULL) return NULL;
        base = latest_ballot(own);
    }
    unsigned long long version = is_get ? 0 : after->version;
    unsigned long long left_ms = remaining_ms(&before, after, age_ms);
    unsigned long long clock = Py_MAX(read_u64(after->forgotten), read_u64(write.id.ptr));
    PyObject *proposal = Py_BuildValue(
        "nO(NO)OOONNKNKK", row, place, new_ballot(own->acceptor_ids, proposer->following), ballot,
        own->key, own->partition, ballot, encode_content(after), bytes_or_none(base), version,
        bytes_or_none(sum), left_ms, clock);
    Py_DECREF(ballot);
    if (proposal && prepared && PyObject_DelItem(proposer->prepared, place)) Py_CLEAR(proposal);
    proposer->bytes_left -= (long long)(CONTENT_HEAD + after->done.size + after->value.size);
    return proposal;
}

static PyObject *propose_row(Proposer *proposer, Py_ssize_t row) {
    PyObject *place = NULL;
    KeyState own;
    if (read_key(&proposer->acceptor, proposer->columns, row, &own))
        place = PyTuple_Pack(2, own.partition, own.key);
    PyObject *proposal = place == NULL ? NULL : propose_write(proposer, row, place, &own);
    Py_XDECREF(place);
    Py_XDECREF(own.stored);
    return proposal;
}

/* propose(acceptor, columns, settled_ms, rows, state) */
PyObject *propose(PyObject *Py_UNUSED(module), PyObject *args) {
    Proposer self;
    PyObject *rows;
    if (!PyArg_ParseTuple(args, "O&O!OO!(O!OOO&O&LLLO&)", as_acceptor, &self.acceptor,
                          &PyTuple_Type, &self.columns, &self.settled_ms, &PyTuple_Type, &rows,
                          &PyDict_Type, &self.prepared, &self.in_rounds, &self.in_bulk, as_slice,
                          &self.conditional, as_slice, &self.following, &self.now_ms, &self.wall_ms,
                          &self.bytes_left, as_slice, &self.date))
        return NULL;
    Py_ssize_t count = PyTuple_GET_SIZE(self.columns) == COLUMNS ? row_count(self.columns) : -1;
    PyObject *proposals = PyList_New(0);
    for (Py_ssize_t i = 0; proposals && self.bytes_left >= 0 && i < PyTuple_GET_SIZE(rows); i++) {
        Py_ssize_t row = PyLong_AsSsize_t(PyTuple_GET_ITEM(rows, i));
        PyObject *proposal = row >= 0 && row < count ? propose_row(&self, row) : NULL;
        if (proposal != NULL) append_new(proposals, proposal);
        if (PyErr_Occurred()) Py_CLEAR(proposals);
    }
    return proposals;
}

/* Propose a tombstone for an expired value, by appending a row to the lists of a Tombstones. */
static void propose_tombstone(const Proposer *proposer, const KeyState *own, PyObject *lists) {
    Content held;
    uint64_t age_ms;
    if (!decode_content(own->content, &held) || held.value.ptr == NULL) return;
    if (held.version == UINT64_MAX) return;
    if (!observe_age(&proposer->acceptor, own->place, &held, proposer->now_ms, &age_ms)) return;
    const Content tombstone = after_expiry(held, age_ms);
    PyObject *ballot = tombstone.value.ptr ? NULL : promise_ballot(proposer, own);
    if (ballot == NULL) return;
    PyObject *row[] = {Py_NewRef(own->key),
                       Py_NewRef(own->partition),
                       ballot,
                       encode_content(&tombstone),
                       to_bytes(own->accepted),
                       PyLong_FromUnsignedLongLong(last_write_ms(&tombstone))};
    for (size_t i = 0; i < Py_ARRAY_LENGTH(row); i++)
        append_new(PyTuple_GET_ITEM(lists, i), row[i]);
}

/* propose_tombstones(acceptor, (keys, partitions), conditional, now_ms): `GarbageRules.expire`. */
PyObject *propose_tombstones(PyObject *Py_UNUSED(module), PyObject *args) {
    Proposer self = {0};
    if (!PyArg_ParseTuple(args, "O&O!O&L", as_acceptor, &self.acceptor, &PyTuple_Type,
                          &self.columns, as_slice, &self.conditional, &self.now_ms))
        return NULL;
    Py_ssize_t count = PyTuple_GET_SIZE(self.columns) == 2 ? row_count(self.columns) : -1;
    PyObject *lists = Py_BuildValue("[][][][][][]");
    for (Py_ssize_t row = 0; lists != NULL && row < count; row++) {
        KeyState own;
        if (read_key(&self.acceptor, self.columns, row, &own))
            propose_tombstone(&self, &own, lists);
        Py_XDECREF(own.stored);
        if (PyErr_Occurred()) Py_CLEAR(lists);
    }
    return lists;
}
