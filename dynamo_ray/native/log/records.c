/* Encodes records as a log frame, byte for byte like storage/frames.py and codec.py. */
#include "node/changes.h"
#include "hash/hashes.h"
#include "functions.h"
#include "log/records.h"

enum { MAX_PARTITIONS = 16384 };

/* The constant parts of the header of an Arrow RecordBatch with 4 columns and 11 buffers.
 * `write_message_head` writes the sizes and offsets between them. */
static const uint8_t MESSAGE[40] = {
    0xFF, 0xFF, 0xFF, 0xFF, 0x48, 1, 0,  0, 0x14, 0, 0, 0, 0, 0, 0, 0, 0x0C, 0, 0x16, 0,
    6,    0,    5,    0,    8,    0, 12, 0, 12,   0, 0, 0, 0, 3, 4, 0, 0x18, 0, 0,    0,
};
static const uint8_t BATCH[24] = {0,    0, 0x0A, 0, 0x18, 0, 0x0C, 0, 4,    0, 8, 0,
                                  0x0A, 0, 0,    0, 0xCC, 0, 0,    0, 0x10, 0, 0, 0};
static const uint8_t BUFFERS[8] = {0, 0, 0, 0, 0x0B, 0, 0, 0},
                     COLUMNS[8] = {0, 0, 0, 0, 4, 0, 0, 0};

static uint8_t *put_le(uint8_t *pos, uint64_t number, int bytes) {
    for (int i = 0; i < bytes; i++, number >>= 8) *pos++ = (uint8_t)number;
    return pos;
}

static uint8_t *put_constant(uint8_t *pos, const uint8_t *bytes, size_t size) {
    memcpy(pos, bytes, size);
    return pos + size;
}

static uint64_t padded(uint64_t size) { return (size + 7) & ~(uint64_t)7; }

/* Return the size of the hints' null bitmap, which Arrow omits if every row has a hint. */
static uint64_t hint_bits_size(const BodyLayout *body) {
    return body->hinted_rows < body->rows ? (body->rows + 7) / 8 : 0;
}

/* Return the size of the states' null bitmap, which Arrow omits if no row drops its key. */
static uint64_t state_bits_size(const BodyLayout *body) {
    return body->dropped_rows ? (body->rows + 7) / 8 : 0;
}

void lay_out_body(BodyLayout *body) {
    uint64_t ends = padded(4 * body->rows + 4);
    body->key_ends = padded(4 * body->rows);
    body->keys = body->key_ends + ends;
    body->state_bits = body->keys + padded(body->keys_size);
    body->state_ends = body->state_bits + padded(state_bits_size(body));
    body->states = body->state_ends + ends;
    body->hint_bits = body->states + padded(body->states_size);
    body->hint_ends = body->hint_bits + padded(hint_bits_size(body));
    body->hints = body->hint_ends + ends;
    body->size = body->hints + padded(body->hints_size);
}

void write_message_head(uint8_t *pos, const BodyLayout *body) {
    uint64_t rows = body->rows, ends = 4 * rows + 4;
    /* clang-format off */
    const uint64_t buffers[22] = {
        0, 0, 0, 4 * rows, /* partitions; without a null bitmap, because nothing is null */
        body->key_ends, 0, body->key_ends, ends, body->keys, body->keys_size,
        body->state_bits, state_bits_size(body), body->state_ends, ends,
        body->states, body->states_size,
        body->hint_bits, hint_bits_size(body), body->hint_ends, ends, body->hints, body->hints_size,
    };
    /* clang-format on */
    /* The numbers of rows and nulls in each column. */
    const uint64_t columns[8] = {
        rows, 0, rows, 0, rows, body->dropped_rows, rows, rows - body->hinted_rows};
    pos = put_constant(pos, MESSAGE, sizeof MESSAGE);
    pos = put_le(pos, body->size, 8);
    pos = put_constant(pos, BATCH, sizeof BATCH);
    pos = put_le(pos, rows, 8);
    pos = put_constant(pos, BUFFERS, sizeof BUFFERS);
    for (int i = 0; i < 22; i++) pos = put_le(pos, buffers[i], 8);
    pos = put_constant(pos, COLUMNS, sizeof COLUMNS);
    for (int i = 0; i < 8; i++) pos = put_le(pos, columns[i], 8);
}

