/* Starts a client's request: groups its keys by route, in order of first appearance. */
#include "coordinator/coordinator.h"

static void find_partitions(const Coordinator *coord, Row *rows, size_t count) {
    for (size_t first = 0; first < count; first += MD5_LANES) {
        Slice keys[MD5_LANES];
        uint32_t found[MD5_LANES];
        size_t size = Py_MIN((size_t)MD5_LANES, count - first);
        for (size_t i = 0; i < size; i++) keys[i] = rows[first + i].key;
        partitions_of(found, keys, size, coord->partitions);
        for (size_t i = 0; i < size; i++) rows[first + i].partition = found[i];
    }
}

/* Count the keys per route. Returns the number of routes used, or 0 if one has no owner. */
static size_t route_rows(Coordinator *coord) {
    size_t groups = 0;
    for (size_t r = 0; r < coord->route_count; r++) coord->route_keys[r] = 0;
    find_partitions(coord, coord->parsed.rows, coord->parsed.count);
    for (size_t i = 0; i < coord->parsed.count; i++) {
        uint32_t route = coord->route_of[coord->parsed.rows[i].partition];
        if (coord->routes[route].owners == 0) return 0;
        if (coord->route_keys[route]++ == 0) coord->used_routes[groups++] = route;
    }
    return groups;
}

/* Allocate the current request and group its rows by route. Returns NULL if out of memory. */
static Pending *new_pending(const Coordinator *coord, size_t groups) {
    size_t count = coord->parsed.count;
    size_t head = sizeof(Pending) + groups * sizeof(Group);
    Pending *req = PyMem_Malloc(head + count * (sizeof(Row) + sizeof(uint32_t)));
    if (req == NULL) return NULL;
    memset(req, 0, head);
    req->rows = (Row *)((uint8_t *)req + head);
    req->order = (uint32_t *)(req->rows + count);
    req->count = count;
    req->group_count = req->open = req->incomplete = groups;
    memcpy(req->rows, coord->parsed.rows, count * sizeof(Row));
    uint32_t *next = req->order;
    for (size_t g = 0; g < groups; g++) {
        uint32_t route = coord->used_routes[g];
        Group *group = &req->groups[g];
        group->req = req;
        group->route = &coord->routes[route];
        group->rows = next;
        group->count = coord->route_keys[route];
        next += group->count;
        coord->route_keys[route] = (uint32_t)(group->rows - req->order); /* now a write cursor */
    }
    for (size_t i = 0; i < count; i++)
        req->order[coord->route_keys[coord->route_of[req->rows[i].partition]]++] = (uint32_t)i;
    return req;
}

uint64_t weight_of(const ClientRequest *request) {
    uint64_t weight = 0;
    for (size_t i = 0; i < request->count; i++) weight += KEY_COST + request->rows[i].value.size;
    return weight;
}

Pending *prepare(Coordinator *coord) {
    const ClientRequest *request = &coord->parsed;
    bool puts = request->kind == CLIENT_PUT, writes = puts || request->kind == OPERATE;
    if (puts && !has_valid_contexts(coord, request)) return NULL;
    uint32_t by_default =
        writes || request->kind == CLIENT_CLOCKS ? coord->default_w : coord->default_r;
    uint32_t quorum = request->quorum ? request->quorum : by_default;
    if (request->kind == CLIENT_EXACT || request->kind == OPERATE) quorum = coord->exact_quorum;
    bool may_degrade = puts && !request->is_strict;
    size_t groups = coord->partitions ? route_rows(coord) : 0;
    for (size_t g = 0; g < groups; g++) {
        const Route *route = &coord->routes[coord->used_routes[g]];
        bool is_fast = quorum <= (may_degrade ? route->copies : route->owners);
        uint32_t first = writes ? first_owner(coord, route, puts ? ORDINARY : EXACT) : 0;
        for (uint32_t i = first; is_fast && i < (writes ? first + 1 : route->owners); i++)
            is_fast = open_peer(coord, &coord->peers[route->nodes[i]]);
        if (!is_fast) return NULL;
    }
    Pending *req = groups ? new_pending(coord, groups) : NULL;
    if (req == NULL) return NULL;
    req->kind = request->kind;
    req->quorum = quorum;
    req->is_strict = request->is_strict;
    req->start_time = coord->now;
    req->wall_ms = coord->wall_ms;
    req->deletes_first = puts && !req->rows[0].value.ptr;
    for (size_t i = 0; puts && i < req->count; i++) req->deletes += !req->rows[i].value.ptr;
    for (const Group *group = req->groups; group < req->groups + groups; group++)
        for (size_t i = 0; is_degraded(req, group->route) && i < group->count; i++) {
            req->degraded++;
            req->degraded_deletes += !row_at(group, i)->value.ptr;
        }
    if (is_exact_write(req)) {
        req->quorum = 1; /* the proposer replies for the majority */
        req->exact.kinds = request->kinds;
        req->exact.settled_ms = request->settled_ms;
    }
    req->weight = weight_of(request);
    req->size_s = writes || reads_clocks(req) ? (double)req->weight * LATE_S_PER_BYTE : 0;
    return req;
}

static void move_slice(Slice *slice, const uint8_t *from, const uint8_t *to) {
    if (slice->ptr != NULL) slice->ptr = to + (slice->ptr - from);
}

