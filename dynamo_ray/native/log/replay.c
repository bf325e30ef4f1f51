/* Speeds up recovery by loading log frames and snapshot files directly into tables.
 *
 * The results match storage/loader.py. Replay stops at the first frame that Python must handle:
 * one that is damaged, out of order or closes the log, or has hints, deltas or dropped keys. */
#include "functions.h"
#include "hash/hashes.h"
#include "log/records.h"
#include "table/table.h"

typedef struct {
    const uint8_t *ptr;
    uint64_t size, segment;
    uint32_t seed;
} Segment;

typedef struct {
    uint64_t position, end;
    const uint8_t *message;
    BodyLayout body;
} LogFrame;

static uint64_t read_le64(const uint8_t *pos) {
    return (uint64_t)read_le32(pos + 4) << 32 | read_le32(pos);
}

/* Return whether an Arrow column's offsets start at 0, never decrease, and end at `size`. */
static bool offsets_valid(const uint8_t *ends, uint64_t rows, uint64_t size) {
    uint32_t last = read_le32(ends);
    if (last != 0 || read_le32(ends + 4 * rows) != size) return false;
    for (uint64_t i = 1; i <= rows; i++) {
        uint32_t end = read_le32(ends + 4 * i);
        if (end < last) return false;
        last = end;
    }
    return true;
}

/* Parse an Arrow message. Fails if a record has a hint, no state or an invalid partition. */
static bool read_message(LogFrame *frame, const uint8_t *pos, uint64_t size, uint64_t partitions) {
    uint8_t head[MESSAGE_HEAD];
    if (size < MESSAGE_HEAD) return false;
    uint64_t rows = read_le64(pos + 72), keys = read_le64(pos + 160), states = read_le64(pos + 208);
    if (rows == 0 || rows > size || keys > size || states > size) return false;
    frame->body = (BodyLayout){.rows = rows, .keys_size = keys, .states_size = states};
    lay_out_body(&frame->body);
    if (frame->body.size != size - MESSAGE_HEAD) return false;
    write_message_head(head, &frame->body);
    if (memcmp(head, pos, MESSAGE_HEAD)) return false;
    const uint8_t *body = frame->message = pos + MESSAGE_HEAD;
    for (uint64_t i = 0; i < rows; i++)
        if (read_le32(body + 4 * i) >= partitions) return false;
    return offsets_valid(body + frame->body.key_ends, rows, keys) &&
           offsets_valid(body + frame->body.state_ends, rows, states);
}

static bool read_frame(LogFrame *frame, const Segment *log, uint64_t pos, uint64_t partitions) {
    const uint8_t *head = log->ptr + pos;
    if (pos + LOG_HEAD > log->size || read_u32(head) != LOG_MAGIC) return false;
    uint64_t size = read_u32(head + LOG_LENGTH_AT),
             list = 4 * (uint64_t)read_u32(head + LOG_PARTITIONS_AT);
    bool head_ok =
        read_u16(head + LOG_KIND_AT) == LOG_BATCH &&
        read_u64(head + LOG_SEGMENT_AT) == log->segment && read_u64(head + LOG_OFFSET_AT) == pos &&
        read_u32(head + LOG_HEAD_CRC_AT) == crc32_update(log->seed, head, LOG_HEAD_CRC_AT);
    frame->position = read_u64(head + LOG_POSITION_AT);
    frame->end = pos + LOG_HEAD + list + size;
    if (!head_ok || frame->end > log->size) return false;
    const uint8_t *parts = head + LOG_HEAD, *message = parts + list;
    return crc32_update(log->seed, parts, list) == read_u32(head + LOG_LIST_CRC_AT) &&
           crc32_update(log->seed, message, size) == read_u32(head + LOG_CRC_AT) &&
           read_message(frame, message, size, partitions);
}

/* The recovery state, mirroring StateLoader in storage/loader.py. `replaced` is a list that
 * collects replaced states, or None if the caller does not need them. */
typedef struct {
    PyObject *maps, *hints, *older, *replaced;
} Loader;

static Slice slice_at(const uint8_t *ends, const uint8_t *content, uint64_t row) {
    uint32_t start = read_le32(ends + 4 * row), end = read_le32(ends + 4 * row + 4);
    return (Slice){content + start, end - start};
}

