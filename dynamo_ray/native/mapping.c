/* The Python type Table, which implements the parts of dict[bytes, bytes] that core/ uses.
 *
 * Most reads create new bytes objects, so compare keys and states with ==, never with `is`. */
#include "functions.h"
#include "listing.h"
#include "order.h"

typedef enum { KEYS, VALUES, ITEMS } Part;

/* The object that keys(), values() and items() return. */
typedef struct {
    PyObject_HEAD
    Table *table;
    Part part;
} View;

typedef struct {
    PyObject_HEAD
    Table *table; /* NULL once the iterator is exhausted */
    Part part;
    uint32_t place, count, moves;
} Iterator;

static PyTypeObject ViewType, IteratorType;

static bool are_bytes(PyObject *key, PyObject *state) {
    if (PyBytes_CheckExact(key) && (state == NULL || PyBytes_CheckExact(state))) return true;
    PyErr_SetString(PyExc_TypeError, "a Table's keys and states must be bytes");
    return false;
}

static Piece piece_of(PyObject *bytes) {
    return (Piece){(const uint8_t *)PyBytes_AS_STRING(bytes), (size_t)PyBytes_GET_SIZE(bytes)};
}

static PyObject *object_of(const Block *block, Part part) {
    PyObject *key = part == VALUES ? NULL : key_object(block), *state = part == KEYS ? NULL : state_object(block);
    if (part == KEYS) return key;
    if (part == VALUES) return state;
    PyObject *item = key != NULL && state != NULL ? PyTuple_Pack(2, key, state) : NULL;
    Py_XDECREF(key);
    Py_XDECREF(state);
    return item;
}

/* ---- one key */

static PyObject *table_item(Table *table, PyObject *key) {
    if (!are_bytes(key, NULL)) return NULL;
    Block *block = find_block(table, key_of(piece_of(key)));
    if (block != NULL) return state_object(block);
    PyErr_SetObject(PyExc_KeyError, key);
    return NULL;
}

static int set_item(Table *table, PyObject *key, PyObject *state) {
    if (!are_bytes(key, state)) return -1;
    Key found = key_of(piece_of(key));
    Block *before = NULL;
    if (state == NULL) {
        before = take_block(table, found);
        if (before == NULL) PyErr_SetObject(PyExc_KeyError, key);
    } else {
        Block *block = new_block(found.bytes, piece_of(state), state);
        if (block != NULL && !put_block(table, found, block, &before)) free_block(block);
    }
    if (before != NULL) free_block(before);
    return PyErr_Occurred() ? -1 : 0;
}

static int table_contains(Table *table, PyObject *key) {
    return are_bytes(key, NULL) ? find_block(table, key_of(piece_of(key))) != NULL : -1;
}

static Py_ssize_t table_length(Table *table) { return table->count; }

/* Read the arguments of `get`, `pop` and `setdefault`: a key and an optional default. */
static bool read_arguments(const char *name, PyObject *const *given, Py_ssize_t count, PyObject **otherwise) {
    if (count < 1 || count > 2) {
        PyErr_Format(PyExc_TypeError, "%s takes a key and an optional default", name);
        return false;
    }
    if (count == 2) *otherwise = given[1];
    return are_bytes(given[0], NULL);
}

static PyObject *table_get(Table *table, PyObject *const *given, Py_ssize_t count) {
    PyObject *otherwise = Py_None;
    if (!read_arguments("get", given, count, &otherwise)) return NULL;
    Block *block = find_block(table, key_of(piece_of(given[0])));
    return block != NULL ? state_object(block) : Py_NewRef(otherwise);
}

static PyObject *table_pop(Table *table, PyObject *const *given, Py_ssize_t count) {
    PyObject *otherwise = NULL;
    if (!read_arguments("pop", given, count, &otherwise)) return NULL;
    Key key = key_of(piece_of(given[0]));
    Block *block = find_block(table, key);
    if (block == NULL) {
        if (otherwise == NULL) PyErr_SetObject(PyExc_KeyError, given[0]);
        return Py_XNewRef(otherwise);
    }
    PyObject *state = state_object(block);
    if (state != NULL) free_block(take_block(table, key));
    return state;
}

