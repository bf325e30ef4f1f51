/* A storage node's fast path: its type for Python, which dispatches requests from frames.
 *
 * For each batch, call `begin`, then `take` per request, then `end` to get the replies and changes.
 *
 * The results are byte for byte those of the slow path (core/replica/replica.py), but no Python
 * object is created per message. The code works directly on the state machine's tables
 * (table/table.h) and dicts. A request that needs the slow path leaves them unchanged. */
#include "node/node.h"

#include "table/column.h"
#include "functions.h"

static_assert(MERGE == MINT + 1 && FETCH == MINT + 2, "kinds are indexes into Node.latency");
static_assert(MERGED == MINTED + 1 && FETCHED == MINTED + 2, "so are those of the replies");

/* Return whether a request passes the checks for deadline, partitions and epochs. */
static bool can_serve(Node *node, const Request *request) {
    uint64_t expires_ms = request->expires_ms;
    if (request->call % 2 == 0) return false; /* a one-way message, or a reply: wire/calls.py */
    if (expires_ms && expires_ms < node->now_ms) return false;
    if (request->kind == MINT) {
        if (!expires_ms || expires_ms > node->now_ms + node->limits.max_mint_ms) return false;
        if (!node->may_mint) return false;
    }
    size_t partitions = (size_t)PyList_GET_SIZE(node->maps);
    for (size_t i = 0; i < request->count; i++) {
        uint32_t partition = request->rows[i].partition;
        if (partition >= partitions) return false;
        if (!Py_IS_TYPE(PyList_GET_ITEM(node->maps, partition), &TableType)) return false;
        PyObject *epoch = PyTuple_GET_ITEM(node->epochs, partition);
        if (epoch == Py_None) return false; /* a slot of this partition is moving */
        if (memcmp(PyBytes_AS_STRING(epoch), request->epoch.ptr, EPOCH_SIZE) != 0) return false;
    }
    return true;
}

/* Return whether a request must wait for a later turn of the event loop (core/pace.py). */
static bool exceeds_slice(const Node *node, const Request *request) {
    return request->count > PASSING_KEYS && node->slice_keys &&
           node->slice_keys + request->count > SLICE_KEYS && node->now_ms < node->slicing_until_ms;
}

#ifndef NDEBUG
/* Return a sum over all that a request can change, which nearly every change alters. */
static size_t footprint(Node *node) {
    size_t sum = node->young->content + (size_t)PyDict_GET_SIZE(node->hints) +
                 (size_t)node->hint_room + change_count(node);
    for (uint32_t partition = 0; partition < PyList_GET_SIZE(node->maps); partition++)
        if (Py_IS_TYPE((PyObject *)table_at(node, partition), &TableType))
            sum += table_at(node, partition)->content;
    return sum;
}
#endif

int handle_request(Node *node, const uint8_t *payload, size_t size) {
    Request *request = &node->request;
    size_t reads = node->reads.size, writes = node->writes.size;
    size_t changes = change_count(node);
    uint64_t key_epoch = *last_key_epoch(node);
    int rc = 0;
    CHECK(node->in_batch);
    assert(PyGILState_Check());
#ifndef NDEBUG
    size_t before = footprint(node);
#endif
    /* Once the buffered replies exceed `batch_bytes`, the slow path applies flow control. */
    bool is_simple = reads + writes <= node->limits.batch_bytes &&
                     read_request(request, payload, size) && can_serve(node, request);
    node->is_postponed = is_simple && exceeds_slice(node, request);
    if (is_simple && !node->is_postponed)
        rc = request->kind == MINT    ? mint(node, request)
             : request->kind == MERGE ? merge(node, request)
             : request->kind == FETCH ? fetch(node, request)
                                      : fetch_exact(node, request);
    if (rc != 1) { /* roll back, so that only answered requests are logged */
        undo(node, changes);
        *last_key_epoch(node) = key_epoch;
        node->reads.size = reads;
        node->writes.size = writes;
    }
    if (rc == 1) node->slice_keys += request->count;
    if (rc == 1 && request->count <= PASSING_KEYS)
        node->slicing_until_ms = node->now_ms + SLICING_MS;
    assert(rc == 1 || footprint(node) == before); /* the slow path gets the request unchanged */
    return rc;
}

