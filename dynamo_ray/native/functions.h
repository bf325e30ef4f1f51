/* Declares the functions and types that the other C files add to the extension module. */
#ifndef DYNAMO_RAY_FUNCTIONS_H
#define DYNAMO_RAY_FUNCTIONS_H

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
 * Add Table, the map from keys to states (mapping.c). */
int add_table(PyObject *module);

/* Add Node, a storage node's fast path (node.c). */
int add_node(PyObject *module);

/* Add Lease and Link, which serve requests while the event loop waits (lease.c). */
int add_lease(PyObject *module);

/* Add Poller, that wait itself, if this system has epoll (poller.c). */
int add_poller(PyObject *module);

/* Add Cipher, which encrypts and decrypts TLS records (cipher.c). */
int add_cipher(PyObject *module);

/* Add Front, a coordinator's fast path (front.c). */
int add_front(PyObject *module);

/* Add Kept, the base class for the results of gets (kept.c). */
int add_kept(PyObject *module);

/* Add the client's helpers for batches of keys (columns.c). */
int add_columns(PyObject *module);

/* Add crc32, if it is faster than zlib's on this CPU (sums.c). */
int add_sums(PyObject *module);

/* Add Sender, a client's fast path for single operations (sender.c). */
int add_sender(PyObject *module);

#endif
