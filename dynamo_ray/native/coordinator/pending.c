/* Tracks a coordinator's requests in flight, and makes them fall back to the slow path. */
#include "coordinator/coordinator.h"

static void list_append(List *list, Pending *req) {
    req->prev = list->last;
    req->next = NULL;
    *(list->last != NULL ? &list->last->next : &list->first) = req;
    list->last = req;
}

static void list_remove(Coordinator *coord, Pending *req) {
    List *list = req->has_fallen_back    ? &coord->fallback
                 : req->lingering_weight ? &coord->lingering
                                         : &coord->open;
    if (list == &coord->lingering) coord->lingering_weight -= req->lingering_weight;
    *(req->prev != NULL ? &req->prev->next : &list->first) = req->next;
    *(req->next != NULL ? &req->next->prev : &list->last) = req->prev;
}

void *allocate_for(Pending *req, size_t size) {
    Allocation *allocation = PyMem_Malloc(sizeof *allocation + size);
    if (allocation == NULL) return PyErr_NoMemory();
    allocation->next = req->allocations;
    req->allocations = allocation;
    return allocation->content;
}

void free_pending(Coordinator *coord, Pending *req) {
    list_remove(coord, req);
    coord->in_flight--;
    if (!req->is_answered) {
        coord->unanswered--;
        coord->load -= !is_exact(req);
    }
    for (size_t g = 0; g < req->group_count; g++) {
        Group *group = &req->groups[g];
        for (uint32_t i = 0; i < group->sent; i++) {
            if (group->messages[i].replied_at == 0)
                remove_call(&coord->peers[group->route->nodes[i]].calls, group->messages[i].call);
            Py_XDECREF(group->messages[i].reply);
        }
        Py_XDECREF(group->reply);
    }
    for (Allocation *one = req->allocations, *next; one != NULL; one = next) {
        next = one->next;
        PyMem_Free(one);
    }
    PyMem_Free(req->missed_ms.ptr);
    Py_XDECREF(req->handle);
    Py_XDECREF(req->slow);
    Py_XDECREF(req->client);
    Py_DECREF(req->source);
    PyMem_Free(req);
}

void fall_back(Coordinator *coord, Pending *req) {
    list_remove(coord, req);
    req->has_fallen_back = true;
    list_append(&coord->fallback, req);
}

void start_pending(Coordinator *coord, Pending *req) {
    coord->in_flight++;
    coord->unanswered++;
    coord->load += !is_exact(req);
    list_append(&coord->open, req);
    if (avoid_slow(coord, req) && send_all(coord, req)) return;
    PyErr_Clear();
    fall_back(coord, req); /* out of memory: use the slow path */
}

PyObject *messages_of(const Pending *req) {
    PyObject *messages = PyList_New(0);
    for (size_t g = 0; messages != NULL && g < req->group_count; g++) {
        const Group *group = &req->groups[g];
        const Slice *key = &req->rows[group->rows[0]].key;
        for (uint32_t i = 0; messages != NULL && i < group->sent; i++) {
            int kind = message_kind(req, i);
            bool has_reply = group->messages[i].replied_at > 0 &&
                             (kind != MERGE || group->messages[i].reply != NULL);
            PyObject *reply = group->messages[i].reply ? group->messages[i].reply : group->reply;
            PyObject *message = Py_BuildValue(
                "Iiy#KdOd", group->route->nodes[i], kind, key->ptr, (Py_ssize_t)key->size,
                (unsigned long long)group->messages[i].call, group->messages[i].replied_at,
                has_reply ? reply : Py_None, group->drop_s);
            if (!append_new(messages, message)) Py_CLEAR(messages);
        }
    }
    return messages;
}

PyObject *coord_fall_back(Coordinator *coord, PyObject *Py_UNUSED(unused)) {
    while (coord->lingering.first != NULL) fall_back(coord, coord->lingering.first);
    while (coord->open.first != NULL) fall_back(coord, coord->open.first);
    Py_RETURN_NONE;
}

static bool has_disputed(const Pending *req) {
    for (size_t g = 0; g < req->group_count; g++)
        if (is_disputed(&req->groups[g])) return true;
    return false;
}

/* Return whether an answered read waits only for replies that are not worth a fallback: those of
 * exact keys and clocks are never used, and a slow node's would at most cause a read repair. */
