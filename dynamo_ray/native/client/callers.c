#include "client/callers.h"

#include <errno.h>
#include <fcntl.h>
#include <math.h>
#include <unistd.h>

static const double ENDLESS_S = 1e6; /* a longer wait gets no time-out */

bool open_callers(Callers *callers) {
    int ends[2];
    callers->is_closing = false;
    if (callers->wake[0] >= 0) return true;
    if (pipe(ends) != 0) return PyErr_SetFromErrno(PyExc_OSError) != NULL;
    for (int i = 0; i < 2; i++) {
        fcntl(ends[i], F_SETFD, FD_CLOEXEC);
        fcntl(ends[i], F_SETFL, O_NONBLOCK);
        callers->wake[i] = ends[i];
    }
    callers->process = getpid();
    return true;
}

void close_callers(Callers *callers) {
    callers->is_closing = callers->leader != NULL;
    if (callers->is_closing || callers->wake[0] < 0) return;
    /* A forked child may have closed these descriptors, and reused their numbers. */
    if (callers->process == getpid())
        for (int i = 0; i < 2; i++) close(callers->wake[i]);
    callers->wake[0] = callers->wake[1] = -1;
}

/* Not on the stack, which can vanish during a wait: Python ends daemon threads at its exit. */
Caller *new_caller(void) {
    Caller *caller = PyMem_Calloc(1, sizeof *caller);
    return caller != NULL ? caller : (Caller *)PyErr_NoMemory();
}

void free_caller(Caller *caller) {
    if (caller->alarm != NULL) {
        PyThread_release_lock(caller->alarm);
        PyThread_free_lock(caller->alarm);
    }
    Py_XDECREF(caller->result);
    PyMem_Free(caller);
}

void wake_caller(Callers *callers, Caller *caller) {
    if (caller == callers->leader) {
        /* The write fails only if the pipe is full, which wakes the leader too. */
        if (write(callers->wake[1], "", 1) < 0) errno = 0;
    } else if (caller->is_asleep && !caller->is_woken) {
        caller->is_woken = true;
        callers->woken++;
        PyThread_release_lock(caller->alarm);
    }
}

/* Convert seconds to a time-out in units of 1 / `per_s` seconds, in which -1 means none. */
static long long timeout_of(double left_s, double per_s) {
    return left_s > ENDLESS_S ? -1 : left_s > 0 ? (long long)ceil(left_s * per_s) : 0;
}

WaitEnd lead(Callers *callers, Caller *caller, struct pollfd *fds, int count, double left_s) {
    struct pollfd *wake = &fds[count];
    char drained[64];
    int ready;
    CHECK(callers->leader == NULL);
    *wake = (struct pollfd){callers->wake[0], POLLIN, 0};
    callers->leader = caller;
    Py_BEGIN_ALLOW_THREADS
    ready = poll(fds, (nfds_t)count + 1, (int)timeout_of(left_s, 1e3));
    Py_END_ALLOW_THREADS
    callers->leader = NULL;
    if (wake->revents && read(wake->fd, drained, sizeof drained) < 0) errno = 0;
    if (callers->is_closing) close_callers(callers);
    return ready < 0 ? WAIT_INTERRUPTED : WAIT_ENDED;
}

WaitEnd follow(Callers *callers, Caller *caller, double left_s) {
    PyLockStatus status;
    if (caller->alarm == NULL) {
        if ((caller->alarm = PyThread_allocate_lock()) == NULL) {
            PyErr_NoMemory();
            return WAIT_FAILED;
        }
        PyThread_acquire_lock(caller->alarm, NOWAIT_LOCK);
    }
    caller->is_asleep = true;
    Py_BEGIN_ALLOW_THREADS
    status = PyThread_acquire_lock_timed(caller->alarm, timeout_of(left_s, 1e6), 1);
    Py_END_ALLOW_THREADS
    if (caller->is_woken) {
        callers->woken--;
        /* It was woken after its wait had ended, which must not end the next one. */
        if (status != PY_LOCK_ACQUIRED) PyThread_acquire_lock(caller->alarm, NOWAIT_LOCK);
    }
    caller->is_asleep = caller->is_woken = false;
    return status == PY_LOCK_INTR ? WAIT_INTERRUPTED : WAIT_ENDED;
}
