/* A coordinator's fast path: handles simple requests, from the client's request to the answer.
 *
 * The `submit` methods send Mint or Fetch messages to the owners. The `take` methods process
 * the owners' replies, and send Merge messages after a mint. `end` returns the answers for clients.
 *
 * This replaces core/coordination/coordinator.py while the nodes of a route reply as
 * expected. Otherwise the request is handed over to the slow path: `end` reports the messages sent
 * and received so far, and the state machines continue from there.
 *
 * This file defines the Python type. The files front_*.c have the steps of a request. */
#include "front.h"

#include <structmember.h>

#include "functions.h"

/* ---- the interface for Python */

static PyObject *front_begin(Front *front, PyObject *const *args, Py_ssize_t count) {
    double now = count == 2 ? PyFloat_AsDouble(args[0]) : -1;
    unsigned long long wall_ms = count == 2 ? PyLong_AsUnsignedLongLong(args[1]) : 0;
    if (PyErr_Occurred()) return NULL;
    if (count != 2 || !(now > 0)) {
        PyErr_SetString(PyExc_ValueError, "begin() takes 2 arguments: now (> 0) and wall_ms");
        return NULL;
    }
    front->now = now;
    front->wall_ms = wall_ms;
    Py_RETURN_NONE;
}

/* end(): flush the messages to nodes, and return (answers, requests for the slow path), or None if
 * both are empty. Each request is (handle, is answered, messages sent, payload or None). */
static PyObject *front_end(Front *front, PyObject *Py_UNUSED(unused)) {
    if (!flush_peers(front)) return NULL;
    if (front->handover.first == NULL && PyList_GET_SIZE(front->answers) == 0) Py_RETURN_NONE;
    double now;
    if (front->clock == NULL || !read_clock(front->clock, &now)) now = front->now;
    PyErr_Clear();
    record_latencies(front, now);
    PyObject *fresh = PyList_New(0), *handover = PyList_New(0);
    bool ok = fresh != NULL && handover != NULL;
    for (Pending *req = front->handover.first; ok && req != NULL; req = req->next) {
        if (!(ok = report_request(front, req))) break;
        PyObject *item = Py_BuildValue("OONy#", req->handle, req->is_answered ? Py_True : Py_False,
                                       messages_of(req), req->payload.ptr,
                                       (Py_ssize_t)req->payload.size);
        ok = item != NULL && PyList_Append(handover, item) == 0;
        Py_XDECREF(item);
    }
    PyObject *result = ok ? PyTuple_Pack(2, front->answers, handover) : NULL;
    Py_XDECREF(handover);
    if (result == NULL) { /* nothing is lost: the next `end` returns these results */
        Py_XDECREF(fresh);
        return NULL;
    }
    while (front->handover.first != NULL) {
        Pending *req = front->handover.first;
        list_remove(&front->handover, req);
        free_pending(front, req);
    }
    Py_SETREF(front->answers, fresh);
    return result;
}

/* ---- hooks that wire/connections.py calls around each chunk of bytes received from a node */

/* set_callbacks(monotonic, wall_ms, callback): `end_chunk` passes its result to `callback`. */
static PyObject *front_set_callbacks(Front *front, PyObject *args) {
    PyObject *clock, *wall, *callback;
    if (!PyArg_ParseTuple(args, "OOO", &clock, &wall, &callback)) return NULL;
    Py_XSETREF(front->clock, Py_NewRef(clock));
    Py_XSETREF(front->wall, Py_NewRef(wall));
    Py_XSETREF(front->callback, Py_NewRef(callback));
    Py_RETURN_NONE;
}

static PyObject *front_begin_chunk(Front *front, PyObject *Py_UNUSED(size)) {
    if (front->in_flight == 0) Py_RETURN_FALSE;
    PyObject *now = PyObject_CallNoArgs(front->clock);
    PyObject *wall = now == NULL ? NULL : PyObject_CallNoArgs(front->wall);
    PyObject *const args[2] = {now, wall};
    PyObject *result = wall == NULL ? NULL : front_begin(front, args, 2);
    Py_XDECREF(now);
    Py_XDECREF(wall);
    Py_XDECREF(result);
    return result == NULL ? NULL : Py_NewRef(Py_True);
}

static PyObject *front_end_chunk(Front *front, PyObject *Py_UNUSED(connection)) {
    PyObject *ended = front_end(front, NULL);
    if (ended == NULL || ended == Py_None) return ended;
    PyObject *result = PyObject_CallOneArg(front->callback, ended);
    Py_DECREF(ended);
    return result;
}

