/* Functions on a whole column of states or keys, as in core/versions/columns.py. */
#include "functions.h"
#include "hash/hashes.h"
#include "versions/versions.h"

/* A converter for PyArg_ParseTuple that accepts a list of bytes. */
static int as_column(PyObject *list, void *out) {
    bool ok = PyList_CheckExact(list);
    for (Py_ssize_t i = 0; ok && i < PyList_GET_SIZE(list); i++)
        ok = PyBytes_CheckExact(PyList_GET_ITEM(list, i));
    if (ok) *(PyObject **)out = list;
    else PyErr_SetString(PyExc_TypeError, "a column must be a list of bytes");
    return ok;
}

static Slice cell(PyObject *column, Py_ssize_t row) {
    return slice_of(PyList_GET_ITEM(column, row));
}

/* Return a state's version. Its `fields` are NULL unless there is exactly one. */
static Version only_version(Slice state) {
    size_t at = clock_end(state.ptr, state.size), payload_at = at + VERSION_SIZE;
    if (at == 0 || read_u32(state.ptr + VERSIONS_AT) != 1 || payload_at > state.size)
        return (Version){0};
    return (Version){.fields = state.ptr + at,
                     .payload = {state.ptr + payload_at, state.size - payload_at}};
}

static char shape_of(Slice state, uint64_t now_ms, Slice magic) {
    Version version = only_version(state);
    if (version.fields == NULL || read_u64(state.ptr + CLOCK_AT) == 0) /* marks come first */
        return SHAPE_HARD;
    uint64_t expiry_ms = read_u64(version.fields + EXPIRY_IN_VERSION);
    if (version.fields[KIND_IN_VERSION] != VALUE || (expiry_ms && expiry_ms <= now_ms))
        return SHAPE_DEAD;
    Slice start = {version.payload.ptr, Py_MIN(version.payload.size, magic.size)};
    return magic.size && are_equal(start, magic) ? SHAPE_HARD : SHAPE_LIVE;
}

PyObject *column_shapes(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *states, *magic;
    long long now_ms;
    if (!PyArg_ParseTuple(args, "O&LS", as_column, &states, &now_ms, &magic)) return NULL;
    PyObject *shapes = PyBytes_FromStringAndSize(NULL, PyList_GET_SIZE(states));
    if (shapes == NULL) return NULL;
    char *out = PyBytes_AS_STRING(shapes);
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(states); i++)
        out[i] = shape_of(cell(states, i), (uint64_t)Py_MAX(0, now_ms), slice_of(magic));
    return shapes;
}

PyObject *column_values(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *states;
    if (!PyArg_ParseTuple(args, "O&", as_column, &states)) return NULL;
    PyObject *payloads = PyList_New(0), *times = payloads != NULL ? PyList_New(0) : NULL;
    bool ok = times != NULL;
    for (Py_ssize_t i = 0; ok && i < PyList_GET_SIZE(states); i++) {
        Version version = only_version(cell(states, i));
        uint64_t wall_ms = version.fields != NULL ? read_u64(version.fields + WALL_IN_VERSION) : 0;
        ok = append_new(payloads, to_bytes(version.payload)) &&
             append_new(times, PyLong_FromUnsignedLongLong(wall_ms));
    }
    PyObject *result = ok ? PyTuple_Pack(2, payloads, times) : NULL;
    Py_XDECREF(payloads);
    Py_XDECREF(times);
    return result;
}

PyObject *column_writers(PyObject *Py_UNUSED(module), PyObject *args) {
    enum { MAX_NODES = 64 };
    const uint8_t *highest[MAX_NODES];
    size_t count = 0;
    PyObject *states;
    State state;
    if (!PyArg_ParseTuple(args, "O&", as_column, &states)) return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(states); i++) {
        if (!parse_state(&state, cell(states, i))) Py_RETURN_NONE;
        FOR_EACH_VERSION(version, &state) {
            if (version.fields[KIND_IN_VERSION] != VALUE) continue;
            size_t at = 0;
            while (at < count && memcmp(highest[at], version.writer, NODE_ID_SIZE)) at++;
            if (at == MAX_NODES) Py_RETURN_NONE;
            if (at == count) highest[count++] = version.writer;
            if (memcmp(version.writer, highest[at], WRITER_ID_SIZE) > 0)
                highest[at] = version.writer;
        }
    }
    PyObject *writers = PyList_New((Py_ssize_t)count);
    for (size_t i = 0; writers != NULL && i < count; i++)
        set_or_clear(&writers, i, to_bytes((Slice){highest[i], WRITER_ID_SIZE}));
    return writers;
}

