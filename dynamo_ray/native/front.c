/* A coordinator's fast path: handles simple requests, from the client's request to the answer.
 *
 * The `submit` methods send Mint or Fetch messages to the owners. The `take` methods process
 * the owners' replies, and send Merge messages after a mint. `end` returns the answers for clients.
 *
 * This replaces core/coordination/coordinator.py while the owners are healthy and reply as
 * expected. Otherwise the request is handed over to the slow path: `end` reports the messages sent
 * and received so far, and the state machines continue from there. */
#include "front.h"

#include <math.h>
#include <structmember.h>

#include "functions.h"

static PyObject *send_now, *open_calls, *abort_now; /* methods of wire/connections.py */
static PyObject *deadline;                         /* attribute of the caller's handle */

/* ---- requests */

static void list_append(List *list, Pending *req) {
    req->prev = list->last;
    req->next = NULL;
    *(list->last != NULL ? &list->last->next : &list->first) = req;
    list->last = req;
}

static void list_remove(List *list, Pending *req) {
    *(req->prev != NULL ? &req->prev->next : &list->first) = req->next;
    *(req->next != NULL ? &req->next->prev : &list->last) = req->prev;
}

/* Free a request, and stop waiting for its calls. */
static void free_pending(Front *front, Pending *req) {
    front->in_flight--;
    if (!req->is_answered) front->unanswered--;
    for (size_t g = 0; g < req->group_count; g++) {
        Group *group = &req->groups[g];
        for (uint32_t i = 0; i < group->sent; i++) {
            if (group->messages[i].replied_at == 0)
                remove_call(&front->peers[group->route->owners[i]].calls, group->messages[i].call);
            Py_XDECREF(group->messages[i].reply);
        }
        Py_XDECREF(group->reply);
    }
    Py_XDECREF(req->handle);
    Py_XDECREF(req->client);
    Py_DECREF(req->source);
    PyMem_Free(req);
}

/* Queue a request for handover to the slow path, which happens at the next `end`. */
static void hand_over(Front *front, Pending *req) {
    req->handed_over = true;
    list_remove(&front->open, req);
    list_append(&front->handover, req);
}

/* ---- connections to nodes */

/* Prepare a connection for sending. Returns false if it is busy or closed, or on error. */
static bool open_peer(Front *front, Peer *peer) {
    if (peer->is_open) return true;
    if (peer->connection == NULL) return false;
    const Lease *lease = front->lease.lease;
    if (is_for_guests(front) && (peer->link == NULL || !peer->link->loan.is_active)) return false;
    int is_borrowed = lease != NULL && peer->link != NULL ? borrow_link(peer->link) : 0;
    if (is_borrowed) {
        const Loan *loan = &peer->link->loan;
        peer->last = loan->last;
        peer->clock_ms = (int64_t)remote_now_ms(loan, front->now);
        peer->is_open = is_borrowed == 1 && peer->clock_ms >= 0;
        return peer->is_open;
    }
    PyObject *result = PyObject_CallMethodNoArgs(peer->connection, open_calls);
    if (result == NULL) return false;
    if (result != Py_None) {
        unsigned long long last;
        long long clock_ms;
        if (PyArg_ParseTuple(result, "KL", &last, &clock_ms) && clock_ms >= 0) {
            peer->last = last;
            peer->clock_ms = clock_ms;
            peer->is_open = true;
        }
    }
    Py_DECREF(result);
    return peer->is_open;
}

/* Flush the buffered messages to all nodes. If a send fails, abort that connection, because its
 * call ids must not be reused. The state machines then learn that the calls were not sent. */
static bool flush_peers(Front *front) {
    bool ok = true;
    for (size_t i = 0; i < front->peer_count; i++) {
        Peer *peer = &front->peers[i];
        if (!peer->is_open) continue;
        peer->is_open = false;
        if (peer->out.size == 0) continue;
        PyObject *connection = Py_NewRef(peer->connection);
        PyObject *frames =
            PyBytes_FromStringAndSize((const char *)peer->out.ptr, (Py_ssize_t)peer->out.size);
        PyObject *last = PyLong_FromUnsignedLongLong(peer->last), *rc = NULL;
        clear_buffer(&peer->out);
        if (frames != NULL && last != NULL)
            rc = PyObject_CallMethodObjArgs(connection, send_now, frames, last, NULL);
        Py_XDECREF(frames);
        Py_XDECREF(last);
        if (rc == NULL) {
            PyErr_WriteUnraisable(connection);
            rc = PyObject_CallMethodNoArgs(connection, abort_now);
        }
        Py_DECREF(connection);
        Py_XDECREF(rc);
        ok = ok && rc != NULL;
    }
    return ok;
}

/* Write the fields of a message that precede its keys. The message expires after `timeout_s`. */
static size_t begin_message(Peer *peer, Group *group, size_t fields, uint64_t kind,
                            double timeout_s) {
    size_t start = begin_frame(&peer->out, fields, peer->last + 2, kind);
    put_uint(&peer->out, (uint64_t)(peer->clock_ms + (int64_t)(timeout_s * 1000)));
    put_bytes(&peer->out, group->route->epoch, EPOCH_SIZE);
    return start;
}

/* Finish a message and record its call. If out of memory, discard it and return false. */
static bool end_message(Peer *peer, Group *group, uint32_t owner, size_t start) {
    if (!end_frame(&peer->out, start) || !add_call(&peer->calls, peer->last + 2, group, owner)) {
        peer->out.size = start;
        peer->out.failed = false;
        return false;
    }
    peer->last += 2;
    group->messages[owner].call = peer->last;
    group->messages[owner].replied_at = 0;
    group->sent++;
    return true;
}

/* ---- messages to nodes; core/messages/messages.py defines their columns */

static void put_keys(Buffer *out, const Group *group) {
    const Row *rows = group->req->rows;
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) {
        const Slice *key = &rows[group->rows[i]].key;
        put_bytes(out, key->ptr, key->size);
    }
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) put_uint(out, rows[group->rows[i]].partition);
}

