/* Helpers for Python objects. Each consumes a new reference, which is NULL after an error. */
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdbool.h>
#include <structmember.h>

/* Discard the result of a call, and return whether the call succeeded. */
static inline bool succeeded(PyObject *result) {
    Py_XDECREF(result);
    return result != NULL;
}

/* Append an item to a list. Returns false on error. */
static inline bool append_new(PyObject *list, PyObject *item) {
    bool ok = item != NULL && PyList_Append(list, item) == 0;
    Py_XDECREF(item);
    return ok;
}

/* Set an item of a list that is being built. On error, free the list and set it to NULL. */
static inline void set_or_clear(PyObject **list, size_t index, PyObject *item) {
    if (item == NULL) Py_CLEAR(*list);
    else PyList_SET_ITEM(*list, (Py_ssize_t)index, item);
}

/* Return a tuple of `count` items, or NULL on error. Much quicker than Py_BuildValue. */
static inline PyObject *tuple_of(Py_ssize_t count, PyObject *items[]) {
    PyObject *tuple = PyTuple_New(count);
    for (Py_ssize_t i = 0; i < count; i++) {
        if (items[i] == NULL) Py_CLEAR(tuple);
        if (tuple == NULL) Py_XDECREF(items[i]);
        else PyTuple_SET_ITEM(tuple, i, items[i]);
    }
    return tuple;
}
