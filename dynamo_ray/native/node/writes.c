/* A storage node's mints and merges, as in core/replica/replica.py. The functions that return an
 * int return 1 if done, 0 if the slow path is needed, and -1 on error. */
#include "versions/mints.h"
#include "node/node.h"
#include "versions/digests.h"
#include "versions/self_contained.h"

/* What a node holds for a key. Do not copy the struct, because `state` may point into `view`. */
typedef struct {
    Block **entry;      /* NULL if the key is absent */
    const State *state; /* NULL if the key is absent */
    State parsed;
    StateView view;
} Held;

/* Look a key up. Returns false if its state is not in canonical form. */
static bool find_held(Node *node, const Row *row, Held *held) {
    held->entry = find_entry(table_at(node, row->partition), row_key(row));
    held->state = held->entry != NULL ? &held->parsed : NULL;
    if (held->entry == NULL) return true;
    read_state(*held->entry, &held->view);
    return parse_stored_state(&held->parsed, &held->view);
}

/* Return the remembered dot of a put whose version this node has removed, or NULL. */
static const Block *find_put(const Node *node, Key put_id) {
    const Block *dot = find_block(node->young, put_id);
    return dot != NULL ? dot : find_block(node->old, put_id);
}

/* Return the latest writer id of this incarnation in a state, or NULL. `state` may be NULL. */
static const uint8_t *latest_own(const Node *node, const State *state) {
    return state != NULL && node->may_mint ? own_writer(state, node->prefix) : NULL;
}

static bool is_same_writer(const uint8_t *a, const uint8_t *b) {
    return a != NULL && b != NULL ? memcmp(a, b, WRITER_ID_SIZE) == 0 : a == b;
}

/* Return whether the slow path would combine the merge with an earlier change of this request,
 * whose changes start at row `first`; see `Changes.merge`. */
static bool would_be_combined(const Node *node, const Row *row, const Held *held, size_t first) {
    if (held->state == NULL || node->merge.removed_count) return false;
    if (held->state->size * (node->changes->count - first) <= COMBINE_BYTES) return false;
    for (size_t i = first; i < node->changes->count; i++)
        if (node->changes->rows[i].hash == row->hash) return true;
    return false;
}

/* Prepare a request's changes, and prefetch what they will read. Returns false on error. */
static bool begin_changes(Node *node, Request *request) {
    size_t bytes = 0;
    for (size_t i = 0; i < request->count; i++) bytes += PAYLOAD_AT + request->rows[i].value.size;
    if (node->changes == NULL && (node->changes = new_changes()) == NULL) return false;
    if (!reserve_change_rows(node->changes, request->count)) return false;
    prefetch_rows(node, request);
    return reserve_or_raise(&node->changes->records, bytes) != NULL;
}

/* Hash the put id of each key's state, and prefetch the index cell in which it will be remembered
 * if the state is replaced. */
static void prefetch_put_ids(Node *node, Request *request) {
    for (Row *row = request->rows; row < request->rows + request->count; row++) {
        const Block *block = find_block(table_at(node, row->partition), row_key(row));
        Slice id = block != NULL ? block_put_id(block) : (Slice){NULL, 0};
        row->held = id.ptr != NULL ? block : NULL;
        if (row->held == NULL) continue;
        row->held_put_hash = hash_key(id).hash;
        prefetch_key(node->young, row->held_put_hash);
    }
}

static bool record_write(Node *node, const Request *request) {
    if (node->write_calls == NULL && (node->write_calls = PyList_New(0)) == NULL) return false;
    return append_new(node->write_calls, PyLong_FromUnsignedLongLong(request->call));
}

/* Check that a state or context cannot bring back a pruned entry; see `PrunedEntries.filter`. */
static int needs_no_filter(const Node *node, const Row *row, const State *incoming) {
    if (incoming->writer_count <= 1 || PyDict_GET_SIZE(node->pruned) == 0) return 1;
    PyObject *key = to_bytes(row->key);
    int was_pruned = key == NULL ? -1 : PyDict_Contains(node->pruned, key);
    Py_XDECREF(key);
    return was_pruned < 0 ? -1 : !was_pruned;
}