static PyObject *front_mint_latencies(Front *front, PyObject *Py_UNUSED(unused)) {
    PyObject *latencies = PyList_New(0);
    for (size_t i = 0; latencies != NULL && i < front->peer_count; i++) {
        Peer *peer = &front->peers[i];
        if (peer->mints == 0) continue;
        uint32_t count = peer->mints < MAX_SAMPLES ? peer->mints : MAX_SAMPLES;
        PyObject *samples = PyList_New(count), *entry = NULL;
        for (uint32_t p = 0; samples != NULL && p < count; p++) {
            PyObject *seconds = PyFloat_FromDouble(peer->rtt_s[p]);
            if (seconds == NULL) Py_CLEAR(samples);
            else PyList_SET_ITEM(samples, p, seconds);
        }
        if (samples != NULL) entry = Py_BuildValue("nIN", (Py_ssize_t)i, peer->mints, samples);
        if (entry == NULL || PyList_Append(latencies, entry)) Py_CLEAR(latencies);
        Py_XDECREF(entry);
        peer->mints = 0;
    }
    return latencies;
}

static PyObject *stats_tuple(const OpStats *stats) {
    return Py_BuildValue("KN", (unsigned long long)stats->keys, hist_to_tuple(&stats->latency));
}

static PyObject *front_stats(Front *front, PyObject *Py_UNUSED(unused)) {
    return Py_BuildValue("NNN", stats_tuple(&front->stats[0]), stats_tuple(&front->stats[1]),
                         stats_tuple(&front->stats[2]));
}

static int front_init(Front *front, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    const char *key, *head;
    Py_ssize_t key_size, head_size;
    unsigned long long key_bytes, value_bytes, batch_keys, batch_bytes;
    if (!PyArg_ParseTuple(args, "y#y#KKKKdII", &key, &key_size, &head, &head_size, &key_bytes,
                          &value_bytes, &batch_keys, &batch_bytes, &front->linger_s,
                          &front->default_r, &front->default_w))
        return -1;
    if (front->answers != NULL || key_size < 1 || key_size > 64 ||
        head_size != sizeof front->seal_head) {
        PyErr_SetString(PyExc_ValueError,
            "Front needs a seal key of 1 to 64 bytes and a 2-byte seal header, and can be "
            "initialized only once");
        return -1;
    }
    mac_init(&front->mac, (const uint8_t *)key, (size_t)key_size);
    memcpy(front->seal_head, head, sizeof front->seal_head);
    front->limits = (Limits){key_bytes, value_bytes, batch_keys, batch_bytes};
    front->answers = PyList_New(0);
    return front->answers == NULL ? -1 : 0;
}

/* Requests in flight refer to their callers, which may refer to this object. */
static int front_traverse(Front *front, visitproc visit, void *arg) {
    const List *lists[] = {&front->open, &front->handover};
    for (size_t i = 0; i < front->peer_count; i++) {
        Py_VISIT(front->peers[i].connection);
        Py_VISIT(front->peers[i].link);
    }
    for (int i = 0; i < 2; i++)
        for (Pending *req = lists[i]->first; req != NULL; req = req->next) {
            Py_VISIT(req->handle);
            Py_VISIT(req->client);
        }
    const Backlog *backlogs[] = {&front->backlog, &front->for_python};
    for (int i = 0; i < 2; i++)
        for (Waiting *one = backlogs[i]->first; one != NULL; one = one->next) Py_VISIT(one->client);
    Py_VISIT(front->lease.handler);
    Py_VISIT(front->answers);
    Py_VISIT(front->clock);
    Py_VISIT(front->wall);
    Py_VISIT(front->callback);
    return 0;
}

static int front_clear(Front *front) {
    free_list(front, &front->open);
    free_list(front, &front->handover);
    while (front->backlog.count) free_waiting(backlog_pop(&front->backlog));
    while (front->for_python.count) free_waiting(backlog_pop(&front->for_python));
    for (size_t i = 0; i < front->peer_count; i++) {
        Py_CLEAR(front->peers[i].connection);
        Py_CLEAR(front->peers[i].link);
    }
    Py_CLEAR(front->lease.handler);
    Py_CLEAR(front->answers);
    Py_CLEAR(front->clock);
    Py_CLEAR(front->wall);
    Py_CLEAR(front->callback);
    return 0;
}

static void front_dealloc(Front *front) {
    PyObject_GC_UnTrack(front);
    front_clear(front);
    for (size_t i = 0; i < front->peer_count; i++) {
        PyMem_Free(front->peers[i].out.ptr);
        PyMem_Free(front->peers[i].calls.ptr);
    }
    free_routes(front);
    PyMem_Free(front->peers);
    PyMem_Free(front->parsed.rows);
    for (int i = 0; i < REQUEST_KINDS; i++) PyMem_Free(front->stats[i].starts.ptr);
    free_merge(&front->merge);
    PyMem_Free(front->delayed.ptr);
    PyMem_Free(front->missed_ms.ptr);
    PyMem_Free(front->body.ptr);
    PyMem_Free(front->seals.ptr);
    Py_TYPE(front)->tp_free(front);
}

