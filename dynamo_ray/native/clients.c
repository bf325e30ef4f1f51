#include "clients.h"

static bool make_room(ClientRequest *request, const Bounds *bounds, size_t count) {
    if (count == 0 || count > bounds->batch_keys) return false;
    if (!make_rows(&request->rows, &request->room, count)) return false;
    request->count = count;
    return true;
}

/* Return whether each key, each value and the total size of the values are within the limits. */
static bool is_within(const ClientRequest *request, const Bounds *bounds) {
    size_t size = 0;
    for (size_t i = 0; i < request->count; i++) {
        const Row *row = &request->rows[i];
        if (row->key.size == 0 || row->key.size > bounds->key_bytes) return false;
        if (row->value.size > bounds->value_bytes || row->value.size > LONG_BYTES) return false;
        size += row->value.size;
    }
    return request->count == 1 || size <= bounds->batch_bytes;
}

/* ---- parsing a frame */

static void read_puts(ClientRequest *request, Reader *reader) {
    Row *rows = request->rows;
    size_t count = request->count;
    if (read_array(reader) != count) reader->bad = true;
    for (size_t i = 0; !reader->bad && i < count; i++) {
        rows[i].value = read_bytes(reader);
        if (rows[i].value.at == NULL) reader->bad = true;
    }
    if (read_array(reader) != count) reader->bad = true;
    for (size_t i = 0; !reader->bad && i < count; i++)
        if (read_bytes(reader).at != NULL) reader->bad = true; /* contexts need the slow path */
    if (read_array(reader) != count) reader->bad = true;
    for (size_t i = 0; !reader->bad && i < count; i++) {
        rows[i].put_id = read_bytes(reader);
        if (rows[i].put_id.size != PUT_ID_SIZE) reader->bad = true;
    }
    if (read_array(reader) != count) reader->bad = true;
    for (size_t i = 0; !reader->bad && i < count; i++)
        if (read_uint(reader) != 0) reader->bad = true; /* TTLs need the slow path */
}

bool read_client_frame(ClientRequest *request, const Bounds *bounds, const uint8_t *payload,
                       size_t size) {
    Reader reader = {payload, payload + size, false};
    size_t fields = read_array(&reader);
    request->call = read_uint(&reader);
    uint64_t kind = read_uint(&reader);
    request->is_put = kind == CLIENT_PUT;
    if (reader.bad || request->call == 0) return false;
    if (!(request->is_put && fields == 10) && !(kind == CLIENT_GET && fields == 6)) return false;
    request->expires_ms = read_uint(&reader);
    if (!make_room(request, bounds, read_array(&reader))) return false;
    for (size_t i = 0; i < request->count; i++) {
        request->rows[i].key = read_bytes(&reader);
        request->rows[i].value = (Piece){NULL, 0};
    }
    if (request->is_put) read_puts(request, &reader);
    uint64_t wanted = read_uint(&reader);
    request->is_strict = read_bool(&reader);
    request->wanted = (uint32_t)wanted;
    return !reader.bad && reader.at == reader.end && wanted <= INT32_MAX &&
           is_within(request, bounds);
}

/* ---- parsing Python columns */

static bool is_bytes(PyObject *given, Piece *piece) {
    if (!PyBytes_CheckExact(given)) return false;
    piece->at = (const uint8_t *)PyBytes_AS_STRING(given);
    piece->size = (size_t)PyBytes_GET_SIZE(given);
    return true;
}

bool read_client_columns(ClientRequest *request, const Bounds *bounds, PyObject *columns) {
    enum { KEYS, VALUES, CONTEXTS, PUT_IDS, TTLS, COLUMNS };
    PyObject *column[COLUMNS];
    int given = request->is_put ? COLUMNS : 1;
    if (PyTuple_GET_SIZE(columns) != given) return false;
    for (int i = 0; i < given; i++) {
        column[i] = PyTuple_GET_ITEM(columns, i);
        if (!PyTuple_CheckExact(column[i])) return false;
        if (PyTuple_GET_SIZE(column[i]) != PyTuple_GET_SIZE(column[0])) return false;
    }
    if (!make_room(request, bounds, (size_t)PyTuple_GET_SIZE(column[KEYS]))) return false;
    for (size_t i = 0; i < request->count; i++) {
        Row *row = &request->rows[i];
        if (!is_bytes(PyTuple_GET_ITEM(column[KEYS], i), &row->key)) return false;
        row->value = (Piece){NULL, 0};
        if (!request->is_put) continue;
        if (!is_bytes(PyTuple_GET_ITEM(column[VALUES], i), &row->value)) return false;
        if (!is_bytes(PyTuple_GET_ITEM(column[PUT_IDS], i), &row->put_id)) return false;
        if (row->put_id.size != PUT_ID_SIZE) return false;
        if (PyTuple_GET_ITEM(column[CONTEXTS], i) != Py_None) return false;
        PyObject *ttl = PyTuple_GET_ITEM(column[TTLS], i);
        if (!PyLong_CheckExact(ttl) || PyObject_IsTrue(ttl)) return false;
    }
    return is_within(request, bounds);
}
