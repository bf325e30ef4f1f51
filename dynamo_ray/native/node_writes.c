/* A storage node's mints and merges, and their rollback. The handlers return 1 if done, 0 if the
 * slow path is needed, and -1 on error. */
#include "node.h"

#include "overwrites.h"

static uint64_t *last_life(Node *node) { return node->lives.buf; }

/* ---- changes */

/* Reserve space for `rows` more changes with `bytes` bytes of states. Returns false on error. */
static bool reserve_changes(Node *node, size_t rows, size_t bytes) {
    if (node->changes == NULL) node->changes = new_changes(node->hints);
    Changes *changes = node->changes;
    if (changes == NULL || !reserve_change_rows(changes, rows)) return false;
    if (reserve(&changes->states, bytes + 1) != NULL) return true; /* 0 bytes could return NULL */
    PyErr_NoMemory();
    return false;
}

static Key key_at(const Changes *changes, size_t row) {
    return (Key){changed_key(changes, row), changes->rows[row].hash};
}

/* Parse a stored state. Returns false unless it has a single version, which refers to `view`. */
static bool read_held(const Block *block, StateView *view, SingleVersion *held) {
    read_state(block, view);
    return read_single_version(held, view->head, state_size(view));
}

/* Undo `save_dot`: restore the dot, if any, that was stored under the replaced state's put id. */
static void restore_dot(Node *node, const Change *change) {
    StateView view;
    SingleVersion before;
    read_held(change->before, &view, &before);
    Key id = hash_key((Slice){put_id_of(&before), PUT_ID_SIZE});
    Block *dot;
    if (change->old_dot != NULL)
        put_block(node->young, id, change->old_dot, &dot); /* no malloc */
    else dot = remove_block(node->young, id);
    if (dot != NULL) free_block(dot);
}

/* Roll back the changes from row `first` on, newest first. Preserves a pending exception. */
void undo(Node *node, size_t first) {
    PyObject *type, *value, *trace;
    Changes *changes = node->changes;
    if (change_count(node) <= first) return;
    PyErr_Fetch(&type, &value, &trace);
    while (changes->count > first) {
        size_t row = changes->count - 1;
        Change *change = &changes->rows[row];
        Block *after;
        size_t content = change->table->content;
        if (change->before != NULL)
            put_block(change->table, key_at(changes, row), change->before, &after); /* no malloc */
        else
            after = remove_block(change->table, key_at(changes, row));
        if (after != NULL) free_block(after);
        changes->growth += (int64_t)change->table->content - (int64_t)content;
        if (change->dot_saved) restore_dot(node, change);
        if (change->was_deleted) {
            PyObject *key = to_bytes(changed_key(changes, row));
            if (key != NULL) PySet_Add(node->deleted, key);
            Py_XDECREF(key);
            PyErr_Clear();
        }
        Py_DECREF(change->table);
        changes->count--;
        changes->keys.size = key_start(changes, row);
        changes->states.size = state_start(changes, row);
    }
    PyErr_Restore(type, value, trace);
}

/* Return 1 if this node deleted the key, so that its next mint needs a new writer id
 * (core/replica/lives.py). Returns 0 if not, and -1 on error. */
static int is_deleted(Node *node, Slice key) {
    if (PySet_GET_SIZE(node->deleted) == 0) return 0;
    PyObject *object = to_bytes(key);
    int found = object == NULL ? -1 : PySet_Contains(node->deleted, object);
    Py_XDECREF(object);
    return found;
}

static bool clear_deleted(Node *node, Slice key) {
    PyObject *object = to_bytes(key);
    int rc = object == NULL ? -1 : PySet_Discard(node->deleted, object);
    Py_XDECREF(object);
    return rc >= 0;
}

/* Store the replaced state's dot under its put id, so that a retry of that put is recognised. */
static bool save_dot(Node *node, Change *change, const SingleVersion *before) {
    Slice id = {put_id_of(before), PUT_ID_SIZE};
    uint8_t encoded[DOT_SIZE];
    copy_dot(encoded, before);
    Block *dot = new_block(id, (Slice){encoded, DOT_SIZE}, NULL);
    if (dot == NULL) return false;
    change->dot_saved = put_block(node->young, hash_key(id), dot, &change->old_dot);
    if (!change->dot_saved) free_block(dot);
    return change->dot_saved;
}

/* Store a key's new state, which the caller wrote just past the end of `changes->states`. `entry`
 * and `before` are the old table entry and state, or NULL for a new key. On error, returns false,
 * and the caller must call `undo`. */
