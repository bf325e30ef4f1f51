/* A client's fast path: sends one put or get to a coordinator, and receives the reply.
 *
 * A program that awaits each operation has only one in flight, so it needs no queue or accounting.
 * `ask` sends the request and returns a future, which `take` resolves when the reply arrives. If
 * anything unusual happens, client/single_requests.py calls `left` to move the operation to the
 * slow path. Operations also take the slow path while others are in flight. */
#include "functions.h"

#include <structmember.h>

#include "clients.h"
#include "frames.h"

enum { BASIC_OPTIONS = 2 }; /* the fast path supports only the first two RequestOptions */

typedef struct {
    PyObject_HEAD
    PyObject *connection, *loop, *clock;
    PyObject *on_first, *on_fallback; /* callbacks for the first use and for an unusual reply */
    double default_s;                 /* the client's default time-out, which `hedge_s` replaces */
    double hedge_s;
    double min_timeout_s; /* operations with a shorter time-out take the slow path */
    char is_open;         /* true if no other operation is in flight */
    char in_order;        /* always false: replies may be processed in any order */
    char is_used;         /* true once `on_first` has been called */
    char is_waiting;      /* true until the reply to `call` arrives */
    char needs_fallback;  /* true if the reply has arrived but needs the slow path */
    char is_put;
    uint64_t call;
    PyObject *future, *row, *options;
    double sent_at, max_rtt_s, min_rtt_s; /* latency extremes since the last `paces` call */
    uint64_t replies;
    Buffer out;
} Courier;

static PyObject *open_now, *send_now, *create_future, *set_result, *done; /* method names */

static void clear_request(Courier *courier) {
    courier->is_waiting = courier->needs_fallback = false;
    Py_CLEAR(courier->future);
    Py_CLEAR(courier->row);
    Py_CLEAR(courier->options);
}

/* ---- sending */

static double read_clock(Courier *courier) {
    PyObject *now = PyObject_CallNoArgs(courier->clock);
    double seconds = now == NULL ? -1 : PyFloat_AsDouble(now);
    Py_XDECREF(now);
    return seconds;
}

/* Get the next call id and the coordinator's time. False if the connection cannot send now. */
static bool open_call(Courier *courier, long long *clock_ms) {
    unsigned long long last;
    PyObject *result = PyObject_CallMethodNoArgs(courier->connection, open_now);
    if (result == NULL || result == Py_None) {
        Py_XDECREF(result);
        return false;
    }
    bool is_open = PyArg_ParseTuple(result, "KL", &last, clock_ms) && *clock_ms >= 0;
    Py_DECREF(result);
    courier->call = last + 2;
    return is_open;
}

/* Write one field of an operation as a column with one item; None becomes nil. */
static void put_single(Buffer *out, PyObject *item) {
    bool is_bytes = PyBytes_CheckExact(item);
    put_array(out, 1);
    put_bytes(out, is_bytes ? (const uint8_t *)PyBytes_AS_STRING(item) : NULL,
              is_bytes ? (size_t)PyBytes_GET_SIZE(item) : 0);
}

static bool encode_request(Courier *courier, PyObject *row, uint64_t ttl_ms, uint64_t expires_ms,
                           uint32_t quorum, bool is_strict) {
    Buffer *out = &courier->out;
    clear_buffer(out);
    size_t start = begin_frame(out, courier->is_put ? 10 : 6, courier->call,
                               courier->is_put ? CLIENT_PUT : CLIENT_GET);
    put_uint(out, expires_ms);
    for (Py_ssize_t i = 0; i < (courier->is_put ? 4 : 1); i++)
        put_single(out, PyTuple_GET_ITEM(row, i));
    if (courier->is_put) {
        put_array(out, 1);
        put_uint(out, ttl_ms);
    }
    put_uint(out, quorum);
    put_bool(out, is_strict);
    return end_frame(out, start);
}

static bool send_request(Courier *courier) {
    PyObject *frame = PyBytes_FromStringAndSize((const char *)courier->out.ptr,
                                                (Py_ssize_t)courier->out.size);
    PyObject *last = PyLong_FromUnsignedLongLong(courier->call), *sent = NULL;
    if (frame != NULL && last != NULL)
        sent = PyObject_CallMethodObjArgs(courier->connection, send_now, frame, last, NULL);
    Py_XDECREF(frame);
    Py_XDECREF(last);
    Py_XDECREF(sent);
    return sent != NULL;
}

