/* A hash table for one partition's keys and states, in a third of the memory of a dict.
 *
 * Each entry is a block (block.h). The arrays `blocks` and `hashes` are in insertion order, and an
 * index into them is called a "place". Removing a key leaves NULL in `blocks`. The array `index`
 * maps hashes to places, and is at most three quarters full. mapping.c has the Python interface. */
#ifndef DYNAMO_RAY_TABLE_H
#define DYNAMO_RAY_TABLE_H

#include "block.h"

typedef struct {
    PyObject_HEAD
    uint32_t *index, *hashes;
    Block **blocks;
    uint32_t count, used, room; /* keys; places in use, including gaps; allocated places */
    uint32_t moves;             /* counts compactions, so that iterators can detect them */
    uint8_t bits;               /* the index has 1 << bits cells, or none if `bits` is 0 */
    size_t content, memory;     /* total size of keys and states; memory used by blocks */
    struct Run **runs;          /* the sorted index for range queries (order.h) */
    uint32_t run_count, run_room;
    uint32_t arranged;          /* all places below this one are in the sorted index */
} Table;

extern PyTypeObject TableType;

/* A key together with its hash, so that several lookups can share one hash computation. */
typedef struct {
    Piece bytes;
    uint32_t hash;
} Key;

Key key_of(Piece bytes);

/* Prefetch the index cell of a key that will be looked up soon. */
static inline void expect_key(const Table *table, uint32_t hash) {
    if (table->bits) __builtin_prefetch(&table->index[hash & (((uint32_t)1 << table->bits) - 1)]);
}

/* Return a pointer to the key's entry in `blocks`, or NULL. Valid until the table changes. */
Block **find_place(const Table *table, Key key);

/* Return the key's block, or NULL. The pointer is valid until the table changes. */
static inline Block *find_block(const Table *table, Key key) {
    Block **place = find_place(table, key);
    return place != NULL ? *place : NULL;
}

/* Replace a block by another one with the same key. Returns the old one. */
Block *change_block(Table *table, Block **place, Block *block);

/* Add a block for a new key. If out of memory, set an exception and return false. */
bool add_block(Table *table, Key key, Block *block);

/* Add or replace the key's block, and store the old block or NULL in `*before`. If out of memory,
 * set an exception, change nothing and return false. Replacing a block never fails. */
bool put_block(Table *table, Key key, Block *block, Block **before);

/* Remove and return the key's block, or return NULL if the key is absent. Never fails. */
Block *take_block(Table *table, Key key);

/* Remove all keys, and free all memory. */
void clear_table(Table *table);

/* Return the first block at or after `*place` and advance `*place` to it, or NULL at the end. */
Block *next_block(const Table *table, uint32_t *place);

/* Return the bytes of memory that a table uses, including its blocks. */
size_t memory_of_table(const Table *table);

#endif
