/* A connection's socket while C code uses it without Python. See `lend` and `take_back` in
 * wire/lending.py. */
#pragma once

#include <sys/types.h>

#include "loop/cipher.h"

typedef struct {
    char is_active;
    int fd;
    PyObject *write;   /* if not NULL, replaces the socket; returns how many bytes it accepted */
    PyObject *cipher;  /* NULL without TLS */
    uint64_t last;     /* the id of the last call */
    int64_t remote_ms; /* the other side's monotonic time at the local time `heard_at` */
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