/* ---- Mint */

/* Compute the stored put id of each row. Returns NULL on error. */
static const StoredId *stored_ids(Node *node, const Request *request) {
    uint8_t digests[HASH_LANES][PUT_ID_SIZE];
    StoredId *ids = (StoredId *)reserve_or_raise(&node->stored_ids, request->count * sizeof *ids);
    for (size_t i = 0; ids != NULL && i < request->count; i++) {
        if (i % HASH_LANES == 0)
            hash_put_ids(digests, &request->rows[i], Py_MIN(request->count - i, HASH_LANES));
        memcpy(ids[i].id, digests[i % HASH_LANES], PUT_ID_SIZE);
        ids[i].hash = hash_key((Slice){ids[i].id, PUT_ID_SIZE}).hash;
        prefetch_key(node->young, ids[i].hash);
        prefetch_key(node->old, ids[i].hash);
    }
    return ids;
}

/* Rule known-outcomes: return whether this node has seen the put before. */
static bool is_retry(const Node *node, const State *held, const StoredId *put) {
    if (find_put(node, (Key){{put->id, PUT_ID_SIZE}, put->hash}) != NULL) return true;
    return held != NULL && (has_version_of(held, put->id) || has_mark(held, put->id));
}

/* Rule new-dots: choose a version's dot, as core/replica/dot_allocator.py does. */
static int choose_dot(Node *node, const Row *row, const State *held, NewVersion *version) {
    if (PySet_GET_SIZE(node->ended)) {
        PyObject *key = to_bytes(row->key);
        int has_ended = key == NULL ? -1 : PySet_Contains(node->ended, key);
        Py_XDECREF(key);
        if (has_ended) return has_ended < 0 ? -1 : 0;
    }
    const uint8_t *own = latest_own(node, held);
    bool flagged = version->is_self_contained;
    if (own != NULL && version->expiry_ms && is_flagged(own) != flagged) own = NULL;
    if (own == NULL) *last_key_epoch(node) = key_epoch_after(*last_key_epoch(node), flagged);
    memcpy(version->writer, node->prefix, PREFIX_SIZE);
    write_u64(version->writer + PREFIX_SIZE,
              own != NULL ? read_u64(own + PREFIX_SIZE) : *last_key_epoch(node));
    version->counter = own != NULL ? counter_of(own) + 1 : 1;
    return 1;
}

static bool has_hidden_version(const State *held) {
    if (held == NULL || held->version_count < 2) return false;
    FOR_EACH_VERSION(version, held)
        if (has_replaced_mark(held, put_id_of(&version))) return true;
    return false;
}

/* Rule put-modes: find the clock of the versions that a put replaces. Returns false if its context
 * is not a valid clock, if it `is_long`, or if `with_outdated_covered` or `_mint_by_merge` may
 * extend it. */
static bool find_replaced(const Row *row, const State *held, State *replaced) {
    if (held != NULL && row->value.ptr == NULL && row->context.size == CLOCK_AT)
        FOR_EACH_VERSION(version, held)
            if (version.fields[KIND_IN_VERSION] == TOMBSTONE) return false;
    return parse_state(replaced, row->context) && replaced->version_count == 0 &&
           replaced->extra_count <= MAX_EXTRA_DOTS &&
           (mark_count(replaced) == 0 || !has_hidden_version(held));
}

/* Rule overwrites: extend `replaced` by a rival, or set `is_overtaken`; see `with_rivals`. Returns
 * false if the key has a rival among other versions. */
static bool meet_rival(Row *row, const State *held, State *replaced) {
    const uint8_t *ticket = ticket_of(row);
    row->is_overtaken = false;
    if (held == NULL || ticket == NULL) return true;
    FOR_EACH_VERSION(version, held) {
        if (covers(replaced, version.writer, dot_counter(&version))) continue;
        if (memcmp(put_id_of(&version), ticket, ISSUER_SIZE) != 0) continue;
        if (held->version_count > 1 || !includes(held, replaced, true)) return false;
        row->is_overtaken = memcmp(put_id_of(&version), ticket, PUT_ID_SIZE) > 0;
        *replaced = *held;
    }
    return true;
}

