#include "table/column.h"

PyObject *new_column(PyObject *owner, int field, Py_ssize_t count, ListBuilder build_list) {
    Column *column = PyObject_New(Column, &ColumnType);
    if (column == NULL) return NULL;
    column->owner = Py_NewRef(owner);
    column->list = NULL;
    column->build_list = build_list;
    column->field = field;
    column->count = count;
    return (PyObject *)column;
}

/* Build the list on first use, and return a borrowed reference to it, or NULL on error. */
static PyObject *column_list(Column *column) {
    if (column->list == NULL) column->list = column->build_list(column->owner, column->field);
    return column->list;
}

static Py_ssize_t column_length(Column *column) { return column->count; }

static PyObject *column_item(Column *column, Py_ssize_t pos) {
    PyObject *list = column_list(column);
    return list == NULL ? NULL : PySequence_GetItem(list, pos);
}

static PyObject *column_subscript(Column *column, PyObject *index) {
    PyObject *list = column_list(column);
    return list == NULL ? NULL : PyObject_GetItem(list, index);
}

static int column_contains(Column *column, PyObject *item) {
    PyObject *list = column_list(column);
    return list == NULL ? -1 : PySequence_Contains(list, item);
}

static PyObject *column_iterate(Column *column) {
    PyObject *list = column_list(column);
    return list == NULL ? NULL : PyObject_GetIter(list);
}

static PyObject *column_compare(Column *column, PyObject *other, int op) {
    PyObject *list = column_list(column);
    if (list != NULL && Py_IS_TYPE(other, &ColumnType)) other = column_list((Column *)other);
    return list == NULL || other == NULL ? NULL : PyObject_RichCompare(list, other, op);
}

static PyObject *column_repr(Column *column) {
    PyObject *list = column_list(column);
    return list == NULL ? NULL : PyObject_Repr(list);
}

static void column_dealloc(Column *column) {
    Py_DECREF(column->owner);
    Py_XDECREF(column->list);
    PyObject_Free(column);
}

static PySequenceMethods column_sequence = {
    .sq_length = (lenfunc)column_length,
    .sq_item = (ssizeargfunc)column_item,
    .sq_contains = (objobjproc)column_contains,
};
static PyMappingMethods column_mapping = {
    .mp_length = (lenfunc)column_length,
    .mp_subscript = (binaryfunc)column_subscript,
};

PyTypeObject ColumnType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Column",
    .tp_doc = "A read-only list whose items are created on first access.",
    .tp_basicsize = sizeof(Column),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_dealloc = (destructor)column_dealloc,
    .tp_repr = (reprfunc)column_repr,
    .tp_hash = PyObject_HashNotImplemented,
    .tp_richcompare = (richcmpfunc)column_compare,
    .tp_iter = (getiterfunc)column_iterate,
    .tp_as_sequence = &column_sequence,
    .tp_as_mapping = &column_mapping,
};