/* Write each row's `value`, which is a value for a Mint and a state for a Merge. */
static void put_values(Buffer *out, const Group *group) {
    const Row *rows = group->req->rows;
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) {
        const Slice *value = &rows[group->rows[i]].value;
        put_bytes(out, value->ptr, value->size);
    }
}

static bool send_mint(Front *front, Group *group) {
    Peer *peer = &front->peers[group->route->owners[0]];
    double left_s = group->req->deadline - front->now;
    /* Leave enough time to try another owner if this one is slow. */
    bool has_next_owner = group->route->copies > 1 && group->count <= MAX_MINT_KEYS;
    if (has_next_owner && peer->start_s < left_s) left_s = peer->start_s;
    size_t start = begin_message(peer, group, 11, MINT, left_s);
    Buffer *out = &peer->out;
    put_keys(out, group);
    put_values(out, group);
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) put_bytes(out, NULL, 0); /* no context */
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++)
        put_bytes(out, group->req->rows[group->rows[i]].put_id.ptr, PUT_ID_SIZE);
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) put_uint(out, 0); /* no TTL */
    put_bytes(out, EMPTY_CLOCK, 0);                             /* no hint */
    return end_message(peer, group, 0, start);
}

static bool send_merges(Front *front, Group *group) {
    Buffer *body = &front->body;
    clear_buffer(body);
    put_keys(body, group);
    put_values(body, group);
    put_bytes(body, EMPTY_CLOCK, 0); /* no hint */
    put_bool(body, false);           /* the reply need not wait for an fsync */
    double left_s = group->req->deadline - front->now;
    for (uint32_t i = 1; i < group->route->copies; i++) {
        Peer *peer = &front->peers[group->route->owners[i]];
        size_t start =
            begin_message(peer, group, 9, MERGE, (left_s > 0 ? left_s : 0) + front->linger_s);
        uint8_t *pos = body->failed ? NULL : reserve(&peer->out, body->size);
        if (pos == NULL) {
            peer->out.size = start;
            peer->out.failed = false;
            return false;
        }
        memcpy(pos, body->ptr, body->size);
        peer->out.size += body->size;
        if (!end_message(peer, group, i, start)) return false;
    }
    return true;
}

static int fetch_kind(const Pending *req) {
    return req->kind == CLIENT_EXACT ? FETCH_EXACT : FETCH;
}

static bool send_fetches(Front *front, Group *group) {
    double left_s = group->req->deadline - front->now;
    for (uint32_t i = 0; i < group->route->copies; i++) {
        Peer *peer = &front->peers[group->route->owners[i]];
        size_t start = begin_message(peer, group, 6, fetch_kind(group->req), left_s);
        put_keys(&peer->out, group);
        if (!end_message(peer, group, i, start)) return false;
    }
    return true;
}

/* ---- replies: handlers return 1 if done, 0 if the slow path is needed, and -1 on error */

/* Copy a reply's payload, and redirect the rows' state pointers into the copy. */
static bool save_reply(Group *group, const uint8_t *payload, size_t size) {
    group->reply = PyBytes_FromStringAndSize((const char *)payload, (Py_ssize_t)size);
    if (group->reply == NULL) return false;
    const uint8_t *copy = (const uint8_t *)PyBytes_AS_STRING(group->reply);
    for (size_t i = 0; i < group->count; i++) {
        Slice *state = &group->req->rows[group->rows[i]].value;
        if (state->ptr != NULL) state->ptr = copy + (state->ptr - payload);
    }
    return true;
}

static int on_minted(Front *front, Group *group, Reader *reader, const uint8_t *payload) {
    if (read_array(reader) != group->count) return 0;
    for (size_t i = 0; i < group->count; i++) {
        Slice state = read_bytes(reader);
        if (reader->failed || state.ptr == NULL || clock_end(state.ptr, state.size) == 0) return 0;
        group->req->rows[group->rows[i]].value = state;
    }
    /* Expect no contexts (each equals its state's clock) and no refused keys. */
    if (read_array(reader) != 0 || read_array(reader) != 0) return 0;
    if (reader->failed || reader->ptr != reader->end) return 0;
    for (uint32_t i = 1; i < group->route->copies; i++)
        if (!open_peer(front, &front->peers[group->route->owners[i]]))
            return PyErr_Occurred() ? -1 : 0;
    return save_reply(group, payload, (size_t)(reader->end - payload)) ? 1 : -1;
}

static int on_fetched(Group *group, Reader *reader, const uint8_t *payload) {
    size_t body_at = (size_t)(reader->ptr - payload), size = remaining(reader);
    if (group->reply != NULL) { /* all replies must be equal */
        const char *first = PyBytes_AS_STRING(group->reply) + group->body_at;
        return size == (size_t)PyBytes_GET_SIZE(group->reply) - group->body_at &&
               memcmp(first, reader->ptr, size) == 0;
    }
    if (read_array(reader) != group->count) return 0;
    for (size_t i = 0; i < group->count; i++) {
        Slice state = read_bytes(reader);
        if (reader->failed) return 0;
        if (state.ptr != NULL && clock_end(state.ptr, state.size) == 0) return 0;
        group->req->rows[group->rows[i]].value = state;
    }
    /* The flag is false if the node may lack some of the partition's data. */
    if (!read_bool(reader) || reader->failed || reader->ptr != reader->end) return 0;
    group->body_at = body_at;
    return save_reply(group, payload, body_at + size) ? 1 : -1;
}

/* Only the first majority of replies to a FetchExact counts. */
static bool is_surplus(const Group *group) {
    return group->req->kind == CLIENT_EXACT && group->replies >= group->req->quorum;
}

