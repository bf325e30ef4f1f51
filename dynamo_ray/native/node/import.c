/* Validates and merges a block of keys and states for `Replica.on_merge`. Unlike a request on the
 * fast path, a block leaves only its hard keys to Python. */
#include "functions.h"
#include "node/node.h"

enum { GROUP = 32 }; /* keys whose lookups overlap */

PyObject *are_canonical(PyObject *Py_UNUSED(module), PyObject *states) {
    State state;
    if (!PyList_CheckExact(states)) Py_RETURN_FALSE;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(states); i++) {
        PyObject *item = PyList_GET_ITEM(states, i);
        if (!PyBytes_CheckExact(item) || !parse_state(&state, slice_of(item))) Py_RETURN_FALSE;
    }
    Py_RETURN_TRUE;
}

/* Fill in the rows of `group` from row `first` on. Returns false on error. */
static bool read_group(Node *node, Request *group, PyObject *const columns[3], Py_ssize_t first) {
    for (size_t i = 0; i < group->count; i++, first++) {
        PyObject *key = PyList_GET_ITEM(columns[0], first);
        PyObject *partition = PyList_GET_ITEM(columns[1], first);
        PyObject *state = PyList_GET_ITEM(columns[2], first);
        if (!PyBytes_CheckExact(key) || !PyBytes_CheckExact(state))
            return PyErr_Format(PyExc_TypeError, "keys and states must be bytes");
        if (table_of(node->maps, partition) == NULL) return false;
        group->rows[i] = (Row){.key = slice_of(key),
                               .value = slice_of(state),
                               .partition = (uint32_t)PyLong_AsSsize_t(partition)};
    }
    return true;
}

PyObject *node_merge_block(Node *node, PyObject *args) {
    PyObject *columns[3];
    Py_ssize_t row;
    Row rows[GROUP];
    if (!PyArg_ParseTuple(args, "O!O!O!n", &PyList_Type, &columns[0], &PyList_Type, &columns[1],
                          &PyList_Type, &columns[2], &row))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(columns[0]);
    bool fits = PyList_GET_SIZE(columns[1]) == count && PyList_GET_SIZE(columns[2]) == count;
    if (!node->in_batch || !fits || row < 0)
        return PyErr_Format(PyExc_ValueError,
                            "merge_block() needs an open batch, and columns of equal length");
    size_t first = change_count(node);
    int rc = 1;
    /* Groups begin small, because the very first key may be a hard one. */
    for (Py_ssize_t size = 2; rc == 1 && row < count; size = Py_MIN(2 * size, GROUP)) {
        Request group = {.rows = rows, .count = (size_t)Py_MIN(size, count - row)};
        rc = read_group(node, &group, columns, row) && begin_merge(node, &group) ? 1 : -1;
        for (size_t i = 0; rc == 1 && i < group.count; i++) {
            size_t before = change_count(node);
            rc = merge_row(node, &rows[i], (Slice){NULL, 0}, first);
            if (rc == 1) row++;
            else undo(node, before);
        }
    }
    PyObject *result = rc < 0 ? NULL : PyLong_FromSsize_t(row);
    if (result == NULL) undo(node, first);
    return result;
}
