/* Combines the owners' replies to a get, as core/coordination/get.py does, and finds the keys whose
 * read repair must be delayed (core/coordination/delayed_repair.py).
 *
 * While a group's replies are equal, its rows point into the first one. Once they differ, the group
 * gets an array with the merge of all replies so far. A reply with digests is held until the
 * nearest owner has sent the values. If they differ, the slow path continues. */
#include "coordinator/coordinator.h"

/* ---- replies */

/* Return a reader that is positioned at the first state of a group's first reply. */
static Reader first_states(const Group *group) {
    Slice reply = slice_of(group->reply);
    Reader reader = {reply.ptr + group->body_at, reply.ptr + reply.size, false};
    read_array(&reader);
    return reader;
}

/* Count a Fetched by its last field, which is false if the node may lack some of the data. Returns
 * false if the reply is malformed, or if too few owners can still count. */
static bool count_reply(Group *group, Reader *reader) {
    ++*(read_bool(reader) ? &group->counted : &group->doubted);
    return !reader->failed && reader->ptr == reader->end &&
           group->sent - group->doubted >= group->req->quorum;
}

static int on_first_reply(Group *group, Reader *reader, Slice payload) {
    group->body_at = (size_t)(reader->ptr - payload.ptr);
    if (read_array(reader) != group->count) return 0;
    for (size_t i = 0; i < group->count; i++) {
        Slice state = row_at(group, i)->value = read_bytes(reader);
        if (state.ptr != NULL && clock_end(state.ptr, state.size) == 0) return 0;
    }
    if (!count_reply(group, reader)) return 0;
    return save_reply(group, payload) ? 1 : -1;
}

static bool begin_merging(Group *group) {
    group->merged = allocate_for(group->req, group->count * sizeof *group->merged);
    if (group->merged == NULL) return false;
    Reader states = first_states(group);
    for (size_t i = 0; i < group->count; i++)
        group->merged[i] = (MergedKey){.state = read_bytes(&states)};
    return true;
}

/* Merge `other` into `*state`. The two differ, and either may be absent. */
static int merge_reply(Coordinator *coord, Pending *req, Slice *state, Slice other) {
    State held, incoming;
    if (other.ptr == NULL) return 1;
    if (!parse_state(&incoming, other)) return 0;
    if (state->ptr != NULL && !parse_state(&held, *state)) return 0;
    int rc = merge_states(&coord->merge, state->ptr != NULL ? &held : NULL, &incoming);
    if (rc != 1 || coord->merge.result == EQUALS_HELD) return rc;
    if (coord->merge.result == EQUALS_OTHER) {
        *state = other;
        return 1;
    }
    uint8_t *merged = allocate_for(req, coord->merge.size);
    if (merged == NULL) return -1;
    write_merged(merged, &coord->merge);
    *state = (Slice){merged, coord->merge.size};
    return 1;
}

/* Return how many ms before the request a state's newest version was minted, or INT64_MAX if the
 * state is malformed or has no version. */
static int64_t age_ms(const Pending *req, Slice bytes) {
    State state;
    uint64_t newest_ms = 0;
    if (!parse_state(&state, bytes) || state.version_count == 0) return INT64_MAX;
    FOR_EACH_VERSION(version, &state)
        newest_ms = Py_MAX(newest_ms, read_u64(version.fields + WALL_IN_VERSION));
    return newest_ms > INT64_MAX ? INT64_MAX : (int64_t)req->wall_ms - (int64_t)newest_ms;
}

/* Merge a reply that may differ from earlier ones. The reader is positioned at its states. */
static int on_other_reply(Coordinator *coord, Group *group, Reader *reader) {
    Pending *req = group->req;
    if (read_array(reader) != group->count) return 0;
    if (group->merged == NULL && !begin_merging(group)) return -1;
    for (size_t i = 0; i < group->count; i++) {
        MergedKey *key = &group->merged[i];
        Slice before = key->state, state = read_bytes(reader);
        /* Rule digest-reads: any other digest is no state, so its merge needs the slow path. */
        if (is_digest(state) ? is_digest_of(state, before) : are_equal(before, state)) continue;
        key->has_stale_copy = req->has_stale_copies = true;
        int rc = merge_reply(coord, req, &key->state, state);
        if (rc != 1) return rc;
        if (!group->has_quorum) {
            row_at(group, i)->value = key->state;
        } else if (key->state.ptr != before.ptr) { /* the answer has missed a write */
            int64_t missed_ms = age_ms(req, key->state);
            if (missed_ms == INT64_MAX) return 0;
            if (!append_or_raise(&req->missed_ms, &missed_ms, sizeof missed_ms)) return -1;
        }
    }
    return count_reply(group, reader);
}

