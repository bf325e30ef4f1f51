#include "exact/registers.h"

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

/* Store a register, or delete it if `reg` is None. Return the old one or None, or NULL on error. */
static PyObject *swap_register(PyObject *map, PyObject *key, PyObject *reg) {
    PyObject *before = stored_register(map, key);
    if (before == NULL || (reg == Py_None && before == Py_None)) return before;
    if (reg == Py_None ? PyObject_DelItem(map, key) : PyObject_SetItem(map, key, reg))
        Py_CLEAR(before);
    return before;
}

/* swap_registers(maps, rows, pending, changed, position) */
PyObject *swap_registers(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *maps, *rows, *pending, *changed, *position, *partition, *key, *reg;
    if (!PyArg_ParseTuple(args, "OO!OOO", &maps, &PyList_Type, &rows, &pending, &changed,
                          &position))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(rows);
    PyObject *result = Py_BuildValue("NNNN", PyList_New(count), PyList_New(count),
                                     PyList_New(count), PyList_New(count));
    for (Py_ssize_t at = 0; result != NULL && at < count; at++) {
        PyObject *map = NULL, *before = NULL;
        if (PyArg_UnpackTuple(PyList_GET_ITEM(rows, at), "row", 3, 3, &partition, &key, &reg))
            map = PyList_GetItem(maps, PyLong_AsSsize_t(partition));
        if (map != NULL) before = swap_register(map, key, reg);
        if (before == NULL) {
            Py_DECREF(result);
            return NULL;
        }
        PyObject *items[] = {Py_NewRef(partition), Py_NewRef(key), Py_NewRef(reg), before};
        for (int i = 0; i < 4; i++) PyList_SET_ITEM(PyTuple_GET_ITEM(result, i), at, items[i]);
        if (PyDict_SetItem(pending, PyBytes_Size(key) ? key : partition, position) ||
            PyDict_SetItem(changed, key, partition))
            Py_CLEAR(result);
    }
    return result;
}
