/* Lets another thread use a lease while the event loop waits: the guest of `coordination="client"`.
 *
 * The event loop borrows everything in advance (`Lease.admit_guests`). A guest then passes its
 * request to the coordinator's fast path, and reads the nodes' replies itself. It holds the GIL
 * except while it waits, and calls no Python code. So the event loop finds a consistent state
 * whenever it runs, and can end the lease at once. Whatever needs Python waits for that. */
#ifndef DYNAMO_RAY_GUEST_H
#define DYNAMO_RAY_GUEST_H

#include <poll.h>

#include "lease.h"

/* Start the request in `frame`. Returns 1, 0 if it needs the event loop, or -1 on error. */
int guest_send(Link *local, Slice frame);

/* Fill `fds` with the sockets that the guest must read. Returns their number, or -1 if there are
 * more than `max`. */
int guest_sockets(const Link *local, struct pollfd *fds, int max);

/* Read and handle the input of one of these sockets. Answers are appended to `local->input`.
 * Returns 1, 0 if the event loop must continue, or -1 on error. */
int guest_receive(Link *local, int fd);

/* Stop or resume the event loop's own watch of a link's socket. */
void mute_link(Link *link, bool is_muted);

/* The method of Lease. */
PyObject *admit_guests(Lease *lease, PyObject *args);

#endif
