/* A client's fast path: sends one operation to a coordinator, and receives the reply.
 *
 * A program that awaits each operation has only one in flight, so it needs no queue or accounting.
 * `submit` sends the request and returns a future, which `take` resolves when the reply arrives. If
 * anything unusual happens, client/transport/single_requests.py calls `detach` to move the
 * operation to the slow path. Operations also take the slow path while others are in flight, unless
 * the sender is pipelined: routing by key leaves too few operations for each coordinator to form
 * batches. */
#include "client/sender.h"

#include <math.h>

#include "coordinator/parser.h"
#include "frames.h"
#include "functions.h"

enum { HOT_READS = 3 }; /* with fewer gets of a key in flight, a batch costs more than it saves */
enum { BASIC_OPTIONS = 2 };         /* the fast path supports only the first two RequestOptions */
enum { MAX_EXACT_BYTES = 1 << 16 }; /* a longer exact write needs the slow path's flow control */

/* The row of an exact write: the fields of ExactWrite, its id, and ClientExact.settled_ms. */
enum { ROW_KEY, ROW_VALUE, ROW_KIND, ROW_CONDITION, ROW_TTL, ROW_ID, ROW_SETTLED, EXACT_ROW_SIZE };

static double size_of(const Operation *operation) {
    PyObject *row = operation->row;
    PyObject *value = PyTuple_GET_SIZE(row) > 1 ? PyTuple_GET_ITEM(row, ROW_VALUE) : Py_None;
    return KEY_COST + (value == Py_None ? 0 : (double)PyBytes_GET_SIZE(value));
}

/* Return how long an operation waits for its reply before a ping, as Attempt._ping does. */
static double ping_after_s(const Sender *sender, const Operation *operation) {
    if (isinf(sender->late_s)) return INFINITY; /* nobody would take it over */
    double quarter_s = (double)operation->timeout_ms / 4000;
    return fmin(sender->late_s + PING_SHARE * size_of(operation) * LATE_S_PER_BYTE,
                fmin(MAX_PATIENCE_S, fmax(MIN_PATIENCE_S, quarter_s)));
}

void track_request(Sender *sender, const Operation *operation, PyObject *waiter, double now) {
    CHECK(sender->waiting < MAX_CALLERS);
    sender->requests[sender->waiting++] = (SentRequest){operation->kind,
                                                        operation->call,
                                                        Py_NewRef(waiter),
                                                        Py_NewRef(operation->row),
                                                        Py_NewRef(operation->options),
                                                        now,
                                                        now + ping_after_s(sender, operation),
                                                        NULL};
}

void clear_request(Sender *sender, size_t at) {
    if (at >= sender->waiting) return;
    dismiss_caller(sender, &sender->requests[at]);
    SentRequest *requests = sender->requests, ended = requests[at];
    memmove(&requests[at], &requests[at + 1], (--sender->waiting - at) * sizeof ended);
    if (sender->waiting == 0) sender->needs_fallback = false;
    Py_DECREF(ended.waiter);
    Py_DECREF(ended.row);
    Py_DECREF(ended.options);
}

size_t index_of(const Sender *sender, uint64_t call) {
    size_t at = 0;
    while (at < sender->waiting && sender->requests[at].call != call) at++;
    return at;
}

/* ---- sending */

/* Write one field of an operation as a column with one item; None becomes nil. */
static void put_single(Buffer *out, PyObject *item) {
    Slice bytes = PyBytes_CheckExact(item) ? slice_of(item) : (Slice){NULL, 0};
    put_array(out, 1);
    put_bytes(out, bytes.ptr, bytes.size);
}

/* Write the fields of a ClientExact that follow the key of a single get. */
static void put_exact_get(Buffer *out) {
    static const uint8_t fields[] = {0x91, EXACT_GET, 0x91, 0xC0, 0x91, 0xC0, 0x91,
                                     0,    0x91,      0xC4, 0,    0,    0xC2};
    append_bytes(out, (Slice){fields, sizeof fields});
}

