/* Computes digests for Merkle trees, as described in core/replica/merkle.py and forest.py. */
#include "functions.h"
#include "hash/hashes.h"
#include "table/listing.h"

enum { HASH_SIZE = 16 };

/* Compute a simple state's digest, matching `digest` in core/versions/version.py. The value is
 * replaced by its hash first, so that purging the value does not change the digest. */
static void state_digest(uint8_t digest[HASH_SIZE], const StateView *state) {
    Slice payload = {state->rest, state->rest_size};
    if (state->head[KIND_AT] != VALUE) {
        blake2b_16(digest, NULL, (Slice[]){{state->head, PAYLOAD_AT}, payload}, 2);
        return;
    }
    uint8_t purged[PAYLOAD_AT + HASH_SIZE];
    memcpy(purged, state->head, LENGTH_AT);
    purged[KIND_AT] = PURGED;
    write_u32(purged + LENGTH_AT, HASH_SIZE);
    blake2b_16(purged + PAYLOAD_AT, NULL, &payload, 1);
    blake2b_16(digest, NULL, &(Slice){purged, sizeof purged}, 1);
}

static PyObject *digest_of(PyObject *item, PyObject *slow) {
    Slice bytes = PyBytes_CheckExact(item) ? slice_of(item) : (Slice){NULL, 0};
    if (!is_simple(bytes.ptr, bytes.size)) return PyObject_CallOneArg(slow, item);
    uint8_t digest[HASH_SIZE];
    StateView state = {
        .head = bytes.ptr, .rest = bytes.ptr + PAYLOAD_AT, .rest_size = bytes.size - PAYLOAD_AT};
    state_digest(digest, &state);
    return to_bytes((Slice){digest, HASH_SIZE});
}

PyObject *digests(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *states, *slow;
    if (!PyArg_ParseTuple(args, "O!O", &PyList_Type, &states, &slow)) return NULL;
    PyObject *found = PyList_New(0);
    for (Py_ssize_t i = 0; found != NULL && i < PyList_GET_SIZE(states); i++)
        if (!append_new(found, digest_of(PyList_GET_ITEM(states, i), slow))) Py_CLEAR(found);
    return found;
}

PyObject *find_stale(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *keys, *found = NULL;
    Py_ssize_t start, stop;
    Py_buffer flags;
    if (!PyArg_ParseTuple(args, "O!nny*", &ListingType, &keys, &start, &stop, &flags)) return NULL;
    if (flags.len != BUCKETS || start < 0)
        PyErr_SetString(PyExc_ValueError,
                        "find_stale() needs 1024 bytes of bucket flags and a non-negative start");
    else found = PyList_New(0);
    const Listing *listing = (const Listing *)keys;
    if (stop > (Py_ssize_t)listing->count) stop = (Py_ssize_t)listing->count;
    for (Py_ssize_t i = start; found != NULL && i < stop; i++) {
        Slice key = key_at(listing, (size_t)i);
        uint32_t bucket = crc32_update(0, key.ptr, key.size) % BUCKETS;
        if (((const uint8_t *)flags.buf)[bucket]) {
            PyObject *pair = Py_BuildValue("Iy#", bucket, key.ptr, (Py_ssize_t)key.size);
            if (!append_new(found, pair)) Py_CLEAR(found);
        }
    }
    PyBuffer_Release(&flags);
    return found;
}

PyObject *entries(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *table, *keys;
    Py_ssize_t pos, limit;
    Buffer out = {NULL, 0, 0, false};
    size_t hashed = 0;
    if (!PyArg_ParseTuple(args, "O!O!nn", &TableType, &table, &PyList_Type, &keys, &pos, &limit))
        return NULL;
    for (; pos >= 0 && pos < PyList_GET_SIZE(keys) && hashed < (size_t)limit; pos++) {
        PyObject *key = PyList_GET_ITEM(keys, pos);
        if (!PyBytes_CheckExact(key)) break;
        size_t key_size = (size_t)PyBytes_GET_SIZE(key);
        Block *block = find_block((Table *)table, hash_key(slice_of(key)));
        if (block == NULL) continue;
        StateView state;
        read_state(block, &state);
        size_t size = state_size(&state);
        if (!is_simple(state.head, size) || size > LONG_BYTES) break;
        uint8_t *entry = reserve_or_raise(&out, 4 + key_size + HASH_SIZE);
        if (entry == NULL) break;
        write_u32(entry, (uint32_t)key_size);
        memcpy(entry + 4, PyBytes_AS_STRING(key), key_size);
        state_digest(entry + 4 + key_size, &state);
        out.size += 4 + key_size + HASH_SIZE;
        hashed += size;
    }
    PyObject *result = NULL;
    if (!PyErr_Occurred())
        result = Py_BuildValue("Nnn", buffer_bytes(&out), pos, (Py_ssize_t)hashed);
    PyMem_Free(out.ptr);
    return result;
}
