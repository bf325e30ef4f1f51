/* A coordinator's fast path: handles simple requests, from the client's request to the answer.
 *
 * The `submit` methods send Mint, Fetch or Operate to the owners. The `take` methods process
 * the owners' replies, and send Merge messages after a mint. `end` returns the answers for clients.
 *
 * This replaces core/coordination/coordinator.py while the nodes of a route reply as
 * expected. Otherwise the request falls back to the slow path: `end` reports the messages sent
 * and received so far, and the state machines continue from there.
 *
 * This file defines the Python type. The others in this folder have the steps of a request. */
#include "coordinator/coordinator.h"

/* ---- the interface for Python */

static PyObject *coord_begin(Coordinator *coord, PyObject *const *args, Py_ssize_t count) {
    double now = count == 2 ? PyFloat_AsDouble(args[0]) : -1;
    unsigned long long wall_ms = count == 2 ? PyLong_AsUnsignedLongLong(args[1]) : 0;
    if (PyErr_Occurred()) return NULL;
    if (count != 2 || !(now > 0))
        return PyErr_Format(PyExc_ValueError, "begin() takes 2 arguments: now (> 0) and wall_ms");
    coord->now = now;
    coord->wall_ms = wall_ms;
    Py_RETURN_NONE;
}

/* end(): flush the messages to nodes, and return (answers, requests for the slow path), or None if
 * Python has nothing to do. Each request is (handle, is answered, messages sent, payload or None,
 * the slow nodes that it avoided or None). */
static PyObject *coord_end(Coordinator *coord, PyObject *Py_UNUSED(unused)) {
    if (!flush_peers(coord)) return NULL;
    if (coord->fallback.first == NULL && PyList_GET_SIZE(coord->answers) == 0 &&
        !lacks_timer(coord))
        Py_RETURN_NONE;
    double now;
    if (coord->clock == NULL || !read_clock(coord->clock, &now)) now = coord->now;
    PyErr_Clear();
    record_latencies(coord, now);
    PyObject *fresh = PyList_New(0), *fallback = PyList_New(0);
    bool ok = fresh != NULL && fallback != NULL;
    for (Pending *req = coord->fallback.first; ok && req != NULL; req = req->next) {
        if (!(ok = report_request(coord, req))) break;
        PyObject *item = Py_BuildValue(
            "OONy#O", req->handle, req->is_answered ? Py_True : Py_False, messages_of(req),
            req->payload.ptr, (Py_ssize_t)req->payload.size, req->slow ? req->slow : Py_None);
        ok = append_new(fallback, item);
    }
    PyObject *result = ok ? PyTuple_Pack(2, coord->answers, fallback) : NULL;
    Py_XDECREF(fallback);
    if (result == NULL) { /* nothing is lost: the next `end` returns these results */
        Py_XDECREF(fresh);
        return NULL;
    }
    free_list(coord, &coord->fallback);
    Py_SETREF(coord->answers, fresh);
    return result;
}

/* ---- hooks that wire/connections.py calls around each chunk of bytes received from a node */

/* set_callbacks(monotonic, wall_ms, callback): `end_chunk` passes its result to `callback`. */
static PyObject *coord_set_callbacks(Coordinator *coord, PyObject *args) {
    PyObject *clock, *wall, *callback;
    if (!PyArg_ParseTuple(args, "OOO", &clock, &wall, &callback)) return NULL;
    Py_XSETREF(coord->clock, Py_NewRef(clock));
    Py_XSETREF(coord->wall, Py_NewRef(wall));
    Py_XSETREF(coord->callback, Py_NewRef(callback));
    Py_RETURN_NONE;
}

static PyObject *coord_begin_chunk(Coordinator *coord, PyObject *Py_UNUSED(size)) {
    if (coord->in_flight == 0) Py_RETURN_FALSE;
    PyObject *now = PyObject_CallNoArgs(coord->clock);
    PyObject *wall = now == NULL ? NULL : PyObject_CallNoArgs(coord->wall);
    PyObject *const args[2] = {now, wall};
    bool ok = wall != NULL && succeeded(coord_begin(coord, args, 2));
    Py_XDECREF(now);
    Py_XDECREF(wall);
    return ok ? Py_NewRef(Py_True) : NULL;
}

static PyObject *coord_end_chunk(Coordinator *coord, PyObject *Py_UNUSED(connection)) {
    PyObject *ended = coord_end(coord, NULL);
    if (ended == NULL || ended == Py_None) return ended;
    PyObject *result = PyObject_CallOneArg(coord->callback, ended);
    Py_DECREF(ended);
    return result;
}