/* Return whether `row` is a small put (see rows.put_row) or a 1-tuple with the key of a get. */
static bool is_row(PyObject *row) {
    if (!PyTuple_CheckExact(row)) return false;
    Py_ssize_t count = PyTuple_GET_SIZE(row), size = 0;
    if (count != 1 && count != 5) return false;
    for (Py_ssize_t i = 0; i < (count == 1 ? 1 : 4); i++) {
        PyObject *item = PyTuple_GET_ITEM(row, i);
        if (PyBytes_CheckExact(item)) size += PyBytes_GET_SIZE(item);
        else if (item != Py_None || i == 0 || i == 3) return false;
    }
    return size <= LONG_BYTES && (count == 1 || PyLong_CheckExact(PyTuple_GET_ITEM(row, 4)));
}

/* Extract the quorum and the strict flag from RequestOptions. Returns false on error, or if another
 * option is set, which requires the slow path. */
static bool read_options(PyObject *options, uint32_t *quorum, bool *is_strict) {
    for (Py_ssize_t i = BASIC_OPTIONS; i < PyTuple_GET_SIZE(options); i++)
        if (PyObject_IsTrue(PyTuple_GET_ITEM(options, i))) return false;
    *quorum = (uint32_t)PyLong_AsUnsignedLong(PyTuple_GET_ITEM(options, 0));
    *is_strict = PyTuple_GET_ITEM(options, 1) == Py_True;
    return !PyErr_Occurred();
}

/* ask(row, options): `options` is a BatchOptions tuple from client/batching.py. */
static PyObject *courier_send(Courier *courier, PyObject *const *args, Py_ssize_t count) {
    PyObject *request;
    uint32_t quorum;
    bool is_strict;
    double timeout_s;
    long long clock_ms = 0;
    unsigned long long ttl_ms = 0;
    if (count != 2) {
        PyErr_SetString(PyExc_TypeError, "ask() takes 2 arguments: row and options");
        return NULL;
    }
    PyObject *row = args[0], *options = args[1], *future = NULL;
    if (!courier->is_open || courier->is_waiting || !is_row(row)) Py_RETURN_NONE;
    if (!PyArg_ParseTuple(options, "dO!", &timeout_s, &PyTuple_Type, &request)) return NULL;
    if (timeout_s < courier->min_timeout_s) Py_RETURN_NONE;
    if (!read_options(request, &quorum, &is_strict)) {
        if (PyErr_Occurred()) return NULL;
        Py_RETURN_NONE;
    }
    if (timeout_s == courier->default_s) timeout_s = courier->hedge_s;
    if (!open_call(courier, &clock_ms)) {
        if (PyErr_Occurred()) return NULL;
        Py_RETURN_NONE;
    }
    courier->is_put = PyTuple_GET_SIZE(row) > 1;
    courier->sent_at = read_clock(courier);
    uint64_t expires_ms = (uint64_t)clock_ms + (uint64_t)(timeout_s * 1000);
    if (courier->is_put && !PyErr_Occurred())
        ttl_ms = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(row, 4));
    if (!PyErr_Occurred()) future = PyObject_CallMethodNoArgs(courier->loop, create_future);
    if (future == NULL) return NULL;
    if (!encode_request(courier, row, ttl_ms, expires_ms, quorum, is_strict)) {
        Py_DECREF(future);
        return PyErr_NoMemory();
    }
    courier->future = Py_NewRef(future);
    courier->row = Py_NewRef(row);
    courier->options = Py_NewRef(options);
    courier->is_waiting = true;
    bool ok = send_request(courier);
    if (ok && !courier->is_used) {
        courier->is_used = true;
        PyObject *result = PyObject_CallNoArgs(courier->on_first);
        ok = result != NULL;
        Py_XDECREF(result);
    }
    if (!ok) {
        clear_request(courier);
        Py_CLEAR(future);
    }
    return future;
}

/* ---- receiving: the interface through which wire/connections.py offers incoming frames */

static Slice read_single(Reader *reader) {
    if (read_array(reader) != 1) reader->failed = true;
    return read_bytes(reader);
}

static PyObject *bytes_or_none(Slice slice) {
    if (slice.ptr == NULL) Py_RETURN_NONE;
    return PyBytes_FromStringAndSize((const char *)slice.ptr, (Py_ssize_t)slice.size);
}

/* Decode the awaited reply into a put's context or a get's (state, seal, degraded). Returns NULL
 * for any other message, and on error, in which case an exception is set. */
