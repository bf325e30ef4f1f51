/* Stores changed registers: `swap_registers` of core/exact/registers.py in C. */
#include "functions.h"

enum { PARTITIONS, KEYS, REGISTERS, PLACES, BEFORE, COLUMNS }; /* of the result */

/* Store one (partition, key, register), and fill its row of the result. Returns false on error. */
static bool swap_row(PyObject *maps, PyObject *row, PyObject *columns[], Py_ssize_t at) {
    PyObject *partition, *key, *reg;
    if (!PyArg_UnpackTuple(row, "row", 3, 3, &partition, &key, &reg)) return false;
    PyObject *map = PyList_GetItem(maps, PyLong_AsSsize_t(partition));
    PyObject *before = map == NULL ? NULL : PyObject_CallMethodOneArg(map, names.get, key);
    PyObject *place = before == NULL ? NULL : PyTuple_Pack(2, partition, key);
    PyObject *items[] = {Py_NewRef(partition), Py_NewRef(key), Py_NewRef(reg), place, before};
    for (int i = 0; i < COLUMNS; i++) PyList_SET_ITEM(columns[i], at, items[i]);
    if (place == NULL) return false;
    if (reg != Py_None) return PyObject_SetItem(map, key, reg) == 0;
    return before == Py_None || PyObject_DelItem(map, key) == 0;
}

/* swap_registers(maps, rows, pending, changed, position) */
PyObject *swap_registers(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *maps, *rows, *pending, *changed, *position;
    if (!PyArg_ParseTuple(args, "OO!OOO", &maps, &PyList_Type, &rows, &pending, &changed,
                          &position))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(rows);
    PyObject *result = Py_BuildValue("NNNNN", PyList_New(count), PyList_New(count),
                                     PyList_New(count), PyList_New(count), PyList_New(count));
    for (Py_ssize_t at = 0; result != NULL && at < count; at++) {
        PyObject **columns = PySequence_Fast_ITEMS(result);
        if (!swap_row(maps, PyList_GET_ITEM(rows, at), columns, at) ||
            PyDict_SetItem(pending, PyList_GET_ITEM(columns[PLACES], at), position) ||
            PyDict_SetItem(changed, PyList_GET_ITEM(columns[PLACES], at), Py_None))
            Py_CLEAR(result);
    }
    return result;
}
