/* Clock readings, and latency histograms with the same buckets as core/metrics/histogram.py. */
#pragma once

#include "bytes.h"

enum { MOST_BOUNDS = 63 };

typedef struct {
    uint64_t counts[MOST_BOUNDS + 1];
    double total_s;
} Histogram;

/* Call `clock`, a Python function that returns seconds. Returns false on error. */
static inline bool read_clock(PyObject *clock, double *seconds) {
    PyObject *now = PyObject_CallNoArgs(clock);
    *seconds = now == NULL ? -1 : PyFloat_AsDouble(now);
    Py_XDECREF(now);
    return *seconds != -1 || !PyErr_Occurred();
}

/* Load the bucket boundaries from Python. Returns -1 with an exception set on failure. */
int timing_init(void);

/* Record `count` events that took `seconds` each. */
void hist_record(Histogram *hist, double seconds, uint64_t count);

/* Return the histogram as a Python tuple: (count per bucket, total seconds). */
PyObject *hist_to_tuple(const Histogram *hist);
