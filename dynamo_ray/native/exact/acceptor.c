#include "exact/acceptor.h"

#include "functions.h"

int as_slice(PyObject *bytes, void *slice) {
    return PyBytes_Size(bytes) >= 0 && read_slice(bytes, slice);
}

int as_acceptor(PyObject *tuple, void *acceptor) {
    Acceptor *to = acceptor;
    PyTypeObject *dict = &PyDict_Type;
    return PyArg_ParseTuple(tuple, "OO!OO!OO!O!O!", &to->maps, dict, &to->pending, &to->promise,
                            dict, &to->voting, &to->closed, dict, &to->metadata, dict,
                            &to->least_promised, dict, &to->ttl_started_at);
}

Py_ssize_t row_count(PyObject *columns) {
    Py_ssize_t count = -1;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(columns); i++) {
        PyObject *column = PyTuple_GET_ITEM(columns, i);
        if (!PyList_Check(column) && !PyTuple_Check(column)) return -1;
        if (i > 0 && PySequence_Fast_GET_SIZE(column) != count) return -1;
        count = PySequence_Fast_GET_SIZE(column);
    }
    return count;
}

bool take_ballot(Slice *rest, Slice *ballot) {
    if (rest->size < 2 || rest->size - 2 < read_u16(rest->ptr)) return false;
    *ballot = (Slice){rest->ptr + 2, read_u16(rest->ptr)};
    *rest = (Slice){ballot->ptr + ballot->size, rest->size - 2 - ballot->size};
    return true;
}

/* Read a PartitionMeta. The GC watermark's promise becomes that of a key without a register. */
static bool read_meta(PyObject *meta, KeyState *state) {
    PyObject *voting_as;
    Slice id;
    unsigned long long version;
    if (!PyArg_ParseTuple(meta, "O&O(O&O&K)O&O&", as_slice, &state->acceptor_ids, &voting_as,
                          as_slice, &state->promised, as_slice, &id, &version, as_slice,
                          &state->reserved, as_slice, &state->cutoff))
        return false;
    state->watermark = (Content){.version = version, .since = NO_ID, .forgotten = id.ptr};
    return id.size == OPERATION_ID_SIZE;
}

bool read_key(const Acceptor *acceptor, PyObject *partition, PyObject *key, KeyState *state) {
    Slice least;
    *state = (KeyState){0};
    if (!PyLong_Check(partition) || !PyBytes_Check(key) || PyBytes_GET_SIZE(key) == 0) return false;
    if (PyDict_Contains(acceptor->voting, partition) != 1) return false;
    if (PySet_Contains(acceptor->closed, partition) != 0) return false;
    PyObject *meta = PyDict_GetItem(acceptor->metadata, partition);
    PyObject *promised = PyDict_GetItem(acceptor->least_promised, partition);
    PyObject *map = PyList_GetItem(acceptor->maps, PyLong_AsSsize_t(partition));
    if (meta == NULL || promised == NULL || map == NULL) return false;
    if (!read_meta(meta, state) || !as_slice(promised, &least)) return false;
    state->stored = PyObject_CallMethodOneArg(map, names.get, key);
    Slice *rest = &state->content;
    if (state->stored == NULL || !read_slice(state->stored, rest)) return false;
    if (rest->ptr && !(take_ballot(rest, &state->promised) && take_ballot(rest, &state->accepted)))
        return false;
    if (compare_ballots(state->promised, least) < 0) state->promised = least;
    return true;
}

static uint8_t *copy_to(uint8_t *pos, Slice bytes) {
    if (bytes.size) memcpy(pos, bytes.ptr, bytes.size);
    return pos + bytes.size;
}

PyObject *new_register(Slice ids, Slice tail, Slice accepted, Slice content) {
    size_t size = 2 + ids.size + tail.size + 2 + accepted.size + content.size;
    PyObject *bytes = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (bytes == NULL) return NULL;
    uint8_t *pos = (uint8_t *)PyBytes_AS_STRING(bytes);
    write_u16(pos, (uint16_t)(ids.size + tail.size));
    pos = copy_to(copy_to(pos + 2, ids), tail);
    write_u16(pos, (uint16_t)accepted.size);
    copy_to(copy_to(pos + 2, accepted), content);
    return bytes;
}

bool observe_age(const Acceptor *acceptor, PyObject *place, const Content *held, long long now_ms,
                 uint64_t *age_ms) {
    PyObject *timer = PyDict_GetItem(acceptor->ttl_started_at, place);
    Slice since;
    long long seen_ms;
    if (timer == NULL || !PyTuple_CheckExact(timer)) return false;
    if (!PyArg_ParseTuple(timer, "O&L", as_slice, &since, &seen_ms)) return false;
    *age_ms = (uint64_t)now_ms - (uint64_t)seen_ms;
    return are_equal(since, (Slice){held->since, OPERATION_ID_SIZE}) && seen_ms <= now_ms;
}