static bool store_state(Node *node, const Row *row, Key key, Block **entry,
                        const SingleVersion *before, size_t size) {
    Changes *changes = node->changes;
    Table *table = table_at(node, row->partition);
    Slice state = {changes->states.ptr + changes->states.size, size};
    int was_deleted = before == NULL ? is_deleted(node, row->key) : 0;
    uint8_t *copy = was_deleted < 0 ? NULL : reserve(&changes->keys, row->key.size + 1);
    if (copy == NULL) {
        if (!PyErr_Occurred()) PyErr_NoMemory();
        return false;
    }
    Block *block = new_block(row->key, state, NULL), *old = NULL;
    if (block == NULL) return false;
    size_t content = table->content;
    if (entry != NULL) {
        old = replace_block(table, entry, block);
    } else if (!add_block(table, key, block)) {
        free_block(block);
        return false;
    }
    memcpy(copy, row->key.ptr, row->key.size);
    changes->keys.size += row->key.size;
    changes->states.size += size;
    changes->growth += (int64_t)table->content - (int64_t)content;
    Change *rec = &changes->rows[changes->count++];
    *rec = (Change){(Table *)Py_NewRef((PyObject *)table), old, NULL, changes->keys.size,
                    changes->states.size, row->partition, key.hash, false, was_deleted == 1};
    if (before != NULL) return save_dot(node, rec, before);
    return was_deleted == 0 || clear_deleted(node, row->key);
}

/* ---- Mint and Merge */

static bool record_write(Node *node, const Request *request) {
    if (node->write_calls == NULL && (node->write_calls = PyList_New(0)) == NULL) return false;
    PyObject *call = PyLong_FromUnsignedLongLong(request->call);
    bool ok = call != NULL && PyList_Append(node->write_calls, call) == 0;
    Py_XDECREF(call);
    return ok;
}

/* Prefetch the index cells that `save_dot` will need for the put ids of the replaced states. */
static void prefetch_put_ids(Node *node, const Request *request) {
    for (size_t i = 0; i < request->count; i++) {
        const Row *row = &request->rows[i];
        const Block *block = find_block(table_at(node, row->partition), row_key(row));
        Slice id = block != NULL ? block_put_id(block) : (Slice){NULL, 0};
        if (id.ptr != NULL) prefetch_key(node->young, hash_key(id).hash);
    }
}

enum { OPERATION_HEAD = PUT_ID_SIZE + 7 };

/* Write the header that operation_id (core/versions/mint.py) hashes before a put's value. */
static void write_head(uint8_t head[OPERATION_HEAD], const Row *row) {
    memcpy(head, row->put_id.ptr, PUT_ID_SIZE);
    memcpy(head + PUT_ID_SIZE, "0.0.-1.", 7); /* kind VALUE, no TTL, no context */
}

/* Compute the stored put ids of one row, or four if their values are small. Returns how many. */
static size_t hash_puts(StoredId *operations, const Row *rows, size_t count) {
    uint8_t blocks[HASH_LANES][HASH_BLOCK], result[HASH_LANES][PUT_ID_SIZE], head[OPERATION_HEAD];
    size_t sizes[HASH_LANES];
    bool all_short = count >= HASH_LANES;
    for (size_t i = 0; all_short && i < HASH_LANES; i++) {
        Slice value = rows[i].value;
        sizes[i] = OPERATION_HEAD + value.size;
        all_short = sizes[i] <= HASH_BLOCK;
        if (!all_short) break;
        write_head(blocks[i], &rows[i]);
        memcpy(blocks[i] + OPERATION_HEAD, value.ptr, value.size);
        memset(blocks[i] + sizes[i], 0, HASH_BLOCK - sizes[i]);
    }
    if (!all_short) {
        write_head(head, rows);
        blake2b_16(operations->id, head, sizeof head, rows->value.ptr, rows->value.size);
        return 1;
    }
    blake2b_16_x4(result, NULL, (const uint8_t(*)[HASH_BLOCK])blocks, sizes);
    for (size_t i = 0; i < HASH_LANES; i++) memcpy(operations[i].id, result[i], PUT_ID_SIZE);
    return HASH_LANES;
}

static bool hash_put_ids(Node *node, const Request *request) {
    if (request->count > node->op_cap) {
        StoredId *grown = PyMem_Realloc(node->operations, request->count * sizeof(StoredId));
        if (grown == NULL) return PyErr_NoMemory() != NULL;
        node->operations = grown;
        node->op_cap = request->count;
    }
    for (size_t i = 0; i < request->count;)
        i += hash_puts(&node->operations[i], &request->rows[i], request->count - i);
    for (size_t i = 0; i < request->count; i++) {
        StoredId *op = &node->operations[i];
        op->hash = hash_key((Slice){op->id, PUT_ID_SIZE}).hash;
        prefetch_key(node->young, op->hash);
        prefetch_key(node->old, op->hash);
    }
    return true;
}