/* Append (key, before, after) to `replaced` if the state changed. Steals `before` (may be NULL). */
static int report_replaced(const Loader *loader, PyObject *key, PyObject *before, PyObject *after) {
    int failed = 0;
    if (loader->replaced != Py_None && before != NULL) {
        int equal = PyObject_RichCompareBool(before, after, Py_EQ);
        PyObject *item = equal == 0 ? PyTuple_Pack(3, key, before, after) : NULL;
        failed = equal == 1 ? 0 : item == NULL ? -1 : PyList_Append(loader->replaced, item);
        Py_XDECREF(item);
    }
    Py_XDECREF(before);
    return failed;
}

/* Pop the key's last state from `older`, which tracks log records that the snapshot already covers.
 * Returns a new reference, or NULL. */
static PyObject *pop_older(const Loader *loader, PyObject *key) {
    if (PyDict_GET_SIZE(loader->older) == 0) return NULL;
    PyObject *entry = PyDict_GetItemWithError(loader->older, key); /* (partition, state) */
    if (entry == NULL) return NULL;
    PyObject *state = Py_NewRef(PyTuple_GET_ITEM(entry, 1));
    if (PyDict_DelItem(loader->older, key)) Py_CLEAR(state);
    return state;
}

/* Store a state in the table. `before` is as for `put_block`. */
static int put(Table *table, Slice key, Slice state, Block **before) {
    return put_block(table, hash_key(key), new_block(key, state, NULL), before) ? 0 : -1;
}

/* After storing a record, drop the key's hints and report the state that the record replaced. */
static int after_apply(const Loader *loader, Slice name, Slice record, const Block *old) {
    bool must_report = loader->replaced != Py_None && old != NULL;
    if (!must_report && PyDict_GET_SIZE(loader->older) == 0 && PyDict_GET_SIZE(loader->hints) == 0)
        return 0;
    PyObject *key = to_bytes(name), *state = to_bytes(record);
    PyObject *before = key != NULL && state != NULL ? pop_older(loader, key) : NULL;
    if (before == NULL && must_report && !PyErr_Occurred()) before = state_object(old);
    int failed = PyErr_Occurred() ? -1 : 0;
    if (!failed && PyDict_GET_SIZE(loader->hints) > 0) {
        int has_hint = PyDict_Contains(loader->hints, key);
        failed = has_hint < 0 ? -1 : has_hint ? PyDict_DelItem(loader->hints, key) : 0;
    }
    if (failed) Py_XDECREF(before);
    else failed = report_replaced(loader, key, before, state);
    Py_XDECREF(key);
    Py_XDECREF(state);
    return failed;
}

static int apply(const Loader *loader, uint32_t partition, Slice key, Slice state) {
    Block *before = NULL;
    int failed = put((Table *)PyList_GET_ITEM(loader->maps, partition), key, state, &before);
    if (!failed) failed = after_apply(loader, key, state, before);
    if (before != NULL) free_block(before);
    return failed;
}

static bool is_loaded(const Loader *loader, uint32_t partition, Slice key, Slice state) {
    const Block *block =
        find_block((Table *)PyList_GET_ITEM(loader->maps, partition), hash_key(key));
    StateView view;
    if (block != NULL) read_state(block, &view);
    return block != NULL && state_equals(&view, state);
}

static int track_covered(const Loader *loader, uint32_t partition, Slice name, Slice record) {
    PyObject *key = to_bytes(name), *state = to_bytes(record),
             *part = PyLong_FromUnsignedLong(partition);
    bool ok = key != NULL && state != NULL && part != NULL;
    PyObject *before = ok ? pop_older(loader, key) : NULL;
    PyObject *entry = ok && !PyErr_Occurred() ? PyTuple_Pack(2, part, state) : NULL;
    int failed = entry == NULL ? -1 : 0;
    if (!failed && !is_loaded(loader, partition, name, record))
        failed = PyDict_SetItem(loader->older, key, entry);
    if (failed) Py_XDECREF(before);
    else failed = report_replaced(loader, key, before, state);
    Py_XDECREF(key);
    Py_XDECREF(state);
    Py_XDECREF(part);
    Py_XDECREF(entry);
    return failed;
}