/* Process a reply that need not wait for another. */
static int accept_reply(Coordinator *coord, Group *group, uint32_t owner, Reader *reader,
                        Slice payload) {
    if (group->reply == NULL) return on_first_reply(group, reader, payload);
    Slice first = slice_of(group->reply), body = {reader->ptr, remaining(reader)};
    first = (Slice){first.ptr + group->body_at, first.size - group->body_at};
    if (group->merged == NULL && are_equal(first, body))
        return count_reply(group, &(Reader){reader->end - 1, reader->end, false});
    PyObject *copy = group->messages[owner].reply = to_bytes(payload);
    if (copy == NULL) return -1;
    const uint8_t *end = slice_of(copy).ptr + payload.size;
    return on_other_reply(coord, group, &(Reader){end - body.size, end, false});
}

/* Return whether a reply has digests. If so, learn from it how long their values may take. */
static bool note_digests(Coordinator *coord, Group *group, uint32_t owner, Reader states) {
    Pending *req = group->req;
    size_t digests = 0, size = req->size_s == 0 ? req->count * KEY_COST : 0;
    for (size_t i = read_array(&states); i && !states.failed; i--) {
        Slice state = read_bytes(&states);
        if (!is_digest(state)) continue;
        digests++;
        size += omitted_bytes(state);
    }
    if (digests == 0) return false;
    if (!group->has_digests) {
        req->size_s += (double)size * LATE_S_PER_BYTE;
        coord->hedging[ORDINARY].requests++;
    }
    group->has_digests = true;
    record_write(coord, group, owner);
    return true;
}

static int accept_held(Coordinator *coord, Group *group) {
    int rc = 1;
    group->held_at = 0;
    for (uint32_t i = 0; rc == 1 && i < group->sent; i++) {
        size_t body_at = group->messages[i].held_body_at;
        if (body_at == 0) continue;
        Slice reply = slice_of(group->messages[i].reply);
        rc = on_other_reply(coord, group,
                            &(Reader){reply.ptr + body_at, reply.ptr + reply.size, false});
    }
    return rc;
}

int on_fetched(Coordinator *coord, Group *group, uint32_t owner, Reader *reader, Slice payload) {
    bool has_digests = owner != group->nearest && note_digests(coord, group, owner, *reader);
    if (has_digests && group->reply == NULL) {
        if ((group->messages[owner].reply = to_bytes(payload)) == NULL) return -1;
        group->messages[owner].held_body_at = (size_t)(reader->ptr - payload.ptr);
        if (group->held_at == 0) group->held_at = coord->now;
        request_timer(coord, ORDINARY);
        return 1;
    }
    int rc = accept_reply(coord, group, owner, reader, payload);
    return rc == 1 && group->held_at ? accept_held(coord, group) : rc;
}

/* ---- read repair */

static bool has_marked_version(Slice bytes) {
    State state = state_of(bytes);
    FOR_EACH_VERSION(version, &state)
        if (has_mark(&state, put_id_of(&version))) return true;
    return false;
}

bool needs_repair_now(Coordinator *coord, const Group *group) {
    for (size_t i = 0; group->merged != NULL && i < group->count; i++) {
        const MergedKey *key = &group->merged[i];
        if (!key->has_stale_copy) continue;
        int64_t age = age_ms(group->req, key->state);
        if (age == INT64_MAX || has_marked_version(key->state)) return true;
        if (age < coord->recent_ms || coord->repairs_left <= 0) continue;
        coord->repairs_left--;
        return true;
    }
    return false;
}

/* An entry of `Coordinator.delayed`, which is followed by the key. */
typedef struct {
    size_t key_size, state_size;
} DelayedKey;

bool delay_repairs(Coordinator *coord, const Pending *req) {
    Buffer *delayed = &coord->delayed;
    size_t size = delayed->size;
    bool ok = true;
    for (const Group *group = req->groups; group < req->groups + req->group_count; group++)
        for (size_t i = 0; ok && group->merged != NULL && i < group->count; i++) {
            if (!group->merged[i].has_stale_copy) continue;
            Slice key = row_at(group, i)->key;
            DelayedKey entry = {key.size, group->merged[i].state.size};
            ok = append_or_raise(delayed, &entry, sizeof entry) &&
                 append_or_raise(delayed, key.ptr, key.size);
        }
    ok = ok && append_or_raise(&coord->missed_ms, req->missed_ms.ptr, req->missed_ms.size);
    if (!ok) delayed->size = size;
    return ok;
}

