/* The state of a coordinator's fast path, which the files in this folder share. */
#pragma once

#include "coordinator/calls.h"
#include "coordinator/parser.h"
#include "frames.h"
#include "functions.h"
#include "loop/inline_server.h"
#include "versions/digests.h"
#include "versions/merges.h"
#include "timing.h"

enum { MAX_COPIES = 8 };
enum { ORDINARY, EXACT, KEY_KINDS }; /* each kind of keys has its own estimate of lateness */

/* The route of a key: its healthy owners in order, and then the stand-ins for the other owners.
 * Keys with the same owners share a route. */
typedef struct {
    uint8_t epoch[EPOCH_SIZE];
    uint32_t owners, copies;    /* the number of healthy owners; the same with the stand-ins */
    uint32_t nodes[MAX_COPIES]; /* indexes into Coordinator.peers; the first one mints */
    uint8_t hint_for[MAX_COPIES][NODE_ID_SIZE]; /* for a stand-in, the owner that it replaces */
    bool has_candidate; /* a stand-in could mint in place of the only healthy owner */
} Route;

/* The connection to one node. Messages are buffered, and sent together by `end`. */
typedef struct {
    PyObject *connection;   /* NULL while disconnected */
    InlineConnection *conn; /* NULL if inline serving cannot use the connection */
    uint8_t node[NODE_ID_SIZE];
    Buffer out;
    CallTable calls;
    unsigned long long last; /* id of the last call; valid while `is_open` */
    long long clock_ms;      /* the node's current time */
    bool is_open;
    double distance_s, replied_at;
    int rank; /* see core/coordination/nearness.py */
    struct {
        bool is_slow;     /* another owner should be asked first */
        uint32_t answers; /* to writes, since the last report */
        double slowest_s; /* among those, less the time that is allowed for their size */
    } writes[KEY_KINDS];
} Peer;

/* What core/coordination/hedging.py has decided for one kind of keys. */
typedef struct {
    double usual_s; /* see Lateness.usual_s */
    bool has_budget;
    PyObject *slow;    /* the ids of the slow nodes, which only Python reads; NULL if none */
    uint64_t requests; /* that could have been hedged, since the last report */
} Hedging;

typedef struct Pending Pending;

/* The merge of all replies so far for one key of a get. */
typedef struct {
    Slice state;
    bool has_stale_copy; /* some reply differs from `state` */
} MergedKey;

/* One row of an ExactDone. */
typedef struct {
    uint64_t outcome, version, left_ms;
    Slice value;
} ExactResult;

/* Memory that is freed with its request. */
typedef struct Allocation {
    struct Allocation *next;
    uint64_t content[];
} Allocation;

/* The keys of a request that share a route. */
struct Group {
    Pending *req;
    const Route *route;
    const uint32_t *rows;
    size_t count;
    PyObject *reply;   /* the first reply's payload; the rows' states point into it */
    size_t body_at;    /* the offset in `reply` of a Fetched's states */
    MergedKey *merged; /* one for each key, or NULL while all replies to a get are equal */
    uint32_t sent, replies, counted; /* `counted` replies count towards the quorum */
    uint32_t nearest; /* the index in the route of the owner that sends a get's large values */
    uint32_t doubted; /* the replies to a get from owners that may lack writes */
    double held_at;   /* since when digests have waited for the nearest owner's values, or 0 */
    double drop_s; /* the time that the first owner has to begin the mint; 0 if there is no mint */
    bool has_digests, has_quorum;
    bool has_ttl;      /* as in Merge */
    double replied_at; /* the time of the last reply */
    struct {
        uint64_t call;
        double replied_at;   /* 0 until the reply arrives */
        PyObject *reply;     /* the payload of a reply that may differ from the usual one */
        size_t held_body_at; /* the offset in `reply` of clocks, or of digests that wait, or 0 */
    } messages[MAX_COPIES];  /* by the node's index in the route */
};

