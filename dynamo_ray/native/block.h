/* A Block stores a key and its state in a single allocation, with this layout:
 *
 *     kind (1 byte) · key size (4 bytes) · key · packed state
 *
 * A state with one writer and one version is packed to save memory: the writer id's prefix becomes
 * a small number, leading zero bytes are dropped, and the expiry is omitted if unset. Blocks that
 * map a put id to a dot pack the dot in the same way. Any other state, or a large one, is stored as
 * a reference to a Python bytes object, so reading it needs no copy.
 *
 * Reading a block always returns exactly the bytes that were stored. */
#ifndef DYNAMO_RAY_BLOCK_H
#define DYNAMO_RAY_BLOCK_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "state.h"

typedef struct Block Block;

/* A state read from a block, as two byte ranges: `head` followed by `rest`. It is valid until the
 * block is freed. Do not copy the struct, because `head` may point into `unpacked`. */
typedef struct {
    const uint8_t *head, *rest;
    size_t head_size, rest_size;
    uint8_t unpacked[PAYLOAD_AT];
} Held;

/* Create a block, or return NULL and set an exception. `object` is `state` as bytes, or NULL. */
Block *new_block(Piece key, Piece state, PyObject *object);
Block *copy_block(const Block *block);
void free_block(Block *block);

Piece key_in(const Block *block);
void read_state(const Block *block, Held *held);

/* Return the put id of a packed state. For any other block, the result's `at` is NULL. */
Piece put_id_of(const Block *block);

/* Return the block's key or state as a new bytes object, or NULL with an exception set. */
PyObject *key_object(const Block *block);
PyObject *state_object(const Block *block);

/* Return the combined size of the key and the unpacked state, in bytes. */
size_t content_of(const Block *block);

/* Estimate the bytes that a block uses, including its Python object and allocator overhead. */
size_t memory_of(const Block *block);

static inline size_t size_of(const Held *held) { return held->head_size + held->rest_size; }

static inline bool is_same(const Held *held, Piece state) {
    return size_of(held) == state.size && memcmp(held->head, state.at, held->head_size) == 0 &&
           memcmp(held->rest, state.at + held->head_size, held->rest_size) == 0;
}

#endif
