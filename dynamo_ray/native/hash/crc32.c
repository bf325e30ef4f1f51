/* Exports crc32(data), a much faster replacement for zlib.crc32, if the CPU supports it. */
#include "hash/hashes.h"
#include "functions.h"

static PyObject *py_crc32(PyObject *Py_UNUSED(module), PyObject *data) {
    Py_buffer bytes;
    if (PyObject_GetBuffer(data, &bytes, PyBUF_SIMPLE)) return NULL;
    uint32_t sum = crc32_update(0, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return PyLong_FromUnsignedLong(sum);
}

static PyMethodDef functions[] = {
    {"crc32", py_crc32, METH_O, "Return the CRC-32 of a bytes-like object."},
    {NULL, NULL, 0, NULL},
};

int add_crc32(PyObject *module) {
    return has_fast_crc32 ? PyModule_AddFunctions(module, functions) : 0;
}
