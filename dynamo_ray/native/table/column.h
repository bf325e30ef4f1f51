/* A lazily built Python list. Most columns are never read, so no object per row is created. */
#pragma once

#include "bytes.h"

/* A callback that builds column `field` of the object `owner` as a new list, or NULL on error. */
typedef PyObject *(*ListBuilder)(PyObject *owner, int field);

typedef struct {
    PyObject_HEAD
    PyObject *owner, *list; /* `list` is NULL until it is first read */
    ListBuilder build_list;
    int field;
    Py_ssize_t count;
} Column;

extern PyTypeObject ColumnType;

/* Create a column, or return NULL with an exception set. Columns have no GC support, so `owner`
 * must not hold a reference to the column. */
PyObject *new_column(PyObject *owner, int field, Py_ssize_t count, ListBuilder build_list);