static void put_single_uint(Buffer *out, PyObject *item) {
    put_array(out, 1);
    if (item == Py_None) put_bytes(out, NULL, 0);
    else put_uint(out, PyLong_AsUnsignedLongLongMask(item));
}

/* Write the fields of a ClientExact that follow the key of a single write. */
static void put_exact_write(Buffer *out, PyObject *row) {
    put_single_uint(out, PyTuple_GET_ITEM(row, ROW_KIND));
    put_single(out, PyTuple_GET_ITEM(row, ROW_VALUE));
    put_single_uint(out, PyTuple_GET_ITEM(row, ROW_CONDITION));
    put_single_uint(out, PyTuple_GET_ITEM(row, ROW_TTL));
    put_single(out, PyTuple_GET_ITEM(row, ROW_ID));
    put_uint(out, PyLong_AsUnsignedLongLongMask(PyTuple_GET_ITEM(row, ROW_SETTLED)));
    put_bool(out, false); /* `read_operation` leaves retries to the slow path */
}

bool encode_request(Sender *sender, Operation *operation, uint64_t call, uint64_t clock_ms) {
    Buffer *out = &sender->out;
    uint64_t kind = operation->kind == OPERATE ? CLIENT_EXACT : operation->kind;
    bool is_put = kind == CLIENT_PUT, is_exact = kind == CLIENT_EXACT;
    operation->call = call;
    clear_buffer(out);
    size_t fields = is_put ? 10 : is_exact ? 11 : 6;
    size_t start = begin_frame(out, fields, call, kind);
    put_uint(out, clock_ms + (uint64_t)fmin((double)operation->timeout_ms, sender->life_s * 1000));
    for (Py_ssize_t i = 0; i < (is_put ? 4 : 1); i++)
        put_single(out, PyTuple_GET_ITEM(operation->row, i));
    if (is_put) {
        put_array(out, 1);
        put_uint(out, operation->ttl_ms);
    }
    if (operation->kind == OPERATE) {
        put_exact_write(out, operation->row);
    } else if (is_exact) {
        put_exact_get(out);
    } else {
        put_uint(out, operation->quorum);
        put_bool(out, operation->is_strict);
    }
    return end_frame(out, start) || PyErr_NoMemory() != NULL;
}

/* A request that follows others waits for the end of the loop's iteration, to share a write. */
static bool send_request(Sender *sender, uint64_t call) {
    PyObject *method = sender->waiting > 1 ? names.send_soon : names.send_now;
    return send_calls(sender->connection, method, buffer_bytes(&sender->out), call);
}

/* Return whether `row` is a put (see rows.put_row) with a context, a 1-tuple with the key
 * of a get, or (key, None) for the read of a clock. */
static bool is_row(PyObject *row) {
    if (!PyTuple_CheckExact(row)) return false;
    Py_ssize_t count = PyTuple_GET_SIZE(row);
    if (count == 2)
        return PyBytes_CheckExact(PyTuple_GET_ITEM(row, 0)) && PyTuple_GET_ITEM(row, 1) == Py_None;
    if (count != 1 && count != 5) return false;
    for (Py_ssize_t i = 0; i < (count == 1 ? 1 : 4); i++) {
        PyObject *item = PyTuple_GET_ITEM(row, i);
        if (!PyBytes_CheckExact(item) && (item != Py_None || i != ROW_VALUE)) return false;
    }
    return count == 1 || PyLong_CheckExact(PyTuple_GET_ITEM(row, 4));
}

static bool is_uint(PyObject *item) {
    int overflow; /* gives -1 */
    return PyLong_Check(item) && PyLong_AsLongLongAndOverflow(item, &overflow) >= 0;
}

static bool is_short_bytes(PyObject *item) {
    return PyBytes_CheckExact(item) && PyBytes_GET_SIZE(item) <= MAX_EXACT_BYTES;
}

