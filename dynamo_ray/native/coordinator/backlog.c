/* A coordinator's backlog: small requests that wait, in order of arrival, until the inline server
 * has room.
 *
 * Python would queue or refuse them at several times the cost of serving them, so an overloaded
 * coordinator would serve far less than a busy one. A request waits as its undecoded payload, so it
 * depends on no route. */
#include "coordinator/coordinator.h"

void backlog_append(Backlog *backlog, Waiting *one) {
    one->next = NULL;
    *(backlog->count++ ? &backlog->last->next : &backlog->first) = one;
    backlog->last = one;
    backlog->keys += one->keys;
    one->client->small_keys += one->keys;
}

Waiting *backlog_pop(Backlog *backlog) {
    CHECK(backlog->count > 0);
    Waiting *one = backlog->first;
    backlog->first = one->next;
    backlog->count--;
    backlog->keys -= one->keys;
    one->client->small_keys -= one->keys;
    return one;
}

Waiting *new_waiting(InlineConnection *client, Slice payload, int64_t keys, double now) {
    Waiting *one = PyMem_Malloc(sizeof *one + payload.size);
    if (one == NULL) return (Waiting *)PyErr_NoMemory();
    *one = (Waiting){NULL, (InlineConnection *)Py_NewRef(client), keys, now, payload.size};
    memcpy(one->payload, payload.ptr, payload.size);
    return one;
}

void free_waiting(Waiting *one) {
    Py_DECREF(one->client);
    PyMem_Free(one);
}

/* take_waiting(before) */
PyObject *coord_take_waiting(Coordinator *coord, PyObject *before) {
    double limit = PyFloat_AsDouble(before);
    if (PyErr_Occurred()) return NULL;
    Backlog *from = coord->for_python.count ? &coord->for_python : &coord->backlog;
    const Waiting *one = from->first;
    if (one == NULL || (from == &coord->backlog && one->since >= limit)) Py_RETURN_NONE;
    PyObject *result =
        Py_BuildValue("Oy#", one->client->connection, one->payload, (Py_ssize_t)one->size);
    if (result != NULL) free_waiting(backlog_pop(from));
    return result;
}
