/* Lets another thread use the inline server while the event loop waits: the caller with
 * `coordination="client"`.
 *
 * The event loop borrows everything in advance (`InlineServer.admit_callers`). A caller thread then
 * passes its request to the coordinator's fast path, and reads the nodes' replies itself. It holds
 * the GIL except while it waits, and calls no Python code. So the event loop finds a consistent
 * state whenever it runs, and can end inline serving at once. Whatever needs Python waits for
 * that. */
#pragma once

#include <poll.h>

#include "loop/inline_server.h"

/* Start the request in `frame`. Returns 1, 0 if it needs the event loop, or -1 on error. */
int caller_send(InlineConnection *local, Slice frame);

/* Fill `fds` with the sockets that the caller thread must read. Returns their number, or -1 if
 * there are more than `max`. */
int caller_sockets(const InlineConnection *local, struct pollfd *fds, int max);

/* Read and handle the input of one of these sockets. Answers are appended to `local->input`.
 * Returns 1, 0 if the event loop must continue, or -1 on error. */
int caller_receive(InlineConnection *local, int fd);

/* Stop or resume the event loop's own watch of a connection's socket. */
void mute_conn(InlineConnection *conn, bool is_muted);

/* The method of InlineServer. */
PyObject *admit_callers(InlineServer *server, PyObject *args);
