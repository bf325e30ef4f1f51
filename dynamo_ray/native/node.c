/* A storage node's fast path: handles simple Mint, Merge and Fetch requests directly from frames.
 *
 * For each batch, call `begin`, then `take` per request, then `end` to get the replies and changes.
 *
 * The results are byte for byte those of the slow path (core/replica/replica.py), but no Python
 * object is created per message. The code works directly on the state machine's tables (table.h)
 * and dicts. A request that turns out to need the slow path leaves them unchanged. */
#include "node.h"

#include <structmember.h>

#include "column.h"
#include "functions.h"
#include "overwrites.h"

static PyTypeObject ReadBatchType;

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

static PyObject *to_bytes(Slice bytes) {
    return PyBytes_FromStringAndSize((const char *)bytes.ptr, (Py_ssize_t)bytes.size);
}

/* Roll back the changes from row `first` on, newest first. Preserves a pending exception. */
static void undo(Node *node, size_t first) {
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

static Table *table_at(Node *node, uint32_t partition) {
    return (Table *)PyList_GET_ITEM(node->maps, partition);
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

/* ---- reply frames */

static size_t begin_reply(Buffer *buffer, size_t fields, const Request *request, uint64_t kind) {
    return begin_frame(buffer, fields, request->call, kind);
}

static bool end_reply(Buffer *buffer, size_t start) {
    if (end_frame(buffer, start)) return true;
    PyErr_NoMemory();
    return false;
}

/* Append a state that was read from a block to a reply, as a msgpack bytes field. */
static void put_state(Buffer *buffer, const StateView *view) {
    size_t size = state_size(view);
    put_bytes_head(buffer, size);
    uint8_t *pos = reserve(buffer, size);
    if (pos == NULL) return;
    memcpy(pos, view->head, view->head_size);
    memcpy(pos + view->head_size, view->rest, view->rest_size);
    buffer->size += size;
}

static bool record_write(Node *node, const Request *request) {
    if (node->write_calls == NULL && (node->write_calls = PyList_New(0)) == NULL) return false;
    PyObject *call = PyLong_FromUnsignedLongLong(request->call);
    bool ok = call != NULL && PyList_Append(node->write_calls, call) == 0;
    Py_XDECREF(call);
    return ok;
}

/* ---- Mint, Merge and Fetch: return 1 if done, 0 if the slow path is needed, and -1 on error */

static Key row_key(const Row *row) { return (Key){row->key, row->hash}; }

/* Hash each row's key and prefetch its state. A lookup follows three pointers, so taking each step
 * for all rows at once overlaps their cache misses. */
static void prefetch_rows(Node *node, Request *request) {
    for (size_t i = 0; i < request->count; i++) {
        Row *row = &request->rows[i];
        row->hash = hash_key(row->key).hash;
        prefetch_key(table_at(node, row->partition), row->hash);
    }
    if (request->count == 1) return;
    const Row *end = request->rows + request->count;
    for (const Row *row = request->rows; row < end; row++)
        prefetch_entry(table_at(node, row->partition), row->hash);
    for (const Row *row = request->rows; row < end; row++)
        prefetch_block(table_at(node, row->partition), row->hash);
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

static int mint(Node *node, Request *request) {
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

/* Record the call id of the request whose reply was just appended to `node->reads`, and the first
 * `count` of its keys, for whose changes the reply must wait. */
static bool record_read(Node *node, const Request *request, size_t count) {
    ReadBatch *batch = node->read_keys;
    if (batch == NULL) {
        batch = node->read_keys = PyObject_New(ReadBatch, &ReadBatchType);
        if (batch == NULL) return false;
        batch->requests = NULL;
        batch->count = batch->cap = 0;
        batch->keys = (Buffer){NULL, 0, 0, false};
    }
    if (batch->count == batch->cap) {
        size_t cap = 2 * batch->cap + 4;
        ReadRequest *grown = PyMem_Realloc(batch->requests, cap * sizeof(ReadRequest));
        if (grown == NULL) return PyErr_NoMemory() != NULL;
        batch->requests = grown;
        batch->cap = cap;
    }
    size_t size = 0;
    for (size_t i = 0; i < count; i++) size += 4 + request->rows[i].key.size;
    uint8_t *pos = reserve(&batch->keys, size);
    if (batch->keys.failed) return PyErr_NoMemory() != NULL;
    for (size_t i = 0; i < count; i++) {
        Slice key = request->rows[i].key;
        write_u32(pos, (uint32_t)key.size);
        memcpy(pos + 4, key.ptr, key.size);
        pos += 4 + key.size;
    }
    batch->keys.size += size;
    batch->requests[batch->count++] = (ReadRequest){request->call, node->reads.size, count};
    return true;
}

/* Decode `count` length-prefixed keys at `*pos` into a list, and advance `*pos` past them. */
static PyObject *next_keys(const uint8_t **pos, size_t count) {
    PyObject *keys = PyList_New((Py_ssize_t)count);
    for (size_t i = 0; keys != NULL && i < count; i++) {
        Slice key = {*pos + 4, read_u32(*pos)};
        PyObject *object = to_bytes(key);
        if (object == NULL) Py_CLEAR(keys);
        else PyList_SET_ITEM(keys, (Py_ssize_t)i, object);
        *pos = key.ptr + key.size;
    }
    return keys;
}

static PyObject *build_read_list(PyObject *owner, int field) {
    const ReadBatch *batch = (const ReadBatch *)owner;
    const uint8_t *pos = batch->keys.ptr;
    PyObject *list = PyList_New((Py_ssize_t)batch->count);
    (void)field;
    for (size_t i = 0; list != NULL && i < batch->count; i++) {
        const ReadRequest *request = &batch->requests[i];
        PyObject *keys = next_keys(&pos, request->keys), *item = NULL;
        if (keys != NULL) item = Py_BuildValue("KnN", (unsigned long long)request->call,
                                               (Py_ssize_t)request->end, keys);
        if (item == NULL) Py_CLEAR(list);
        else PyList_SET_ITEM(list, (Py_ssize_t)i, item);
    }
    return list;
}

static void read_batch_dealloc(ReadBatch *batch) {
    PyMem_Free(batch->requests);
    PyMem_Free(batch->keys.ptr);
    PyObject_Free(batch);
}

static PyTypeObject ReadBatchType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Shown",
    .tp_basicsize = sizeof(ReadBatch),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_dealloc = (destructor)read_batch_dealloc,
};

/* Write the reply to a merge whose changes start at row `first`. Returns false on error. */
static bool reply_merge(Node *node, const Request *request, size_t first) {
    bool has_changed = node->changes->count > first;
    Buffer *replies = has_changed ? &node->writes : &node->reads;
    if (!end_reply(replies, begin_reply(replies, 2, request, MERGED))) return false;
    return has_changed ? record_write(node, request) : record_read(node, request, request->count);
}

static int merge(Node *node, Request *request) {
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

/* Return 1 if the node owns the partition and does not doubt it, 0 if not, and -1 on error. */
static int has_all_data(Node *node, uint32_t partition) {
    enum { UNKNOWN, NO, YES };
    uint8_t *cached = node->complete != NULL ? &node->complete[partition] : NULL;
    if (cached != NULL && *cached != UNKNOWN) return *cached == YES;
    PyObject *number = PyLong_FromUnsignedLong(partition);
    if (number == NULL) return -1;
    int is_owned = PySet_Contains(node->owned, number),
        is_doubted = PySet_Contains(node->doubted, number);
    Py_DECREF(number);
    if (is_owned < 0 || is_doubted < 0) return -1;
    int result = is_owned && !is_doubted;
    if (cached != NULL) *cached = result ? YES : NO;
    return result;
}

/* Clear the cache of `has_all_data` if the owned or doubted set has changed or is mutable. */
static void refresh_cache(Node *node) {
    size_t partitions = (size_t)PyList_GET_SIZE(node->maps);
    if (node->complete != NULL && node->cached_owned == node->owned &&
        node->cached_doubted == node->doubted) return;
    PyMem_Free(node->complete);
    node->complete = NULL;
    Py_CLEAR(node->cached_owned);
    Py_CLEAR(node->cached_doubted);
    if (!PyFrozenSet_CheckExact(node->owned) || !PyFrozenSet_CheckExact(node->doubted)) return;
    node->complete = PyMem_Calloc(partitions + 1, 1);
    node->cached_owned = Py_NewRef(node->owned);
    node->cached_doubted = Py_NewRef(node->doubted);
}

static int fetch(Node *node, Request *request) {
    Buffer *replies = &node->reads;
    prefetch_rows(node, request);
    size_t start = begin_reply(replies, 4, request, FETCHED), size = 0;
    bool is_complete = true;
    put_array(replies, request->count);
    for (size_t i = 0; i < request->count; i++) {
        uint32_t partition = request->rows[i].partition;
        const Block *block = find_block(table_at(node, partition), row_key(&request->rows[i]));
        StateView view;
        if (block != NULL) {
            read_state(block, &view);
            size += state_size(&view);
            if (state_size(&view) > LONG_BYTES || size > node->batch_bytes) return 0;
            put_state(replies, &view);
        } else {
            put_bytes(replies, NULL, 0);
        }
        if (is_complete) {
            int has_all = has_all_data(node, partition);
            if (has_all < 0) return -1;
            is_complete = has_all;
        }
    }
    put_bool(replies, is_complete);
    return end_reply(replies, start) && record_read(node, request, request->count) ? 1 : -1;
}

static int fetch_exact(Node *node, Request *request) {
    size_t start = begin_reply(&node->reads, 4, request, FETCHED_EXACT);
    int rc = put_readings(node, request, &node->reads);
    if (rc != 1) return rc;
    return end_reply(&node->reads, start) && record_read(node, request, 0) ? 1 : -1;
}

/* ---- the interface for Python */

/* Return whether a request passes the checks for deadline, partitions and epochs. */
static bool can_serve(Node *node, const Request *request) {
    uint64_t expires_ms = request->expires_ms;
    if (request->call % 2 == 0) return false; /* a one-way message, or a reply: wire/calls.py */
    if (expires_ms && expires_ms < node->now_ms) return false;
    if (request->kind == MINT) {
        if (!expires_ms || expires_ms > node->now_ms + node->max_mint_ms) return false;
        if (!node->may_mint) return false;
    }
    size_t partitions = (size_t)PyList_GET_SIZE(node->maps);
    for (size_t i = 0; i < request->count; i++) {
        uint32_t partition = request->rows[i].partition;
        if (partition >= partitions) return false;
        if (!Py_IS_TYPE(PyList_GET_ITEM(node->maps, partition), &TableType)) return false;
        PyObject *epoch = PyTuple_GET_ITEM(node->epochs, partition);
        if (epoch == Py_None) return false; /* a slot of this partition is moving */
        if (memcmp(PyBytes_AS_STRING(epoch), request->epoch.ptr, EPOCH_SIZE) != 0) return false;
    }
    return true;
}

int handle_request(Node *node, const uint8_t *payload, size_t size) {
    Request *request = &node->request;
    size_t reads = node->reads.size, writes = node->writes.size;
    int rc = 0;
    /* Once the buffered replies exceed `batch_bytes`, the slow path applies flow control. */
    if (reads + writes <= node->batch_bytes &&
        read_request(request, payload, size) && can_serve(node, request))
        rc = request->kind == MINT    ? mint(node, request)
             : request->kind == MERGE ? merge(node, request)
             : request->kind == FETCH ? fetch(node, request) : fetch_exact(node, request);
    if (rc != 1) { /* remove a partial answer */
        node->reads.size = reads;
        node->writes.size = writes;
    }
    return rc;
}

static bool get_buffer(Node *node, PyObject *arg, Py_buffer *bytes) {
    if (node->in_batch) return PyObject_GetBuffer(arg, bytes, PyBUF_SIMPLE) == 0;
    PyErr_SetString(PyExc_RuntimeError, "take() must be called between begin() and end()");
    return false;
}

static PyObject *node_take(Node *node, PyObject *payload) {
    Py_buffer bytes;
    if (!get_buffer(node, payload, &bytes)) return NULL;
    int rc = handle_request(node, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return rc < 0 ? NULL : PyBool_FromLong(rc);
}

static PyObject *node_take_frames(Node *node, PyObject *chunk) {
    Py_buffer bytes;
    if (!get_buffer(node, chunk, &bytes)) return NULL;
    const uint8_t *pos = bytes.buf, *end = pos + bytes.len;
    Slice payload;
    int rc = 1;
    while (rc == 1 && (payload = frame_payload(pos, (size_t)(end - pos))).ptr != NULL) {
        rc = handle_request(node, payload.ptr, payload.size);
        if (rc == 1) pos = payload.ptr + payload.size;
    }
    size_t consumed = (size_t)(pos - (const uint8_t *)bytes.buf);
    PyBuffer_Release(&bytes);
    return rc < 0 ? NULL : PyLong_FromSize_t(consumed);
}

void clear_results(Node *node) {
    Py_CLEAR(node->changes);
    Py_CLEAR(node->read_keys);
    Py_CLEAR(node->write_calls);
    clear_buffer(&node->reads);
    clear_buffer(&node->writes);
}

static void clear_batch(Node *node) {
    node->in_batch = false;
    clear_results(node);
    Py_CLEAR(node->deleted);
    Py_CLEAR(node->young);
    Py_CLEAR(node->old);
    Py_CLEAR(node->owned);
    Py_CLEAR(node->doubted);
    Py_CLEAR(node->epochs);
    Py_CLEAR(node->hints);
    if (node->lives.obj != NULL) PyBuffer_Release(&node->lives);
}

void undo_batch(Node *node) {
    undo(node, 0);
    clear_batch(node);
}

static PyObject *node_begin(Node *node, PyObject *args) {
    PyObject *lives, *deleted, *young, *old, *owned, *doubted, *epochs, *hints;
    const char *prefix;
    Py_ssize_t prefix_size;
    unsigned long long now_ms, wall_ms, max_mint_ms, batch_bytes;
    if (!PyArg_ParseTuple(args, "y#OO!O!O!OOO!O!KKKK", &prefix, &prefix_size, &lives, &PySet_Type,
                          &deleted, &TableType, &young, &TableType, &old, &owned, &doubted,
                          &PyTuple_Type, &epochs, &PyDict_Type, &hints, &now_ms, &wall_ms,
                          &max_mint_ms, &batch_bytes))
        return NULL;
    bool valid = (prefix_size == 0 || prefix_size == PREFIX_SIZE) && PyAnySet_Check(owned) &&
                PyAnySet_Check(doubted) &&
                PyTuple_GET_SIZE(epochs) == PyList_GET_SIZE(node->maps);
    if (!valid) {
        PyErr_SetString(PyExc_ValueError,
            "begin() needs an empty or 22-byte writer prefix, sets of owned and doubted "
            "partitions, and one epoch per partition");
        return NULL;
    }
    clear_batch(node);
    if (PyObject_GetBuffer(lives, &node->lives, PyBUF_WRITABLE)) return NULL;
    if (node->lives.len != sizeof(uint64_t)) {
        clear_batch(node);
        PyErr_SetString(PyExc_ValueError, "the life counter must be a buffer of 64 bits");
        return NULL;
    }
    node->deleted = Py_NewRef(deleted);
    node->young = (Table *)Py_NewRef(young);
    node->old = (Table *)Py_NewRef(old);
    node->owned = Py_NewRef(owned);
    node->doubted = Py_NewRef(doubted);
    node->epochs = Py_NewRef(epochs);
    refresh_cache(node);
    node->hints = Py_NewRef(hints);
    node->now_ms = now_ms;
    node->wall_ms = wall_ms;
    node->max_mint_ms = max_mint_ms;
    node->batch_bytes = batch_bytes;
    node->may_mint = prefix_size > 0;
    memcpy(node->prefix, prefix, (size_t)prefix_size);
    node->in_batch = true;
    Py_RETURN_NONE;
}

static PyObject *buffer_bytes(const Buffer *buffer) {
    return PyBytes_FromStringAndSize((const char *)buffer->ptr, (Py_ssize_t)buffer->size);
}

static PyObject *node_end(Node *node, PyObject *Py_UNUSED(unused)) {
    if (!node->in_batch) {
        PyErr_SetString(PyExc_RuntimeError, "end() was called without begin()");
        return NULL;
    }
    PyObject *read_keys = node->read_keys == NULL
                              ? PyList_New(0)
                              : new_column((PyObject *)node->read_keys, 0,
                                           (Py_ssize_t)node->read_keys->count, build_read_list);
    PyObject *results = PyObject_CallFunction(
        node->results, "NNNNO", buffer_bytes(&node->reads), read_keys, buffer_bytes(&node->writes),
        node->write_calls != NULL ? Py_NewRef(node->write_calls) : PyList_New(0),
        change_count(node) ? (PyObject *)node->changes : Py_None);
    if (results == NULL) undo(node, 0); /* the maps must not keep unlogged changes */
    clear_batch(node);
    return results;
}

static PyObject *node_record_latency(Node *node, PyObject *const *args, Py_ssize_t count) {
    uint64_t counts[3] = {0, 0, 0};
    if (count != 2 || !PyBytes_CheckExact(args[0])) {
        PyErr_SetString(PyExc_TypeError,
            "record_latency() takes the reply frames as bytes, and seconds");
        return NULL;
    }
    double seconds = PyFloat_AsDouble(args[1]);
    if (PyErr_Occurred()) return NULL;
    const uint8_t *pos = (const uint8_t *)PyBytes_AS_STRING(args[0]),
        *end = pos + PyBytes_GET_SIZE(args[0]);
    while (end - pos > FRAME_HEAD) {
        size_t size = read_u32(pos + 4);
        if (size > (size_t)(end - pos) - FRAME_HEAD) break;
        Reader reader = {pos + FRAME_HEAD, pos + FRAME_HEAD + size, false};
        read_array(&reader);
        read_uint(&reader); /* the call */
        uint64_t kind = read_uint(&reader);
        if (kind == FETCHED_EXACT) kind = FETCHED;
        if (kind >= MINTED && kind <= FETCHED) counts[kind - MINTED]++;
        pos += FRAME_HEAD + size;
    }
    for (int i = 0; i < 3; i++)
        if (counts[i]) hist_record(&node->latency[i], seconds, counts[i]);
    Py_RETURN_NONE;
}

static PyObject *node_latencies(Node *node, PyObject *Py_UNUSED(unused)) {
    return Py_BuildValue("NNN", hist_to_tuple(&node->latency[0]), hist_to_tuple(&node->latency[1]),
                         hist_to_tuple(&node->latency[2]));
}

static int node_init(Node *node, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    PyObject *maps, *results;
    if (!PyArg_ParseTuple(args, "O!O", &PyList_Type, &maps, &results)) return -1;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(maps); i++)
        if (!Py_IS_TYPE(PyList_GET_ITEM(maps, i), &TableType)) {
            PyErr_SetString(PyExc_TypeError, "all maps must be native tables");
            return -1;
        }
    Py_XSETREF(node->maps, Py_NewRef(maps));
    Py_XSETREF(node->results, Py_NewRef(results));
    return 0;
}

static void node_dealloc(Node *node) {
    clear_batch(node);
    clear_node_lease(&node->lease);
    clear_exact_keys(&node->exact);
    Py_CLEAR(node->maps);
    Py_CLEAR(node->results);
    PyMem_Free(node->request.rows);
    Py_CLEAR(node->cached_owned);
    Py_CLEAR(node->cached_doubted);
    PyMem_Free(node->complete);
    PyMem_Free(node->operations);
    PyMem_Free(node->reads.ptr);
    PyMem_Free(node->writes.ptr);
    Py_TYPE(node)->tp_free(node);
}

static PyMethodDef node_methods[] = {
    {"begin", (PyCFunction)node_begin, METH_VARARGS,
     "Start a batch with the node's current state."},
    {"begin_exact", (PyCFunction)node_begin_exact, METH_VARARGS,
     "Start to answer quorum reads of exact keys."},
    {"take", (PyCFunction)node_take, METH_O,
     "Process the request in a frame's payload. Return False if it needs the slow path."},
    {"take_frames", (PyCFunction)node_take_frames, METH_O,
     "Process request frames until one needs the slow path. Return the bytes consumed."},
    {"end", (PyCFunction)node_end, METH_NOARGS,
     "Finish the batch, and return its replies and changes as FastResults."},
    {"record_latency", (PyCFunction)(void (*)(void))node_record_latency, METH_FASTCALL,
     "Record the given latency, in seconds, for each of the given reply frames."},
    {"latencies", (PyCFunction)node_latencies, METH_NOARGS,
     "Return the latency histograms of mints, merges and fetches."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef node_members[] = {
    {"changes", T_OBJECT, offsetof(Node, changes), READONLY, "The current batch's changes."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject NodeType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Node",
    .tp_doc = "A storage node's fast path for simple mints, merges and fetches.",
    .tp_basicsize = sizeof(Node),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)node_init,
    .tp_dealloc = (destructor)node_dealloc,
    .tp_methods = node_methods,
    .tp_members = node_members,
};

int add_node(PyObject *module) {
    PyTypeObject *types[] = {&ReadBatchType, &ColumnType, &ChangesType};
    for (size_t i = 0; i < sizeof types / sizeof *types; i++)
        if (PyType_Ready(types[i])) return -1;
    return PyModule_AddType(module, &NodeType);
}
