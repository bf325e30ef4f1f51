/* Latency histograms, with the bucket boundaries from core/metrics/histogram.py. */
#include "timing.h"

static double bounds[MOST_BOUNDS];
static size_t bound_count;

int prepare_timing(void) {
    PyObject *histogram = PyImport_ImportModule("dynamo_ray.core.metrics.histogram");
    PyObject *given = histogram == NULL ? NULL : PyObject_GetAttrString(histogram, "BOUNDS");
    Py_ssize_t count = given == NULL ? -1 : PySequence_Size(given);
    if (count > MOST_BOUNDS) PyErr_SetString(PyExc_ValueError,
        "histogram.BOUNDS has more than 63 entries; raise MOST_BOUNDS in timing.h");
    for (Py_ssize_t i = 0; i < count && !PyErr_Occurred(); i++) {
        PyObject *bound = PySequence_GetItem(given, i);
        if (bound != NULL) bounds[i] = PyFloat_AsDouble(bound);
        Py_XDECREF(bound);
    }
    Py_XDECREF(given);
    Py_XDECREF(histogram);
    if (PyErr_Occurred()) return -1;
    bound_count = (size_t)count;
    return 0;
}

void note_times(Times *times, double seconds, uint64_t count) {
    size_t low = 0, high = bound_count;
    while (low < high) {
        size_t middle = (low + high) / 2;
        if (bounds[middle] < seconds) low = middle + 1;
        else high = middle;
    }
    times->counts[low] += count;
    times->total_s += seconds * (double)count;
}

PyObject *told_times(const Times *times) {
    PyObject *counts = PyList_New((Py_ssize_t)bound_count + 1);
    for (size_t i = 0; counts != NULL && i <= bound_count; i++) {
        PyObject *count = PyLong_FromUnsignedLongLong(times->counts[i]);
        if (count == NULL) Py_CLEAR(counts);
        else PyList_SET_ITEM(counts, (Py_ssize_t)i, count);
    }
    return counts == NULL ? NULL : Py_BuildValue("Nd", counts, times->total_s);
}