PyObject *coord_stale_reads(Coordinator *coord, PyObject *Py_UNUSED(unused)) {
    PyObject *keys = PyList_New(0), *ages = PyList_New(0);
    bool ok = keys != NULL && ages != NULL;
    DelayedKey entry;
    int64_t age;
    for (size_t at = 0; ok && at < coord->delayed.size; at += sizeof entry + entry.key_size) {
        memcpy(&entry, coord->delayed.ptr + at, sizeof entry);
        ok = append_new(keys,
                        Py_BuildValue("y#n", coord->delayed.ptr + at + sizeof entry,
                                      (Py_ssize_t)entry.key_size, (Py_ssize_t)entry.state_size));
    }
    for (size_t at = 0; ok && at < coord->missed_ms.size; at += sizeof age) {
        memcpy(&age, coord->missed_ms.ptr + at, sizeof age);
        ok = append_new(ages, PyLong_FromLongLong(age));
    }
    clear_buffer(&coord->delayed);
    clear_buffer(&coord->missed_ms);
    PyObject *result = ok ? PyTuple_Pack(2, keys, ages) : NULL;
    Py_XDECREF(keys);
    Py_XDECREF(ages);
    return result;
}

/* ---- what the client may see */

static bool has_expired(const Version *version, uint64_t wall_ms) {
    uint64_t expiry_ms = read_u64(version->fields + EXPIRY_IN_VERSION);
    return version->fields[KIND_IN_VERSION] == VALUE && expiry_ms && expiry_ms <= wall_ms;
}

/* See core/versions/shared_rows.py. */
static bool is_shared(Slice payload) {
    static const char MAGIC[] = "\0\377shared";
    return payload.size >= sizeof MAGIC && memcmp(payload.ptr, MAGIC, sizeof MAGIC) == 0;
}

/* Copy a state, with each expired value replaced by its hash. */
static void write_purged(uint8_t *pos, const State *state, uint64_t wall_ms) {
    memcpy(pos, state->head, (size_t)(state->versions - state->head));
    pos += state->versions - state->head;
    FOR_EACH_VERSION(version, state) {
        memcpy(pos, version.fields, VERSION_SIZE);
        if (has_expired(&version, wall_ms)) {
            pos[KIND_IN_VERSION] = PURGED;
            write_u32(pos + LENGTH_IN_VERSION, VALUE_HASH_SIZE);
            blake2b_16(pos + VERSION_SIZE, NULL, &version.payload, 1);
        } else {
            memcpy(pos + VERSION_SIZE, version.payload.ptr, version.payload.size);
        }
        pos += VERSION_SIZE + read_u32(pos + LENGTH_IN_VERSION);
    }
}

/* Rule dated-versions: hide a state's expired values; see `visible_state`. */
static int hide_in_state(Pending *req, Slice *bytes, uint64_t wall_ms) {
    State state;
    if (!parse_state(&state, *bytes)) return 0;
    size_t size = bytes->size, expired = 0;
    FOR_EACH_VERSION(version, &state) {
        if (has_replaced_mark(&state, put_id_of(&version))) return 0; /* rule one-event */
        if (!has_expired(&version, wall_ms)) continue;
        if (version.payload.size > LONG_BYTES) return 0; /* Python caches its hash */
        if (state.version_count > 1 && is_shared(version.payload)) return 0; /* it may be needed */
        size = size - version.payload.size + VALUE_HASH_SIZE;
        expired++;
    }
    if (expired == 0) return 1;
    uint8_t *purged = allocate_for(req, size);
    if (purged == NULL) return -1;
    write_purged(purged, &state, wall_ms);
    *bytes = (Slice){purged, size};
    return 1;
}

int hide_expired(const Coordinator *coord, Pending *req) {
    int rc = 1;
    for (Row *row = req->rows; rc == 1 && row < req->rows + req->count; row++) {
        Slice *state = &row->value;
        if (state->ptr == NULL) continue;
        if (is_simple(state->ptr, state->size) && read_u64(state->ptr + EXPIRY_AT) == 0) continue;
        rc = hide_in_state(req, state, coord->wall_ms);
    }
    return rc;
}