static PyObject *stats_tuple(const OpStats *stats) {
    return Py_BuildValue("KN", (unsigned long long)stats->keys, hist_to_tuple(&stats->latency));
}

static PyObject *coord_stats(Coordinator *coord, PyObject *Py_UNUSED(unused)) {
    return Py_BuildValue("NNNN", stats_tuple(&coord->stats[0]), stats_tuple(&coord->stats[1]),
                         stats_tuple(&coord->stats[2]), stats_tuple(&coord->stats[3]));
}

/* sign_with(mac_key, token_prefix): change the key of contexts. */
static PyObject *coord_sign_with(Coordinator *coord, PyObject *args) {
    const char *key, *head;
    Py_ssize_t key_size, head_size;
    if (!PyArg_ParseTuple(args, "y#y#", &key, &key_size, &head, &head_size)) return NULL;
    if (key_size < 1 || key_size > 64 || head_size != sizeof coord->token_prefix) {
        PyErr_SetString(PyExc_ValueError,
                        "sign_with needs a MAC key of 1 to 64 bytes and a 2-byte token prefix");
        return NULL;
    }
    mac_init(&coord->mac_key, (const uint8_t *)key, (size_t)key_size);
    memcpy(coord->token_prefix, head, sizeof coord->token_prefix);
    Py_RETURN_NONE;
}

static int coord_init(Coordinator *coord, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    const char *key, *head;
    Py_ssize_t key_size, head_size;
    unsigned long long key_bytes, value_bytes, batch_keys, batch_bytes;
    if (!PyArg_ParseTuple(args, "y#y#KKKKdII", &key, &key_size, &head, &head_size, &key_bytes,
                          &value_bytes, &batch_keys, &batch_bytes, &coord->linger_s,
                          &coord->default_r, &coord->default_w))
        return -1;
    if (coord->answers != NULL || key_size < 1 || key_size > 64 ||
        head_size != sizeof coord->token_prefix) {
        PyErr_SetString(
            PyExc_ValueError,
            "Coordinator needs a MAC key of 1 to 64 bytes and a 2-byte token prefix, and can be "
            "initialized only once");
        return -1;
    }
    mac_init(&coord->mac_key, (const uint8_t *)key, (size_t)key_size);
    memcpy(coord->token_prefix, head, sizeof coord->token_prefix);
    coord->limits = (Limits){key_bytes, value_bytes, batch_keys, batch_bytes};
    coord->answers = PyList_New(0);
    return coord->answers == NULL ? -1 : 0;
}

/* Requests in flight refer to their callers, which may refer to this object. */
static int coord_traverse(Coordinator *coord, visitproc visit, void *arg) {
    const List *lists[] = {&coord->open, &coord->lingering, &coord->fallback};
    for (size_t i = 0; i < coord->peer_count; i++) {
        Py_VISIT(coord->peers[i].connection);
        Py_VISIT(coord->peers[i].conn);
    }
    for (int i = 0; i < 3; i++)
        for (Pending *req = lists[i]->first; req != NULL; req = req->next) {
            Py_VISIT(req->handle);
            Py_VISIT(req->client);
        }
    const Backlog *backlogs[] = {&coord->backlog, &coord->for_python};
    for (int i = 0; i < 2; i++)
        for (Waiting *one = backlogs[i]->first; one != NULL; one = one->next) Py_VISIT(one->client);
    Py_VISIT(coord->serving.handler);
    Py_VISIT(coord->activity.samples);
    Py_VISIT(coord->activity.slowest);
    Py_VISIT(coord->answers);
    Py_VISIT(coord->clock);
    Py_VISIT(coord->wall);
    Py_VISIT(coord->callback);
    return 0;
}

static int coord_clear(Coordinator *coord) {
    free_list(coord, &coord->open);
    free_list(coord, &coord->lingering);
    free_list(coord, &coord->fallback);
    while (coord->backlog.count) free_waiting(backlog_pop(&coord->backlog));
    while (coord->for_python.count) free_waiting(backlog_pop(&coord->for_python));
    for (size_t i = 0; i < coord->peer_count; i++) {
        Py_CLEAR(coord->peers[i].connection);
        Py_CLEAR(coord->peers[i].conn);
    }
    for (int i = 0; i < KEY_KINDS; i++) Py_CLEAR(coord->hedging[i].slow);
    Py_CLEAR(coord->serving.handler);
    Py_CLEAR(coord->activity.samples);
    Py_CLEAR(coord->activity.slowest);
    Py_CLEAR(coord->answers);
    Py_CLEAR(coord->clock);
    Py_CLEAR(coord->wall);
    Py_CLEAR(coord->callback);
    return 0;
}

