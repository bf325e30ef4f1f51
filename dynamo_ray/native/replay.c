/* Speeds up recovery by loading log frames and snapshot files directly into tables.
 *
 * The results match storage/loader.py. Replay stops at the first frame that Python must handle:
 * one that is damaged, out of order or closes the log, or that has hints, deltas or dropped
 * keys. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "bytes.h"
#include "checks.h"
#include "functions.h"
#include "records.h"
#include "table.h"

typedef struct {
    const uint8_t *at;
    uint64_t size, segment;
    uint32_t seed;
} Segment;

typedef struct {
    uint64_t position, end;
    const uint8_t *message;
    Body body;
} LogFrame;

static uint32_t little_u32(const uint8_t *at) {
    return (uint32_t)at[3] << 24 | (uint32_t)at[2] << 16 | (uint32_t)at[1] << 8 | at[0];
}

static uint64_t little_u64(const uint8_t *at) { return (uint64_t)little_u32(at + 4) << 32 | little_u32(at); }

/* Return whether an Arrow column's offsets start at 0, never decrease, and end at `size`. */
static bool is_whole(const uint8_t *ends, uint64_t rows, uint64_t size) {
    uint32_t last = little_u32(ends);
    if (last != 0 || little_u32(ends + 4 * rows) != size) return false;
    for (uint64_t i = 1; i <= rows; i++) {
        uint32_t end = little_u32(ends + 4 * i);
        if (end < last) return false;
        last = end;
    }
    return true;
}

/* Parse an Arrow message. Fails if a record has a hint, no state or an invalid partition. */
static bool read_message(LogFrame *frame, const uint8_t *at, uint64_t size, uint64_t partitions) {
    uint8_t head[MESSAGE_HEAD];
    if (size < MESSAGE_HEAD) return false;
    uint64_t rows = little_u64(at + 72), keys = little_u64(at + 160), states = little_u64(at + 208);
    if (rows == 0 || rows > size || keys > size || states > size) return false;
    frame->body = body_of(rows, keys, states);
    if (frame->body.size != size - MESSAGE_HEAD) return false;
    write_message_head(head, &frame->body);
    if (memcmp(head, at, MESSAGE_HEAD)) return false;
    const uint8_t *body = frame->message = at + MESSAGE_HEAD;
    for (uint64_t i = 0; i < rows; i++)
        if (little_u32(body + 4 * i) >= partitions) return false;
    return is_whole(body + frame->body.key_ends, rows, keys) &&
           is_whole(body + frame->body.state_ends, rows, states);
}

static bool read_frame(LogFrame *frame, const Segment *log, uint64_t at, uint64_t partitions) {
    const uint8_t *head = log->at + at;
    if (at + FRAME_SIZE + 4 > log->size || memcmp(head, FRAME_MAGIC, sizeof FRAME_MAGIC)) return false;
    uint64_t size = read_u32(head + 30), list = 4 * (uint64_t)read_u32(head + 38);
    bool is_ours = head[4] == 0 && head[5] == 0 && read_u64(head + 6) == log->segment &&
                   read_u64(head + 14) == at && read_u32(head + 46) == crc32_of(log->seed, head, FRAME_SIZE);
    frame->position = read_u64(head + 22);
    frame->end = at + FRAME_SIZE + 4 + list + size;
    if (!is_ours || frame->end > log->size) return false;
    const uint8_t *places = head + FRAME_SIZE + 4, *message = places + list;
    return crc32_of(log->seed, places, list) == read_u32(head + 42) &&
           crc32_of(log->seed, message, size) == read_u32(head + 34) &&
           read_message(frame, message, size, partitions);
}

/* The recovery state, mirroring StateLoader in storage/loader.py. `told` is a list that collects
 * replaced states, or None if the caller does not need them. */
typedef struct {
    PyObject *maps, *hints, *older, *told;
} Filling;

static Piece piece_at(const uint8_t *ends, const uint8_t *content, uint64_t row) {
    uint32_t start = little_u32(ends + 4 * row), end = little_u32(ends + 4 * row + 4);
    return (Piece){content + start, end - start};
}

