#include "loop/socket.h"

#include <errno.h>
#include <sys/socket.h>

#ifndef MSG_NOSIGNAL
#define MSG_NOSIGNAL 0
#endif

bool borrow_socket(BorrowedSocket *sock, PyObject *terms) {
    PyObject *cipher;
    if (!PyTuple_Check(terms)) {
        PyErr_SetString(PyExc_TypeError,
                        "the socket must be the tuple that Connection.lend returns");
        return false;
    }
    if (!PyArg_ParseTuple(terms, "iKLdO", &sock->fd, &sock->last, &sock->remote_ms, &sock->heard_at,
                          &cipher))
        return false;
    Py_XSETREF(sock->cipher, cipher == Py_None ? NULL : Py_NewRef(cipher));
    sock->chunks = 0;
    sock->is_active = true;
    return true;
}

bool return_socket(BorrowedSocket *sock, PyObject *connection) {
    Buffer unsent = sock->unsent;
    sock->unsent = (Buffer){NULL, 0, 0, false};
    sock->is_active = false;
    const char *bytes = unsent.size ? (const char *)unsent.ptr : "";
    PyObject *result = PyObject_CallMethod(connection, "take_back", "KKdy#", sock->last,
                                           (unsigned long long)sock->chunks, sock->arrived_at,
                                           bytes, (Py_ssize_t)unsent.size);
    PyMem_Free(unsent.ptr);
    return succeeded(result);
}

void free_socket(BorrowedSocket *sock) {
    Py_CLEAR(sock->cipher);
    PyMem_Free(sock->unsent.ptr);
}

ssize_t receive_plain(int fd, PyObject *cipher, uint8_t *bytes, size_t cap) {
    if (cipher == NULL) return recv(fd, bytes, cap, 0);
    if (has_ended(cipher)) return 0;
    ssize_t got = recv(fd, bytes, cap - RECORD_BYTES, 0);
    if (got <= 0) return got;
    size_t size = decrypt_in_place(cipher, bytes, (size_t)got);
    bool is_ended = has_ended(cipher);
    /* This makes the socket readable, so that the transport finds the end too, and closes. */
    if (is_ended) shutdown(fd, SHUT_RD);
    errno = EAGAIN;
    return size || is_ended ? (ssize_t)size : -1;
}

/* Return the number of bytes sent, or -1 with an exception set. */
static Py_ssize_t send_some(BorrowedSocket *sock, Slice bytes) {
    if (sock->write == NULL) {
        ssize_t sent = send(sock->fd, bytes.ptr, bytes.size, MSG_NOSIGNAL);
        return sent > 0 ? sent : 0;
    }
    PyObject *result = PyObject_CallFunction(sock->write, "y#", bytes.ptr, (Py_ssize_t)bytes.size);
    size_t sent = result == NULL ? 0 : PyLong_AsSize_t(result);
    Py_XDECREF(result);
    return PyErr_Occurred() ? -1 : (Py_ssize_t)(sent < bytes.size ? sent : bytes.size);
}

static bool send_encrypted(BorrowedSocket *sock, Slice plain) {
    Buffer *records = &sock->unsent;
    bool is_blocked = records->size > 0;
    if (!encrypt_into(sock->cipher, plain, records)) {
        shutdown(sock->fd, SHUT_RDWR); /* the stream has a gap, so nothing may follow */
        return true;
    }
    if (is_blocked || records->size == 0) return true;
    Py_ssize_t sent = send_some(sock, (Slice){records->ptr, records->size});
    if (sent < 0) return false;
    records->size -= (size_t)sent;
    memmove(records->ptr, records->ptr + sent, records->size);
    return true;
}

bool send_on_socket(BorrowedSocket *sock, Slice bytes) {
    CHECK(sock->is_active);
    if (sock->cipher != NULL) return send_encrypted(sock, bytes);
    Py_ssize_t sent = sock->unsent.size ? 0 : send_some(sock, bytes);
    if (sent < 0) return false;
    size_t done = (size_t)sent;
    if (done == bytes.size) return true;
    if (append_bytes(&sock->unsent, (Slice){bytes.ptr + done, bytes.size - done})) return true;
    shutdown(sock->fd, SHUT_RDWR); /* the stream has a gap, so nothing may follow */
    PyErr_NoMemory();
    return false;
}
