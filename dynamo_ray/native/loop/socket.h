/* A connection's socket while C code uses it without Python. See `lend` and `take_back` in
 * wire/lending.py. */
#pragma once

#include <sys/types.h>

#include "loop/cipher.h"

typedef struct {
    char is_active;
    int fd;
    PyObject *write;  /* if not NULL, replaces the socket; returns how many bytes it accepted */
    PyObject *cipher; /* NULL without TLS */
    unsigned long long last; /* the id of the last call */
    long long remote_ms;     /* the other side's monotonic time at the local time `heard_at` */
    double heard_at;
    uint64_t chunks; /* the number of reads while it is borrowed */
    double arrived_at;
    Buffer unsent; /* bytes that the socket did not accept; with TLS, already encrypted */
} BorrowedSocket;

/* Borrow a socket with the tuple that `Connection.lend` returned. Returns false on error. */
bool borrow_socket(BorrowedSocket *sock, PyObject *terms);

/* Return the socket by calling `connection.take_back`. Returns false on error. */
bool return_socket(BorrowedSocket *sock, PyObject *connection);

void free_socket(BorrowedSocket *sock);

/* Read like `recv`, but return plaintext: 0 at the end of the stream, and -1 with `errno` set to
 * EAGAIN if no record is complete yet. `cipher` may be NULL. `cap` must exceed RECORD_BYTES. */
ssize_t receive_plain(int fd, PyObject *cipher, uint8_t *bytes, size_t cap);

/* Send without blocking, and keep what the socket does not accept in `unsent`. A socket error is
 * treated alike, because the transport meets it again and closes the connection. Returns false on
 * error. */
bool send_on_socket(BorrowedSocket *sock, Slice bytes);

static inline uint64_t remote_now_ms(const BorrowedSocket *sock, double now) {
    return (uint64_t)(sock->remote_ms + (int64_t)((now - sock->heard_at) * 1000));
}

/* ---- calls on a connection whose socket is not borrowed */

/* Get the last call id and the remote time. False if the connection cannot send, or on error. */
static inline bool open_calls(PyObject *connection, PyObject *method, unsigned long long *last,
                              long long *clock_ms) {
    PyObject *result = PyObject_CallMethodNoArgs(connection, method);
    bool ok = result != NULL && result != Py_None && PyArg_ParseTuple(result, "KL", last, clock_ms);
    Py_XDECREF(result);
    return ok && *clock_ms >= 0;
}

/* Send encoded calls, up to the id `last`. Consumes `frames`. Returns false on error. */
static inline bool send_calls(PyObject *connection, PyObject *method, PyObject *frames,
                              uint64_t last) {
    PyObject *id = frames == NULL ? NULL : PyLong_FromUnsignedLongLong(last);
    bool ok = id && succeeded(PyObject_CallMethodObjArgs(connection, method, frames, id, NULL));
    Py_XDECREF(frames);
    Py_XDECREF(id);
    return ok;
}
