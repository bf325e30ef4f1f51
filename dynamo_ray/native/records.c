/* Encodes hint-free records as a log frame, byte for byte like storage/frames.py and codec.py. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "changes.h"
#include "checks.h"
#include "functions.h"
#include "records.h"

enum { MOST_PARTITIONS = 16384 };

const uint8_t FRAME_MAGIC[4] = {0xD7, 'D', 'R', 0x1E};

/* The constant parts of the header of an Arrow RecordBatch with 4 columns and 11 buffers.
 * `write_message_head` writes the sizes and offsets between them. */
static const uint8_t MESSAGE[40] = {
    0xFF, 0xFF, 0xFF, 0xFF, 0x48, 1, 0, 0, 0x14, 0, 0, 0, 0, 0, 0, 0, 0x0C, 0, 0x16, 0,
    6,    0,    5,    0,    8,    0, 12, 0, 12,  0, 0, 0, 0, 3, 4, 0, 0x18, 0, 0,    0,
};
static const uint8_t BATCH[24] = {0, 0, 0x0A, 0, 0x18, 0, 0x0C, 0, 4, 0, 8, 0,
                                  0x0A, 0, 0, 0, 0xCC, 0, 0, 0, 0x10, 0, 0, 0};
static const uint8_t BUFFERS[8] = {0, 0, 0, 0, 0x0B, 0, 0, 0}, COLUMNS[8] = {0, 0, 0, 0, 4, 0, 0, 0};

static uint8_t *put_little(uint8_t *at, uint64_t number, int bytes) {
    for (int i = 0; i < bytes; i++, number >>= 8) *at++ = (uint8_t)number;
    return at;
}

static uint8_t *put_constant(uint8_t *at, const uint8_t *bytes, size_t size) {
    memcpy(at, bytes, size);
    return at + size;
}

static uint64_t padded(uint64_t size) { return (size + 7) & ~(uint64_t)7; }

Body body_of(uint64_t rows, uint64_t keys_size, uint64_t states_size) {
    uint64_t ends = padded(4 * rows + 4);
    Body body = {.rows = rows, .keys_size = keys_size, .states_size = states_size};
    body.key_ends = padded(4 * rows);
    body.keys = body.key_ends + ends;
    body.state_ends = body.keys + padded(keys_size);
    body.states = body.state_ends + ends;
    body.hint_bits = body.states + padded(states_size);
    body.hint_ends = body.hint_bits + padded((rows + 7) / 8);
    body.size = body.hint_ends + ends;
    return body;
}

void write_message_head(uint8_t *at, const Body *body) {
    uint64_t rows = body->rows, ends = 4 * rows + 4;
    const uint64_t buffers[22] = {
        0, 0, 0, 4 * rows, /* partitions; without a null bitmap, because nothing is null */
        body->key_ends, 0, body->key_ends, ends, body->keys, body->keys_size,
        body->state_ends, 0, body->state_ends, ends, body->states, body->states_size,
        body->hint_bits, (rows + 7) / 8, body->hint_ends, ends, body->size, 0,
    };
    const uint64_t columns[8] = {rows, 0, rows, 0, rows, 0, rows, rows}; /* rows, nulls */
    at = put_constant(at, MESSAGE, sizeof MESSAGE);
    at = put_little(at, body->size, 8);
    at = put_constant(at, BATCH, sizeof BATCH);
    at = put_little(at, rows, 8);
    at = put_constant(at, BUFFERS, sizeof BUFFERS);
    for (int i = 0; i < 22; i++) at = put_little(at, buffers[i], 8);
    at = put_constant(at, COLUMNS, sizeof COLUMNS);
    for (int i = 0; i < 8; i++) at = put_little(at, columns[i], 8);
}

/* The records to encode: either three Python columns, or the fast path's Changes object. */
typedef struct {
    PyObject *partitions, *keys, *states;
    const Changes *changes; /* if not NULL, the columns are not set */
    size_t rows;
} Source;