struct Pending {
    Pending *prev, *next;
    PyObject *handle, *source; /* caller's handle for the request; owner of the rows' bytes */
    PyObject *slow;            /* Hedging.slow at its start */
    InlineConnection *client;  /* set if it began inline; `handle` may then be NULL */
    uint64_t weight, wall_ms;  /* the weight is 0 for a small request that began inline */
    uint64_t call;             /* the client's call id, or 0 if the request was not a frame */
    Slice payload;             /* the request's encoded payload, if it came as a frame */
    double start_time, deadline, answered_at;
    double size_s; /* the time that is allowed for the size of its values */
    uint64_t kind; /* as in ClientRequest */
    struct {
        Slice kinds;
        uint64_t settled_ms, clock; /* the clock is the highest in the owners' replies */
        ExactResult *results;       /* one for each row; NULL until the first reply */
        size_t value_bytes;         /* in `results` */
    } exact;                        /* only for exact writes */
    bool is_strict, is_answered, has_fallen_back;
    bool deletes_first;          /* the first row of a put has no value */
    Py_ssize_t lingering_weight; /* 0 unless it has lingered */
    bool has_stale_copies;       /* the owners' replies to a get differ */
    Buffer missed_ms;            /* the ages of writes that the answer has missed, as int64_t */
    Allocation *allocations;
    uint32_t quorum;
    size_t open, incomplete; /* groups that still lack a quorum; groups that lack any reply */
    size_t count, group_count, deletes, degraded, degraded_deletes;
    Row *rows; /* each row's `value` is replaced by the state that an owner returns */
    uint32_t *order;
    Group groups[];
};

typedef struct {
    Pending *first, *last;
} List;

/* A request that has not been started. */
typedef struct Waiting {
    struct Waiting *next;
    InlineConnection *client;
    int64_t keys;
    double since;
    size_t size;
    uint8_t payload[];
} Waiting;

typedef struct {
    Waiting *first, *last;
    Py_ssize_t count;
    int64_t keys;
} Backlog;

/* The kinds of requests that are counted separately: gets, puts, exact gets and exact writes. */
enum { REQUEST_KINDS = 4 };
enum { WRITE_KINDS = EXACT_RENEW + 1, WRITE_OUTCOMES = OUTCOME_NO_NUMBER + 1 };

static inline bool reads_clocks(const Pending *req) { return req->kind == CLIENT_CLOCKS; }

/* The reads of clocks share the latencies of gets, but are not counted among the keys. */
static inline int kind_index(const Pending *req) {
    return req->kind == CLIENT_GET || reads_clocks(req) ? 0
           : req->kind == CLIENT_PUT                    ? 1
           : req->kind == CLIENT_EXACT                  ? 2
                                                        : 3;
}

static inline bool is_put(const Pending *req) { return req->kind == CLIENT_PUT; }

static inline bool is_exact_write(const Pending *req) { return req->kind == OPERATE; }

static inline bool is_exact(const Pending *req) {
    return req->kind == CLIENT_EXACT || is_exact_write(req);
}

static inline bool is_write(const Pending *req) { return is_put(req) || is_exact_write(req); }

static inline int key_kind(const Pending *req) { return is_exact(req) ? EXACT : ORDINARY; }

/* Return whether a request has too few healthy owners on this route, so that stand-ins count. */
static inline bool is_degraded(const Pending *req, const Route *route) {
    return route->owners < req->quorum;
}

/* Return the state whose clock is a row's new context. If that is absent, the context is empty. */
static inline Slice answered_state(const Pending *req, const Row *row) {
    return is_put(req) && row->is_overtaken ? (Slice){NULL, 0} : row->value;
}

static inline Row *row_at(const Group *group, size_t index) {
    return &group->req->rows[group->rows[index]];
}

/* Metrics for one request kind. `starts` holds the start times of answered requests until `end`
 * records their latencies in `latency`. */
typedef struct {
    uint64_t keys;
    Histogram latency;
    Buffer starts;
} OpStats;

/* The requests of one kind that the inline server has begun and answered. */
typedef struct {
    uint64_t requests, keys;
    double quickest_s, total_s;
} Totals;

typedef struct {
    InlineServer *server; /* NULL outside inline serving */
    PyObject *handler;    /* the Python object that lent the coordinator */
    double max_timeout_s;
    /* The requests of which the state machine must learn when inline serving ends. */
    bool must_report_all, must_report_weighted;
    bool has_skipped; /* some connection has frames for Python */
    Totals totals[REQUEST_KINDS];
    InlineConnection *answered; /* the list of clients with buffered answers; all are borrowed */
} CoordinatorServing;