static int on_fetched_exact(Group *group, uint32_t owner, Reader *reader, const uint8_t *payload) {
    size_t size = (size_t)(reader->end - payload);
    if (is_surplus(group)) return 1;
    if (!check_readings(group, reader)) return 0;
    if (group->reply == NULL) return save_reply(group, payload, size) ? 1 : -1;
    /* A handover needs this owner's ages too. */
    PyObject *copy = PyBytes_FromStringAndSize((const char *)payload, (Py_ssize_t)size);
    group->messages[owner].reply = copy;
    return copy != NULL ? 1 : -1;
}

static void record_mint_rtt(Front *front, Peer *peer, const Pending *req) {
    if (peer->mints < MAX_SAMPLES) peer->rtt_s[peer->mints] = (float)(front->now - req->start_time);
    peer->mints++;
}

/* Process a node's reply to `call`. The reader is positioned just after the call id. */
static int on_reply(Front *front, Peer *peer, Call call, size_t fields, Reader *reader,
                    const uint8_t *payload) {
    Group *group = call.group;
    Pending *req = group->req;
    uint64_t kind = read_uint(reader);
    int rc = 0;
    if (req->kind == CLIENT_GET)
        rc = fields == 4 && kind == FETCHED ? on_fetched(group, reader, payload) : 0;
    else if (req->kind == CLIENT_EXACT)
        rc = fields == 4 && kind == FETCHED_EXACT
                 ? on_fetched_exact(group, call.owner, reader, payload) : 0;
    else if (call.owner == 0)
        rc = fields == 5 && kind == MINTED ? on_minted(front, group, reader, payload) : 0;
    else rc = fields == 2 && kind == MERGED && !reader->failed && reader->ptr == reader->end;
    if (rc != 1) return rc;
    remove_call(&peer->calls, call.id);
    /* A handover replays replies by time, and a surplus one must come last even in a tie. */
    group->messages[call.owner].replied_at = is_surplus(group) ? INFINITY : front->now;
    group->replies++;
    bool ok = true;
    if (is_put(req) && call.owner == 0) {
        record_mint_rtt(front, peer, req);
        ok = send_merges(front, group);
    }
    if (ok && group->replies == req->quorum) ok = answer(front, req);
    if (!ok) { /* the slow path continues the request, including this reply */
        PyErr_Clear();
        hand_over(front, req);
    } else if (group->replies == group->route->copies && --req->incomplete == 0) {
        list_remove(&front->open, req);
        free_pending(front, req);
    }
    return 1;
}

int handle_reply(Front *front, Peer *peer, const uint8_t *payload, size_t size) {
    Reader reader = {payload, payload + size, false};
    size_t fields = read_array(&reader);
    uint64_t id = read_uint(&reader);
    const Call *call = reader.failed ? NULL : find_call(&peer->calls, id);
    int rc = 0;
    if (call != NULL && !call->group->req->handed_over) {
        Pending *req = call->group->req;
        rc = on_reply(front, peer, *call, fields, &reader, payload);
        if (rc != 1) hand_over(front, req);
    }
    return rc;
}

/* Parse the arguments of `take` and `take_frames`: a connection index and the received bytes. */
static Peer *parse_peer_args(Front *front, PyObject *const *args, Py_ssize_t count,
                             Py_buffer *bytes) {
    size_t pos = count == 2 ? PyLong_AsSize_t(args[0]) : front->peer_count;
    if (PyErr_Occurred()) return NULL;
    if (pos >= front->peer_count) {
        PyErr_SetString(PyExc_IndexError,
            "expected a valid connection index and the received bytes");
        return NULL;
    }
    return PyObject_GetBuffer(args[1], bytes, PyBUF_SIMPLE) ? NULL : &front->peers[pos];
}

