/* The state of a storage node's fast path, which the files in this folder share. */
#pragma once

#include "node/changes.h"
#include "exact/serving.h"
#include "frames.h"
#include "loop/inline_server.h"
#include "versions/merges.h"
#include "node/parser.h"
#include "timing.h"

/* A request that changed nothing: one item of FastResults.read_keys (core/replica/fast_path.py). */
typedef struct {
    uint64_t call;
    size_t end, keys; /* end offset of its reply in Node.reads; number of keys read */
} ReadRequest;

typedef struct {
    PyObject_HEAD
    ReadRequest *requests;
    size_t count, cap;
    Buffer keys; /* each key is preceded by its 4-byte length */
} ReadBatch;

/* A put id as it is stored (operation_id in core/versions/mint.py), and its hash. */
typedef struct {
    uint8_t id[PUT_ID_SIZE];
    uint32_t hash;
} StoredId;

/* The log while the inline server appends to it; see BorrowedLog in storage/log.py. */
typedef struct {
    PyObject *terms; /* owns `file`; NULL until the log is borrowed */
    int fd;
    PyObject *file; /* keeps `fd` open; if `fd` is -1, a function that appends instead */
    unsigned int seed;
    unsigned long long segment, size, position;
    unsigned long long max_size, max_changes; /* reaching either ends inline serving */
    Py_ssize_t max_frame;
    double lease_end_s;
    bool is_torn; /* part of a frame may follow `size` */
} BorrowedLog;

typedef struct {
    PyObject *handler; /* the NodeFastPath that lent the node */
    bool may_reply;    /* no earlier change waits for the log */
    BorrowedLog log;
    Changes *logged; /* the keys of all changes that the inline server has logged, or NULL */
    unsigned long long logged_bytes;
    double longest_s;   /* the longest time that one chunk took */
    PyObject *deferred; /* the connection whose batch Python must finish, or NULL */
    double deferred_at;
} NodeServing;

/* The live state of the node's exact keys: `Registers.maps` and `pending`, and `Acceptor.voting`
 * and `timers` (core/exact/). All are NULL until the node votes. */
typedef struct {
    PyObject *maps, *voting, *pending, *timers;
} ExactKeys;

/* The limits of core/settings.py, and `Replica.delta_threshold`. */
typedef struct {
    unsigned long long max_mint_ms, batch_bytes, siblings, sibling_bytes, delta_threshold;
} NodeLimits;

typedef struct {
    PyObject_HEAD
    ExactKeys exact;
    PyObject *maps, *results; /* `results` is the class FastResults */
    /* The following fields are valid only between `begin` and `end`. */
    PyObject *ended, *owned, *doubted, *epochs; /* `ended` is `DotAllocator.ended` */
    PyObject *hints;    /* `Hints.of_key`; Python updates the rest of `Hints` from the changes */
    int64_t hint_room;  /* at least this many bytes are left for hinted copies */
    Table *young, *old; /* two generations of {put id: dot}, for recognising retries */
    Py_buffer last_key_epoch;
    uint64_t now_ms, wall_ms;
    double time_offset_s; /* see `cluster_time_ms` */
    long long expired_ms; /* this and the next two are as in `Replica` */
    int knows_time;
    PyObject *pruned;
    NodeLimits limits;
    uint8_t prefix[PREFIX_SIZE]; /* begins the writer ids of this incarnation, if `may_mint` */
    bool in_batch, may_mint;
    uint64_t slicing_until_ms;
    size_t slice_keys; /* the keys of the requests since the event loop last looked for input */
    bool is_postponed; /* the last request was declined only because the slice was full */
    bool keeps_slice;  /* the next batch gets the rest of the inline server's chunk */
    Request request;
    PyObject *cached_owned, *cached_doubted; /* the frozensets that `complete` was computed from */
    uint8_t *complete;     /* caches `has_all_data` per partition, across batches */
    Buffer stored_ids;     /* a StoredId for each row of a mint */
    Buffer delta;          /* of the key that is being minted */
    Merge merge;           /* of the key that is being changed */
    Changes *changes;      /* NULL until the first write request */
    bool is_logged;        /* the inline server has appended `changes` to the log */
    ReadBatch *read_keys;  /* the requests answered in `reads`, or NULL */
    PyObject *write_calls; /* the ids of the calls answered in `writes`, or NULL */
    Buffer reads, writes;  /* replies to requests that changed nothing; all other replies */
    Histogram latency[3];  /* latencies of mints, merges and fetches */
    NodeServing serving;
    ExactServing bulk;
} Node;

