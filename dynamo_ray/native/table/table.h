/* A hash table for one partition's keys and states, in a third of the memory of a dict.
 *
 * Each entry is a block (block.h). The arrays `blocks` and `hashes` are in insertion order, and an
 * index into them is called `idx`. Removing a key leaves NULL in `blocks`. The array `index` maps
 * hashes to positions, and is at most three quarters full. mapping.c has the Python interface. */
#pragma once

#include "table/block.h"
#include "table/key.h"

/* The values in `fingerprints` for a gap, and for a key that has changed. */
enum { NO_KEY, UNHASHED };

typedef struct {
    PyObject_HEAD
    uint32_t *index, *hashes;
    Block **blocks;
    uint32_t count, used, cap;     /* keys; positions in use, including gaps; allocated positions */
    uint32_t compactions;          /* counts compactions, so that iterators can detect them */
    uint32_t tombstones, expiring; /* keys without a value; keys whose values all have an expiry */
    uint32_t unpacked;             /* keys whose state is not packed (block.h) */
    uint8_t bits;                  /* the index has 1 << bits cells, or none if `bits` is 0 */
    bool has_registers;            /* the states are Paxos registers of exact keys */
    size_t content, memory;        /* total size of keys and states; memory used by blocks */
    size_t tombstone_memory;       /* the part of `memory` for keys without a value */
    struct Run **runs;             /* the sorted index for range queries (order.h) */
    uint32_t run_count, run_cap;
    uint32_t sorted_end;         /* all positions below this one are in the sorted index */
    uint32_t next_run, next_off; /* where the last range query has ended; only a guess */
    uint32_t hashed;             /* the number of keys with a fingerprint */
    uint64_t *fingerprints;      /* parallel to `blocks`; NULL until a comparison needs them */
} Table;

extern PyTypeObject TableType;

/* Return whether all items of a list are tables. If not, set an exception. */
bool are_tables(PyObject *maps);

/* Return a partition's table from a list of tables, or NULL with an exception set. */
Table *table_of(PyObject *maps, PyObject *partition);

/* Prefetch the index cell of a key that will be looked up soon. */
static inline void prefetch_key(const Table *table, uint32_t hash) {
    if (table->bits) __builtin_prefetch(&table->index[hash & (((uint32_t)1 << table->bits) - 1)]);
}

/* The further steps of a lookup: prefetch the entry that probably is the key's, then its block. */
void prefetch_entry(const Table *table, uint32_t hash);
void prefetch_block(const Table *table, uint32_t hash);

/* Return a pointer to the key's entry in `blocks`, or NULL. Valid until the table changes. */
Block **find_entry(const Table *table, Key key);

/* Return the key's block, or NULL. The pointer is valid until the table changes. */
static inline Block *find_block(const Table *table, Key key) {
    Block **entry = find_entry(table, key);
    return entry != NULL ? *entry : NULL;
}

/* Replace a block by another one with the same key. Returns the old one. */
Block *replace_block(Table *table, Block **entry, Block *block);

/* Add a block for a new key. If out of memory, free it, set an exception and return false. */
bool add_block(Table *table, Key key, Block *block);

/* Add or replace the key's block, which is NULL if creating it failed. Store the old block or NULL
 * in `*before`, or free it if `before` is NULL. On error, free `block` and return false. */
bool put_block(Table *table, Key key, Block *block, Block **before);

/* Remove and return the key's block, or return NULL if the key is absent. Never fails. */
Block *remove_block(Table *table, Key key);

/* Remove all keys, and free all memory. */
void clear_table(Table *table);

/* Return the first block at or after `*idx` and advance `*idx` to it, or NULL at the end. */
Block *next_block(const Table *table, uint32_t *idx);

/* Return the bytes of memory that a table uses, including its blocks. */
size_t table_memory(const Table *table);
