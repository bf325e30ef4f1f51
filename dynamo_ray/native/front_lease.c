/* A coordinator's part of a lease (lease.h): begins and answers light requests without Python.
 *
 * Such a request has no handle. The state machine learns of it in one of two ways. If it is
 * answered during a lease, it only adds to the totals that `take_back` gets. Otherwise
 * `report_request` creates its handle, and it continues like a request that Python admitted.
 *
 * A request outlasts its lease without a handle, unless a limit was reached. An answer with a
 * handle ends the lease, so under steady load each lease would otherwise cut short the next. */
#include "front.h"

enum { BUSY_REQUESTS = 64 };

/* Return whether to leave a client's frame for Python, and continue with the frames behind it.
 * Otherwise each ping or retry would take those along, and slow a busy coordinator down. */
static bool may_skip(const Front *front, const Link *link, Slice payload) {
    return link->index < 0 && !link->is_local && payload.size <= PREVIEW_BYTES &&
           front->unreported + front->backlog.count >= BUSY_REQUESTS;
}

static bool wants(Link *link, Slice payload, uint64_t call, uint64_t kind) {
    Front *front = (Front *)link->path;
    if (link->index >= 0)
        return (size_t)link->index < front->peer_count &&
               find_call(&front->peers[link->index].calls, call) != NULL;
    if (may_skip(front, link, payload)) return true;
    if (kind != CLIENT_EXACT) return kind == CLIENT_GET || kind == CLIENT_PUT;
    if (payload.size > PREVIEW_BYTES) return true;
    return read_client_frame(&front->parsed, &front->limits, payload.ptr, payload.size);
}

/* `lend` loads the routes, and returns the longest allowed time-out, or else None. */
static int acquire(Link *link) {
    Front *front = (Front *)link->path;
    PyObject *result = PyObject_CallMethod(link->handler, "lend", NULL);
    if (result == NULL) return -1;
    double max_timeout_s = result == Py_None ? 0 : PyFloat_AsDouble(result);
    Py_DECREF(result);
    if (max_timeout_s <= 0) return PyErr_Occurred() ? -1 : 0;
    front->lease = (FrontLease){.lease = link->lease, .handler = Py_NewRef(link->handler),
                                .max_timeout_s = max_timeout_s};
    return 1;
}

/* ---- requests from clients */

static bool read_allowance(Link *link) {
    long long terms[7];
    if (link->allowance.is_known) return true;
    assert(!link->lease->has_guests);
    PyObject *result = PyObject_CallMethod(link->handler, "allowance", NULL);
    bool ok = result != NULL && PyArg_Parse(result, "(LLLLLLL)", terms, terms + 1, terms + 2,
                                            terms + 3, terms + 4, terms + 5, terms + 6);
    Py_XDECREF(result);
    if (ok)
        link->allowance =
            (Allowance){true, terms[0], terms[1], terms[2], terms[3], terms[4], terms[5], terms[6]};
    return ok;
}

/* Add an unanswered request without a handle to the counts (`sign` is 1), or remove it (-1). */
static void count_unreported(Front *front, Pending *req, int sign) {
    front->unreported += sign;
    front->unreported_weight += sign * (int64_t)req->weight;
    int64_t small_keys = req->weight == 0 ? sign * (int64_t)req->count : 0;
    front->small_keys += small_keys;
    req->client->small_keys += small_keys;
    assert(front->unreported >= 0 && req->client->small_keys >= 0);
}

/* Return whether the limits leave no room for a small request with this many keys. */
static bool is_full(const Front *front, const Allowance *allowance, int64_t keys) {
    return front->unreported >= allowance->requests ||
           (keys > 1 && front->small_keys >= allowance->all_small_keys);
}

/* Return whether a new small request may start before those in the backlog. An idle client's single
 * key may, but only within half the limit, so that the backlog is not starved. */
static bool may_go_first(const Front *front, const Link *link, int64_t keys) {
    return front->backlog.count == 0 ||
           (link->small_keys + keys == 1 && front->unreported < link->allowance.all_small_keys / 2);
}

/* Start the request in `payload`, or add it to the backlog if it `is_new`. Returns 1 if done, 0 if
 * Python must do it, and -1 on error. */
