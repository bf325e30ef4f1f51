#include "changes.h"

#include <structmember.h>

#include "column.h"

Changes *new_changes(PyObject *hints) {
    Changes *changes = PyObject_New(Changes, &ChangesType);
    if (changes == NULL) return NULL;
    changes->rows = NULL;
    changes->count = changes->room = 0;
    changes->keys = changes->states = (Buffer){NULL, 0, 0, false};
    changes->growth = 0;
    changes->hints = Py_NewRef(hints);
    return changes;
}

static PyObject *object_of(Piece bytes) {
    return PyBytes_FromStringAndSize((const char *)bytes.at, (Py_ssize_t)bytes.size);
}

static PyObject *owners_of(const Changes *changes, size_t row) {
    if (PyDict_GET_SIZE(changes->hints) == 0) return PyBytes_FromStringAndSize(NULL, 0);
    PyObject *key = object_of(changed_key(changes, row));
    PyObject *owners = key == NULL ? NULL : PyDict_GetItemWithError(changes->hints, key);
    Py_XDECREF(key);
    if (owners != NULL) return Py_NewRef(owners);
    return PyErr_Occurred() ? NULL : PyBytes_FromStringAndSize(NULL, 0);
}

static PyObject *item_of(const Changes *changes, ChangePart part, size_t row) {
    const Block *before = changes->rows[row].before;
    switch (part) {
    case PARTITIONS: return PyLong_FromUnsignedLong(changes->rows[row].partition);
    case KEYS: return object_of(changed_key(changes, row));
    case BEFORE: return before != NULL ? state_object(before) : Py_NewRef(Py_None);
    case AFTER: return object_of(changed_state(changes, row));
    default: return owners_of(changes, row);
    }
}

static PyObject *list_of(PyObject *of, int part) {
    const Changes *changes = (const Changes *)of;
    PyObject *list = PyList_New((Py_ssize_t)changes->count);
    for (size_t row = 0; list != NULL && row < changes->count; row++) {
        PyObject *item = item_of(changes, (ChangePart)part, row);
        if (item == NULL) Py_CLEAR(list);
        else PyList_SET_ITEM(list, (Py_ssize_t)row, item);
    }
    return list;
}

const Changes *changes_in(PyObject *column, ChangePart part) {
    if (!Py_IS_TYPE(column, &ColumnType)) return NULL;
    const Column *known = (const Column *)column;
    return known->list_of == list_of && known->part == (int)part ? (const Changes *)known->of : NULL;
}

static PyObject *changes_column(PyObject *changes, void *part) {
    return new_column(changes, (int)(intptr_t)part, (Py_ssize_t)((Changes *)changes)->count, list_of);
}

static PyObject *changes_size(Changes *changes, void *unused) {
    (void)unused;
    return PyLong_FromSize_t(changes->states.size);
}

static Py_ssize_t changes_length(Changes *changes) { return (Py_ssize_t)changes->count; }

static void changes_dealloc(Changes *changes) {
    for (size_t row = 0; row < changes->count; row++) {
        Change *change = &changes->rows[row];
        if (change->before != NULL) free_block(change->before);
        if (change->dot_before != NULL) free_block(change->dot_before);
        Py_DECREF(change->table);
    }
    PyMem_Free(changes->rows);
    PyMem_Free(changes->keys.at);
    PyMem_Free(changes->states.at);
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