/* The records to encode: either Python columns, or the fast path's Changes object. */
typedef struct {
    PyObject *partitions, *keys, *states;
    PyObject *hints;        /* NULL if no record has any */
    const Changes *changes; /* if not NULL, the columns are not set */
    size_t rows;
} Source;

/* Return an item of a Python column. The result's `ptr` is NULL for None. */
static Slice item_at(PyObject *column, size_t row) {
    PyObject *item = PySequence_Fast_GET_ITEM(column, (Py_ssize_t)row);
    return item != Py_None ? slice_of(item) : (Slice){NULL, 0};
}

/* Write an Arrow binary column: the offsets to `ends`, and the concatenated items to `content`. */
static void write_column(uint8_t *ends, uint8_t *content, PyObject *column, size_t rows) {
    uint64_t end = 0;
    ends = put_le(ends, 0, 4);
    for (size_t i = 0; i < rows; i++) {
        Slice item = item_at(column, i);
        if (item.size) memcpy(content + end, item.ptr, item.size);
        end += item.size;
        ends = put_le(ends, end, 4);
    }
}

/* Return the concatenated node ids in a record's hints. */
static Slice hints_at(const Source *src, size_t row) {
    PyObject *hints = src->changes != NULL ? src->changes->rows[row].hints
                      : src->hints != NULL ? PySequence_Fast_GET_ITEM(src->hints, (Py_ssize_t)row)
                                           : NULL;
    return hints != NULL ? slice_of(hints) : (Slice){NULL, 0};
}

/* Write the hints column into zeroed memory. A record without hints has a null there. */
static void write_hints(uint8_t *content, const BodyLayout *body, const Source *src) {
    uint64_t end = 0;
    for (size_t i = 0; i < src->rows; i++) {
        Slice hints = hints_at(src, i);
        if (hints.size) memcpy(content + body->hints + end, hints.ptr, hints.size);
        if (hints.size && hint_bits_size(body))
            content[body->hint_bits + i / 8] |= (uint8_t)(1 << i % 8);
        end += hints.size;
        put_le(content + body->hint_ends + 4 * i + 4, end, 4);
    }
}

/* Zero the alignment padding after each buffer, the states' null bitmap, and the hints column. */
static void clear_gaps(uint8_t *content, const BodyLayout *body) {
    const uint64_t ends[] = {body->key_ends, body->keys, body->state_bits, body->states,
                             body->hint_bits};
    for (size_t i = 0; i < sizeof ends / sizeof *ends; i++) memset(content + ends[i] - 8, 0, 8);
    memset(content + body->state_bits, 0, body->state_ends - body->state_bits);
    memset(content + body->hint_bits, 0, body->size - body->hint_bits);
}

/* Write all columns at the offsets in `body`. */
static void write_body(uint8_t *content, const BodyLayout *body, const Source *src) {
    const Changes *changes = src->changes;
    clear_gaps(content, body);
    if (body->hinted_rows) write_hints(content, body, src);
    uint8_t *key_ends = content + body->key_ends, *state_ends = content + body->state_ends;
    if (changes == NULL) {
        for (size_t i = 0; i < src->rows; i++) {
            PyObject *partition = PySequence_Fast_GET_ITEM(src->partitions, (Py_ssize_t)i);
            put_le(content + 4 * i, PyLong_AsUnsignedLong(partition), 4);
            if (body->dropped_rows && item_at(src->states, i).ptr != NULL)
                content[body->state_bits + i / 8] |= (uint8_t)(1 << i % 8);
        }
        write_column(key_ends, content + body->keys, src->keys, src->rows);
        write_column(state_ends, content + body->states, src->states, src->rows);
        return;
    }
    put_le(key_ends, 0, 4);
    put_le(state_ends, 0, 4);
    for (size_t i = 0; i < src->rows; i++) {
        const Change *change = &changes->rows[i];
        put_le(content + 4 * i, change->partition, 4);
        put_le(key_ends + 4 * i + 4, change->key_end, 4); /* skip the leading 0 */
        put_le(state_ends + 4 * i + 4, change->record_end, 4);
    }
    memcpy(content + body->keys, changes->keys.ptr, changes->keys.size);
    memcpy(content + body->states, changes->records.ptr, changes->records.size);
}

