/* The owners' replies about exact keys at a coordinator, and the answer to the client.
 *
 * Gets are quorum reads, as in core/coordination/quorum_read.py. Once a majority agrees on every
 * key, each row's `value` holds the agreed read reply. A key that has expired, or on which no
 * majority can agree, needs the slow path.
 *
 * A write is sent once, to one owner, so even a failed condition is final (rule known-outcomes).
 * After any failure, core/coordination/exact_requests.py continues with that copy counted. */
#include "coordinator/coordinator.h"
#include "read_replies.h"

/* The two columns of a FetchedExact, each positioned at its next row. */
typedef struct {
    Reader read_replies, ages;
} Columns;

/* Find the columns of a reply with `count` rows. Returns false if it is anything else. */
static bool open_columns(PyObject *payload, size_t count, Columns *columns) {
    const uint8_t *start = (const uint8_t *)PyBytes_AS_STRING(payload);
    Reader reader = {start, start + PyBytes_GET_SIZE(payload), false};
    size_t fields = read_array(&reader);
    read_uint(&reader); /* the call */
    if (fields != 4 || read_uint(&reader) != FETCHED_EXACT || read_array(&reader) != count)
        return false;
    columns->read_replies = reader;
    for (size_t i = 0; i < count; i++) {
        Slice reply = read_bytes(&reader);
        if (reply.ptr != NULL && !is_read_reply(reply)) return false;
    }
    if (read_array(&reader) != count) return false;
    columns->ages = reader;
    for (size_t i = 0; i < count; i++) read_uint(&reader);
    return !reader.failed && reader.ptr == reader.end;
}

/* Read the next row of all replies. Store the most common read reply in `row`, with the greatest
 * age that came with it, and return the number of owners that gave it. */
static uint32_t most_common(Columns *replies, uint32_t count, Row *row) {
    Slice read_replies[MAX_COPIES];
    uint64_t ages_ms[MAX_COPIES];
    uint32_t best = 0;
    for (uint32_t i = 0; i < count; i++) {
        read_replies[i] = read_bytes(&replies[i].read_replies);
        ages_ms[i] = read_uint(&replies[i].ages);
    }
    for (uint32_t i = 0; i < count - best; i++) {
        uint32_t equal = 0;
        uint64_t age_ms = 0;
        for (uint32_t j = i; read_replies[i].ptr != NULL && j < count; j++) {
            if (j > i && !are_equal(read_replies[j], read_replies[i])) continue;
            equal++;
            if (ages_ms[j] > age_ms) age_ms = ages_ms[j];
        }
        if (equal <= best) continue;
        best = equal;
        row->value = read_replies[i];
        row->age_ms = age_ms;
    }
    return best;
}

/* Compare the replies so far, after which `due` more may count.
 * Returns false if some key needs a proposer. */
static bool compare(Group *group, Columns *replies, uint32_t count, uint32_t due) {
    bool is_agreed = true;
    for (size_t i = 0; i < group->count; i++) {
        Row *row = row_at(group, i);
        uint32_t equal = most_common(replies, count, row), quorum = group->req->quorum;
        if (equal + due < quorum) return false;
        uint64_t ttl_ms = equal < quorum ? 0 : decode_read_reply(row->value).ttl_ms;
        if (ttl_ms && row->age_ms >= ttl_ms) return false;
        is_agreed = is_agreed && equal >= quorum;
    }
    group->has_quorum = is_agreed;
    return true;
}

int on_fetched_exact(const Coordinator *coord, Group *group, uint32_t owner, Slice payload) {
    Columns replies[MAX_COPIES];
    uint32_t count = 0;
    PyObject *copy = to_bytes(payload);
    if (copy == NULL) return -1;
    group->messages[owner].reply = copy;
    if (group->has_quorum) return open_columns(copy, group->count, replies);
    for (uint32_t i = 0; i < group->sent; i++) {
        PyObject *reply = group->messages[i].reply;
        if (reply != NULL && !open_columns(reply, group->count, &replies[count++])) return 0;
    }
    const Pending *req = group->req;
    bool may_wait = req->deadline - req->start_time >= coord->min_timeout_to_wait_s;
    uint32_t due = may_wait ? group->sent - count : 0;
    return count < req->quorum || compare(group, replies, count, due);
}

