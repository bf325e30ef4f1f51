/* A storage node's answer to a quorum read of exact keys, as in `Acceptor.on_fetch`.
 *
 * It covers registers that are fsynced, in partitions in which the node may vote. */
#include "exact/acceptor.h"
#include "node/node.h"
#include "read_replies.h"

typedef struct {
    Slice accepted, since;
    ReadReply reply;
} Register;

/* Decode a register (core/exact/ballots.py). Returns false if it needs the slow path. The result
 * points into `view` and `block`. */
static bool decode_register(const Block *block, StateView *view, Register *reg) {
    Slice promised;
    *reg = (Register){0};
    if (block == NULL) return true;
    read_state(block, view);
    bool is_packed = view->head == view->unpacked;
    Slice rest = {view->head, is_packed ? view->head_size : state_size(view)};
    if (!take_ballot(&rest, &promised) || !take_ballot(&rest, &reg->accepted)) return false;
    if (rest.size == 0) return true;
    if (rest.size < CONTENT_HEAD) return false;
    if (!rest.ptr[0]) return true; /* a tombstone */
    size_t value_at = CONTENT_HEAD + (size_t)read_u16(rest.ptr + COUNT_AT) * CONTENT_ENTRY;
    if (rest.size < value_at) return false;
    CHECK(!is_packed || rest.size == value_at);
    Slice value = is_packed ? (Slice){view->rest, view->rest_size}
                            : (Slice){rest.ptr + value_at, rest.size - value_at};
    reg->since = (Slice){rest.ptr + SINCE_AT, SINCE_SIZE};
    reg->reply = (ReadReply){read_u64(rest.ptr + VERSION_AT), read_u64(rest.ptr + TTL_AT), value};
    return true;
}

/* Return whether `dict` lacks an item. Consumes the reference, which is NULL after an error. */
static bool lacks(PyObject *dict, PyObject *item) {
    bool is_absent = item != NULL && PyDict_Contains(dict, item) == 0;
    Py_XDECREF(item);
    return is_absent;
}

/* Return the acceptor ids as borrowed bytes, or NULL if the node may not vote, or on error. */
static PyObject *acceptor_ids_of(const ExactKeys *exact, uint32_t partition) {
    PyObject *number = PyLong_FromUnsignedLong(partition);
    PyObject *acceptor_ids = number == NULL ? NULL : PyDict_GetItemWithError(exact->voting, number);
    Py_XDECREF(number);
    return acceptor_ids != NULL && PyBytes_CheckExact(acceptor_ids) ? acceptor_ids : NULL;
}

/* Rule fsynced-votes: a reply shows neither a register nor metadata that a failure may undo. */
static bool is_synced(const ExactKeys *exact, const Row *row) {
    return PyDict_GET_SIZE(exact->pending) == 0 ||
           (lacks(exact->pending, to_bytes(row->key)) &&
            lacks(exact->pending, PyLong_FromUnsignedLong(row->partition)));
}

/* Set `row->age_ms`. Returns false if the node has not begun to time the value. */
static bool find_age(const Node *node, Row *row, const Register *reg) {
    row->age_ms = 0;
    if (reg->reply.ttl_ms == 0) return true;
    Place place = {(uint16_t)row->partition, hash_key(row->key)};
    const Timer *timer = ttl_timer((Timers *)node->exact.timers, place, reg->since.ptr);
    if (timer == NULL) return false;
    row->age_ms = node->now_ms - (uint64_t)timer->seen_ms;
    return timer->seen_ms >= 0 && (uint64_t)timer->seen_ms <= node->now_ms;
}

static void put_read_reply(Buffer *out, PyObject *acceptor_ids, const Register *reg) {
    Slice head_of_stamp = slice_of(acceptor_ids);
    size_t stamp = head_of_stamp.size + reg->accepted.size;
    put_bytes_head(out, READ_REPLY_HEAD + stamp + reg->reply.value.size);
    put_byte(out, reg->reply.value.ptr != NULL);
    put_number(out, reg->reply.version, 8);
    put_number(out, reg->reply.ttl_ms, 8);
    put_number(out, stamp, 2);
    append_bytes(out, head_of_stamp);
    append_bytes(out, reg->accepted);
    append_bytes(out, reg->reply.value);
}

int put_read_replies(Node *node, Request *request, Buffer *out) {
    const ExactKeys *exact = &node->exact;
    size_t start = out->size;
    if (exact->maps == NULL) return 0;
    put_array(out, request->count);
    for (size_t i = 0; i < request->count; i++) {
        Row *row = &request->rows[i];
        StateView view;
        Register reg;
        PyObject *table = PyList_GetItem(exact->maps, row->partition);
        bool is_simple =
            table != NULL && Py_IS_TYPE(table, &TableType) && is_synced(exact, row) &&
            out->size - start <= node->limits.batch_bytes &&
            decode_register(find_block((Table *)table, hash_key(row->key)), &view, &reg) &&
            find_age(node, row, &reg);
        PyObject *acceptor_ids = is_simple ? acceptor_ids_of(exact, row->partition) : NULL;
        if (acceptor_ids == NULL) return PyErr_Occurred() ? -1 : 0;
        if (reg.reply.value.size > READ_REPLY_MAX_VALUE) put_bytes(out, NULL, 0);
        else put_read_reply(out, acceptor_ids, &reg);
    }
    put_array(out, request->count);
    for (size_t i = 0; i < request->count; i++) put_uint(out, request->rows[i].age_ms);
    return 1;
}

/* begin_exact(maps, voting, pending, timers): see ExactKeys. */
PyObject *node_begin_exact(Node *node, PyObject *args) {
    PyObject *maps, *voting, *pending, *timers;
    if (!PyArg_ParseTuple(args, "O!O!O!O!", &PyList_Type, &maps, &PyDict_Type, &voting,
                          &PyDict_Type, &pending, &TimersType, &timers))
        return NULL;
    clear_exact_keys(&node->exact);
    node->exact =
        (ExactKeys){Py_NewRef(maps), Py_NewRef(voting), Py_NewRef(pending), Py_NewRef(timers)};
    Py_RETURN_NONE;
}

void clear_exact_keys(ExactKeys *exact) {
    Py_CLEAR(exact->maps);
    Py_CLEAR(exact->voting);
    Py_CLEAR(exact->pending);
    Py_CLEAR(exact->timers);
}
