/* Logs votes during inline serving, in the same batches and frames as `SyncedAppends` would.
 *
 *     unwritten ──► writing (one frame, in the sync thread) ──► written */
#include "exact/serving.h"
#include "functions.h"

static int borrow_log(ExactServing *exact) {
    BorrowedVoteLog *log = &exact->log;
    PyObject *unused;
    if (log->borrowed != NULL) return 1;
    PyObject *terms = PyObject_CallMethod(exact->owner.lender, "lend_log", NULL);
    if (terms != NULL && terms != Py_None &&
        PyArg_ParseTuple(terms, "O(iOIKKKKOnO)O!KO!O!", &log->thread, &log->fd, &unused, &log->seed,
                         &log->segment, &log->size, &log->position, &log->max_size, &unused,
                         &log->max_frame, &log->lease_end_s, &PyList_Type, &log->writing,
                         &log->writing_bytes, &PyList_Type, &log->written, &PyList_Type,
                         &log->results))
        log->borrowed = Py_NewRef(terms);
    Py_XDECREF(terms);
    return PyErr_Occurred() ? -1 : log->borrowed != NULL;
}

static bool extend(PyObject *list, PyObject *items) {
    return items != NULL && PyList_SetSlice(list, PY_SSIZE_T_MAX, PY_SSIZE_T_MAX, items) == 0;
}

static bool move_all(PyObject *from, PyObject *to) {
    return extend(to, from) && PyList_SetSlice(from, 0, PY_SSIZE_T_MAX, NULL) == 0;
}

/* Return the column `name` of all records as one list, or NULL on error. */
static PyObject *joined(PyObject *records, PyObject *name) {
    PyObject *all = PyErr_Occurred() ? NULL : PyList_New(0);
    for (Py_ssize_t i = 0; all != NULL && i < PyList_GET_SIZE(records); i++) {
        PyObject *column = PyObject_GetAttr(PyList_GET_ITEM(records, i), name);
        if (!extend(all, column)) Py_CLEAR(all);
        Py_XDECREF(column);
    }
    return all;
}

int write_votes(ExactServing *exact) {
    BorrowedVoteLog *log = &exact->log;
    PyObject *records = exact->owner.unwritten;
    if (exact->borrowed == NULL || PyList_GET_SIZE(records) == 0) return 1;
    int rc = borrow_log(exact);
    if (rc != 1 || PyList_GET_SIZE(log->writing)) return rc;
    if (log->size >= log->max_size) return 0;
    PyObject *args =
        Py_BuildValue("NNN()IKKKn", joined(records, names.partitions), joined(records, names.keys),
                      joined(records, names.states), log->seed, log->segment, log->size,
                      log->position + 1, log->max_frame);
    PyObject *frame = args == NULL ? NULL : record_frame(NULL, args);
    PyObject *fd = frame == NULL || frame == Py_None ? NULL : PyLong_FromLong(log->fd);
    if (fd != NULL && move_all(records, log->writing)) {
        log->writing_bytes = (size_t)PyBytes_GET_SIZE(frame);
        succeeded(PyObject_CallMethodObjArgs(log->thread, names.start, fd, frame, log->lease_end_s,
                                             NULL));
    }
    Py_XDECREF(fd);
    Py_XDECREF(frame);
    Py_XDECREF(args);
    return PyErr_Occurred() ? -1 : PyList_GET_SIZE(records) == 0;
}

int on_votes_written(ExactServing *exact) {
    BorrowedVoteLog *log = &exact->log;
    int rc = borrow_log(exact), is_written, sync_error;
    double seconds;
    if (rc != 1 || PyList_GET_SIZE(log->writing) == 0) return Py_MIN(rc, 0);
    PyObject *result = PyObject_CallMethodNoArgs(log->thread, names.result);
    if (result == Py_None) return succeeded(result);
    if (!append_new(log->results, result)) return -1;
    if (!PyArg_ParseTuple(result, "pid", &is_written, &sync_error, &seconds)) return -1;
    if (!is_written || sync_error) { /* rule fsynced-votes; Python finds the failure in `results` */
        exact->server->must_end = true;
        return 1;
    }
    PyObject *last = PyList_GET_ITEM(log->writing, PyList_GET_SIZE(log->writing) - 1);
    if (!move_all(log->writing, log->written)) return -1;
    log->size += log->writing_bytes;
    log->position++;
    PyObject *position = PyObject_GetAttr(last, names.position);
    return perform_effects(exact, PyObject_CallFunction(exact->owner.on_synced, "N", position))
               ? 1
               : -1;
}
