/* A coordinator's part of inline serving (loop/inline_server.h): begins and answers light requests
 * without Python.
 *
 * Such a request has no handle. The state machine learns of it in one of two ways. If it is
 * answered during inline serving, it only adds to the totals that `take_back` gets. Otherwise
 * `report_request` creates its handle, and it continues like a request that Python admitted.
 *
 * A request outlasts inline serving without a handle, unless a limit was reached. An answer with a
 * handle ends inline serving, so under steady load it would otherwise never last long. */
#include "coordinator/coordinator.h"

enum { BUSY_REQUESTS = 64 };

/* Return whether to leave a client's frame for Python, and continue with the frames behind it.
 * Otherwise each retry would take those along, and slow a busy coordinator down. */
static bool may_skip(const Coordinator *coord, const InlineConnection *conn, Slice payload) {
    return conn->index < 0 && !conn->is_local && payload.size <= PREVIEW_BYTES &&
           coord->unreported + coord->backlog.count >= BUSY_REQUESTS;
}

static bool wants(InlineConnection *conn, Slice payload, uint64_t call, uint64_t kind) {
    Coordinator *coord = (Coordinator *)conn->path;
    if (conn->index >= 0)
        return (size_t)conn->index < coord->peer_count &&
               find_call(&coord->peers[conn->index].calls, call) != NULL;
    if (may_skip(coord, conn, payload)) return true;
    if (kind != CLIENT_EXACT)
        return kind == CLIENT_GET || kind == CLIENT_CLOCKS || kind == CLIENT_PUT;
    if (payload.size > PREVIEW_BYTES) return true;
    return read_client_frame(&coord->parsed, &coord->limits, payload.ptr, payload.size);
}

/* `lend` loads the routes, and returns the longest allowed time-out, or else None. */
static int acquire(InlineConnection *conn) {
    Coordinator *coord = (Coordinator *)conn->path;
    PyObject *result = PyObject_CallMethod(conn->handler, "lend", NULL);
    if (result == NULL) return -1;
    double max_timeout_s = result == Py_None ? 0 : PyFloat_AsDouble(result);
    Py_DECREF(result);
    if (max_timeout_s <= 0) return PyErr_Occurred() ? -1 : 0;
    coord->serving = (CoordinatorServing){.server = conn->server,
                                          .handler = Py_NewRef(conn->handler),
                                          .max_timeout_s = max_timeout_s};
    return 1;
}

/* ---- requests from clients */

static bool read_allowance(InlineConnection *conn) {
    Allowance *to = &conn->allowance;
    if (to->is_known) return true;
    CHECK(!conn->server->has_callers);
    PyObject *result = PyObject_CallMethod(conn->handler, "allowance", NULL);
    to->is_known = result != NULL &&
                   PyArg_Parse(result, "(LLLLLLLLL)", &to->weight, &to->requests, &to->reply_bytes,
                               &to->small_keys, &to->small_weight, &to->all_small_keys,
                               &to->backlog_keys, &to->exact_weight, &to->lone_bytes);
    Py_XDECREF(result);
    return to->is_known;
}

/* Add an unanswered request without a handle to the counts (`sign` is 1), or remove it (-1). */
static void count_unreported(Coordinator *coord, Pending *req, int sign) {
    coord->unreported += sign;
    *(is_exact_write(req) ? &coord->unreported_exact_weight : &coord->unreported_weight) +=
        sign * (int64_t)req->weight;
    int64_t small_keys = req->weight == 0 ? sign * (int64_t)req->count : 0;
    coord->small_keys += small_keys;
    req->client->small_keys += small_keys;
    CHECK(coord->unreported >= 0 && req->client->small_keys >= 0);
}

/* Return whether the limits leave no room for a small request with this many keys. */
static bool is_full(const Coordinator *coord, const Allowance *allowance, int64_t keys) {
    return coord->unreported >= allowance->requests ||
           (keys > 1 && coord->small_keys >= allowance->all_small_keys);
}