static PyObject *bytes_of(Piece piece) {
    return PyBytes_FromStringAndSize((const char *)piece.at, (Py_ssize_t)piece.size);
}

/* Append (key, before, after) to `told` if the state changed. Steals `before`, which may be
 * NULL. */
static int tell(const Filling *filling, PyObject *key, PyObject *before, PyObject *after) {
    int failed = 0;
    if (filling->told != Py_None && before != NULL) {
        int is_same = PyObject_RichCompareBool(before, after, Py_EQ);
        PyObject *one = is_same == 0 ? PyTuple_Pack(3, key, before, after) : NULL;
        failed = is_same == 1 ? 0 : one == NULL ? -1 : PyList_Append(filling->told, one);
        Py_XDECREF(one);
    }
    Py_XDECREF(before);
    return failed;
}

/* Pop the key's last state from `older`, which tracks log records that the snapshot already covers.
 * Returns a new reference, or NULL. */
static PyObject *pop_older(const Filling *filling, PyObject *key) {
    if (PyDict_GET_SIZE(filling->older) == 0) return NULL;
    PyObject *word = PyDict_GetItemWithError(filling->older, key); /* (partition, state) */
    if (word == NULL) return NULL;
    PyObject *state = Py_NewRef(PyTuple_GET_ITEM(word, 1));
    if (PyDict_DelItem(filling->older, key)) Py_CLEAR(state);
    return state;
}

/* Store a state in the table. `*before` receives the replaced block, which the caller frees. */
static int put(Table *table, Piece key, Piece state, Block **before) {
    Block *block = new_block(key, state, NULL);
    if (block == NULL) return -1;
    if (put_block(table, key_of(key), block, before)) return 0;
    free_block(block);
    return -1;
}

/* After storing a record, drop the key's hints and report the state that the record replaced. */
static int follow(const Filling *filling, Piece name, Piece record, const Block *replaced) {
    bool is_told = filling->told != Py_None && replaced != NULL;
    if (!is_told && PyDict_GET_SIZE(filling->older) == 0 && PyDict_GET_SIZE(filling->hints) == 0) return 0;
    PyObject *key = bytes_of(name), *state = bytes_of(record);
    PyObject *before = key != NULL && state != NULL ? pop_older(filling, key) : NULL;
    if (before == NULL && is_told && !PyErr_Occurred()) before = state_object(replaced);
    int failed = PyErr_Occurred() ? -1 : 0;
    if (!failed && PyDict_GET_SIZE(filling->hints) > 0) {
        int is_kept = PyDict_Contains(filling->hints, key);
        failed = is_kept < 0 ? -1 : is_kept ? PyDict_DelItem(filling->hints, key) : 0;
    }
    if (failed)
        Py_XDECREF(before);
    else
        failed = tell(filling, key, before, state);
    Py_XDECREF(key);
    Py_XDECREF(state);
    return failed;
}

static int apply(const Filling *filling, uint32_t partition, Piece key, Piece state) {
    Block *before = NULL;
    int failed = put((Table *)PyList_GET_ITEM(filling->maps, partition), key, state, &before);
    if (!failed) failed = follow(filling, key, state, before);
    if (before != NULL) free_block(before);
    return failed;
}

static int look_at(const Filling *filling, uint32_t partition, Piece name, Piece record) {
    PyObject *key = bytes_of(name), *state = bytes_of(record), *place = PyLong_FromUnsignedLong(partition);
    bool are_there = key != NULL && state != NULL && place != NULL;
    PyObject *before = are_there ? pop_older(filling, key) : NULL;
    PyObject *word = are_there && !PyErr_Occurred() ? PyTuple_Pack(2, place, state) : NULL;
    int failed = word == NULL ? -1 : PyDict_SetItem(filling->older, key, word);
    if (failed)
        Py_XDECREF(before);
    else
        failed = tell(filling, key, before, state);
    Py_XDECREF(key);
    Py_XDECREF(state);
    Py_XDECREF(place);
    Py_XDECREF(word);
    return failed;
}

