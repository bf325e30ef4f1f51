/* Reads the maps of `Registers` (core/exact/registers.py), directly if they are tables. */
#pragma once

#include "exact/timers.h"

/* Return a new reference to a key's register or to None, or NULL on error. */
PyObject *stored_register(PyObject *map, PyObject *key);

/* Prefetch registers and timers for a loop over two columns. Call it for each row, in order. */
void prefetch_registers(PyObject *maps, const Timers *timers, PyObject *partitions, PyObject *keys,
                        Py_ssize_t row);
