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

static void read_column_head(Reader *reader, size_t count) {
    if (read_array(reader) != count) reader->failed = true;
}

/* Return the encoded condition of an exact write. The negative ones are those of Redis commands. */
static Slice read_condition(Reader *reader, bool allows_redis) {
    const uint8_t *start = reader->ptr;
    uint8_t tag = remaining(reader) ? *start : 0;
    if (tag == 0xC0 || (allows_redis && tag >= 0xE0)) {
        read_byte(reader);
    } else if (allows_redis && tag >= 0xD0 && tag <= 0xD3) {
        read_byte(reader);
        read_number(reader, (size_t)1 << (tag - 0xD0));
    } else if (read_uint(reader) > INT64_MAX) {
        reader->failed = true;
    }
    return (Slice){start, (size_t)(reader->ptr - start)};
}

static bool is_decimal(Slice text) {
    size_t sign = text.size > 0 && text.ptr[0] == '-';
    for (size_t i = sign; i < text.size; i++)
        if (text.ptr[i] < '0' || text.ptr[i] > '9') return false;
    return text.size > sign && text.size - sign <= EXACT_MAX_DIGITS;
}

static bool is_version(Slice condition) {
    Reader reader = {condition.ptr, condition.ptr + condition.size, false};
    return read_uint(&reader) > 0 && !reader.failed;
}

/* Owners trust a coordinator, so this accepts no more than client_checks.py does. */
static bool is_valid_write(uint8_t kind, const Row *row, bool allows_redis) {
    bool has_value = row->value.ptr != NULL;
    if (row->put_id.size != PUT_ID_SIZE || row->ttl_ms > KEEP_TTL) return false;
    switch (kind) {
        case EXACT_PUT: return has_value;
        case EXACT_DELETE: return !has_value;
        case EXACT_ADD: return is_decimal(row->value);
        case EXACT_RENEW: return !has_value && row->ttl_ms != 0 && row->ttl_ms != KEEP_TTL;
        case EXACT_RESTORE: return has_value && is_version(row->context);
        case EXACT_SET: return allows_redis && has_value;
        case EXACT_EXPIRE: return allows_redis && !has_value;
        default: return false;
    }
}

/* Read the fields of a ClientExact that follow its keys, and fail unless it has only writes. */
static void read_exact_writes(Reader *reader, ClientRequest *request, bool allows_redis) {
    Row *rows = request->rows;
    size_t count = request->count;
    request->kind = OPERATE;
    read_column_head(reader, count);
    request->kinds = (Slice){reader->ptr, count};
    for (size_t i = 0; i < count; i++) read_byte(reader);
    read_column_head(reader, count);
    for (size_t i = 0; i < count; i++) rows[i].value = read_bytes(reader);
    read_column_head(reader, count);
    for (size_t i = 0; i < count; i++) rows[i].context = read_condition(reader, allows_redis);
    read_column_head(reader, count);
    for (size_t i = 0; i < count; i++) rows[i].ttl_ms = read_uint(reader);
    read_column_head(reader, count);
    for (size_t i = 0; i < count; i++) rows[i].put_id = read_bytes(reader);
    request->settled_ms = read_uint(reader);
    /* Rule known-outcomes: only the slow path counts the earlier copies of a retried write. */
    if (read_bool(reader) || request->settled_ms > INT64_MAX) reader->failed = true;
    for (size_t i = 0; !reader->failed && i < count; i++)
        reader->failed = !is_valid_write(request->kinds.ptr[i], &rows[i], allows_redis);
}

static bool starts_with_get(Reader kinds) {
    return read_array(&kinds) > 0 && read_byte(&kinds) == EXACT_GET;
}

static bool read_keys(Reader *reader, ClientRequest *request, const Limits *limits) {
    if (!ensure_cap(request, limits, read_array(reader))) return false;
    for (size_t i = 0; i < request->count; i++) {
        request->rows[i].key = read_bytes(reader);
        request->rows[i].value = (Slice){NULL, 0};
    }
    return true;
}

static size_t fields_of(uint64_t kind) {
    return kind == CLIENT_PUT                            ? 10
           : kind == CLIENT_GET || kind == CLIENT_CLOCKS ? 6
           : kind == CLIENT_EXACT                        ? 11
                                                         : 0;
}

bool read_client_frame(ClientRequest *request, const Limits *limits, const uint8_t *payload,
                       size_t size) {
    Reader reader = {payload, payload + size, false};
    size_t fields = read_array(&reader);
    request->call = read_uint(&reader);
    request->kind = read_uint(&reader);
    if (reader.failed || request->call == 0 || fields == 0) return false;
    if (fields != fields_of(request->kind)) return false;
    request->expires_ms = read_uint(&reader);
    if (!read_keys(&reader, request, limits)) return false;
    bool is_exact = request->kind == CLIENT_EXACT;
    if (is_exact && starts_with_get(reader)) read_exact_gets(&reader, request->count);
    else if (is_exact) read_exact_writes(&reader, request, false);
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

/* Python has validated these writes, or has made them itself, as for Redis commands. */
static bool read_encoded_writes(ClientRequest *request, const Limits *limits, PyObject *encoded) {
    Slice fields;
    if (!get_slice(encoded, &fields)) return false;
    Reader reader = {fields.ptr, fields.ptr + fields.size, false};
    if (read_array(&reader) != 8 || !read_keys(&reader, request, limits)) return false;
    read_exact_writes(&reader, request, true);
    return !reader.failed && within_limits(request, limits);
}

bool read_client_columns(ClientRequest *request, const Limits *limits, PyObject *columns) {
    enum { KEYS, VALUES, CONTEXTS, PUT_IDS, TTLS, COLUMNS };
    PyObject *column[COLUMNS];
    bool is_put = request->kind == CLIENT_PUT;
    int expected = is_put ? COLUMNS : 1;
    if (PyTuple_GET_SIZE(columns) != expected) return false;
    if (request->kind == OPERATE)
        return read_encoded_writes(request, limits, PyTuple_GET_ITEM(columns, 0));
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
        if (!is_put_id(row->put_id)) return false;
        if (!get_slice(PyTuple_GET_ITEM(column[CONTEXTS], i), &row->context)) return false;
        if (!get_ttl(PyTuple_GET_ITEM(column[TTLS], i), &row->ttl_ms)) return false;
    }
    return within_limits(request, limits);
}