static int take(const Filling *filling, const LogFrame *frame, bool is_covered) {
    const Body *body = &frame->body;
    const uint8_t *at = frame->message;
    for (uint64_t row = 0; row < body->rows; row++) {
        Piece key = piece_at(at + body->key_ends, at + body->keys, row);
        Piece state = piece_at(at + body->state_ends, at + body->states, row);
        uint32_t partition = little_u32(at + 4 * row);
        if ((is_covered ? look_at : apply)(filling, partition, key, state)) return -1;
    }
    return 0;
}

static bool are_tables(PyObject *maps) {
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(maps); i++)
        if (!Py_IS_TYPE(PyList_GET_ITEM(maps, i), &TableType)) {
            PyErr_SetString(PyExc_TypeError, "all maps must be native tables");
            return false;
        }
    return true;
}

PyObject *replay(PyObject *module, PyObject *args) {
    Py_buffer content;
    Filling filling;
    Segment log;
    unsigned long long at, number, position, covered, stop, most;
    unsigned int seed;
    (void)module;
    if (!PyArg_ParseTuple(args, "y*KIKKKKKO!O!O!O", &content, &at, &seed, &number, &position, &covered, &stop,
                          &most, &PyList_Type, &filling.maps, &PyDict_Type, &filling.hints, &PyDict_Type,
                          &filling.older, &filling.told))
        return NULL;
    if (!are_tables(filling.maps)) {
        PyBuffer_Release(&content);
        return NULL;
    }
    log = (Segment){content.buf, (uint64_t)content.len, number, seed};
    uint64_t frames = 0, records = 0, rows = 0, last = 0, partitions = (uint64_t)PyList_GET_SIZE(filling.maps);
    int failed = 0;
    while (rows < most && !failed) {
        LogFrame frame;
        if (!read_frame(&frame, &log, at, partitions) || frame.position >= stop) break;
        bool is_covered = frame.position <= covered;
        if (!is_covered && frame.position != position + 1) break;
        if (!is_covered || filling.told != Py_None) failed = take(&filling, &frame, is_covered);
        if (!is_covered) {
            position = frame.position;
            records += frame.body.rows;
        }
        last = frame.position > last ? frame.position : last;
        frames++;
        rows += frame.body.rows;
        at = frame.end;
    }
    PyBuffer_Release(&content);
    return failed ? NULL : Py_BuildValue("KKKKK", frames, records, at, position, last);
}

/* Load a partition's snapshot file, given as Arrow buffers without nulls, into a table. Returns
 * False and loads nothing if the buffers are inconsistent or a row is from another partition. */
PyObject *fill(PyObject *module, PyObject *args) {
    Py_buffer columns[5]; /* partitions, key offsets, keys, state offsets, states */
    PyObject *into;
    unsigned long long partition, rows;
    (void)module;
    if (!PyArg_ParseTuple(args, "O!KKy*y*y*y*y*", &TableType, &into, &partition, &rows, &columns[0],
                          &columns[1], &columns[2], &columns[3], &columns[4]))
        return NULL;
    const uint8_t *at[5];
    for (int i = 0; i < 5; i++) at[i] = columns[i].buf;
    uint64_t ends = 4 * (rows + 1);
    bool is_simple = rows < 1u << 31 && 4 * rows <= (uint64_t)columns[0].len && ends <= (uint64_t)columns[1].len &&
                    ends <= (uint64_t)columns[3].len;
    is_simple = is_simple && little_u32(at[1] + 4 * rows) <= (uint64_t)columns[2].len &&
               little_u32(at[3] + 4 * rows) <= (uint64_t)columns[4].len &&
               is_whole(at[1], rows, little_u32(at[1] + 4 * rows)) &&
               is_whole(at[3], rows, little_u32(at[3] + 4 * rows));
    for (uint64_t row = 0; row < rows && is_simple; row++) is_simple = little_u32(at[0] + 4 * row) == partition;
    int failed = 0;
    for (uint64_t row = 0; row < rows && is_simple && !failed; row++) {
        Block *before = NULL;
        failed = put((Table *)into, piece_at(at[1], at[2], row), piece_at(at[3], at[4], row), &before);
        if (before != NULL) free_block(before);
    }
    for (int i = 0; i < 5; i++) PyBuffer_Release(&columns[i]);
    return failed ? NULL : PyBool_FromLong(is_simple);
}
