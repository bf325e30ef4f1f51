#include "timing.h"

static double bounds[MOST_BOUNDS];
static size_t bound_count;

int timing_init(void) {
    PyObject *histogram = PyImport_ImportModule("dynamo_ray.core.metrics.histogram");
    PyObject *seq = histogram == NULL ? NULL : PyObject_GetAttrString(histogram, "BOUNDS");
    Py_ssize_t count = seq == NULL ? -1 : PySequence_Size(seq);
    if (count > MOST_BOUNDS)
        PyErr_SetString(PyExc_ValueError,
                        "histogram.BOUNDS has more than 63 entries; raise MOST_BOUNDS in timing.h");
    for (Py_ssize_t i = 0; i < count && !PyErr_Occurred(); i++) {
        PyObject *bound = PySequence_GetItem(seq, i);
        if (bound != NULL) bounds[i] = PyFloat_AsDouble(bound);
        Py_XDECREF(bound);
    }
    Py_XDECREF(seq);
    Py_XDECREF(histogram);
    if (PyErr_Occurred()) return -1;
    bound_count = (size_t)count;
    return 0;
}

void hist_record(Histogram *hist, double seconds, uint64_t count) {
    size_t low = 0, high = bound_count;
    while (low < high) {
        size_t middle = (low + high) / 2;
        if (bounds[middle] < seconds) low = middle + 1;
        else high = middle;
    }
    hist->counts[low] += count;
    hist->total_s += seconds * (double)count;
}

PyObject *hist_to_tuple(const Histogram *hist) {
    PyObject *counts = PyList_New((Py_ssize_t)bound_count + 1);
    for (size_t i = 0; counts != NULL && i <= bound_count; i++)
        set_or_clear(&counts, i, PyLong_FromUnsignedLongLong(hist->counts[i]));
    return counts == NULL ? NULL : Py_BuildValue("Nd", counts, hist->total_s);
}