/* What `take_activity` has yet to fetch, and what to note (activity.c). */
typedef struct {
    unsigned int interval; /* the mean distance between two sampled keys, or 0 for no samples */
    size_t skip;           /* the keys before the next sample */
    uint64_t random;
    double slow_s, slowest_s; /* a request is slow from `slow_s` on, unless that is 0 */
    Py_ssize_t slow_calls;
    PyObject *samples, *slowest; /* NULL if there are none */
} Activity;

typedef struct {
    PyObject_HEAD
    Peer *peers;
    size_t peer_count;
    Route *routes;
    size_t route_count;
    uint32_t *route_of, partitions;     /* `route_of` maps a partition to its route */
    uint32_t *route_keys, *used_routes; /* current request: row count per route; routes in use */
    MacKey mac_key;
    uint8_t token_prefix[2];
    Limits limits;
    uint32_t default_r, default_w; /* default quorum sizes */
    uint32_t exact_quorum;         /* a majority of the owners */
    double min_timeout_to_wait_s;  /* see MIN_TICKS_TO_WAIT in exact_requests.py */
    double exact_margin_s;         /* see MARGIN_S in exact_requests.py */
    double overdue_after_s;        /* see Lateness.overdue_s, for ordinary keys */
    double time_offset_s;          /* see `cluster_time_ms` */
    long long recent_ms;           /* see RECENT_MS in delayed_repair.py */
    unsigned int digest_above;     /* as in RoutingContext */
    int repairs_left;              /* see IMMEDIATE_REPAIRS in delayed_repair.py */
    double linger_s, now;
    uint64_t wall_ms;
    List open, fallback;
    List lingering; /* answered requests that have waited for a node for over a tick */
    Py_ssize_t lingering_weight, max_lingering;
    Hedging hedging[KEY_KINDS];
    /* These have one bit for each kind of keys. */
    unsigned char has_timer;   /* Python will call `late_at` before a new request can be late */
    unsigned char needs_timer; /* a request that can be late has begun since Python cleared this */
    size_t in_flight, unanswered;
    size_t load, python_load; /* the unanswered puts and gets here, and on the slow path */
    OpStats stats[REQUEST_KINDS];
    Activity activity;
    unsigned long long deletes; /* those of the keys counted as puts that were deletes */
    unsigned long long degraded_puts, degraded_deletes;   /* likewise */
    uint64_t exact_outcomes[WRITE_KINDS][WRITE_OUTCOMES]; /* the numbers of answered writes */
    Buffer delayed, missed_ms; /* for `stale_reads`: keys that need repair; ages of missed writes */
    PyObject *answers;
    PyObject *clock, *wall, *callback; /* time sources; callback for the result of `end` */
    ClientRequest parsed;
    Merge merge;
    Buffer body, macs;
    CoordinatorServing serving;
    int64_t unreported, unreported_weight, small_keys; /* of unanswered requests without a handle */
    int64_t unreported_exact_weight;                   /* exact writes are limited separately */
    Backlog backlog, for_python; /* the second has those that the inline server could not start */
} Coordinator;

extern PyTypeObject CoordinatorType;

/* Return whether this may run in a blocking caller's thread, which must not call Python. */
static inline bool is_for_callers(const Coordinator *coord) {
    return coord->serving.server != NULL && coord->serving.server->has_callers;
}

/* Return whether Python must run soon, to start the timer for late requests. */
static inline bool lacks_timer(const Coordinator *coord) {
    return coord->needs_timer & ~coord->has_timer;
}

/* ---- hedging.c */

/* Return the index in a route of the owner that gets a write first. */
uint32_t first_owner(const Coordinator *coord, const Route *route, int kind);

/* Put that owner first in the route of each group of a write. Returns false on error. */
bool avoid_slow(Coordinator *coord, Pending *req);

/* Return the index in a route of the owner at which a get reads large values. */
uint32_t nearest_owner(const Coordinator *coord, const Route *route);

/* Count a group's first write for the budget and ask for a timer, if it can be hedged. */
void time_write(Coordinator *coord, Group *group);

/* Return the seconds within which a node must begin a group's mint or drop it, or infinity. */
double mint_drop_s(const Coordinator *coord, const Group *group);

/* Record the latency of the reply from the node at this index of a group's route. */
void record_write(Coordinator *coord, const Group *group, uint32_t owner);

