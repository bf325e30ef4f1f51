/* Marks the Merkle tree buckets of changed keys as stale, like core/replica/forest.py. */
#include "functions.h"
#include "node/changes.h"
#include "hash/hashes.h"

/* Mark a key's bucket as stale if its partition has a tree. Returns false on error. */
static bool mark(PyObject *stale, PyObject *partition, Slice key) {
    PyObject *buckets = PyDict_GetItemWithError(stale, partition);
    if (buckets == NULL) return !PyErr_Occurred();
    if (!PyByteArray_CheckExact(buckets) || PyByteArray_GET_SIZE(buckets) != BUCKETS) {
        PyErr_SetString(PyExc_ValueError, "stale flags must be a bytearray of 1024 bytes");
        return false;
    }
    PyByteArray_AS_STRING(buckets)[crc32_update(0, key.ptr, key.size) % BUCKETS] = 1;
    return true;
}

static bool mark_object(PyObject *stale, PyObject *partition, PyObject *key) {
    if (PyLong_CheckExact(partition) && PyBytes_CheckExact(key))
        return mark(stale, partition, slice_of(key));
    PyErr_SetString(PyExc_TypeError, "partitions must be int and keys must be bytes");
    return false;
}

static bool mark_changes(PyObject *stale, const Changes *changes) {
    for (size_t row = 0; row < changes->count; row++) {
        PyObject *partition = PyLong_FromUnsignedLong(changes->rows[row].partition);
        bool ok = partition != NULL && mark(stale, partition, changed_key(changes, row));
        Py_XDECREF(partition);
        if (!ok) return false;
    }
    return true;
}

static bool mark_columns(PyObject *stale, PyObject *partitions, PyObject *keys) {
    Py_ssize_t count = PySequence_Fast_GET_SIZE(keys);
    if (PySequence_Fast_GET_SIZE(partitions) != count) {
        PyErr_SetString(PyExc_ValueError, "partitions and keys must have the same length");
        return false;
    }
    for (Py_ssize_t i = 0; i < count; i++)
        if (!mark_object(stale, PySequence_Fast_GET_ITEM(partitions, i),
                         PySequence_Fast_GET_ITEM(keys, i)))
            return false;
    return true;
}

PyObject *mark_stale(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *stale, *marks;
    bool ok = true;
    if (!PyArg_ParseTuple(args, "O!O!", &PyDict_Type, &stale, &PyList_Type, &marks)) return NULL;
    for (Py_ssize_t i = 0; ok && i < PyList_GET_SIZE(marks); i++) {
        PyObject *columns = PyList_GET_ITEM(marks, i);
        if (!PyTuple_Check(columns) || PyTuple_GET_SIZE(columns) != 2)
            return PyErr_Format(PyExc_TypeError, "each change must be a tuple (partitions, keys)");
        const Changes *changes = column_changes(PyTuple_GET_ITEM(columns, 0), PARTITIONS);
        if (changes != NULL && column_changes(PyTuple_GET_ITEM(columns, 1), KEYS) == changes) {
            ok = mark_changes(stale, changes);
            continue;
        }
        PyObject *partitions =
            PySequence_Fast(PyTuple_GET_ITEM(columns, 0), "a column must be a sequence");
        PyObject *keys =
            PySequence_Fast(PyTuple_GET_ITEM(columns, 1), "a column must be a sequence");
        ok = partitions != NULL && keys != NULL && mark_columns(stale, partitions, keys);
        Py_XDECREF(partitions);
        Py_XDECREF(keys);
    }
    return ok ? Py_NewRef(Py_None) : NULL;
}
