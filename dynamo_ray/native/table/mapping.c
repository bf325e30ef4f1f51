/* The Python type Table, which implements the parts of dict[bytes, bytes] that core/ uses.
 *
 * Most reads create new bytes objects, so compare keys and states with ==, never with `is`. */
#include "functions.h"
#include "table/listing.h"
#include "table/order.h"
#include "table/slabs.h"

typedef enum { KEYS, VALUES, ITEMS } ViewKind;

/* The object that keys(), values() and items() return. */
typedef struct {
    PyObject_HEAD
    Table *table;
    ViewKind kind;
} View;

typedef struct {
    PyObject_HEAD
    Table *table; /* NULL once the iterator is exhausted */
    ViewKind kind;
    uint32_t idx, count, compactions;
} Iterator;

static PyTypeObject ViewType, IteratorType;

bool are_tables(PyObject *maps) {
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(maps); i++)
        if (!Py_IS_TYPE(PyList_GET_ITEM(maps, i), &TableType)) {
            PyErr_SetString(PyExc_TypeError, "all maps must be native tables");
            return false;
        }
    return true;
}

static bool are_bytes(PyObject *key, PyObject *state) {
    if (PyBytes_CheckExact(key) && (state == NULL || PyBytes_CheckExact(state))) return true;
    PyErr_SetString(PyExc_TypeError, "a Table's keys and states must be bytes");
    return false;
}

static PyObject *block_item(const Block *block, ViewKind kind) {
    PyObject *key = kind == VALUES ? NULL : key_object(block),
             *state = kind == KEYS ? NULL : state_object(block);
    if (kind == KEYS) return key;
    if (kind == VALUES) return state;
    PyObject *item = key != NULL && state != NULL ? PyTuple_Pack(2, key, state) : NULL;
    Py_XDECREF(key);
    Py_XDECREF(state);
    return item;
}

/* ---- one key */

static PyObject *table_item(Table *table, PyObject *key) {
    if (!are_bytes(key, NULL)) return NULL;
    Block *block = find_block(table, hash_key_object(key));
    if (block != NULL) return state_object(block);
    PyErr_SetObject(PyExc_KeyError, key);
    return NULL;
}

static int set_item(Table *table, PyObject *key, PyObject *state) {
    if (!are_bytes(key, state)) return -1;
    Key hashed = hash_key_object(key);
    if (state != NULL) {
        Block *block = new_block(hashed.bytes, slice_of(state), state);
        return put_block(table, hashed, block, NULL) ? 0 : -1;
    }
    Block *removed = remove_block(table, hashed);
    if (removed != NULL) free_block(removed);
    else PyErr_SetObject(PyExc_KeyError, key);
    return removed != NULL ? 0 : -1;
}

static int table_contains(Table *table, PyObject *key) {
    return are_bytes(key, NULL) ? find_block(table, hash_key_object(key)) != NULL : -1;
}

static Py_ssize_t table_length(Table *table) { return table->count; }

/* Read the arguments of `get`, `pop` and `setdefault`: a key and an optional default. */
static bool read_arguments(const char *name, PyObject *const *args, Py_ssize_t count,
                           PyObject **fallback) {
    if (count < 1 || count > 2) {
        PyErr_Format(PyExc_TypeError, "%s takes a key and an optional default", name);
        return false;
    }
    if (count == 2) *fallback = args[1];
    return are_bytes(args[0], NULL);
}

static PyObject *table_get(Table *table, PyObject *const *args, Py_ssize_t count) {
    PyObject *fallback = Py_None;
    if (!read_arguments("get", args, count, &fallback)) return NULL;
    Block *block = find_block(table, hash_key_object(args[0]));
    return block != NULL ? state_object(block) : Py_NewRef(fallback);
}

static PyObject *table_pop(Table *table, PyObject *const *args, Py_ssize_t count) {
    PyObject *fallback = NULL;
    if (!read_arguments("pop", args, count, &fallback)) return NULL;
    Key key = hash_key_object(args[0]);
    Block *block = find_block(table, key);
    if (block == NULL) {
        if (fallback == NULL) PyErr_SetObject(PyExc_KeyError, args[0]);
        return Py_XNewRef(fallback);
    }
    PyObject *state = state_object(block);
    if (state != NULL) free_block(remove_block(table, key));
    return state;
}

static PyObject *table_setdefault(Table *table, PyObject *const *args, Py_ssize_t count) {
    PyObject *fallback = Py_None;
    if (!read_arguments("setdefault", args, count, &fallback)) return NULL;
    Block *block = find_block(table, hash_key_object(args[0]));
    if (block != NULL) return state_object(block);
    return set_item(table, args[0], fallback) ? NULL : Py_NewRef(fallback);
}

