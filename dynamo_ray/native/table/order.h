/* A sorted index of a table's keys, for range queries.
 *
 * A table stores its blocks in an array in insertion order; `idx` is a position in that array. The
 * sorted index (the "order") lists positions by key, in chunks called runs. It is built lazily, so
 * inserts cost nothing extra: each range query first merges in the keys added since the previous
 * query. Removed keys leave the index immediately. The cost of a query thus depends on the number
 * of new and returned keys, not on the size of the table. */
#pragma once

#include "table/table.h"

enum { RUN_CAP = 255 };

typedef struct Run {
    uint32_t count, idxs[RUN_CAP];
} Run;

/* Remove a key from the sorted index. Its block must still be in the table at `idx`. */
void order_remove(Table *table, uint32_t idx);

/* Update the sorted index after the table was compacted. `moved` maps each old position to its new
 * position, and `used` is the new number of positions in use. */
void order_remap(Table *table, const uint32_t *moved, uint32_t used);

/* Free the sorted index. The next range query rebuilds it. */
void order_clear(Table *table);

size_t order_memory(const Table *table);

/* Table.arrange and Table.ranged. Their docstrings are in mapping.c. */
PyObject *table_sort(Table *table, PyObject *limit);
PyObject *table_range(PyObject *unused, PyObject *args);
PyObject *table_first_not_dead(PyObject *unused, PyObject *args);
