#include "node/changes.h"

#include "table/column.h"

enum { PREFETCH = 8 };

Changes *new_changes(void) { return (Changes *)PyType_GenericAlloc(&ChangesType, 0); }

void drop_last_change(Changes *changes) {
    CHECK(changes->count > 0);
    size_t row = --changes->count;
    Change *change = &changes->rows[row];
    if (row >= PREFETCH) __builtin_prefetch(changes->rows[row - PREFETCH].before);
    if (change->before != NULL) free_block(change->before);
    Py_XDECREF(change->table);
    Py_XDECREF(change->after);
    Py_XDECREF(change->old_hints);
    Py_XDECREF(change->hints);
    Py_XDECREF(change->hinted_key);
    changes->keys.size = key_start(changes, row);
    changes->records.size = record_start(changes, row);
}

bool reserve_change_rows(Changes *changes, size_t rows) {
    if (changes->count + rows <= changes->cap) return true;
    size_t cap = changes->count + rows + changes->cap;
    Change *grown = PyMem_Realloc(changes->rows, cap * sizeof(Change));
    if (grown == NULL) return PyErr_NoMemory() != NULL;
    changes->rows = grown;
    changes->cap = cap;
    return true;
}

bool reserve_keys(Changes *to, const Changes *from) {
    return reserve_change_rows(to, from->count) && reserve_or_raise(&to->keys, from->keys.size) &&
           (from->hinted.size == 0 || reserve_or_raise(&to->hinted, from->hinted.size));
}

void copy_keys(Changes *to, const Changes *from) {
    /* The changes are in the log by now, so nothing may need memory. */
    CHECK(to->cap - to->count >= from->count && to->keys.cap - to->keys.size >= from->keys.size);
    CHECK(to->hinted.cap - to->hinted.size >= from->hinted.size);
    for (size_t i = 0; i < hinted_count(from); i++) {
        HintedCopy copy = *hinted_at(from, i);
        copy.row += to->count;
        append_bytes(&to->hinted, (Slice){(const uint8_t *)&copy, sizeof copy});
    }
    for (size_t row = 0; row < from->count; row++) {
        const Change *change = &from->rows[row];
        to->rows[to->count++] = (Change){.key_end = to->keys.size + change->key_end,
                                         .partition = change->partition,
                                         .hash = change->hash};
    }
    append_bytes(&to->keys, (Slice){from->keys.ptr, from->keys.size});
    to->growth += from->growth;
}

static PyObject *or_empty(PyObject *bytes) {
    return bytes != NULL ? Py_NewRef(bytes) : PyBytes_FromStringAndSize(NULL, 0);
}

static PyObject *build_item(const Changes *changes, ChangeField field, size_t row) {
    const Change *change = &changes->rows[row];
    switch (field) {
        case PARTITIONS: return PyLong_FromUnsignedLong(change->partition);
        case KEYS: return to_bytes(changed_key(changes, row));
        case BEFORE:
            return change->before != NULL ? state_object(change->before) : Py_NewRef(Py_None);
        case OLD_HINTS: return or_empty(change->old_hints);
        case HINTS: return or_empty(change->hints);
        default:
            if (field == AFTER && change->after != NULL) return Py_NewRef(change->after);
            return to_bytes(change_record(changes, row));
    }
}

static PyObject *build_list(PyObject *owner, int field) {
    const Changes *changes = (const Changes *)owner;
    PyObject *list = PyList_New((Py_ssize_t)changes->count);
    for (size_t row = 0; list != NULL && row < changes->count; row++)
        set_or_clear(&list, row, build_item(changes, (ChangeField)field, row));
    return list;
}

const Changes *column_changes(PyObject *column, ChangeField field) {
    if (!Py_IS_TYPE(column, &ColumnType)) return NULL;
    const Column *col = (const Column *)column;
    return col->build_list == build_list && col->field == (int)field ? (const Changes *)col->owner
                                                                     : NULL;
}

static PyObject *changes_column(PyObject *changes, void *field) {
    return new_column(changes, (int)(intptr_t)field, (Py_ssize_t)((Changes *)changes)->count,
                      build_list);
}

static PyObject *changes_hinted(Changes *changes, void *Py_UNUSED(unused)) {
    PyObject *list = PyList_New((Py_ssize_t)hinted_count(changes));
    for (size_t i = 0; list != NULL && i < hinted_count(changes); i++) {
        const HintedCopy *copy = hinted_at(changes, i);
        Slice key = changed_key(changes, copy->row);
        PyObject *item = Py_BuildValue("y#y#In", copy->owner, (Py_ssize_t)NODE_ID_SIZE, key.ptr,
                                       (Py_ssize_t)key.size, changes->rows[copy->row].partition,
                                       (Py_ssize_t)copy->size);
        set_or_clear(&list, i, item);
    }
    return list;
}

static Py_ssize_t changes_length(Changes *changes) { return (Py_ssize_t)changes->count; }

static void changes_dealloc(Changes *changes) {
    while (changes->count) drop_last_change(changes);
    PyMem_Free(changes->rows);
    PyMem_Free(changes->keys.ptr);
    PyMem_Free(changes->records.ptr);
    PyMem_Free(changes->put_ids.ptr);
    PyMem_Free(changes->hinted.ptr);
    PyObject_Free(changes);
}

static PyMemberDef changes_members[] = {
    {"growth", T_LONGLONG, offsetof(Changes, growth), READONLY,
     "The net change in the size of the stored keys and states, in bytes."},
    {"size", T_PYSSIZET, offsetof(Changes, records.size), READONLY,
     "The size of the log records in bytes."},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef changes_attributes[] = {
    {"partitions", changes_column, NULL, "The partition of each key.", (void *)PARTITIONS},
    {"keys", changes_column, NULL, "The changed keys.", (void *)KEYS},
    {"before", changes_column, NULL, "Each key's old state, or None.", (void *)BEFORE},
    {"after", changes_column, NULL, "Each key's new state.", (void *)AFTER},
    {"records", changes_column, NULL, "Each change's log record.", (void *)RECORDS},
    {"owners", changes_column, NULL, "The owners in each key's old hints.", (void *)OLD_HINTS},
    {"hints", changes_column, NULL, "The owners in each key's new hints.", (void *)HINTS},
    {"hinted", (getter)changes_hinted, NULL, "(owner, key, partition, size) of hinted copies.",
     NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PySequenceMethods changes_sequence = {.sq_length = (lenfunc)changes_length};

PyTypeObject ChangesType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Changes",
    .tp_doc = "The changes made by requests on the fast path.",
    .tp_basicsize = sizeof(Changes),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_dealloc = (destructor)changes_dealloc,
    .tp_as_sequence = &changes_sequence,
    .tp_members = changes_members,
    .tp_getset = changes_attributes,
};