static PyObject *table_setdefault(Table *table, PyObject *const *given, Py_ssize_t count) {
    PyObject *otherwise = Py_None;
    if (!read_arguments("setdefault", given, count, &otherwise)) return NULL;
    Block *block = find_block(table, key_of(piece_of(given[0])));
    if (block != NULL) return state_object(block);
    return set_item(table, given[0], otherwise) ? NULL : Py_NewRef(otherwise);
}

/* ---- all keys */

/* Copy all entries of another table, without creating Python objects. */
static int take_blocks(Table *table, const Table *from) {
    uint32_t place = 0;
    for (Block *block; from != table && (block = next_block(from, &place)) != NULL; place++) {
        Block *copy = copy_block(block), *before = NULL;
        if (copy == NULL) return -1;
        if (!put_block(table, (Key){key_in(copy), from->hashes[place]}, copy, &before)) {
            free_block(copy);
            return -1;
        }
        if (before != NULL) free_block(before);
    }
    return 0;
}

static int take_all(Table *table, PyObject *given) {
    if (Py_IS_TYPE(given, &TableType)) return take_blocks(table, (const Table *)given);
    PyObject *items = PyObject_HasAttrString(given, "keys") ? PyMapping_Items(given) : PySequence_List(given);
    for (Py_ssize_t i = 0; items != NULL && i < PyList_GET_SIZE(items); i++) {
        PyObject *item = PySequence_Fast(PyList_GET_ITEM(items, i),
            "each item must be a (key, state) pair");
        bool is_pair = item != NULL && PySequence_Fast_GET_SIZE(item) == 2;
        if (item != NULL && !is_pair) PyErr_SetString(PyExc_ValueError,
            "each item must be a (key, state) pair");
        if (!is_pair || set_item(table, PySequence_Fast_GET_ITEM(item, 0), PySequence_Fast_GET_ITEM(item, 1)))
            Py_CLEAR(items);
        Py_XDECREF(item);
    }
    Py_XDECREF(items);
    return items != NULL ? 0 : -1;
}

static PyObject *table_update(Table *table, PyObject *given) {
    return take_all(table, given) ? NULL : Py_NewRef(Py_None);
}

static PyObject *table_clear(Table *table, PyObject *unused) {
    (void)unused;
    clear_table(table);
    Py_RETURN_NONE;
}

static PyObject *table_unarranged(Table *table, PyObject *unused) {
    (void)unused;
    forget_order(table);
    Py_RETURN_NONE;
}

static PyObject *table_copy(Table *table, PyObject *unused) {
    (void)unused;
    return PyObject_CallOneArg((PyObject *)&TableType, (PyObject *)table);
}

/* Return 1 if `other` has the same keys and states as the table, 0 if not, and -1 on error. */
static int is_equal(Table *table, PyObject *other) {
    uint32_t place = 0;
    int is_same = PyObject_Size(other) == (Py_ssize_t)table->count;
    for (Block *block; is_same == 1 && (block = next_block(table, &place)) != NULL; place++) {
        PyObject *key = key_object(block), *state = key != NULL ? state_object(block) : NULL;
        PyObject *theirs = state != NULL ? PyObject_GetItem(other, key) : NULL;
        is_same = theirs != NULL ? PyObject_RichCompareBool(state, theirs, Py_EQ) : -1;
        if (theirs == NULL && PyErr_ExceptionMatches(PyExc_KeyError)) {
            PyErr_Clear();
            is_same = 0;
        }
        Py_XDECREF(key);
        Py_XDECREF(state);
        Py_XDECREF(theirs);
    }
    return is_same;
}

static PyObject *told(int is_same, int operation) {
    return is_same < 0 ? NULL : PyBool_FromLong(is_same == (operation == Py_EQ));
}

static PyObject *table_compare(PyObject *table, PyObject *other, int operation) {
    bool can_be = PyDict_Check(other) || Py_IS_TYPE(other, &TableType);
    if (!can_be || (operation != Py_EQ && operation != Py_NE)) Py_RETURN_NOTIMPLEMENTED;
    return told(is_equal((Table *)table, other), operation);
}

static PyObject *table_repr(Table *table) {
    PyObject *same = PyDict_New(), *text = NULL;
    if (same != NULL && PyDict_Update(same, (PyObject *)table) == 0) text = PyUnicode_FromFormat("Table(%R)", same);
    Py_XDECREF(same);
    return text;
}

