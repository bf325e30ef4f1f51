/* A Block stores a key and its state in a single allocation, with this layout:
 *
 *     kind (1 byte) · key size (4 bytes) · key · packed state
 *
 * A state with one writer and one version is packed to save memory: the writer id's prefix becomes
 * a small number, leading zero bytes are dropped, and the expiry is omitted if unset. Blocks that
 * map a put id to a dot pack the dot in the same way. The register of an exact key has its own
 * packing (register_heads.h). Any other state is stored as it is. If it is too large for a slab
 * (slabs.h), the block refers to a Python bytes object instead, so reading it needs no copy.
 *
 * Reading a block always returns exactly the bytes that were stored. */
#pragma once

#include "table/register_heads.h"
#include "versions/expiry.h"

typedef struct Block Block;

/* A state read from a block, as two byte ranges: `head` followed by `rest`. It is valid until the
 * block is freed or moved. Do not copy the struct, because `head` may point into `unpacked`. A
 * simple state or a packed register is split before its value. Any other state is contiguous, so
 * all of it can be read from `head`. */
typedef struct {
    const uint8_t *head, *rest;
    size_t head_size, rest_size;
    uint8_t unpacked[MAX_HEAD];
} StateView;

/* Create a block, or return NULL and set an exception. `object` is `state` as bytes, or NULL. */
Block *new_block(Slice key, Slice state, PyObject *object);
Block *copy_block(const Block *block);
void free_block(Block *block);

Slice block_key(const Block *block);
void read_state(const Block *block, StateView *view);

/* Return the put id of a packed state. For any other block, the result's `ptr` is NULL. */
Slice block_put_id(const Block *block);

/* Return the wall time from which the block's key has no value, as `state_end_ms` does. */
uint64_t block_end_ms(const Block *block);

/* Return the block's key or state as a new bytes object, or NULL with an exception set. */
PyObject *key_object(const Block *block);
PyObject *state_object(const Block *block);

/* Return the combined size of the key and the unpacked state, in bytes. */
size_t block_data_size(const Block *block);

/* Estimate the bytes that a block uses, including its Python object and allocator overhead. */
size_t block_memory(const Block *block);

static inline size_t state_size(const StateView *view) { return view->head_size + view->rest_size; }

static inline bool state_equals(const StateView *view, Slice state) {
    return state_size(view) == state.size && memcmp(view->head, state.ptr, view->head_size) == 0 &&
           memcmp(view->rest, state.ptr + view->head_size, view->rest_size) == 0;
}