extern PyTypeObject NodeType, ReadBatchType;

static inline size_t change_count(const Node *node) {
    return node->changes != NULL ? node->changes->count : 0;
}

static inline Table *table_at(Node *node, uint32_t partition) {
    return (Table *)PyList_GET_ITEM(node->maps, partition);
}

static inline uint64_t *last_key_epoch(Node *node) { return node->last_key_epoch.buf; }

static inline Key row_key(const Row *row) { return (Key){row->key, row->hash}; }

static inline size_t begin_reply(Buffer *buffer, size_t fields, const Request *request,
                                 uint64_t kind) {
    return begin_frame(buffer, fields, request->call, kind);
}

static inline bool end_reply(Buffer *buffer, size_t start) {
    return end_frame(buffer, start) || PyErr_NoMemory() != NULL;
}

/* ---- node.c */

/* Process one request. Returns 1 if done, -1 on error, and 0 if it needs the slow path or
 * `is_postponed`. */
int handle_request(Node *node, const uint8_t *payload, size_t size);

/* Forget the batch's replies and changes, which have been sent and logged. The batch stays open. */
void clear_results(Node *node);

/* Roll back the batch's changes, and close it. */
void undo_batch(Node *node);

void clear_node_serving(NodeServing *serving);

/* ---- apply.c: the functions that return an int return the same as `handle_request` */

/* Apply `node->merge`, the merge of `delta` into a key whose table entry is `entry` or NULL. Unless
 * `hint_for` is empty, add a hint for that owner. The caller must `undo` a failed change. */
int apply_merge(Node *node, const Row *row, Block **entry, Slice delta, Slice hint_for);

/* Roll back the changes from row `first` on, newest first. Preserves a pending exception. */
void undo(Node *node, size_t first);

/* Set `*owners` to a borrowed reference to the node ids in a key's hints, or to NULL. */
int find_hints(const Node *node, Slice key, PyObject **owners);
bool has_hint_for(PyObject *owners, Slice owner);

/* ---- writes.c and reads.c: the handlers return the same as `handle_request`, which
 * rolls back what a failed one has done */

int mint(Node *node, Request *request);
int merge(Node *node, Request *request);
int fetch(Node *node, Request *request);
int fetch_exact(Node *node, Request *request);

/* Append a state that was read from a block to a reply, as a msgpack bytes field. */
void put_state(Buffer *buffer, const StateView *view);

/* Prepare the merge of a request's rows. Returns false on error. */
bool begin_merge(Node *node, Request *request);

/* Merge one key. The request's changes start at row `first`. */
int merge_row(Node *node, const Row *row, Slice hint_for, size_t first);

/* Return 1 if the node owns the partition and does not doubt it, 0 if not, and -1 on error. */
int has_all_data(Node *node, uint32_t partition);

void prefetch_rows(Node *node, Request *request);
bool record_read(Node *node, const Request *request, size_t count);
PyObject *build_read_list(PyObject *owner, int field);
void refresh_cache(Node *node);

/* ---- import.c */

PyObject *node_merge_block(Node *node, PyObject *args);

/* ---- exact.c */

/* Write the fields of a FetchedExact. Returns 1, 0 if it needs the slow path, or -1 on error. */
int put_read_replies(Node *node, Request *request, Buffer *out);

PyObject *node_begin_exact(Node *node, PyObject *args);
void clear_exact_keys(ExactKeys *exact);