/* Return whether a new small request may start before those in the backlog. An idle client's single
 * key may, but only within half the limit, so that the backlog is not starved. */
static bool may_go_first(const Coordinator *coord, const InlineConnection *conn, int64_t keys) {
    return coord->backlog.count == 0 ||
           (conn->small_keys + keys == 1 && coord->unreported < conn->allowance.all_small_keys / 2);
}

/* Start the request in `payload`, or add it to the backlog if it `is_new`. Returns 1 if done, 0 if
 * Python must do it, and -1 on error. */
static int start_request(Coordinator *coord, InlineConnection *conn, Slice payload, bool is_new) {
    CoordinatorServing *serving = &coord->serving;
    const Allowance *allowance = &conn->allowance;
    const ClientRequest *request = &coord->parsed;
    if (!read_client_frame(&coord->parsed, &coord->limits, payload.ptr, payload.size)) return 0;
    double expires = (double)request->expires_ms / 1000,
           latest = coord->now + serving->max_timeout_s;
    if (coord->now >= expires) return 0;
    int64_t weight = (int64_t)weight_of(request), keys = (int64_t)request->count;
    /* Exact writes wait for disks, so they must not use up the room of other requests. */
    bool is_operate = request->kind == OPERATE;
    int64_t room = is_operate ? allowance->exact_weight - coord->unreported_exact_weight
                              : allowance->weight - coord->unreported_weight;
    bool is_small = !is_operate && weight <= keys * allowance->small_weight &&
                    conn->small_keys + keys <= allowance->small_keys;
    bool is_lone =
        request->kind == CLIENT_PUT && keys == 1 && room > 0 && !coord->unreported_weight;
    bool has_room =
        is_small ? !is_full(coord, allowance, keys) && (!is_new || may_go_first(coord, conn, keys))
                 : coord->unreported < allowance->requests && (weight <= room || is_lone);
    if (!has_room && is_small && !conn->is_local && coord->backlog.keys < allowance->backlog_keys) {
        Waiting *waiting = new_waiting(conn, payload, keys, coord->now);
        if (waiting != NULL) backlog_append(&coord->backlog, waiting);
        return waiting != NULL ? 1 : -1;
    }
    /* Leave no request to a caller thread: it can neither borrow a socket nor report one. */
    if (conn->is_local) serving->must_report_all = true;
    if (!has_room) {
        serving->must_report_weighted = true;
        return 0;
    }
    Pending *req = prepare(coord);
    if (req == NULL) return PyErr_Occurred() ? -1 : 0;
    req->call = request->call;
    req->deadline = expires < latest ? expires : latest;
    if (!copy_payload(req, payload)) {
        PyMem_Free(req);
        return -1;
    }
    req->client = (InlineConnection *)Py_NewRef(conn);
    if (is_small) req->weight = 0;
    count_unreported(coord, req, 1);
    start_pending(coord, req);
    return 1;
}

/* Start requests from the backlog while there is room. Returns false on error. */
static bool start_waiting(Coordinator *coord) {
    while (coord->backlog.count) {
        InlineConnection *client = coord->backlog.first->client;
        int rc = borrow_conn(client);
        if (rc < 0 || (rc == 1 && !read_allowance(client))) return false;
        const Allowance *allowance = &client->allowance;
        int64_t keys = coord->backlog.first->keys;
        if (rc == 1 && allowance->backlog_keys && is_full(coord, allowance, keys)) break;
        Waiting *one = backlog_pop(&coord->backlog);
        if (rc == 1) rc = start_request(coord, client, (Slice){one->payload, one->size}, false);
        if (rc == 1) free_waiting(one);
        else backlog_append(&coord->for_python, one);
        if (rc < 0) return false;
    }
    return true;
}

