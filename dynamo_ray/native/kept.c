/* Speeds up creating and reading the result objects of client/results.py. */
#include "functions.h"

#include <structmember.h>

#include "state.h"

typedef struct {
    PyObject_HEAD
    PyObject *state, *seal, *resolver;
    char degraded;
} Kept;

static PyObject *chosen; /* name of the Python method that decodes non-simple states */

static void keep(Kept *kept, PyObject *state, PyObject *seal, PyObject *resolver, bool degraded) {
    Py_XSETREF(kept->state, Py_NewRef(state));
    Py_XSETREF(kept->seal, Py_NewRef(seal));
    Py_XSETREF(kept->resolver, Py_NewRef(resolver));
    kept->degraded = degraded;
}

static int kept_init(Kept *kept, PyObject *args, PyObject *names) {
    static char *known[] = {"state", "seal", "degraded", "resolver", NULL};
    PyObject *state, *seal, *resolver = Py_None;
    int degraded;
    if (!PyArg_ParseTupleAndKeywords(args, names, "OOp|O", known, &state, &seal, &degraded, &resolver))
        return -1;
    keep(kept, state, seal, resolver, degraded);
    return 0;
}

/* all_of(results, resolver): `results` is a list of (state, seal, degraded) tuples. */
static PyObject *kept_all_of(PyObject *type, PyObject *args) {
    PyObject *results, *resolver;
    if (!PyArg_ParseTuple(args, "O!O", &PyList_Type, &results, &resolver)) return NULL;
    PyObject *all = PyList_New(PyList_GET_SIZE(results));
    for (Py_ssize_t i = 0; all != NULL && i < PyList_GET_SIZE(results); i++) {
        PyObject *one = PyList_GET_ITEM(results, i);
        if (!PyTuple_CheckExact(one) || PyTuple_GET_SIZE(one) != 3) {
            PyErr_SetString(PyExc_TypeError, "each result must be a tuple (state, seal, degraded)");
            Py_CLEAR(all);
            break;
        }
        Kept *kept = (Kept *)((PyTypeObject *)type)->tp_alloc((PyTypeObject *)type, 0);
        if (kept == NULL) {
            Py_CLEAR(all);
            break;
        }
        keep(kept, PyTuple_GET_ITEM(one, 0), PyTuple_GET_ITEM(one, 1), resolver,
             PyTuple_GET_ITEM(one, 2) == Py_True);
        if (resolver == Py_None) PyObject_GC_UnTrack(kept); /* bytes cannot be part of a cycle */
        PyList_SET_ITEM(all, i, (PyObject *)kept);
    }
    return all;
}

static PyObject *kept_value(Kept *kept, void *unused) {
    (void)unused;
    if (kept->state == NULL || kept->state == Py_None) Py_RETURN_NONE;
    if (PyBytes_CheckExact(kept->state)) {
        const uint8_t *state = (const uint8_t *)PyBytes_AS_STRING(kept->state);
        size_t size = (size_t)PyBytes_GET_SIZE(kept->state);
        if (is_simple(state, size)) {
            if (state[KIND_AT] != VALUE) Py_RETURN_NONE;
            return PyBytes_FromStringAndSize((const char *)state + PAYLOAD_AT,
                                             (Py_ssize_t)(size - PAYLOAD_AT));
        }
    }
    return PyObject_CallMethodNoArgs((PyObject *)kept, chosen);
}

static int kept_traverse(Kept *kept, visitproc visit, void *arg) {
    Py_VISIT(kept->state);
    Py_VISIT(kept->seal);
    Py_VISIT(kept->resolver);
    return 0;
}

static int kept_clear(Kept *kept) {
    Py_CLEAR(kept->state);
    Py_CLEAR(kept->seal);
    Py_CLEAR(kept->resolver);
    return 0;
}

static void kept_dealloc(Kept *kept) {
    PyObject_GC_UnTrack(kept);
    kept_clear(kept);
    Py_TYPE(kept)->tp_free(kept);
}

static PyMethodDef kept_methods[] = {
    {"all_of", kept_all_of, METH_VARARGS | METH_CLASS,
     "Return a list with one instance per (state, seal, degraded) tuple."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef kept_members[] = {
    {"_state", T_OBJECT, offsetof(Kept, state), 0, NULL},
    {"_seal", T_OBJECT, offsetof(Kept, seal), 0, NULL},
    {"_resolver", T_OBJECT, offsetof(Kept, resolver), 0, NULL},
    {"degraded", T_BOOL, offsetof(Kept, degraded), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef kept_properties[] = {
    {"value", (getter)kept_value, NULL, 
     "The key's value, or None if the key does not exist.\n\nConcurrent values are merged by the "
     "client's resolver. Without one, raises ConflictError.",
     NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PyTypeObject KeptType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Kept",
    .tp_doc = "The result of a get.",
    .tp_basicsize = sizeof(Kept),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC | Py_TPFLAGS_BASETYPE,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)kept_init,
    .tp_dealloc = (destructor)kept_dealloc,
    .tp_traverse = (traverseproc)kept_traverse,
    .tp_clear = (inquiry)kept_clear,
    .tp_methods = kept_methods,
    .tp_members = kept_members,
    .tp_getset = kept_properties,
};

/* Create a one-item instance of a tuple subclass. Since Python 3.14 this must go through
 * tuple.__new__, which initializes the cached hash. */
static PyObject *single_of(PyTypeObject *type, PyObject *item) {
#if PY_VERSION_HEX >= 0x030E0000
    PyObject *items = PyTuple_Pack(1, item), *made = NULL;
    PyObject *args = items == NULL ? NULL : PyTuple_Pack(1, items);
    if (args != NULL) made = PyTuple_Type.tp_new(type, args, NULL);
    Py_XDECREF(args);
    Py_XDECREF(items);
#else
    PyObject *made = type->tp_alloc(type, 1);
    if (made != NULL) PyTuple_SET_ITEM(made, 0, Py_NewRef(item));
#endif
    if (made != NULL && PyBytes_CheckExact(item)) PyObject_GC_UnTrack(made); /* no cycle possible */
    return made;
}

static PyObject *written_of(PyObject *module, PyObject *args) {
    PyTypeObject *type;
    PyObject *contexts;
    (void)module;
    if (!PyArg_ParseTuple(args, "O!O!", &PyType_Type, &type, &PyList_Type, &contexts)) return NULL;
    if (!PyType_IsSubtype(type, &PyTuple_Type)) {
        PyErr_SetString(PyExc_TypeError, "written_of() needs a subclass of tuple");
        return NULL;
    }
    PyObject *all = PyList_New(PyList_GET_SIZE(contexts));
    for (Py_ssize_t i = 0; all != NULL && i < PyList_GET_SIZE(contexts); i++) {
        PyObject *written = single_of(type, PyList_GET_ITEM(contexts, i));
        if (written == NULL) {
            Py_CLEAR(all);
            break;
        }
        PyList_SET_ITEM(all, i, written);
    }
    return all;
}

static PyMethodDef functions[] = {
    {"written_of", written_of, METH_VARARGS,
     "Wrap each context in a one-item instance of the given tuple subclass."},
    {NULL, NULL, 0, NULL},
};

int add_kept(PyObject *module) {
    chosen = PyUnicode_InternFromString("_chosen");
    if (chosen == NULL || PyType_Ready(&KeptType) || PyModule_AddFunctions(module, functions)) return -1;
    return PyModule_AddObjectRef(module, "Kept", (PyObject *)&KeptType);
}