/* Return whether `row` is an exact write that needs no flow control. */
static bool is_exact_write_row(PyObject *row) {
    if (!PyTuple_CheckExact(row) || PyTuple_GET_SIZE(row) != EXACT_ROW_SIZE) return false;
    PyObject **items = PySequence_Fast_ITEMS(row);
    return is_short_bytes(items[ROW_KEY]) &&
           (items[ROW_VALUE] == Py_None || is_short_bytes(items[ROW_VALUE])) &&
           (items[ROW_CONDITION] == Py_None || is_uint(items[ROW_CONDITION])) &&
           is_uint(items[ROW_KIND]) && is_uint(items[ROW_TTL]) && is_uint(items[ROW_SETTLED]) &&
           is_short_bytes(items[ROW_ID]) && PyBytes_GET_SIZE(items[ROW_ID]) == PUT_ID_SIZE;
}

/* Return `Operation.kind` for a row, or 0 if the row needs the slow path. */
static uint64_t kind_of(PyObject *row, bool is_exact) {
    if (!is_row(row)) return is_exact && is_exact_write_row(row) ? OPERATE : 0;
    if (PyTuple_GET_SIZE(row) > 1)
        return is_exact ? 0 : PyTuple_GET_SIZE(row) == 2 ? CLIENT_CLOCKS : CLIENT_PUT;
    return is_exact ? CLIENT_EXACT : CLIENT_GET;
}

static Py_ssize_t bytes_in(PyObject *row) {
    Py_ssize_t size = 0;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(row); i++) {
        PyObject *item = PyTuple_GET_ITEM(row, i);
        if (PyBytes_CheckExact(item)) size += PyBytes_GET_SIZE(item);
    }
    return size;
}

int read_operation(const Sender *sender, PyObject *row, PyObject *options, bool is_exact,
                   Operation *operation) {
    uint64_t kind = kind_of(row, is_exact);
    if (kind == 0 || bytes_in(row) > sender->max_bytes) return 0;
    PyObject *request = PyTuple_Check(options) && PyTuple_GET_SIZE(options) == 3
                            ? PyTuple_GET_ITEM(options, 1)
                            : Py_None;
    if (!PyTuple_Check(request) || PyTuple_GET_SIZE(request) < BASIC_OPTIONS) {
        PyErr_SetString(PyExc_TypeError, "the options of an operation must be BatchOptions");
        return -1;
    }
    for (Py_ssize_t i = BASIC_OPTIONS; i < PyTuple_GET_SIZE(request); i++)
        if (PyObject_IsTrue(PyTuple_GET_ITEM(request, i))) return PyErr_Occurred() ? -1 : 0;
    double timeout_s = PyFloat_AsDouble(PyTuple_GET_ITEM(options, 0));
    if (!(timeout_s > 0)) return PyErr_Occurred() ? -1 : 0;
    bool is_default = !PyFloat_CheckExact(PyTuple_GET_ITEM(options, 0)) &&
                      PyFloat_Check(PyTuple_GET_ITEM(options, 0)); /* a DefaultTimeout */
    if (is_default) timeout_s = sender->default_s;
    *operation = (Operation){.row = row,
                             .options = options,
                             .kind = kind,
                             .timeout_ms = (uint64_t)(fmax(timeout_s, MIN_TIMEOUT_S) * 1000 + 0.5),
                             .is_strict = PyTuple_GET_ITEM(request, 1) == Py_True};
    operation->quorum = (uint32_t)PyLong_AsUnsignedLong(PyTuple_GET_ITEM(request, 0));
    if (kind == CLIENT_PUT && !PyErr_Occurred())
        operation->ttl_ms = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(row, 4));
    return PyErr_Occurred() ? -1 : 1;
}

/* Return whether the key of this get is being read often enough to share further reads. They must
 * not join one in flight, which may have missed a write that was acknowledged before they began. */
static bool is_hot(const Sender *sender, const Operation *operation) {
    if (PyTuple_GET_SIZE(operation->row) > 1) return false;
    Slice key = slice_of(PyTuple_GET_ITEM(operation->row, ROW_KEY));
    size_t count = 0;
    for (size_t at = 0; at < sender->waiting; at++) {
        Slice other = slice_of(PyTuple_GET_ITEM(sender->requests[at].row, ROW_KEY));
        count += sender->requests[at].kind == operation->kind && other.size == key.size &&
                 memcmp(other.ptr, key.ptr, key.size) == 0;
    }
    return count >= HOT_READS;
}

