/* Sends a blocking client's operation and receives its reply in the caller's own thread.
 *
 * The event loop lends its connection (`borrow`), and can reclaim it at any moment (`give_back`).
 * A caller touches the socket only while it holds the GIL, and releases the GIL only to wait in
 * `poll`. After each wait it checks whether it still has the socket. The event loop also takes over
 * if the reply is late, so the wait needs no time-out.
 *
 * If the coordinator is in this process, the caller uses its inline server instead
 * (loop/caller_thread.h). */
#include "client/sender.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include "frames.h"
#include "loop/caller_thread.h"

enum { READ_BYTES = 2 * RECORD_BYTES, MAX_REPLY_BYTES = 1 << 22, MAX_SOCKETS = 64 };
/* After a pause of this length, check that the connection is still open before sending. */
static const double IDLE_S = 0.001;

static bool open_pipe(int ends[2]) {
    if (pipe(ends) != 0) {
        ends[0] = ends[1] = -1;
        return false;
    }
    for (int i = 0; i < 2; i++) {
        fcntl(ends[i], F_SETFD, FD_CLOEXEC);
        fcntl(ends[i], F_SETFL, O_NONBLOCK);
    }
    return true;
}

static bool would_block(void) { return errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR; }

typedef enum { QUIET, HAS_DATA, CLOSED } SocketState;

static SocketState peek(int fd) {
    char byte;
    ssize_t got = recv(fd, &byte, 1, MSG_PEEK);
    return got > 0 ? HAS_DATA : got < 0 && would_block() ? QUIET : CLOSED;
}

/* Return how many bytes of a frame's header or payload are still to come, or 0 if the frame is
 * complete or must be left to the event loop. */
static size_t missing_bytes(const Buffer *in) {
    if (in->size < FRAME_HEAD) return FRAME_HEAD - in->size;
    size_t length = read_u32(in->ptr + FRAME_LENGTH_AT), held = in->size - FRAME_HEAD;
    bool is_ours = read_u32(in->ptr) == FRAME_PREFIX;
    return is_ours && length <= MAX_REPLY_BYTES && held < length ? length - held : 0;
}

/* Append the socket's input to `sender->in`. */
static SocketState read_input(Sender *sender) {
    Buffer *in = &sender->in;
    /* With room for the whole frame, the buffer grows only once, and is kept if it can be. */
    uint8_t *pos = reserve(in, missing_bytes(in) + READ_BYTES);
    if (pos == NULL) return CLOSED;
    ssize_t got = receive_plain(sender->sock.fd, sender->sock.cipher, pos, in->cap - in->size);
    if (got <= 0) return got < 0 && would_block() ? QUIET : CLOSED;
    in->size += (size_t)got;
    return HAS_DATA;
}

static bool is_socket_closed(Sender *sender) {
    SocketState state = peek(sender->sock.fd);
    /* With TLS, the data may be close_notify. */
    if (state == HAS_DATA && sender->sock.cipher != NULL) state = read_input(sender);
    return state == CLOSED;
}

/* borrow(sock, local conn=None): must be called in the event loop's thread. */
PyObject *sender_borrow(Sender *sender, PyObject *args) {
    PyObject *sock, *local = NULL;
    if (!PyArg_ParseTuple(args, "O|O!", &sock, &InlineConnectionType, &local)) return NULL;
    if (sender->waiting || sender->has_caller || sender->sock.is_active)
        return PyErr_Format(PyExc_RuntimeError, "borrow() needs a sender that is not in use");
    if (sender->wake[0] < 0 && !open_pipe(sender->wake)) return PyErr_SetFromErrno(PyExc_OSError);
    Py_XSETREF(sender->local, (InlineConnection *)Py_XNewRef(local));
    sender->loop_thread = PyThread_get_thread_ident();
    return borrow_socket(&sender->sock, sock) ? Py_NewRef(Py_None) : NULL;
}

/* give_back(): an operation in flight stays, for `detach`. */
PyObject *sender_give_back(Sender *sender, PyObject *Py_UNUSED(unused)) {
    if (!sender->sock.is_active)
        return PyErr_Format(PyExc_RuntimeError, "give_back() was called without borrow()");
    sender->sock.is_active = false;
    /* The write fails only if the pipe is full, which wakes the caller too. */
    if (sender->has_caller && write(sender->wake[1], "", 1) < 0) errno = 0;
    bool is_closed = sender->local == NULL && sender->in.size == 0 && is_socket_closed(sender);
    PyObject *unread = buffer_bytes(&sender->in);
    clear_buffer(&sender->in);
    uint64_t chunks = sender->sock.chunks;
    if (unread == NULL || !return_socket(&sender->sock, sender->connection)) {
        Py_XDECREF(unread);
        return NULL;
    }
    return Py_BuildValue("KNO", (unsigned long long)chunks, unread, is_closed ? Py_True : Py_False);
}

/* Wait until one of `count` sockets is readable or its own was taken back. `fds` must have space
 * for one more. Returns false if a signal handler has raised an exception. */
