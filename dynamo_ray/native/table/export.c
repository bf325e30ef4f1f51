/* Copies keys and states out of tables, as `read_block` in core/replica/blocks.py does. */
#include "functions.h"
#include "table/table.h"

enum { GROUP = 32 }; /* keys whose lookups overlap */

Table *table_of(PyObject *maps, PyObject *partition) {
    Py_ssize_t index = PyLong_AsSsize_t(partition);
    PyObject *table = PyErr_Occurred() ? NULL : PyList_GetItem(maps, index);
    if (table == NULL || Py_IS_TYPE(table, &TableType)) return (Table *)table;
    return (Table *)PyErr_Format(PyExc_TypeError, "partition %zd is not a Table", index);
}

/* Look up `count` keys from row `first` on. Returns false on error. */
static bool find_group(const Block *found[GROUP], PyObject *maps, PyObject *partitions,
                       PyObject *keys, Py_ssize_t first, Py_ssize_t count) {
    Table *tables[GROUP];
    Key hashed[GROUP];
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *key = PyList_GET_ITEM(keys, first + i);
        if (!PyBytes_CheckExact(key)) return PyErr_Format(PyExc_TypeError, "keys must be bytes");
        if ((tables[i] = table_of(maps, PyList_GET_ITEM(partitions, first + i))) == NULL)
            return false;
        hashed[i] = hash_key_object(key);
        prefetch_key(tables[i], hashed[i].hash);
    }
    for (Py_ssize_t i = 0; i < count; i++) prefetch_entry(tables[i], hashed[i].hash);
    for (Py_ssize_t i = 0; i < count; i++) prefetch_block(tables[i], hashed[i].hash);
    for (Py_ssize_t i = 0; i < count; i++) found[i] = find_block(tables[i], hashed[i]);
    return true;
}

/* Return a new reference to the state to send, None if there is none, or NULL on error. */
static PyObject *state_to_send(const Block *block, PyObject *key, PyObject *logged) {
    if (block == NULL) Py_RETURN_NONE;
    PyObject *earlier = PyDict_GET_SIZE(logged) ? PyDict_GetItem(logged, key) : NULL;
    return earlier != NULL ? Py_NewRef(earlier) : state_object(block);
}

PyObject *table_read_block(PyObject *Py_UNUSED(unused), PyObject *args) {
    PyObject *maps, *partitions, *keys, *logged, *out[3], *result = NULL;
    Py_ssize_t max_bytes, size = 0, row = 0;
    const Block *found[GROUP];
    if (!PyArg_ParseTuple(args, "O!O!O!nO!", &PyList_Type, &maps, &PyList_Type, &partitions,
                          &PyList_Type, &keys, &max_bytes, &PyDict_Type, &logged))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(keys);
    if (PyList_GET_SIZE(partitions) != count)
        return PyErr_Format(PyExc_ValueError, "partitions and keys must have the same length");
    bool ok = true;
    for (int i = 0; i < 3; i++) ok = (out[i] = ok ? PyList_New(0) : NULL) != NULL;
    for (; ok && row < count; row++) {
        if (row % GROUP == 0)
            ok = find_group(found, maps, partitions, keys, row, Py_MIN(GROUP, count - row));
        PyObject *key = PyList_GET_ITEM(keys, row);
        PyObject *state = ok ? state_to_send(found[row % GROUP], key, logged) : NULL;
        if (state == NULL || !PyBytes_Check(state)) {
            ok = succeeded(state);
            continue;
        }
        Py_ssize_t grown = size + PyBytes_GET_SIZE(key) + PyBytes_GET_SIZE(state);
        if (PyList_GET_SIZE(out[0]) && grown > max_bytes) {
            Py_DECREF(state);
            break;
        }
        size = grown;
        ok = append_new(out[2], state) && PyList_Append(out[0], key) == 0 &&
             PyList_Append(out[1], PyList_GET_ITEM(partitions, row)) == 0;
    }
    if (ok) result = Py_BuildValue("OOOnn", out[0], out[1], out[2], size, row);
    for (int i = 0; i < 3; i++) Py_XDECREF(out[i]);
    return result;
}