static void coord_dealloc(Coordinator *coord) {
    PyObject_GC_UnTrack(coord);
    coord_clear(coord);
    for (size_t i = 0; i < coord->peer_count; i++) {
        PyMem_Free(coord->peers[i].out.ptr);
        PyMem_Free(coord->peers[i].calls.ptr);
    }
    free_routes(coord);
    PyMem_Free(coord->peers);
    PyMem_Free(coord->parsed.rows);
    for (int i = 0; i < REQUEST_KINDS; i++) PyMem_Free(coord->stats[i].starts.ptr);
    free_merge(&coord->merge);
    PyMem_Free(coord->delayed.ptr);
    PyMem_Free(coord->missed_ms.ptr);
    PyMem_Free(coord->body.ptr);
    PyMem_Free(coord->macs.ptr);
    Py_TYPE(coord)->tp_free(coord);
}

static PyMethodDef coord_methods[] = {
    {"set_routes", (PyCFunction)coord_set_routes, METH_VARARGS, "Set the route of each partition."},
    {"connect", (PyCFunction)coord_connect, METH_VARARGS, "Set a node's connection and distance."},
    {"take_activity", (PyCFunction)coord_take_activity, METH_NOARGS,
     "Return and forget (samples or None, the slowest request or None, the slow requests)."},
    {"sign_with", (PyCFunction)coord_sign_with, METH_VARARGS, "Set the key of contexts."},
    {"begin", (PyCFunction)(void (*)(void))coord_begin, METH_FASTCALL,
     "Set the current time, which is used until the next call."},
    {"submit", (PyCFunction)coord_submit, METH_VARARGS,
     "Start a request and return its admission cost, or 0 if it needs the slow path."},
    {"submit_frames", (PyCFunction)(void (*)(void))coord_submit_frames, METH_FASTCALL,
     "Start the leading simple requests in a client's bytes. Return the bytes consumed."},
    {"submit_payload", (PyCFunction)(void (*)(void))coord_submit_payload, METH_FASTCALL,
     "Start a client's request. Return False if it needs the slow path or was not admitted."},
    {"take", (PyCFunction)(void (*)(void))coord_take, METH_FASTCALL,
     "Process a node's reply. Return False if the slow path must handle it."},
    {"take_frames", (PyCFunction)(void (*)(void))coord_take_frames, METH_FASTCALL,
     "Process a node's reply frames until one needs the slow path. Return the bytes consumed."},
    {"set_callbacks", (PyCFunction)coord_set_callbacks, METH_VARARGS,
     "Set the time sources and result callback."},
    {"begin_chunk", (PyCFunction)coord_begin_chunk, METH_O,
     "Prepare for bytes received from a node. Return False if no reply is awaited."},
    {"end_chunk", (PyCFunction)coord_end_chunk, METH_O,
     "Call `end` and pass its result to the callback set by `set_callbacks`."},
    {"fall_back", (PyCFunction)coord_fall_back, METH_NOARGS,
     "Make all requests fall back to the slow path."},
    {"fall_back_if_late", (PyCFunction)coord_fall_back_if_late, METH_VARARGS,
     "Fall back to Python for requests that need a retry or time-out before the next tick."},
    {"fall_back_if_answered", (PyCFunction)coord_fall_back_if_answered, METH_VARARGS,
     "Let the requests that were answered by the given time linger, or else fall back to Python."},
    {"take_lingering", (PyCFunction)coord_take_lingering, METH_VARARGS,
     "End the lingering requests that were answered by the given time. Return their late copies."},
    {"set_hedging", (PyCFunction)coord_set_hedging, METH_VARARGS,
     "Set when the writes of one kind of keys are late, and which nodes they avoid."},
    {"late_at", (PyCFunction)coord_late_at, METH_NOARGS,
     "Return when the first request that can be hedged is late, or infinity."},
    {"fall_back_to_hedge", (PyCFunction)coord_fall_back_to_hedge, METH_VARARGS,
     "Fall back to Python for some late requests, and return the number of their groups."},
    {"fall_back_if_overdue", (PyCFunction)coord_fall_back_if_overdue, METH_VARARGS,
     "Fall back to Python for the unanswered writes that are late at an overdue node."},
    {"take_waiting", (PyCFunction)coord_take_waiting, METH_O,
     "Return (connection, payload) of a request from the backlog that needs Python, or that "
     "arrived before the given time. Return None if there is none."},
    {"end", (PyCFunction)coord_end, METH_NOARGS,
     "Send the buffered messages. Return (answers, requests for the slow path), or None."},
    {"write_waits", (PyCFunction)coord_write_waits, METH_VARARGS,
     "Return (connection index, age of its oldest unanswered write) for each node that has one."},
    {"write_latencies", (PyCFunction)coord_write_latencies, METH_VARARGS,
     "Return (requests, [(connection index, highest latency)]) since the last call."},
    {"stale_reads", (PyCFunction)coord_stale_reads, METH_NOARGS,
     "Return what gets have found since the last call: (key, size) of each key whose repair is "
     "delayed, and the age in ms of each write that an answer missed."},
    {"stats", (PyCFunction)coord_stats, METH_NOARGS,
     "Return (keys answered, latency histogram) for gets, puts, exact gets and exact writes."},
    {"exact_outcomes", (PyCFunction)coord_exact_outcomes, METH_NOARGS,
     "Return the numbers of answered exact writes, as a list of (kind, outcome, count)."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef coord_members[] = {
    {"in_flight", T_PYSSIZET, offsetof(Coordinator, in_flight), READONLY,
     "The number of requests that still await a node's reply."},
    {"unanswered", T_PYSSIZET, offsetof(Coordinator, unanswered), READONLY,
     "The number of requests whose client has no answer yet."},
    {"load", T_PYSSIZET, offsetof(Coordinator, load), READONLY,
     "The number of puts and gets of ordinary keys whose client has no answer yet."},
    {"python_load", T_PYSSIZET, offsetof(Coordinator, python_load), 0,
     "The number of such requests on the slow path."},
    {"waiting", T_PYSSIZET, offsetof(Coordinator, backlog.count), READONLY,
     "The number of requests in the backlog."},
    {"min_timeout_to_wait_s", T_DOUBLE, offsetof(Coordinator, min_timeout_to_wait_s), 0,
     "The shortest time-out with which a quorum read waits for more than a majority of replies."},
    {"sample_interval", T_UINT, offsetof(Coordinator, activity.interval), 0,
     "The mean distance between two sampled keys, which adapts to the load; 0 for no samples."},
    {"slow_s", T_DOUBLE, offsetof(Coordinator, activity.slow_s), 0,
     "The time from which an answered request is noted as slow; 0 for never."},
    {"has_timer", T_UBYTE, offsetof(Coordinator, has_timer), 0,
     "The kinds of keys for which Python will call `late_at` in time: 1 is ordinary, 2 exact."},
    {"needs_timer", T_UBYTE, offsetof(Coordinator, needs_timer), 0,
     "The kinds of keys for which a request has begun that can be late."},
    {"deletes", T_ULONGLONG, offsetof(Coordinator, deletes), READONLY,
     "The number of deletes among the keys that `stats` counts as puts."},
    {"time_offset_s", T_DOUBLE, offsetof(Coordinator, time_offset_s), 0,
     "The cluster's time minus the monotonic time, for inline serving."},
    {"recent_ms", T_LONGLONG, offsetof(Coordinator, recent_ms), 0,
     "The age below which the read repair of a version is delayed."},
    {"degraded_puts", T_ULONGLONG, offsetof(Coordinator, degraded_puts), READONLY,
     "The number of keys that were put with fewer than W owners."},
    {"degraded_deletes", T_ULONGLONG, offsetof(Coordinator, degraded_deletes), READONLY,
     "The number of keys that were deleted with fewer than W owners."},
    {"digest_above", T_UINT, offsetof(Coordinator, digest_above), 0,
     "The size above which nodes send digests in place of states."},
    {"repairs_left", T_INT, offsetof(Coordinator, repairs_left), 0,
     "The number of further gets that may fall back to Python, to repair without delay."},
    {"lingering", T_PYSSIZET, offsetof(Coordinator, lingering_weight), READONLY,
     "The weight of the answered requests that have waited for a node for over a tick."},
    {"max_lingering", T_PYSSIZET, offsetof(Coordinator, max_lingering), 0,
     "The limit of `lingering`."},
    {"overdue_after_s", T_DOUBLE, offsetof(Coordinator, overdue_after_s), 0,
     "How long after a mint is late it becomes overdue."},
    {"exact_margin_s", T_DOUBLE, offsetof(Coordinator, exact_margin_s), 0,
     "How much less time than the client an owner gets for an exact write, at most."},
    {"exact_quorum", T_UINT, offsetof(Coordinator, exact_quorum), 0, "The quorum for exact keys."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject CoordinatorType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Coordinator",
    .tp_doc = "A coordinator's fast path for simple puts and gets.",
    .tp_basicsize = sizeof(Coordinator),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)coord_init,
    .tp_dealloc = (destructor)coord_dealloc,
    .tp_traverse = (traverseproc)coord_traverse,
    .tp_clear = (inquiry)coord_clear,
    .tp_methods = coord_methods,
    .tp_members = coord_members,
};

int add_coordinator(PyObject *module) { return PyModule_AddType(module, &CoordinatorType); }