/* submit(row, options, is_exact=False): `options` is a BatchOptions tuple. */
static PyObject *sender_submit(Sender *sender, PyObject *const *args, Py_ssize_t count) {
    Operation operation;
    unsigned long long last;
    long long clock_ms;
    double now;
    if (count != 2 && count != 3)
        return PyErr_Format(PyExc_TypeError, "submit() takes row, options and optionally is_exact");
    size_t most = sender->is_pipelined && !sender->sock.is_active ? MAX_PIPELINED : 1;
    if (!sender->is_open || sender->waiting >= most) Py_RETURN_NONE;
    bool is_exact = count == 3 && args[2] == Py_True;
    PyObject *open = sender->waiting ? names.open_calls : names.open_now;
    if (read_operation(sender, args[0], args[1], is_exact, &operation) != 1 ||
        is_hot(sender, &operation) || !open_calls(sender->connection, open, &last, &clock_ms) ||
        !read_clock(sender->clock, &now))
        return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
    if (!encode_request(sender, &operation, last + 2, (uint64_t)clock_ms)) return NULL;
    PyObject *future = PyObject_CallMethodNoArgs(sender->loop, names.create_future);
    if (future == NULL) return NULL;
    track_request(sender, &operation, future, now);
    bool ok = send_request(sender, operation.call);
    if (ok && !sender->is_used) {
        sender->is_used = true;
        ok = succeeded(PyObject_CallNoArgs(sender->on_first));
    }
    if (!ok) {
        clear_request(sender, index_of(sender, operation.call));
        Py_CLEAR(future);
    }
    return future;
}

/* ---- receiving: the interface through which wire/connections.py offers incoming frames */

static Slice read_single(Reader *reader) {
    if (read_array(reader) != 1) reader->failed = true;
    return read_bytes(reader);
}

static uint64_t read_single_uint(Reader *reader) {
    if (read_array(reader) != 1) reader->failed = true;
    return read_uint(reader);
}

static PyObject *decode_exact(Reader *reader, const SentRequest *request) {
    unsigned long long outcome = read_single_uint(reader), version = read_single_uint(reader);
    Slice value = read_single(reader);
    unsigned long long left_ms = read_single_uint(reader);
    uint64_t clock_ms = read_uint(reader);
    /* If the cluster's time is ahead of a write's id, Python must adjust the next ids. */
    if (request->kind == OPERATE &&
        clock_ms > read_u64(slice_of(PyTuple_GET_ITEM(request->row, ROW_ID)).ptr))
        return NULL;
    if (read_array(reader) != 0 || reader->failed || reader->ptr != reader->end) return NULL;
    return Py_BuildValue("KKNK", outcome, version, bytes_or_none(value), left_ms);
}

/* Return the context of a successful put in a tuple, which says that it is degraded. */
static PyObject *decode_degraded(Reader *reader) {
    Slice context = read_single(reader);
    for (int i = 0; i < 2; i++) /* failures and ages */
        if (read_array(reader) != 0) return NULL;
    if (read_array(reader) != 1 || read_uint(reader) != 0) return NULL;
    if (reader->failed || reader->ptr != reader->end || context.ptr == NULL) return NULL;
    return Py_BuildValue("(N)", to_bytes(context));
}

static PyObject *decode_result(Reader reader, size_t fields, const SentRequest *request,
                               const Sender *sender) {
    uint64_t kind = read_uint(&reader);
    if (request->kind == CLIENT_EXACT || request->kind == OPERATE)
        return fields == 8 && kind == EXACT_DONE ? decode_exact(&reader, request) : NULL;
    bool is_put = request->kind == CLIENT_PUT;
    if (is_put && fields == 6 && kind == PUT_DONE && sender->takes_degraded_puts)
        return decode_degraded(&reader);
    if (fields != (is_put ? 4 : 6) || kind != (is_put ? PUT_DONE : GET_DONE)) return NULL;
    Slice first = read_single(&reader), mac = is_put ? first : read_single(&reader);
    bool is_degraded = is_put ? false : read_bool(&reader);
    if (is_degraded && !sender->takes_degraded_gets) return NULL;
    if (read_array(&reader) != 0) return NULL; /* the operation has failed */
    if (reader.failed || reader.ptr != reader.end || mac.ptr == NULL) return NULL;
    if (is_put) return bytes_or_none(first);
    return Py_BuildValue("NNO", bytes_or_none(first), bytes_or_none(mac),
                         is_degraded ? Py_True : Py_False);
}

