/* Serves the messages and fsyncs of bulk rounds during inline serving (loop/inline_server.h).
 *
 * This code replaces the server's Python code, not the state machine: it decodes each event, passes
 * it to core/exact/bulk.py, and performs the effects. An effect that it cannot perform ends inline
 * serving. Rounds, unsynced votes and open calls stay in Python's objects, so they outlast it. */
#pragma once

#include "loop/inline_server.h"
#include "timing.h"

/* A BorrowedOwner (server/node/inline_writes.py), field by field. */
typedef struct {
    PyObject *lender, *me, *on_operate, *on_accept, *on_accepted, *on_synced, *on_answer;
    PyObject *peers, *unwritten, *deferred, *touched, *peer_timeout_ms, *to_fields;
    PyObject *operate, *accept, *all_accepted, *exact_done, *send, *reply, *persist, *local_caller;
} BorrowedOwner;

/* A BorrowedVoteLog (server/node/synced_appends.py). `borrowed` owns the other references. */
typedef struct {
    PyObject *borrowed, *thread, *writing, *written, *results;
    int fd;
    unsigned int seed;
    unsigned long long segment, size, position, max_size, writing_bytes;
    Py_ssize_t max_frame;
    PyObject *lease_end_s;
} BorrowedVoteLog;

typedef struct {
    PyObject *borrowed; /* the tuple that owns the references in `owner`, or NULL */
    BorrowedOwner owner;
    BorrowedVoteLog log;
    InlineServer *server;
    PyObject *epochs;     /* as in Node */
    Histogram latency[2]; /* of Operate and of Accept */
} ExactServing;

/* Functions that return an int return 1 if done, 0 if Python must do it, and -1 on error. */

/* ---- messages.c */

/* Borrow the node's state machine for exact keys, unless it is borrowed already. */
int borrow_owner(ExactServing *exact, InlineConnection *conn, PyObject *epochs);
/* Handle an Operate, an Accept or an Accepted. */
int serve_exact(ExactServing *exact, InlineConnection *conn, Slice payload);
/* Return all that was borrowed. Keeps an earlier exception, and returns false if there is any. */
bool return_owner(ExactServing *exact);

/* ---- effects.c */

/* Perform a list of effects. Consumes the reference, which is NULL after an error. */
bool perform_effects(ExactServing *exact, PyObject *effects);

/* ---- vote_log.c */

/* Begin to append and fsync the unwritten votes, unless an fsync is running. */
int write_votes(ExactServing *exact);
/* Handle the end of an fsync: send the replies that waited for it. */
int on_votes_written(ExactServing *exact);

static inline unsigned long long now_ms_of(const ExactServing *exact) {
    return (unsigned long long)(exact->server->now * 1000);
}

/* Return the borrowed epoch of a partition, or NULL if it is invalid or being transferred. */
static inline PyObject *epoch_of(const ExactServing *exact, PyObject *partition) {
    int overflow;
    long number = PyLong_Check(partition) ? PyLong_AsLongAndOverflow(partition, &overflow) : -1;
    if (number < 0 || number >= PyTuple_GET_SIZE(exact->epochs)) return NULL;
    PyObject *epoch = PyTuple_GET_ITEM(exact->epochs, number);
    return epoch == Py_None ? NULL : epoch;
}