/* ---- all keys */

/* Copy all entries of another table, without creating Python objects. */
static int copy_blocks(Table *table, const Table *from) {
    uint32_t idx = 0;
    for (Block *block; from != table && (block = next_block(from, &idx)) != NULL; idx++) {
        Key key = {block_key(block), from->hashes[idx]};
        if (!put_block(table, key, copy_block(block), NULL)) return -1;
    }
    return 0;
}

static int update_from(Table *table, PyObject *arg) {
    if (Py_IS_TYPE(arg, &TableType)) return copy_blocks(table, (const Table *)arg);
    PyObject *items =
        PyObject_HasAttrString(arg, "keys") ? PyMapping_Items(arg) : PySequence_List(arg);
    for (Py_ssize_t i = 0; items != NULL && i < PyList_GET_SIZE(items); i++) {
        PyObject *item =
            PySequence_Fast(PyList_GET_ITEM(items, i), "each item must be a (key, state) pair");
        bool is_pair = item != NULL && PySequence_Fast_GET_SIZE(item) == 2;
        if (item != NULL && !is_pair)
            PyErr_SetString(PyExc_ValueError, "each item must be a (key, state) pair");
        if (!is_pair ||
            set_item(table, PySequence_Fast_GET_ITEM(item, 0), PySequence_Fast_GET_ITEM(item, 1)))
            Py_CLEAR(items);
        Py_XDECREF(item);
    }
    Py_XDECREF(items);
    return items != NULL ? 0 : -1;
}

static PyObject *table_update(Table *table, PyObject *arg) {
    return update_from(table, arg) ? NULL : Py_NewRef(Py_None);
}

static PyObject *table_clear(Table *table, PyObject *Py_UNUSED(unused)) {
    clear_table(table);
    Py_RETURN_NONE;
}

static PyObject *table_drop_order(Table *table, PyObject *Py_UNUSED(unused)) {
    order_clear(table);
    Py_RETURN_NONE;
}

static PyObject *table_copy(Table *table, PyObject *Py_UNUSED(unused)) {
    return PyObject_CallOneArg((PyObject *)&TableType, (PyObject *)table);
}

/* Return 1 if `other` has the same keys and states as the table, 0 if not, and -1 on error. */
static int is_equal(Table *table, PyObject *other) {
    uint32_t idx = 0;
    int equal = PyObject_Size(other) == (Py_ssize_t)table->count;
    for (Block *block; equal == 1 && (block = next_block(table, &idx)) != NULL; idx++) {
        PyObject *key = key_object(block), *state = key != NULL ? state_object(block) : NULL;
        PyObject *theirs = state != NULL ? PyObject_GetItem(other, key) : NULL;
        equal = theirs != NULL ? PyObject_RichCompareBool(state, theirs, Py_EQ) : -1;
        if (theirs == NULL && PyErr_ExceptionMatches(PyExc_KeyError)) {
            PyErr_Clear();
            equal = 0;
        }
        Py_XDECREF(key);
        Py_XDECREF(state);
        Py_XDECREF(theirs);
    }
    return equal;
}

static PyObject *table_compare(PyObject *table, PyObject *other, int op) {
    bool comparable = PyDict_Check(other) || Py_IS_TYPE(other, &TableType);
    if (!comparable || (op != Py_EQ && op != Py_NE)) Py_RETURN_NOTIMPLEMENTED;
    int equal = is_equal((Table *)table, other);
    return equal < 0 ? NULL : PyBool_FromLong(equal == (op == Py_EQ));
}

static PyObject *table_repr(Table *table) {
    PyObject *dict = PyDict_New(), *text = NULL;
    if (dict != NULL && PyDict_Update(dict, (PyObject *)table) == 0)
        text = PyUnicode_FromFormat("Table(%R)", dict);
    Py_XDECREF(dict);
    return text;
}

/* ---- views and iterators */

static PyObject *new_view(Table *table, ViewKind kind) {
    View *view = PyObject_New(View, &ViewType);
    if (view == NULL) return NULL;
    view->table = (Table *)Py_NewRef((PyObject *)table);
    view->kind = kind;
    return (PyObject *)view;
}

static PyObject *new_iterator(Table *table, ViewKind kind) {
    Iterator *iterator = PyObject_New(Iterator, &IteratorType);
    if (iterator == NULL) return NULL;
    iterator->table = (Table *)Py_NewRef((PyObject *)table);
    iterator->kind = kind;
    iterator->idx = 0;
    iterator->count = table->count;
    iterator->compactions = table->compactions;
    return (PyObject *)iterator;
}

