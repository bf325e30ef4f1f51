#include "coordinator/parser.h"

static bool ensure_cap(ClientRequest *request, const Limits *limits, size_t count) {
    if (count == 0 || count > limits->batch_keys) return false;
    if (!reserve_rows(&request->rows, &request->cap, count)) return false;
    request->count = count;
    return true;
}

/* Return whether each key, each value and the total size of the values are within the limits. */
static bool within_limits(const ClientRequest *request, const Limits *limits) {
    size_t size = 0;
    for (size_t i = 0; i < request->count; i++) {
        const Row *row = &request->rows[i];
        if (row->key.size == 0 || row->key.size > limits->key_bytes) return false;
        if (row->value.size > limits->value_bytes) return false;
        size += row->value.size;
    }
    return request->count == 1 || size <= limits->batch_bytes;
}

/* ---- parsing a frame */

/* Read the fields of a ClientExact that follow its keys, and fail unless it has only gets. */
static void read_exact_gets(Reader *reader, size_t count) {
    /* The encoded entry of a get in each column: kind, value, condition, TTL and id. */
    static const uint8_t kind[] = {EXACT_GET}, nil[] = {0xC0}, zero[] = {0}, empty[] = {0xC4, 0};
    static const Slice entries[] = {{kind, 1}, {nil, 1}, {nil, 1}, {zero, 1}, {empty, 2}};
    for (size_t c = 0; !reader->failed && c < sizeof entries / sizeof *entries; c++) {
        if (read_array(reader) != count) reader->failed = true;
        for (size_t i = 0; !reader->failed && i < count * entries[c].size; i++)
            if (read_byte(reader) != entries[c].ptr[i % entries[c].size]) reader->failed = true;
    }
    if (read_uint(reader) > INT64_MAX) reader->failed = true; /* `settled_ms` and `again` */
    read_bool(reader);
}

static size_t fields_of(uint64_t kind) {
    return kind == CLIENT_PUT ? 10 : kind == CLIENT_GET ? 6 : kind == CLIENT_EXACT ? 11 : 0;
}

bool read_client_frame(ClientRequest *request, const Limits *limits, const uint8_t *payload,
                       size_t size) {
    Reader reader = {payload, payload + size, false};
    size_t fields = read_array(&reader);
    request->call = read_uint(&reader);
    request->kind = read_uint(&reader);
    if (reader.failed || request->call == 0 || fields != fields_of(request->kind)) return false;
    request->expires_ms = read_uint(&reader);
    if (!ensure_cap(request, limits, read_array(&reader))) return false;
    for (size_t i = 0; i < request->count; i++) {
        request->rows[i].key = read_bytes(&reader);
        request->rows[i].value = (Slice){NULL, 0};
    }
    bool is_exact = request->kind == CLIENT_EXACT;
    if (is_exact) read_exact_gets(&reader, request->count);
    if (request->kind == CLIENT_PUT) read_put_columns(&reader, request->rows, request->count);
    uint64_t quorum = is_exact ? 0 : read_uint(&reader);
    request->is_strict = is_exact || read_bool(&reader);
    request->quorum = (uint32_t)quorum;
    return !reader.failed && reader.ptr == reader.end && quorum <= INT32_MAX &&
           within_limits(request, limits);
}

/* ---- parsing Python columns */

static bool get_slice(PyObject *arg, Slice *slice) {
    *slice = PyBytes_CheckExact(arg) ? slice_of(arg) : (Slice){NULL, 0};
    return slice->ptr != NULL;
}

static bool get_optional_slice(PyObject *arg, Slice *slice) {
    return get_slice(arg, slice) || arg == Py_None;
}

static bool get_ttl(PyObject *arg, uint64_t *ttl_ms) {
    int overflow; /* gives -1, which like any negative number exceeds the limit once it is cast */
    if (!PyLong_CheckExact(arg)) return false;
    *ttl_ms = (uint64_t)PyLong_AsLongLongAndOverflow(arg, &overflow);
    return *ttl_ms <= MAX_ENCODED_TTL;
}

bool read_client_columns(ClientRequest *request, const Limits *limits, PyObject *columns) {
    enum { KEYS, VALUES, CONTEXTS, PUT_IDS, TTLS, COLUMNS };
    PyObject *column[COLUMNS];
    bool is_put = request->kind == CLIENT_PUT;
    int expected = is_put ? COLUMNS : 1;
    if (PyTuple_GET_SIZE(columns) != expected) return false;
    for (int i = 0; i < expected; i++) {
        column[i] = PyTuple_GET_ITEM(columns, i);
        if (!PyTuple_CheckExact(column[i])) return false;
        if (PyTuple_GET_SIZE(column[i]) != PyTuple_GET_SIZE(column[0])) return false;
    }
    if (!ensure_cap(request, limits, (size_t)PyTuple_GET_SIZE(column[KEYS]))) return false;
    for (size_t i = 0; i < request->count; i++) {
        Row *row = &request->rows[i];
        if (!get_slice(PyTuple_GET_ITEM(column[KEYS], i), &row->key)) return false;
        row->value = (Slice){NULL, 0};
        if (!is_put) continue;
        if (!get_optional_slice(PyTuple_GET_ITEM(column[VALUES], i), &row->value)) return false;
        if (!get_slice(PyTuple_GET_ITEM(column[PUT_IDS], i), &row->put_id)) return false;
        if (row->put_id.size != PUT_ID_SIZE) return false;
        if (!get_optional_slice(PyTuple_GET_ITEM(column[CONTEXTS], i), &row->context)) return false;
        if (!get_ttl(PyTuple_GET_ITEM(column[TTLS], i), &row->ttl_ms)) return false;
    }
    return within_limits(request, limits);
}
