#include "changes.h"

#include <structmember.h>

#include "column.h"

Changes *new_changes(PyObject *hints) {
    Changes *changes = PyObject_New(Changes, &ChangesType);
    if (changes == NULL) return NULL;
    changes->rows = NULL;
    changes->count = changes->cap = 0;
    changes->keys = changes->states = (Buffer){NULL, 0, 0, false};
    changes->growth = 0;
    changes->hints = Py_NewRef(hints);
    return changes;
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
    if (!reserve_change_rows(to, from->count)) return false;
    return reserve(&to->keys, from->keys.size + 1) != NULL || PyErr_NoMemory() != NULL;
}

void copy_keys(Changes *to, const Changes *from) {
    for (size_t row = 0; row < from->count; row++) {
        const Change *change = &from->rows[row];
        to->rows[to->count++] = (Change){.key_end = to->keys.size + change->key_end,
                                         .partition = change->partition, .hash = change->hash};
    }
    append_bytes(&to->keys, (Slice){from->keys.ptr, from->keys.size});
    to->growth += from->growth;
}

static PyObject *to_bytes(Slice bytes) {
    return PyBytes_FromStringAndSize((const char *)bytes.ptr, (Py_ssize_t)bytes.size);
}

static PyObject *hint_owners(const Changes *changes, size_t row) {
    if (PyDict_GET_SIZE(changes->hints) == 0) return PyBytes_FromStringAndSize(NULL, 0);
    PyObject *key = to_bytes(changed_key(changes, row));
    PyObject *owners = key == NULL ? NULL : PyDict_GetItemWithError(changes->hints, key);
    Py_XDECREF(key);
    if (owners != NULL) return Py_NewRef(owners);
    return PyErr_Occurred() ? NULL : PyBytes_FromStringAndSize(NULL, 0);
}

static PyObject *build_item(const Changes *changes, ChangeField field, size_t row) {
    const Block *before = changes->rows[row].before;
    switch (field) {
    case PARTITIONS: return PyLong_FromUnsignedLong(changes->rows[row].partition);
    case KEYS: return to_bytes(changed_key(changes, row));
    case BEFORE: return before != NULL ? state_object(before) : Py_NewRef(Py_None);
    case AFTER: return to_bytes(changed_state(changes, row));
    default: return hint_owners(changes, row);
    }
}

static PyObject *build_list(PyObject *owner, int field) {
    const Changes *changes = (const Changes *)owner;
    PyObject *list = PyList_New((Py_ssize_t)changes->count);
    for (size_t row = 0; list != NULL && row < changes->count; row++) {
        PyObject *item = build_item(changes, (ChangeField)field, row);
        if (item == NULL) Py_CLEAR(list);
        else PyList_SET_ITEM(list, (Py_ssize_t)row, item);
    }
    return list;
}

const Changes *column_changes(PyObject *column, ChangeField field) {
    if (!Py_IS_TYPE(column, &ColumnType)) return NULL;
    const Column *col = (const Column *)column;
    return col->build_list == build_list &&
        col->field == (int)field ? (const Changes *)col->owner : NULL;
}

static PyObject *changes_column(PyObject *changes, void *field) {
    return new_column(changes, (int)(intptr_t)field, (Py_ssize_t)((Changes *)changes)->count,
                      build_list);
}

static PyObject *changes_size(Changes *changes, void *Py_UNUSED(unused)) {
    return PyLong_FromSize_t(changes->states.size);
}

static Py_ssize_t changes_length(Changes *changes) { return (Py_ssize_t)changes->count; }

static void changes_dealloc(Changes *changes) {
    for (size_t row = 0; row < changes->count; row++) {
        Change *change = &changes->rows[row];
        if (change->before != NULL) free_block(change->before);
        if (change->old_dot != NULL) free_block(change->old_dot);
        Py_XDECREF(change->table);
    }
    PyMem_Free(changes->rows);
    PyMem_Free(changes->keys.ptr);
    PyMem_Free(changes->states.ptr);
    Py_DECREF(changes->hints);
    PyObject_Free(changes);
}

static PyMemberDef changes_members[] = {
    {"growth", T_LONGLONG, offsetof(Changes, growth), READONLY,
     "The net change in the size of the stored keys and states, in bytes."},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef changes_attributes[] = {
    {"partitions", changes_column, NULL, "The partition of each key.", (void *)PARTITIONS},
    {"keys", changes_column, NULL, "The changed keys.", (void *)KEYS},
    {"before", changes_column, NULL, "Each key's old state, or None.", (void *)BEFORE},
    {"after", changes_column, NULL, "Each key's new state.", (void *)AFTER},
    {"owners", changes_column, NULL, "The owners named in each key's hints.", (void *)OWNERS},
    {"size", (getter)changes_size, NULL, "The size of the new states in bytes.", NULL},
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
