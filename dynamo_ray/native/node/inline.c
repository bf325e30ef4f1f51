/* A storage node's part of inline serving (loop/inline_server.h): logs each chunk's changes, then
 * sends its replies.
 *
 * This follows `NodeFastPath._log_and_reply`. If a batch cannot be answered at once, it stays open,
 * inline serving ends, and that method continues with it. */
#include <unistd.h>

#include "node/node.h"
#include "log/named.h"
#include "log/records.h"

/* A connection with an index is one that this node has opened, and carries replies. */
static bool is_for_bulk_round(const InlineConnection *conn, uint64_t kind) {
    return conn->index >= 0 ? kind == ACCEPTED : kind == OPERATE || kind == ACCEPT;
}

static bool wants(InlineConnection *conn, Slice Py_UNUSED(payload), uint64_t Py_UNUSED(call),
                  uint64_t kind) {
    bool is_simple = kind == FETCH_EXACT || (kind >= MINT && kind <= FETCH);
    return is_simple ? conn->index < 0 : is_for_bulk_round(conn, kind);
}

/* `lend` calls `begin`, and returns a Serving (core/replica/fast_path.py). */
static int acquire(InlineConnection *conn) {
    Node *node = (Node *)conn->path;
    PyObject *result = PyObject_CallMethod(conn->handler, "lend", NULL);
    if (result == NULL) return -1;
    long allowed = PyLong_AsLong(result);
    bool is_lent = (allowed == WRITES_ONLY || allowed == READS_AND_WRITES) && node->in_batch;
    if (is_lent)
        node->serving = (NodeServing){.handler = Py_NewRef(conn->handler),
                                      .may_reply = allowed == READS_AND_WRITES};
    Py_DECREF(result);
    return allowed == -1 && PyErr_Occurred() ? -1 : is_lent;
}

/* ---- the log */

/* Borrow the log unless it is borrowed already. Returns 1, 0 if refused, or -1 on error. */
static int borrow_log(NodeServing *serving) {
    BorrowedLog *log = &serving->log;
    if (log->terms != NULL) return 1;
    PyObject *terms = PyObject_CallMethod(serving->handler, "lend_log", NULL);
    if (terms == NULL) return -1;
    if (terms == Py_None || !PyArg_Parse(terms, "(iOIKKKKKnd)", &log->fd, &log->file, &log->seed,
                                         &log->segment, &log->size, &log->position, &log->max_size,
                                         &log->max_changes, &log->max_frame, &log->lease_end_s)) {
        Py_DECREF(terms);
        return PyErr_Occurred() ? -1 : 0;
    }
    log->terms = terms;
    return 1;
}

/* Return 1 if the whole frame was written to a file with a name, 0 if not, and -1 on error. */
static int write_frame(BorrowedLog *log, PyObject *frame) {
    ssize_t size = PyBytes_GET_SIZE(frame), written;
    CHECK(!log->is_torn); /* recovery would stop before this frame */
    if (log->fd < 0) {
        PyObject *result = PyObject_CallOneArg(log->file, frame);
        Py_XDECREF(result);
        return result == NULL ? -1 : result == Py_True;
    }
    Py_BEGIN_ALLOW_THREADS
    written = write(log->fd, PyBytes_AS_STRING(frame), (size_t)size);
    if (!has_name(log->fd) || has_passed(log->lease_end_s)) written = -1;
    Py_END_ALLOW_THREADS
    return written == size;
}

/* Append the batch's changes to the log. Returns 1, 0 if Python must do it, or -1 on error. */
static int log_batch(Node *node) {
    NodeServing *serving = &node->serving;
    BorrowedLog *log = &serving->log;
    int rc = borrow_log(serving);
    if (rc != 1) return rc;
    if (has_passed(log->lease_end_s)) return 0;
    if (serving->logged == NULL && (serving->logged = new_changes()) == NULL) return -1;
    /* Allocate first, because nothing may fail once the frame is in the log. */
    if (!reserve_keys(serving->logged, node->changes)) return -1;
    PyObject *frame = changes_frame(node->changes, log->seed, log->segment, log->size,
                                    log->position + 1, log->max_frame);
    if (frame == NULL) return -1;
    rc = frame == Py_None ? 0 : write_frame(log, frame);
    log->is_torn = rc != 1 && frame != Py_None;
    if (rc == 1) {
        log->size += (uint64_t)PyBytes_GET_SIZE(frame);
        log->position++;
        node->is_logged = true;
        serving->logged_bytes += node->changes->records.size;
        copy_keys(serving->logged, node->changes);
    }
    Py_DECREF(frame);
    return rc;
}

/* Return whether the node must check its limits before it logs more. */
static bool is_log_due(const NodeServing *serving) {
    return serving->logged != NULL && (serving->log.size >= serving->log.max_size ||
                                       serving->logged->count >= serving->log.max_changes);
}

/* ---- requests */

