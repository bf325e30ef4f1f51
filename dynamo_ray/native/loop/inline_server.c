#include "loop/inline_server.h"

#include <time.h>

#include "frames.h"
#include "functions.h"
#include "loop/caller_thread.h"
#include "timing.h"

static const FastPath *const FAST_PATHS[] = {&NODE_PATH, &COORDINATOR_PATH};

/* ---- clocks */

#ifndef CLOCK_BOOTTIME
#define CLOCK_BOOTTIME CLOCK_MONOTONIC
#endif

/* The clock of `runtime.monotonic`, which goes on while the machine sleeps. */
double system_monotonic(void) {
    struct timespec now;
    clock_gettime(CLOCK_BOOTTIME, &now);
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

bool server_clock(const InlineServer *server, double *now) {
    if (server->clock != Py_None) return read_clock(server->clock, now);
    *now = system_monotonic();
    return true;
}

static bool read_clocks(InlineServer *server) {
    double wall_ms;
    if (server->wall_clock == Py_None) {
        struct timespec now;
        clock_gettime(CLOCK_REALTIME, &now);
        server->wall_ms = (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
    } else if (read_clock(server->wall_clock, &wall_ms)) {
        server->wall_ms = (uint64_t)wall_ms;
    } else {
        return false;
    }
    return server_clock(server, &server->now);
}

/* ---- borrowing and returning */

int borrow_conn(InlineConnection *conn) {
    if (conn->sock.is_active) return 1;
    CHECK(!conn->server->has_callers); /* a caller thread calls no Python */
    PyObject *terms = PyObject_CallMethod(conn->connection, "lend", NULL);
    if (terms == NULL) return -1;
    int rc = terms == Py_None ? 0 : borrow_socket(&conn->sock, terms) ? 1 : -1;
    Py_DECREF(terms);
    if (rc == 1 && PyList_Append(conn->server->conns, (PyObject *)conn)) rc = -1;
    conn->sock.is_active = rc == 1;
    conn->allowance.is_known = false;
    return rc;
}

int acquire_path(InlineConnection *conn) {
    InlineServer *server = conn->server;
    for (Py_ssize_t i = 0; i < server->held_count; i++)
        if (server->held[i].path == conn->path) return 1;
    CHECK(!server->has_callers);
    int rc = server->held_count < MAX_HELD_PATHS ? conn->ops->acquire(conn) : 0;
    if (rc == 1) server->held[server->held_count++] = (HeldPath){Py_NewRef(conn->path), conn->ops};
    return rc;
}

bool conn_send(InlineConnection *conn, Slice bytes) {
    CHECK(conn->sock.is_active);
    if (conn->server->has_callers) mute_conn(conn, true);
    bool ok = send_on_socket(&conn->sock, bytes);
    if (conn->sock.unsent.size) conn->server->must_end = true;
    return ok;
}

/* The first exception of several steps that must all run. */
typedef struct {
    PyObject *type, *value, *trace;
} FirstError;

static void keep_error(FirstError *first) {
    if (!PyErr_Occurred()) return;
    if (first->type == NULL) PyErr_Fetch(&first->type, &first->value, &first->trace);
    else PyErr_WriteUnraisable(NULL);
}

static bool pass_to_python(InlineConnection *conn, Slice input) {
    if (input.size == 0 || conn->is_closed) return true;
    CHECK(conn->server->held_count == 0 && !conn->sock.is_active); /* all has been returned */
    PyObject *result = PyObject_CallMethod(conn->connection, "data_received", "y#", input.ptr,
                                           (Py_ssize_t)input.size);
    return succeeded(result);
}

static bool pass_buffer(InlineConnection *conn, Buffer *input) {
    bool ok = pass_to_python(conn, (Slice){input->ptr, input->size});
    PyMem_Free(input->ptr);
    *input = (Buffer){0};
    return ok;
}

/* Also preserves an exception that was set before. */
bool server_end(InlineServer *server) {
    FirstError error = {NULL, NULL, NULL};
    keep_error(&error);
    server->has_callers = false;
    for (Py_ssize_t i = 0; i < server->held_count; i++) {
        HeldPath held = server->held[i];
        if (held.ops->flush != NULL && !held.ops->flush(held.path, server)) keep_error(&error);
    }
    Py_ssize_t conns = PyList_GET_SIZE(server->conns); /* a flush may have borrowed more */
    if (conns) server->ends++;
    server->turns++;
    /* Return the sockets first, because releasing a fast path may send messages. */
    for (Py_ssize_t i = 0; i < conns; i++) {
        InlineConnection *conn = (InlineConnection *)PyList_GET_ITEM(server->conns, i);
        mute_conn(conn, false);
        if (!return_socket(&conn->sock, conn->connection)) keep_error(&error);
    }
    while (server->held_count) {
        HeldPath held = server->held[--server->held_count];
        if (!held.ops->release(held.path)) keep_error(&error);
        Py_DECREF(held.path);
    }
    for (Py_ssize_t i = 0; i < conns; i++)
        if (!return_heartbeats((InlineConnection *)PyList_GET_ITEM(server->conns, i)))
            keep_error(&error);
    for (Py_ssize_t i = 0; i < conns; i++) {
        InlineConnection *conn = (InlineConnection *)PyList_GET_ITEM(server->conns, i);
        if (!pass_buffer(conn, &conn->skipped)) keep_error(&error);
        if (!pass_buffer(conn, &conn->input)) keep_error(&error);
    }
    if (conns && PyList_SetSlice(server->conns, 0, conns, NULL)) keep_error(&error);
    server->must_end = false;
    server->has_run_python = true;
    PyErr_Restore(error.type, error.value, error.trace);
    return error.type == NULL;
}

bool server_flush(InlineServer *server) {
    bool ok = true;
    for (Py_ssize_t i = 0; ok && i < server->held_count; i++) {
        HeldPath held = server->held[i];
        ok = held.ops->flush == NULL || held.ops->flush(held.path, server);
    }
    return ok && !server->must_end ? true : server_end(server);
}

/* ---- input */

bool is_wanted(InlineConnection *conn, Slice chunk) {
    if (conn->ops == NULL || chunk.size <= FRAME_HEAD) return false;
    Slice first = {chunk.ptr + FRAME_HEAD, Py_MIN(frame_size(chunk.ptr), chunk.size) - FRAME_HEAD};
    Reader reader = {first.ptr, first.ptr + first.size, false};
    read_array(&reader);
    uint64_t call = read_uint(&reader), kind = read_uint(&reader);
    return !reader.failed && conn->ops->wants(conn, first, call, kind);
}

Py_ssize_t serve_input(InlineConnection *conn, Slice chunk) {
    assert(PyGILState_Check()); /* the only lock */
    if (!read_clocks(conn->server)) return -1;
    conn->sock.chunks++;
    conn->sock.arrived_at = conn->server->now;
    return conn->ops->receive(conn, chunk);
}

int serve_event(InlineConnection *conn) {
    int rc = conn->ops != NULL && conn->ops->on_event != NULL ? acquire_path(conn) : 0;
    if (rc == 1) rc = read_clocks(conn->server) ? conn->ops->on_event(conn) : -1;
    return (rc == 1 && !conn->server->must_end) || server_end(conn->server) ? rc : -1;
}

bool server_receive(InlineConnection *conn, Slice chunk) {
    InlineServer *server = conn->server;
    Py_ssize_t beats = take_heartbeats(conn, chunk);
    if (beats < 0) return server_end(server); /* that keeps the exception, and returns false */
    chunk = (Slice){chunk.ptr + beats, chunk.size - (size_t)beats};
    if (beats && chunk.size == 0) return !server->must_end || server_end(server);
    int rc = is_wanted(conn, chunk) && frame_size(chunk.ptr) <= chunk.size ? borrow_conn(conn) : 0;
    if (rc == 1) rc = acquire_path(conn);
    Py_ssize_t handled = rc == 1 ? serve_input(conn, chunk) : rc;
    if (handled == (Py_ssize_t)chunk.size && !server->must_end) {
        server->chunks++;
        return true;
    }
    return server_end(server) &&
           pass_to_python(conn, (Slice){chunk.ptr + handled, chunk.size - (size_t)handled});
}

/* ---- InlineConnection, for Python */

/* bind(path, handler, index): `path` is a Node, a Coordinator or None. */
static PyObject *conn_bind(InlineConnection *conn, PyObject *args) {
    PyObject *path, *handler;
    Py_ssize_t index;
    if (!PyArg_ParseTuple(args, "OOn", &path, &handler, &index)) return NULL;
    conn->ops = NULL;
    for (size_t i = 0; i < sizeof FAST_PATHS / sizeof *FAST_PATHS; i++)
        if (Py_IS_TYPE(path, FAST_PATHS[i]->type)) conn->ops = FAST_PATHS[i];
    conn->index = index;
    Py_XSETREF(conn->path, Py_NewRef(path));
    Py_XSETREF(conn->handler, Py_NewRef(handler));
    Py_RETURN_NONE;
}

static PyObject *receive_chunk(InlineConnection *conn, PyObject *chunk, bool flushes) {
    InlineServer *server = conn->server;
    if (!PyBytes_CheckExact(chunk) || server->is_busy)
        return PyErr_Format(PyExc_TypeError, "receive() takes bytes, and must not be called again "
                                             "before it has returned");
    Slice bytes = slice_of(chunk);
    server->is_busy = true;
    bool ok = server_receive(conn, bytes) && (!flushes || server_flush(server));
    server->is_busy = false;
    return ok ? Py_NewRef(Py_None) : NULL;
}

/* receive(chunk): the counterpart of poller.c for event loops without real sockets. */
static PyObject *conn_receive(InlineConnection *conn, PyObject *chunk) {
    return receive_chunk(conn, chunk, true);
}

/* receive_more(chunk): the same, but the output waits for a later `receive`, or the end. */
static PyObject *conn_receive_more(InlineConnection *conn, PyObject *chunk) {
    return receive_chunk(conn, chunk, false);
}

/* signal(): like `receive`, for the signal of a thread. */
static PyObject *conn_signal(InlineConnection *conn, PyObject *Py_UNUSED(unused)) {
    InlineServer *server = conn->server;
    if (server->is_busy)
        return PyErr_Format(PyExc_TypeError, "signal() must not be called while input is handled");
    server->is_busy = true;
    int rc = serve_event(conn);
    bool ok = rc >= 0 && server_flush(server);
    server->is_busy = false;
    return ok ? PyBool_FromLong(rc) : NULL;
}

/* beat(): the `postponed` of a Peer's timer. */
static PyObject *conn_beat(InlineConnection *conn, PyObject *Py_UNUSED(unused)) {
    InlineServer *server = conn->server;
    if (server->is_busy) Py_RETURN_NONE;
    double next_at;
    server->is_busy = true;
    int rc = send_heartbeat(conn, &next_at);
    server->is_busy = false;
    return rc < 0 ? NULL : rc == 0 ? Py_NewRef(Py_None) : PyFloat_FromDouble(next_at);
}

/* InlineConnection(server, connection, write=None, cipher=None): see BorrowedSocket. */
static PyObject *conn_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    PyObject *server, *connection, *write = Py_None, *cipher = Py_None;
    if (!PyArg_ParseTuple(args, "O!O|OO", &InlineServerType, &server, &connection, &write, &cipher))
        return NULL;
    InlineConnection *conn = (InlineConnection *)type->tp_alloc(type, 0);
    if (conn == NULL) return NULL;
    conn->server = (InlineServer *)Py_NewRef(server);
    conn->connection = Py_NewRef(connection);
    conn->sock.write = write == Py_None ? NULL : Py_NewRef(write);
    conn->sock.cipher = cipher == Py_None ? NULL : Py_NewRef(cipher);
    return (PyObject *)conn;
}

static int conn_traverse(InlineConnection *conn, visitproc visit, void *arg) {
    Py_VISIT(conn->server);
    Py_VISIT(conn->connection);
    Py_VISIT(conn->path);
    Py_VISIT(conn->handler);
    Py_VISIT(conn->pinger);
    Py_VISIT(conn->ping_answers.delegator);
    Py_VISIT(conn->sock.write);
    return 0;
}

static int conn_clear(InlineConnection *conn) {
    conn->ops = NULL;
    conn->is_closed = true;
    Py_CLEAR(conn->path);
    Py_CLEAR(conn->handler);
    Py_CLEAR(conn->pinger);
    Py_CLEAR(conn->ping_answers.delegator);
    Py_CLEAR(conn->sock.write);
    return 0;
}

static void conn_dealloc(InlineConnection *conn) {
    PyObject_GC_UnTrack(conn);
    conn_clear(conn);
    Py_XDECREF(conn->server);
    Py_XDECREF(conn->connection);
    free_socket(&conn->sock);
    PyMem_Free(conn->input.ptr);
    PyMem_Free(conn->skipped.ptr);
    PyMem_Free(conn->answers.ptr);
    PyMem_Free(conn->own_pings.heard.ptr);
    Py_TYPE(conn)->tp_free(conn);
}

static PyMethodDef conn_methods[] = {
    {"bind", (PyCFunction)conn_bind, METH_VARARGS, "Set the fast path that handles the input."},
    {"receive", (PyCFunction)conn_receive, METH_O, "Handle bytes that the connection received."},
    {"receive_more", (PyCFunction)conn_receive_more, METH_O,
     "Handle bytes, of which other connections have more."},
    {"beat", (PyCFunction)conn_beat, METH_NOARGS,
     "Send the ping that is due, and return the time of the next, or None if Python must do it."},
    {"signal", (PyCFunction)conn_signal, METH_NOARGS,
     "Handle a thread's signal, or return False if Python must do it."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef conn_members[] = {
    {"is_closed", T_BOOL, offsetof(InlineConnection, is_closed), 0,
     "True if input must be ignored."},
    {"pinger", T_OBJECT, offsetof(InlineConnection, pinger), 0,
     "The Peer whose pings C code may send, or None."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject InlineConnectionType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.InlineConnection",
    .tp_doc = "A connection whose input the inline server may handle.",
    .tp_basicsize = sizeof(InlineConnection),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = conn_new,
    .tp_dealloc = (destructor)conn_dealloc,
    .tp_traverse = (traverseproc)conn_traverse,
    .tp_clear = (inquiry)conn_clear,
    .tp_methods = conn_methods,
    .tp_members = conn_members,
};

/* ---- InlineServer, for Python */

static PyObject *server_end_method(InlineServer *server, PyObject *Py_UNUSED(unused)) {
    if (server->is_busy) Py_RETURN_NONE; /* a simulated disk can block inside `receive` */
    server->is_busy = true;
    bool ok = server_end(server);
    server->is_busy = false;
    return ok ? Py_NewRef(Py_None) : NULL;
}

/* InlineServer(monotonic=None, wall_ms=None) */
static PyObject *server_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    PyObject *clock = Py_None, *wall_clock = Py_None;
    if (!PyArg_ParseTuple(args, "|OO", &clock, &wall_clock)) return NULL;
    InlineServer *server = (InlineServer *)type->tp_alloc(type, 0);
    if (server == NULL) return NULL;
    server->clock = Py_NewRef(clock);
    server->wall_clock = Py_NewRef(wall_clock);
    server->conns = PyList_New(0);
    if (server->conns == NULL) Py_CLEAR(server);
    return (PyObject *)server;
}

static int server_traverse(InlineServer *server, visitproc visit, void *arg) {
    Py_VISIT(server->clock);
    Py_VISIT(server->wall_clock);
    Py_VISIT(server->conns);
    for (Py_ssize_t i = 0; i < server->held_count; i++) Py_VISIT(server->held[i].path);
    return 0;
}

static int server_clear(InlineServer *server) {
    while (server->held_count) Py_DECREF(server->held[--server->held_count].path);
    return 0;
}

static void server_dealloc(InlineServer *server) {
    PyObject_GC_UnTrack(server);
    server_clear(server);
    Py_XDECREF(server->clock);
    Py_XDECREF(server->wall_clock);
    Py_XDECREF(server->conns);
    Py_TYPE(server)->tp_free(server);
}

static PyMethodDef server_methods[] = {
    {"end", (PyCFunction)server_end_method, METH_NOARGS, "Return everything that was borrowed."},
    {"admit_callers", (PyCFunction)admit_callers, METH_VARARGS,
     "Borrow all that other threads need for their requests. Return whether that was possible."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef server_members[] = {
    {"chunks", T_ULONGLONG, offsetof(InlineServer, chunks), READONLY,
     "The number of socket reads that were handled without ending inline serving."},
    {"turns", T_ULONGLONG, offsetof(InlineServer, turns), READONLY,
     "How often Python could take over, whether anything was borrowed or not."},
    {"ends", T_ULONGLONG, offsetof(InlineServer, ends), READONLY,
     "How often inline serving has ended."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject InlineServerType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.InlineServer",
    .tp_doc = "Serves requests in C while an event loop waits, on borrowed sockets and state.",
    .tp_basicsize = sizeof(InlineServer),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = server_new,
    .tp_dealloc = (destructor)server_dealloc,
    .tp_traverse = (traverseproc)server_traverse,
    .tp_clear = (inquiry)server_clear,
    .tp_methods = server_methods,
    .tp_members = server_members,
};

int add_inline_server(PyObject *module) {
    if (PyModule_AddType(module, &InlineServerType)) return -1;
    return PyModule_AddType(module, &InlineConnectionType);
}
