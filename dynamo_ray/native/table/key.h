/* A key together with its hash, so that several lookups can share one hash computation. */
#pragma once

#include "bytes.h"

typedef struct {
    Slice bytes;
    uint32_t hash;
} Key;

static inline Key hash_key(Slice bytes) {
    /* Python's hash is randomly seeded, so an attacker cannot choose keys that collide. */
    return (Key){bytes, (uint32_t)PyHash_GetFuncDef()->hash(bytes.ptr, (Py_ssize_t)bytes.size)};
}

/* Return `hash_key` of a bytes object, from the hash that the object caches if possible. */
static inline Key hash_key_object(PyObject *key) {
    /* Python has special cases for the shortest strings, and turns the hash -1 into -2. */
    Py_hash_t hash = PyBytes_GET_SIZE(key) > Py_HASH_CUTOFF ? PyBytes_Type.tp_hash(key) : -2;
    Key hashed = hash == -2 ? hash_key(slice_of(key)) : (Key){slice_of(key), (uint32_t)hash};
    assert(hashed.hash == hash_key(hashed.bytes).hash);
    return hashed;
}