/* Return the total size of a column's items, or -1 if any item is not a bytes object. If `nulls`
 * is given, None is allowed too, and is counted there. */
static int64_t size_of_column(PyObject *column, uint64_t *nulls) {
    int64_t size = 0;
    for (Py_ssize_t i = 0; i < PySequence_Fast_GET_SIZE(column); i++) {
        PyObject *item = PySequence_Fast_GET_ITEM(column, i);
        if (PyBytes_CheckExact(item)) size += PyBytes_GET_SIZE(item);
        else if (item == Py_None && nulls != NULL) ++*nulls;
        else return -1;
    }
    return size;
}

static Slice state_at(const Source *src, size_t row) {
    if (src->changes != NULL) return change_record(src->changes, row);
    return item_at(src->states, row);
}

/* Return the frame's kind, which says whether any state is a delta (core/versions/deltas.py). */
static uint8_t frame_kind(const Source *src) {
    for (size_t i = 0; i < src->rows; i++) {
        Slice state = state_at(src, i);
        if (state.size > 0 && state.ptr[0] == DELTA_RECORD) return LOG_DELTAS;
    }
    return LOG_BATCH;
}

/* Write the sorted distinct partitions to `parts`. Returns their count, or -1 if invalid. */
static int64_t list_partitions(const Source *src, uint32_t *parts) {
    uint64_t seen[MAX_PARTITIONS / 64] = {0};
    int64_t count = 0;
    for (size_t i = 0; i < src->rows; i++) {
        unsigned long partition =
            src->changes != NULL
                ? src->changes->rows[i].partition
                : PyLong_AsUnsignedLong(PySequence_Fast_GET_ITEM(src->partitions, (Py_ssize_t)i));
        if (partition >= MAX_PARTITIONS) return -1; /* a failed conversion also ends up here */
        seen[partition / 64] |= (uint64_t)1 << partition % 64;
    }
    for (uint32_t word = 0; word < MAX_PARTITIONS / 64; word++)
        for (uint32_t bit = 0; bit < 64 && seen[word] >> bit; bit++)
            if (seen[word] >> bit & 1) parts[count++] = 64 * word + bit;
    return count;
}