bool copy_payload(Pending *req, Slice payload) {
    req->source = to_bytes(payload);
    if (req->source == NULL) return false;
    req->payload = slice_of(req->source);
    move_slice(&req->exact.kinds, payload.ptr, req->payload.ptr);
    for (size_t i = 0; i < req->count; i++) {
        move_slice(&req->rows[i].key, payload.ptr, req->payload.ptr);
        if (!is_write(req)) continue;
        move_slice(&req->rows[i].value, payload.ptr, req->payload.ptr);
        move_slice(&req->rows[i].context, payload.ptr, req->payload.ptr);
        move_slice(&req->rows[i].put_id, payload.ptr, req->payload.ptr);
    }
    return true;
}

/* Send a request's first messages. `handle` is the caller's handle, which is returned with the
 * answer. Returns false with an exception set if `handle.deadline` is not a number. */
static bool start(Coordinator *coord, Pending *req, PyObject *handle, PyObject *source) {
    PyObject *until = PyObject_GetAttr(handle, names.deadline);
    req->deadline = until == NULL ? -1 : PyFloat_AsDouble(until);
    Py_XDECREF(until);
    if (PyErr_Occurred()) {
        PyMem_Free(req);
        return false;
    }
    req->handle = Py_NewRef(handle);
    req->source = Py_NewRef(source);
    start_pending(coord, req);
    return true;
}

/* submit(handle, columns, kind, is_strict, quorum): returns the request's weight, or 0. */
PyObject *coord_submit(Coordinator *coord, PyObject *args) {
    PyObject *handle, *columns;
    int kind, is_strict;
    ClientRequest *request = &coord->parsed;
    if (!PyArg_ParseTuple(args, "OO!ipI", &handle, &PyTuple_Type, &columns, &kind, &is_strict,
                          &request->quorum))
        return NULL;
    if (kind != CLIENT_PUT && kind != CLIENT_GET && kind != CLIENT_CLOCKS && kind != CLIENT_EXACT &&
        kind != OPERATE)
        return PyLong_FromLong(0);
    request->kind = (uint64_t)kind;
    request->is_strict = is_strict;
    Pending *req = read_client_columns(request, &coord->limits, columns) ? prepare(coord) : NULL;
    if (req == NULL) return PyErr_Occurred() ? NULL : PyLong_FromLong(0);
    PyObject *result = PyLong_FromUnsignedLongLong(req->weight);
    if (result == NULL) PyMem_Free(req);
    else if (!start(coord, req, handle, columns)) Py_CLEAR(result);
    return result;
}

/* Start the request in `payload`. Returns 1 if started, 0 for the slow path, and -1 on error. */
static int submit_frame(Coordinator *coord, PyObject *admit, PyObject *source, Slice payload) {
    ClientRequest *request = &coord->parsed;
    if (!read_client_frame(request, &coord->limits, payload.ptr, payload.size)) return 0;
    Pending *req = prepare(coord);
    if (req == NULL) return PyErr_Occurred() ? -1 : 0;
    req->call = request->call;
    req->payload = payload;
    PyObject *handle = PyObject_CallFunction(admit, "KiKK", (unsigned long long)request->call,
                                             (int)request->kind, (unsigned long long)req->weight,
                                             (unsigned long long)request->expires_ms);
    if (handle == NULL || handle == Py_None) { /* not admitted yet, or expired */
        PyMem_Free(req);
        Py_XDECREF(handle);
        return handle == NULL ? -1 : 0;
    }
    bool ok = start(coord, req, handle, source);
    Py_DECREF(handle);
    return ok ? 1 : -1;
}

/* submit_frames(admit, chunk): stops at a non-simple request, or if `admit` returns None. */
PyObject *coord_submit_frames(Coordinator *coord, PyObject *const *args, Py_ssize_t count) {
    if (count != 2 || !PyBytes_CheckExact(args[1]))
        return PyErr_Format(PyExc_TypeError, "submit_frames() takes a callable and a bytes object");
    const uint8_t *begin = (const uint8_t *)PyBytes_AS_STRING(args[1]), *pos = begin;
    const uint8_t *end = pos + PyBytes_GET_SIZE(args[1]);
    Slice payload;
    int rc = 1;
    while (rc == 1 && (payload = frame_payload(pos, (size_t)(end - pos))).ptr != NULL) {
        rc = submit_frame(coord, args[0], args[1], payload);
        if (rc == 1) pos = payload.ptr + payload.size;
    }
    return rc < 0 ? NULL : PyLong_FromSize_t((size_t)(pos - begin));
}

/* submit_payload(admit, payload): the caller must have verified the frame's checksum. */
PyObject *coord_submit_payload(Coordinator *coord, PyObject *const *args, Py_ssize_t count) {
    if (count != 2)
        return PyErr_Format(PyExc_TypeError,
                            "submit_payload() takes 2 arguments: admit and payload");
    PyObject *copy = PyBytes_FromObject(args[1]);
    if (copy == NULL) return NULL;
    int rc = submit_frame(coord, args[0], copy, slice_of(copy));
    Py_DECREF(copy);
    return rc < 0 ? NULL : PyBool_FromLong(rc);
}