/* Write an Arrow binary column: the offsets to `ends`, and the concatenated items to `content`. */
static void lay_out(uint8_t *ends, uint8_t *content, PyObject *column, size_t rows) {
    uint64_t end = 0;
    ends = put_little(ends, 0, 4);
    for (size_t i = 0; i < rows; i++) {
        PyObject *bytes = PySequence_Fast_GET_ITEM(column, (Py_ssize_t)i);
        size_t size = (size_t)PyBytes_GET_SIZE(bytes);
        memcpy(content + end, PyBytes_AS_STRING(bytes), size);
        end += size;
        ends = put_little(ends, end, 4);
    }
}

/* Zero the alignment padding after each buffer, and the all-null hints column. */
static void clear_gaps(uint8_t *content, const Body *body) {
    const uint64_t ends[] = {body->key_ends, body->keys, body->state_ends, body->states, body->hint_bits};
    for (size_t i = 0; i < sizeof ends / sizeof *ends; i++) memset(content + ends[i] - 8, 0, 8);
    memset(content + body->hint_bits, 0, body->size - body->hint_bits);
}

/* Write all columns at the offsets in `body`. */
static void lay_out_all(uint8_t *content, const Body *body, const Source *from) {
    const Changes *changes = from->changes;
    clear_gaps(content, body);
    uint8_t *key_ends = content + body->key_ends, *state_ends = content + body->state_ends;
    if (changes == NULL) {
        for (size_t i = 0; i < from->rows; i++) {
            PyObject *partition = PySequence_Fast_GET_ITEM(from->partitions, (Py_ssize_t)i);
            put_little(content + 4 * i, PyLong_AsUnsignedLong(partition), 4);
        }
        lay_out(key_ends, content + body->keys, from->keys, from->rows);
        lay_out(state_ends, content + body->states, from->states, from->rows);
        return;
    }
    put_little(key_ends, 0, 4);
    put_little(state_ends, 0, 4);
    for (size_t i = 0; i < from->rows; i++) {
        const Change *change = &changes->rows[i];
        put_little(content + 4 * i, change->partition, 4);
        put_little(key_ends + 4 * i + 4, change->key_end, 4); /* skip the leading 0 */
        put_little(state_ends + 4 * i + 4, change->state_end, 4);
    }
    memcpy(content + body->keys, changes->keys.at, changes->keys.size);
    memcpy(content + body->states, changes->states.at, changes->states.size);
}

/* Return the total size of a column's items, or -1 if any item is not a bytes object. */
static int64_t size_of_column(PyObject *column) {
    int64_t size = 0;
    for (Py_ssize_t i = 0; i < PySequence_Fast_GET_SIZE(column); i++) {
        if (!PyBytes_CheckExact(PySequence_Fast_GET_ITEM(column, i))) return -1;
        size += PyBytes_GET_SIZE(PySequence_Fast_GET_ITEM(column, i));
    }
    return size;
}

static Piece state_at(const Source *from, size_t row) {
    if (from->changes != NULL) return changed_state(from->changes, row);
    PyObject *state = PySequence_Fast_GET_ITEM(from->states, (Py_ssize_t)row);
    return (Piece){(const uint8_t *)PyBytes_AS_STRING(state), (size_t)PyBytes_GET_SIZE(state)};
}

/* Return the frame's kind byte: 2 if any state is a delta (core/versions/deltas.py), else 0. */
static uint8_t kind_of(const Source *from) {
    for (size_t i = 0; i < from->rows; i++) {
        Piece state = state_at(from, i);
        if (state.size > 0 && state.at[0] == 2) return 2;
    }
    return 0;
}

/* Write the rows' distinct partitions to `places` in ascending order. Returns their count, or -1 if
 * a partition is invalid or too large. */
static int64_t places_of(const Source *from, uint32_t *places) {
    uint64_t seen[MOST_PARTITIONS / 64] = {0};
    int64_t count = 0;
    for (size_t i = 0; i < from->rows; i++) {
        unsigned long partition =
            from->changes != NULL ? from->changes->rows[i].partition
                                  : PyLong_AsUnsignedLong(PySequence_Fast_GET_ITEM(from->partitions, (Py_ssize_t)i));
        if (partition >= MOST_PARTITIONS) return -1; /* a failed conversion also ends up here */
        seen[partition / 64] |= (uint64_t)1 << partition % 64;
    }
    for (uint32_t word = 0; word < MOST_PARTITIONS / 64; word++)
        for (uint32_t bit = 0; bit < 64 && seen[word] >> bit; bit++)
            if (seen[word] >> bit & 1) places[count++] = 64 * word + bit;
    return count;
}