static PyMethodDef front_methods[] = {
    {"set_routes", (PyCFunction)front_set_routes, METH_VARARGS, "Set the route of each partition."},
    {"connect", (PyCFunction)front_connect, METH_VARARGS, "Set a node's connection and time-outs."},
    {"begin", (PyCFunction)(void (*)(void))front_begin, METH_FASTCALL,
     "Set the current time, which is used until the next call."},
    {"submit", (PyCFunction)front_submit, METH_VARARGS,
     "Start a request and return its admission cost, or 0 if it needs the slow path."},
    {"submit_frames", (PyCFunction)(void (*)(void))front_submit_frames, METH_FASTCALL,
     "Start the leading simple requests in a client's bytes. Return the bytes consumed."},
    {"submit_payload", (PyCFunction)(void (*)(void))front_submit_payload, METH_FASTCALL,
     "Start a client's request. Return False if it needs the slow path or was not admitted."},
    {"take", (PyCFunction)(void (*)(void))front_take, METH_FASTCALL,
     "Process a node's reply. Return False if the slow path must handle it."},
    {"take_frames", (PyCFunction)(void (*)(void))front_take_frames, METH_FASTCALL,
     "Process a node's reply frames until one needs the slow path. Return the bytes consumed."},
    {"set_callbacks", (PyCFunction)front_set_callbacks, METH_VARARGS,
     "Set the time sources and result callback."},
    {"begin_chunk", (PyCFunction)front_begin_chunk, METH_O,
     "Prepare for bytes received from a node. Return False if no reply is awaited."},
    {"end_chunk", (PyCFunction)front_end_chunk, METH_O,
     "Call `end` and pass its result to the callback set by `set_callbacks`."},
    {"hand_over", (PyCFunction)front_hand_over, METH_NOARGS,
     "Hand all requests over to the slow path."},
    {"hand_over_late", (PyCFunction)front_hand_over_late, METH_VARARGS,
     "Hand requests that need a retry or time-out before the next tick over to the slow path."},
    {"hand_over_late_mints", (PyCFunction)front_hand_over_late_mints, METH_VARARGS,
     "Hand puts whose mint will be overdue by the given time over to the slow path."},
    {"take_waiting", (PyCFunction)front_take_waiting, METH_O,
     "Return (connection, payload) of a request from the backlog that needs Python, or that "
     "arrived before the given time. Return None if there is none."},
    {"end", (PyCFunction)front_end, METH_NOARGS,
     "Send the buffered messages. Return (answers, requests for the slow path), or None."},
    {"mint_latencies", (PyCFunction)front_mint_latencies, METH_NOARGS,
     "Return (connection index, mint count, sample latencies) per node since the last call."},
    {"stale_reads", (PyCFunction)front_stale_reads, METH_NOARGS,
     "Return what gets have found since the last call: (key, size) of each key whose repair is "
     "delayed, and the age in ms of each write that an answer missed."},
    {"stats", (PyCFunction)front_stats, METH_NOARGS,
     "Return the metrics (gets, puts, exact gets), each as (keys answered, latency histogram)."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef front_members[] = {
    {"in_flight", T_PYSSIZET, offsetof(Front, in_flight), READONLY,
     "The number of requests that still await a node's reply."},
    {"unanswered", T_PYSSIZET, offsetof(Front, unanswered), READONLY,
     "The number of requests whose client has no answer yet."},
    {"waiting", T_PYSSIZET, offsetof(Front, backlog.count), READONLY,
     "The number of requests in the backlog."},
    {"min_timeout_to_wait_s", T_DOUBLE, offsetof(Front, min_timeout_to_wait_s), 0,
     "The shortest time-out with which a quorum read waits for more than a majority of replies."},
    {"deletes", T_ULONGLONG, offsetof(Front, deletes), READONLY,
     "The number of deletes among the keys that `stats` counts as puts."},
    {"recent_ms", T_LONGLONG, offsetof(Front, recent_ms), 0,
     "The age below which the read repair of a version is delayed."},
    {"allows_absolute_ttl", T_BOOL, offsetof(Front, allows_absolute_ttl), 0,
     "Whether all members understand a put with an absolute expiry time."},
    {"exact_quorum", T_UINT, offsetof(Front, exact_quorum), 0,
     "The quorum for gets of exact keys, or 0 if they need the slow path."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject FrontType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Front",
    .tp_doc = "A coordinator's fast path for simple puts and gets.",
    .tp_basicsize = sizeof(Front),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)front_init,
    .tp_dealloc = (destructor)front_dealloc,
    .tp_traverse = (traverseproc)front_traverse,
    .tp_clear = (inquiry)front_clear,
    .tp_methods = front_methods,
    .tp_members = front_members,
};

int add_front(PyObject *module) {
    if (!init_peer_names() || !init_request_names()) return -1;
    return PyModule_AddType(module, &FrontType);
}