PyObject *decode_reply(Sender *sender, Slice payload, size_t *at) {
    Reader reader = {payload.ptr, payload.ptr + payload.size, false};
    size_t fields = read_array(&reader);
    *at = index_of(sender, read_uint(&reader));
    if (*at == sender->waiting || reader.failed) return NULL;
    PyObject *result = decode_result(reader, fields, &sender->requests[*at], sender);
    if (result == NULL) sender->needs_fallback = true;
    return result;
}

void record_latency(Sender *sender, size_t at, double now) {
    double rtt_s = now - sender->requests[at].sent_at;
    if (rtt_s > sender->max_rtt_s) sender->max_rtt_s = rtt_s;
    if (sender->replies++ == 0 || rtt_s < sender->min_rtt_s) sender->min_rtt_s = rtt_s;
}

/* Record the latency and resolve the future, unless it is already done. On error, returns false
 * with an exception set, and leaves the operation in flight for the slow path. */
static bool resolve(Sender *sender, size_t at, PyObject *result) {
    double now;
    uint64_t call = sender->requests[at].call;
    if (!read_clock(sender->clock, &now)) return false;
    if ((at = index_of(sender, call)) == sender->waiting) return true;
    record_latency(sender, at, now);
    PyObject *future = Py_NewRef(sender->requests[at].waiter);
    PyObject *is_done = PyObject_CallMethodNoArgs(future, names.done);
    bool ok = is_done != NULL;
    if (ok && is_done != Py_True)
        ok = succeeded(PyObject_CallMethodOneArg(future, names.set_result, result));
    if (ok) clear_request(sender, index_of(sender, call));
    Py_XDECREF(is_done);
    Py_DECREF(future);
    return ok;
}

/* Process one message. Returns 1 if it was an awaited reply, 0 if not, and -1 on error. */
static int handle_reply(Sender *sender, const uint8_t *payload, size_t size) {
    size_t at;
    PyObject *result = decode_reply(sender, (Slice){payload, size}, &at);
    if (result == NULL) return PyErr_Occurred() ? -1 : 0;
    bool ok = resolve(sender, at, result);
    if (!ok) sender->needs_fallback = true;
    Py_DECREF(result);
    return ok ? 1 : -1;
}

static PyObject *sender_begin(Sender *sender, PyObject *Py_UNUSED(size)) {
    return PyBool_FromLong(sender->waiting > 0);
}

