/* A thread that appends one frame at a time to a file and syncs it. Linux only.
 *
 * It never takes the GIL, and signals an eventfd when it is done. So the event loop neither waits
 * for the disk nor competes with a Python thread. */
#include "functions.h"

#ifdef __linux__
#include <errno.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include "log/named.h"
#include "loop/inline_server.h"

typedef struct {
    PyObject_HEAD
    pthread_t thread;
    pid_t process; /* in which the thread runs, or 0 */
    int event;
    /* The thread owns the fields below from a post of `started` until it posts `finished`. */
    sem_t started, finished;
    PyObject *frame; /* NULL while idle; a start without a frame ends the thread */
    int file, sync_error;
    bool is_written;
    double sync_s, lease_end_s;
} SyncThread;

static void wait_for(sem_t *semaphore) {
    while (sem_wait(semaphore) != 0) CHECK(errno == EINTR);
}

static void *run(void *argument) {
    SyncThread *self = argument;
    for (wait_for(&self->started); self->frame != NULL; wait_for(&self->started)) {
        Slice frame = slice_of(self->frame);
        self->is_written = !has_passed(self->lease_end_s) &&
                           write(self->file, frame.ptr, frame.size) == (ssize_t)frame.size;
        if (!has_name(self->file)) self->is_written = false;
        double began = system_monotonic();
        self->sync_error = self->is_written && fdatasync(self->file) != 0 ? errno : 0;
        self->sync_s = system_monotonic() - began;
        if (has_passed(self->lease_end_s)) self->is_written = false;
        sem_post(&self->finished);
        eventfd_write(self->event, 1);
    }
    return NULL;
}

/* start(file descriptor, frame, end of the lease) */
static PyObject *thread_start(SyncThread *self, PyObject *args) {
    PyObject *frame;
    if (self->frame != NULL || self->process == 0)
        return PyErr_Format(PyExc_RuntimeError, "start() needs a thread that is open and idle");
    if (!PyArg_ParseTuple(args, "iSd", &self->file, &frame, &self->lease_end_s)) return NULL;
    self->frame = Py_NewRef(frame);
    sem_post(&self->started);
    Py_RETURN_NONE;
}

static PyObject *thread_result(SyncThread *self, PyObject *Py_UNUSED(unused)) {
    eventfd_t count;
    if (eventfd_read(self->event, &count) != 0) Py_RETURN_NONE;
    wait_for(&self->finished);
    Py_CLEAR(self->frame);
    return Py_BuildValue("Nid", PyBool_FromLong(self->is_written), self->sync_error, self->sync_s);
}

static PyObject *thread_close(SyncThread *self, PyObject *Py_UNUSED(unused)) {
    if (self->process == getpid()) { /* a forked child has no thread */
        if (self->frame != NULL) wait_for(&self->finished);
        Py_CLEAR(self->frame);
        sem_post(&self->started);
        pthread_join(self->thread, NULL);
    }
    if (self->event >= 0) close(self->event);
    self->process = 0;
    self->event = -1;
    Py_RETURN_NONE;
}

static void thread_dealloc(SyncThread *self) {
    Py_DECREF(thread_close(self, NULL));
    Py_XDECREF(self->frame);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *thread_new(PyTypeObject *type, PyObject *Py_UNUSED(args),
                            PyObject *Py_UNUSED(kwargs)) {
    sigset_t all, before;
    SyncThread *self = (SyncThread *)type->tp_alloc(type, 0);
    if (self == NULL) return NULL;
    sem_init(&self->started, 0, 0);
    sem_init(&self->finished, 0, 0);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before); /* signals must reach Python's threads */
    self->event = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    int error = self->event < 0 ? errno : pthread_create(&self->thread, NULL, run, self);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (error == 0) {
        self->process = getpid();
        return (PyObject *)self;
    }
    Py_DECREF(self);
    errno = error;
    return PyErr_SetFromErrno(PyExc_OSError);
}

static PyMethodDef thread_methods[] = {
    {"start", (PyCFunction)thread_start, METH_VARARGS, "Begin to append a frame and sync it."},
    {"result", (PyCFunction)thread_result, METH_NOARGS,
     "Return (whether all was written, the sync's errno, its seconds), or None if not done yet."},
    {"close", (PyCFunction)thread_close, METH_NOARGS, "Wait for the append, and end the thread."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef thread_members[] = {
    {"event", T_INT, offsetof(SyncThread, event), READONLY,
     "A file descriptor that is readable while a result is ready."},
    {NULL, 0, 0, 0, NULL},
};

static PyTypeObject SyncThreadType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.SyncThread",
    .tp_doc = "A thread that appends frames to a file and syncs them, without the GIL.",
    .tp_basicsize = sizeof(SyncThread),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = thread_new,
    .tp_dealloc = (destructor)thread_dealloc,
    .tp_methods = thread_methods,
    .tp_members = thread_members,
};

int add_sync_thread(PyObject *module) { return PyModule_AddType(module, &SyncThreadType); }
#else
int add_sync_thread(PyObject *Py_UNUSED(module)) { return 0; }
#endif
