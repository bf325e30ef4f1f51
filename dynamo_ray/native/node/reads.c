/* A storage node's fetches, and the record of which keys its replies show. */
#include "node/node.h"

#include "hash/hashes.h"
#include "table/column.h"
#include "versions/digests.h"

/* Hash each row's key and prefetch its state. A lookup follows three pointers, so taking each step
 * for all rows at once overlaps their cache misses. */
void prefetch_rows(Node *node, Request *request) {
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

void put_state(Buffer *buffer, const StateView *view) {
    size_t size = state_size(view);
    put_bytes_head(buffer, size);
    uint8_t *pos = reserve(buffer, size);
    if (pos == NULL) return;
    memcpy(pos, view->head, view->head_size);
    memcpy(pos + view->head_size, view->rest, view->rest_size);
    buffer->size += size;
}

/* Record the call id of the request whose reply was just appended to `node->reads`, and the first
 * `count` of its keys, for whose changes the reply must wait. */
bool record_read(Node *node, const Request *request, size_t count) {
    if (node->read_keys == NULL)
        node->read_keys = (ReadBatch *)PyType_GenericAlloc(&ReadBatchType, 0);
    ReadBatch *batch = node->read_keys;
    if (batch == NULL) return false;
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
        set_or_clear(&keys, i, to_bytes(key));
        *pos = key.ptr + key.size;
    }
    return keys;
}

PyObject *build_read_list(PyObject *owner, int Py_UNUSED(field)) {
    const ReadBatch *batch = (const ReadBatch *)owner;
    const uint8_t *pos = batch->keys.ptr;
    PyObject *list = PyList_New((Py_ssize_t)batch->count);
    for (size_t i = 0; list != NULL && i < batch->count; i++) {
        const ReadRequest *request = &batch->requests[i];
        PyObject *item = Py_BuildValue("KnN", (unsigned long long)request->call,
                                       (Py_ssize_t)request->end, next_keys(&pos, request->keys));
        set_or_clear(&list, i, item);
    }
    return list;
}

static void read_batch_dealloc(ReadBatch *batch) {
    PyMem_Free(batch->requests);
    PyMem_Free(batch->keys.ptr);
    PyObject_Free(batch);
}

PyTypeObject ReadBatchType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.ReadBatch",
    .tp_basicsize = sizeof(ReadBatch),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_dealloc = (destructor)read_batch_dealloc,
};

int has_all_data(Node *node, uint32_t partition) {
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
void refresh_cache(Node *node) {
    size_t partitions = (size_t)PyList_GET_SIZE(node->maps);
    if (node->complete != NULL && node->cached_owned == node->owned &&
        node->cached_doubted == node->doubted)
        return;
    PyMem_Free(node->complete);
    node->complete = NULL;
    Py_CLEAR(node->cached_owned);
    Py_CLEAR(node->cached_doubted);
    if (!PyFrozenSet_CheckExact(node->owned) || !PyFrozenSet_CheckExact(node->doubted)) return;
    node->complete = PyMem_Calloc(partitions + 1, 1);
    node->cached_owned = Py_NewRef(node->owned);
    node->cached_doubted = Py_NewRef(node->doubted);
}

static void put_clock(Buffer *buffer, const State *state) {
    static const uint8_t no_versions[CLOCK_AT - VERSIONS_AT] = {0};
    put_bytes_head(buffer, CLOCK_AT + clock_entries(state).size);
    append_bytes(buffer, (Slice){state->head, VERSIONS_AT});
    append_bytes(buffer, (Slice){no_versions, sizeof no_versions});
    append_bytes(buffer, clock_entries(state));
}

/* See `DotAllocator.next_tickets`. */
static void put_tickets(Buffer *buffer, Node *node, size_t count) {
    uint8_t issuer[PUT_ID_SIZE], first[PUT_ID_SIZE];
    uint64_t *last = last_key_epoch(node) + 1;
    blake2b_16(issuer, NULL, &(Slice){node->prefix, PREFIX_SIZE}, 1);
    write_u64(first + PUT_ID_SIZE - 8, *last + 1);
    memcpy(first, issuer, ISSUER_SIZE);
    *last += count;
    put_bytes(buffer, first, PUT_ID_SIZE);
}

int fetch(Node *node, Request *request) {
    if (request->only_clocks && !node->may_mint) return 0;
    Buffer *replies = &node->reads;
    prefetch_rows(node, request);
    size_t start = begin_reply(replies, 4 + request->only_clocks, request, FETCHED), size = 0;
    bool is_complete = true;
    put_array(replies, request->count);
    for (size_t i = 0; i < request->count; i++) {
        uint32_t partition = request->rows[i].partition;
        const Block *block = find_block(table_at(node, partition), row_key(&request->rows[i]));
        StateView view;
        if (block != NULL) {
            read_state(block, &view);
            State state;
            if (request->only_clocks && !parse_stored_state(&state, &view)) return 0;
            size +=
                request->only_clocks ? CLOCK_AT + clock_entries(&state).size : state_size(&view);
            if (size > node->limits.batch_bytes) return 0;
            if (request->only_clocks) put_clock(replies, &state);
            else if (state_size(&view) <= request->digest_above) put_state(replies, &view);
            else if (parse_stored_state(&state, &view)) put_digest(replies, &state);
            else return 0;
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
    if (request->only_clocks) put_tickets(replies, node, request->count);
    return end_reply(replies, start) && record_read(node, request, request->count) ? 1 : -1;
}

int fetch_exact(Node *node, Request *request) {
    size_t start = begin_reply(&node->reads, 4, request, FETCHED_EXACT);
    int rc = put_read_replies(node, request, &node->reads);
    if (rc != 1) return rc;
    return end_reply(&node->reads, start) && record_read(node, request, 0) ? 1 : -1;
}
