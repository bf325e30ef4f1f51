#include "guest.h"

#include <errno.h>
#include <sys/socket.h>

#ifdef __linux__
#include <sys/epoll.h>
#endif

enum { READ_BYTES = 1 << 16 };

void mute_link(Link *link, bool is_muted) {
    if (link->is_muted == is_muted) return;
    link->is_muted = is_muted;
#ifdef __linux__
    /* A lent socket has nothing to write. The event loop must still notice if the node closes it,
     * or a later put would be sent there and have an unknown outcome. */
    struct epoll_event event = {is_muted ? EPOLLRDHUP : EPOLLIN, {.fd = link->loan.fd}};
    epoll_ctl(link->lease->epoll, EPOLL_CTL_MOD, link->loan.fd, &event);
#endif
}

/* admit_guests(epoll, local, links, has_calls): `local` is the guests' link to the coordinator, and
 * `links` are those to nodes. If `has_calls`, replies are still due, which guests must read too. */
PyObject *admit_guests(Lease *lease, PyObject *args) {
    Link *local;
    PyObject *links;
    int has_calls;
    if (!PyArg_ParseTuple(args, "iO!O!p", &lease->epoll, &LinkType, &local, &PyTuple_Type, &links,
                          &has_calls))
        return NULL;
    int rc = local->lease == lease && local->ops != NULL ? borrow_link(local) : 0;
    if (rc == 1) rc = acquire_path(local);
    /* Empty input makes the fast path fetch what it would otherwise ask Python for later. */
    if (rc == 1 && local->ops->receive(local, (Slice){(const uint8_t *)"", 0}) < 0) rc = -1;
    for (Py_ssize_t i = 0; rc == 1 && i < PyTuple_GET_SIZE(links); i++) {
        Link *link = (Link *)PyTuple_GET_ITEM(links, i);
        if (!Py_IS_TYPE(link, &LinkType) || link->path != local->path) continue;
        int is_borrowed = borrow_link(link);
        if (is_borrowed < 0) rc = -1;
        if (is_borrowed == 1 && has_calls) mute_link(link, true);
    }
    if (rc < 0) return NULL;
    local->is_local = true;
    lease->has_guests = rc == 1;
    return PyBool_FromLong(rc);
}

/* Pass input to the fast path, and send its output. Returns the bytes handled, or -1 on error. */
static Py_ssize_t handle(Link *link, Slice input) {
    Py_ssize_t handled = serve_input(link, input);
    return handled >= 0 && link->ops->flush(link->path, link->lease) ? handled : -1;
}

int guest_send(Link *local, Slice frame) {
    if (!local->lease->has_guests || local->lease->must_end) return 0;
    Py_ssize_t handled = handle(local, frame);
    return handled < 0 ? -1 : handled > 0;
}

int guest_sockets(const Link *local, struct pollfd *fds, int max) {
    PyObject *links = local->lease->links;
    int count = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(links); i++) {
        const Link *link = (const Link *)PyList_GET_ITEM(links, i);
        if (!link->is_muted) continue;
        if (count == max) return -1;
        fds[count++] = (struct pollfd){link->loan.fd, POLLIN, 0};
    }
    return count;
}

static Link *link_of(const Lease *lease, int fd) {
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(lease->links); i++) {
        Link *link = (Link *)PyList_GET_ITEM(lease->links, i);
        if (link->is_muted && link->loan.fd == fd) return link;
    }
    return NULL;
}

int guest_receive(Link *local, int fd) {
    Lease *lease = local->lease;
    Link *link = link_of(lease, fd);
    uint8_t *chunk = link == NULL || lease->must_end ? NULL : reserve(&link->input, READ_BYTES);
    if (chunk == NULL) return 0;
    ssize_t got = receive_plain(fd, link->loan.cipher, chunk, READ_BYTES);
    if (got < 0 && (errno == EAGAIN || errno == EINTR)) return 1;
    Py_ssize_t handled = got > 0 ? handle(link, (Slice){chunk, (size_t)got}) : 0;
    if (got > 0 && handled >= 0) { /* keep the rest for the end of the lease */
        link->input.size = (size_t)(got - handled);
        memmove(chunk, chunk + handled, link->input.size);
    }
    if (handled < 0) shutdown(fd, SHUT_RDWR); /* input was lost */
    if (got <= 0 || handled != got) lease->must_end = true;
    return handled < 0 ? -1 : !lease->must_end;
}
