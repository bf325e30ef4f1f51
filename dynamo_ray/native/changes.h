/* Records the changes that a node's fast path made for a batch of requests, one row per change.
 *
 * The rows are used to write the log frame and to mark Merkle tree buckets as stale. Python sees
 * them as columns, like Changes in core/replica/unpersisted.py. A column is converted to a list
 * only when Python reads it, which is rare. */
#ifndef DYNAMO_RAY_CHANGES_H
#define DYNAMO_RAY_CHANGES_H

#include "table.h"

typedef struct {
    Table *table;              /* NULL in a row that `copy_keys` made */
    Block *before;             /* the replaced block, or NULL if the key is new */
    Block *old_dot;            /* the dot previously stored under `before`'s put id, or NULL */
    size_t key_end, state_end; /* end offsets in Changes.keys and Changes.states */
    uint32_t partition, hash;  /* of the key */
    bool dot_saved, was_deleted;
} Change;

typedef struct {
    PyObject_HEAD
    Change *rows;
    size_t count, cap;
    Buffer keys, states; /* the concatenated keys, and the concatenated new states */
    int64_t growth;      /* net change in the size of the stored keys and states, in bytes */
    PyObject *hints;     /* maps a key to the owners for which this node is a stand-in */
} Changes;

typedef enum { PARTITIONS, KEYS, BEFORE, AFTER, OWNERS } ChangeField;

extern PyTypeObject ChangesType;

/* Create an empty Changes object. Returns NULL with an exception set on failure. */
Changes *new_changes(PyObject *hints);

/* Reserve space for `rows` more rows. Returns false on error. */
bool reserve_change_rows(Changes *changes, size_t rows);

/* Append the partitions, keys and growth of `from`, but not its states. Copying cannot fail after
 * `reserve_keys`, which returns false on error. */
bool reserve_keys(Changes *to, const Changes *from);
void copy_keys(Changes *to, const Changes *from);

/* If `column` is the column `field` of a Changes object, return that object. Else return NULL. */
const Changes *column_changes(PyObject *column, ChangeField field);

static inline size_t key_start(const Changes *changes, size_t row) {
    return row ? changes->rows[row - 1].key_end : 0;
}
static inline size_t state_start(const Changes *changes, size_t row) {
    return row ? changes->rows[row - 1].state_end : 0;
}

static inline Slice changed_key(const Changes *changes, size_t row) {
    size_t start = key_start(changes, row);
    return (Slice){changes->keys.ptr + start, changes->rows[row].key_end - start};
}

static inline Slice changed_state(const Changes *changes, size_t row) {
    size_t start = state_start(changes, row);
    return (Slice){changes->states.ptr + start, changes->rows[row].state_end - start};
}

#endif