static PyObject *table_keys(Table *table, PyObject *Py_UNUSED(unused)) {
    return new_view(table, KEYS);
}
static PyObject *table_values(Table *table, PyObject *Py_UNUSED(unused)) {
    return new_view(table, VALUES);
}
static PyObject *table_items(Table *table, PyObject *Py_UNUSED(unused)) {
    return new_view(table, ITEMS);
}
static PyObject *table_snapshot(Table *table, PyObject *Py_UNUSED(unused)) {
    return new_listing(table);
}
static PyObject *table_iterate(Table *table) { return new_iterator(table, KEYS); }

static PyObject *view_iterate(View *view) { return new_iterator(view->table, view->kind); }
static Py_ssize_t view_length(View *view) { return view->table->count; }

static int view_contains(View *view, PyObject *item) {
    if (view->kind == KEYS) return table_contains(view->table, item);
    PyObject *iterator = view_iterate(view);
    int found = iterator != NULL ? PySequence_Contains(iterator, item) : -1;
    Py_XDECREF(iterator);
    return found;
}

/* Views of keys and items are compared like sets. */
static PyObject *view_compare(PyObject *view, PyObject *other, int op) {
    if (((View *)view)->kind == VALUES) Py_RETURN_NOTIMPLEMENTED;
    PyObject *ours = PySet_New(view), *theirs = NULL, *result = NULL;
    if (ours != NULL) theirs = Py_IS_TYPE(other, &ViewType) ? PySet_New(other) : Py_NewRef(other);
    if (theirs != NULL) result = PyObject_RichCompare(ours, theirs, op);
    Py_XDECREF(ours);
    Py_XDECREF(theirs);
    return result;
}

static PyObject *iterator_next(Iterator *iterator) {
    Table *table = iterator->table;
    if (table == NULL) return NULL;
    if (table->count != iterator->count || table->compactions != iterator->compactions) {
        PyErr_SetString(PyExc_RuntimeError, "dictionary changed size during iteration");
        iterator->count = UINT32_MAX; /* all further calls fail, too */
        return NULL;
    }
    Block *block = next_block(table, &iterator->idx);
    if (block == NULL) {
        Py_CLEAR(iterator->table);
        return NULL;
    }
    iterator->idx++;
    return block_item(block, iterator->kind);
}