bool report_request(Coordinator *coord, Pending *req) {
    if (req->handle != NULL) return true;
    CHECK(!req->client->server->has_callers);
    req->handle = PyObject_CallMethod(
        req->client->handler, "report", "KiKddKO", (unsigned long long)req->call, (int)req->kind,
        (unsigned long long)req->weight, req->deadline, req->start_time,
        (unsigned long long)req->wall_ms, req->is_answered ? Py_True : Py_False);
    if (req->handle != NULL && !req->is_answered) count_unreported(coord, req, -1);
    return req->handle != NULL;
}

/* ---- answers */

/* Empty the buffers of all clients. Their answers are sent if `ok`, until an error occurs. */
static bool send_answers(Coordinator *coord, bool ok) {
    for (InlineConnection *client; (client = coord->serving.answered) != NULL;) {
        Buffer answers = client->answers;
        client->answers = (Buffer){0};
        coord->serving.answered = client->next_answered;
        ok = ok && (client->is_local ? move_bytes(&client->input, &answers)
                                     : conn_send(client, (Slice){answers.ptr, answers.size}));
        /* The larger buffer serves the next answer, because new memory is slow to write. */
        clear_buffer(&answers);
        if (answers.cap > coord->body.cap) swap_buffers(&answers, &coord->body);
        PyMem_Free(answers.ptr);
    }
    return ok;
}

/* Buffer the encoded answer, so that those for one client share a write. */
static bool queue_answer(Coordinator *coord, InlineConnection *client) {
    bool is_first = client->answers.size == 0;
    if (!move_bytes(&client->answers, &coord->body)) return false;
    if (is_first) {
        client->next_answered = coord->serving.answered;
        coord->serving.answered = client;
    }
    return true;
}

int answer_inline(Coordinator *coord, Pending *req) {
    CoordinatorServing *serving = &coord->serving;
    InlineConnection *client = req->client;
    if (serving->server == NULL) return 0;
    int is_borrowed = borrow_conn(client);
    if (is_borrowed != 1) return is_borrowed;
    if (!read_allowance(client)) return -1;
    bool is_lone = req->count == 1 && client->small_keys == 1;
    int64_t most = is_lone ? client->allowance.lone_bytes : client->allowance.reply_bytes;
    if ((int64_t)found_bytes(req) > most) return 0; /* saves encoding it */
    if (!encode_answer(coord, req)) return -1;
    if ((int64_t)coord->body.size > most) return 0;
    if (!queue_answer(coord, client)) return -1;
    Totals *totals = &serving->totals[kind_index(req)];
    double took_s = coord->now - req->start_time;
    if (totals->requests++ == 0 || took_s < totals->quickest_s) totals->quickest_s = took_s;
    totals->keys += reads_clocks(req) ? 0 : req->count;
    totals->total_s += took_s;
    count_unreported(coord, req, -1);
    return 1;
}

/* Answer a ping that lies between a client's requests; loop/heartbeats.h takes the others. If it
 * ended inline serving, late answers would stay late. Returns 1, 0 for other messages, or -1. */
static int answer_ping(Coordinator *coord, InlineConnection *conn, Slice payload) {
    Reader reader = {payload.ptr, payload.ptr + payload.size, false};
    size_t fields = read_array(&reader);
    uint64_t call = read_uint(&reader), kind = read_uint(&reader);
    read_uint(&reader); /* the client's time, for which a coordinator has no use */
    if (reader.failed || reader.ptr != reader.end || fields != 3 || kind != PING) return 0;
    if (call % 2 == 0) return 0; /* that is no call of the client */
    clear_buffer(&coord->body);
    size_t start = begin_frame(&coord->body, 3, call, PING);
    put_uint(&coord->body, (uint64_t)(coord->now * 1000));
    if (!end_frame(&coord->body, start)) return 0;
    return queue_answer(coord, conn) ? 1 : -1;
}

/* ---- the functions of FastPath */

static bool needs_python(const Coordinator *coord) {
    return coord->fallback.first != NULL || PyList_GET_SIZE(coord->answers) > 0 ||
           coord->for_python.count || lacks_timer(coord);
}