static bool may_have_too_many_siblings(const Node *node) {
    const Merge *merge = &node->merge;
    return merge->kept_count > 1 &&
           (merge->kept_count > node->limits.siblings || merge->size > node->limits.sibling_bytes);
}

/* Mint one key, and append its delta to the reply. The request's changes start at row `first`. */
static int mint_row(Node *node, Row *row, const StoredId *id, size_t first) {
    Held held;
    State replaced;
    NewVersion version = {.wall_ms = node->wall_ms, .stored_id = id->id, .put = row};
    if (!find_held(node, row, &held) || is_retry(node, held.state, id)) return 0;
    if (!find_replaced(row, held.state, &replaced)) return 0;
    if (row->ttl_ms && !node->knows_time) return 0;
    int rc = needs_no_filter(node, row, &replaced);
    if (rc != 1 || !meet_rival(row, held.state, &replaced)) return rc < 0 ? -1 : 0;
    if (row->is_overtaken) {
        if (held.state->size > node->request.digest_above) return 0;
        put_state(&node->writes, &held.view);
        return 1;
    }
    set_expiry(&version, held.state, &replaced);
    if ((rc = choose_dot(node, row, held.state, &version)) != 1) return rc;
    if (!write_delta(&node->delta, &version, &replaced)) return -1;
    Slice encoded = {node->delta.ptr, node->delta.size};
    State delta = state_of(encoded);
    if ((rc = merge_states(&node->merge, held.state, &delta)) != 1) return rc;
    /* The context may contain a later key epoch of this node; see `DotAllocator.on_minted`. */
    if (!is_same_writer(latest_own(node, &node->merge.clock), version.writer)) return 0;
    if (node->merge.result == EQUALS_HELD || may_have_too_many_siblings(node)) return 0;
    if (would_be_combined(node, row, &held, first)) return 0;
    bool is_large = row->value.ptr != NULL && encoded.size > node->request.digest_above;
    if (is_large) put_digest(&node->writes, &delta);
    else put_bytes(&node->writes, encoded.ptr, encoded.size);
    return apply_merge(node, row, held.entry, encoded, (Slice){NULL, 0});
}

int mint(Node *node, Request *request) {
    const StoredId *ids = begin_changes(node, request) ? stored_ids(node, request) : NULL;
    if (ids == NULL) return -1;
    prefetch_put_ids(node, request);
    size_t first = node->changes->count, overtaken = 0;
    size_t start = begin_reply(&node->writes, 5, request, MINTED);
    put_array(&node->writes, request->count);
    for (size_t i = 0; i < request->count; i++) {
        int rc = mint_row(node, &request->rows[i], &ids[i], first);
        if (rc != 1) return rc;
        overtaken += request->rows[i].is_overtaken;
        if (overtaken && node->writes.size - start > node->limits.batch_bytes) return 0;
    }
    if (overtaken == request->count) return 0; /* the reply would wait for no record */
    put_array(&node->writes, overtaken ? request->count : 0); /* the contexts */
    for (size_t i = 0; overtaken && i < request->count; i++)
        put_bytes(&node->writes, request->rows[i].is_overtaken ? EMPTY_CLOCK : NULL, CLOCK_AT);
    put_array(&node->writes, 0); /* no error codes: all keys succeeded */
    return end_reply(&node->writes, start) && record_write(node, request) ? 1 : -1;
}

/* ---- Merge */

/* Rule one-event: return whether `incoming` may have a second version of a put that was overwritten
 * here; see `Replica._already_replaced`. The two states have just been merged. */
