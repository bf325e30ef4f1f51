/* Serves simple requests between two runs of a member's Python code.
 *
 * While an event loop waits for input, no Python code of its members runs, so their state cannot
 * change. The inline server uses that: it borrows the state of a fast path and the sockets of
 * connections on first use, serves requests, and reports what it did before any callback runs.
 *
 * During inline serving, C code may call only those Python methods that do not use a connection or
 * the log. Everything else must wait for the end of inline serving. */
#pragma once

#include "loop/heartbeats.h"
#include "loop/socket.h"

typedef struct InlineServer InlineServer;
typedef struct FastPath FastPath;

/* The limits for a client's requests during inline serving; see Allowance in core/coordination. */
typedef struct {
    bool is_known;
    long long weight, requests, reply_bytes, small_keys, small_weight, all_small_keys, backlog_keys,
        exact_weight, lone_bytes;
} Allowance;

/* A connection, as the inline server sees it. */
typedef struct InlineConnection {
    PyObject_HEAD
    InlineServer *server;
    PyObject *connection; /* None for the signals of a thread, which carry no input */
    const FastPath *ops;  /* NULL if Python handles all input */
    PyObject *path;       /* the Node or Coordinator that handles the input */
    PyObject *handler;    /* its Python side, with the methods `lend` and `take_back` */
    Py_ssize_t index;     /* -1 unless this member opened it; a coordinator's index of the node */
    char is_closed;
    bool is_local;  /* a caller thread's connection, which has no socket (caller_thread.h) */
    bool is_muted;  /* caller threads read the socket, and the event loop does not watch it */
    Buffer input;   /* read but not yet handled; for a local connection, its answers */
    Buffer skipped; /* whole frames from before `input`, which are left for Python */
    BorrowedSocket sock;
    PyObject *pinger; /* the Peer whose pings C code may send, or NULL */
    OwnPings own_pings;
    PingAnswers ping_answers;
    Allowance allowance;
    int64_t small_keys; /* in this client's small requests that are unanswered and have no handle */
    Buffer answers;     /* for this client, until the inline server has read all sockets */
    struct InlineConnection *next_answered;
} InlineConnection;

/* The functions through which the inline server uses a fast path. */
struct FastPath {
    PyTypeObject *type;
    /* Return whether a message, whose checksum is not verified yet, may be for the fast path. This
     * only saves the slow path the cost of borrowing. Must not call Python. */
    bool (*wants)(InlineConnection *conn, Slice payload, uint64_t call, uint64_t kind);
    /* Borrow the member's state. Returns 1 if it was lent, 0 if not, and -1 on error. */
    int (*acquire)(InlineConnection *conn);
    /* Handle the first frames of `chunk`. Returns the number of bytes handled, or -1 on error. */
    Py_ssize_t (*receive)(InlineConnection *conn, Slice chunk);
    /* Send what `receive` has buffered. May be NULL. Returns false on error. */
    bool (*flush)(PyObject *path, InlineServer *server);
    /* Report to Python what was done. The sockets have been returned. Returns false on error. */
    bool (*release)(PyObject *path);
    /* Handle the signal of a thread. May be NULL. Returns 1, 0 if Python must, or -1 on error. */
    int (*on_event)(InlineConnection *conn);
};

enum { PREVIEW_BYTES = 4096 }; /* `wants` parses only messages up to this size */

extern const FastPath NODE_PATH, COORDINATOR_PATH;

typedef struct {
    PyObject *path;
    const FastPath *ops;
} HeldPath;

enum { MAX_HELD_PATHS = 16 }; /* a loop has several members only in tests */

struct InlineServer {
    PyObject_HEAD
    PyObject *clock, *wall_clock; /* None: read the system's clocks */
    double now;                   /* the monotonic time at which the current chunk arrived */
    uint64_t wall_ms;
    PyObject *conns; /* the list of connections whose sockets are borrowed */
    HeldPath held[MAX_HELD_PATHS];
    Py_ssize_t held_count;
    bool must_end;       /* set by a fast path that needs Python before the next chunk */
    bool has_run_python; /* callbacks may have been scheduled; reset by the poller */
    bool is_busy;
    bool has_callers; /* other threads may use the inline server, so it must not call Python */
    int epoll;
    uint64_t turns;        /* how often Python could take over */
    uint64_t chunks, ends; /* the chunks served without Python; how often Python took over */
};

extern PyTypeObject InlineServerType, InlineConnectionType;

double system_monotonic(void);

/* Read the inline server's monotonic clock. Returns false on error. */
bool server_clock(const InlineServer *server, double *now);

/* Borrow the socket unless it is borrowed already. Returns 1, 0 if refused, or -1 on error. */
int borrow_conn(InlineConnection *conn);

/* Borrow the state of a connection's fast path unless it is borrowed already. Returns the same. */
int acquire_path(InlineConnection *conn);

/* Return whether the first frame of `chunk`, which may be incomplete, may be for the fast path. */
bool is_wanted(InlineConnection *conn, Slice chunk);

/* Pass a borrowed socket's input to its fast path. Returns the bytes handled, or -1 on error. */
Py_ssize_t serve_input(InlineConnection *conn, Slice chunk);

/* Pass a thread's signal to its fast path. Returns 1, 0 if Python must have it, or -1 on error. */
int serve_event(InlineConnection *conn);
/* Send on a borrowed socket. If bytes remain, inline serving must end. Returns false on error. */
bool conn_send(InlineConnection *conn, Slice bytes);

/* The following functions return false on error, after ending inline serving.
 * Handle input. Whatever the fast path leaves goes to the connection's `data_received`. */
bool server_receive(InlineConnection *conn, Slice chunk);

/* Send all buffered output. Call this before waiting for more input. */
bool server_flush(InlineServer *server);

/* Return everything that was borrowed. Call this before any other Python code runs. */
bool server_end(InlineServer *server);

/* Return the cluster's time, as `ClusterTime.wall_ms` does. `offset_s` is 0 if it is unknown. */
static inline uint64_t cluster_time_ms(const InlineServer *server, double offset_s) {
    double agreed_ms = (server->now + offset_s) * 1000;
    bool is_right = offset_s == 0 || fabs((double)server->wall_ms - agreed_ms) <= TOLERANCE_MS;
    return is_right || agreed_ms < 0 ? server->wall_ms : (uint64_t)agreed_ms;
}
