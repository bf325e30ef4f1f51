#include "loop/heartbeats.h"

#include <math.h>

#include "frames.h"
#include "loop/inline_server.h"

enum { MAX_PING_BYTES = FRAME_HEAD + 32, MAX_HEARD = 32 };
/* A clock reading that is further off than this may mean that a machine has stood still. */
enum { MAX_SURPRISE_MS = 100, ROUNDING_MS = 2 };

/* A sign of life. `sent_at` is NAN for the other side's ping on its own connection. */
typedef struct {
    double sent_at, heard_at;
    long long remote_ms;
} Heard;

/* ---- borrowing; each function returns 1, 0 if Python must do the work, or -1 on error */

static int ask_for_terms(InlineConnection *conn, PyObject *owner, const char *method, Terms *state,
                         PyObject **terms) {
    int rc = conn->is_closed ? 0 : borrow_conn(conn);
    if (rc != 1) return rc;
    *state = WITHHELD;
    if ((*terms = PyObject_CallMethod(owner, method, NULL)) == NULL) return -1;
    if (*terms != Py_None) return 1;
    Py_DECREF(*terms);
    return 0;
}

static int borrow_answers(InlineConnection *conn) {
    PingAnswers *answers = &conn->ping_answers;
    if (answers->terms != NOT_ASKED) return answers->terms == LENT;
    PyObject *terms, *other;
    int rc = ask_for_terms(conn, conn->connection, "lend_answers", &answers->terms, &terms);
    if (rc != 1) return rc;
    rc = PyArg_ParseTuple(terms, "KO", &answers->condition, &other) ? 1 : -1;
    if (rc == 1 && Py_IS_TYPE(other, &InlineConnectionType))
        answers->delegator = (InlineConnection *)Py_NewRef(other);
    if (rc == 1) answers->terms = LENT;
    Py_DECREF(terms);
    return rc;
}

static int borrow_pings(InlineConnection *conn) {
    OwnPings *own = &conn->own_pings;
    if (own->terms != NOT_ASKED)
        return own->terms == LENT && own->heard.size < MAX_HEARD * sizeof(Heard);
    if (conn->pinger == NULL || conn->pinger == Py_None) return 0;
    PyObject *terms;
    int rc = ask_for_terms(conn, conn->pinger, "lend_pings", &own->terms, &terms);
    if (rc != 1) return rc;
    if (PyArg_ParseTuple(terms, "ddKppi", &own->interval_s, &own->phase_s, &own->condition,
                         &own->is_idle, &own->is_pinged, &own->skipped))
        own->terms = LENT;
    own->last = conn->sock.last;
    Py_DECREF(terms);
    return own->terms == LENT ? 1 : -1;
}

/* ---- sending and receiving */

static bool is_idle(const InlineConnection *conn) {
    return conn->own_pings.is_idle && conn->own_pings.last == conn->sock.last;
}

static bool send_ping(InlineConnection *conn, uint64_t call, double now, uint64_t condition) {
    Buffer out = {0};
    begin_frame(&out, condition ? 4 : 3, call, PING);
    put_uint(&out, (uint64_t)(now * 1000));
    if (condition) put_uint(&out, condition);
    bool ok =
        end_frame(&out, 0) ? conn_send(conn, (Slice){out.ptr, out.size}) : PyErr_NoMemory() != NULL;
    PyMem_Free(out.ptr);
    return ok;
}

/* Return by how much a clock reading is ahead of what the socket's predicts for the time `at`. */
static double lead_ms(const BorrowedSocket *sock, long long remote_ms, double at) {
    return (double)(remote_ms - sock->remote_ms) - (at - sock->heard_at) * 1000;
}

static int note_heard(OwnPings *own, Heard heard) {
    return append_or_raise(&own->heard, &heard, sizeof heard) ? 1 : -1;
}

static int take_pong(InlineConnection *conn, long long remote_ms, uint64_t condition, double now) {
    OwnPings *own = &conn->own_pings;
    /* The old reading dates the deadlines of mints until Python runs, so it must not be ahead. */
    if (condition != own->condition || now - own->sent_at > CONGESTED_S ||
        lead_ms(&conn->sock, remote_ms, own->sent_at) < -ROUNDING_MS ||
        lead_ms(&conn->sock, remote_ms, now) > MAX_SURPRISE_MS)
        return 0;
    own->call = 0;
    return note_heard(own, (Heard){own->sent_at, now, remote_ms});
}