/* ---- views and iterators */

static PyObject *new_view(Table *table, Part part) {
    View *view = PyObject_New(View, &ViewType);
    if (view == NULL) return NULL;
    view->table = (Table *)Py_NewRef((PyObject *)table);
    view->part = part;
    return (PyObject *)view;
}

static PyObject *new_iterator(Table *table, Part part) {
    Iterator *iterator = PyObject_New(Iterator, &IteratorType);
    if (iterator == NULL) return NULL;
    iterator->table = (Table *)Py_NewRef((PyObject *)table);
    iterator->part = part;
    iterator->place = 0;
    iterator->count = table->count;
    iterator->moves = table->moves;
    return (PyObject *)iterator;
}

static PyObject *table_keys(Table *table, PyObject *unused) { return (void)unused, new_view(table, KEYS); }
static PyObject *table_values(Table *table, PyObject *unused) { return (void)unused, new_view(table, VALUES); }
static PyObject *table_items(Table *table, PyObject *unused) { return (void)unused, new_view(table, ITEMS); }
static PyObject *table_listed(Table *table, PyObject *unused) { return (void)unused, listing_of(table); }
static PyObject *table_iterate(Table *table) { return new_iterator(table, KEYS); }

static PyObject *view_iterate(View *view) { return new_iterator(view->table, view->part); }
static Py_ssize_t view_length(View *view) { return view->table->count; }

static int view_contains(View *view, PyObject *one) {
    if (view->part == KEYS) return table_contains(view->table, one);
    PyObject *iterator = view_iterate(view);
    int is_there = iterator != NULL ? PySequence_Contains(iterator, one) : -1;
    Py_XDECREF(iterator);
    return is_there;
}

/* Views of keys and items are compared like sets. */
static PyObject *view_compare(PyObject *view, PyObject *other, int operation) {
    if (((View *)view)->part == VALUES) Py_RETURN_NOTIMPLEMENTED;
    PyObject *ours = PySet_New(view), *theirs = NULL, *compared = NULL;
    if (ours != NULL) theirs = Py_IS_TYPE(other, &ViewType) ? PySet_New(other) : Py_NewRef(other);
    if (theirs != NULL) compared = PyObject_RichCompare(ours, theirs, operation);
    Py_XDECREF(ours);
    Py_XDECREF(theirs);
    return compared;
}

static PyObject *iterator_next(Iterator *iterator) {
    Table *table = iterator->table;
    if (table == NULL) return NULL;
    if (table->count != iterator->count || table->moves != iterator->moves) {
        PyErr_SetString(PyExc_RuntimeError, "dictionary changed size during iteration");
        iterator->count = UINT32_MAX; /* all further calls fail, too */
        return NULL;
    }
    Block *block = next_block(table, &iterator->place);
    if (block == NULL) {
        Py_CLEAR(iterator->table);
        return NULL;
    }
    iterator->place++;
    return object_of(block, iterator->part);
}

static PyObject *iterator_hint(Iterator *iterator, PyObject *unused) {
    (void)unused;
    bool is_new = iterator->table != NULL && iterator->place == 0;
    return PyLong_FromUnsignedLong(is_new ? iterator->count : 0);
}

static void view_dealloc(View *view) {
    Py_DECREF(view->table);
    PyObject_Free(view);
}

static void iterator_dealloc(Iterator *iterator) {
    Py_XDECREF(iterator->table);
    PyObject_Free(iterator);
}

/* ---- the types */

static PyObject *table_sizeof(Table *table, PyObject *unused) {
    (void)unused;
    return PyLong_FromSize_t(memory_of_table(table));
}

static PyObject *table_content(Table *table, void *unused) {
    (void)unused;
    return PyLong_FromSize_t(table->content);
}

static int table_init(Table *table, PyObject *given, PyObject *names) {
    PyObject *all = NULL;
    if (names != NULL && PyDict_GET_SIZE(names)) {
        PyErr_SetString(PyExc_TypeError, "Table() takes no keyword arguments");
        return -1;
    }
    if (!PyArg_ParseTuple(given, "|O:Table", &all)) return -1;
    return all != NULL ? take_all(table, all) : 0;
}

static void table_dealloc(Table *table) {
    clear_table(table);
    Py_TYPE(table)->tp_free(table);
}

