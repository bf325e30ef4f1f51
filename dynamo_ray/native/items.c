#include "items.h"

enum { MAX_DEPTH = 8 };

static void put_text(Buffer *out, const char *text, size_t size) {
    if (size < 32) {
        put_byte(out, (uint8_t)(0xA0 | size));
    } else {
        int tag = size < 1u << 8 ? 0 : size < 1u << 16 ? 1 : 2;
        put_byte(out, (uint8_t)(0xD9 + tag));
        put_number(out, size, (size_t)1 << tag);
    }
    append_bytes(out, (Slice){(const uint8_t *)text, size});
}

static bool put_int(Buffer *out, PyObject *number) {
    int overflow;
    long long value = PyLong_AsLongLongAndOverflow(number, &overflow);
    if (overflow || value < 0) return false; /* negative numbers are never sent */
    put_uint(out, (uint64_t)value);
    return true;
}

bool put_item(Buffer *out, PyObject *item, int depth) {
    if (PyBytes_CheckExact(item)) {
        if (PyBytes_GET_SIZE(item) > UINT32_MAX) return false;
        put_bytes(out, (const uint8_t *)PyBytes_AS_STRING(item), (size_t)PyBytes_GET_SIZE(item));
        return true;
    }
    if (item == Py_None || PyBool_Check(item)) {
        put_byte(out, item == Py_None ? 0xC0 : item == Py_True ? 0xC3 : 0xC2);
        return true;
    }
    if (PyLong_CheckExact(item)) return put_int(out, item);
    if (PyUnicode_CheckExact(item)) {
        Py_ssize_t size;
        const char *text = PyUnicode_AsUTF8AndSize(item, &size);
        if (text == NULL || size > UINT32_MAX) return false;
        put_text(out, text, (size_t)size);
        return true;
    }
    if ((!PyList_CheckExact(item) && !PyTuple_CheckExact(item)) || depth == MAX_DEPTH) return false;
    Py_ssize_t count = PySequence_Fast_GET_SIZE(item);
    if (count > UINT32_MAX) return false;
    put_array(out, (size_t)count);
    for (Py_ssize_t i = 0; i < count; i++)
        if (!put_item(out, PySequence_Fast_GET_ITEM(item, i), depth + 1)) return false;
    return true;
}

static PyObject *read_item(Reader *reader, int depth) {
    if (reader->failed || remaining(reader) == 0) return NULL;
    uint8_t tag = *reader->ptr;
    if (tag == 0xC0 || (tag >= 0xC4 && tag <= 0xC6)) return bytes_or_none(read_bytes(reader));
    if (tag < 0x80 || (tag >= 0xCC && tag <= 0xCF))
        return PyLong_FromUnsignedLongLong(read_uint(reader));
    if (tag >= 0xE0) return PyLong_FromLong(read_byte(reader) - 0x100); /* -32 to -1 */
    if (tag == 0xC2 || tag == 0xC3) return PyBool_FromLong(read_bool(reader));
    return depth > 0 ? read_items(reader, read_array(reader), depth - 1) : NULL;
}

PyObject *read_items(Reader *reader, size_t count, int depth) {
    PyObject *items = PyList_New((Py_ssize_t)count);
    for (size_t i = 0; items != NULL && i < count; i++)
        set_or_clear(&items, i, read_item(reader, depth));
    if (reader->failed) Py_CLEAR(items);
    return items;
}
