#include "loop/caller_thread.h"

#include <errno.h>
#include <sys/socket.h>

#ifdef __linux__
#include <sys/epoll.h>
#endif

#include "frames.h"

enum { READ_BYTES = 1 << 16 };

void mute_conn(InlineConnection *conn, bool is_muted) {
    if (conn->is_muted == is_muted) return;
    conn->is_muted = is_muted;
#ifdef __linux__
    /* A lent socket has nothing to write. The event loop must still notice if the node closes it,
     * or a later put would be sent there and have an unknown outcome. */
    struct epoll_event event = {is_muted ? EPOLLRDHUP : EPOLLIN, {.fd = conn->sock.fd}};
    epoll_ctl(conn->server->epoll, EPOLL_CTL_MOD, conn->sock.fd, &event);
#endif
}

/* admit_callers(epoll, local, conns, has_calls): `local` is the caller threads' connection to the
 * coordinator, and `conns` are those to nodes. If `has_calls`, replies are still due, which caller
 * threads must read too. */
PyObject *admit_callers(InlineServer *server, PyObject *args) {
    InlineConnection *local;
    PyObject *conns;
    int has_calls;
    if (!PyArg_ParseTuple(args, "iO!O!p", &server->epoll, &InlineConnectionType, &local,
                          &PyTuple_Type, &conns, &has_calls))
        return NULL;
    int rc = local->server == server && local->ops != NULL ? borrow_conn(local) : 0;
    if (rc == 1) rc = acquire_path(local);
    /* Empty input makes the fast path fetch what it would otherwise ask Python for later. */
    if (rc == 1 && local->ops->receive(local, (Slice){(const uint8_t *)"", 0}) < 0) rc = -1;
    for (Py_ssize_t i = 0; rc == 1 && i < PyTuple_GET_SIZE(conns); i++) {
        InlineConnection *conn = (InlineConnection *)PyTuple_GET_ITEM(conns, i);
        if (!Py_IS_TYPE(conn, &InlineConnectionType) || conn->path != local->path) continue;
        int is_borrowed = borrow_conn(conn);
        if (is_borrowed < 0) rc = -1;
        if (is_borrowed == 1 && has_calls) mute_conn(conn, true);
    }
    if (rc < 0) return NULL;
    local->is_local = true;
    server->has_callers = rc == 1;
    return PyBool_FromLong(rc);
}

/* Pass input to the fast path, and send its output. Returns the bytes handled, or -1 on error. */
static Py_ssize_t handle(InlineConnection *conn, Slice input) {
    Py_ssize_t handled = serve_input(conn, input);
    return handled >= 0 && conn->ops->flush(conn->path, conn->server) ? handled : -1;
}

int caller_send(InlineConnection *local, Slice frame) {
    if (!local->server->has_callers || local->server->must_end) return 0;
    Py_ssize_t handled = handle(local, frame);
    return handled < 0 ? -1 : handled > 0;
}

int caller_sockets(const InlineConnection *local, struct pollfd *fds, int max) {
    PyObject *conns = local->server->conns;
    int count = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(conns); i++) {
        const InlineConnection *conn = (const InlineConnection *)PyList_GET_ITEM(conns, i);
        if (!conn->is_muted) continue;
        if (count == max) return -1;
        fds[count++] = (struct pollfd){conn->sock.fd, POLLIN, 0};
    }
    return count;
}

static InlineConnection *conn_of(const InlineServer *server, int fd) {
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(server->conns); i++) {
        InlineConnection *conn = (InlineConnection *)PyList_GET_ITEM(server->conns, i);
        if (conn->is_muted && conn->sock.fd == fd) return conn;
    }
    return NULL;
}

int caller_receive(InlineConnection *local, int fd) {
    InlineServer *server = local->server;
    InlineConnection *conn = conn_of(server, fd);
    if (conn == NULL || server->must_end) return 0;
    Buffer *input = &conn->input;
    uint8_t *chunk = reserve(input, missing_bytes(input) + READ_BYTES);
    if (chunk == NULL) return 0;
    ssize_t got = receive_plain(fd, conn->sock.cipher, chunk, input->cap - input->size);
    if (got < 0 && (errno == EAGAIN || errno == EINTR)) return 1;
    if (got > 0) input->size += (size_t)got;
    Py_ssize_t handled = got > 0 ? handle(conn, (Slice){input->ptr, input->size}) : 0;
    /* The rest waits for the next read, or for the end of inline serving. */
    if (handled > 0) memmove(input->ptr, input->ptr + handled, input->size -= (size_t)handled);
    if (handled < 0) { /* input was lost */
        input->size = 0;
        shutdown(fd, SHUT_RDWR);
    }
    if (got <= 0 || handled < 0 || missing_bytes(input) == 0) server->must_end = true;
    return handled < 0 ? -1 : !server->must_end;
}