static bool may_repeat_put(const Node *node, const State *incoming) {
    const Merge *merge = &node->merge;
    Version only = first_version(incoming);
    /* A single version that replaces another put is never hidden, which saves most lookups. */
    if (incoming->version_count == 1 && merge->removed_count &&
        !is_of_put(&merge->removed[0], put_id_of(&only)))
        return false;
    FOR_EACH_VERSION(version, incoming) {
        const Block *remembered =
            find_put(node, hash_key((Slice){put_id_of(&version), PUT_ID_SIZE}));
        uint8_t dot[DOT_SIZE];
        StateView view;
        if (remembered == NULL) continue;
        read_state(remembered, &view);
        copy_dot(dot, &version);
        if (!state_equals(&view, (Slice){dot, DOT_SIZE})) return true;
    }
    return false;
}

/* Handle a state that changes nothing. Only the slow path logs a new hint for such a state. */
static int keep_held(const Node *node, const Row *row, Slice hint_for) {
    PyObject *hints;
    if (hint_for.size == 0) return 1;
    int rc = find_hints(node, row->key, &hints);
    return rc != 1 ? rc : has_hint_for(hints, hint_for);
}

int merge_row(Node *node, const Row *row, Slice hint_for, size_t first) {
    Held held;
    State incoming;
    if (!find_held(node, row, &held) || !parse_state(&incoming, row->value)) return 0;
    if (held.state != NULL && state_equals(&held.view, row->value))
        return keep_held(node, row, hint_for);
    if (held.state == NULL && is_droppable(&incoming, node->expired_ms)) return 0;
    int rc = needs_no_filter(node, row, &incoming);
    if (rc != 1 || (rc = merge_states(&node->merge, held.state, &incoming)) != 1) return rc;
    if (held.state != NULL && may_repeat_put(node, &incoming)) return 0;
    if (node->merge.result == EQUALS_HELD) return keep_held(node, row, hint_for);
    /* Rule new-dots: a writer id of this node may have come back; see `DotAllocator.watch`. */
    if (!is_same_writer(latest_own(node, &node->merge.clock), latest_own(node, held.state)))
        return 0;
    if (would_be_combined(node, row, &held, first)) return 0;
    return apply_merge(node, row, held.entry, row->value, hint_for);
}

/* Write the reply to a merge whose changes start at row `first`. Returns false on error. */
static bool reply_merge(Node *node, const Request *request, size_t first) {
    bool has_changed = node->changes->count > first;
    Buffer *replies = has_changed ? &node->writes : &node->reads;
    if (!end_reply(replies, begin_reply(replies, 2, request, MERGED))) return false;
    return has_changed ? record_write(node, request) : record_read(node, request, request->count);
}

static bool has_room_for_hints(const Node *node, const Request *request) {
    int64_t size = 0;
    for (size_t i = 0; i < request->count; i++) size += (int64_t)request->rows[i].value.size;
    return size <= node->hint_room;
}

bool begin_merge(Node *node, Request *request) {
    if (!begin_changes(node, request)) return false;
    prefetch_put_ids(node, request);
    return true;
}

/* Rule majority-time: return whether the slow path may have to tell the sender of a put this node's
 * time; see `has_old_date`. */
static bool may_have_old_date(const Node *node, Slice state) {
    size_t at = clock_end(state.ptr, state.size);
    while (at != 0 && state.size - at >= VERSION_SIZE) {
        const uint8_t *version = state.ptr + at;
        size_t length = read_u32(version + LENGTH_IN_VERSION);
        bool is_old = read_u64(version + WALL_IN_VERSION) + SKEW_MS < node->wall_ms;
        if (is_old && read_u64(version + EXPIRY_IN_VERSION)) return true;
        if (length > state.size - at - VERSION_SIZE) break;
        at += VERSION_SIZE + length;
    }
    return false;
}

int merge(Node *node, Request *request) {
    if (request->hint_for.size && !has_room_for_hints(node, request)) return 0;
    if (!begin_merge(node, request)) return -1;
    size_t first = node->changes->count;
    for (size_t i = 0; i < request->count; i++) {
        const Row *row = &request->rows[i];
        if (request->has_ttl && row->value.ptr && may_have_old_date(node, row->value)) return 0;
        int rc = merge_row(node, row, request->hint_for, first);
        if (rc != 1) return rc;
    }
    return reply_merge(node, request, first) ? 1 : -1;
}
