/* Serves simple requests between two runs of a member's Python code.
 *
 * While an event loop waits for input, no Python code of its members runs, so their state cannot
 * change. A lease uses that: it borrows the state of a fast path and the sockets of connections on
 * first use, serves requests, and reports what it did before any callback runs.
 *
 * During a lease, C code may call only those Python methods that do not use a connection or the
 * log. Everything else must wait for the lease's end. */
#ifndef DYNAMO_RAY_LEASE_H
#define DYNAMO_RAY_LEASE_H

#include "loan.h"

typedef struct Lease Lease;
typedef struct FastPath FastPath;

/* The limits for a client's requests during one lease; see Allowance in core/coordination. */
typedef struct {
    bool is_known;
    int64_t weight, requests, reply_bytes, small_keys, small_weight, all_small_keys, backlog_keys;
} Allowance;

/* A connection, as a lease sees it. */
typedef struct Link {
    PyObject_HEAD
    Lease *lease;
    PyObject *connection;
    const FastPath *ops; /* NULL if Python handles all input */
    PyObject *path;      /* the Node or Front that handles the input */
    PyObject *handler;   /* its Python side, with the methods `lend` and `take_back` */
    Py_ssize_t index;    /* the index of a coordinator's connection to a node, else -1 */
    char is_closed;
    bool is_local; /* a guest's link, which has no socket (guest.h) */
    bool is_muted; /* guests read the socket, and the event loop does not watch it */
    Buffer input;  /* what the lease has read but not handled; for a local link, its answers */
    Buffer skipped; /* whole frames from before `input`, which Python gets when the lease ends */
    Loan loan;
    Allowance allowance;
    int64_t small_keys; /* in this client's small requests that are unanswered and have no handle */
    Buffer answers;     /* for this client, until the lease has read all sockets */
    struct Link *next_answered;
} Link;

/* The functions through which a lease uses a fast path. */
struct FastPath {
    PyTypeObject *type;
    /* Return whether a message, whose checksum is not verified yet, may be for the fast path. This
     * only saves the slow path the cost of a lease. Must not call Python. */
    bool (*wants)(Link *link, Slice payload, uint64_t call, uint64_t kind);
    /* Borrow the member's state. Returns 1 if it was lent, 0 if not, and -1 on error. */
    int (*acquire)(Link *link);
    /* Handle the first frames of `chunk`. Returns the number of bytes handled, or -1 on error. */
    Py_ssize_t (*receive)(Link *link, Slice chunk);
    /* Send what `receive` has buffered. May be NULL. Returns false on error. */
    bool (*flush)(PyObject *path, Lease *lease);
    /* Report to Python what was done. The sockets have been returned. Returns false on error. */
    bool (*release)(PyObject *path);
};

enum { PREVIEW_BYTES = 4096 }; /* `wants` parses only messages up to this size */

extern const FastPath NODE_PATH, FRONT_PATH;

typedef struct {
    PyObject *path;
    const FastPath *ops;
} HeldPath;

enum { MAX_HELD_PATHS = 16 }; /* a loop has several members only in tests */

struct Lease {
    PyObject_HEAD
    PyObject *clock, *wall_clock; /* None: read the system's clocks */
    double now;                   /* the monotonic time at which the current chunk arrived */
    uint64_t wall_ms;
    PyObject *links; /* the list of links whose sockets are borrowed */
    HeldPath held[MAX_HELD_PATHS];
    Py_ssize_t held_count;
    bool must_end;       /* set by a fast path that needs Python before the next chunk */
    bool has_run_python; /* callbacks may have been scheduled; reset by the poller */
    bool is_busy;
    bool has_guests; /* other threads may use the lease, so it must not call Python */
    int epoll;
    uint64_t chunks, ends; /* the chunks served without Python; the leases ended */
};

extern PyTypeObject LeaseType, LinkType;

double system_monotonic(void);

/* Read the lease's monotonic clock. Returns false on error. */
bool lease_clock(const Lease *lease, double *now);

/* Borrow a link's socket unless it is borrowed already. Returns 1, 0 if refused, or -1 on error. */
int borrow_link(Link *link);

/* Borrow the state of a link's fast path unless it is borrowed already. Returns the same. */
int acquire_path(Link *link);

/* Return whether the first frame of `chunk`, which may be incomplete, may be for the fast path. */
bool is_wanted(Link *link, Slice chunk);

/* Pass input of a borrowed link to its fast path. Returns the bytes handled, or -1 on error. */
Py_ssize_t serve_input(Link *link, Slice chunk);

/* Send on a borrowed link. If bytes remain, the lease must end. Returns false on error. */
bool link_send(Link *link, Slice bytes);

/* The following functions return false on error, after ending the lease.
 * Handle input. Whatever the fast path leaves goes to the connection's `data_received`. */
bool lease_receive(Link *link, Slice chunk);

/* Send all buffered output. Call this before waiting for more input. */
bool lease_flush(Lease *lease);

/* Return everything that was borrowed. Call this before any other Python code runs. */
bool lease_end(Lease *lease);

#endif