static PyObject *sender_take(Sender *sender, PyObject *payload) {
    Py_buffer bytes;
    if (PyObject_GetBuffer(payload, &bytes, PyBUF_SIMPLE)) return NULL;
    int consumed = handle_reply(sender, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return consumed < 0 ? NULL : PyBool_FromLong(consumed);
}

static PyObject *sender_take_frames(Sender *sender, PyObject *chunk) {
    Py_buffer bytes;
    if (PyObject_GetBuffer(chunk, &bytes, PyBUF_SIMPLE)) return NULL;
    const uint8_t *start = bytes.buf;
    size_t taken = 0;
    int consumed = 1;
    while (consumed == 1) {
        Slice payload = frame_payload(start + taken, (size_t)bytes.len - taken);
        consumed = payload.ptr == NULL ? 0 : handle_reply(sender, payload.ptr, payload.size);
        if (consumed == 1) taken += FRAME_HEAD + payload.size;
    }
    PyBuffer_Release(&bytes);
    return consumed < 0 ? NULL : PyLong_FromSize_t(taken);
}

static PyObject *sender_end(Sender *sender, PyObject *Py_UNUSED(connection)) {
    if (sender->needs_fallback) return PyObject_CallNoArgs(sender->on_fallback);
    Py_RETURN_NONE;
}

/* ---- falling back to the slow path */

/* detach(): stop tracking the oldest operation, so that the slow path can take it over. Returns
 * (message kind, row, options, waiter, call id, send time), or None if there is none. */
static PyObject *sender_detach(Sender *sender, PyObject *Py_UNUSED(unused)) {
    if (sender->waiting == 0) Py_RETURN_NONE;
    const SentRequest *oldest = &sender->requests[0];
    PyObject *request =
        Py_BuildValue("iOOOKd", (int)oldest->kind, oldest->row, oldest->options, oldest->waiter,
                      (unsigned long long)oldest->call, oldest->sent_at);
    if (request != NULL) clear_request(sender, 0);
    return request;
}

static PyObject *sender_latencies(Sender *sender, PyObject *Py_UNUSED(unused)) {
    PyObject *latencies = Py_BuildValue("Kdd", (unsigned long long)sender->replies,
                                        sender->min_rtt_s, sender->max_rtt_s);
    sender->replies = 0;
    sender->min_rtt_s = sender->max_rtt_s = 0;
    return latencies;
}

static PyObject *sender_late_at(Sender *sender, void *Py_UNUSED(closure)) {
    double late_at = INFINITY;
    for (size_t at = 0; at < sender->waiting; at++)
        late_at = fmin(late_at, sender->requests[at].late_at);
    return PyFloat_FromDouble(late_at);
}

static PyObject *sender_new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    Sender *sender = (Sender *)PyType_GenericNew(type, args, kwargs);
    if (sender == NULL) return NULL;
    sender->callers.wake[0] = sender->callers.wake[1] = -1;
    sender->late_s = sender->life_s = INFINITY;
    sender->max_bytes = PY_SSIZE_T_MAX;
    return (PyObject *)sender;
}

static int sender_init(Sender *sender, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    PyObject *connection, *loop, *clock, *on_first, *on_fallback;
    if (!PyArg_ParseTuple(args, "OOOOO", &connection, &loop, &clock, &on_first, &on_fallback))
        return -1;
    Py_XSETREF(sender->connection, Py_NewRef(connection));
    Py_XSETREF(sender->loop, Py_NewRef(loop));
    Py_XSETREF(sender->clock, Py_NewRef(clock));
    Py_XSETREF(sender->on_first, Py_NewRef(on_first));
    Py_XSETREF(sender->on_fallback, Py_NewRef(on_fallback));
    return 0;
}

static int sender_traverse(Sender *sender, visitproc visit, void *arg) {
    Py_VISIT(sender->connection);
    Py_VISIT(sender->local);
    Py_VISIT(sender->loop);
    Py_VISIT(sender->clock);
    Py_VISIT(sender->on_first);
    Py_VISIT(sender->on_fallback);
    for (size_t at = 0; at < sender->waiting; at++) {
        Py_VISIT(sender->requests[at].waiter);
        Py_VISIT(sender->requests[at].row);
        Py_VISIT(sender->requests[at].options);
    }
    return 0;
}

static int sender_clear(Sender *sender) {
    while (sender->waiting) clear_request(sender, 0);
    Py_CLEAR(sender->connection);
    Py_CLEAR(sender->local);
    Py_CLEAR(sender->loop);
    Py_CLEAR(sender->clock);
    Py_CLEAR(sender->on_first);
    Py_CLEAR(sender->on_fallback);
    sender->is_open = false;
    return 0;
}

static void sender_dealloc(Sender *sender) {
    PyObject_GC_UnTrack(sender);
    sender_clear(sender);
    PyMem_Free(sender->out.ptr);
    PyMem_Free(sender->in.ptr);
    free_socket(&sender->sock);
    close_callers(&sender->callers);
    Py_TYPE(sender)->tp_free(sender);
}

