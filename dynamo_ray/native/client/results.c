/* Speeds up creating and reading the result objects of client/results.py. */
#include "functions.h"

#include "versions/versions.h"

typedef struct {
    PyObject_HEAD
    PyObject *state, *mac, *resolver;
    char degraded;
} FoundBase;

static void set_fields(FoundBase *self, PyObject *state, PyObject *mac, PyObject *resolver,
                       bool degraded) {
    Py_XSETREF(self->state, Py_NewRef(state));
    Py_XSETREF(self->mac, Py_NewRef(mac));
    Py_XSETREF(self->resolver, Py_NewRef(resolver));
    self->degraded = degraded;
}

static int found_init(FoundBase *self, PyObject *args, PyObject *kwargs) {
    static char *kwlist[] = {"state", "mac", "degraded", "resolver", NULL};
    PyObject *state, *mac, *resolver = Py_None;
    int degraded;
    if (kwargs == NULL && PyTuple_GET_SIZE(args) == 4) { /* the usual call needs no parser */
        state = PyTuple_GET_ITEM(args, 0);
        mac = PyTuple_GET_ITEM(args, 1);
        resolver = PyTuple_GET_ITEM(args, 3);
        if ((degraded = PyObject_IsTrue(PyTuple_GET_ITEM(args, 2))) < 0) return -1;
    } else if (!PyArg_ParseTupleAndKeywords(args, kwargs, "OOp|O", kwlist, &state, &mac, &degraded,
                                            &resolver)) {
        return -1;
    }
    set_fields(self, state, mac, resolver, degraded);
    return 0;
}

enum { STATES, MACS, FLAGS, COLUMNS };

/* Create one result per row of `columns`, which are tuples of the same length. */
static PyObject *found_from_tuples(PyTypeObject *type, PyObject **columns, PyObject *resolver) {
    PyObject *list = PyList_New(PyTuple_GET_SIZE(columns[STATES]));
    for (Py_ssize_t i = 0; list != NULL && i < PyList_GET_SIZE(list); i++) {
        FoundBase *self = (FoundBase *)type->tp_alloc(type, 0);
        if (self == NULL) {
            Py_CLEAR(list);
            break;
        }
        set_fields(self, PyTuple_GET_ITEM(columns[STATES], i), PyTuple_GET_ITEM(columns[MACS], i),
                   resolver, PyTuple_GET_ITEM(columns[FLAGS], i) == Py_True);
        if (resolver == Py_None) PyObject_GC_UnTrack(self); /* bytes cannot be part of a cycle */
        PyList_SET_ITEM(list, i, (PyObject *)self);
    }
    return list;
}

/* all_of(states, macs, flags, resolver) */
static PyObject *found_from_columns(PyObject *type, PyObject *args) {
    PyObject *given[COLUMNS], *columns[COLUMNS] = {NULL}, *resolver, *list = NULL;
    bool ok =
        PyArg_ParseTuple(args, "OOOO", &given[STATES], &given[MACS], &given[FLAGS], &resolver);
    for (int i = 0; ok && i < COLUMNS; i++) {
        ok = (columns[i] = PySequence_Tuple(given[i])) != NULL;
        if (ok && PyTuple_GET_SIZE(columns[i]) != PyTuple_GET_SIZE(columns[STATES])) {
            PyErr_SetString(PyExc_ValueError, "states, MACs and flags must have the same length");
            ok = false;
        }
    }
    if (ok) list = found_from_tuples((PyTypeObject *)type, columns, resolver);
    for (int i = 0; i < COLUMNS; i++) Py_XDECREF(columns[i]);
    return list;
}

static PyObject *found_value(FoundBase *self, void *Py_UNUSED(unused)) {
    if (self->state == NULL || self->state == Py_None) Py_RETURN_NONE;
    State state;
    if (PyBytes_CheckExact(self->state) && parse_state(&state, slice_of(self->state)) &&
        state.version_count == 1) {
        Version only = first_version(&state);
        return only.fields[KIND_IN_VERSION] == VALUE ? to_bytes(only.payload) : Py_NewRef(Py_None);
    }
    return PyObject_CallMethodNoArgs((PyObject *)self, names._chosen); /* decodes other states */
}