static PyObject *iterator_hint(Iterator *iterator, PyObject *Py_UNUSED(unused)) {
    bool is_new = iterator->table != NULL && iterator->idx == 0;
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

static PyObject *table_sizeof(Table *table, PyObject *Py_UNUSED(unused)) {
    return PyLong_FromSize_t(table_memory(table));
}

static PyObject *table_count_dead(Table *table, PyObject *args) {
    enum { PREFETCH = 16 };
    long long wall_ms;
    int step;
    size_t seen = 0, dead = 0, memory = 0;
    if (!PyArg_ParseTuple(args, "Li", &wall_ms, &step)) return NULL;
    if (step < 1) return PyErr_Format(PyExc_ValueError, "the step must be positive, not %d", step);
    uint64_t now = wall_ms > 0 ? (uint64_t)wall_ms : 0, ahead = (uint64_t)step * PREFETCH;
    for (uint64_t idx = 0; idx < table->used; idx += (uint64_t)step) {
        if (idx + ahead < table->used) __builtin_prefetch(table->blocks[idx + ahead]);
        if (table->blocks[idx] == NULL) continue;
        seen++;
        if (block_end_ms(table->blocks[idx]) > now) continue;
        dead++;
        memory += block_memory(table->blocks[idx]);
    }
    return Py_BuildValue("nnn", (Py_ssize_t)seen, (Py_ssize_t)dead, (Py_ssize_t)memory);
}

static PyObject *table_defragment(Table *table, PyObject *args) {
    unsigned long long idx;
    long long budget;
    if (!PyArg_ParseTuple(args, "KL", &idx, &budget)) return NULL;
    for (; idx < table->used; idx++) {
        if (budget <= 0) return Py_BuildValue("KL", idx, budget);
        table->blocks[idx] = slab_move(table->blocks[idx], &budget);
    }
    return Py_BuildValue("OL", Py_None, budget);
}

static int table_init(Table *table, PyObject *args, PyObject *kwargs) {
    PyObject *source = NULL;
    if (kwargs != NULL && PyDict_GET_SIZE(kwargs)) {
        PyErr_SetString(PyExc_TypeError, "Table() takes no keyword arguments");
        return -1;
    }
    if (!PyArg_ParseTuple(args, "|O:Table", &source)) return -1;
    return source != NULL ? update_from(table, source) : 0;
}

static void table_dealloc(Table *table) {
    clear_table(table);
    Py_TYPE(table)->tp_free(table);
}

static PyMethodDef table_methods[] = {
    {"get", (PyCFunction)(void (*)(void))table_get, METH_FASTCALL,
     "Return the state of a key, or a default."},
    {"pop", (PyCFunction)(void (*)(void))table_pop, METH_FASTCALL,
     "Remove a key and return its state."},
    {"setdefault", (PyCFunction)(void (*)(void))table_setdefault, METH_FASTCALL,
     "Insert the default if the key is absent, and return the key's state."},
    {"update", (PyCFunction)table_update, METH_O,
     "Add the items of a mapping or of an iterable of (key, state) pairs."},
    {"clear", (PyCFunction)table_clear, METH_NOARGS, "Remove all keys."},
    {"copy", (PyCFunction)table_copy, METH_NOARGS, "Return a copy."},
    {"keys", (PyCFunction)table_keys, METH_NOARGS, "Return a view of the keys."},
    {"values", (PyCFunction)table_values, METH_NOARGS, "Return a view of the states."},
    {"items", (PyCFunction)table_items, METH_NOARGS, "Return a view of the (key, state) pairs."},
    {"listed", (PyCFunction)table_snapshot, METH_NOARGS,
     "Return an immutable snapshot of the keys."},
    {"arrange", (PyCFunction)table_sort, METH_O,
     "Extend the sorted index by roughly the given number of keys. Return how many remain."},
    {"unarranged", (PyCFunction)table_drop_order, METH_NOARGS,
     "Free the sorted index. The next range query rebuilds it."},
    {"garbage", table_garbage, METH_VARARGS,
     "garbage(end, count, *due): look at `count` keys below the position `end`, which is -1 at "
     "first. Return the next `end`, 0 after the last key, and the fields of a Garbage."},
    {"hold_registers", table_hold_registers, METH_NOARGS,
     "Hash the states as Paxos registers. Call this before any fingerprint is computed."},
    {"refresh", table_refresh, METH_VARARGS,
     "refresh(keys, bytes): hash about so many changed keys. Return whether none is left."},
    {"digests", table_digests, METH_O, "Return the leaves of the hash tree of the given width."},
    {"fingerprints", table_fingerprints, METH_O, "Return the fingerprints in the flagged leaves."},
    {"select", table_select, METH_VARARGS,
     "select(*selection, most, expired_ms): return the first keys that another node needs."},
    {"read_block", table_read_block, METH_VARARGS | METH_STATIC,
     "read_block(tables, partitions, keys, max_bytes, logged): return the fields of a Block."},
    {"ranged", table_range, METH_VARARGS | METH_STATIC,
     "ranged(tables, prefix, after, most, with_states, strips_simple=False): return (keys, states) "
     "for up to `most` keys that start with `prefix` and sort after `after`, in key order."},
    {"first_not_dead", table_first_not_dead, METH_VARARGS | METH_STATIC,
     "first_not_dead(tables, prefix, after, most, wall_ms): see KeyIndex.first_not_dead."},
    {"count_dead", (PyCFunction)table_count_dead, METH_VARARGS,
     "count_dead(wall_ms, step): look at every step-th key. Return (keys seen, those without a "
     "value at that time, the memory of their blocks)."},
    {"defragment", (PyCFunction)table_defragment, METH_VARARGS,
     "defragment(cursor, budget): move blocks out of the slabs that are being drained. Return (the "
     "next cursor or None at the end, the rest of the budget)."},
    {"__sizeof__", (PyCFunction)table_sizeof, METH_NOARGS, "Return the memory used, in bytes."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef table_members[] = {
    {"content", T_PYSSIZET, offsetof(Table, content), READONLY,
     "The bytes of all keys and states."},
    {"memory", T_PYSSIZET, offsetof(Table, memory), READONLY, "The memory of all blocks."},
    {"tombstone_memory", T_PYSSIZET, offsetof(Table, tombstone_memory), READONLY,
     "The memory of the blocks of keys without a value."},
    {"tombstones", T_UINT, offsetof(Table, tombstones), READONLY,
     "The number of keys without a value."},
    {"unpacked", T_UINT, offsetof(Table, unpacked), READONLY,
     "The number of keys that may have several writers or versions."},
    {"hashed", T_UINT, offsetof(Table, hashed), READONLY, "The number of keys with a fingerprint."},
    {"expiring", T_UINT, offsetof(Table, expiring), READONLY,
     "The number of keys whose values all expire."},
    {NULL, 0, 0, 0, NULL},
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
    .tp_members = table_members,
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
    if (PyType_Ready(&ViewType) || PyType_Ready(&IteratorType) || PyType_Ready(&ListingType))
        return -1;
    return PyModule_AddType(module, &TableType);
}
