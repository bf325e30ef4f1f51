/* Helpers that process a client's whole batch of keys or values in one call. They give the same
 * results as the slower Python code in client/arguments.py and wire/frames.py. */
#include "functions.h"
#include "frames.h"
#include "items.h"

enum { SEED_SIZE = 16, COUNTER_SIZE = 4 };

/* This is the first pass over a caller's keys and values, which are rarely in the CPU's cache. So
 * it also prefetches what later passes read of a bytes object: its hash and first bytes. */
static PyObject *types_of(PyObject *Py_UNUSED(module), PyObject *iterable) {
    PyObject *items = PySequence_Fast(iterable, "a column must be iterable");
    PyObject *types = items == NULL ? NULL : PySet_New(NULL);
    PyTypeObject *last = NULL; /* skips the set insertion while the type repeats */
    for (Py_ssize_t i = 0; types != NULL && i < PySequence_Fast_GET_SIZE(items); i++) {
        PyObject *item = PySequence_Fast_GET_ITEM(items, i);
        __builtin_prefetch((const void *)((uintptr_t)item + sizeof(PyBytesObject)));
        if (Py_TYPE(item) == last) continue;
        last = Py_TYPE(item);
        if (PySet_Add(types, (PyObject *)last)) Py_CLEAR(types);
    }
    Py_XDECREF(items);
    return types;
}

/* Compute the total and the greatest length of a column's items. Returns false on error. */
static bool measure(PyObject *column, Py_ssize_t *total, Py_ssize_t *longest) {
    PyObject *items = PySequence_Fast(column, "a column must be a sequence");
    Py_ssize_t length = items == NULL ? -1 : 0;
    *total = *longest = 0;
    for (Py_ssize_t i = 0; length >= 0 && i < PySequence_Fast_GET_SIZE(items); i++) {
        PyObject *item = PySequence_Fast_GET_ITEM(items, i);
        length = PyBytes_CheckExact(item) ? PyBytes_GET_SIZE(item)
                 : item == Py_None        ? 0
                                          : PyObject_Size(item);
        *total += length;
        if (length > *longest) *longest = length;
    }
    Py_XDECREF(items);
    return length >= 0;
}

static PyObject *length_of(PyObject *Py_UNUSED(module), PyObject *column) {
    Py_ssize_t total, longest;
    return measure(column, &total, &longest) ? PyLong_FromSsize_t(total) : NULL;
}

static PyObject *longest_of(PyObject *Py_UNUSED(module), PyObject *column) {
    Py_ssize_t total, longest;
    return measure(column, &total, &longest) ? PyLong_FromSsize_t(longest) : NULL;
}

/* put_ids(seed, count): derive each id by adding its index to the seed's last four bytes. */
static PyObject *put_ids(PyObject *Py_UNUSED(module), PyObject *args) {
    const char *seed;
    Py_ssize_t size, count;
    if (!PyArg_ParseTuple(args, "y#n", &seed, &size, &count)) return NULL;
    if (size != SEED_SIZE || count < 0 || count > UINT32_MAX)
        return PyErr_Format(PyExc_ValueError,
                            "put_ids() needs a 16-byte seed and a count from 0 to 2**32 - 1");
    uint8_t id[SEED_SIZE], *counter = id + SEED_SIZE - COUNTER_SIZE;
    memcpy(id, seed, SEED_SIZE);
    PyObject *ids = PyList_New(count);
    for (Py_ssize_t i = 0; ids != NULL && i < count; i++) {
        set_or_clear(&ids, i, to_bytes((Slice){id, SEED_SIZE}));
        write_u32(counter, read_u32(counter) + 1);
    }
    return ids;
}

/* item_for(items, key): `items` is a list with an item for each partition. */
static PyObject *item_for(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count) {
    if (count != 2 || !PyList_Check(args[0]) || !PyBytes_Check(args[1]))
        return PyErr_Format(PyExc_TypeError, "item_for() takes a list and a key");
    if (PyList_GET_SIZE(args[0]) == 0) Py_RETURN_NONE;
    uint32_t partition;
    Slice key = slice_of(args[1]);
    partitions_of(&partition, &key, 1, (uint64_t)PyList_GET_SIZE(args[0]));
    return Py_NewRef(PyList_GET_ITEM(args[0], partition));
}

/* ---- frames */

static PyObject *pack(PyObject *Py_UNUSED(module), PyObject *fields) {
    static Buffer out; /* safe to share: no Python code runs while it is in use */
    if (reserve(&out, FRAME_HEAD) != NULL) out.size = FRAME_HEAD;
    bool is_packed =
        put_item(&out, fields, 0) && out.size - FRAME_HEAD <= UINT32_MAX && end_frame(&out, 0);
    PyErr_Clear(); /* the Python packer will raise its own error for the item */
    PyObject *frame = is_packed ? buffer_bytes(&out) : Py_NewRef(Py_None);
    clear_buffer(&out);
    return frame;
}

static PyMethodDef functions[] = {
    {"types_of", types_of, METH_O, "Return the set of the types of an iterable's items."},
    {"length_of", length_of, METH_O, "Return the total length of the items; None counts as 0."},
    {"longest_of", longest_of, METH_O, "Return the length of the longest item; None counts as 0."},
    {"item_for", (PyCFunction)(void (*)(void))item_for, METH_FASTCALL,
     "Return the item at a key's partition, or None if the list is empty."},
    {"put_ids", put_ids, METH_VARARGS, "Return `count` distinct put ids from a random seed."},
    {NULL, NULL, 0, NULL},
};

/* `pack` is exported only if the C checksum is fast. Otherwise Python's packer is faster. */
static PyMethodDef fast_crc_functions[] = {
    {"pack", pack, METH_O, "Encode a message as a frame, or return None if Python must do it."},
    {NULL, NULL, 0, NULL},
};

int add_columns(PyObject *module) {
    if (PyModule_AddFunctions(module, functions)) return -1;
    return has_fast_crc32 ? PyModule_AddFunctions(module, fast_crc_functions) : 0;
}
