/* Processes the replies of nodes. Handlers return 1 if done, 0 if the slow path is needed, and -1
 * on error. */
#include "coordinator/coordinator.h"

bool save_reply(Group *group, Slice payload) {
    group->reply = to_bytes(payload);
    if (group->reply == NULL) return false;
    const uint8_t *copy = slice_of(group->reply).ptr;
    for (size_t i = 0; i < group->count; i++) {
        Slice *state = &row_at(group, i)->value;
        if (state->ptr != NULL) state->ptr = copy + (state->ptr - payload.ptr);
    }
    return true;
}

/* Turn the digest in a minted row into the part of its state that precedes the put's value. */
static int restore_head(Pending *req, Row *row) {
    size_t size = row->value.size;
    uint8_t *head = allocate_for(req, size);
    if (head == NULL) return -1;
    memcpy(head, row->value.ptr, size);
    head[0] = STATE_FORMAT;
    row->value.ptr = head;
    return clock_end(head, size) != 0;
}

static int on_minted(Coordinator *coord, Group *group, Reader *reader, Slice payload) {
    /* Rule joint-removal: the slow path limits when late copies may still take effect. */
    if (coord->now > group->req->deadline) return 0;
    if (read_array(reader) != group->count) return 0;
    for (size_t i = 0; i < group->count; i++) {
        Slice state = read_bytes(reader);
        Row *row = row_at(group, i);
        bool is_cut = group->has_digests && is_digest(state);
        if (reader->failed || (!is_cut && clock_end(state.ptr, state.size) == 0)) return 0;
        row->omitted = is_cut ? row->value : (Slice){NULL, 0};
        row->value = state;
    }
    /* Expect no refused keys, and no contexts except the empty ones of overtaken puts. */
    size_t contexts = read_array(reader);
    if (contexts && contexts != group->count) return 0;
    for (size_t i = 0; i < group->count; i++) {
        Slice context = contexts ? read_bytes(reader) : (Slice){NULL, 0};
        if (context.ptr != NULL && context.size != CLOCK_AT) return 0;
        row_at(group, i)->is_overtaken = context.ptr != NULL;
    }
    if (read_array(reader) != 0 || reader->failed || reader->ptr != reader->end) return 0;
    for (uint32_t i = 1; i < group->route->copies; i++)
        if (!open_peer(coord, &coord->peers[group->route->nodes[i]]))
            return PyErr_Occurred() ? -1 : 0;
    int rc = save_reply(group, payload) ? 1 : -1;
    for (size_t i = 0; rc == 1 && group->has_digests && i < group->count; i++)
        if (is_digest(row_at(group, i)->value)) rc = restore_head(group->req, row_at(group, i));
    return rc;
}

/* Finish a group that has all its replies. Returns false if the slow path must continue. */
static bool complete(Coordinator *coord, Group *group) {
    Pending *req = group->req;
    if (!group->has_quorum || needs_repair_now(coord, group)) return false;
    if (--req->incomplete) return true;
    if (req->has_stale_copies && !delay_repairs(coord, req)) return false;
    CHECK(req->is_answered);
    free_pending(coord, req);
    return true;
}