static PyMethodDef sender_methods[] = {
    {"submit", (PyCFunction)(void (*)(void))sender_submit, METH_FASTCALL,
     "Send an operation and return its future, or None if it needs the slow path."},
    {"call", (PyCFunction)(void (*)(void))sender_call, METH_FASTCALL,
     "Send an operation on the borrowed connection, and wait for its result in this thread."},
    {"borrow", (PyCFunction)sender_borrow, METH_VARARGS, "Lend the socket to other threads."},
    {"give_back", (PyCFunction)sender_give_back, METH_NOARGS,
     "Return the socket. Return (number of reads, unprocessed input, whether the socket is "
     "closed)."},
    {"begin", (PyCFunction)sender_begin, METH_O, "Return whether a reply is awaited."},
    {"take", (PyCFunction)sender_take, METH_O,
     "Consume a payload if it is an awaited reply, and return whether it was."},
    {"take_frames", (PyCFunction)sender_take_frames, METH_O,
     "Consume frames for as long as they are awaited replies. Return the bytes consumed."},
    {"end", (PyCFunction)sender_end, METH_O, "Call `on_fallback` after an unusual reply."},
    {"detach", (PyCFunction)sender_detach, METH_NOARGS,
     "Return and forget the oldest operation in flight."},
    {"latencies", (PyCFunction)sender_latencies, METH_NOARGS,
     "Return (reply count, shortest latency, longest latency) since the last call, in seconds."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef sender_members[] = {
    {"connection", T_OBJECT, offsetof(Sender, connection), READONLY, "The connection it uses."},
    {"has_socket", T_BOOL, offsetof(Sender, sock.is_active), READONLY,
     "True between `borrow` and `give_back`."},
    {"late_s", T_DOUBLE, offsetof(Sender, late_s), 0,
     "How long an operation waits for a reply before a ping, apart from its size and time-out."},
    {"life_s", T_DOUBLE, offsetof(Sender, life_s), 0,
     "The longest time for which a request stays valid, whatever its time-out."},
    {"contended_at", T_DOUBLE, offsetof(Sender, contended_at), READONLY,
     "When too many threads last wanted to write exact keys at the same time."},
    {"is_open", T_BOOL, offsetof(Sender, is_open), 0, "False if it must accept no operation."},
    {"takes_degraded_gets", T_BOOL, offsetof(Sender, takes_degraded_gets), 0,
     "True if a degraded get is not worth repeating at another coordinator."},
    {"takes_degraded_puts", T_BOOL, offsetof(Sender, takes_degraded_puts), 0,
     "True if a degraded put is no reason to leave this coordinator."},
    {"is_pipelined", T_BOOL, offsetof(Sender, is_pipelined), 0,
     "True if it accepts operations while others are in flight."},
    {"in_order", T_BOOL, offsetof(Sender, in_order), READONLY,
     "Always False: replies may be processed in any order."},
    {"is_used", T_BOOL, offsetof(Sender, is_used), 0, "True once `on_first` was called."},
    {"waiting", T_PYSSIZET, offsetof(Sender, waiting), READONLY,
     "The number of operations in flight."},
    {"sent_at", T_DOUBLE, offsetof(Sender, requests[0].sent_at), READONLY,
     "When the oldest operation in flight was sent."},
    {"default_s", T_DOUBLE, offsetof(Sender, default_s), 0,
     "The time-out that is sent for operations with the default time-out."},
    {"max_bytes", T_PYSSIZET, offsetof(Sender, max_bytes), 0,
     "Operations with more bytes than this take the slow path."},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef sender_properties[] = {
    {"late_at", (getter)sender_late_at, NULL, "When the first operation in flight needs a ping.",
     NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PyTypeObject SenderType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Sender",
    .tp_doc = "Sends simple operations on single keys to a coordinator.",
    .tp_basicsize = sizeof(Sender),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = sender_new,
    .tp_init = (initproc)sender_init,
    .tp_dealloc = (destructor)sender_dealloc,
    .tp_traverse = (traverseproc)sender_traverse,
    .tp_clear = (inquiry)sender_clear,
    .tp_methods = sender_methods,
    .tp_members = sender_members,
    .tp_getset = sender_properties,
};

int add_sender(PyObject *module) {
    if (PyModule_AddIntConstant(module, "MAX_PIPELINED", MAX_PIPELINED)) return -1;
    return PyModule_AddType(module, &SenderType);
}
