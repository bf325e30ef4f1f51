#include "exact/registers.h"

#include "exact/acceptor.h"
#include "functions.h"
#include "table/table.h"

static bool is_table(PyObject *map, PyObject *key) {
    return Py_IS_TYPE(map, &TableType) && PyBytes_CheckExact(key);
}

PyObject *stored_register(PyObject *map, PyObject *key) {
    if (!is_table(map, key)) return PyObject_CallMethodOneArg(map, names.get, key);
    const Block *block = find_block((Table *)map, hash_key_object(key));
    return block != NULL ? state_object(block) : Py_NewRef(Py_None);
}

void prefetch_registers(PyObject *maps, const Timers *timers, PyObject *partitions, PyObject *keys,
                        Py_ssize_t row) {
    enum { ROWS = 16 };
    const Table *tables[ROWS];
    Place places[ROWS];
    int count = 0;
    if (row % ROWS != 0) return;
    for (Py_ssize_t at = row; at < Py_MIN(row + ROWS, PySequence_Fast_GET_SIZE(keys)); at++) {
        PyObject *key = PySequence_Fast_GET_ITEM(keys, at);
        Place *place = &places[count];
        if (!read_place(PySequence_Fast_GET_ITEM(partitions, at), key, place) ||
            place->partition >= PyList_GET_SIZE(maps) ||
            !is_table(PyList_GET_ITEM(maps, place->partition), key))
            continue;
        tables[count] = (Table *)PyList_GET_ITEM(maps, place->partition);
        prefetch_key(tables[count++], place->key.hash);
        prefetch_timer_cell(timers, *place);
    }
    for (int i = 0; i < count; i++) prefetch_entry(tables[i], places[i].key.hash);
    for (int i = 0; i < count; i++) prefetch_timer(timers, places[i]);
    for (int i = 0; i < count; i++) prefetch_block(tables[i], places[i].key.hash);
}

/* Store a register, or delete it if `state` is None. Returns false on error. */
static bool store_register(PyObject *map, PyObject *key, PyObject *state) {
    if (state != Py_None) return PyObject_SetItem(map, key, state) == 0;
    if (!is_table(map, key)) return succeeded(PyObject_CallMethod(map, "pop", "OO", key, state));
    Block *removed = remove_block((Table *)map, hash_key_object(key));
    if (removed != NULL) free_block(removed);
    return true;
}

/* store_registers(maps, updates, pending, changed, position) */
PyObject *store_registers(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *maps, *updates, *pending, *changed, *position;
    if (!PyArg_ParseTuple(args, "OO!OOO", &maps, &PyTuple_Type, &updates, &pending, &changed,
                          &position))
        return NULL;
    Py_ssize_t count = PyTuple_GET_SIZE(updates) == UPDATE_FIELDS ? row_count(updates) : -1;
    if (count < 0) return PyErr_Format(PyExc_TypeError, "expected four lists of equal length");
    Py_ssize_t size = 0;
    for (Py_ssize_t row = 0; row < count; row++) {
        PyObject *partition = cell(updates, UPDATED_PARTITION, row),
                 *key = cell(updates, UPDATED_KEY, row), *state = cell(updates, NEW_STATE, row);
        PyObject *map = PyList_GetItem(maps, PyLong_AsSsize_t(partition));
        if (map == NULL || !store_register(map, key, state) ||
            PyDict_SetItem(pending, PyBytes_Size(key) ? key : partition, position) ||
            PyDict_SetItem(changed, key, partition))
            return NULL;
        if (PyBytes_Check(state)) size += PyBytes_GET_SIZE(state);
    }
    return PyLong_FromSsize_t(size);
}