static int mint_row(Node *node, const Row *row, const StoredId *op) {
    Key id = {{op->id, PUT_ID_SIZE}, op->hash}, key = row_key(row);
    if (find_entry(node->young, id) != NULL || find_entry(node->old, id) != NULL) return 0;
    Block **entry = find_entry(table_at(node, row->partition), key);
    StateView view;
    SingleVersion held;
    if (entry != NULL) {
        if (!read_held(*entry, &view, &held) || knows_put(&held, op->id)) return 0;
        int deleted = is_deleted(node, row->key);
        if (deleted) return deleted < 0 ? -1 : 0;
    }
    Buffer *states = &node->changes->states;
    const SingleVersion *before = entry != NULL ? &held : NULL;
    NewVersion version = {op->id, row->value, node->wall_ms};
    size_t size = write_overwrite(states, before, &version, node->prefix, last_life(node));
    if (size == 0) {
        states->failed = false;
        PyErr_NoMemory();
        return -1;
    }
    return store_state(node, row, key, entry, before, size) ? 1 : -1;
}

static size_t values_size(const Request *request) {
    size_t size = 0;
    for (size_t i = 0; i < request->count; i++) size += request->rows[i].value.size;
    return size;
}

/* Write the reply to a mint whose changes start at row `first`. Returns false on error. */
static bool reply_mint(Node *node, const Request *request, size_t first) {
    const Changes *changes = node->changes;
    size_t start = begin_reply(&node->writes, 5, request, MINTED);
    put_array(&node->writes, request->count);
    for (size_t i = first; i < changes->count; i++) {
        Slice state = changed_state(changes, i);
        put_bytes(&node->writes, state.ptr, state.size);
    }
    put_array(&node->writes, 0); /* no contexts: each is the clock of its state */
    put_array(&node->writes, 0); /* no error codes: all keys succeeded */
    return end_reply(&node->writes, start) && record_write(node, request);
}

int mint(Node *node, Request *request) {
    if (!reserve_changes(node, request->count, values_size(request) + request->count * PAYLOAD_AT))
        return -1;
    prefetch_rows(node, request);
    if (!hash_put_ids(node, request)) return -1;
    prefetch_put_ids(node, request);
    size_t first = node->changes->count;
    uint64_t life = *last_life(node);
    int rc = 1;
    for (size_t i = 0; rc == 1 && i < request->count; i++)
        rc = mint_row(node, &request->rows[i], &node->operations[i]);
    if (rc == 1 && !reply_mint(node, request, first)) rc = -1;
    if (rc != 1) { /* roll back, so that only answered requests are logged */
        undo(node, first);
        *last_life(node) = life;
    }
    return rc;
}

/* Merge one key. Returns 1 if stored, 2 if already present, 0 for the slow path, -1 on error. */
static int merge_row(Node *node, const Row *row) {
    const uint8_t *state = row->value.ptr;
    size_t size = row->value.size;
    if (size < PAYLOAD_AT) return 0;
    Key key = row_key(row);
    Block **entry = find_entry(table_at(node, row->partition), key);
    const uint8_t *prefix = node->may_mint ? node->prefix : NULL;
    StateView view;
    SingleVersion held, incoming;
    if (entry == NULL) {
        if (prefix != NULL && memmem(state, size, prefix, PREFIX_SIZE) != NULL) return 0;
    } else {
        bool is_single = read_held(*entry, &view, &held);
        if (state_equals(&view, row->value)) return 2;
        if (!is_single || !read_single_version(&incoming, state, size)) return 0;
        if (!supersedes(&incoming, &held, prefix)) return 0;
    }
    Buffer *states = &node->changes->states;
    memcpy(states->ptr + states->size, state, size);
    return store_state(node, row, key, entry, entry != NULL ? &held : NULL, size) ? 1 : -1;
}

/* Write the reply to a merge whose changes start at row `first`. Returns false on error. */
static bool reply_merge(Node *node, const Request *request, size_t first) {
    bool has_changed = node->changes->count > first;
    Buffer *replies = has_changed ? &node->writes : &node->reads;
    if (!end_reply(replies, begin_reply(replies, 2, request, MERGED))) return false;
    return has_changed ? record_write(node, request) : record_read(node, request, request->count);
}

int merge(Node *node, Request *request) {
    if (!reserve_changes(node, request->count, values_size(request))) return -1;
    prefetch_rows(node, request);
    prefetch_put_ids(node, request);
    size_t first = node->changes->count;
    int rc = 1;
    for (size_t i = 0; rc > 0 && i < request->count; i++) rc = merge_row(node, &request->rows[i]);
    if (rc > 0) rc = reply_merge(node, request, first) ? 1 : -1;
    if (rc < 1) undo(node, first);
    return rc;
}