static bool get_buffer(Node *node, PyObject *arg, Py_buffer *bytes) {
    if (node->in_batch) return PyObject_GetBuffer(arg, bytes, PyBUF_SIMPLE) == 0;
    PyErr_SetString(PyExc_RuntimeError, "take() must be called between begin() and end()");
    return false;
}

static PyObject *node_take(Node *node, PyObject *payload) {
    Py_buffer bytes;
    if (!get_buffer(node, payload, &bytes)) return NULL;
    int rc = handle_request(node, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return rc < 0 ? NULL : node->is_postponed ? Py_NewRef(Py_None) : PyBool_FromLong(rc);
}

static PyObject *node_take_frames(Node *node, PyObject *chunk) {
    Py_buffer bytes;
    if (!get_buffer(node, chunk, &bytes)) return NULL;
    const uint8_t *pos = bytes.buf, *end = pos + bytes.len;
    Slice payload;
    int rc = 1;
    while (rc == 1 && (payload = frame_payload(pos, (size_t)(end - pos))).ptr != NULL) {
        rc = handle_request(node, payload.ptr, payload.size);
        if (rc == 1) pos = payload.ptr + payload.size;
    }
    size_t consumed = (size_t)(pos - (const uint8_t *)bytes.buf);
    PyBuffer_Release(&bytes);
    return rc < 0 ? NULL : PyLong_FromSize_t(consumed);
}

void clear_results(Node *node) {
    Py_CLEAR(node->changes);
    node->is_logged = false;
    Py_CLEAR(node->read_keys);
    Py_CLEAR(node->write_calls);
    clear_buffer(&node->reads);
    clear_buffer(&node->writes);
}

static void clear_batch(Node *node) {
    node->in_batch = false;
    clear_results(node);
    Py_CLEAR(node->ended);
    Py_CLEAR(node->young);
    Py_CLEAR(node->old);
    Py_CLEAR(node->owned);
    Py_CLEAR(node->doubted);
    Py_CLEAR(node->epochs);
    Py_CLEAR(node->hints);
    Py_CLEAR(node->pruned);
    if (node->last_key_epoch.obj != NULL) PyBuffer_Release(&node->last_key_epoch);
}

void undo_batch(Node *node) {
    CHECK(!node->is_logged);
    undo(node, 0);
    clear_batch(node);
}

static PyObject *node_begin(Node *node, PyObject *args) {
    PyObject *last_key_epoch, *ended, *young, *old, *owned, *doubted, *epochs, *hints, *pruned;
    const char *prefix;
    Py_ssize_t prefix_size;
    long long hint_room;
    unsigned long long delta_threshold, now_ms, wall_ms;
    if (!PyArg_ParseTuple(args, "y#OO!O!O!OOO!O!LKKKpLO!", &prefix, &prefix_size, &last_key_epoch,
                          &PySet_Type, &ended, &TableType, &young, &TableType, &old, &owned,
                          &doubted, &PyTuple_Type, &epochs, &PyDict_Type, &hints, &hint_room,
                          &delta_threshold, &now_ms, &wall_ms, &node->knows_time, &node->expired_ms,
                          &PyDict_Type, &pruned))
        return NULL;
    bool valid = (prefix_size == 0 || prefix_size == PREFIX_SIZE) && PyAnySet_Check(owned) &&
                 PyAnySet_Check(doubted) && PyTuple_GET_SIZE(epochs) == PyList_GET_SIZE(node->maps);
    if (!valid)
        return PyErr_Format(
            PyExc_ValueError,
            "begin() needs an empty or 22-byte writer prefix, sets of owned and doubted "
            "partitions, and one epoch per partition");
    clear_batch(node);
    if (PyObject_GetBuffer(last_key_epoch, &node->last_key_epoch, PyBUF_WRITABLE)) return NULL;
    if (node->last_key_epoch.len != 2 * sizeof(uint64_t)) {
        clear_batch(node);
        PyErr_SetString(PyExc_ValueError,
                        "the last key epoch and ticket must be a buffer of 128 bits");
        return NULL;
    }
    node->ended = Py_NewRef(ended);
    node->young = (Table *)Py_NewRef(young);
    node->old = (Table *)Py_NewRef(old);
    node->owned = Py_NewRef(owned);
    node->doubted = Py_NewRef(doubted);
    node->epochs = Py_NewRef(epochs);
    refresh_cache(node);
    node->hints = Py_NewRef(hints);
    node->pruned = Py_NewRef(pruned);
    if (!node->keeps_slice) node->slice_keys = 0;
    node->keeps_slice = false;
    node->now_ms = now_ms;
    node->wall_ms = wall_ms;
    node->hint_room = hint_room;
    node->limits.delta_threshold = delta_threshold;
    node->may_mint = prefix_size > 0;
    memcpy(node->prefix, prefix, (size_t)prefix_size);
    node->in_batch = true;
    Py_RETURN_NONE;
}

static PyObject *node_set_time_offset(Node *node, PyObject *offset_s) {
    return PyArg_Parse(offset_s, "d", &node->time_offset_s) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *node_end(Node *node, PyObject *Py_UNUSED(unused)) {
    if (!node->in_batch)
        return PyErr_Format(PyExc_RuntimeError, "end() was called without begin()");
    PyObject *read_keys = node->read_keys == NULL
                              ? PyList_New(0)
                              : new_column((PyObject *)node->read_keys, 0,
                                           (Py_ssize_t)node->read_keys->count, build_read_list);
    PyObject *results = PyObject_CallFunction(
        node->results, "NNNNO", buffer_bytes(&node->reads), read_keys, buffer_bytes(&node->writes),
        node->write_calls != NULL ? Py_NewRef(node->write_calls) : PyList_New(0),
        change_count(node) ? (PyObject *)node->changes : Py_None);
    if (results == NULL) undo(node, 0); /* the maps must not keep unlogged changes */
    clear_batch(node);
    return results;
}

static PyObject *node_record_latency(Node *node, PyObject *const *args, Py_ssize_t count) {
    uint64_t counts[3] = {0, 0, 0};
    if (count != 2 || !PyBytes_CheckExact(args[0]))
        return PyErr_Format(PyExc_TypeError,
                            "record_latency() takes the reply frames as bytes, and seconds");
    double seconds = PyFloat_AsDouble(args[1]);
    if (PyErr_Occurred()) return NULL;
    const uint8_t *pos = slice_of(args[0]).ptr, *end = pos + PyBytes_GET_SIZE(args[0]);
    while (end - pos > FRAME_HEAD) {
        size_t size = read_u32(pos + FRAME_LENGTH_AT);
        if (size > (size_t)(end - pos) - FRAME_HEAD) break;
        Reader reader = {pos + FRAME_HEAD, pos + FRAME_HEAD + size, false};
        read_array(&reader);
        read_uint(&reader); /* the call */
        uint64_t kind = read_uint(&reader);
        if (kind == FETCHED_EXACT) kind = FETCHED;
        if (kind >= MINTED && kind <= FETCHED) counts[kind - MINTED]++;
        pos += FRAME_HEAD + size;
    }
    for (int i = 0; i < 3; i++)
        if (counts[i]) hist_record(&node->latency[i], seconds, counts[i]);
    Py_RETURN_NONE;
}

static PyObject *node_latencies(Node *node, PyObject *Py_UNUSED(unused)) {
    return Py_BuildValue("NNNNN", hist_to_tuple(&node->latency[0]),
                         hist_to_tuple(&node->latency[1]), hist_to_tuple(&node->latency[2]),
                         hist_to_tuple(&node->bulk.latency[0]),
                         hist_to_tuple(&node->bulk.latency[1]));
}

/* Node(maps, FastResults, max_mint_ms, batch_bytes, siblings, sibling_bytes) */
static int node_init(Node *node, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    PyObject *maps, *results;
    NodeLimits *limits = &node->limits;
    if (!PyArg_ParseTuple(args, "O!OKKKK", &PyList_Type, &maps, &results, &limits->max_mint_ms,
                          &limits->batch_bytes, &limits->siblings, &limits->sibling_bytes))
        return -1;
    if (!are_tables(maps)) return -1;
    Py_XSETREF(node->maps, Py_NewRef(maps));
    Py_XSETREF(node->results, Py_NewRef(results));
    return 0;
}

static void node_dealloc(Node *node) {
    clear_batch(node);
    clear_node_serving(&node->serving);
    Py_CLEAR(node->bulk.borrowed);
    Py_CLEAR(node->bulk.log.borrowed);
    clear_exact_keys(&node->exact);
    Py_CLEAR(node->maps);
    Py_CLEAR(node->results);
    PyMem_Free(node->request.rows);
    Py_CLEAR(node->cached_owned);
    Py_CLEAR(node->cached_doubted);
    PyMem_Free(node->complete);
    PyMem_Free(node->stored_ids.ptr);
    PyMem_Free(node->delta.ptr);
    free_merge(&node->merge);
    PyMem_Free(node->reads.ptr);
    PyMem_Free(node->writes.ptr);
    Py_TYPE(node)->tp_free(node);
}

static PyMethodDef node_methods[] = {
    {"begin", (PyCFunction)node_begin, METH_VARARGS,
     "Start a batch with the node's current state."},
    {"begin_exact", (PyCFunction)node_begin_exact, METH_VARARGS,
     "Start to answer quorum reads of exact keys."},
    {"take", (PyCFunction)node_take, METH_O,
     "Process the request in a frame's payload. Return False if it needs the slow path."},
    {"take_frames", (PyCFunction)node_take_frames, METH_O,
     "Process request frames until one needs the slow path. Return the bytes consumed."},
    {"merge_block", (PyCFunction)node_merge_block, METH_VARARGS,
     "merge_block(keys, partitions, states, row): merge from `row` on. Return the first row that "
     "needs Python, or the number of rows."},
    {"set_time_offset", (PyCFunction)node_set_time_offset, METH_O,
     "Set the cluster's time minus the monotonic time, for inline serving."},
    {"end", (PyCFunction)node_end, METH_NOARGS,
     "Finish the batch, and return its replies and changes as FastResults."},
    {"record_latency", (PyCFunction)(void (*)(void))node_record_latency, METH_FASTCALL,
     "Record the given latency, in seconds, for each of the given reply frames."},
    {"latencies", (PyCFunction)node_latencies, METH_NOARGS,
     "Return the latency histograms of mints, merges, fetches, exact operations and votes."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef node_members[] = {
    {"changes", T_OBJECT, offsetof(Node, changes), READONLY, "The current batch's changes."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject NodeType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Node",
    .tp_doc = "A storage node's fast path for simple mints, merges and fetches.",
    .tp_basicsize = sizeof(Node),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)node_init,
    .tp_dealloc = (destructor)node_dealloc,
    .tp_methods = node_methods,
    .tp_members = node_members,
};

int add_node(PyObject *module) {
    PyTypeObject *types[] = {&ReadBatchType, &ColumnType, &ChangesType};
    for (size_t i = 0; i < sizeof types / sizeof *types; i++)
        if (PyType_Ready(types[i])) return -1;
    return PyModule_AddType(module, &NodeType);
}
