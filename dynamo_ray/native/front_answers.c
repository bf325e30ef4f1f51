/* Builds the answers of a coordinator's fast path: contexts for puts, sealed states for gets. */
#include "front.h"

/* The clock of a key's state: the state without its versions. */
typedef struct {
    uint8_t head[CLOCK_AT];
    Slice rest;
} Clock;

static Clock clock_of(const Slice *state) {
    Clock clock = {.rest = {NULL, 0}};
    memcpy(clock.head, EMPTY_CLOCK, CLOCK_AT);
    if (state->ptr != NULL) {
        memcpy(clock.head, state->ptr, VERSIONS_AT);
        clock.rest.ptr = state->ptr + CLOCK_AT;
        clock.rest.size = clock_end(state->ptr, state->size) - CLOCK_AT;
    }
    return clock;
}

static void seal_row(uint8_t out[16], const Front *front, const Row *row) {
    uint8_t length[4];
    Clock clock = clock_of(&row->value);
    write_u32(length, (uint32_t)row->key.size);
    const uint8_t *const slices[4] = {length, row->key.ptr, clock.head, clock.rest.ptr};
    const size_t sizes[4] = {sizeof length, row->key.size, CLOCK_AT, clock.rest.size};
    mac_16(out, &front->mac, slices, sizes, 4);
}

/* Copy the input of a row's seal into a hash block. Returns its size, or 0 if it is too long. */
static size_t fill_block(uint8_t block[HASH_BLOCK], const Row *row) {
    Clock clock = clock_of(&row->value);
    size_t size = 4 + row->key.size + CLOCK_AT + clock.rest.size;
    if (size > HASH_BLOCK) return 0;
    write_u32(block, (uint32_t)row->key.size);
    memcpy(block + 4, row->key.ptr, row->key.size);
    memcpy(block + 4 + row->key.size, clock.head, CLOCK_AT);
    if (clock.rest.size) memcpy(block + size - clock.rest.size, clock.rest.ptr, clock.rest.size);
    memset(block + size, 0, HASH_BLOCK - size);
    return size;
}

/* Compute each row's seal, a MAC of its key and clock, into `front->seals`. False on error. */
static bool seal_rows(Front *front, const Pending *req) {
    uint8_t blocks[HASH_LANES][HASH_BLOCK], out[HASH_LANES][16];
    size_t sizes[HASH_LANES];
    clear_buffer(&front->seals);
    uint8_t *pos = reserve(&front->seals, req->count * SEAL_SIZE);
    if (pos == NULL) return PyErr_NoMemory() != NULL;
    for (size_t first = 0, n; first < req->count; first += n) {
        bool all_fit = req->count - first >= HASH_LANES;
        for (size_t i = 0; all_fit && i < HASH_LANES; i++)
            all_fit = (sizes[i] = fill_block(blocks[i], &req->rows[first + i])) > 0;
        n = all_fit ? HASH_LANES : 1;
        if (all_fit) blake2b_16_x4(out, &front->mac, (const uint8_t(*)[HASH_BLOCK])blocks, sizes);
        else seal_row(out[0], front, &req->rows[first]);
        for (size_t i = 0; i < n; i++, pos += SEAL_SIZE) {
            memcpy(pos, front->seal_head, sizeof front->seal_head);
            memcpy(pos + sizeof front->seal_head, out[i], sizeof out[i]);
        }
    }
    return true;
}

static const uint8_t *seal_of(const Front *front, size_t row) {
    return front->seals.ptr + row * SEAL_SIZE;
}

/* Return the size of the context that a client receives: a seal followed by the clock. */
static size_t token_size(const Clock *clock) { return SEAL_SIZE + CLOCK_AT + clock->rest.size; }

static void write_token(uint8_t *pos, const uint8_t *seal, const Clock *clock) {
    memcpy(pos, seal, SEAL_SIZE);
    memcpy(pos + SEAL_SIZE, clock->head, CLOCK_AT);
    if (clock->rest.size) memcpy(pos + SEAL_SIZE + CLOCK_AT, clock->rest.ptr, clock->rest.size);
}