/* Make sure that Python looks for late requests. */
void request_timer(Coordinator *coord, int kind);

/* Return whether a quorum read of exact keys waits because its first replies disagree. */
static inline bool is_disputed(const Group *group) {
    const Pending *req = group->req;
    return req->kind == CLIENT_EXACT && group->replies >= req->quorum && !group->has_quorum;
}

/* Methods of the Python type. */
PyObject *coord_set_hedging(Coordinator *coord, PyObject *args);
PyObject *coord_late_at(Coordinator *coord, PyObject *unused);
PyObject *coord_fall_back_to_hedge(Coordinator *coord, PyObject *args);
PyObject *coord_fall_back_if_overdue(Coordinator *coord, PyObject *args);
PyObject *coord_write_waits(Coordinator *coord, PyObject *args);
PyObject *coord_write_latencies(Coordinator *coord, PyObject *args);

/* ---- peers.c */

/* Prepare a connection for sending. Returns false if it is busy or closed, or on error. */
bool open_peer(Coordinator *coord, Peer *peer);

/* Flush the buffered messages to all nodes. If a send fails, abort that connection, because its
 * call ids must not be reused. The state machines then learn that the calls were not sent. */
bool flush_peers(Coordinator *coord);

/* Forget all routes. */
void free_routes(Coordinator *coord);

/* Methods of the Python type. */
PyObject *coord_connect(Coordinator *coord, PyObject *args);
PyObject *coord_set_routes(Coordinator *coord, PyObject *args);

/* ---- requests.c */

/* Return a request's weight for admission control: KEY_COST per key plus the size of the values. */
uint64_t weight_of(const ClientRequest *request);

/* Build the request that was just parsed. Returns NULL if it needs the slow path, or on error. */
Pending *prepare(Coordinator *coord);

/* Make a request own a copy of the payload that its rows point into. Returns false on error. */
bool copy_payload(Pending *req, Slice payload);

/* Methods of the Python type. */
PyObject *coord_submit(Coordinator *coord, PyObject *args);
PyObject *coord_submit_frames(Coordinator *coord, PyObject *const *args, Py_ssize_t count);
PyObject *coord_submit_payload(Coordinator *coord, PyObject *const *args, Py_ssize_t count);

/* ---- contexts.c */

/* Rule minimal-contexts: return whether every context of a put is absent, CONCURRENT, or signed
 * for its key with the current secret. Older secrets and refusals are left to the slow path. */
bool has_valid_contexts(const Coordinator *coord, const ClientRequest *request);

/* Return the clock in a valid token. An absent token has an absent clock. */
Slice clock_in(Slice token);

/* Compute the MAC of each row's key and state into `coord->macs`. Returns false on error. */
bool sign_rows(Coordinator *coord, const Pending *req);

/* Return the size of the token for a state's clock, and write that token. */
size_t token_size(Slice state);
void write_token(uint8_t *token, const uint8_t *mac, Slice state);

/* ---- messages.c */

/* Buffer the merges of a minted group. Returns false if out of memory. */
bool send_merges(Coordinator *coord, Group *group);

/* Return the kind of the message that a request sends to the node at this index of a route. */
int message_kind(const Pending *req, uint32_t owner);

/* Buffer a request's first messages. Returns false if out of memory. */
bool send_all(Coordinator *coord, Pending *req);

/* ---- replies.c */

/* Process a node's reply. Returns 1 if done, 0 if the slow path is needed, and -1 on error. */
int handle_reply(Coordinator *coord, Peer *peer, const uint8_t *payload, size_t size);

/* Keep a group's first reply, into which its rows' states point. Returns false on error. */
bool save_reply(Group *group, Slice payload);

/* Methods of the Python type. */
PyObject *coord_take(Coordinator *coord, PyObject *const *args, Py_ssize_t count);
PyObject *coord_take_frames(Coordinator *coord, PyObject *const *args, Py_ssize_t count);

/* ---- clocks.c */

/* Keep an owner's reply to a read of clocks. Returns the same as `handle_reply`. */
int on_clocks(Group *group, uint32_t owner, Reader *reader, Slice payload);

/* Give a group's rows their clocks and tickets. Returns false if the slow path must continue. */
bool take_clocks(Group *group);

/* ---- gets.c: the functions that return an int return the same as `handle_reply` */