static PyObject *front_take(Front *front, PyObject *const *args, Py_ssize_t count) {
    Py_buffer bytes;
    Peer *peer = parse_peer_args(front, args, count, &bytes);
    if (peer == NULL) return NULL;
    int rc = handle_reply(front, peer, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return rc < 0 ? NULL : PyBool_FromLong(rc);
}

static PyObject *front_take_frames(Front *front, PyObject *const *args, Py_ssize_t count) {
    Py_buffer bytes;
    Peer *peer = parse_peer_args(front, args, count, &bytes);
    if (peer == NULL) return NULL;
    const uint8_t *pos = bytes.buf, *end = pos + bytes.len;
    Slice payload;
    int rc = 1;
    while (rc == 1 && (payload = frame_payload(pos, (size_t)(end - pos))).ptr != NULL) {
        rc = handle_reply(front, peer, payload.ptr, payload.size);
        if (rc == 1) pos = payload.ptr + payload.size;
    }
    size_t consumed = (size_t)(pos - (const uint8_t *)bytes.buf);
    PyBuffer_Release(&bytes);
    return rc < 0 ? NULL : PyLong_FromSize_t(consumed);
}

/* ---- starting requests: keys are grouped by route, in order of first appearance */

/* Map a key's MD5 digest to its partition: floor(digest / 2^128 * number of partitions). */
static uint32_t partition_of(const Front *front, const uint8_t digest[16]) {
    uint64_t carry = 0;
    for (int i = 12; i >= 0; i -= 4)
        carry = (read_u32(digest + i) * (uint64_t)front->partitions + carry) >> 32;
    return (uint32_t)carry;
}

static void find_partitions(const Front *front, Row *rows, size_t count) {
    uint8_t digests[MD5_LANES][16];
    const uint8_t *pos[MD5_LANES];
    size_t size[MD5_LANES];
    for (size_t first = 0, n; first < count; first += n) {
        bool all_short = count - first >= MD5_LANES;
        for (size_t i = 0; all_short && i < MD5_LANES; i++) {
            pos[i] = rows[first + i].key.ptr;
            size[i] = rows[first + i].key.size;
            all_short = size[i] <= MD5_SHORT;
        }
        n = all_short ? MD5_LANES : 1;
        if (all_short) md5_16_x8(digests, pos, size);
        else md5_16(digests[0], rows[first].key.ptr, rows[first].key.size);
        for (size_t i = 0; i < n; i++) rows[first + i].partition = partition_of(front, digests[i]);
    }
}

/* Count the keys per route. Returns the number of routes used, or 0 if one is unhealthy. */
static size_t route_rows(Front *front) {
    size_t groups = 0;
    for (size_t r = 0; r < front->route_count; r++) front->route_keys[r] = 0;
    find_partitions(front, front->parsed.rows, front->parsed.count);
    for (size_t i = 0; i < front->parsed.count; i++) {
        uint32_t route = front->route_of[front->parsed.rows[i].partition];
        if (front->routes[route].copies == 0) return 0;
        if (front->route_keys[route]++ == 0) front->used_routes[groups++] = route;
    }
    return groups;
}

/* Allocate the current request and group its rows by route. Returns NULL if out of memory. */
static Pending *new_pending(const Front *front, size_t groups) {
    size_t count = front->parsed.count;
    size_t head = sizeof(Pending) + groups * sizeof(Group);
    Pending *req = PyMem_Malloc(head + count * (sizeof(Row) + sizeof(uint32_t)));
    if (req == NULL) return NULL;
    memset(req, 0, head);
    req->rows = (Row *)((uint8_t *)req + head);
    req->order = (uint32_t *)(req->rows + count);
    req->count = count;
    req->group_count = req->open = req->incomplete = groups;
    memcpy(req->rows, front->parsed.rows, count * sizeof(Row));
    uint32_t *next = req->order;
    for (size_t g = 0; g < groups; g++) {
        uint32_t route = front->used_routes[g];
        Group *group = &req->groups[g];
        group->req = req;
        group->route = &front->routes[route];
        group->rows = next;
        group->count = front->route_keys[route];
        next += group->count;
        front->route_keys[route] = (uint32_t)(group->rows - req->order); /* now a write cursor */
    }
    for (size_t i = 0; i < count; i++)
        req->order[front->route_keys[front->route_of[req->rows[i].partition]]++] = (uint32_t)i;
    return req;
}

static bool send_all(Front *front, Pending *req) {
    for (size_t g = 0; g < req->group_count; g++) {
        Group *group = &req->groups[g];
        if (!(is_put(req) ? send_mint(front, group) : send_fetches(front, group))) return false;
    }
    return true;
}

uint64_t weight_of(const ClientRequest *request) {
    uint64_t weight = 0;
    for (size_t i = 0; i < request->count; i++) weight += KEY_COST + request->rows[i].value.size;
    return weight;
}

Pending *prepare(Front *front) {
    const ClientRequest *request = &front->parsed;
    bool writes = request->kind == CLIENT_PUT;
    uint32_t fallback = writes ? front->default_w : front->default_r;
    uint32_t quorum = request->quorum ? request->quorum : fallback;
    if (request->kind == CLIENT_EXACT) quorum = front->exact_quorum;
    size_t groups = front->partitions && quorum ? route_rows(front) : 0;
    for (size_t g = 0; g < groups; g++) {
        const Route *route = &front->routes[front->used_routes[g]];
        bool is_fast = quorum <= route->copies;
        if (writes) is_fast = is_fast && route->accepts >= (request->is_strict ? ALL : SLOPPY);
        for (uint32_t i = 0; is_fast && i < (writes ? 1 : route->copies); i++)
            is_fast = open_peer(front, &front->peers[route->owners[i]]);
        if (!is_fast) return NULL;
    }
    Pending *req = groups ? new_pending(front, groups) : NULL;
    if (req == NULL) return NULL;
    req->kind = request->kind;
    req->quorum = quorum;
    req->start_time = front->now;
    req->weight = weight_of(request);
    return req;
}

static void move_slice(Slice *slice, const uint8_t *from, const uint8_t *to) {
    if (slice->ptr != NULL) slice->ptr = to + (slice->ptr - from);
}

bool copy_payload(Pending *req, Slice payload) {
    req->source = PyBytes_FromStringAndSize((const char *)payload.ptr, (Py_ssize_t)payload.size);
    if (req->source == NULL) return false;
    req->payload = (Slice){(const uint8_t *)PyBytes_AS_STRING(req->source), payload.size};
    for (size_t i = 0; i < req->count; i++) {
        move_slice(&req->rows[i].key, payload.ptr, req->payload.ptr);
        if (!is_put(req)) continue;
        move_slice(&req->rows[i].value, payload.ptr, req->payload.ptr);
        move_slice(&req->rows[i].put_id, payload.ptr, req->payload.ptr);
    }
    return true;
}

void start_pending(Front *front, Pending *req) {
    front->in_flight++;
    front->unanswered++;
    list_append(&front->open, req);
    if (!send_all(front, req)) hand_over(front, req); /* out of memory: use the slow path */
}

/* Send a request's first messages. `handle` is the caller's handle, which is returned with the
 * answer. Returns false with an exception set if `handle.deadline` is not a number. */
static bool start(Front *front, Pending *req, PyObject *handle, PyObject *source) {
    PyObject *until = PyObject_GetAttr(handle, deadline);
    req->deadline = until == NULL ? -1 : PyFloat_AsDouble(until);
    Py_XDECREF(until);
    if (PyErr_Occurred()) {
        PyMem_Free(req);
        return false;
    }
    req->handle = Py_NewRef(handle);
    req->source = Py_NewRef(source);
    start_pending(front, req);
    return true;
}

/* submit(handle, columns, kind, is_strict, quorum): returns the request's weight, or 0. */
static PyObject *front_submit(Front *front, PyObject *args) {
    PyObject *handle, *columns;
    int kind, is_strict;
    ClientRequest *request = &front->parsed;
    if (!PyArg_ParseTuple(args, "OO!ipI", &handle, &PyTuple_Type, &columns, &kind, &is_strict,
                          &request->quorum))
        return NULL;
    if (kind != CLIENT_PUT && kind != CLIENT_GET && kind != CLIENT_EXACT) return PyLong_FromLong(0);
    request->kind = (uint64_t)kind;
    request->is_strict = is_strict;
    Pending *req = read_client_columns(request, &front->limits, columns) ? prepare(front) : NULL;
    if (req == NULL) return PyErr_Occurred() ? NULL : PyLong_FromLong(0);
    PyObject *result = PyLong_FromUnsignedLongLong(req->weight);
    if (result == NULL) PyMem_Free(req);
    if (result == NULL || !start(front, req, handle, columns)) {
        Py_XDECREF(result);
        return NULL;
    }
    return result;
}

/* Start the request in `payload`. Returns 1 if started, 0 for the slow path, and -1 on error. */
static int submit_frame(Front *front, PyObject *admit, PyObject *source, Slice payload) {
    ClientRequest *request = &front->parsed;
    if (!read_client_frame(request, &front->limits, payload.ptr, payload.size)) return 0;
    Pending *req = prepare(front);
    if (req == NULL) return PyErr_Occurred() ? -1 : 0;
    req->call = request->call;
    req->payload = payload;
    PyObject *handle = PyObject_CallFunction(
        admit, "KiKK", (unsigned long long)request->call, (int)request->kind,
        (unsigned long long)req->weight, (unsigned long long)request->expires_ms);
    if (handle == NULL || handle == Py_None) { /* not admitted yet, or expired */
        PyMem_Free(req);
        Py_XDECREF(handle);
        return handle == NULL ? -1 : 0;
    }
    bool ok = start(front, req, handle, source);
    Py_DECREF(handle);
    return ok ? 1 : -1;
}

/* submit_frames(admit, chunk): stops at a non-simple request, or if `admit` returns None. */
static PyObject *front_submit_frames(Front *front, PyObject *const *args, Py_ssize_t count) {
    if (count != 2 || !PyBytes_CheckExact(args[1])) {
        PyErr_SetString(PyExc_TypeError, "submit_frames() takes a callable and a bytes object");
        return NULL;
    }
    const uint8_t *begin = (const uint8_t *)PyBytes_AS_STRING(args[1]), *pos = begin;
    const uint8_t *end = pos + PyBytes_GET_SIZE(args[1]);
    Slice payload;
    int rc = 1;
    while (rc == 1 && (payload = frame_payload(pos, (size_t)(end - pos))).ptr != NULL) {
        rc = submit_frame(front, args[0], args[1], payload);
        if (rc == 1) pos = payload.ptr + payload.size;
    }
    return rc < 0 ? NULL : PyLong_FromSize_t((size_t)(pos - begin));
}

/* submit_payload(admit, payload): the caller must have verified the frame's checksum. */
static PyObject *front_submit_payload(Front *front, PyObject *const *args, Py_ssize_t count) {
    if (count != 2) {
        PyErr_SetString(PyExc_TypeError, "submit_payload() takes 2 arguments: admit and payload");
        return NULL;
    }
    PyObject *copy = PyBytes_FromObject(args[1]);
    if (copy == NULL) return NULL;
    Slice payload = {(const uint8_t *)PyBytes_AS_STRING(copy), (size_t)PyBytes_GET_SIZE(copy)};
    int rc = submit_frame(front, args[0], copy, payload);
    Py_DECREF(copy);
    return rc < 0 ? NULL : PyBool_FromLong(rc);
}

/* ---- the interface for Python */

static PyObject *front_begin(Front *front, PyObject *const *args, Py_ssize_t count) {
    double now = count == 2 ? PyFloat_AsDouble(args[0]) : -1;
    unsigned long long wall_ms = count == 2 ? PyLong_AsUnsignedLongLong(args[1]) : 0;
    if (PyErr_Occurred()) return NULL;
    if (count != 2 || !(now > 0)) {
        PyErr_SetString(PyExc_ValueError, "begin() takes 2 arguments: now (> 0) and wall_ms");
        return NULL;
    }
    front->now = now;
    front->wall_ms = wall_ms;
    Py_RETURN_NONE;
}

/* List the messages sent for a request that is being handed over to the slow path. Each is
 * (connection index, kind, first key, call id, reply time or 0, reply payload or None). The payload
 * is always None for a Merge, because all its replies are identical. */
static PyObject *messages_of(const Pending *req) {
    PyObject *messages = PyList_New(0);
    for (size_t g = 0; messages != NULL && g < req->group_count; g++) {
        const Group *group = &req->groups[g];
        const Slice *key = &req->rows[group->rows[0]].key;
        for (uint32_t i = 0; messages != NULL && i < group->sent; i++) {
            int kind = !is_put(req) ? fetch_kind(req) : i == 0 ? MINT : MERGE;
            bool has_reply = group->messages[i].replied_at > 0 && kind != MERGE;
            PyObject *reply = group->messages[i].reply ? group->messages[i].reply : group->reply;
            PyObject *message = Py_BuildValue(
                "Iiy#KdO", group->route->owners[i], kind, key->ptr, (Py_ssize_t)key->size,
                (unsigned long long)group->messages[i].call, group->messages[i].replied_at,
                has_reply ? reply : Py_None);
            if (message == NULL || PyList_Append(messages, message)) Py_CLEAR(messages);
            Py_XDECREF(message);
        }
    }
    return messages;
}

/* end(): flush the messages to nodes, and return (answers, requests for the slow path), or None if
 * both are empty. Each request is (handle, is answered, messages sent, payload or None). */
static PyObject *front_end(Front *front, PyObject *Py_UNUSED(unused)) {
    if (!flush_peers(front)) return NULL;
    if (front->handover.first == NULL && PyList_GET_SIZE(front->answers) == 0) Py_RETURN_NONE;
    double now;
    if (front->clock == NULL || !read_clock(front->clock, &now)) now = front->now;
    PyErr_Clear();
    record_latencies(front, now);
    PyObject *fresh = PyList_New(0), *handover = PyList_New(0);
    bool ok = fresh != NULL && handover != NULL;
    for (Pending *req = front->handover.first; ok && req != NULL; req = req->next) {
        if (!(ok = report_request(req))) break;
        PyObject *item = Py_BuildValue("OONy#", req->handle, req->is_answered ? Py_True : Py_False,
                                       messages_of(req), req->payload.ptr,
                                       (Py_ssize_t)req->payload.size);
        ok = item != NULL && PyList_Append(handover, item) == 0;
        Py_XDECREF(item);
    }
    PyObject *result = ok ? PyTuple_Pack(2, front->answers, handover) : NULL;
    Py_XDECREF(handover);
    if (result == NULL) { /* nothing is lost: the next `end` returns these results */
        Py_XDECREF(fresh);
        return NULL;
    }
    while (front->handover.first != NULL) {
        Pending *req = front->handover.first;
        list_remove(&front->handover, req);
        free_pending(front, req);
    }
    Py_SETREF(front->answers, fresh);
    return result;
}

/* ---- hooks that wire/connections.py calls around each chunk of bytes received from a node */

/* set_callbacks(monotonic, wall_ms, callback): `end_chunk` passes its result to `callback`. */
static PyObject *front_set_callbacks(Front *front, PyObject *args) {
    PyObject *clock, *wall, *callback;
    if (!PyArg_ParseTuple(args, "OOO", &clock, &wall, &callback)) return NULL;
    Py_XSETREF(front->clock, Py_NewRef(clock));
    Py_XSETREF(front->wall, Py_NewRef(wall));
    Py_XSETREF(front->callback, Py_NewRef(callback));
    Py_RETURN_NONE;
}

static PyObject *front_begin_chunk(Front *front, PyObject *Py_UNUSED(size)) {
    if (front->in_flight == 0) Py_RETURN_FALSE;
    PyObject *now = PyObject_CallNoArgs(front->clock);
    PyObject *wall = now == NULL ? NULL : PyObject_CallNoArgs(front->wall);
    PyObject *const args[2] = {now, wall};
    PyObject *result = wall == NULL ? NULL : front_begin(front, args, 2);
    Py_XDECREF(now);
    Py_XDECREF(wall);
    Py_XDECREF(result);
    return result == NULL ? NULL : Py_NewRef(Py_True);
}

static PyObject *front_end_chunk(Front *front, PyObject *Py_UNUSED(connection)) {
    PyObject *ended = front_end(front, NULL);
    if (ended == NULL || ended == Py_None) return ended;
    PyObject *result = PyObject_CallOneArg(front->callback, ended);
    Py_DECREF(ended);
    return result;
}

static PyObject *front_hand_over(Front *front, PyObject *Py_UNUSED(unused)) {
    while (front->open.first != NULL) hand_over(front, front->open.first);
    Py_RETURN_NONE;
}

/* Return whether a mint is overdue at time `now`, so that another owner should be tried. */
static bool is_mint_late(const Front *front, const Pending *req, double now) {
    for (size_t g = 0; is_put(req) && g < req->group_count; g++) {
        const Group *group = &req->groups[g];
        if (group->replies || group->route->copies < 2 || group->count > MAX_MINT_KEYS) continue;
        if (req->start_time + front->peers[group->route->owners[0]].late_s <= now) return true;
    }
    return false;
}

/* hand_over_late(now, tick_s): requests that are merely slow stay on the fast path, because
 * handing them over would slow a busy coordinator down further. */
static PyObject *front_hand_over_late(Front *front, PyObject *args) {
    double now, tick_s;
    if (!PyArg_ParseTuple(args, "dd", &now, &tick_s)) return NULL;
    for (Pending *req = front->open.first, *next; req != NULL; req = next) {
        next = req->next;
        bool is_late = req->deadline <= now + tick_s || is_mint_late(front, req, now + tick_s);
        if (req->is_answered) is_late = req->answered_at + tick_s <= now;
        if (is_late) hand_over(front, req);
    }
    Py_RETURN_NONE;
}

static PyObject *front_mint_latencies(Front *front, PyObject *Py_UNUSED(unused)) {
    PyObject *latencies = PyList_New(0);
    for (size_t i = 0; latencies != NULL && i < front->peer_count; i++) {
        Peer *peer = &front->peers[i];
        if (peer->mints == 0) continue;
        uint32_t count = peer->mints < MAX_SAMPLES ? peer->mints : MAX_SAMPLES;
        PyObject *samples = PyList_New(count), *entry = NULL;
        for (uint32_t p = 0; samples != NULL && p < count; p++) {
            PyObject *seconds = PyFloat_FromDouble(peer->rtt_s[p]);
            if (seconds == NULL) Py_CLEAR(samples);
            else PyList_SET_ITEM(samples, p, seconds);
        }
        if (samples != NULL) entry = Py_BuildValue("nIN", (Py_ssize_t)i, peer->mints, samples);
        if (entry == NULL || PyList_Append(latencies, entry)) Py_CLEAR(latencies);
        Py_XDECREF(entry);
        peer->mints = 0;
    }
    return latencies;
}

static PyObject *stats_tuple(const OpStats *stats) {
    return Py_BuildValue("KN", (unsigned long long)stats->keys, hist_to_tuple(&stats->latency));
}

static PyObject *front_stats(Front *front, PyObject *Py_UNUSED(unused)) {
    return Py_BuildValue("NNN", stats_tuple(&front->stats[0]), stats_tuple(&front->stats[1]),
                         stats_tuple(&front->stats[2]));
}

/* connect(index, connection or None, start_s, late_s, link=None): see Peer. */
static PyObject *front_connect(Front *front, PyObject *args) {
    unsigned int pos;
    PyObject *connection, *link = Py_None;
    double start_s, late_s;
    if (!PyArg_ParseTuple(args, "IOdd|O", &pos, &connection, &start_s, &late_s, &link)) return NULL;
    if (pos >= 1 << 16) {
        PyErr_SetString(PyExc_ValueError, "the connection index must be below 65536");
        return NULL;
    }
    if (pos >= front->peer_count) {
        Peer *peers = PyMem_Realloc(front->peers, (pos + 1) * sizeof(Peer));
        if (peers == NULL) return PyErr_NoMemory();
        memset(peers + front->peer_count, 0, (pos + 1 - front->peer_count) * sizeof(Peer));
        front->peers = peers;
        front->peer_count = pos + 1;
    }
    Peer *peer = &front->peers[pos];
    if (connection != peer->connection && (peer->is_open || peer->calls.count)) {
        PyErr_SetString(PyExc_RuntimeError, "cannot replace a connection that has calls in flight");
        return NULL;
    }
    Py_XSETREF(peer->connection, connection == Py_None ? NULL : Py_NewRef(connection));
    Py_XSETREF(peer->link, Py_IS_TYPE(link, &LinkType) ? (Link *)Py_NewRef(link) : NULL);
    peer->start_s = start_s;
    peer->late_s = late_s;
    Py_RETURN_NONE;
}

static void free_routes(Front *front) {
    PyMem_Free(front->routes);
    PyMem_Free(front->route_of);
    PyMem_Free(front->route_keys);
    PyMem_Free(front->used_routes);
    front->routes = NULL;
    front->route_of = front->route_keys = front->used_routes = NULL;
    front->route_count = front->partitions = 0;
}

static bool read_route(Front *front, Route *route, PyObject *spec) {
    const char *epoch;
    Py_ssize_t epoch_size;
    PyObject *owners;
    int accepts;
    if (!PyArg_ParseTuple(spec, "y#O!i", &epoch, &epoch_size, &PyTuple_Type, &owners, &accepts))
        return false;
    size_t copies = (size_t)PyTuple_GET_SIZE(owners);
    memset(route, 0, sizeof *route);
    if (epoch_size != EPOCH_SIZE || copies > MAX_COPIES) return true; /* slow path only */
    memcpy(route->epoch, epoch, EPOCH_SIZE);
    for (size_t i = 0; i < copies; i++) {
        size_t peer = PyLong_AsSize_t(PyTuple_GET_ITEM(owners, (Py_ssize_t)i));
        if (PyErr_Occurred()) return false;
        if (peer >= front->peer_count) {
            PyErr_SetString(PyExc_IndexError,
                "a route has an unknown connection index; call connect() first");
            return false;
        }
        route->owners[i] = (uint32_t)peer;
    }
    route->copies = (uint32_t)copies;
    route->accepts = accepts <= GETS ? GETS : accepts == SLOPPY ? SLOPPY : ALL;
    return true;
}

/* set_routes(route index per partition, routes): each route is (epoch, connection indexes of the
 * healthy owners, kinds of requests accepted). No request may be in flight. */
static PyObject *front_set_routes(Front *front, PyObject *args) {
    PyObject *route_ids, *routes;
    if (!PyArg_ParseTuple(args, "O!O!", &PyTuple_Type, &route_ids, &PyTuple_Type, &routes))
        return NULL;
    if (front->open.first != NULL || front->handover.first != NULL) {
        PyErr_SetString(PyExc_RuntimeError, "cannot change routes while requests are in flight");
        return NULL;
    }
    size_t partitions = (size_t)PyTuple_GET_SIZE(route_ids),
        count = (size_t)PyTuple_GET_SIZE(routes);
    free_routes(front);
    front->routes = PyMem_Calloc(count + 1, sizeof(Route));
    front->route_of = PyMem_Calloc(partitions + 1, sizeof(uint32_t));
    front->route_keys = PyMem_Calloc(count + 1, sizeof(uint32_t));
    front->used_routes = PyMem_Calloc(count + 1, sizeof(uint32_t));
    bool ok = front->routes && front->route_of && front->route_keys && front->used_routes;
    if (!ok) PyErr_NoMemory();
    for (size_t i = 0; ok && i < count; i++)
        ok = read_route(front, &front->routes[i], PyTuple_GET_ITEM(routes, (Py_ssize_t)i));
    for (size_t i = 0; ok && i < partitions; i++) {
        size_t route = PyLong_AsSize_t(PyTuple_GET_ITEM(route_ids, (Py_ssize_t)i));
        ok = !PyErr_Occurred() && route < count;
        front->route_of[i] = (uint32_t)route;
    }
    if (!ok) {
        free_routes(front);
        if (!PyErr_Occurred()) PyErr_SetString(PyExc_IndexError,
            "a partition's route index is out of range");
        return NULL;
    }
    front->route_count = count;
    front->partitions = (uint32_t)partitions;
    Py_RETURN_NONE;
}

static int front_init(Front *front, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    const char *key, *head;
    Py_ssize_t key_size, head_size;
    unsigned long long key_bytes, value_bytes, batch_keys, batch_bytes;
    if (!PyArg_ParseTuple(args, "y#y#KKKKdII", &key, &key_size, &head, &head_size, &key_bytes,
                          &value_bytes, &batch_keys, &batch_bytes, &front->linger_s,
                          &front->default_r, &front->default_w))
        return -1;
    if (front->answers != NULL || key_size < 1 || key_size > 64 ||
        head_size != sizeof front->seal_head) {
        PyErr_SetString(PyExc_ValueError,
            "Front needs a seal key of 1 to 64 bytes and a 2-byte seal header, and can be "
            "initialized only once");
        return -1;
    }
    mac_init(&front->mac, (const uint8_t *)key, (size_t)key_size);
    memcpy(front->seal_head, head, sizeof front->seal_head);
    front->limits = (Limits){key_bytes, value_bytes, batch_keys, batch_bytes};
    front->answers = PyList_New(0);
    return front->answers == NULL ? -1 : 0;
}

static void free_list(Front *front, List *list) {
    while (list->first != NULL) {
        Pending *req = list->first;
        list_remove(list, req);
        free_pending(front, req);
    }
}

/* Requests in flight refer to their callers, which may refer to this object. */
static int front_traverse(Front *front, visitproc visit, void *arg) {
    const List *lists[] = {&front->open, &front->handover};
    for (size_t i = 0; i < front->peer_count; i++) {
        Py_VISIT(front->peers[i].connection);
        Py_VISIT(front->peers[i].link);
    }
    for (int i = 0; i < 2; i++)
        for (Pending *req = lists[i]->first; req != NULL; req = req->next) {
            Py_VISIT(req->handle);
            Py_VISIT(req->client);
        }
    Py_VISIT(front->lease.handler);
    Py_VISIT(front->answers);
    Py_VISIT(front->clock);
    Py_VISIT(front->wall);
    Py_VISIT(front->callback);
    return 0;
}

static int front_clear(Front *front) {
    free_list(front, &front->open);
    free_list(front, &front->handover);
    for (size_t i = 0; i < front->peer_count; i++) {
        Py_CLEAR(front->peers[i].connection);
        Py_CLEAR(front->peers[i].link);
    }
    Py_CLEAR(front->lease.handler);
    Py_CLEAR(front->answers);
    Py_CLEAR(front->clock);
    Py_CLEAR(front->wall);
    Py_CLEAR(front->callback);
    return 0;
}

static void front_dealloc(Front *front) {
    PyObject_GC_UnTrack(front);
    front_clear(front);
    for (size_t i = 0; i < front->peer_count; i++) {
        PyMem_Free(front->peers[i].out.ptr);
        PyMem_Free(front->peers[i].calls.ptr);
    }
    free_routes(front);
    PyMem_Free(front->peers);
    PyMem_Free(front->parsed.rows);
    for (int i = 0; i < REQUEST_KINDS; i++) PyMem_Free(front->stats[i].starts.ptr);
    PyMem_Free(front->body.ptr);
    PyMem_Free(front->seals.ptr);
    PyMem_Free(front->replies.ptr);
    Py_TYPE(front)->tp_free(front);
}

static PyMethodDef front_methods[] = {
    {"set_routes", (PyCFunction)front_set_routes, METH_VARARGS, "Set the route of each partition."},
    {"connect", (PyCFunction)front_connect, METH_VARARGS, "Set a node's connection and time-outs."},
    {"begin", (PyCFunction)(void (*)(void))front_begin, METH_FASTCALL,
     "Set the current time, which is used until the next call."},
    {"submit", (PyCFunction)front_submit, METH_VARARGS,
     "Start a request and return its admission cost, or 0 if it needs the slow path."},
    {"submit_frames", (PyCFunction)(void (*)(void))front_submit_frames, METH_FASTCALL,
     "Start the leading simple requests in a client's bytes. Return the bytes consumed."},
    {"submit_payload", (PyCFunction)(void (*)(void))front_submit_payload, METH_FASTCALL,
     "Start a client's request. Return False if it needs the slow path or was not admitted."},
    {"take", (PyCFunction)(void (*)(void))front_take, METH_FASTCALL,
     "Process a node's reply. Return False if the slow path must handle it."},
    {"take_frames", (PyCFunction)(void (*)(void))front_take_frames, METH_FASTCALL,
     "Process a node's reply frames until one needs the slow path. Return the bytes consumed."},
    {"set_callbacks", (PyCFunction)front_set_callbacks, METH_VARARGS,
     "Set the time sources and result callback."},
    {"begin_chunk", (PyCFunction)front_begin_chunk, METH_O,
     "Prepare for bytes received from a node. Return False if no reply is awaited."},
    {"end_chunk", (PyCFunction)front_end_chunk, METH_O,
     "Call `end` and pass its result to the callback set by `set_callbacks`."},
    {"hand_over", (PyCFunction)front_hand_over, METH_NOARGS,
     "Hand all requests over to the slow path."},
    {"hand_over_late", (PyCFunction)front_hand_over_late, METH_VARARGS,
     "Hand requests that need a retry or time-out before the next tick over to the slow path."},
    {"end", (PyCFunction)front_end, METH_NOARGS,
     "Send the buffered messages. Return (answers, requests for the slow path), or None."},
    {"mint_latencies", (PyCFunction)front_mint_latencies, METH_NOARGS,
     "Return (connection index, mint count, sample latencies) per node since the last call."},
    {"stats", (PyCFunction)front_stats, METH_NOARGS,
     "Return the metrics (gets, puts, exact gets), each as (keys answered, latency histogram)."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef front_members[] = {
    {"in_flight", T_PYSSIZET, offsetof(Front, in_flight), READONLY,
     "The number of requests that still await a node's reply."},
    {"unanswered", T_PYSSIZET, offsetof(Front, unanswered), READONLY,
     "The number of requests whose client has no answer yet."},
    {"exact_quorum", T_UINT, offsetof(Front, exact_quorum), 0,
     "The quorum for gets of exact keys, or 0 if they need the slow path."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject FrontType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Front",
    .tp_doc = "A coordinator's fast path for simple puts and gets.",
    .tp_basicsize = sizeof(Front),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)front_init,
    .tp_dealloc = (destructor)front_dealloc,
    .tp_traverse = (traverseproc)front_traverse,
    .tp_clear = (inquiry)front_clear,
    .tp_methods = front_methods,
    .tp_members = front_members,
};

int add_front(PyObject *module) {
    open_calls = PyUnicode_InternFromString("open_calls");
    send_now = PyUnicode_InternFromString("send_now");
    abort_now = PyUnicode_InternFromString("abort");
    deadline = PyUnicode_InternFromString("deadline");
    if (open_calls == NULL || send_now == NULL || abort_now == NULL || deadline == NULL) return -1;
    return PyModule_AddType(module, &FrontType);
}