/* Return the whole context (seal and clock) as bytes if `is_whole`, otherwise only the seal. */
static PyObject *token_object(const uint8_t *seal, const Slice *state, bool is_whole) {
    if (!is_whole) return PyBytes_FromStringAndSize((const char *)seal, SEAL_SIZE);
    Clock clock = clock_of(state);
    PyObject *out = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)token_size(&clock));
    if (out != NULL) write_token((uint8_t *)PyBytes_AS_STRING(out), seal, &clock);
    return out;
}

/* Return the columns of a PutDone (contexts) or a GetDone (states and seals). */
static PyObject *answer_columns(Front *front, const Pending *req) {
    if (req->kind == CLIENT_EXACT) return exact_answer_columns(req);
    PyObject *states = PyList_New(is_put(req) ? 0 : (Py_ssize_t)req->count);
    PyObject *seals = PyList_New((Py_ssize_t)req->count), *columns = NULL;
    bool ok = states != NULL && seals != NULL && seal_rows(front, req);
    for (size_t i = 0; ok && i < req->count; i++) {
        const Slice *state = &req->rows[i].value;
        PyObject *seal = token_object(seal_of(front, i), state, is_put(req));
        ok = seal != NULL;
        if (ok) PyList_SET_ITEM(seals, (Py_ssize_t)i, seal);
        if (!ok || is_put(req)) continue;
        PyObject *value = state->ptr == NULL ? Py_NewRef(Py_None)
                                             : PyBytes_FromStringAndSize((const char *)state->ptr,
                                                                         (Py_ssize_t)state->size);
        ok = value != NULL;
        if (ok) PyList_SET_ITEM(states, (Py_ssize_t)i, value);
    }
    if (ok) columns = is_put(req) ? PyTuple_Pack(1, seals) : PyTuple_Pack(2, states, seals);
    Py_XDECREF(states);
    Py_XDECREF(seals);
    return columns;
}

bool encode_answer(Front *front, const Pending *req) {
    Buffer *out = &front->body;
    clear_buffer(out);
    if (req->kind == CLIENT_EXACT) return encode_exact_answer(out, req);
    if (!seal_rows(front, req)) return false;
    size_t start = begin_frame(out, is_put(req) ? 4 : 6, req->call,
                               is_put(req) ? PUT_DONE : GET_DONE);
    if (!is_put(req)) {
        put_array(out, req->count);
        for (size_t i = 0; i < req->count; i++)
            put_bytes(out, req->rows[i].value.ptr, req->rows[i].value.size);
    }
    put_array(out, req->count);
    for (size_t i = 0; i < req->count; i++) {
        if (!is_put(req)) {
            put_bytes(out, seal_of(front, i), SEAL_SIZE);
            continue;
        }
        Clock clock = clock_of(&req->rows[i].value);
        size_t size = token_size(&clock);
        put_bytes_head(out, size);
        uint8_t *pos = reserve(out, size);
        if (pos == NULL) break;
        write_token(pos, seal_of(front, i), &clock);
        out->size += size;
    }
    if (!is_put(req)) put_bool(out, false); /* no stand-in was involved */
    put_array(out, 0);                      /* no failures */
    return end_frame(out, start) || PyErr_NoMemory() != NULL;
}

/* Return the frame of the answer, for a request that came in a frame. */
static PyObject *answer_frame(Front *front, const Pending *req) {
    if (!encode_answer(front, req)) return NULL;
    return PyBytes_FromStringAndSize((const char *)front->body.ptr, (Py_ssize_t)front->body.size);
}

/* Return the tuple (caller's handle, bytes of states read, key count, answer) for a request. */
static PyObject *build_answer(Front *front, const Pending *req) {
    size_t found = 0;
    for (size_t i = 0; !is_put(req) && i < req->count; i++) found += req->rows[i].value.size;
    PyObject *body = req->call ? answer_frame(front, req) : answer_columns(front, req);
    return body == NULL ? NULL
                        : Py_BuildValue("OnnN", req->handle, (Py_ssize_t)found,
                                        (Py_ssize_t)req->count, body);
}