static PyMethodDef table_methods[] = {
    {"get", (PyCFunction)(void (*)(void))table_get, METH_FASTCALL, "Return the state of a key, or a default."},
    {"pop", (PyCFunction)(void (*)(void))table_pop, METH_FASTCALL, "Remove a key and return its state."},
    {"setdefault", (PyCFunction)(void (*)(void))table_setdefault, METH_FASTCALL,
     "Insert the default if the key is absent, and return the key's state."},
    {"update", (PyCFunction)table_update, METH_O,
     "Add the items of a mapping or of an iterable of (key, state) pairs."},
    {"clear", (PyCFunction)table_clear, METH_NOARGS, "Remove all keys."},
    {"copy", (PyCFunction)table_copy, METH_NOARGS, "Return a copy."},
    {"keys", (PyCFunction)table_keys, METH_NOARGS, "Return a view of the keys."},
    {"values", (PyCFunction)table_values, METH_NOARGS, "Return a view of the states."},
    {"items", (PyCFunction)table_items, METH_NOARGS, "Return a view of the (key, state) pairs."},
    {"listed", (PyCFunction)table_listed, METH_NOARGS, "Return an immutable snapshot of the keys."},
    {"arrange", (PyCFunction)table_arrange, METH_O,
     "Extend the sorted index by roughly the given number of keys. Return how many remain."},
    {"unarranged", (PyCFunction)table_unarranged, METH_NOARGS,
     "Free the sorted index. The next range query rebuilds it."},
    {"ranged", tables_ranged, METH_VARARGS | METH_STATIC,
     "ranged(tables, prefix, after, most, with_states): return (keys, states) for up to `most` "
     "keys that start with `prefix` and sort after `after`, in key order."},
    {"__sizeof__", (PyCFunction)table_sizeof, METH_NOARGS, "Return the memory used, in bytes."},
    {NULL, NULL, 0, NULL},
};

static PyGetSetDef table_attributes[] = {
    {"content", (getter)table_content, NULL, "The size of all keys and states in bytes.", NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PyMappingMethods table_mapping = {
    .mp_length = (lenfunc)table_length,
    .mp_subscript = (binaryfunc)table_item,
    .mp_ass_subscript = (objobjargproc)set_item,
};
static PySequenceMethods table_sequence = {.sq_contains = (objobjproc)table_contains};

PyTypeObject TableType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Table",
    .tp_doc = "A map from keys to states that needs a third of the memory of a dict.",
    .tp_basicsize = sizeof(Table),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)table_init,
    .tp_dealloc = (destructor)table_dealloc,
    .tp_repr = (reprfunc)table_repr,
    .tp_hash = PyObject_HashNotImplemented,
    .tp_richcompare = table_compare,
    .tp_iter = (getiterfunc)table_iterate,
    .tp_as_mapping = &table_mapping,
    .tp_as_sequence = &table_sequence,
    .tp_methods = table_methods,
    .tp_getset = table_attributes,
};

static PySequenceMethods view_sequence = {
    .sq_length = (lenfunc)view_length,
    .sq_contains = (objobjproc)view_contains,
};

static PyTypeObject ViewType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.View",
    .tp_basicsize = sizeof(View),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_dealloc = (destructor)view_dealloc,
    .tp_hash = PyObject_HashNotImplemented,
    .tp_richcompare = view_compare,
    .tp_iter = (getiterfunc)view_iterate,
    .tp_as_sequence = &view_sequence,
};

static PyMethodDef iterator_methods[] = {
    {"__length_hint__", (PyCFunction)iterator_hint, METH_NOARGS, "Estimate the remaining items."},
    {NULL, NULL, 0, NULL},
};

static PyTypeObject IteratorType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Iterator",
    .tp_basicsize = sizeof(Iterator),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_dealloc = (destructor)iterator_dealloc,
    .tp_iter = PyObject_SelfIter,
    .tp_iternext = (iternextfunc)iterator_next,
    .tp_methods = iterator_methods,
};

int add_table(PyObject *module) {
    PyTypeObject *types[] = {&TableType, &ViewType, &IteratorType, &ListingType};
    for (size_t i = 0; i < sizeof types / sizeof *types; i++)
        if (PyType_Ready(types[i])) return -1;
    return PyModule_AddObjectRef(module, "Table", (PyObject *)&TableType);
}
