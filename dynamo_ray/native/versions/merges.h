/* Joins clocks and merges states, as core/versions/clock.py and merge.py do.
 *
 * A merge that might add or drop a mark (core/versions/duplicate_puts.py), or that meets two
 * different copies of one version, is left to the slow path. Both are rare. */
#pragma once

#include "versions/versions.h"

/* Append the join of two states' clocks to `out`, as an encoded clock. Returns false on error. */
bool join_clocks(Buffer *out, const State *a, const State *b);

/* The result of a merge. It points into both states, and is valid until the next merge. */
typedef struct {
    enum { EQUALS_HELD, EQUALS_OTHER, IS_NEW } result;
    State clock;                   /* has the joined clock; its versions are irrelevant */
    const Version *kept, *removed; /* the merged versions, if IS_NEW; those that `held` has lost */
    size_t kept_count, removed_count;
    size_t size;               /* of the merged state */
    Buffer joined, candidates; /* memory for the fields above, which the next merge reuses */
} Merge;

/* Merge `other` into `held`, which is NULL for an absent key. Returns 1, 0 if the slow path is
 * needed, or -1 on error. */
int merge_states(Merge *merge, const State *held, const State *other);

/* Encode a merged state that IS_NEW. It takes `merge->size` bytes. */
void write_merged(uint8_t *out, const Merge *merge);

void free_merge(Merge *merge);