static PyObject *decode_reply(Courier *courier, const uint8_t *payload, size_t size) {
    Reader reader = {payload, payload + size, false};
    size_t fields = read_array(&reader);
    if (read_uint(&reader) != courier->call || reader.failed) return NULL;
    courier->needs_fallback = true; /* reset if the rest is as expected */
    uint64_t kind = read_uint(&reader);
    if (fields != (courier->is_put ? 4 : 6) || kind != (courier->is_put ? PUT_DONE : GET_DONE))
        return NULL;
    Slice first = read_single(&reader), seal = courier->is_put ? first : read_single(&reader);
    bool is_degraded = courier->is_put ? false : read_bool(&reader);
    if (read_array(&reader) != 0) return NULL; /* the operation has failed */
    if (reader.failed || reader.ptr != reader.end || seal.ptr == NULL) return NULL;
    if (courier->is_put) return bytes_or_none(first);
    return Py_BuildValue("NNO", bytes_or_none(first), bytes_or_none(seal),
                         is_degraded ? Py_True : Py_False);
}

/* Record the latency and resolve the future, unless it is already done. On error, returns false
 * with an exception set, and leaves the operation in flight for the slow path. */
static bool resolve(Courier *courier, PyObject *result) {
    PyObject *future = Py_NewRef(courier->future), *ret = NULL;
    double rtt_s = read_clock(courier) - courier->sent_at;
    if (rtt_s > courier->max_rtt_s) courier->max_rtt_s = rtt_s;
    if (courier->replies++ == 0 || rtt_s < courier->min_rtt_s) courier->min_rtt_s = rtt_s;
    PyObject *is_done = PyObject_CallMethodNoArgs(future, done);
    if (is_done != NULL)
        ret = is_done == Py_True ? Py_NewRef(Py_None)
                                 : PyObject_CallMethodOneArg(future, set_result, result);
    if (ret != NULL) clear_request(courier);
    Py_XDECREF(is_done);
    Py_XDECREF(ret);
    Py_DECREF(future);
    return ret != NULL;
}

/* Process one message. Returns 1 if it was the awaited reply, 0 if not, and -1 on error. */
static int handle_reply(Courier *courier, const uint8_t *payload, size_t size) {
    if (!courier->is_waiting) return 0;
    PyObject *result = decode_reply(courier, payload, size);
    if (result == NULL) return PyErr_Occurred() ? -1 : 0;
    bool ok = resolve(courier, result);
    Py_DECREF(result);
    return ok ? 1 : -1;
}

static PyObject *courier_begin(Courier *courier, PyObject *Py_UNUSED(size)) {
    return PyBool_FromLong(courier->is_waiting);
}