static int take_ping(InlineConnection *conn, uint64_t call, long long remote_ms, double now) {
    int rc = borrow_answers(conn);
    if (rc != 1) return rc;
    if (call % 2 == conn->sock.last % 2) return 0; /* the answer to a ping of Python's */
    InlineConnection *delegator = conn->ping_answers.delegator;
    if (delegator != NULL) {
        if ((rc = borrow_pings(delegator)) != 1) return rc;
        if (!is_idle(delegator) ||
            fabs(lead_ms(&delegator->sock, remote_ms, now)) > MAX_SURPRISE_MS)
            return 0;
        if (note_heard(&delegator->own_pings, (Heard){NAN, now, remote_ms}) < 0) return -1;
        delegator->own_pings.is_pinged = true;
    }
    conn->sock.remote_ms = remote_ms;
    conn->sock.heard_at = now;
    conn->ping_answers.has_reading = true;
    return send_ping(conn, call, now, conn->ping_answers.condition) ? 1 : -1;
}

static int take_heartbeat(InlineConnection *conn, Slice frame) {
    Reader reader = {frame.ptr + FRAME_HEAD, frame.ptr + frame.size, false};
    size_t fields = read_array(&reader);
    uint64_t call = read_uint(&reader);
    if (read_uint(&reader) != PING || call == 0 || (fields != 3 && fields != 4)) return 0;
    uint64_t remote_ms = read_uint(&reader), condition = fields == 4 ? read_uint(&reader) : 0;
    if (reader.failed || remaining(&reader) || remote_ms > INT64_MAX / 2 ||
        frame_payload(frame.ptr, frame.size).ptr == NULL)
        return 0;
    double now;
    if (!server_clock(conn->server, &now)) return -1;
    int rc = call == conn->own_pings.call ? take_pong(conn, (long long)remote_ms, condition, now)
                                          : take_ping(conn, call, (long long)remote_ms, now);
    if (rc == 1) {
        conn->sock.chunks++;
        conn->sock.arrived_at = now;
    }
    return rc;
}

Py_ssize_t take_heartbeats(InlineConnection *conn, Slice chunk) {
    size_t taken = 0;
    while (chunk.size - taken > FRAME_HEAD && !conn->server->has_callers) {
        Slice frame = {chunk.ptr + taken, frame_size(chunk.ptr + taken)};
        if (frame.size > MAX_PING_BYTES || frame.size > chunk.size - taken) break;
        int rc = take_heartbeat(conn, frame);
        if (rc < 0) return -1;
        if (rc == 0) break;
        taken += frame.size;
    }
    return (Py_ssize_t)taken;
}

int send_heartbeat(InlineConnection *conn, double *next_at) {
    OwnPings *own = &conn->own_pings;
    double now;
    int rc = own->call || conn->server->has_callers ? 0 : borrow_pings(conn);
    if (rc != 1) return rc;
    if (!server_clock(conn->server, &now)) return -1;
    bool skips = own->is_pinged && own->skipped < MAX_SKIPPED_PINGS && is_idle(conn);
    own->is_pinged = false;
    own->skipped = skips ? own->skipped + 1 : 0;
    if (!skips) {
        own->is_idle = is_idle(conn);
        own->call = own->last = conn->sock.last += 2;
        own->sent_at = now;
        if (!send_ping(conn, own->call, now, 0)) return -1;
    }
    double interval_s = own->interval_s * (skips ? PASSIVE_INTERVALS : 1);
    *next_at = (floor((now - own->phase_s) / interval_s + 0.5) + 1) * interval_s + own->phase_s;
    return !conn->server->must_end;
}

/* ---- returning */

static PyObject *list_of_heard(const Buffer *all) {
    PyObject *list = PyList_New(0);
    for (size_t at = 0; list != NULL && at < all->size; at += sizeof(Heard)) {
        Heard one;
        memcpy(&one, all->ptr + at, sizeof one);
        PyObject *sent_at =
            isnan(one.sent_at) ? Py_NewRef(Py_None) : PyFloat_FromDouble(one.sent_at);
        if (!append_new(list, Py_BuildValue("NdL", sent_at, one.heard_at, one.remote_ms)))
            Py_CLEAR(list);
    }
    return list;
}

bool return_heartbeats(InlineConnection *conn) {
    PingAnswers answers = conn->ping_answers;
    OwnPings own = conn->own_pings;
    conn->ping_answers = (PingAnswers){0};
    conn->own_pings = (OwnPings){0};
    bool ok = true;
    if (answers.has_reading && !conn->is_closed)
        ok = succeeded(PyObject_CallMethod(conn->connection, "set_clock_reading", "Ld",
                                           conn->sock.remote_ms, conn->sock.heard_at));
    if (ok && own.terms == LENT && !conn->is_closed)
        ok = succeeded(PyObject_CallMethod(conn->pinger, "take_back_pings", "NKdii",
                                           list_of_heard(&own.heard), own.call, own.sent_at,
                                           own.is_pinged, own.skipped));
    Py_XDECREF(answers.delegator);
    PyMem_Free(own.heard.ptr);
    return ok;
}
