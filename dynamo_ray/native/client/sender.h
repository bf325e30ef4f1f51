/* A client's fast path, which sends single operations on one connection.
 *
 * sender.c encodes and decodes the operation, and serves callers in the event loop. direct.c serves
 * blocking callers in their own threads. The GIL is the only lock. */
#pragma once

#include "bytes.h"
#include "client/callers.h"
#include "loop/inline_server.h"
#include "timing.h"

/* The arguments of an operation, which Python passes as a row and a BatchOptions tuple. */
typedef struct {
    PyObject *row, *options;
    uint64_t kind; /* of the message, but OPERATE for a write of an exact key */
    uint64_t ttl_ms, timeout_ms;
    uint64_t call; /* set by `encode_request` */
    uint32_t quorum;
    bool is_strict;
} Operation;

/* An operation in flight. */
typedef struct {
    uint64_t kind, call;
    PyObject *waiter; /* a future, or the object that a blocking caller passed */
    PyObject *row, *options;
    double sent_at, late_at; /* at `late_at`, a ping is due and the slow path takes over */
    Caller *caller;          /* the thread that waits for it inside `call`, or NULL */
} SentRequest;

/* With more operations in flight on one connection, the slow path's batches are cheaper. */
enum { MAX_PIPELINED = 32 };
/* Blocking callers may have more, because their slow path also costs two thread switches. */
enum { MAX_CALLERS = 256 };

typedef struct {
    PyObject_HEAD
    PyObject *connection, *loop, *clock;
    PyObject *on_first, *on_fallback; /* callbacks for the first use and for an unusual reply */
    double default_s;                 /* the time-out that is sent in place of a DefaultTimeout */
    double late_s;                    /* Coordinators.ping_after_s, without a request's size */
    double life_s;                    /* `times.timeout_max_s` */
    Py_ssize_t max_bytes;             /* operations with more bytes take the slow path */
    char is_open;                     /* false while operations must take the slow path */
    char is_pipelined;                /* true if several operations may be in flight */
    char takes_degraded_gets, takes_degraded_puts; /* true if they need no fallback */
    char in_order;                     /* always false: replies may be processed in any order */
    char is_used;                      /* true once `on_first` has been called */
    char needs_fallback;               /* true if a reply has arrived but needs the slow path */
    size_t waiting;                    /* the number of operations in flight */
    SentRequest requests[MAX_CALLERS]; /* these operations, oldest first */
    double max_rtt_s, min_rtt_s;       /* the extremes since the last call of `latencies` */
    uint64_t replies;
    Buffer out;
    /* The remaining fields belong to direct.c. */
    BorrowedSocket sock;
    InlineConnection *local; /* replaces the socket if the coordinator is in this process */
    Buffer in;
    Callers callers;
    int led_sockets; /* with `local`, the number of sockets that the leader waits for */
    unsigned long loop_thread;
    double contended_at; /* when an exact write last found too many others in flight */
} Sender;

/* Return 1 if the fast path can send this operation, 0 if not, and -1 on error. */
int read_operation(const Sender *sender, PyObject *row, PyObject *options, bool is_exact,
                   Operation *operation);

/* Encode the request into `sender->out`. Returns false on error. */
bool encode_request(Sender *sender, Operation *operation, uint64_t call, uint64_t clock_ms);

/* Record that the encoded request is in flight, or that `requests[at]` no longer is. */
void track_request(Sender *sender, const Operation *operation, PyObject *waiter, double now);
void clear_request(Sender *sender, size_t at);

/* Return the index of the request with this call id, or `waiting` if there is none. An index is
 * valid only until Python code runs. */
size_t index_of(const Sender *sender, uint64_t call);

/* Decode an awaited reply into a put's context, a get's (state, MAC, degraded), or the fields of
 * an ExactResult, and set `at` to the index of its request. Returns NULL for any other message, and
 * on error, with an exception set. */
PyObject *decode_reply(Sender *sender, Slice payload, size_t *at);

void record_latency(Sender *sender, size_t at, double now);

/* Tell the thread that waits for `request`, if any, to leave `call`. */
void dismiss_caller(Sender *sender, SentRequest *request);

/* The methods in direct.c. */
PyObject *sender_borrow(Sender *sender, PyObject *args);
PyObject *sender_give_back(Sender *sender, PyObject *unused);
PyObject *sender_call(Sender *sender, PyObject *const *args, Py_ssize_t count);