/* Return the state of `overwriting` (core/versions/restoring.py) for one version, or NULL. */
static PyObject *overwriting(Slice key, const State *old, Version saved, Slice writer,
                             uint64_t now_ms) {
    size_t index = 0, clock_size = (size_t)(old->versions - old->head);
    while (index < old->writer_count && memcmp(writer_at(old, index), writer.ptr, writer.size) < 0)
        index++;
    size_t at = CLOCK_AT + index * WRITER_SIZE, version_size = VERSION_SIZE + saved.payload.size;
    PyObject *state = to_bytes((Slice){NULL, clock_size + WRITER_SIZE + version_size});
    if (state == NULL) return NULL;
    uint8_t *out = (uint8_t *)PyBytes_AS_STRING(state), *fields = out + clock_size + WRITER_SIZE;
    memcpy(out, old->head, at);
    write_u32(out + WRITERS_AT, (uint32_t)old->writer_count + 1);
    write_u32(out + VERSIONS_AT, 1);
    memcpy(out + at, writer.ptr, writer.size);
    write_u64(out + at + WRITER_ID_SIZE, 1);
    memcpy(out + at + WRITER_SIZE, old->head + at, clock_size - at);
    for (size_t i = 1; i <= old->extra_count; i++) {
        uint8_t *dot = fields - i * EXTRA_DOT_SIZE;
        if (read_u32(dot) >= index) write_u32(dot, read_u32(dot) + 1);
    }
    memcpy(fields, saved.fields, version_size);
    write_u32(fields, (uint32_t)index);
    write_u64(fields + COUNTER_IN_VERSION, 1);
    write_u64(fields + WALL_IN_VERSION, now_ms);
    Slice put[] = {writer, {(const uint8_t *)"1:", 2}, key};
    blake2b_16(fields + PUT_ID_IN_VERSION, NULL, put, 3);
    return state;
}

PyObject *column_overwriting(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *keys, *replaced, *saved, *id;
    long long now_ms;
    State old, wanted;
    if (!PyArg_ParseTuple(args, "O&O&O&SL", as_column, &keys, as_column, &replaced, as_column,
                          &saved, &id, &now_ms))
        return NULL;
    Slice writer = slice_of(id);
    Py_ssize_t count = PyList_GET_SIZE(keys);
    if (PyList_GET_SIZE(replaced) != count || PyList_GET_SIZE(saved) != count ||
        writer.size != WRITER_ID_SIZE || now_ms < 0)
        Py_RETURN_NONE;
    PyObject *states = PyList_New(count);
    for (Py_ssize_t i = 0; states != NULL && i < count; i++) {
        if (!parse_state(&old, cell(replaced, i)) || !parse_state(&wanted, cell(saved, i)) ||
            wanted.version_count != 1 || find_writer(&old, writer.ptr) < old.writer_count) {
            Py_DECREF(states);
            Py_RETURN_NONE;
        }
        Version version = first_version(&wanted);
        set_or_clear(&states, i,
                     overwriting(cell(keys, i), &old, version, writer, (uint64_t)now_ms));
    }
    return states;
}

PyObject *column_partitions(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *keys;
    unsigned int partitions;
    if (!PyArg_ParseTuple(args, "O&I", as_column, &keys, &partitions)) return NULL;
    Py_ssize_t count = PyList_GET_SIZE(keys);
    PyObject *result = PyList_New(count);
    for (Py_ssize_t first = 0; result != NULL && first < count; first += MD5_LANES) {
        Slice group[MD5_LANES];
        uint32_t found[MD5_LANES];
        Py_ssize_t size = Py_MIN(MD5_LANES, count - first);
        for (Py_ssize_t i = 0; i < size; i++) group[i] = cell(keys, first + i);
        partitions_of(found, group, (size_t)size, partitions);
        for (Py_ssize_t i = 0; result != NULL && i < size; i++)
            set_or_clear(&result, first + i, PyLong_FromUnsignedLong(found[i]));
    }
    return result;
}