static int start_request(Front *front, Link *link, Slice payload, bool is_new) {
    FrontLease *lease = &front->lease;
    const Allowance *allowance = &link->allowance;
    const ClientRequest *request = &front->parsed;
    if (!read_client_frame(&front->parsed, &front->limits, payload.ptr, payload.size)) return 0;
    double expires = (double)request->expires_ms / 1000, latest = front->now + lease->max_timeout_s;
    if (front->now >= expires) return 0;
    int64_t weight = (int64_t)weight_of(request), keys = (int64_t)request->count;
    bool is_small = weight <= keys * allowance->small_weight &&
                    link->small_keys + keys <= allowance->small_keys;
    bool has_room =
        is_small ? !is_full(front, allowance, keys) && (!is_new || may_go_first(front, link, keys))
                 : front->unreported < allowance->requests &&
                       front->unreported_weight + weight <= allowance->weight;
    if (!has_room && is_small && !link->is_local && front->backlog.keys < allowance->backlog_keys) {
        Waiting *waiting = new_waiting(link, payload, keys, front->now);
        if (waiting != NULL) backlog_append(&front->backlog, waiting);
        return waiting != NULL ? 1 : -1;
    }
    /* A guest can neither borrow a link nor report a request, so none may be left to it. */
    if (link->is_local) lease->must_report_all = true;
    if (!has_room) {
        lease->must_report_weighted = true;
        return 0;
    }
    Pending *req = prepare(front);
    if (req == NULL) return PyErr_Occurred() ? -1 : 0;
    req->call = request->call;
    req->deadline = expires < latest ? expires : latest;
    if (!copy_payload(req, payload)) {
        PyMem_Free(req);
        return -1;
    }
    req->client = (Link *)Py_NewRef(link);
    if (is_small) req->weight = 0;
    count_unreported(front, req, 1);
    start_pending(front, req);
    return 1;
}

/* Start requests from the backlog while there is room. Returns false on error. */
static bool start_waiting(Front *front) {
    while (front->backlog.count) {
        Link *client = front->backlog.first->client;
        int rc = borrow_link(client);
        if (rc < 0 || (rc == 1 && !read_allowance(client))) return false;
        const Allowance *allowance = &client->allowance;
        int64_t keys = front->backlog.first->keys;
        if (rc == 1 && allowance->backlog_keys && is_full(front, allowance, keys)) break;
        Waiting *one = backlog_pop(&front->backlog);
        if (rc == 1) rc = start_request(front, client, (Slice){one->payload, one->size}, false);
        if (rc == 1) free_waiting(one);
        else backlog_append(&front->for_python, one);
        if (rc < 0) return false;
    }
    return true;
}

bool report_request(Front *front, Pending *req) {
    if (req->handle != NULL) return true;
    assert(!req->client->lease->has_guests);
    req->handle = PyObject_CallMethod(
        req->client->handler, "report", "KiKddKO", (unsigned long long)req->call,
        (int)req->kind, (unsigned long long)req->weight, req->deadline,
        req->start_time, (unsigned long long)req->wall_ms, req->is_answered ? Py_True : Py_False);
    if (req->handle != NULL && !req->is_answered) count_unreported(front, req, -1);
    return req->handle != NULL;
}

/* ---- answers */

/* Empty the buffers of all clients. Their answers are sent if `ok`, until an error occurs. */
static bool send_answers(Front *front, bool ok) {
    for (Link *client; (client = front->lease.answered) != NULL;) {
        Buffer answers = client->answers;
        client->answers = (Buffer){0};
        front->lease.answered = client->next_answered;
        ok = ok && link_send(client, (Slice){answers.ptr, answers.size});
        PyMem_Free(answers.ptr);
    }
    return ok;
}

/* Buffer an answer, so that those for one client share a write. */
static bool queue_answer(Front *front, Link *client, Slice frame) {
    bool is_first = client->answers.size == 0;
    if (!append_bytes(&client->answers, frame)) {
        client->answers.failed = false;
        return PyErr_NoMemory() != NULL;
    }
    if (is_first) {
        client->next_answered = front->lease.answered;
        front->lease.answered = client;
    }
    return true;
}