static int replay_frame(const Loader *loader, const LogFrame *frame, bool is_covered) {
    const BodyLayout *body = &frame->body;
    const uint8_t *pos = frame->message;
    for (uint64_t row = 0; row < body->rows; row++) {
        Slice key = slice_at(pos + body->key_ends, pos + body->keys, row);
        Slice state = slice_at(pos + body->state_ends, pos + body->states, row);
        uint32_t partition = read_le32(pos + 4 * row);
        if ((is_covered ? track_covered : apply)(loader, partition, key, state)) return -1;
    }
    return 0;
}

PyObject *replay(PyObject *Py_UNUSED(module), PyObject *args) {
    Py_buffer content;
    Loader loader;
    Segment log;
    unsigned long long pos, number, position, covered, stop, limit;
    unsigned int seed;
    if (!PyArg_ParseTuple(args, "y*KIKKKKKO!O!O!O", &content, &pos, &seed, &number, &position,
                          &covered, &stop, &limit, &PyList_Type, &loader.maps, &PyDict_Type,
                          &loader.hints, &PyDict_Type, &loader.older, &loader.replaced))
        return NULL;
    if (!are_tables(loader.maps)) {
        PyBuffer_Release(&content);
        return NULL;
    }
    log = (Segment){content.buf, (uint64_t)content.len, number, seed};
    uint64_t frames = 0, records = 0, rows = 0, last = 0,
             partitions = (uint64_t)PyList_GET_SIZE(loader.maps);
    int failed = 0;
    while (rows < limit && !failed) {
        LogFrame frame;
        if (!read_frame(&frame, &log, pos, partitions) || frame.position >= stop) break;
        bool is_covered = frame.position <= covered;
        if (!is_covered && frame.position != position + 1) break;
        if (!is_covered || loader.replaced != Py_None)
            failed = replay_frame(&loader, &frame, is_covered);
        if (!is_covered) {
            position = frame.position;
            records += frame.body.rows;
        }
        last = frame.position > last ? frame.position : last;
        frames++;
        rows += frame.body.rows;
        pos = frame.end;
    }
    PyBuffer_Release(&content);
    return failed ? NULL : Py_BuildValue("KKKKK", frames, records, pos, position, last);
}

/* Load a partition's snapshot file, given as Arrow buffers without nulls, into a table. Returns
 * False and loads nothing if the buffers are inconsistent or a row is from another partition. */
PyObject *fill(PyObject *Py_UNUSED(module), PyObject *args) {
    Py_buffer columns[5]; /* partitions, key offsets, keys, state offsets, states */
    PyObject *table;
    unsigned long long partition, rows;
    if (!PyArg_ParseTuple(args, "O!KKy*y*y*y*y*", &TableType, &table, &partition, &rows,
                          &columns[0], &columns[1], &columns[2], &columns[3], &columns[4]))
        return NULL;
    const uint8_t *pos[5];
    for (int i = 0; i < 5; i++) pos[i] = columns[i].buf;
    uint64_t ends = 4 * (rows + 1);
    bool valid = rows < 1u << 31 && 4 * rows <= (uint64_t)columns[0].len &&
                 ends <= (uint64_t)columns[1].len && ends <= (uint64_t)columns[3].len;
    valid = valid && read_le32(pos[1] + 4 * rows) <= (uint64_t)columns[2].len &&
            read_le32(pos[3] + 4 * rows) <= (uint64_t)columns[4].len &&
            offsets_valid(pos[1], rows, read_le32(pos[1] + 4 * rows)) &&
            offsets_valid(pos[3], rows, read_le32(pos[3] + 4 * rows));
    for (uint64_t row = 0; row < rows && valid; row++)
        valid = read_le32(pos[0] + 4 * row) == partition;
    int failed = 0;
    for (uint64_t row = 0; row < rows && valid && !failed; row++)
        failed =
            put((Table *)table, slice_at(pos[1], pos[2], row), slice_at(pos[3], pos[4], row), NULL);
    for (int i = 0; i < 5; i++) PyBuffer_Release(&columns[i]);
    return failed ? NULL : PyBool_FromLong(valid);
}