static Py_ssize_t receive(InlineConnection *conn, Slice chunk) {
    Coordinator *coord = (Coordinator *)conn->path;
    size_t handled = 0;
    Slice payload;
    int rc = 1;
    coord->now = conn->server->now;
    coord->wall_ms = cluster_time_ms(conn->server, coord->time_offset_s);
    if (conn->index < 0 && !read_allowance(conn)) return -1;
    while (rc == 1 && (payload = frame_payload(chunk.ptr + handled, chunk.size - handled)).ptr) {
        rc = conn->index < 0
                 ? start_request(coord, conn, payload, true)
                 : handle_reply(coord, &coord->peers[conn->index], payload.ptr, payload.size);
        if (rc == 0 && conn->index < 0) rc = answer_ping(coord, conn, payload);
        if (rc == 0 && may_skip(coord, conn, payload)) {
            Slice frame = {chunk.ptr + handled, FRAME_HEAD + payload.size};
            coord->serving.has_skipped = true;
            rc = append_bytes(&conn->skipped, frame);
        }
        if (rc == 1) handled += FRAME_HEAD + payload.size;
    }
    if (needs_python(coord)) conn->server->must_end = true;
    return rc < 0 ? -1 : (Py_ssize_t)handled;
}

/* Messages for a node whose socket is not borrowed stay buffered, and `end` sends them. */
static bool flush(PyObject *path, InlineServer *server) {
    Coordinator *coord = (Coordinator *)path;
    bool ok = start_waiting(coord);
    if (needs_python(coord) || coord->serving.has_skipped) server->must_end = true;
    for (size_t i = 0; ok && i < coord->peer_count; i++) {
        Peer *peer = &coord->peers[i];
        if (!peer->is_open) continue;
        if (peer->conn == NULL || !peer->conn->sock.is_active) {
            server->must_end = true;
            continue;
        }
        peer->is_open = false;
        peer->conn->sock.last = peer->last;
        if (peer->out.size) ok = conn_send(peer->conn, (Slice){peer->out.ptr, peer->out.size});
        clear_buffer(&peer->out);
    }
    if (!send_answers(coord, ok)) return false;
    double now;
    size_t answered = 0;
    for (int i = 0; i < REQUEST_KINDS; i++) answered += coord->stats[i].starts.size;
    if (answered == 0) return true;
    if (!server_clock(server, &now)) return false;
    record_latencies(coord, now);
    return true;
}

static bool report_unanswered(Coordinator *coord, List *list, bool all) {
    for (Pending *req = list->first; req != NULL; req = req->next)
        if (!req->is_answered && (all || req->weight) && !report_request(coord, req)) return false;
    return true;
}

static PyObject *totals_tuple(const Totals *totals) {
    return Py_BuildValue("KKdd", (unsigned long long)totals->requests,
                         (unsigned long long)totals->keys, totals->quickest_s, totals->total_s);
}

/* `take_back` calls `end`. */
static bool release(PyObject *path) {
    Coordinator *coord = (Coordinator *)path;
    CoordinatorServing serving = coord->serving;
    PyObject *result = NULL;
    coord->serving = (CoordinatorServing){0};
    CHECK(serving.answered == NULL); /* `flush` has run */
    bool all = serving.must_report_all;
    bool has_weighted = coord->unreported_weight || coord->unreported_exact_weight;
    if (!(all ? coord->unreported : serving.must_report_weighted && has_weighted) ||
        (report_unanswered(coord, &coord->open, all) &&
         report_unanswered(coord, &coord->fallback, all))) {
        CHECK(!all || coord->unreported == 0);
        result =
            PyObject_CallMethod(serving.handler, "take_back", "NNNN",
                                totals_tuple(&serving.totals[0]), totals_tuple(&serving.totals[1]),
                                totals_tuple(&serving.totals[2]), totals_tuple(&serving.totals[3]));
    }
    Py_DECREF(serving.handler);
    return succeeded(result);
}

const FastPath COORDINATOR_PATH = {&CoordinatorType, wants, acquire, receive, flush, release, NULL};