/* Process a node's reply to `call`. The reader is positioned just after the call id. */
static int on_reply(Coordinator *coord, Peer *peer, Call call, size_t fields, Reader *reader,
                    Slice payload) {
    Group *group = call.group;
    Pending *req = group->req;
    uint64_t kind = read_uint(reader);
    bool had_quorum = group->has_quorum;
    int rc = 0;
    if (req->kind == CLIENT_GET)
        rc = fields == 4 && kind == FETCHED ? on_fetched(coord, group, call.owner, reader, payload)
                                            : 0;
    else if (reads_clocks(req))
        rc = fields == 5 && kind == FETCHED ? on_clocks(group, call.owner, reader, payload) : 0;
    else if (req->kind == CLIENT_EXACT) rc = on_fetched_exact(coord, group, call.owner, payload);
    else if (is_exact_write(req)) rc = on_exact_done(coord, group, payload);
    else if (call.owner == 0)
        rc = fields == 5 && kind == MINTED ? on_minted(coord, group, reader, payload) : 0;
    else rc = fields == 2 && kind == MERGED && !reader->failed && reader->ptr == reader->end;
    if (rc != 1) return rc;
    remove_call(&peer->calls, call.id);
    /* A fallback replays the replies by time, so no two may have the same. */
    group->replied_at = coord->now > group->replied_at ? coord->now : group->replied_at + 1e-7;
    group->messages[call.owner].replied_at = group->replied_at;
    group->replies++;
    /* Rule distinct-copies: each stand-in of a route replaces a different owner. */
    if (req->kind != CLIENT_GET)
        group->counted += call.owner < group->route->owners || is_degraded(req, group->route);
    bool awaits_minter = reads_clocks(req) && group->messages[0].replied_at == 0;
    if (req->kind != CLIENT_EXACT)
        group->has_quorum = group->counted >= req->quorum && !awaits_minter;
    peer->replied_at = coord->now;
    if (is_write(req)) record_write(coord, group, call.owner);
    if (is_disputed(group)) request_timer(coord, EXACT);
    if (awaits_minter && group->counted >= req->quorum) request_timer(coord, ORDINARY);
    bool ok = !is_put(req) || call.owner != 0 || send_merges(coord, group);
    if (ok && group->has_quorum && !had_quorum)
        ok = (!reads_clocks(req) || take_clocks(group)) && answer(coord, req);
    if (ok && group->replies == group->sent) ok = complete(coord, group);
    if (!ok) { /* the slow path continues the request, including this reply */
        PyErr_Clear();
        fall_back(coord, req);
    }
    return 1;
}

int handle_reply(Coordinator *coord, Peer *peer, const uint8_t *payload, size_t size) {
    Reader reader = {payload, payload + size, false};
    size_t fields = read_array(&reader);
    uint64_t id = read_uint(&reader);
    const Call *call = reader.failed ? NULL : find_call(&peer->calls, id);
    int rc = 0;
    if (call != NULL && !call->group->req->has_fallen_back) {
        Pending *req = call->group->req;
        rc = on_reply(coord, peer, *call, fields, &reader, (Slice){payload, size});
        if (rc != 1) fall_back(coord, req);
    }
    return rc;
}

/* Parse the arguments of `take` and `take_frames`: a connection index and the received bytes. */
static Peer *parse_peer_args(Coordinator *coord, PyObject *const *args, Py_ssize_t count,
                             Py_buffer *bytes) {
    size_t pos = count == 2 ? PyLong_AsSize_t(args[0]) : coord->peer_count;
    if (PyErr_Occurred()) return NULL;
    if (pos >= coord->peer_count) {
        PyErr_SetString(PyExc_IndexError,
                        "expected a valid connection index and the received bytes");
        return NULL;
    }
    return PyObject_GetBuffer(args[1], bytes, PyBUF_SIMPLE) ? NULL : &coord->peers[pos];
}

PyObject *coord_take(Coordinator *coord, PyObject *const *args, Py_ssize_t count) {
    Py_buffer bytes;
    Peer *peer = parse_peer_args(coord, args, count, &bytes);
    if (peer == NULL) return NULL;
    int rc = handle_reply(coord, peer, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return rc < 0 ? NULL : PyBool_FromLong(rc);
}

PyObject *coord_take_frames(Coordinator *coord, PyObject *const *args, Py_ssize_t count) {
    Py_buffer bytes;
    Peer *peer = parse_peer_args(coord, args, count, &bytes);
    if (peer == NULL) return NULL;
    const uint8_t *pos = bytes.buf, *end = pos + bytes.len;
    Slice payload;
    int rc = 1;
    while (rc == 1 && (payload = frame_payload(pos, (size_t)(end - pos))).ptr != NULL) {
        rc = handle_reply(coord, peer, payload.ptr, payload.size);
        if (rc == 1) pos = payload.ptr + payload.size;
    }
    size_t consumed = (size_t)(pos - (const uint8_t *)bytes.buf);
    PyBuffer_Release(&bytes);
    return rc < 0 ? NULL : PyLong_FromSize_t(consumed);
}