static bool may_drop(const Coordinator *coord, const Pending *req) {
    if (reads_clocks(req)) return true;
    if (is_write(req) || req->has_stale_copies) return false;
    for (size_t g = 0; !is_exact(req) && g < req->group_count; g++) {
        const Group *group = &req->groups[g];
        for (uint32_t i = 0; i < group->sent; i++) {
            const Peer *peer = &coord->peers[group->route->nodes[i]];
            if (group->messages[i].replied_at == 0 && !peer->writes[ORDINARY].is_slow) return false;
        }
    }
    return true;
}

/* Return KEY_COST for each key of an answered request, plus the size of its states. */
static Py_ssize_t held_weight(const Pending *req) {
    size_t weight = 0;
    for (const Row *row = req->rows; row < req->rows + req->count; row++)
        weight += KEY_COST + row->value.size + (is_put(req) ? row->omitted.size : 0);
    return (Py_ssize_t)weight;
}

/* fall_back_if_answered(before): returns whether any request has fallen back. */
PyObject *coord_fall_back_if_answered(Coordinator *coord, PyObject *args) {
    double before;
    if (!PyArg_ParseTuple(args, "d", &before)) return NULL;
    for (Pending *req = coord->open.first, *next; req && req->start_time <= before; req = next) {
        next = req->next;
        if (!req->is_answered || req->answered_at > before) continue;
        Py_ssize_t weight = held_weight(req);
        bool has_room = coord->lingering_weight + weight <= coord->max_lingering;
        /* Python limits only the number of calls, so it must not keep large reads. */
        bool is_too_large = !has_room && found_bytes(req) > LONG_BYTES && !req->has_stale_copies;
        if (may_drop(coord, req) || is_too_large) {
            free_pending(coord, req);
        } else if (has_room && !req->has_stale_copies) {
            list_remove(coord, req);
            list_append(&coord->lingering, req);
            req->lingering_weight = weight;
            coord->lingering_weight += weight;
        } else {
            fall_back(coord, req);
        }
    }
    return PyBool_FromLong(coord->fallback.first != NULL);
}

/* Append the fields of a LateCopy for each put of a group. Returns false on error. */
static bool list_copies(PyObject *copies, const Group *group) {
    PyObject *holders = PyList_New(0);
    for (uint32_t i = 0; holders != NULL && i < group->sent; i++)
        if (group->messages[i].replied_at &&
            !append_new(holders, PyLong_FromUnsignedLong(group->route->nodes[i])))
            Py_CLEAR(holders);
    if (holders != NULL) Py_SETREF(holders, PyList_AsTuple(holders));
    bool ok = holders != NULL;
    for (size_t i = 0; ok && i < group->count; i++) {
        const Row *row = row_at(group, i);
        PyObject *state = to_bytes(row->value);
        if (row->omitted.size) PyBytes_ConcatAndDel(&state, to_bytes(row->omitted));
        ok = append_new(copies,
                        Py_BuildValue("Oy#INd", holders, row->key.ptr, (Py_ssize_t)row->key.size,
                                      row->partition, state, group->req->deadline));
    }
    Py_XDECREF(holders);
    return ok;
}

/* take_lingering(before): see core/coordination/late_copies.py. */
PyObject *coord_take_lingering(Coordinator *coord, PyObject *args) {
    double before;
    PyObject *copies = PyArg_ParseTuple(args, "d", &before) ? PyList_New(0) : NULL;
    const Pending *req = coord->lingering.first;
    for (; copies != NULL && req != NULL && req->answered_at <= before; req = req->next)
        for (size_t g = 0; copies != NULL && is_put(req) && g < req->group_count; g++) {
            const Group *group = &req->groups[g];
            if (group->replies < group->sent && !list_copies(copies, group)) Py_CLEAR(copies);
        }
    while (copies != NULL && coord->lingering.first != req)
        free_pending(coord, coord->lingering.first);
    return copies;
}

/* fall_back_if_late(now, tick_s): requests that are merely slow stay on the fast path, because
 * falling back would slow a busy coordinator down further. */
PyObject *coord_fall_back_if_late(Coordinator *coord, PyObject *args) {
    double now, tick_s;
    if (!PyArg_ParseTuple(args, "dd", &now, &tick_s)) return NULL;
    for (Pending *req = coord->open.first, *next; req != NULL; req = next) {
        next = req->next;
        bool is_late = !req->is_answered && (req->deadline <= now + tick_s || has_disputed(req));
        /* The slow path notes the stale copies of each group as soon as that is complete. */
        if (is_late || req->has_stale_copies) fall_back(coord, req);
    }
    Py_RETURN_NONE;
}

void free_list(Coordinator *coord, List *list) {
    while (list->first != NULL) free_pending(coord, list->first);
}
