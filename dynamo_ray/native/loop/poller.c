/* The wait of a member's event loop (wire/event_loop.py). Linux only.
 *
 * `wait` reads the sockets of connections itself, and passes their input to the inline server. It
 * keeps waiting until Python has something to do: another socket is ready, a timer is due, a signal
 * has arrived, or some input was not for the fast path. */
#include "functions.h"

#ifdef __linux__

#include <errno.h>
#include <math.h>
#include <sys/epoll.h>

#include "frames.h"
#include "loop/inline_server.h"

enum { CHUNK_BYTES = 256 * 1024, MAX_EVENTS = 128, MAX_WAIT_MS = 3600 * 1000 };
enum { EVENT_READ = 1, EVENT_WRITE = 2 }; /* as in Python's module `selectors` */

typedef struct {
    PyObject_HEAD
    int epoll;
    InlineServer *server;
    PyObject *conns;    /* a dict from file descriptor to InlineConnection */
    PyObject *on_error; /* called with a connection or None, and the exception */
    uint8_t *chunk;
} Poller;

/* Pass the current exception to `on_error`. Returns false if that raises. */
static bool report_error(Poller *poller, PyObject *connection) {
    PyObject *type, *value, *trace;
    PyErr_Fetch(&type, &value, &trace);
    PyErr_NormalizeException(&type, &value, &trace);
    if (trace != NULL) PyException_SetTraceback(value, trace);
    PyObject *result = PyObject_CallFunctionObjArgs(poller->on_error, connection, value, NULL);
    Py_XDECREF(type);
    Py_XDECREF(value);
    Py_XDECREF(trace);
    return succeeded(result);
}

/* Return the number of bytes at the start of `input` that are whole frames. */
static size_t whole_frames(Slice input) {
    size_t end = 0;
    while (input.size - end >= FRAME_HEAD && frame_size(input.ptr + end) <= input.size - end)
        end += frame_size(input.ptr + end);
    return end;
}

/* Keep the start of a frame in a buffer that has room for the rest. If inline serving ends first,
 * Python gets it from there. Returns 1, 0 if Python must have it now, or -1 on error. */
static int begin_frame_input(InlineConnection *conn, Slice start) {
    if (!is_wanted(conn, start) || frame_size(start.ptr) > MAX_FRAME_BYTES) return 0;
    int rc = read_u32(start.ptr) == FRAME_PREFIX ? borrow_conn(conn) : 0;
    if (rc != 1) return rc;
    CHECK(conn->input.size == 0);
    /* With TLS, a read needs more room than the plaintext that it returns. */
    if (reserve_or_raise(&conn->input, frame_size(start.ptr) + 3 * RECORD_BYTES) == NULL) return -1;
    return append_bytes(&conn->input, start);
}

/* Handle input that follows all earlier input of a connection. Returns false on error. */
static bool handle_input(InlineConnection *conn, Slice input) {
    size_t whole = whole_frames(input);
    Slice rest = {input.ptr + whole, input.size - whole};
    if (whole && !server_receive(conn, (Slice){input.ptr, whole})) return false;
    if (rest.size == 0) return true;
    int rc = begin_frame_input(conn, rest);
    if (rc == 0) return server_receive(conn, rest);
    return rc == 1 || server_end(conn->server); /* that keeps the exception, and returns false */
}

/* Add `size` bytes that were read into an incomplete frame, and handle it if it is whole. */
static bool continue_frame(InlineConnection *conn, size_t size) {
    conn->input.size += size;
    if (conn->input.size < frame_size(conn->input.ptr)) return true;
    Buffer input = conn->input;
    conn->input = (Buffer){0};
    bool ok = handle_input(conn, (Slice){input.ptr, input.size});
    PyMem_Free(input.ptr);
    return ok;
}

/* Read from a socket. Returns 1 if done, 0 if the transport must read instead, and -1 on error. */
static int read_conn(Poller *poller, InlineConnection *conn, int fd) {
    if (conn->connection == Py_None) {
        int rc = serve_event(conn);
        return rc >= 0 ? rc : report_error(poller, Py_None) ? 0 : -1;
    }
    const Buffer *frame = &conn->input;
    uint8_t *to = frame->size ? frame->ptr + frame->size : poller->chunk;
    size_t room = frame->size ? frame->cap - frame->size : CHUNK_BYTES;
    ssize_t got = receive_plain(fd, conn->sock.cipher, to, room);
    if (got <= 0) return got < 0 && (errno == EAGAIN || errno == EINTR);
    Py_INCREF(conn);
    bool ok = frame->size ? continue_frame(conn, (size_t)got)
                          : handle_input(conn, (Slice){to, (size_t)got});
    ok = ok || report_error(poller, conn->connection);
    Py_DECREF(conn);
    return ok ? 1 : -1;
}

