/* Declares the functions and types that the other C files add to the extension module. */
#pragma once

#include "bytes.h"

/* Merkle tree hashing for core/replica/forest.py. The docstrings are in module.c. */
PyObject *mark_stale(PyObject *module, PyObject *args);
PyObject *find_stale(PyObject *module, PyObject *args);
PyObject *entries(PyObject *module, PyObject *args);

/* Log writing and recovery for storage/log.py and storage/recovery.py. */
PyObject *record_frame(PyObject *module, PyObject *args);
PyObject *replay(PyObject *module, PyObject *args);
PyObject *fill(PyObject *module, PyObject *args);

/* Each function below adds to the module, and returns -1 on error.
 * Add Table, the map from keys to states (table/mapping.c). */
int add_table(PyObject *module);

/* Add Node, a storage node's fast path (node/node.c). */
int add_node(PyObject *module);

/* Add InlineServer and InlineConnection, which serve requests while the event loop waits
 * (loop/inline_server.c). */
int add_inline_server(PyObject *module);

/* Add Poller, that wait itself, if this system has epoll (loop/poller.c). */
int add_poller(PyObject *module);

/* Add Cipher, which encrypts and decrypts TLS records (loop/cipher.c). */
int add_cipher(PyObject *module);

/* Add Coordinator, a coordinator's fast path (coordinator/coordinator.c). */
int add_coordinator(PyObject *module);

/* Add FoundBase, the base class for the results of gets (client/results.c). */
int add_results(PyObject *module);

/* Add the client's helpers for batches of keys (client/columns.c). */
int add_columns(PyObject *module);

/* Add crc32, if it is faster than zlib's on this CPU (hash/crc32.c). */
int add_crc32(PyObject *module);

/* Add Sender, a client's fast path for single operations (client/sender.c). */
int add_sender(PyObject *module);