static bool wait_for_input(Sender *sender, struct pollfd *fds, int count) {
    struct pollfd *wake = &fds[count];
    char drained[64];
    int ready;
    *wake = (struct pollfd){sender->wake[0], POLLIN, 0};
    Py_BEGIN_ALLOW_THREADS
    ready = poll(fds, (nfds_t)count + 1, -1);
    Py_END_ALLOW_THREADS
    if (wake->revents && read(wake->fd, drained, sizeof drained) < 0) errno = 0;
    return ready >= 0 || PyErr_CheckSignals() == 0;
}

/* The following two functions wait for input, and set `now` to the time at which it arrived. They
 * return false if the event loop must continue the operation, or on error. */

static bool receive(Sender *sender, double *now) {
    struct pollfd fds[2] = {{sender->sock.fd, POLLIN, 0}};
    if (!wait_for_input(sender, fds, 1) || !read_clock(sender->clock, now)) return false;
    return sender->sock.is_active && read_input(sender) != CLOSED;
}

static bool receive_as_caller(Sender *sender, double *now) {
    struct pollfd fds[MAX_SOCKETS + 1];
    InlineConnection *local = sender->local;
    int count = local->server->must_end ? -1 : caller_sockets(local, fds, MAX_SOCKETS), rc = 1;
    if (count < 0 || !wait_for_input(sender, fds, count) || !read_clock(sender->clock, now))
        return false;
    if (!sender->sock.is_active) return false;
    for (int i = 0; i < count && rc == 1; i++)
        if (fds[i].revents) rc = caller_receive(local, fds[i].fd);
    if (rc < 0 || !append_bytes(&sender->in, (Slice){local->input.ptr, local->input.size}))
        return false;
    clear_buffer(&local->input);
    return rc == 1 || sender->in.size > 0;
}

/* Return the result, or NULL if the event loop must continue the operation, or on error. */
static PyObject *await_reply(Sender *sender) {
    double now;
    do {
        if (!(sender->local != NULL ? receive_as_caller : receive)(sender, &now)) return NULL;
        sender->sock.chunks++;
        sender->sock.arrived_at = now;
    } while (missing_bytes(&sender->in) > 0);
    Slice payload = frame_payload(sender->in.ptr, sender->in.size);
    if (payload.ptr == NULL || FRAME_HEAD + payload.size != sender->in.size) return NULL;
    size_t at;
    PyObject *result = decode_reply(sender, payload, &at);
    /* Creating the result can run the garbage collector, and so let the event loop run. */
    if (!sender->sock.is_active) Py_CLEAR(result);
    if (result == NULL) return NULL;
    record_latency(sender, at, now);
    clear_buffer(&sender->in);
    return result;
}

static bool can_send(Sender *sender, double now) {
    const BorrowedSocket *sock = &sender->sock;
    if (sender->has_caller) sender->contended_at = now;
    if (!sock->is_active || !sender->is_open || sender->waiting || sender->has_caller) return false;
    if (sender->in.size || sock->unsent.size || sock->remote_ms < 0) return false;
    if (PyThread_get_thread_ident() == sender->loop_thread) return false;
    return sender->local != NULL || now < sock->arrived_at + IDLE_S || peek(sock->fd) == QUIET;
}

/* call(row, options, waiter, is_exact) returns one of:
 * - the result;
 * - None if this kind of operation needs the slow path;
 * - False if the connection is not available now;
 * - `waiter` if the request was sent, but the event loop must continue the operation. */
PyObject *sender_call(Sender *sender, PyObject *const *args, Py_ssize_t count) {
    Operation operation;
    BorrowedSocket *sock = &sender->sock;
    double now;
    if (count != 4)
        return PyErr_Format(PyExc_TypeError, "call() takes row, options, waiter and is_exact");
    int is_simple = read_operation(sender, args[0], args[1], args[3] == Py_True, &operation);
    if (is_simple <= 0) return is_simple < 0 ? NULL : Py_NewRef(Py_None);
    if (!read_clock(sender->clock, &now)) return NULL;
    if (!can_send(sender, now)) Py_RETURN_FALSE;
    if (!encode_request(sender, &operation, sock->last + 2, remote_now_ms(sock, now))) return NULL;
    Slice frame = {sender->out.ptr, sender->out.size};
    int is_sent = sender->local != NULL         ? caller_send(sender->local, frame)
                  : send_on_socket(sock, frame) ? 1
                                                : -1;
    if (is_sent != 0) sock->last += 2;
    if (is_sent <= 0) return is_sent < 0 ? NULL : Py_NewRef(Py_None);
    track_request(sender, &operation, args[2], now);
    if (sock->unsent.size) return Py_NewRef(args[2]);
    sender->has_caller = true;
    PyObject *result = await_reply(sender);
    sender->has_caller = false;
    if (result == NULL && !PyErr_Occurred()) return Py_NewRef(args[2]);
    /* After an exception, the event loop discards the reply as a late one. */
    if (sock->is_active) clear_request(sender, 0);
    return result;
}