/* Handle an event, or append it to `ready` for asyncio. Returns false on error. */
static bool handle_event(Poller *poller, const struct epoll_event *event, PyObject *ready) {
    PyObject *fd = PyLong_FromLong(event->data.fd);
    PyObject *conn = fd == NULL ? NULL : PyDict_GetItemWithError(poller->conns, fd);
    int rc = PyErr_Occurred() ? -1 : 0;
    if (conn != NULL && Py_IS_TYPE(conn, &InlineConnectionType) && event->events == EPOLLIN)
        rc = read_conn(poller, (InlineConnection *)conn, event->data.fd);
    if (rc == 0) {
        int mask = (event->events & ~(uint32_t)EPOLLOUT ? EVENT_READ : 0) |
                   (event->events & ~(uint32_t)EPOLLIN ? EVENT_WRITE : 0);
        if (!append_new(ready, Py_BuildValue("Oi", fd, mask))) rc = -1;
    }
    Py_XDECREF(fd);
    return rc >= 0;
}

/* Wait once, and handle the events. Returns 1, 0 if Python is needed, or -1 on error. */
static int poll_once(Poller *poller, double deadline, PyObject *ready) {
    struct epoll_event events[MAX_EVENTS];
    InlineServer *server = poller->server;
    double left_ms = ceil((deadline - system_monotonic()) * 1000);
    int wait_ms = left_ms <= 0 ? 0 : left_ms < MAX_WAIT_MS ? (int)left_ms : MAX_WAIT_MS, count;
    Py_BEGIN_ALLOW_THREADS
    count = epoll_wait(poller->epoll, events, MAX_EVENTS, wait_ms);
    Py_END_ALLOW_THREADS
    if (count < 0 && errno != EINTR) {
        PyErr_SetFromErrno(PyExc_OSError);
        return -1;
    }
    for (int i = 0; i < count; i++)
        if (!handle_event(poller, &events[i], ready)) return -1;
    if (!server_flush(server) && !report_error(poller, Py_None)) return -1;
    return count >= 0 && !server->has_run_python && PyList_GET_SIZE(ready) == 0;
}

static PyObject *serve(Poller *poller, PyObject *timeout, bool keeps_serving) {
    double seconds = timeout == Py_None ? INFINITY : PyFloat_AsDouble(timeout);
    double deadline = system_monotonic() + seconds;
    PyObject *ready = PyErr_Occurred() ? NULL : PyList_New(0);
    if (ready == NULL) return NULL;
    poller->server->has_run_python = false;
    int rc;
    do rc = poll_once(poller, deadline, ready);
    while (rc == 1 && system_monotonic() < deadline);
    if (rc == 1 && keeps_serving) {
        Py_DECREF(ready);
        Py_RETURN_NONE;
    }
    if (!server_end(poller->server) && (rc < 0 || !report_error(poller, Py_None))) Py_CLEAR(ready);
    return ready;
}

/* wait(seconds or None) */
static PyObject *poller_wait(Poller *poller, PyObject *timeout) {
    return serve(poller, timeout, false);
}

/* serve(seconds) */
static PyObject *poller_serve(Poller *poller, PyObject *timeout) {
    return serve(poller, timeout, true);
}

/* Poller(epoll's file descriptor, server, conns, on_error) */
static PyObject *poller_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    PyObject *server, *conns, *on_error;
    int epoll;
    if (!PyArg_ParseTuple(args, "iO!O!O", &epoll, &InlineServerType, &server, &PyDict_Type, &conns,
                          &on_error))
        return NULL;
    Poller *poller = (Poller *)type->tp_alloc(type, 0);
    if (poller == NULL) return NULL;
    poller->epoll = epoll;
    poller->server = (InlineServer *)Py_NewRef(server);
    poller->conns = Py_NewRef(conns);
    poller->on_error = Py_NewRef(on_error);
    poller->chunk = PyMem_Malloc(CHUNK_BYTES);
    if (poller->chunk != NULL) return (PyObject *)poller;
    Py_DECREF(poller);
    return PyErr_NoMemory();
}

static int poller_traverse(Poller *poller, visitproc visit, void *arg) {
    Py_VISIT(poller->server);
    Py_VISIT(poller->conns);
    Py_VISIT(poller->on_error);
    return 0;
}

static void poller_dealloc(Poller *poller) {
    PyObject_GC_UnTrack(poller);
    Py_XDECREF(poller->server);
    Py_XDECREF(poller->conns);
    Py_XDECREF(poller->on_error);
    PyMem_Free(poller->chunk);
    Py_TYPE(poller)->tp_free(poller);
}

static PyMethodDef poller_methods[] = {
    {"wait", (PyCFunction)poller_wait, METH_O,
     "Serve connections until Python is needed. Return (file descriptor, events) of the ready "
     "sockets."},
    {"serve", (PyCFunction)poller_serve, METH_O,
     "Wait likewise, but return None without ending inline serving if only the time has passed."},
    {NULL, NULL, 0, NULL},
};

static PyTypeObject PollerType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Poller",
    .tp_doc = "Waits for input with epoll, and serves simple requests meanwhile.",
    .tp_basicsize = sizeof(Poller),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = poller_new,
    .tp_dealloc = (destructor)poller_dealloc,
    .tp_traverse = (traverseproc)poller_traverse,
    .tp_methods = poller_methods,
};

int add_poller(PyObject *module) { return PyModule_AddType(module, &PollerType); }

#else

int add_poller(PyObject *Py_UNUSED(module)) { return 0; }

#endif
