/* A coordinator's quorum reads of exact keys, as in core/coordination/quorum_read.py.
 *
 * Once a majority agrees on every key, each row's `value` holds the agreed read reply. A key that
 * has expired, or on which no majority can agree, needs the slow path. */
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

static uint64_t left_ms(const Row *row) {
    uint64_t ttl_ms = decode_read_reply(row->value).ttl_ms;
    return ttl_ms ? ttl_ms - row->age_ms : 0;
}

bool encode_exact_answer(Buffer *out, const Pending *req) {
    size_t start = begin_frame(out, 8, req->call, EXACT_DONE);
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) put_uint(out, OUTCOME_DONE);
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++)
        put_uint(out, decode_read_reply(req->rows[i].value).version);
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) {
        Slice value = decode_read_reply(req->rows[i].value).value;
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
        ReadReply reply = decode_read_reply(req->rows[i].value);
        PyObject *row =
            Py_BuildValue("iKy#K", OUTCOME_DONE, (unsigned long long)reply.version, reply.value.ptr,
                          (Py_ssize_t)reply.value.size, (unsigned long long)left_ms(&req->rows[i]));
        if (row == NULL) Py_CLEAR(columns);
        for (int c = 0; row != NULL && c < COLUMNS; c++)
            PyList_SET_ITEM(PyTuple_GET_ITEM(columns, c), i, Py_NewRef(PyTuple_GET_ITEM(row, c)));
        Py_XDECREF(row);
    }
    return columns;
}
