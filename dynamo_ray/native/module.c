/* Defines the extension module. */
#include "hash/hashes.h"
#include "functions.h"
#include "timing.h"

static PyMethodDef functions[] = {
    {"mark_stale", mark_stale, METH_VARARGS, "Mark the Merkle buckets of changed keys as stale."},
    {"find_stale", find_stale, METH_VARARGS,
     "Return (bucket, key) for each key in a slice whose Merkle bucket is flagged."},
    {"digests", digests, METH_VARARGS,
     "digests(states, slow): return each state's digest, from `slow` unless it is simple."},
    {"entries", entries, METH_VARARGS,
     "Encode keys and state digests for Merkle hashing, stopping at a large or non-simple state. "
     "Return (encoded bytes, index of the next key, bytes of states hashed)."},
    {"are_canonical", are_canonical, METH_O,
     "Return True if a list has only valid states, or False if Python must check it."},
    {"shapes_of", column_shapes, METH_VARARGS, "Return the Shape of each state."},
    {"values_of", column_values, METH_VARARGS, "Return the payload and wall time of each state."},
    {"highest_writers", column_writers, METH_VARARGS,
     "Return each node's highest writer id with a value, or None if Python must do it."},
    {"overwriting_all", column_overwriting, METH_VARARGS,
     "Return the states that an overwriting restore writes, or None if Python must do it."},
    {"partitions_of", column_partitions, METH_VARARGS, "Return the partition of each key."},
    {"record_frame", record_frame, METH_VARARGS,
     "Encode records as a log frame, or return None if Python must do it."},
    {"fill", fill, METH_VARARGS,
     "Load a partition's snapshot columns into a table. Return False if Python must do it."},
    {"replay", replay, METH_VARARGS,
     "Replay log frames until one needs Python. Return (frames read, records applied, end offset,"
     " last position applied, last position read)."},
    {"propose", propose, METH_VARARGS, "Return the proposals for a bulk round."},
    {"propose_tombstones", propose_tombstones, METH_VARARGS,
     "Return the tombstones that replace expired values in a bulk round."},
    {"find_garbage", find_garbage, METH_VARARGS,
     "Schedule or queue exact keys for garbage collection. Return how many, from the first."},
    {"all_removable", all_removable, METH_VARARGS,
     "Return the GC watermarks for tombstones to forget, or None if Python must decide for some "
     "key."},
    {"store_registers", store_registers, METH_VARARGS, "Store registers, and return their size."},
    {"accept_all", accept_all, METH_VARARGS,
     "Return the registers that accept a bulk round, or None if Python must vote."},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_compiled",
    .m_doc = "The C implementation of dynamo_ray's fast paths.",
    .m_size = -1, /* it has global state, so it does not support subinterpreters */
    .m_methods = functions,
};

struct Names names;

static bool intern_names(void) {
#define INTERN(name) (names.name = PyUnicode_InternFromString(#name))
    return INTERN(open_now) && INTERN(open_calls) && INTERN(send_now) && INTERN(send_soon) &&
           INTERN(abort) && INTERN(create_future) && INTERN(set_result) && INTERN(done) &&
           INTERN(deadline) && INTERN(_chosen) && INTERN(get) && INTERN(_waiting) &&
           INTERN(_max_frame) && INTERN(to) && INTERN(node) && INTERN(message) && INTERN(request) &&
           INTERN(position) && INTERN(partitions) && INTERN(keys) && INTERN(states) &&
           INTERN(start) && INTERN(result) && INTERN(operate) && INTERN(vote) &&
           (names.inline_ = PyUnicode_InternFromString("inline"));
}

/* Returns whether this build evaluates the argument of assert(). */
static int assertions_are_active(void) {
    int active = 0;
    assert((active = 1));
    return active;
}

PyMODINIT_FUNC PyInit__compiled(void) {
    int (*const parts[])(PyObject *) = {add_node,   add_table,  add_coordinator,   add_results,
                                        add_sender, add_crc32,  add_inline_server, add_columns,
                                        add_poller, add_cipher, add_sync_thread,   add_timers,
                                        add_slabs};
    crc32_init();
    PyObject *result = timing_init() || !intern_names() ? NULL : PyModule_Create(&module);
    for (size_t i = 0; result != NULL && i < sizeof parts / sizeof *parts; i++)
        if (parts[i](result)) Py_CLEAR(result);
    if (result != NULL && PyModule_AddIntConstant(result, "SOURCES", SOURCES)) Py_CLEAR(result);
    if (result != NULL && PyModule_AddIntConstant(result, "ASSERTIONS", assertions_are_active()))
        Py_CLEAR(result);
    return result;
}