static PyObject *courier_take(Courier *courier, PyObject *payload) {
    Py_buffer bytes;
    if (PyObject_GetBuffer(payload, &bytes, PyBUF_SIMPLE)) return NULL;
    int consumed = handle_reply(courier, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return consumed < 0 ? NULL : PyBool_FromLong(consumed);
}

static PyObject *courier_take_frames(Courier *courier, PyObject *chunk) {
    Py_buffer bytes;
    if (PyObject_GetBuffer(chunk, &bytes, PyBUF_SIMPLE)) return NULL;
    Slice payload = frame_payload(bytes.buf, (size_t)bytes.len);
    int consumed = payload.ptr == NULL ? 0 : handle_reply(courier, payload.ptr, payload.size);
    PyBuffer_Release(&bytes);
    return consumed < 0 ? NULL : PyLong_FromSize_t(consumed ? FRAME_HEAD + payload.size : 0);
}

static PyObject *courier_end(Courier *courier, PyObject *Py_UNUSED(connection)) {
    if (courier->needs_fallback) return PyObject_CallNoArgs(courier->on_fallback);
    Py_RETURN_NONE;
}

/* ---- handing over to the slow path */

/* left(): stop tracking the operation in flight, so that the slow path can take it over. Returns
 * (is_put, row, options, future, call id, send time), or None if there is no operation. */
static PyObject *courier_detach(Courier *courier, PyObject *Py_UNUSED(unused)) {
    if (!courier->is_waiting) Py_RETURN_NONE;
    PyObject *request = Py_BuildValue("OOOOKd", courier->is_put ? Py_True : Py_False, courier->row,
                                      courier->options, courier->future,
                                      (unsigned long long)courier->call, courier->sent_at);
    if (request != NULL) clear_request(courier);
    return request;
}

static PyObject *courier_latencies(Courier *courier, PyObject *Py_UNUSED(unused)) {
    PyObject *latencies = Py_BuildValue("Kdd", (unsigned long long)courier->replies,
                                        courier->min_rtt_s, courier->max_rtt_s);
    courier->replies = 0;
    courier->min_rtt_s = courier->max_rtt_s = 0;
    return latencies;
}

static int courier_init(Courier *courier, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    PyObject *connection, *loop, *clock, *on_first, *on_fallback;
    if (!PyArg_ParseTuple(args, "OOOOO", &connection, &loop, &clock, &on_first, &on_fallback))
        return -1;
    Py_XSETREF(courier->connection, Py_NewRef(connection));
    Py_XSETREF(courier->loop, Py_NewRef(loop));
    Py_XSETREF(courier->clock, Py_NewRef(clock));
    Py_XSETREF(courier->on_first, Py_NewRef(on_first));
    Py_XSETREF(courier->on_fallback, Py_NewRef(on_fallback));
    return 0;
}

static int courier_traverse(Courier *courier, visitproc visit, void *arg) {
    Py_VISIT(courier->connection);
    Py_VISIT(courier->loop);
    Py_VISIT(courier->clock);
    Py_VISIT(courier->on_first);
    Py_VISIT(courier->on_fallback);
    Py_VISIT(courier->future);
    Py_VISIT(courier->row);
    Py_VISIT(courier->options);
    return 0;
}

static int courier_clear(Courier *courier) {
    clear_request(courier);
    Py_CLEAR(courier->connection);
    Py_CLEAR(courier->loop);
    Py_CLEAR(courier->clock);
    Py_CLEAR(courier->on_first);
    Py_CLEAR(courier->on_fallback);
    courier->is_open = false;
    return 0;
}

static void courier_dealloc(Courier *courier) {
    PyObject_GC_UnTrack(courier);
    courier_clear(courier);
    PyMem_Free(courier->out.ptr);
    Py_TYPE(courier)->tp_free(courier);
}

static PyMethodDef courier_methods[] = {
    {"ask", (PyCFunction)(void (*)(void))courier_send, METH_FASTCALL,
     "Send an operation and return its future, or None if it needs the slow path."},
    {"begin", (PyCFunction)courier_begin, METH_O, "Return whether a reply is awaited."},
    {"take", (PyCFunction)courier_take, METH_O,
     "Consume a payload if it is the awaited reply, and return whether it was."},
    {"take_frames", (PyCFunction)courier_take_frames, METH_O,
     "Consume the first frame if it is the awaited reply. Return the bytes consumed."},
    {"end", (PyCFunction)courier_end, METH_O, "Call `on_odd` if the reply needs the slow path."},
    {"left", (PyCFunction)courier_detach, METH_NOARGS,
     "Return and forget the operation in flight."},
    {"paces", (PyCFunction)courier_latencies, METH_NOARGS,
     "Return (reply count, shortest latency, longest latency) since the last call, in seconds."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef courier_members[] = {
    {"is_open", T_BOOL, offsetof(Courier, is_open), 0, "True if no other operation is in flight."},
    {"in_order", T_BOOL, offsetof(Courier, in_order), READONLY,
     "Always False: replies may be processed in any order."},
    {"is_used", T_BOOL, offsetof(Courier, is_used), 0, "True once `on_first` was called."},
    {"is_waiting", T_BOOL, offsetof(Courier, is_waiting), READONLY,
     "True while a reply is awaited."},
    {"sent_at", T_DOUBLE, offsetof(Courier, sent_at), READONLY, "When the last request was sent."},
    {"usual_s", T_DOUBLE, offsetof(Courier, default_s), 0, "The client's default time-out."},
    {"patience_s", T_DOUBLE, offsetof(Courier, hedge_s), 0,
     "The time-out that is sent for operations with the default time-out."},
    {"least_s", T_DOUBLE, offsetof(Courier, min_timeout_s), 0,
     "Operations with a time-out below this take the slow path."},
    {NULL, 0, 0, 0, NULL},
};

static PyTypeObject CourierType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Courier",
    .tp_doc = "Sends one simple operation at a time to a coordinator.",
    .tp_basicsize = sizeof(Courier),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)courier_init,
    .tp_dealloc = (destructor)courier_dealloc,
    .tp_traverse = (traverseproc)courier_traverse,
    .tp_clear = (inquiry)courier_clear,
    .tp_methods = courier_methods,
    .tp_members = courier_members,
};

int add_courier(PyObject *module) {
    struct {
        PyObject **name;
        const char *text;
    } kwargs[] = {{&open_now, "open_now"},           {&send_now, "send_now"},
                  {&create_future, "create_future"}, {&set_result, "set_result"},
                  {&done, "done"}};
    for (size_t i = 0; i < sizeof kwargs / sizeof *kwargs; i++)
        if ((*kwargs[i].name = PyUnicode_InternFromString(kwargs[i].text)) == NULL) return -1;
    if (PyType_Ready(&CourierType)) return -1;
    return PyModule_AddObjectRef(module, "Courier", (PyObject *)&CourierType);
}