/* Return whether a clock marks a put as replaced, which can hide versions (versions/repeats.py).
 * Marks are encoded as writers with an all-zero node id, so they sort first. */
static bool may_hide(const uint8_t *state, size_t end) {
    enum { NODE_SIZE = 8, SUFFIX_AT = 24, SUFFIX_SIZE = 6 };
    static const uint8_t no_node[NODE_SIZE], replaced[] = {255, 255, 255, 255, 255, 255};
    for (size_t pos = CLOCK_AT; pos + WRITER_SIZE <= end; pos += WRITER_SIZE) {
        if (memcmp(state + pos, no_node, NODE_SIZE) != 0) return false;
        if (memcmp(state + pos + SUFFIX_AT, replaced, SUFFIX_SIZE) == 0) return true;
    }
    return false;
}

/* Return whether a state can go to the client unfiltered: no version is hidden or expired. */
static bool is_visible(const uint8_t *state, size_t size, uint64_t wall_ms) {
    size_t pos = clock_end(state, size);
    if (pos == 0 || may_hide(state, pos)) return false;
    for (uint32_t count = read_u32(state + VERSIONS_AT); count; count--) {
        if (size - pos < VERSION_SIZE) return false;
        uint64_t expiry_ms = read_u64(state + pos + EXPIRY_IN_VERSION);
        uint32_t length = read_u32(state + pos + LENGTH_IN_VERSION);
        pos += VERSION_SIZE;
        if ((expiry_ms && expiry_ms <= wall_ms) || size - pos < length) return false;
        pos += length;
    }
    return pos == size;
}

static bool all_visible(const Front *front, const Pending *req) {
    for (size_t i = 0; i < req->count; i++) {
        const Slice *state = &req->rows[i].value;
        if (state->ptr != NULL && !is_visible(state->ptr, state->size, front->wall_ms))
            return false;
    }
    return true;
}

/* Count an answered request. Its latency is measured when the answer is sent. */
static void count_answer(Front *front, const Pending *req) {
    OpStats *stats = &front->stats[kind_index(req)];
    uint8_t *pos = reserve(&stats->starts, sizeof req->start_time);
    stats->keys += req->count;
    if (pos == NULL) { /* out of memory: record the latency now, which is close enough */
        stats->starts.failed = false;
        hist_record(&stats->latency, front->now - req->start_time, 1);
        return;
    }
    memcpy(pos, &req->start_time, sizeof req->start_time);
    stats->starts.size += sizeof req->start_time;
}

static void flush_latencies(OpStats *stats, double now) {
    for (size_t pos = 0; pos < stats->starts.size; pos += sizeof(double)) {
        double start_time;
        memcpy(&start_time, stats->starts.ptr + pos, sizeof start_time);
        hist_record(&stats->latency, now - start_time, 1);
    }
    stats->starts.size = 0;
}

void record_latencies(Front *front, double now) {
    for (int i = 0; i < REQUEST_KINDS; i++) flush_latencies(&front->stats[i], now);
}

/* Send the answer, or keep it for `end`. Returns false if the slow path must answer. */
static bool deliver(Front *front, Pending *req) {
    int rc = req->handle == NULL ? answer_in_lease(front, req) : 0;
    if (rc != 0 || is_for_guests(front)) return rc == 1;
    PyObject *result = report_request(req) ? build_answer(front, req) : NULL;
    bool ok = result != NULL && PyList_Append(front->answers, result) == 0;
    Py_XDECREF(result);
    return ok;
}

bool answer(Front *front, Pending *req) {
    if (--req->open) return true;
    if ((req->kind == CLIENT_GET && !all_visible(front, req)) || !deliver(front, req)) {
        req->open++;
        return false;
    }
    req->is_answered = true;
    req->answered_at = front->now;
    front->unanswered--;
    count_answer(front, req);
    return true;
}
