/* Builds the answers of a coordinator's fast path: contexts for puts, signed states for gets. */
#include "coordinator/coordinator.h"

static const uint8_t *mac_of(const Coordinator *coord, size_t row) {
    return coord->macs.ptr + row * TOKEN_HEAD_SIZE;
}

/* Return what a GetDone has in place of a row's state. */
static Slice state_column(const Pending *req, const Row *row) {
    return reads_clocks(req) ? row->put_id : row->value;
}

/* Return the whole context (MAC and clock) as bytes if `is_whole`, otherwise only the MAC. */
static PyObject *token_object(const uint8_t *mac, const Slice *state, bool is_whole) {
    if (!is_whole) return to_bytes((Slice){mac, TOKEN_HEAD_SIZE});
    PyObject *out = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)token_size(*state));
    if (out != NULL) write_token((uint8_t *)PyBytes_AS_STRING(out), mac, *state);
    return out;
}

static bool is_degraded_row(const Coordinator *coord, const Pending *req, size_t row) {
    return is_degraded(req, &coord->routes[coord->route_of[req->rows[row].partition]]);
}

/* Return the fields of a PutDone, without the empty ones at its end. */
static PyObject *put_done_fields(const Coordinator *coord, const Pending *req, PyObject *contexts) {
    if (!req->degraded) return PyTuple_Pack(1, contexts);
    PyObject *rows = PyList_New(0);
    for (size_t i = 0; rows != NULL && i < req->count; i++)
        if (is_degraded_row(coord, req, i) && !append_new(rows, PyLong_FromSize_t(i)))
            Py_CLEAR(rows);
    return rows == NULL ? NULL : Py_BuildValue("O()()N", contexts, rows);
}

/* Write the optional fields of a PutDone that has degraded rows. */
static void put_degraded(Buffer *out, const Coordinator *coord, const Pending *req) {
    put_array(out, 0); /* no ages */
    put_array(out, req->degraded);
    for (size_t i = 0; i < req->count; i++)
        if (is_degraded_row(coord, req, i)) put_uint(out, i);
}

/* Return the columns of a PutDone (contexts) or a GetDone (states and MACs). */
static PyObject *answer_columns(Coordinator *coord, const Pending *req) {
    if (is_exact(req)) return exact_answer_columns(req);
    PyObject *states = PyList_New(is_put(req) ? 0 : (Py_ssize_t)req->count);
    PyObject *macs = PyList_New((Py_ssize_t)req->count), *columns = NULL;
    bool ok = states != NULL && macs != NULL && sign_rows(coord, req);
    for (size_t i = 0; ok && i < req->count; i++) {
        Slice state = answered_state(req, &req->rows[i]);
        set_or_clear(&macs, i, token_object(mac_of(coord, i), &state, req->kind != CLIENT_GET));
        if (macs != NULL && !is_put(req))
            set_or_clear(&states, i, bytes_or_none(state_column(req, &req->rows[i])));
        ok = states != NULL && macs != NULL;
    }
    if (ok)
        columns = is_put(req) ? put_done_fields(coord, req, macs) : PyTuple_Pack(2, states, macs);
    Py_XDECREF(states);
    Py_XDECREF(macs);
    return columns;
}

bool encode_answer(Coordinator *coord, const Pending *req) {
    Buffer *out = &coord->body;
    clear_buffer(out);
    if (is_exact(req)) return encode_exact_answer(out, req);
    if (!sign_rows(coord, req)) return false;
    size_t fields = req->degraded ? 6 : is_put(req) ? 4 : 6;
    size_t start = begin_frame(out, fields, req->call, is_put(req) ? PUT_DONE : GET_DONE);
    if (!is_put(req)) {
        put_array(out, req->count);
        for (const Row *row = req->rows; row < req->rows + req->count; row++)
            put_bytes(out, state_column(req, row).ptr, state_column(req, row).size);
    }
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) {
        if (req->kind == CLIENT_GET) {
            put_bytes(out, mac_of(coord, i), TOKEN_HEAD_SIZE);
            continue;
        }
        Slice state = answered_state(req, &req->rows[i]);
        size_t size = token_size(state);
        put_bytes_head(out, size);
        uint8_t *pos = reserve(out, size);
        if (pos == NULL) break;
        write_token(pos, mac_of(coord, i), state);
        out->size += size;
    }
    if (!is_put(req)) put_bool(out, false); /* no stand-in was involved */
    put_array(out, 0);                      /* no failures */
    if (req->degraded) put_degraded(out, coord, req);
    return end_frame(out, start) || PyErr_NoMemory() != NULL;
}

size_t found_bytes(const Pending *req) {
    size_t found = 0;
    for (size_t i = 0; !is_write(req) && i < req->count; i++) found += req->rows[i].value.size;
    return found;
}

/* Return the tuple (caller's handle, bytes of states read, key count, answer) for a request. */
static PyObject *build_answer(Coordinator *coord, const Pending *req) {
    if (req->call && !encode_answer(coord, req)) return NULL; /* it came in a frame */
    PyObject *body = req->call ? buffer_bytes(&coord->body) : answer_columns(coord, req);
    return body == NULL ? NULL
                        : Py_BuildValue("OnnN", req->handle, (Py_ssize_t)found_bytes(req),
                                        (Py_ssize_t)req->count, body);
}

/* Count an answered request. Its latency is measured when the answer is sent. */
static void count_answer(Coordinator *coord, const Pending *req) {
    OpStats *stats = &coord->stats[kind_index(req)];
    stats->keys += req->count;
    coord->deletes += req->deletes;
    coord->degraded_puts += req->degraded - req->degraded_deletes;
    coord->degraded_deletes += req->degraded_deletes;
    for (size_t i = 0; is_exact_write(req) && i < req->count; i++)
        coord->exact_outcomes[req->exact.kinds.ptr[i]][req->exact.results[i].outcome]++;
    Slice start = {(const uint8_t *)&req->start_time, sizeof req->start_time};
    if (append_bytes(&stats->starts, start)) return;
    stats->starts.failed = false; /* out of memory: record the latency now, which is close enough */
    hist_record(&stats->latency, coord->now - req->start_time, 1);
}

static void flush_latencies(OpStats *stats, double now) {
    for (size_t pos = 0; pos < stats->starts.size; pos += sizeof(double)) {
        double start_time;
        memcpy(&start_time, stats->starts.ptr + pos, sizeof start_time);
        hist_record(&stats->latency, now - start_time, 1);
    }
    stats->starts.size = 0;
}

void record_latencies(Coordinator *coord, double now) {
    for (int i = 0; i < REQUEST_KINDS; i++) flush_latencies(&coord->stats[i], now);
}

/* Send the answer, or keep it for `end`. Returns false if the slow path must answer. */
static bool deliver(Coordinator *coord, Pending *req) {
    int rc = req->handle == NULL ? answer_inline(coord, req) : 0;
    if (rc != 0 || is_for_callers(coord)) return rc == 1;
    return report_request(coord, req) && append_new(coord->answers, build_answer(coord, req));
}

bool answer(Coordinator *coord, Pending *req) {
    if (--req->open) return true;
    bool is_ready = req->kind != CLIENT_GET || hide_expired(coord, req) == 1;
    if (!is_ready || !deliver(coord, req)) {
        req->open++;
        return false;
    }
    req->is_answered = true;
    req->answered_at = coord->now;
    coord->unanswered--;
    coord->load -= !is_exact(req);
    if (reads_clocks(req)) return true; /* its put is counted */
    count_answer(coord, req);
    note_activity(coord, req);
    return true;
}
