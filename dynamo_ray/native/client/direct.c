/* Sends a blocking client's operations and receives their replies in the callers' own threads.
 *
 * The event loop lends its connection (`borrow`), and can reclaim it at any moment (`give_back`).
 * A caller touches the socket only while it holds the GIL, and releases the GIL only to wait
 * (callers.h). After each wait it checks whether it has been dismissed. If a reply is unusual, or
 * has not come by `late_at`, the event loop takes over all operations in flight.
 *
 * If the coordinator is in this process, the caller uses its inline server instead
 * (loop/caller_thread.h). */
#include "client/sender.h"

#include <errno.h>
#include <sys/socket.h>

#include "frames.h"
#include "loop/caller_thread.h"

enum { READ_BYTES = 2 * RECORD_BYTES, MAX_SOCKETS = 64 };
/* More concurrent exact writes are faster in the event loop's batches, which share Paxos rounds. */
enum { MAX_EXACT_WRITES = 4 };
/* After a pause of this length, check that the connection is still open before sending. */
static const double IDLE_S = 0.001;

static bool would_block(void) { return errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR; }

typedef enum { QUIET, HAS_DATA, CLOSED } SocketState;

static SocketState peek(int fd) {
    char byte;
    ssize_t got = recv(fd, &byte, 1, MSG_PEEK);
    return got > 0 ? HAS_DATA : got < 0 && would_block() ? QUIET : CLOSED;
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
    if (sender->waiting || sender->sock.is_active)
        return PyErr_Format(PyExc_RuntimeError, "borrow() needs a sender that is not in use");
    if (!open_callers(&sender->callers)) return NULL;
    Py_XSETREF(sender->local, (InlineConnection *)Py_XNewRef(local));
    sender->loop_thread = PyThread_get_thread_ident();
    return borrow_socket(&sender->sock, sock) ? Py_NewRef(Py_None) : NULL;
}

void dismiss_caller(Sender *sender, SentRequest *request) {
    if (request->caller == NULL) return;
    request->caller->is_dismissed = true;
    wake_caller(&sender->callers, request->caller);
    request->caller = NULL;
}

