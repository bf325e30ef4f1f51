/* Performs the effects of bulk rounds on borrowed sockets, as `NodeServer.perform` would. */
#include "exact/serving.h"
#include "frames.h"
#include "functions.h"
#include "items.h"

static bool is_a(PyObject *object, PyObject *type) {
    return object != NULL && (PyObject *)Py_TYPE(object) == type;
}

/* Return a borrowed reference to an attribute that is stored in `object`, or NULL on error. */
static PyObject *field_of(PyObject *object, PyObject *name) {
    PyObject *field = PyErr_Occurred() ? NULL : PyObject_GetAttr(object, name);
    assert(field == NULL || Py_REFCNT(field) > 1);
    Py_XDECREF(field);
    return field;
}

/* Borrow the socket of a Connection. Returns NULL if it is None or busy, or on error. */
static InlineConnection *borrow(PyObject *connection) {
    PyObject *conn = connection == Py_None ? NULL : field_of(connection, names.inline_);
    if (!is_a(conn, (PyObject *)&InlineConnectionType)) return NULL;
    return borrow_conn((InlineConnection *)conn) == 1 ? (InlineConnection *)conn : NULL;
}

/* Send `message`: a request with this `epoch`, or a reply if that is NULL. */
static int send_message(ExactServing *exact, InlineConnection *conn, uint64_t call, uint64_t kind,
                        PyObject *epoch, PyObject *message) {
    PyObject *limit = field_of(conn->connection, names._max_frame);
    PyObject *fields = limit == NULL ? NULL : PyObject_CallOneArg(exact->owner.to_fields, message);
    if (fields == NULL) return -1;
    Buffer out = {0};
    reserve(&out, 512); /* saves growing it in small steps */
    begin_frame(&out, (epoch != NULL ? 4 : 2) + (size_t)PyTuple_GET_SIZE(fields), call, kind);
    if (epoch != NULL)
        put_uint(&out, remote_now_ms(&conn->sock, exact->server->now) +
                           PyLong_AsSize_t(exact->owner.peer_timeout_ms));
    bool fits = epoch == NULL || put_item(&out, epoch, 0);
    for (Py_ssize_t i = 0; fits && i < PyTuple_GET_SIZE(fields); i++)
        fits = put_item(&out, PyTuple_GET_ITEM(fields, i), 0);
    fits = fits && out.size <= PyLong_AsSize_t(limit) && end_frame(&out, 0);
    int rc = !fits ? 0 : conn_send(conn, (Slice){out.ptr, out.size}) ? 1 : -1;
    PyMem_Free(out.ptr);
    Py_DECREF(fields);
    return rc;
}

/* Register a call with its connection, so that C code or Python can take its reply or failure. */
static bool await_reply(const BorrowedOwner *owner, InlineConnection *conn, PyObject *node,
                        PyObject *accept) {
    PyObject *sent = PyTuple_Pack(2, node, accept);
    PyObject *callback = sent == NULL ? NULL : PyMethod_New(owner->on_answer, sent);
    PyObject *item =
        Py_BuildValue("K(OO)", (unsigned long long)conn->sock.last, callback, callback);
    PyObject *waiting = field_of(conn->connection, names._waiting);
    bool ok = waiting != NULL &&
              PyDict_SetItem(waiting, PyTuple_GET_ITEM(item, 0), PyTuple_GET_ITEM(item, 1)) == 0;
    Py_XDECREF(item);
    Py_XDECREF(callback);
    Py_XDECREF(sent);
    return ok;
}

static int send_accept(ExactServing *exact, PyObject *node, PyObject *accept) {
    PyObject *partitions = field_of(accept, names.partitions);
    PyObject *first = partitions == NULL ? NULL : PySequence_GetItem(partitions, 0);
    PyObject *epoch = first == NULL ? NULL : epoch_of(exact, first);
    PyObject *peer = epoch == NULL ? NULL : PyObject_GetItem(exact->owner.peers, node);
    InlineConnection *conn = peer == NULL ? NULL : borrow(peer);
    Py_XDECREF(first);
    Py_XDECREF(peer);
    int rc =
        conn == NULL ? 0 : send_message(exact, conn, conn->sock.last + 2, ACCEPT, epoch, accept);
    if (rc != 1) return rc;
    conn->sock.last += 2;
    return await_reply(&exact->owner, conn, node, accept) ? 1 : -1;
}

static int send_reply(ExactServing *exact, PyObject *to, PyObject *message) {
    const BorrowedOwner *owner = &exact->owner;
    PyObject *connection, *label;
    unsigned long long call;
    double began;
    bool is_vote = message == owner->all_accepted;
    if (is_vote && is_a(to, owner->local_caller)) {
        PyObject *effects =
            PyObject_CallFunction(owner->on_accepted, "OOOK", owner->me,
                                  field_of(to, names.request), message, now_ms_of(exact));
        return perform_effects(exact, effects) ? 1 : -1;
    }
    if (!PyTuple_CheckExact(to) || !(is_vote || is_a(message, owner->exact_done))) return 0;
    if (!PyArg_ParseTuple(to, "OKOd", &connection, &call, &label, &began)) return -1;
    InlineConnection *conn = call == 0 ? NULL : borrow(connection);
    if (conn == NULL) return 0;
    int rc = send_message(exact, conn, call, is_vote ? ACCEPTED : EXACT_DONE, NULL, message);
    if (rc == 1) hist_record(&exact->latency[is_vote], exact->server->now - began, 1);
    return rc;
}

static int perform(ExactServing *exact, PyObject *effect) {
    bool is_reply = is_a(effect, exact->owner.reply);
    if (!is_reply && !is_a(effect, exact->owner.send)) return is_a(effect, exact->owner.persist);
    PyObject *to = field_of(effect, is_reply ? names.to : names.node);
    PyObject *message = field_of(effect, names.message);
    if (message == NULL) return -1;
    if (is_reply) return send_reply(exact, to, message);
    return is_a(message, exact->owner.accept) ? send_accept(exact, to, message) : 0;
}

bool perform_effects(ExactServing *exact, PyObject *effects) {
    const BorrowedOwner *owner = &exact->owner;
    Py_ssize_t count = effects == NULL ? 0 : PyList_Size(effects);
    /* Queue the records first: they must keep their order, and no failed send may skip one. */
    for (Py_ssize_t i = 0; i < count; i++)
        if (is_a(PyList_GET_ITEM(effects, i), owner->persist) &&
            PyList_Append(owner->unwritten, PyList_GET_ITEM(effects, i)))
            Py_FatalError("out of memory while logging a Paxos vote; give the node more memory");
    for (Py_ssize_t i = 0; i < count && !PyErr_Occurred(); i++)
        if (perform(exact, PyList_GET_ITEM(effects, i)) == 0 && !PyErr_Occurred())
            PyList_Append(owner->deferred, PyList_GET_ITEM(effects, i));
    if (PyList_GET_SIZE(owner->deferred) || PyDict_GET_SIZE(owner->touched))
        exact->server->must_end = true;
    Py_XDECREF(effects);
    return !PyErr_Occurred();
}
