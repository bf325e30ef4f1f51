#include "column.h"

PyObject *new_column(PyObject *of, int part, Py_ssize_t count, ListOf list_of) {
    Column *column = PyObject_New(Column, &ColumnType);
    if (column == NULL) return NULL;
    column->of = Py_NewRef(of);
    column->list = NULL;
    column->list_of = list_of;
    column->part = part;
    column->count = count;
    return (PyObject *)column;
}

/* Build the list on first use, and return a borrowed reference to it, or NULL on error. */
static PyObject *list_in(Column *column) {
    if (column->list == NULL) column->list = column->list_of(column->of, column->part);
    return column->list;
}

static Py_ssize_t column_length(Column *column) { return column->count; }

static PyObject *column_item(Column *column, Py_ssize_t at) {
    PyObject *list = list_in(column);
    return list == NULL ? NULL : PySequence_GetItem(list, at);
}

static PyObject *column_part(Column *column, PyObject *which) {
    PyObject *list = list_in(column);
    return list == NULL ? NULL : PyObject_GetItem(list, which);
}

static int column_contains(Column *column, PyObject *one) {
    PyObject *list = list_in(column);
    return list == NULL ? -1 : PySequence_Contains(list, one);
}

static PyObject *column_iterate(Column *column) {
    PyObject *list = list_in(column);
    return list == NULL ? NULL : PyObject_GetIter(list);
}

static PyObject *column_compare(Column *column, PyObject *other, int operation) {
    PyObject *list = list_in(column);
    if (list != NULL && Py_IS_TYPE(other, &ColumnType)) other = list_in((Column *)other);
    return list == NULL || other == NULL ? NULL : PyObject_RichCompare(list, other, operation);
}

static PyObject *column_repr(Column *column) {
    PyObject *list = list_in(column);
    return list == NULL ? NULL : PyObject_Repr(list);
}

static void column_dealloc(Column *column) {
    Py_DECREF(column->of);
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
    .mp_subscript = (binaryfunc)column_part,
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
