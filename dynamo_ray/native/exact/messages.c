/* Checks the messages of bulk rounds as `Node.on_request` does, and passes them on. */
#include "exact/serving.h"
#include "functions.h"
#include "items.h"

int borrow_owner(ExactServing *exact, InlineConnection *conn, PyObject *epochs) {
    if (exact->borrowed != NULL) return 1;
    PyObject *owner = PyObject_CallMethod(conn->handler, "lend_exact", NULL);
    if (owner == NULL) return -1;
    if (!PyTuple_Check(owner) || PyTuple_GET_SIZE(owner) != sizeof exact->owner / sizeof owner) {
        Py_DECREF(owner);
        return 0;
    }
    memcpy(&exact->owner, PySequence_Fast_ITEMS(owner), sizeof exact->owner);
    exact->borrowed = owner;
    exact->server = conn->server;
    exact->epochs = epochs;
    return 1;
}

bool return_owner(ExactServing *exact) {
    PyObject *type, *value, *trace;
    BorrowedVoteLog *log = &exact->log;
    if (exact->borrowed == NULL) return !PyErr_Occurred();
    PyErr_Fetch(&type, &value, &trace);
    succeeded(PyObject_CallMethod(exact->owner.lender, "take_back", "OOKKK", exact->owner.deferred,
                                  log->borrowed != NULL ? log->borrowed : Py_None, log->size,
                                  log->position, log->writing_bytes));
    Py_CLEAR(log->borrowed);
    Py_CLEAR(exact->borrowed);
    if (type != NULL) PyErr_Restore(type, value, trace);
    return !PyErr_Occurred();
}

/* Rule same-ring: the sender and this node agree on the owners of all partitions. */
static bool has_epoch(const ExactServing *exact, PyObject *partitions, Slice epoch) {
    if (!PyList_CheckExact(partitions) || epoch.ptr == NULL) return false;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(partitions); i++) {
        PyObject *own = epoch_of(exact, PyList_GET_ITEM(partitions, i));
        if (own == NULL || !are_equal(slice_of(own), epoch)) return false;
    }
    return true;
}

static int serve_request(ExactServing *exact, InlineConnection *conn, Reader *reader, size_t count,
                         unsigned long long call, bool is_operate) {
    const BorrowedOwner *owner = &exact->owner;
    unsigned long long expires_ms = read_uint(reader), now_ms = now_ms_of(exact);
    Slice epoch = read_bytes(reader);
    if (count < 2 || (expires_ms && expires_ms < now_ms)) return 0;
    PyObject *fields = read_items(reader, count - 2, 1), *message = NULL;
    Py_ssize_t partitions = is_operate ? OPERATE_PARTITIONS : ACCEPT_PARTITIONS;
    Py_ssize_t expected = is_operate ? OPERATE_FIELDS : ACCEPT_FIELDS;
    if (fields != NULL && remaining(reader) == 0 && PyList_GET_SIZE(fields) == expected &&
        has_epoch(exact, PyList_GET_ITEM(fields, partitions), epoch))
        message = PyObject_Vectorcall(is_operate ? owner->operate : owner->accept,
                                      PySequence_Fast_ITEMS(fields), count - 2, NULL);
    Py_XDECREF(fields);
    if (message == NULL) return PyErr_Occurred() ? -1 : 0;
    PyObject *label = is_operate ? names.operate : names.vote; /* for a TimedRequest */
    PyObject *to = Py_BuildValue("OKOd", conn->connection, call, label, exact->server->now);
    PyObject *effects =
        is_operate
            ? PyObject_CallFunction(owner->on_operate, "NNKK", to, message, expires_ms, now_ms)
            : PyObject_CallFunction(owner->on_accept, "NNK", to, message, now_ms);
    return perform_effects(exact, effects) ? 1 : -1;
}

/* Remove a call that `send_accept` made, and return its (node, Accept). Else return NULL. */
static PyObject *take_call(const BorrowedOwner *owner, InlineConnection *conn, uint64_t call) {
    PyObject *waiting = PyObject_GetAttr(conn->connection, names._waiting), *sent = NULL;
    PyObject *id = waiting == NULL ? NULL : PyLong_FromUnsignedLongLong(call);
    PyObject *callbacks = id == NULL ? NULL : PyDict_GetItem(waiting, id);
    PyObject *on_reply = callbacks == NULL ? NULL : PyTuple_GetItem(callbacks, 0);
    if (on_reply && PyMethod_Check(on_reply) && PyMethod_GET_FUNCTION(on_reply) == owner->on_answer)
        sent = Py_NewRef(PyMethod_GET_SELF(on_reply));
    if (sent != NULL && PyDict_DelItem(waiting, id)) Py_CLEAR(sent);
    Py_XDECREF(id);
    Py_XDECREF(waiting);
    return sent;
}

static int serve_reply(ExactServing *exact, InlineConnection *conn, Reader *reader, uint64_t call) {
    const BorrowedOwner *owner = &exact->owner;
    size_t refusals = 0;
    for (int i = 0; i < ACCEPTED_FIELDS; i++) refusals += read_array(reader);
    if (refusals || reader->failed || remaining(reader)) return 0;
    PyObject *sent = take_call(owner, conn, call);
    if (sent == NULL) return PyErr_Occurred() ? -1 : 0;
    PyObject *effects =
        PyObject_CallFunction(owner->on_accepted, "OOOK", PyTuple_GET_ITEM(sent, 0),
                              PyTuple_GET_ITEM(sent, 1), owner->all_accepted, now_ms_of(exact));
    Py_DECREF(sent);
    return perform_effects(exact, effects) ? 1 : -1;
}

int serve_exact(ExactServing *exact, InlineConnection *conn, Slice payload) {
    Reader reader = {payload.ptr, payload.ptr + payload.size, false};
    size_t count = read_array(&reader);
    uint64_t call = read_uint(&reader), kind = read_uint(&reader);
    if (count < 2 || call % 2 == 0) return 0; /* the side that connected has the odd call ids */
    if (kind != ACCEPTED)
        return serve_request(exact, conn, &reader, count - 2, call, kind == OPERATE);
    return count - 2 == ACCEPTED_FIELDS ? serve_reply(exact, conn, &reader, call) : 0;
}
