/* Reads the state of a node's `Acceptor` (core/exact/acceptor.py), for the rules of bulk rounds.
 *
 * That state stays in Python's objects, so either implementation can handle any next message.
 * Functions that return a bool return false if Python must decide, or with an exception set. */
#pragma once

#include "exact/content.h"
#include "exact/registers.h"

/* A key's register, as `Acceptor.register` returns it, and its partition's metadata. */
typedef struct {
    PyObject *partition, *key, *map;
    Place place;
    PyObject *stored; /* a new reference or NULL; it owns the register's bytes */
    Slice promised, accepted, content;
    Slice acceptor_ids, reserved, cutoff, least_promised, watermark_promised;
    Content watermark;
} KeyState;

/* The attributes of the same names of `Acceptor` and `Registers`. All references are borrowed. */
typedef struct {
    PyObject *maps, *pending, *changed;
    int is_torn;
    PyObject *voting, *closed, *metadata, *least_promised;
    Timers *timers;
    KeyState absent; /* of a key without a register, in the partition that was read last */
} Acceptor;

enum { KEY_COLUMN, PARTITION_COLUMN }; /* the first two of the columns that the rules get */
enum { UPDATED_PARTITION, UPDATED_KEY, NEW_STATE, OLD_STATE, UPDATE_FIELDS }; /* of an Updates */

/* A converter for "O&" that fills an Acceptor from a tuple. */
int as_acceptor(PyObject *tuple, void *acceptor);
/* Returns false unless the node votes on the partition. Release `state->stored` in either case. */
bool read_key(Acceptor *acceptor, PyObject *columns, Py_ssize_t row, KeyState *state);
/* Find for how long this node has timed a value's TTL. Returns false if it only has an estimate. */
bool observe_age(const Acceptor *acceptor, Place place, const Content *held, long long now_ms,
                 uint64_t *age_ms);
/* Remove a ballot with its length from the start of `rest`. Returns false if it is truncated. */
bool take_ballot(Slice *rest, Slice *ballot);
/* Return an encoded register that promises the ballot `ids` + `tail`, or NULL on error. */
PyObject *new_register(Slice ids, Slice tail, Slice accepted, Slice content);
/* Return an Updates (core/exact/registers.py) with `count` unset rows, or NULL on error. */
PyObject *new_updates(Py_ssize_t count);
/* Set a row of an Updates. Consumes the reference `state`, and returns false if it is NULL. */
bool set_update(PyObject *updates, Py_ssize_t row, const KeyState *own, PyObject *state);
/* Return the common length of a tuple's columns, or -1 unless all are such lists or tuples. */
Py_ssize_t row_count(PyObject *columns);

static inline PyObject *cell(PyObject *columns, Py_ssize_t column, Py_ssize_t row) {
    return PySequence_Fast_GET_ITEM(PyTuple_GET_ITEM(columns, column), row);
}

/* Read bytes, or None as a slice without a pointer. Returns false for any other object. */
static inline bool read_slice(PyObject *object, Slice *slice) {
    *slice = PyBytes_Check(object) ? slice_of(object) : (Slice){NULL, 0};
    return slice->ptr != NULL || object == Py_None;
}

/* A converter for "O&" that fills a Slice from bytes. */
int as_slice(PyObject *bytes, void *slice);

/* Compare two ballots as Python compares bytes. */
static inline int compare_ballots(Slice a, Slice b) {
    int order = a.size && b.size ? memcmp(a.ptr, b.ptr, Py_MIN(a.size, b.size)) : 0;
    return order ? order : (a.size > b.size) - (a.size < b.size);
}

static inline bool has_acceptor_ids(Slice ballot, Slice ids) {
    return ballot.size == ids.size + BALLOT_TAIL_SIZE && memcmp(ballot.ptr, ids.ptr, ids.size) == 0;
}

/* Return the ballot that a prepare finds at this node: the accepted one, or else the cutoff. */
static inline Slice latest_ballot(const KeyState *state) {
    return state->accepted.size ? state->accepted : state->cutoff;
}
