#include "lease.h"

#include <structmember.h>
#include <time.h>

#include "frames.h"
#include "functions.h"
#include "guest.h"
#include "timing.h"

static const FastPath *const FAST_PATHS[] = {&NODE_PATH, &FRONT_PATH};

/* ---- clocks */

double system_monotonic(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

bool lease_clock(const Lease *lease, double *now) {
    if (lease->clock != Py_None) return read_clock(lease->clock, now);
    *now = system_monotonic();
    return true;
}

static bool read_clocks(Lease *lease) {
    double wall_ms;
    if (lease->wall_clock == Py_None) {
        struct timespec now;
        clock_gettime(CLOCK_REALTIME, &now);
        lease->wall_ms = (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
    } else if (read_clock(lease->wall_clock, &wall_ms)) {
        lease->wall_ms = (uint64_t)wall_ms;
    } else {
        return false;
    }
    return lease_clock(lease, &lease->now);
}

/* ---- borrowing and returning */

int borrow_link(Link *link) {
    if (link->loan.is_active) return 1;
    assert(!link->lease->has_guests); /* a guest calls no Python */
    PyObject *terms = PyObject_CallMethod(link->connection, "lend", NULL);
    if (terms == NULL) return -1;
    int rc = terms == Py_None ? 0 : begin_loan(&link->loan, terms) ? 1 : -1;
    Py_DECREF(terms);
    if (rc == 1 && PyList_Append(link->lease->links, (PyObject *)link)) rc = -1;
    link->loan.is_active = rc == 1;
    link->allowance.is_known = false;
    return rc;
}

int acquire_path(Link *link) {
    Lease *lease = link->lease;
    for (Py_ssize_t i = 0; i < lease->held_count; i++)
        if (lease->held[i].path == link->path) return 1;
    assert(!lease->has_guests);
    int rc = lease->held_count < MAX_HELD_PATHS ? link->ops->acquire(link) : 0;
    if (rc == 1) lease->held[lease->held_count++] = (HeldPath){Py_NewRef(link->path), link->ops};
    return rc;
}

bool link_send(Link *link, Slice bytes) {
    assert(link->loan.is_active);
    if (link->is_local) return append_bytes(&link->input, bytes) || PyErr_NoMemory() != NULL;
    if (link->lease->has_guests) mute_link(link, true);
    bool ok = send_on_loan(&link->loan, bytes);
    if (link->loan.unsent.size) link->lease->must_end = true;
    return ok;
}

/* The first exception of several steps that must all run. */
typedef struct {
    PyObject *type, *value, *trace;
} FirstError;

static void keep_error(FirstError *first) {
    if (!PyErr_Occurred()) return;
    if (first->type == NULL) PyErr_Fetch(&first->type, &first->value, &first->trace);
    else PyErr_WriteUnraisable(NULL);
}

static bool pass_to_python(Link *link, Slice input) {
    if (input.size == 0 || link->is_closed) return true;
    assert(link->lease->held_count == 0 && !link->loan.is_active); /* all has been returned */
    PyObject *result = PyObject_CallMethod(link->connection, "data_received", "y#", input.ptr,
                                           (Py_ssize_t)input.size);
    Py_XDECREF(result);
    return result != NULL;
}

static bool pass_buffer(Link *link, Buffer *input) {
    bool ok = pass_to_python(link, (Slice){input->ptr, input->size});
    PyMem_Free(input->ptr);
    *input = (Buffer){0};
    return ok;
}

/* Also preserves an exception that was set before. */
bool lease_end(Lease *lease) {
    FirstError error = {NULL, NULL, NULL};
    keep_error(&error);
    lease->has_guests = false;
    for (Py_ssize_t i = 0; i < lease->held_count; i++) {
        HeldPath held = lease->held[i];
        if (held.ops->flush != NULL && !held.ops->flush(held.path, lease)) keep_error(&error);
    }
    Py_ssize_t links = PyList_GET_SIZE(lease->links); /* a flush may have borrowed more */
    if (links) lease->ends++;
    /* Return the sockets first, because releasing a fast path may send messages. */
    for (Py_ssize_t i = 0; i < links; i++) {
        Link *link = (Link *)PyList_GET_ITEM(lease->links, i);
        mute_link(link, false);
        if (!end_loan(&link->loan, link->connection)) keep_error(&error);
    }
    while (lease->held_count) {
        HeldPath held = lease->held[--lease->held_count];
        if (!held.ops->release(held.path)) keep_error(&error);
        Py_DECREF(held.path);
    }
    for (Py_ssize_t i = 0; i < links; i++) {
        Link *link = (Link *)PyList_GET_ITEM(lease->links, i);
        if (!pass_buffer(link, &link->skipped)) keep_error(&error);
        if (!pass_buffer(link, &link->input)) keep_error(&error);
    }
    if (links && PyList_SetSlice(lease->links, 0, links, NULL)) keep_error(&error);
    lease->must_end = false;
    lease->has_run_python = true;
    PyErr_Restore(error.type, error.value, error.trace);
    return error.type == NULL;
}

bool lease_flush(Lease *lease) {
    bool ok = true;
    for (Py_ssize_t i = 0; ok && i < lease->held_count; i++) {
        HeldPath held = lease->held[i];
        ok = held.ops->flush == NULL || held.ops->flush(held.path, lease);
    }
    return ok && !lease->must_end ? true : lease_end(lease);
}

/* ---- input */

bool is_wanted(Link *link, Slice chunk) {
    if (link->ops == NULL || chunk.size <= FRAME_HEAD) return false;
    Slice first = {chunk.ptr + FRAME_HEAD, Py_MIN(frame_size(chunk.ptr), chunk.size) - FRAME_HEAD};
    Reader reader = {first.ptr, first.ptr + first.size, false};
    read_array(&reader);
    uint64_t call = read_uint(&reader), kind = read_uint(&reader);
    return !reader.failed && link->ops->wants(link, first, call, kind);
}

Py_ssize_t serve_input(Link *link, Slice chunk) {
    assert(PyGILState_Check()); /* the only lock */
    if (!read_clocks(link->lease)) return -1;
    link->loan.chunks++;
    link->loan.arrived_at = link->lease->now;
    return link->ops->receive(link, chunk);
}

bool lease_receive(Link *link, Slice chunk) {
    Lease *lease = link->lease;
    int rc = is_wanted(link, chunk) && frame_size(chunk.ptr) <= chunk.size ? borrow_link(link) : 0;
    if (rc == 1) rc = acquire_path(link);
    Py_ssize_t handled = rc == 1 ? serve_input(link, chunk) : rc;
    if (handled == (Py_ssize_t)chunk.size && !lease->must_end) {
        lease->chunks++;
        return true;
    }
    return lease_end(lease) &&
           pass_to_python(link, (Slice){chunk.ptr + handled, chunk.size - (size_t)handled});
}

/* ---- Link, for Python */

/* bind(path, handler, index): `path` is a Node, a Front or None. */
static PyObject *link_bind(Link *link, PyObject *args) {
    PyObject *path, *handler;
    Py_ssize_t index;
    if (!PyArg_ParseTuple(args, "OOn", &path, &handler, &index)) return NULL;
    link->ops = NULL;
    for (size_t i = 0; i < sizeof FAST_PATHS / sizeof *FAST_PATHS; i++)
        if (Py_IS_TYPE(path, FAST_PATHS[i]->type)) link->ops = FAST_PATHS[i];
    link->index = index;
    Py_XSETREF(link->path, Py_NewRef(path));
    Py_XSETREF(link->handler, Py_NewRef(handler));
    Py_RETURN_NONE;
}

/* receive(chunk): the counterpart of poller.c for event loops without real sockets. */
static PyObject *link_receive(Link *link, PyObject *chunk) {
    Lease *lease = link->lease;
    if (!PyBytes_CheckExact(chunk) || lease->is_busy) {
        PyErr_SetString(PyExc_TypeError, "receive() takes bytes, and must not be called again "
                                         "before it has returned");
        return NULL;
    }
    Slice bytes = {(const uint8_t *)PyBytes_AS_STRING(chunk), (size_t)PyBytes_GET_SIZE(chunk)};
    lease->is_busy = true;
    bool ok = lease_receive(link, bytes) && lease_flush(lease);
    lease->is_busy = false;
    return ok ? Py_NewRef(Py_None) : NULL;
}

/* Link(lease, connection, write=None, cipher=None): see Loan for the last two. */
static PyObject *link_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    PyObject *lease, *connection, *write = Py_None, *cipher = Py_None;
    if (!PyArg_ParseTuple(args, "O!O|OO", &LeaseType, &lease, &connection, &write, &cipher))
        return NULL;
    Link *link = (Link *)type->tp_alloc(type, 0);
    if (link == NULL) return NULL;
    link->lease = (Lease *)Py_NewRef(lease);
    link->connection = Py_NewRef(connection);
    link->loan.write = write == Py_None ? NULL : Py_NewRef(write);
    link->loan.cipher = cipher == Py_None ? NULL : Py_NewRef(cipher);
    return (PyObject *)link;
}

static int link_traverse(Link *link, visitproc visit, void *arg) {
    Py_VISIT(link->lease);
    Py_VISIT(link->connection);
    Py_VISIT(link->path);
    Py_VISIT(link->handler);
    Py_VISIT(link->loan.write);
    return 0;
}

static int link_clear(Link *link) {
    link->ops = NULL;
    link->is_closed = true;
    Py_CLEAR(link->path);
    Py_CLEAR(link->handler);
    Py_CLEAR(link->loan.write);
    return 0;
}

static void link_dealloc(Link *link) {
    PyObject_GC_UnTrack(link);
    link_clear(link);
    Py_XDECREF(link->lease);
    Py_XDECREF(link->connection);
    free_loan(&link->loan);
    PyMem_Free(link->input.ptr);
    PyMem_Free(link->skipped.ptr);
    PyMem_Free(link->answers.ptr);
    Py_TYPE(link)->tp_free(link);
}

static PyMethodDef link_methods[] = {
    {"bind", (PyCFunction)link_bind, METH_VARARGS, "Set the fast path that handles the input."},
    {"receive", (PyCFunction)link_receive, METH_O, "Handle bytes that the connection received."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef link_members[] = {
    {"is_closed", T_BOOL, offsetof(Link, is_closed), 0, "True if input must be ignored."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject LinkType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Link",
    .tp_doc = "A connection whose input a lease may handle.",
    .tp_basicsize = sizeof(Link),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = link_new,
    .tp_dealloc = (destructor)link_dealloc,
    .tp_traverse = (traverseproc)link_traverse,
    .tp_clear = (inquiry)link_clear,
    .tp_methods = link_methods,
    .tp_members = link_members,
};

/* ---- Lease, for Python */

static PyObject *lease_end_method(Lease *lease, PyObject *Py_UNUSED(unused)) {
    if (lease->is_busy) Py_RETURN_NONE; /* a simulated disk can block inside `receive` */
    lease->is_busy = true;
    bool ok = lease_end(lease);
    lease->is_busy = false;
    return ok ? Py_NewRef(Py_None) : NULL;
}

/* Lease(monotonic=None, wall_ms=None) */
static PyObject *lease_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(kwargs)) {
    PyObject *clock = Py_None, *wall_clock = Py_None;
    if (!PyArg_ParseTuple(args, "|OO", &clock, &wall_clock)) return NULL;
    Lease *lease = (Lease *)type->tp_alloc(type, 0);
    if (lease == NULL) return NULL;
    lease->clock = Py_NewRef(clock);
    lease->wall_clock = Py_NewRef(wall_clock);
    lease->links = PyList_New(0);
    if (lease->links == NULL) Py_CLEAR(lease);
    return (PyObject *)lease;
}

static int lease_traverse(Lease *lease, visitproc visit, void *arg) {
    Py_VISIT(lease->clock);
    Py_VISIT(lease->wall_clock);
    Py_VISIT(lease->links);
    for (Py_ssize_t i = 0; i < lease->held_count; i++) Py_VISIT(lease->held[i].path);
    return 0;
}

static int lease_clear(Lease *lease) {
    while (lease->held_count) Py_DECREF(lease->held[--lease->held_count].path);
    return 0;
}

static void lease_dealloc(Lease *lease) {
    PyObject_GC_UnTrack(lease);
    lease_clear(lease);
    Py_XDECREF(lease->clock);
    Py_XDECREF(lease->wall_clock);
    Py_XDECREF(lease->links);
    Py_TYPE(lease)->tp_free(lease);
}

static PyMethodDef lease_methods[] = {
    {"end", (PyCFunction)lease_end_method, METH_NOARGS, "Return everything that was borrowed."},
    {"admit_guests", (PyCFunction)admit_guests, METH_VARARGS,
     "Borrow all that other threads need for their requests. Return whether that was possible."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef lease_members[] = {
    {"chunks", T_ULONGLONG, offsetof(Lease, chunks), READONLY,
     "The number of socket reads that were handled without ending the lease."},
    {"ends", T_ULONGLONG, offsetof(Lease, ends), READONLY, "The number of leases that have ended."},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject LeaseType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Lease",
    .tp_doc = "What C code has borrowed from the members of one event loop.",
    .tp_basicsize = sizeof(Lease),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = lease_new,
    .tp_dealloc = (destructor)lease_dealloc,
    .tp_traverse = (traverseproc)lease_traverse,
    .tp_clear = (inquiry)lease_clear,
    .tp_methods = lease_methods,
    .tp_members = lease_members,
};

int add_lease(PyObject *module) {
    return PyModule_AddType(module, &LeaseType) || PyModule_AddType(module, &LinkType) ? -1 : 0;
}