/* Encode the log frame. Returns None if the rows exceed `most` bytes or Python must encode them. */
static PyObject *frame_of(const Source *from, uint32_t seed, uint64_t segment, uint64_t offset, uint64_t position,
                          int64_t most) {
    const Changes *changes = from->changes;
    size_t rows = from->rows;
    int64_t keys_size = changes != NULL ? (int64_t)changes->keys.size : size_of_column(from->keys);
    int64_t states_size = changes != NULL ? (int64_t)changes->states.size : size_of_column(from->states);
    if (rows == 0 || keys_size < 0 || states_size < 0 || keys_size + states_size + 32 * (int64_t)rows > most)
        Py_RETURN_NONE;
    uint32_t *places = PyMem_Malloc(rows * sizeof *places);
    if (places == NULL) return PyErr_NoMemory();
    int64_t count = places_of(from, places);
    if (count < 0) {
        PyMem_Free(places);
        return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
    }
    Body body = body_of(rows, (uint64_t)keys_size, (uint64_t)states_size);
    size_t head = FRAME_SIZE + 4 + 4 * (size_t)count, size = MESSAGE_HEAD + body.size;
    PyObject *frame = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(head + size));
    if (frame != NULL) {
        uint8_t *at = (uint8_t *)PyBytes_AS_STRING(frame), *message = at + head;
        uint8_t *list = at + FRAME_SIZE + 4;
        memset(at, 0, head + MESSAGE_HEAD);
        for (int64_t i = 0; i < count; i++) write_u32(list + 4 * i, places[i]);
        write_message_head(message, &body);
        lay_out_all(message + MESSAGE_HEAD, &body, from);
        memcpy(at, FRAME_MAGIC, sizeof FRAME_MAGIC);
        at[5] = kind_of(from);
        write_u64(at + 6, segment);
        write_u64(at + 14, offset);
        write_u64(at + 22, position);
        write_u32(at + 30, (uint32_t)size);
        write_u32(at + 34, crc32_of(seed, message, size));
        write_u32(at + 38, (uint32_t)count);
        write_u32(at + 42, crc32_of(seed, list, 4 * (size_t)count));
        write_u32(at + 46, crc32_of(seed, at, FRAME_SIZE));
    }
    PyMem_Free(places);
    return frame;
}

PyObject *record_frame(PyObject *module, PyObject *args) {
    PyObject *given[3], *columns[3] = {NULL, NULL, NULL}, *frame = NULL;
    unsigned int seed;
    unsigned long long segment, offset, position;
    Py_ssize_t most;
    (void)module;
    if (!PyArg_ParseTuple(args, "OOOIKKKn", &given[0], &given[1], &given[2], &seed, &segment,
                          &offset, &position, &most))
        return NULL;
    Source from = {.changes = changes_in(given[0], PARTITIONS)};
    if (from.changes != NULL && changes_in(given[1], KEYS) == from.changes &&
        changes_in(given[2], AFTER) == from.changes) {
        from.rows = from.changes->count;
        return frame_of(&from, seed, segment, offset, position, most);
    }
    bool are_there = true;
    for (int i = 0; i < 3 && are_there; i++) {
        columns[i] = PySequence_Fast(given[i], "a column must be a sequence");
        are_there = columns[i] != NULL;
    }
    if (are_there) {
        Py_ssize_t rows = PySequence_Fast_GET_SIZE(columns[1]);
        bool is_even = rows == PySequence_Fast_GET_SIZE(columns[0]) && rows == PySequence_Fast_GET_SIZE(columns[2]);
        from = (Source){columns[0], columns[1], columns[2], NULL, is_even ? (size_t)rows : 0};
        frame = frame_of(&from, seed, segment, offset, position, most);
    }
    for (int i = 0; i < 3; i++) Py_XDECREF(columns[i]);
    return frame;
}
