/* An immutable snapshot of a table's keys, which Python sees as a sequence of bytes objects. The
 * keys share one buffer, which is much faster than creating an object per key. */
#pragma once

#include "table/table.h"

typedef struct {
    PyObject_HEAD
    Buffer keys;
    size_t count, *ends; /* `ends` holds each key's end offset in `keys` */
} Listing;

extern PyTypeObject ListingType;

/* Take a snapshot of the table's keys. Returns NULL with an exception set on failure. */
PyObject *new_listing(const Table *table);

static inline Slice key_at(const Listing *listing, size_t pos) {
    size_t start = pos ? listing->ends[pos - 1] : 0;
    return (Slice){listing->keys.ptr + start, listing->ends[pos] - start};
}