/* Encode the log frame. Returns None if the rows exceed `limit` bytes or need the slow path. */
static PyObject *encode_frame(const Source *src, uint32_t seed, uint64_t segment, uint64_t offset,
                              uint64_t position, int64_t limit) {
    const Changes *changes = src->changes;
    size_t rows = src->rows;
    uint64_t dropped = 0;
    int64_t keys_size =
        changes != NULL ? (int64_t)changes->keys.size : size_of_column(src->keys, NULL);
    int64_t states_size =
        changes != NULL ? (int64_t)changes->records.size : size_of_column(src->states, &dropped);
    if (rows == 0 || keys_size < 0 || states_size < 0 ||
        keys_size + states_size + 32 * (int64_t)rows > limit)
        Py_RETURN_NONE;
    uint32_t *parts = PyMem_Malloc(rows * sizeof *parts);
    if (parts == NULL) return PyErr_NoMemory();
    int64_t count = list_partitions(src, parts);
    if (count < 0) {
        PyMem_Free(parts);
        return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
    }
    BodyLayout body = {.rows = rows,
                       .dropped_rows = dropped,
                       .keys_size = (uint64_t)keys_size,
                       .states_size = (uint64_t)states_size};
    for (size_t i = 0; i < rows; i++) {
        body.hinted_rows += hints_at(src, i).size > 0;
        body.hints_size += hints_at(src, i).size;
    }
    lay_out_body(&body);
    size_t head = LOG_HEAD + 4 * (size_t)count, size = MESSAGE_HEAD + body.size;
    PyObject *frame = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(head + size));
    if (frame != NULL) {
        uint8_t *pos = (uint8_t *)PyBytes_AS_STRING(frame), *message = pos + head;
        uint8_t *list = pos + LOG_HEAD;
        memset(pos, 0, head + MESSAGE_HEAD);
        for (int64_t i = 0; i < count; i++) write_u32(list + 4 * i, parts[i]);
        write_message_head(message, &body);
        write_body(message + MESSAGE_HEAD, &body, src);
        write_u32(pos, LOG_MAGIC);
        pos[LOG_KIND_AT + 1] = frame_kind(src); /* the low byte */
        write_u64(pos + LOG_SEGMENT_AT, segment);
        write_u64(pos + LOG_OFFSET_AT, offset);
        write_u64(pos + LOG_POSITION_AT, position);
        write_u32(pos + LOG_LENGTH_AT, (uint32_t)size);
        write_u32(pos + LOG_CRC_AT, crc32_update(seed, message, size));
        write_u32(pos + LOG_PARTITIONS_AT, (uint32_t)count);
        write_u32(pos + LOG_LIST_CRC_AT, crc32_update(seed, list, 4 * (size_t)count));
        write_u32(pos + LOG_HEAD_CRC_AT, crc32_update(seed, pos, LOG_HEAD_CRC_AT));
    }
    PyMem_Free(parts);
    return frame;
}

PyObject *changes_frame(const Changes *changes, uint32_t seed, uint64_t segment, uint64_t offset,
                        uint64_t position, int64_t limit) {
    Source src = {.changes = changes, .rows = changes->count};
    return encode_frame(&src, seed, segment, offset, position, limit);
}

/* Return the Changes object of which these are the log's columns, or NULL. */
static const Changes *changes_of(PyObject *const columns[4]) {
    const Changes *changes = column_changes(columns[0], PARTITIONS);
    bool is_whole = column_changes(columns[1], KEYS) == changes &&
                    column_changes(columns[2], RECORDS) == changes &&
                    column_changes(columns[3], HINTS) == changes;
    return is_whole ? changes : NULL;
}

/* Return the source for lists or tuples. It has no rows if the slow path must encode them. */
static Source source_of(PyObject *const columns[4]) {
    Py_ssize_t rows = PySequence_Fast_GET_SIZE(columns[0]);
    PyObject *hints = PySequence_Fast_GET_SIZE(columns[3]) ? columns[3] : NULL;
    bool fits = rows == PySequence_Fast_GET_SIZE(columns[1]) &&
                rows == PySequence_Fast_GET_SIZE(columns[2]);
    if (hints != NULL)
        fits = fits && rows == PySequence_Fast_GET_SIZE(hints) && size_of_column(hints, NULL) >= 0;
    return (Source){columns[0], columns[1], columns[2], hints, NULL, fits ? (size_t)rows : 0};
}

/* record_frame(partitions, keys, states, hints, seed, segment, offset, position, limit) */
PyObject *record_frame(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *inputs[4], *columns[4] = {NULL}, *frame = NULL;
    unsigned int seed;
    unsigned long long segment, offset, position;
    Py_ssize_t limit;
    if (!PyArg_ParseTuple(args, "OOOOIKKKn", &inputs[0], &inputs[1], &inputs[2], &inputs[3], &seed,
                          &segment, &offset, &position, &limit))
        return NULL;
    const Changes *changes = changes_of(inputs);
    if (changes != NULL) return changes_frame(changes, seed, segment, offset, position, limit);
    bool ok = true;
    for (int i = 0; i < 4 && ok; i++)
        ok = (columns[i] = PySequence_Fast(inputs[i], "a column must be a sequence")) != NULL;
    if (ok) {
        Source src = source_of(columns);
        frame = encode_frame(&src, seed, segment, offset, position, limit);
    }
    for (int i = 0; i < 4; i++) Py_XDECREF(columns[i]);
    return frame;
}