/* Send the batch's replies as `FastPathHooks.on_logged` does: those of reads come first. */
static bool send_replies(Node *node, InlineConnection *conn) {
    CHECK(change_count(node) ? node->is_logged : node->serving.may_reply); /* rule persist-first */
    const Buffer *replies = node->reads.size ? &node->reads : &node->writes;
    Slice writes = {node->writes.ptr, node->writes.size};
    if (node->reads.size && !append_bytes(&node->reads, writes)) return PyErr_NoMemory() != NULL;
    return conn_send(conn, (Slice){replies->ptr, replies->size});
}

static bool record_latencies(Node *node, const InlineServer *server, const uint64_t counts[3]) {
    double now;
    if (!server_clock(server, &now)) return false;
    for (int i = 0; i < 3; i++)
        if (counts[i]) hist_record(&node->latency[i], now - server->now, counts[i]);
    if (now - server->now > node->serving.longest_s) node->serving.longest_s = now - server->now;
    return true;
}

/* Handle one message, and count it if it joins the batch. Returns the same as `handle_request`. */
static int serve_message(Node *node, InlineConnection *conn, Slice payload, uint64_t counts[3]) {
    Reader reader = {payload.ptr, payload.ptr + payload.size, false};
    read_array(&reader);
    read_uint(&reader); /* the call */
    uint64_t kind = read_uint(&reader);
    if (is_for_bulk_round(conn, kind)) {
        int rc = borrow_owner(&node->bulk, conn, node->epochs);
        return rc == 1 ? serve_exact(&node->bulk, conn, payload) : rc;
    }
    int rc = conn->index < 0 ? handle_request(node, payload.ptr, payload.size) : 0;
    if (rc == 1) counts[(kind == FETCH_EXACT ? FETCH : kind) - MINT]++;
    return rc;
}

static Py_ssize_t receive(InlineConnection *conn, Slice chunk) {
    Node *node = (Node *)conn->path;
    InlineServer *server = conn->server;
    uint64_t counts[3] = {0, 0, 0}; /* mints, merges, fetches */
    size_t handled = 0;
    Slice payload;
    int rc = 1;
    node->now_ms = (uint64_t)(server->now * 1000);
    node->wall_ms = cluster_time_ms(server, node->time_offset_s);
    node->slice_keys = 0;
    node->is_postponed = false;
    while ((payload = frame_payload(chunk.ptr + handled, chunk.size - handled)).ptr != NULL &&
           (rc = serve_message(node, conn, payload, counts)) == 1)
        handled += FRAME_HEAD + payload.size;
    node->keeps_slice = node->is_postponed;
    if (counts[0] + counts[1] + counts[2] == 0) return rc < 0 ? -1 : (Py_ssize_t)handled;
    /* Rule persist-first: no reply leaves before all that it shows is in the log. */
    if (rc >= 0) rc = change_count(node) ? log_batch(node) : node->serving.may_reply;
    if (rc != 1) {
        node->serving.deferred = Py_NewRef(conn->connection);
        node->serving.deferred_at = server->now;
        server->must_end = true;
        return rc < 0 ? -1 : (Py_ssize_t)handled;
    }
    bool ok = send_replies(node, conn) && record_latencies(node, server, counts);
    clear_results(node);
    if (is_log_due(&node->serving)) server->must_end = true;
    return ok ? (Py_ssize_t)handled : -1;
}

static int on_event(InlineConnection *conn) {
    Node *node = (Node *)conn->path;
    int rc = borrow_owner(&node->bulk, conn, node->epochs);
    return rc == 1 ? on_votes_written(&node->bulk) : rc;
}

/* Votes are written here, so that those for all ready sockets share an fsync. */
static bool flush(PyObject *path, InlineServer *server) {
    int rc = write_votes(&((Node *)path)->bulk);
    if (rc == 0) server->must_end = true;
    return rc >= 0;
}

/* `take_back` calls `end`. */
static bool release(PyObject *path) {
    Node *node = (Node *)path;
    NodeServing serving = node->serving;
    node->serving = (NodeServing){0};
    bool has_logged = serving.logged != NULL && serving.logged->count;
    PyObject *result = Py_NewRef(Py_None);
    if (serving.log.terms != NULL)
        Py_SETREF(result,
                  PyObject_CallMethod(serving.handler, "take_back_log", "OKKKO",
                                      has_logged ? (PyObject *)serving.logged : Py_None,
                                      serving.logged_bytes, serving.log.size, serving.log.position,
                                      serving.log.is_torn ? Py_True : Py_False));
    if (result != NULL)
        Py_SETREF(result,
                  PyObject_CallMethod(serving.handler, "take_back", "dOd", serving.longest_s,
                                      serving.deferred != NULL ? serving.deferred : Py_None,
                                      serving.deferred_at));
    else undo_batch(node);                    /* the maps must not keep unlogged changes */
    CHECK(result == NULL || !node->in_batch); /* the state machine has learnt of every change */
    clear_node_serving(&serving);
    Py_XDECREF(result);
    return return_owner(&node->bulk);
}

void clear_node_serving(NodeServing *serving) {
    Py_CLEAR(serving->handler);
    Py_CLEAR(serving->deferred);
    Py_CLEAR(serving->logged);
    Py_CLEAR(serving->log.terms);
}

const FastPath NODE_PATH = {&NodeType, wants, acquire, receive, flush, release, on_event};
