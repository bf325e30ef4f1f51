#include "exact/acceptor.h"

#include "functions.h"

int as_slice(PyObject *bytes, void *slice) {
    return PyBytes_Size(bytes) >= 0 && read_slice(bytes, slice);
}

int as_acceptor(PyObject *tuple, void *acceptor) {
    Acceptor *to = acceptor;
    PyTypeObject *dict = &PyDict_Type;
    to->absent.map = NULL;
    return PyArg_ParseTuple(tuple, "O!O!O!pO!OO!O!O!", &PyList_Type, &to->maps, dict, &to->pending,
                            dict, &to->changed, &to->is_torn, dict, &to->voting, &to->closed, dict,
                            &to->metadata, dict, &to->least_promised, &TimersType, &to->timers);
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

static bool is_tuple_of(PyObject *object, Py_ssize_t size) {
    return object != NULL && PyTuple_Check(object) && PyTuple_GET_SIZE(object) == size;
}

/* Read a PartitionMeta. The GC watermark's promise becomes that of a key without a register. */
static bool read_meta(PyObject *meta, KeyState *state) {
    enum { IDS, VOTING_AS, WATERMARK, RESERVED, CUTOFF, META_FIELDS };
    enum { PROMISED, ID, VERSION, WATERMARK_FIELDS };
    PyObject *mark = is_tuple_of(meta, META_FIELDS) ? PyTuple_GET_ITEM(meta, WATERMARK) : NULL;
    Slice id;
    if (!is_tuple_of(mark, WATERMARK_FIELDS) || !read_slice(PyTuple_GET_ITEM(mark, ID), &id))
        return false;
    uint64_t version = PyLong_AsUnsignedLongLongMask(PyTuple_GET_ITEM(mark, VERSION));
    state->watermark = (Content){.version = version, .since = NO_ID, .forgotten = id.ptr};
    return id.size == OPERATION_ID_SIZE &&
           read_slice(PyTuple_GET_ITEM(mark, PROMISED), &state->promised) &&
           read_slice(PyTuple_GET_ITEM(mark, PROMISED), &state->watermark_promised) &&
           read_slice(PyTuple_GET_ITEM(meta, IDS), &state->acceptor_ids) &&
           read_slice(PyTuple_GET_ITEM(meta, RESERVED), &state->reserved) &&
           read_slice(PyTuple_GET_ITEM(meta, CUTOFF), &state->cutoff);
}

/* Fill `acceptor->absent`. Returns false unless the node votes on the partition. */
static bool read_partition(Acceptor *acceptor, PyObject *partition, Place place) {
    KeyState *absent = &acceptor->absent;
    if (absent->map != NULL && absent->place.partition == place.partition) return true;
    *absent = (KeyState){.partition = partition, .place = place};
    if (PyDict_Contains(acceptor->voting, partition) != 1) return false;
    if (PySet_Contains(acceptor->closed, partition) != 0) return false;
    PyObject *least = PyDict_GetItemWithError(acceptor->least_promised, partition);
    if (least == NULL || !read_slice(least, &absent->least_promised)) return false;
    if (!read_meta(PyDict_GetItemWithError(acceptor->metadata, partition), absent)) return false;
    return (absent->map = PyList_GetItem(acceptor->maps, place.partition)) != NULL;
}

bool read_key(Acceptor *acceptor, PyObject *columns, Py_ssize_t row, KeyState *state) {
    PyObject *partition = cell(columns, PARTITION_COLUMN, row),
             *key = cell(columns, KEY_COLUMN, row);
    Place place;
    state->stored = NULL;
    prefetch_registers(acceptor->maps, acceptor->timers,
                       PyTuple_GET_ITEM(columns, PARTITION_COLUMN),
                       PyTuple_GET_ITEM(columns, KEY_COLUMN), row);
    if (!read_place(partition, key, &place) || PyBytes_GET_SIZE(key) == 0) return false;
    if (!read_partition(acceptor, partition, place)) return false;
    *state = acceptor->absent;
    state->key = key;
    state->place = place;
    state->stored = stored_register(state->map, key);
    Slice *rest = &state->content, least = state->least_promised;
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

PyObject *new_updates(Py_ssize_t count) {
    return tuple_of(UPDATE_FIELDS, (PyObject *[]){PyList_New(count), PyList_New(count),
                                                  PyList_New(count), PyList_New(count)});
}

bool set_update(PyObject *updates, Py_ssize_t row, const KeyState *own, PyObject *state) {
    PyList_SET_ITEM(PyTuple_GET_ITEM(updates, UPDATED_PARTITION), row, Py_NewRef(own->partition));
    PyList_SET_ITEM(PyTuple_GET_ITEM(updates, UPDATED_KEY), row, Py_NewRef(own->key));
    PyList_SET_ITEM(PyTuple_GET_ITEM(updates, NEW_STATE), row, state);
    PyList_SET_ITEM(PyTuple_GET_ITEM(updates, OLD_STATE), row, Py_NewRef(own->stored));
    return state != NULL;
}

bool observe_age(const Acceptor *acceptor, Place place, const Content *held, long long now_ms,
                 uint64_t *age_ms) {
    const Timer *timer = ttl_timer(acceptor->timers, place, held->since);
    if (timer == NULL || timer->is_estimate) return false;
    *age_ms = (uint64_t)now_ms - (uint64_t)timer->seen_ms;
    return timer->seen_ms <= now_ms;
}