int answer_in_lease(Front *front, Pending *req) {
    FrontLease *lease = &front->lease;
    Link *client = req->client;
    if (lease->lease == NULL) return 0;
    int is_borrowed = borrow_link(client);
    if (is_borrowed != 1) return is_borrowed;
    if (!read_allowance(client)) return -1;
    if ((int64_t)found_bytes(req) > client->allowance.reply_bytes) return 0; /* saves encoding it */
    if (!encode_answer(front, req)) return -1;
    if ((int64_t)front->body.size > client->allowance.reply_bytes) return 0;
    if (!queue_answer(front, client, (Slice){front->body.ptr, front->body.size})) return -1;
    Totals *totals = &lease->totals[kind_index(req)];
    double took_s = front->now - req->start_time;
    if (totals->requests++ == 0 || took_s < totals->quickest_s) totals->quickest_s = took_s;
    totals->keys += req->count;
    totals->total_s += took_s;
    count_unreported(front, req, -1);
    return 1;
}

/* ---- the functions of FastPath */

static bool needs_python(const Front *front) {
    return front->handover.first != NULL || PyList_GET_SIZE(front->answers) > 0 ||
           front->for_python.count;
}

static Py_ssize_t receive(Link *link, Slice chunk) {
    Front *front = (Front *)link->path;
    size_t handled = 0;
    Slice payload;
    int rc = 1;
    front->now = link->lease->now;
    front->wall_ms = link->lease->wall_ms;
    if (link->index < 0 && !read_allowance(link)) return -1;
    while (rc == 1 && (payload = frame_payload(chunk.ptr + handled, chunk.size - handled)).ptr) {
        rc = link->index < 0
                 ? start_request(front, link, payload, true)
                 : handle_reply(front, &front->peers[link->index], payload.ptr, payload.size);
        if (rc == 0 && may_skip(front, link, payload)) {
            Slice frame = {chunk.ptr + handled, FRAME_HEAD + payload.size};
            front->lease.has_skipped = true;
            rc = append_bytes(&link->skipped, frame);
        }
        if (rc == 1) handled += FRAME_HEAD + payload.size;
    }
    if (needs_python(front)) link->lease->must_end = true;
    return rc < 0 ? -1 : (Py_ssize_t)handled;
}

/* Messages for a node whose socket is not borrowed stay buffered, and `end` sends them. */
static bool flush(PyObject *path, Lease *lease) {
    Front *front = (Front *)path;
    bool ok = start_waiting(front);
    if (needs_python(front) || front->lease.has_skipped) lease->must_end = true;
    for (size_t i = 0; ok && i < front->peer_count; i++) {
        Peer *peer = &front->peers[i];
        if (!peer->is_open) continue;
        if (peer->link == NULL || !peer->link->loan.is_active) {
            lease->must_end = true;
            continue;
        }
        peer->is_open = false;
        peer->link->loan.last = peer->last;
        if (peer->out.size) ok = link_send(peer->link, (Slice){peer->out.ptr, peer->out.size});
        clear_buffer(&peer->out);
    }
    if (!send_answers(front, ok)) return false;
    double now;
    size_t answered = 0;
    for (int i = 0; i < REQUEST_KINDS; i++) answered += front->stats[i].starts.size;
    if (answered == 0) return true;
    if (!lease_clock(lease, &now)) return false;
    record_latencies(front, now);
    return true;
}

static bool report_unanswered(Front *front, List *list, bool all) {
    for (Pending *req = list->first; req != NULL; req = req->next)
        if (!req->is_answered && (all || req->weight) && !report_request(front, req)) return false;
    return true;
}

static PyObject *totals_tuple(const Totals *totals) {
    return Py_BuildValue("KKdd", (unsigned long long)totals->requests,
                         (unsigned long long)totals->keys, totals->quickest_s, totals->total_s);
}

/* `take_back` calls `end`. */
static bool release(PyObject *path) {
    Front *front = (Front *)path;
    FrontLease lease = front->lease;
    PyObject *result = NULL;
    front->lease = (FrontLease){0};
    assert(lease.answered == NULL); /* `flush` has run */
    bool all = lease.must_report_all;
    if (!(all ? front->unreported : lease.must_report_weighted && front->unreported_weight) ||
        (report_unanswered(front, &front->open, all) &&
         report_unanswered(front, &front->handover, all))) {
        assert(!all || front->unreported == 0);
        result = PyObject_CallMethod(lease.handler, "take_back", "NNN",
                                     totals_tuple(&lease.totals[0]), totals_tuple(&lease.totals[1]),
                                     totals_tuple(&lease.totals[2]));
    }
    Py_DECREF(lease.handler);
    Py_XDECREF(result);
    return result != NULL;
}

const FastPath FRONT_PATH = {&FrontType, wants, acquire, receive, flush, release};