static int found_traverse(FoundBase *self, visitproc visit, void *arg) {
    Py_VISIT(self->state);
    Py_VISIT(self->mac);
    Py_VISIT(self->resolver);
    return 0;
}

static int found_clear(FoundBase *self) {
    Py_CLEAR(self->state);
    Py_CLEAR(self->mac);
    Py_CLEAR(self->resolver);
    return 0;
}

static void found_dealloc(FoundBase *self) {
    PyObject_GC_UnTrack(self);
    found_clear(self);
    Py_TYPE(self)->tp_free(self);
}

static PyMethodDef found_methods[] = {
    {"all_of", found_from_columns, METH_VARARGS | METH_CLASS,
     "Return a list with one instance per row of the columns states, MACs and flags."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef found_members[] = {
    {"_state", T_OBJECT, offsetof(FoundBase, state), 0, NULL},
    {"_mac", T_OBJECT, offsetof(FoundBase, mac), 0, NULL},
    {"_resolver", T_OBJECT, offsetof(FoundBase, resolver), 0, NULL},
    {"degraded", T_BOOL, offsetof(FoundBase, degraded), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef found_getset[] = {
    {"value", (getter)found_value, NULL,
     "The key's value, or None if the key does not exist.\n\nConcurrent values are merged by the "
     "client's resolver. Without one, raises ConflictError.",
     NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PyTypeObject FoundBaseType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.FoundBase",
    .tp_doc = "The result of a get.",
    .tp_basicsize = sizeof(FoundBase),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC | Py_TPFLAGS_BASETYPE,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)found_init,
    .tp_dealloc = (destructor)found_dealloc,
    .tp_traverse = (traverseproc)found_traverse,
    .tp_clear = (inquiry)found_clear,
    .tp_methods = found_methods,
    .tp_members = found_members,
    .tp_getset = found_getset,
};

/* Create a one-item instance of a tuple subclass. This must go through tuple.__new__, which
 * initializes the cached hash. */
static PyObject *new_single(PyTypeObject *type, PyObject *item) {
    PyObject *items = PyTuple_Pack(1, item), *result = NULL;
    PyObject *args = items == NULL ? NULL : PyTuple_Pack(1, items);
    if (args != NULL) result = PyTuple_Type.tp_new(type, args, NULL);
    Py_XDECREF(args);
    Py_XDECREF(items);
    if (result != NULL && PyBytes_CheckExact(item)) PyObject_GC_UnTrack(result); /* no cycle */
    return result;
}

static PyObject *written_of(PyObject *Py_UNUSED(module), PyObject *args) {
    PyTypeObject *type;
    PyObject *contexts;
    if (!PyArg_ParseTuple(args, "O!O!", &PyType_Type, &type, &PyList_Type, &contexts)) return NULL;
    if (!PyType_IsSubtype(type, &PyTuple_Type))
        return PyErr_Format(PyExc_TypeError, "written_of() needs a subclass of tuple");
    PyObject *list = PyList_New(PyList_GET_SIZE(contexts));
    for (Py_ssize_t i = 0; list != NULL && i < PyList_GET_SIZE(contexts); i++) {
        PyObject *one = PyList_GET_ITEM(contexts, i);
        set_or_clear(&list, i, PyTuple_Check(one) ? Py_NewRef(one) : new_single(type, one));
    }
    return list;
}

static PyMethodDef functions[] = {
    {"written_of", written_of, METH_VARARGS,
     "Wrap each context in a one-item instance of the given tuple subclass, unless it is a tuple."},
    {NULL, NULL, 0, NULL},
};

int add_results(PyObject *module) {
    return PyModule_AddType(module, &FoundBaseType) ? -1 : PyModule_AddFunctions(module, functions);
}
