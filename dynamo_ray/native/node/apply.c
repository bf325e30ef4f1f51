/* Applies a merged state to a storage node's tables and hints, and rolls such changes back. */
#include "node/node.h"

/* ---- hints */

int find_hints(const Node *node, Slice key, PyObject **owners) {
    *owners = NULL;
    if (PyDict_GET_SIZE(node->hints) == 0) return 1;
    PyObject *object = to_bytes(key);
    if (object != NULL) *owners = PyDict_GetItemWithError(node->hints, object);
    Py_XDECREF(object);
    if (*owners == NULL) return PyErr_Occurred() ? -1 : 1;
    return PyBytes_CheckExact(*owners);
}

bool has_hint_for(PyObject *owners, Slice owner) {
    Slice ids = owners != NULL ? slice_of(owners) : (Slice){NULL, 0};
    for (size_t at = 0; at + NODE_ID_SIZE <= ids.size; at += NODE_ID_SIZE)
        if (memcmp(ids.ptr + at, owner.ptr, NODE_ID_SIZE) == 0) return true;
    return false;
}

/* Rule copy-with-hint: add a hint for `owner` to the last change, whose state has `size` bytes. */
static bool add_hint(Node *node, Slice owner, size_t size) {
    Changes *changes = node->changes;
    size_t row = changes->count - 1;
    Change *change = &changes->rows[row];
    HintedCopy *copy = (HintedCopy *)reserve_or_raise(&changes->hinted, sizeof *copy);
    if (copy == NULL) return false;
    if (!has_hint_for(change->old_hints, owner)) {
        PyObject *hints = change->old_hints != NULL ? Py_NewRef(change->old_hints)
                                                    : PyBytes_FromStringAndSize(NULL, 0);
        PyBytes_ConcatAndDel(&hints, to_bytes(owner));
        PyObject *key = hints == NULL ? NULL : to_bytes(changed_key(changes, row));
        if (key == NULL || PyDict_SetItem(node->hints, key, hints)) {
            Py_XDECREF(key);
            Py_XDECREF(hints);
            return false;
        }
        change->hinted_key = key;
        Py_XSETREF(change->hints, hints);
    }
    *copy = (HintedCopy){.row = row, .size = size};
    memcpy(copy->owner, owner.ptr, NODE_ID_SIZE);
    changes->hinted.size += sizeof *copy;
    node->hint_room -= (int64_t)size;
    return true;
}

/* Undo `add_hint` for the change in `row`. The key is in the dict, so this needs no memory. */
static void remove_hint(Node *node, size_t row) {
    Changes *changes = node->changes;
    const Change *change = &changes->rows[row];
    size_t count = hinted_count(changes);
    if (count && hinted_at(changes, count - 1)->row == row) {
        node->hint_room += (int64_t)hinted_at(changes, count - 1)->size;
        changes->hinted.size -= sizeof(HintedCopy);
    }
    if (change->hinted_key == NULL) return;
    if (change->old_hints != NULL)
        PyDict_SetItem(node->hints, change->hinted_key, change->old_hints);
    else PyDict_DelItem(node->hints, change->hinted_key);
}

/* ---- put ids */

/* Rule known-outcomes: keep a removed version's dot under its put id, to recognise a retry.
 * Returns 1, 0 if the put id is in use, or -1 on error. */
static int remember_put(Node *node, const Row *row, const Version *removed) {
    Changes *changes = node->changes;
    Change *change = &changes->rows[changes->count - 1];
    Slice put_id = {put_id_of(removed), PUT_ID_SIZE};
    Key id = change->before == row->held ? (Key){put_id, row->held_put_hash} : hash_key(put_id);
    assert(id.hash == hash_key(put_id).hash);
    uint8_t dot[DOT_SIZE];
    if (find_entry(node->young, id) != NULL) return 0;
    if (reserve_or_raise(&changes->put_ids, PUT_ID_SIZE) == NULL) return -1;
    copy_dot(dot, removed);
    Block *block = new_block(id.bytes, (Slice){dot, DOT_SIZE}, NULL);
    if (block == NULL || !add_block(node->young, id, block)) return -1;
    append_bytes(&changes->put_ids, id.bytes);
    change->removed_count++;
    return 1;
}

