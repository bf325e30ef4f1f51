/* A sorted index of a table's keys, for range queries.
 *
 * A table stores its blocks in an array in insertion order; a "place" is an index into that array.
 * The sorted index (the "order") lists places by key, in chunks called runs. It is built lazily, so
 * inserts cost nothing extra: each range query first merges in the keys added since the previous
 * query. Removed keys leave the index immediately. The cost of a query thus depends on the number
 * of new and returned keys, not on the size of the table. */
#ifndef DYNAMO_RAY_ORDER_H
#define DYNAMO_RAY_ORDER_H

#include "table.h"

enum { RUN_PLACES = 255 };

typedef struct Run {
    uint32_t count, places[RUN_PLACES];
} Run;

/* Add new keys to the sorted index, spending about the time needed to sort `most` keys (UINT32_MAX
 * for no limit). If the index is missing or many keys are new, rebuild it completely. Returns false
 * with an exception set if out of memory. */
bool arrange(Table *table, uint32_t most);

/* Remove a key from the sorted index. Its block must still be in the table at `place`. */
void leave_order(Table *table, uint32_t place);

/* Update the sorted index after the table was compacted. `moved` maps each old place to its new
 * place, and `used` is the new number of places in use. */
void move_order(Table *table, const uint32_t *moved, uint32_t used);

/* Free the sorted index. The next range query rebuilds it. */
void forget_order(Table *table);

size_t memory_of_order(const Table *table);

/* Table.arrange and Table.ranged. Their docstrings are in mapping.c. */
PyObject *table_arrange(Table *table, PyObject *most);
PyObject *tables_ranged(PyObject *unused, PyObject *args);

#endif
