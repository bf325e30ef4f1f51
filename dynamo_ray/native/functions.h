/* Declares the functions and types that the other C files add to the extension module. */
#pragma once

#include "bytes.h"

/* The names of Python attributes that hot paths use. module.c interns them. */
extern struct Names {
    PyObject *open_now, *open_calls, *send_now, *send_soon, *abort; /* of a Connection */
    PyObject *create_future, *set_result, *done;                    /* of asyncio */
    PyObject *deadline, *_chosen;              /* of a request's handle, and of a get's result */
    PyObject *get;                             /* of a map */
    PyObject *inline_, *_waiting, *_max_frame; /* more of a Connection */
    PyObject *to, *node, *message, *request, *position, *partitions, *keys,
        *states;              /* of effects */
    PyObject *start, *result; /* of a SyncThread */
    PyObject *operate, *vote; /* labels of metrics */
} names;

/* Merkle tree hashing for core/replica/forest.py. The docstrings are in module.c. */
PyObject *mark_stale(PyObject *module, PyObject *args);
PyObject *find_stale(PyObject *module, PyObject *args);
PyObject *digests(PyObject *module, PyObject *args);
PyObject *entries(PyObject *module, PyObject *args);

/* The method `garbage` of a Table, for core/tombstones/scanner.py. */
PyObject *table_garbage(PyObject *table, PyObject *args);

/* The methods of a Table for core/replica/fingerprints.py and blocks.py. */
PyObject *table_hold_registers(PyObject *self, PyObject *unused);
PyObject *table_refresh(PyObject *table, PyObject *args);
PyObject *table_digests(PyObject *table, PyObject *width);
PyObject *table_fingerprints(PyObject *table, PyObject *leaves);
PyObject *table_select(PyObject *table, PyObject *args);
PyObject *table_read_block(PyObject *unused, PyObject *args);

/* The validation of a block, for blocks.py. */
PyObject *are_canonical(PyObject *module, PyObject *states);

/* The functions on whole columns, for columns.py. */
PyObject *column_shapes(PyObject *module, PyObject *args);
PyObject *column_values(PyObject *module, PyObject *args);
PyObject *column_writers(PyObject *module, PyObject *args);
PyObject *column_overwriting(PyObject *module, PyObject *args);
PyObject *column_partitions(PyObject *module, PyObject *args);

/* Log writing and recovery for storage/log.py and storage/recovery.py. */
PyObject *record_frame(PyObject *module, PyObject *args);
PyObject *replay(PyObject *module, PyObject *args);
PyObject *fill(PyObject *module, PyObject *args);

/* The rules of bulk rounds, for bulk_rules.py. */
PyObject *propose(PyObject *module, PyObject *args);
PyObject *store_registers(PyObject *module, PyObject *args);
PyObject *accept_all(PyObject *module, PyObject *args);
PyObject *find_garbage(PyObject *module, PyObject *args);
PyObject *all_removable(PyObject *module, PyObject *args);
PyObject *propose_tombstones(PyObject *module, PyObject *args);

/* Each of these adds the types and functions of one file to the module, or returns -1. */
int add_table(PyObject *module);
int add_slabs(PyObject *module);
int add_timers(PyObject *module);
int add_node(PyObject *module);
int add_coordinator(PyObject *module);
int add_inline_server(PyObject *module);
int add_poller(PyObject *module);
int add_sync_thread(PyObject *module);
int add_cipher(PyObject *module);
int add_sender(PyObject *module);
int add_results(PyObject *module);
int add_columns(PyObject *module);
int add_crc32(PyObject *module);