static void forget_puts(Node *node, const Change *change) {
    Buffer *ids = &node->changes->put_ids;
    for (size_t i = 0; i < change->removed_count; i++) {
        ids->size -= PUT_ID_SIZE;
        free_block(remove_block(node->young, hash_key((Slice){ids->ptr + ids->size, PUT_ID_SIZE})));
    }
}

/* ---- states */

/* Store a key's new state, and append the change with its log record: the state or `delta`.
 * `object` is the state as bytes, or NULL. Returns false, and changes nothing, on error. */
static bool store_state(Node *node, const Row *row, Block **entry, Slice state, PyObject *object,
                        Slice delta) {
    Changes *changes = node->changes;
    Table *table = table_at(node, row->partition);
    /* As in `Replica._store`. */
    bool logs_delta = state.size > node->limits.delta_threshold && 2 * delta.size <= state.size;
    Slice record = logs_delta ? delta : state;
    uint8_t *logged = reserve_or_raise(&changes->records, record.size);
    if (logged == NULL || reserve_or_raise(&changes->keys, row->key.size) == NULL) return false;
    Block *block = new_block(row->key, state, object), *before = NULL;
    if (block == NULL) return false;
    size_t content = table->content;
    if (entry != NULL) before = replace_block(table, entry, block);
    else if (!add_block(table, row_key(row), block)) return false;
    append_bytes(&changes->keys, row->key);
    append_bytes(&changes->records, record);
    if (logs_delta) logged[0] = DELTA_RECORD;
    changes->growth += (int64_t)table->content - (int64_t)content;
    CHECK(changes->count < changes->cap && (object != NULL || !logs_delta));
    changes->rows[changes->count++] = (Change){.table = (Table *)Py_NewRef((PyObject *)table),
                                               .before = before,
                                               .after = logs_delta ? Py_NewRef(object) : NULL,
                                               .key_end = changes->keys.size,
                                               .record_end = changes->records.size,
                                               .partition = row->partition,
                                               .hash = row->hash};
    return true;
}

static bool store_merged(Node *node, const Row *row, Block **entry, Slice delta) {
    const Merge *merge = &node->merge;
    if (merge->result == EQUALS_OTHER) return store_state(node, row, entry, delta, NULL, delta);
    PyObject *state = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)merge->size);
    if (state == NULL) return false;
    write_merged((uint8_t *)PyBytes_AS_STRING(state), merge);
    bool ok = store_state(node, row, entry, slice_of(state), state, delta);
    Py_DECREF(state);
    return ok;
}

int apply_merge(Node *node, const Row *row, Block **entry, Slice delta, Slice hint_for) {
    const Merge *merge = &node->merge;
    PyObject *hints;
    int rc = find_hints(node, row->key, &hints);
    if (rc != 1) return rc;
    if (!store_merged(node, row, entry, delta)) return -1;
    Change *change = &node->changes->rows[node->changes->count - 1];
    change->old_hints = Py_XNewRef(hints);
    change->hints = Py_XNewRef(hints);
    for (size_t i = 0; rc == 1 && i < merge->removed_count; i++)
        rc = remember_put(node, row, &merge->removed[i]);
    return rc == 1 && hint_for.size && !add_hint(node, hint_for, merge->size) ? -1 : rc;
}

static void restore_state(Changes *changes, size_t row) {
    Change *change = &changes->rows[row];
    Key key = {changed_key(changes, row), change->hash};
    size_t content = change->table->content;
    free_block(change->before != NULL
                   ? replace_block(change->table, find_entry(change->table, key), change->before)
                   : remove_block(change->table, key));
    change->before = NULL;
    changes->growth += (int64_t)change->table->content - (int64_t)content;
}

void undo(Node *node, size_t first) {
    PyObject *type, *value, *trace;
    Changes *changes = node->changes;
    if (change_count(node) <= first) return;
    PyErr_Fetch(&type, &value, &trace);
    while (changes->count > first) {
        size_t row = changes->count - 1;
        remove_hint(node, row);
        forget_puts(node, &changes->rows[row]);
        restore_state(changes, row);
        drop_last_change(changes);
    }
    PyErr_Restore(type, value, trace);
}
