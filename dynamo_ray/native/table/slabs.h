/* An allocator for the many small items of a node: its blocks, and the timers of its exact keys.
 *
 * Python's allocator keeps a megabyte for as long as one item in it is in use, so it returns almost
 * nothing if some keys survive a mass delete. Here, a slab holds items of one size class. To
 * defragment, the sparsest slabs are drained: the holder of each item moves it to another slab. An
 * empty slab serves any class, or goes back to the system. server/node/reclaiming.py decides when.
 *
 * If no slab can be had, or an item is too large, the item comes from PyMem_Malloc. */
#pragma once

#include "bytes.h"

enum { MAX_SLAB_ITEM = 16384 };

/* Return memory that is aligned to 8 bytes, or NULL without an exception. `size` must not be 0. */
void *slab_alloc(size_t size);
void slab_free(void *item);

/* Return the bytes that an item of this size occupies. */
size_t slab_item_size(size_t size);

/* Move an item, which may be NULL, if its slab is being drained. Return its address. Subtract the
 * cost from `*budget`, in units of a few nanoseconds. Never fails. */
void *slab_move(void *item, long long *budget);