/* Process an owner's Fetched. The reader is positioned after the message's kind. */
int on_fetched(Coordinator *coord, Group *group, uint32_t owner, Reader *reader, Slice payload);

/* Replace the rows' states by those that the client may see. */
int hide_expired(const Coordinator *coord, Pending *req);

/* Return whether a group that has all its replies must repair a copy without delay. */
bool needs_repair_now(Coordinator *coord, const Group *group);

/* Keep the stale copies of a finished get for `stale_reads`. Returns false on error. */
bool delay_repairs(Coordinator *coord, const Pending *req);

/* The method of the Python type. */
PyObject *coord_stale_reads(Coordinator *coord, PyObject *unused);

/* ---- pending.c */

/* Allocate memory that lives as long as a request. Returns NULL on error. */
void *allocate_for(Pending *req, size_t size);

/* Remove a request from its list, free it, and stop waiting for its calls. */
void free_pending(Coordinator *coord, Pending *req);

/* Queue a request for fallback to the slow path, which happens at the next `end`. */
void fall_back(Coordinator *coord, Pending *req);

/* Begin a prepared request, and buffer its first messages. */
void start_pending(Coordinator *coord, Pending *req);

/* List the messages sent for a request that is falling back to the slow path. Each is
 * (connection index, kind, first key, call id, reply time or 0, reply payload or None). The payload
 * is None for the usual reply to a Merge, which has no fields. */
PyObject *messages_of(const Pending *req);

/* Free all requests in a list. */
void free_list(Coordinator *coord, List *list);

/* Methods of the Python type. */
PyObject *coord_fall_back(Coordinator *coord, PyObject *unused);
PyObject *coord_fall_back_if_answered(Coordinator *coord, PyObject *args);
PyObject *coord_take_lingering(Coordinator *coord, PyObject *args);
PyObject *coord_fall_back_if_late(Coordinator *coord, PyObject *args);

/* ---- answers.c */

/* Record that a group has reached its quorum, and build the answer once all groups have. Returns
 * false if the slow path must answer instead; an exception may then be set. */
bool answer(Coordinator *coord, Pending *req);

/* Return the size of the states that a read has found. */
size_t found_bytes(const Pending *req);

/* Encode the frame of the answer into `coord->body`. Returns false on error. */
bool encode_answer(Coordinator *coord, const Pending *req);

/* Record the latencies of the requests that were answered since the last call. */
void record_latencies(Coordinator *coord, double now);

/* ---- exact.c */

/* Process an owner's FetchedExact, and set `has_quorum` once a majority agrees on every key.
 * Returns 1, 0 if the slow path is needed, or -1 on error. */
int on_fetched_exact(const Coordinator *coord, Group *group, uint32_t owner, Slice payload);

/* Process the proposer's reply to an Operate. Returns the same as `on_fetched_exact`. */
int on_exact_done(const Coordinator *coord, Group *group, Slice payload);

/* The method of the Python type. */
PyObject *coord_exact_outcomes(Coordinator *coord, PyObject *unused);

/* Return the answer to a request for exact keys, as the frame or the columns of an ExactDone. */
bool encode_exact_answer(Buffer *out, const Pending *req);
PyObject *exact_answer_columns(const Pending *req);

/* ---- activity.c */

/* Note a request that has just been answered. */
void note_activity(Coordinator *coord, const Pending *req);

/* The method of the Python type. */
PyObject *coord_take_activity(Coordinator *coord, PyObject *unused);

/* ---- backlog.c */

/* Copy a request. Returns NULL on error. */
Waiting *new_waiting(InlineConnection *client, Slice payload, int64_t keys, double now);
void free_waiting(Waiting *one);

void backlog_append(Backlog *backlog, Waiting *one);

/* Remove the first request of a backlog that is not empty. */
Waiting *backlog_pop(Backlog *backlog);

/* The method of the Python type. */
PyObject *coord_take_waiting(Coordinator *coord, PyObject *before);

/* ---- inline.c */

/* Answer a request that has no handle. Returns 1, 0 if Python must do it, or -1 on error. */
int answer_inline(Coordinator *coord, Pending *req);

/* Create the handle of a request that began inline, unless it has one. Returns false on error. */
bool report_request(Coordinator *coord, Pending *req);
