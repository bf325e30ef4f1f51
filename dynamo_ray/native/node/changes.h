/* Records the changes that a node's fast path made for a batch of requests, one row per change.
 *
 * The rows are used to write the log frame and to mark Merkle tree buckets as stale. Python sees
 * them as columns, like Changes in core/replica/unpersisted.py. A column is converted to a list
 * only when Python reads it, which is rare. */
#pragma once

#include "table/table.h"

typedef struct {
    Table *table;                /* NULL in a row that `copy_keys` made */
    Block *before;               /* the replaced block, or NULL if the key is new */
    PyObject *after;             /* the new state if the log record is a delta, else NULL */
    PyObject *old_hints, *hints; /* the owners in the key's hints before and after, or NULL */
    PyObject *hinted_key;        /* the key, if the change has added a hint */
    size_t key_end, record_end;  /* end offsets in Changes.keys and Changes.records */
    uint32_t partition, hash;    /* of the key */
    uint32_t removed_count;      /* the number of its entries in Changes.put_ids */
} Change;

/* A copy that this node keeps as a stand-in for `owner`. Its state has `size` bytes. */
typedef struct {
    size_t row, size;
    uint8_t owner[NODE_ID_SIZE];
} HintedCopy;

typedef struct {
    PyObject_HEAD
    Change *rows;
    size_t count, cap;
    Buffer keys, records; /* the concatenated keys, and their log records: new states or deltas */
    Buffer put_ids;       /* of the versions that the changes removed */
    Buffer hinted;        /* an array of HintedCopy */
    int64_t growth;       /* net change in the size of the stored keys and states, in bytes */
} Changes;

typedef enum { PARTITIONS, KEYS, BEFORE, AFTER, RECORDS, OLD_HINTS, HINTS } ChangeField;

extern PyTypeObject ChangesType;

/* Create an empty Changes object. Returns NULL with an exception set on failure. */
Changes *new_changes(void);

/* Remove the last row, with its key and its log record. */
void drop_last_change(Changes *changes);

/* Reserve space for `rows` more rows. Returns false on error. */
bool reserve_change_rows(Changes *changes, size_t rows);

/* Append the partitions, keys, hinted copies and growth of `from`, but not its states. Copying
 * cannot fail after `reserve_keys`, which returns false on error. */
bool reserve_keys(Changes *to, const Changes *from);
void copy_keys(Changes *to, const Changes *from);

/* If `column` is the column `field` of a Changes object, return that object. Else return NULL. */
const Changes *column_changes(PyObject *column, ChangeField field);

static inline size_t key_start(const Changes *changes, size_t row) {
    return row ? changes->rows[row - 1].key_end : 0;
}
static inline size_t record_start(const Changes *changes, size_t row) {
    return row ? changes->rows[row - 1].record_end : 0;
}

static inline Slice changed_key(const Changes *changes, size_t row) {
    size_t start = key_start(changes, row);
    return (Slice){changes->keys.ptr + start, changes->rows[row].key_end - start};
}

static inline Slice change_record(const Changes *changes, size_t row) {
    size_t start = record_start(changes, row);
    return (Slice){changes->records.ptr + start, changes->rows[row].record_end - start};
}

static inline size_t hinted_count(const Changes *changes) {
    return changes->hinted.size / sizeof(HintedCopy);
}

static inline const HintedCopy *hinted_at(const Changes *changes, size_t index) {
    return (const HintedCopy *)changes->hinted.ptr + index;
}
