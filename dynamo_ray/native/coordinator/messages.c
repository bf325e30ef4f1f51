/* Encodes a coordinator's messages to nodes; core/messages/messages.py defines their columns. */
#include "coordinator/coordinator.h"

/* Write the fields of a message that precede its keys. The message expires after `timeout_s`. */
static size_t begin_message(Peer *peer, Group *group, size_t fields, uint64_t kind,
                            double timeout_s) {
    size_t start = begin_frame(&peer->out, fields, peer->last + 2, kind);
    put_uint(&peer->out, (uint64_t)(peer->clock_ms + (int64_t)floor(timeout_s * 1000)));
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

static void put_values(Buffer *out, const Group *group) {
    const Row *rows = group->req->rows;
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) {
        const Slice *value = &rows[group->rows[i]].value;
        put_bytes(out, value->ptr, value->size);
    }
}

/* Write the states of a minted group. */
static void put_states(Buffer *out, const Group *group) {
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) {
        const Row *row = row_at(group, i);
        put_bytes_head(out, row->value.size + row->omitted.size);
        append_bytes(out, row->value);
        append_bytes(out, row->omitted);
    }
}

static void put_ids(Buffer *out, const Group *group) {
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++)
        put_bytes(out, row_at(group, i)->put_id.ptr, row_at(group, i)->put_id.size);
}

static void put_ttls(Buffer *out, const Group *group) {
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) put_uint(out, row_at(group, i)->ttl_ms);
}

static bool send_mint(Coordinator *coord, Group *group) {
    Peer *peer = &coord->peers[group->route->nodes[0]];
    time_write(coord, group);
    group->drop_s = mint_drop_s(coord, group);
    double left_s = fmin(group->drop_s, group->req->deadline - coord->now);
    for (size_t i = 0; i < group->count; i++) {
        group->has_ttl |= row_at(group, i)->ttl_ms != 0;
        group->has_digests |= row_at(group, i)->value.size > coord->digest_above;
    }
    size_t start = begin_message(peer, group, group->has_digests ? 13 : 11, MINT, left_s);
    Buffer *out = &peer->out;
    put_keys(out, group);
    put_values(out, group);
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) {
        Slice clock = clock_in(row_at(group, i)->context);
        put_bytes(out, clock.ptr, clock.size);
    }
    put_ids(out, group);
    put_ttls(out, group);
    put_bytes_head(out, 0); /* no hint */
    if (group->has_digests) {
        put_bool(out, false); /* no other node has applied the puts */
        put_uint(out, coord->digest_above);
    }
    return end_message(peer, group, 0, start);
}

bool send_merges(Coordinator *coord, Group *group) {
    const Route *route = group->route;
    double timeout_s = group->req->deadline - coord->now + coord->linger_s;
    Slice columns = {NULL, 0}; /* encoded for the first node, and copied for the others */
    for (uint32_t i = 1; i < route->copies; i++) {
        Peer *peer = &coord->peers[route->nodes[i]];
        Buffer *out = &peer->out;
        size_t start = begin_message(peer, group, 9 + group->has_ttl, MERGE, timeout_s);
        size_t columns_at = out->size;
        if (columns.ptr == NULL) {
            put_keys(out, group);
            put_states(out, group);
        } else {
            append_bytes(out, columns);
        }
        size_t size = out->size - columns_at;
        put_bytes(out, route->hint_for[i], i < route->owners ? 0 : NODE_ID_SIZE);
        put_bool(out, false); /* the reply need not wait for an fsync */
        if (group->has_ttl) put_bool(out, true);
        if (!end_message(peer, group, i, start)) return false;
        columns = (Slice){out->ptr + columns_at, size};
    }
    return true;
}

/* Send exact writes to the first healthy owner, which will be their proposer. */
static bool send_operate(Coordinator *coord, Group *group) {
    Peer *peer = &coord->peers[group->route->nodes[0]];
    const Pending *req = group->req;
    const uint8_t *kinds = req->exact.kinds.ptr;
    double until = req->deadline - Py_MIN(coord->exact_margin_s, (req->deadline - coord->now) / 4);
    time_write(coord, group);
    size_t start = begin_message(peer, group, 13, OPERATE, until - coord->now);
    Buffer *out = &peer->out;
    put_keys(out, group);
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) put_uint(out, kinds[group->rows[i]]);
    put_values(out, group);
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) append_bytes(out, row_at(group, i)->context);
    put_ttls(out, group);
    put_ids(out, group);
    put_uint(out, req->exact.settled_ms);
    put_bool(out, false); /* no other copy of these writes exists */
    return end_message(peer, group, 0, start);
}

int message_kind(const Pending *req, uint32_t owner) {
    if (is_put(req)) return owner == 0 ? MINT : MERGE;
    return is_exact_write(req) ? OPERATE : is_exact(req) ? FETCH_EXACT : FETCH;
}

static bool send_fetches(Coordinator *coord, Group *group) {
    double left_s = group->req->deadline - coord->now;
    group->nearest = nearest_owner(coord, group->route);
    bool only_clocks = reads_clocks(group->req);
    if (only_clocks) time_write(coord, group);
    for (uint32_t i = 0; i < group->route->owners; i++) {
        Peer *peer = &coord->peers[group->route->nodes[i]];
        bool wants_digests = group->req->kind == CLIENT_GET && i != group->nearest;
        size_t start = begin_message(peer, group, only_clocks ? 8 : 6 + wants_digests,
                                     message_kind(group->req, i), left_s);
        put_keys(&peer->out, group);
        if (wants_digests) put_uint(&peer->out, coord->digest_above);
        if (only_clocks) {
            put_uint(&peer->out, 0); /* no digests */
            put_bool(&peer->out, true);
        }
        if (!end_message(peer, group, i, start)) return false;
    }
    return true;
}

bool send_all(Coordinator *coord, Pending *req) {
    for (size_t g = 0; g < req->group_count; g++) {
        Group *group = &req->groups[g];
        bool is_sent = is_put(req)           ? send_mint(coord, group)
                       : is_exact_write(req) ? send_operate(coord, group)
                                             : send_fetches(coord, group);
        if (!is_sent) return false;
    }
    return true;
}
