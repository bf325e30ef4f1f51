/* Notes answered requests for server/coordinator/activity_driver.py: a random sample of their keys
 * while somebody asks, and always the slowest one. A note that cannot be allocated is left out. */
#include "coordinator/coordinator.h"

/* The interval between samples doubles after this many, and halves if a tick brings under half. */
enum { SAMPLES_PER_TICK = 128, MAX_INTERVAL = 1 << 24 };

/* Return the object from which Python knows a request's client. */
static PyObject *origin_of(const Pending *req) {
    PyObject *origin = req->handle != NULL ? req->handle : req->client->handler;
    return origin != NULL ? origin : Py_None;
}

static void sample_keys(Activity *activity, const Pending *req) {
    size_t row = activity->skip;
    for (; row < req->count; row += 1 + activity->random % (2 * activity->interval - 1)) {
        activity->random = activity->random * 6364136223846793005u + 1442695040888963407u;
        activity->random ^= activity->random >> 32;
        Slice key = req->rows[row].key;
        if (activity->samples == NULL) activity->samples = PyList_New(0);
        if (activity->samples == NULL ||
            !append_new(activity->samples,
                        Py_BuildValue("Oiy#I", origin_of(req), (int)req->kind, key.ptr,
                                      (Py_ssize_t)key.size, activity->interval)))
            PyErr_Clear();
        else if (PyList_GET_SIZE(activity->samples) % SAMPLES_PER_TICK == 0)
            activity->interval = Py_MIN(2 * activity->interval, (unsigned)MAX_INTERVAL);
    }
    activity->skip = row - req->count;
}

/* Return the indexes of the nodes that have taken at least `wait_s` for their part of a request. */
static PyObject *late_nodes(const Coordinator *coord, const Pending *req, double wait_s) {
    PyObject *nodes = PyList_New(0);
    for (const Group *group = req->groups; group < req->groups + req->group_count; group++)
        for (uint32_t i = 0; nodes != NULL && i < group->sent; i++) {
            double sent_at = is_put(req) && i ? group->messages[0].replied_at : req->start_time;
            double replied_at = group->messages[i].replied_at;
            if ((replied_at ? replied_at : coord->now) - sent_at >= wait_s &&
                !append_new(nodes, PyLong_FromUnsignedLong(group->route->nodes[i])))
                Py_CLEAR(nodes);
        }
    return nodes;
}

void note_activity(Coordinator *coord, const Pending *req) {
    Activity *activity = &coord->activity;
    double took_s = coord->now - req->start_time;
    if (activity->interval) sample_keys(activity, req);
    if (activity->slow_s == 0 || took_s < activity->slow_s) return;
    activity->slow_calls++;
    if (activity->slowest != NULL && took_s <= activity->slowest_s) return;
    Slice key = req->rows[0].key;
    activity->slowest_s = took_s;
    int operation = is_exact_write(req) ? req->exact.kinds.ptr[0] : req->deletes_first;
    Py_XSETREF(activity->slowest,
               Py_BuildValue("Oiiy#nddN", origin_of(req), (int)req->kind, operation, key.ptr,
                             (Py_ssize_t)key.size, (Py_ssize_t)req->count, req->start_time, took_s,
                             late_nodes(coord, req, took_s / 2)));
    if (activity->slowest == NULL) PyErr_Clear();
}

PyObject *coord_take_activity(Coordinator *coord, PyObject *Py_UNUSED(unused)) {
    Activity *activity = &coord->activity;
    PyObject *samples = activity->samples, *slowest = activity->slowest;
    if (activity->interval > 1 && (!samples || PyList_GET_SIZE(samples) < SAMPLES_PER_TICK / 2))
        activity->interval /= 2;
    PyObject *result = Py_BuildValue("OOn", samples ? samples : Py_None,
                                     slowest ? slowest : Py_None, activity->slow_calls);
    activity->slow_calls = 0;
    Py_CLEAR(activity->samples);
    Py_CLEAR(activity->slowest);
    return result;
}
