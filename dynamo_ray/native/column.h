/* A lazily built Python list. Python code usually passes such a column on without reading it, which
 * avoids creating an object per row. */
#ifndef DYNAMO_RAY_COLUMN_H
#define DYNAMO_RAY_COLUMN_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>

/* A callback that builds column `part` of the object `of` as a new list, or NULL on error. */
typedef PyObject *(*ListOf)(PyObject *of, int part);

typedef struct {
    PyObject_HEAD
    PyObject *of, *list; /* `list` is NULL until it is first read */
    ListOf list_of;
    int part;
    Py_ssize_t count;
} Column;

extern PyTypeObject ColumnType;

/* Create a column, or return NULL with an exception set. Columns have no GC support, so `of` must
 * not hold a reference to the column. */
PyObject *new_column(PyObject *of, int part, Py_ssize_t count, ListOf list_of);

#endif