int on_exact_done(const Coordinator *coord, Group *group, Slice payload) {
    Pending *req = group->req;
    if (req->exact.results == NULL)
        req->exact.results = allocate_for(req, req->count * sizeof(ExactResult));
    if (req->exact.results == NULL || (group->reply = to_bytes(payload)) == NULL) return -1;
    ExactResult *results = req->exact.results;
    const uint8_t *start = slice_of(group->reply).ptr;
    const uint32_t *rows = group->rows;
    Reader reader = {start, start + payload.size, false};
    size_t fields = read_array(&reader), count = group->count;
    read_uint(&reader); /* the call */
    if (fields != 8 || read_uint(&reader) != EXACT_DONE || read_array(&reader) != count) return 0;
    for (size_t i = 0; i < count; i++)
        if ((results[rows[i]].outcome = read_uint(&reader)) >= WRITE_OUTCOMES) return 0;
    if (read_array(&reader) != count) return 0;
    for (size_t i = 0; i < count; i++) results[rows[i]].version = read_uint(&reader);
    if (read_array(&reader) != count) return 0;
    for (size_t i = 0; i < count; i++) {
        results[rows[i]].value = read_bytes(&reader);
        req->exact.value_bytes += results[rows[i]].value.size;
    }
    if (read_array(&reader) != count) return 0;
    for (size_t i = 0; i < count; i++) results[rows[i]].left_ms = read_uint(&reader);
    uint64_t clock = read_uint(&reader);
    req->exact.clock = Py_MAX(req->exact.clock, clock);
    /* The slow path deals with answers that may be too long. */
    if (req->exact.value_bytes > Py_MIN(coord->limits.batch_bytes, (uint64_t)LONG_BYTES)) return 0;
    bool has_failures = read_array(&reader) != 0;
    return !has_failures && !reader.failed && reader.ptr == reader.end;
}

PyObject *coord_exact_outcomes(Coordinator *coord, PyObject *Py_UNUSED(unused)) {
    PyObject *counts = PyList_New(0);
    for (int kind = 0; kind < WRITE_KINDS; kind++)
        for (int outcome = 0; counts != NULL && outcome < WRITE_OUTCOMES; outcome++) {
            unsigned long long count = coord->exact_outcomes[kind][outcome];
            if (count && !append_new(counts, Py_BuildValue("iiK", kind, outcome, count)))
                Py_CLEAR(counts);
        }
    return counts;
}

static ExactResult result_at(const Pending *req, size_t row) {
    if (is_exact_write(req)) return req->exact.results[row];
    ReadReply reply = decode_read_reply(req->rows[row].value);
    uint64_t left_ms = reply.ttl_ms ? reply.ttl_ms - req->rows[row].age_ms : 0;
    return (ExactResult){OUTCOME_DONE, reply.version, left_ms, reply.value};
}

bool encode_exact_answer(Buffer *out, const Pending *req) {
    size_t start = begin_frame(out, 8, req->call, EXACT_DONE);
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) put_uint(out, result_at(req, i).outcome);
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) put_uint(out, result_at(req, i).version);
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) {
        Slice value = result_at(req, i).value;
        put_bytes(out, value.ptr, value.size);
    }
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) put_uint(out, result_at(req, i).left_ms);
    put_uint(out, req->exact.clock);
    put_array(out, 0); /* no failures */
    return end_frame(out, start) || PyErr_NoMemory() != NULL;
}

PyObject *exact_answer_columns(const Pending *req) {
    enum { COLUMNS = 4 };
    Py_ssize_t count = (Py_ssize_t)req->count;
    PyObject *columns =
        Py_BuildValue("NNNNK", PyList_New(count), PyList_New(count), PyList_New(count),
                      PyList_New(count), (unsigned long long)req->exact.clock);
    for (Py_ssize_t i = 0; columns != NULL && i < count; i++) {
        ExactResult one = result_at(req, (size_t)i);
        PyObject *row =
            Py_BuildValue("iKy#K", (int)one.outcome, (unsigned long long)one.version, one.value.ptr,
                          (Py_ssize_t)one.value.size, (unsigned long long)one.left_ms);
        if (row == NULL) Py_CLEAR(columns);
        for (int c = 0; row != NULL && c < COLUMNS; c++)
            PyList_SET_ITEM(PyTuple_GET_ITEM(columns, c), i, Py_NewRef(PyTuple_GET_ITEM(row, c)));
        Py_XDECREF(row);
    }
    return columns;
}
