/* A coordinator's quorum reads of exact keys, as in core/coordination/quorum_read.py.
 *
 * Each row's `value` holds the first owner's reading. Anything but a majority of equal readings of
 * unexpired values needs the slow path. */
#include "front.h"
#include "readings.h"

bool check_readings(Group *group, Reader *reader) {
    Row *rows = group->req->rows;
    bool is_first = group->reply == NULL;
    if (read_array(reader) != group->count) return false;
    for (size_t i = 0; i < group->count; i++) {
        Slice reading = read_bytes(reader), *first = &rows[group->rows[i]].value;
        if (!is_reading(reading)) return false;
        if (is_first) *first = reading;
        else if (first->size != reading.size || memcmp(first->ptr, reading.ptr, reading.size) != 0)
            return false;
    }
    if (read_array(reader) != group->count) return false;
    for (size_t i = 0; i < group->count; i++) {
        Row *row = &rows[group->rows[i]];
        uint64_t age_ms = read_uint(reader), ttl_ms = decode_reading(row->value).ttl_ms;
        if (ttl_ms && age_ms >= ttl_ms) return false;
        if (is_first || age_ms > row->age_ms) row->age_ms = age_ms;
    }
    return !reader->failed && reader->ptr == reader->end;
}

static uint64_t left_ms(const Row *row) {
    uint64_t ttl_ms = decode_reading(row->value).ttl_ms;
    return ttl_ms ? ttl_ms - row->age_ms : 0;
}

bool encode_exact_answer(Buffer *out, const Pending *req) {
    size_t start = begin_frame(out, 8, req->call, EXACT_DONE);
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) put_uint(out, 0); /* End.DONE */
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++)
        put_uint(out, decode_reading(req->rows[i].value).version);
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) {
        Slice value = decode_reading(req->rows[i].value).value;
        put_bytes(out, value.ptr, value.size);
    }
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) put_uint(out, left_ms(&req->rows[i]));
    put_uint(out, 0);  /* the clock, which only writes need */
    put_array(out, 0); /* no failures */
    return end_frame(out, start) || PyErr_NoMemory() != NULL;
}

PyObject *exact_answer_columns(const Pending *req) {
    enum { COLUMNS = 4 };
    Py_ssize_t count = (Py_ssize_t)req->count;
    PyObject *columns = Py_BuildValue("NNNN", PyList_New(count), PyList_New(count),
                                      PyList_New(count), PyList_New(count));
    for (Py_ssize_t i = 0; columns != NULL && i < count; i++) {
        Reading reading = decode_reading(req->rows[i].value);
        PyObject *row = Py_BuildValue("iKy#K", 0, (unsigned long long)reading.version,
                                      reading.value.ptr, (Py_ssize_t)reading.value.size,
                                      (unsigned long long)left_ms(&req->rows[i]));
        if (row == NULL) Py_CLEAR(columns);
        for (int c = 0; row != NULL && c < COLUMNS; c++)
            PyList_SET_ITEM(PyTuple_GET_ITEM(columns, c), i, Py_NewRef(PyTuple_GET_ITEM(row, c)));
        Py_XDECREF(row);
    }
    return columns;
}
