#include "table/listing.h"

PyObject *new_listing(const Table *table) {
    Listing *listing = (Listing *)PyType_GenericAlloc(&ListingType, 0);
    if (listing == NULL) return NULL;
    listing->ends = PyMem_Malloc((table->count + 1) * sizeof *listing->ends);
    uint32_t idx = 0;
    for (Block *block; listing->ends != NULL && (block = next_block(table, &idx)) != NULL; idx++) {
        Slice key = block_key(block);
        size_t needed = key.size + 1; /* at least one byte, even for an empty key */
        if (listing->count == 0) {    /* reserve for all keys, assuming they are this long */
            needed *= table->count;
            if (needed > table->content) needed = table->content + 1;
        }
        if (reserve(&listing->keys, needed) == NULL) break;
        append_bytes(&listing->keys, key);
        listing->ends[listing->count++] = listing->keys.size;
    }
    if (listing->ends == NULL || listing->keys.failed) {
        Py_DECREF(listing);
        return PyErr_NoMemory();
    }
    return (PyObject *)listing;
}

static void listing_dealloc(Listing *listing) {
    PyMem_Free(listing->keys.ptr);
    PyMem_Free(listing->ends);
    PyObject_Free(listing);
}

static Py_ssize_t listing_length(Listing *listing) { return (Py_ssize_t)listing->count; }

static PyObject *listing_item(Listing *listing, Py_ssize_t pos) {
    if (pos < 0 || pos >= (Py_ssize_t)listing->count)
        return PyErr_Format(PyExc_IndexError, "key index out of range");
    return to_bytes(key_at(listing, (size_t)pos));
}

/* Return one key, or a list of keys for a slice. */
static PyObject *listing_subscript(Listing *listing, PyObject *index) {
    Py_ssize_t start, stop, step;
    if (!PySlice_Check(index)) {
        Py_ssize_t pos = PyNumber_AsSsize_t(index, PyExc_IndexError);
        if (pos == -1 && PyErr_Occurred()) return NULL;
        return listing_item(listing, pos < 0 ? pos + (Py_ssize_t)listing->count : pos);
    }
    if (PySlice_Unpack(index, &start, &stop, &step)) return NULL;
    Py_ssize_t count = PySlice_AdjustIndices((Py_ssize_t)listing->count, &start, &stop, step);
    PyObject *keys = PyList_New(count);
    for (Py_ssize_t i = 0; keys != NULL && i < count; i++)
        set_or_clear(&keys, i, listing_item(listing, start + i * step));
    return keys;
}

static PySequenceMethods listing_sequence = {
    .sq_length = (lenfunc)listing_length,
    .sq_item = (ssizeargfunc)listing_item,
};
static PyMappingMethods listing_mapping = {
    .mp_length = (lenfunc)listing_length,
    .mp_subscript = (binaryfunc)listing_subscript,
};

PyTypeObject ListingType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Listing",
    .tp_doc = "An immutable snapshot of a table's keys.",
    .tp_basicsize = sizeof(Listing),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_dealloc = (destructor)listing_dealloc,
    .tp_as_sequence = &listing_sequence,
    .tp_as_mapping = &listing_mapping,
};