/* give_back(): the operations in flight stay, for `detach`. */
PyObject *sender_give_back(Sender *sender, PyObject *Py_UNUSED(unused)) {
    if (!sender->sock.is_active)
        return PyErr_Format(PyExc_RuntimeError, "give_back() was called without borrow()");
    sender->sock.is_active = false;
    for (size_t at = 0; at < sender->waiting; at++) dismiss_caller(sender, &sender->requests[at]);
    close_callers(&sender->callers);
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

/* Pass the nodes' input to the coordinator in this process, and append its answers to `sender->in`.
 * Returns false if the event loop must continue, or on error. */
static bool read_as_coordinator(Sender *sender, const struct pollfd *fds, int count) {
    InlineConnection *local = sender->local;
    int rc = 1;
    for (int i = 0; i < count && rc == 1; i++)
        if (fds[i].revents) rc = caller_receive(local, fds[i].fd);
    if (rc < 0 || !move_bytes(&sender->in, &local->input)) return false;
    clear_buffer(&local->input);
    return rc == 1;
}

/* Hand the complete replies in `sender->in` to their callers. Returns false at one that needs the
 * event loop, or on error. */
static bool hand_out_replies(Sender *sender, double now) {
    Buffer *in = &sender->in, rest = *in;
    /* The garbage collector could run Python code, and so other callers and the event loop. */
    int was_collecting = PyGC_Disable();
    while (missing_bytes(&rest) == 0) {
        size_t at;
        /* A frame from this process is whole, and has crossed no network. */
        Slice payload = sender->local != NULL
                            ? (Slice){rest.ptr + FRAME_HEAD, frame_size(rest.ptr) - FRAME_HEAD}
                            : frame_payload(rest.ptr, rest.size);
        PyObject *result = payload.ptr == NULL ? NULL : decode_reply(sender, payload, &at);
        /* A caller that has left waits for the event loop, which must therefore get its reply. */
        if (result != NULL && sender->requests[at].caller == NULL) Py_CLEAR(result);
        if (result == NULL) break;
        sender->requests[at].caller->result = result;
        record_latency(sender, at, now);
        clear_request(sender, at);
        rest.ptr += FRAME_HEAD + payload.size;
        rest.size -= FRAME_HEAD + payload.size;
    }
    if (was_collecting) PyGC_Enable();
    if (rest.size == 0) clear_buffer(in);
    else if (rest.size < in->size) memmove(in->ptr, rest.ptr, in->size = rest.size);
    return missing_bytes(in) > 0;
}

/* Read the sockets that `lead` has found readable, and hand out the replies. */
static void receive(Sender *sender, const struct pollfd *fds, int count, double now) {
    bool has_input = false;
    for (int i = 0; i < count; i++) has_input |= fds[i].revents != 0;
    if (!has_input) return;
    bool is_usual = sender->local != NULL ? read_as_coordinator(sender, fds, count)
                                          : read_input(sender) != CLOSED;
    sender->sock.chunks++;
    sender->sock.arrived_at = now;
    if (PyErr_Occurred() || !hand_out_replies(sender, now) || !is_usual)
        sender->needs_fallback = sender->waiting > 0;
}

/* Fill `fds` with the sockets that bring the replies. Returns their number, or -1 if the event loop
 * must continue. */
static int sockets_of(const Sender *sender, struct pollfd *fds) {
    const InlineConnection *local = sender->local;
    if (sender->needs_fallback) return -1;
    if (local != NULL)
        return local->server->must_end ? -1 : caller_sockets(local, fds, MAX_SOCKETS);
    fds[0] = (struct pollfd){sender->sock.fd, POLLIN, 0};
    return 1;
}

/* Make sure that some caller will lead. Every caller must do this before it runs Python code. */
static void pass_lead(Sender *sender) {
    /* A caller that has been woken will lead or come here. By then, a new one may be leading. */
    if (sender->callers.leader != NULL || sender->callers.woken) return;
    for (size_t at = 0; at < sender->waiting; at++) {
        Caller *caller = sender->requests[at].caller;
        if (caller != NULL && caller->is_asleep) {
            wake_caller(&sender->callers, caller);
            return;
        }
    }
}

/* Wait until the caller is dismissed, the event loop must continue, or an exception is set. */
static void await_reply(Sender *sender, Caller *caller, double now) {
    Callers *callers = &sender->callers;
    struct pollfd fds[MAX_SOCKETS + 1];
    double late_at = sender->requests[sender->waiting - 1].late_at;
    do {
        int count = sockets_of(sender, fds);
        if (count < 0) return;
        bool is_leader = callers->leader == NULL;
        /* A request to a further node brings a socket that the leader does not wait for yet. */
        if (!is_leader && count != sender->led_sockets) wake_caller(callers, callers->leader);
        sender->led_sockets = count;
        WaitEnd end = is_leader ? lead(callers, caller, fds, count, late_at - now)
                                : follow(callers, caller, late_at - now);
        if (end == WAIT_INTERRUPTED) {
            pass_lead(sender);
            if (PyErr_CheckSignals() != 0) return;
        }
        if (end == WAIT_FAILED || !read_clock(sender->clock, &now)) return;
        if (is_leader && end == WAIT_ENDED && !caller->is_dismissed)
            receive(sender, fds, count, now);
    } while (!caller->is_dismissed && !PyErr_Occurred() && now < late_at);
}

static size_t count_exact_writes(const Sender *sender) {
    size_t count = 0;
    for (size_t at = 0; at < sender->waiting; at++) count += sender->requests[at].kind == OPERATE;
    return count;
}

static bool can_send(Sender *sender, const Operation *operation, double now) {
    const BorrowedSocket *sock = &sender->sock;
    if (!sock->is_active || !sender->is_open || sender->needs_fallback) return false;
    if (operation->kind == OPERATE && count_exact_writes(sender) == MAX_EXACT_WRITES) {
        sender->contended_at = now;
        return false;
    }
    if (sender->waiting == MAX_CALLERS || sock->unsent.size || sock->remote_ms < 0) return false;
    if (sender->in.size && !sender->waiting) return false;
    if (PyThread_get_thread_ident() == sender->loop_thread) return false;
    if (sender->local != NULL || now < sock->arrived_at + IDLE_S) return true;
    SocketState state = peek(sock->fd);
    return state == QUIET || (state == HAS_DATA && sender->waiting);
}

/* Send the operation, and wait for its result. Returns the same as `call`. */
static PyObject *send_and_wait(Sender *sender, Operation *operation, PyObject *waiter,
                               Caller *caller, double now) {
    BorrowedSocket *sock = &sender->sock;
    if (!encode_request(sender, operation, sock->last + 2, remote_now_ms(sock, now))) return NULL;
    Slice frame = {sender->out.ptr, sender->out.size};
    int is_sent = sender->local != NULL         ? caller_send(sender->local, frame)
                  : send_on_socket(sock, frame) ? 1
                                                : -1;
    if (is_sent != 0) sock->last += 2;
    if (is_sent <= 0) return is_sent < 0 ? NULL : Py_NewRef(Py_None);
    track_request(sender, operation, waiter, now);
    if (sock->unsent.size) return Py_NewRef(waiter);
    sender->requests[sender->waiting - 1].caller = caller;
    await_reply(sender, caller, now);
    if (!caller->is_dismissed) {
        size_t at = index_of(sender, operation->call);
        sender->requests[at].caller = NULL;
        /* After an exception, the event loop discards the reply as a late one. */
        if (PyErr_Occurred()) clear_request(sender, at);
    }
    pass_lead(sender);
    return PyErr_Occurred() ? NULL : Py_NewRef(caller->result != NULL ? caller->result : waiter);
}

/* call(row, options, waiter, is_exact) returns one of:
 * - the result;
 * - None if this kind of operation needs the slow path;
 * - False if the connection is not available now;
 * - `waiter` if the request was sent, but the event loop must continue the operation. */
PyObject *sender_call(Sender *sender, PyObject *const *args, Py_ssize_t count) {
    Operation operation;
    double now;
    if (count != 4)
        return PyErr_Format(PyExc_TypeError, "call() takes row, options, waiter and is_exact");
    int is_simple = read_operation(sender, args[0], args[1], args[3] == Py_True, &operation);
    if (is_simple <= 0) return is_simple < 0 ? NULL : Py_NewRef(Py_None);
    if (!read_clock(sender->clock, &now)) return NULL;
    if (!can_send(sender, &operation, now)) Py_RETURN_FALSE;
    Caller *caller = new_caller();
    if (caller == NULL) return NULL;
    PyObject *result = send_and_wait(sender, &operation, args[2], caller, now);
    free_caller(caller);
    return result;
}
