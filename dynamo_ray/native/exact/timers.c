#include "exact/timers.h"

#include "functions.h"
#include "table/slabs.h"

typedef struct {
    size_t hash;
    Timer *timer; /* NULL if the cell is free */
} Cell;

/* A hash table with linear probing. Each partition has its own, so that no resize takes long. */
typedef struct {
    Cell *cells;
    size_t count, cap; /* `cap` is 0 or a power of two */
} Index;

/* The keys that are due at the time `number` * BUCKET_MS. A bucket is never empty. */
typedef struct {
    Link head;
    long long number;
} Bucket;

struct Timers {
    PyObject_HEAD
    Index *indexes;   /* by partition */
    Bucket **buckets; /* the earliest last */
    size_t index_count, bucket_count;
    size_t scheduled, memory;
};

enum { MIN_CELLS = 4 };

/* ---- timers by key */

static Slice key_of(const Timer *timer) { return (Slice){timer->key, timer->key_size}; }

static size_t timer_size(Slice key) { return slab_item_size(sizeof(Timer) + key.size); }

/* Return the key's cell, or the free cell where it belongs. */
static Cell *probe(const Index *index, Key key) {
    for (size_t at = key.hash;; at++) {
        Cell *one = &index->cells[at & (index->cap - 1)];
        if (one->timer == NULL ||
            (one->hash == key.hash && are_equal(key_of(one->timer), key.bytes)))
            return one;
    }
}

static const Index *index_of(const Timers *self, Place place) {
    bool is_used = place.partition < self->index_count && self->indexes[place.partition].count;
    return is_used ? &self->indexes[place.partition] : NULL;
}

static Cell *find(const Timers *self, Place place) {
    const Index *index = index_of(self, place);
    Cell *found = index == NULL ? NULL : probe(index, place.key);
    return found != NULL && found->timer != NULL ? found : NULL;
}

void prefetch_timer_cell(const Timers *self, Place place) {
    const Index *index = index_of(self, place);
    if (index != NULL) __builtin_prefetch(&index->cells[place.key.hash & (index->cap - 1)]);
}

void prefetch_timer(const Timers *self, Place place) {
    const Index *index = index_of(self, place);
    for (size_t at = place.key.hash; index != NULL; at++) {
        const Cell *one = &index->cells[at & (index->cap - 1)];
        if (one->timer == NULL) return;
        if (one->hash != place.key.hash) continue;
        __builtin_prefetch(one->timer);
        __builtin_prefetch(one->timer->key);
    }
}

static bool resize_index(Timers *self, Index *index, size_t cap) {
    Cell *cells = cap ? PyMem_Calloc(cap, sizeof(Cell)) : NULL;
    if (cap && cells == NULL) return false;
    for (size_t from = 0; from < index->cap; from++) {
        if (index->cells[from].timer == NULL) continue;
        size_t at = index->cells[from].hash;
        while (cells[at & (cap - 1)].timer != NULL) at++;
        cells[at & (cap - 1)] = index->cells[from];
    }
    PyMem_Free(index->cells);
    self->memory += (cap - index->cap) * sizeof(Cell);
    *index = (Index){cells, index->count, cap};
    return true;
}

/* Return the partition's index with room for one more key, or NULL if out of memory. */
static Index *index_with_room(Timers *self, size_t partition) {
    if (partition >= self->index_count) {
        Index *indexes = PyMem_Realloc(self->indexes, (partition + 1) * sizeof(Index));
        if (indexes == NULL) return NULL;
        self->indexes = indexes;
        while (self->index_count <= partition) indexes[self->index_count++] = (Index){0};
    }
    Index *index = &self->indexes[partition];
    bool has_room = index->count < index->cap / 4 * 3;
    return has_room || resize_index(self, index, Py_MAX(2 * index->cap, MIN_CELLS)) ? index : NULL;
}

static Timer *find_or_add(Timers *self, Place place) {
    Index *index = index_with_room(self, place.partition);
    if (index == NULL) return (Timer *)PyErr_NoMemory();
    Slice key = place.key.bytes;
    Cell *found = probe(index, place.key);
    if (found->timer != NULL) return found->timer;
    Timer *timer = slab_alloc(timer_size(key));
    if (timer == NULL) return (Timer *)PyErr_NoMemory();
    *timer = (Timer){.key_size = (uint32_t)key.size, .partition = place.partition};
    memcpy(timer->key, key.ptr, key.size);
    *found = (Cell){place.key.hash, timer};
    index->count++;
    self->memory += timer_size(key);
    return timer;
}

static void free_if_unused(Timers *self, Cell *found) {
    Timer *timer = found->timer;
    if (timer->has_ttl || timer->link.next != NULL) return;
    Index *index = &self->indexes[timer->partition];
    Cell *cells = index->cells;
    self->memory -= timer_size(key_of(timer));
    slab_free(timer);
    /* Shift later cells back, so that linear probing still finds them. */
    size_t mask = index->cap - 1, gap = (size_t)(found - cells);
    for (size_t at = (gap + 1) & mask; cells[at].timer != NULL; at = (at + 1) & mask)
        if (((at - cells[at].hash) & mask) >= ((at - gap) & mask)) {
            cells[gap] = cells[at];
            gap = at;
        }
    cells[gap].timer = NULL;
    if (--index->count <= index->cap / 8) /* a failure to shrink is harmless */
        resize_index(self, index, index->count ? index->cap / 2 : 0);
}

const Timer *ttl_timer(const Timers *self, Place place, const uint8_t *since) {
    const Cell *found = find(self, place);
    if (found == NULL || !found->timer->has_ttl) return NULL;
    return memcmp(found->timer->since, since, SINCE_SIZE) == 0 ? found->timer : NULL;
}

bool start_ttl(Timers *self, Place place, const uint8_t *since, long long seen_ms,
               bool is_estimate) {
    Timer *timer = find_or_add(self, place);
    if (timer == NULL) return false;
    memcpy(timer->since, since, SINCE_SIZE);
    timer->seen_ms = seen_ms;
    timer->is_estimate = is_estimate;
    timer->has_ttl = true;
    return true;
}

void stop_ttl(Timers *self, Place place) {
    Cell *found = find(self, place);
    if (found == NULL) return;
    found->timer->has_ttl = false;
    free_if_unused(self, found);
}

/* ---- the timer wheel (core/exact/due_index.py) */

/* Return the index in `buckets` of the bucket with this number, or where it belongs. */
static size_t bucket_at(const Timers *self, long long number) {
    size_t low = 0, high = self->bucket_count;
    while (low < high) {
        size_t middle = (low + high) / 2;
        if (self->buckets[middle]->number > number) low = middle + 1;
        else high = middle;
    }
    return low;
}

static Bucket *find_or_add_bucket(Timers *self, long long number) {
    size_t at = bucket_at(self, number), count = self->bucket_count;
    if (at < count && self->buckets[at]->number == number) return self->buckets[at];
    Bucket **buckets = PyMem_Realloc(self->buckets, (count + 1) * sizeof *buckets);
    if (buckets != NULL) self->buckets = buckets;
    Bucket *bucket = buckets == NULL ? NULL : PyMem_Malloc(sizeof(Bucket));
    if (bucket == NULL) return (Bucket *)PyErr_NoMemory();
    *bucket = (Bucket){{&bucket->head, &bucket->head}, number};
    memmove(buckets + at + 1, buckets + at, (count - at) * sizeof *buckets);
    self->bucket_count++;
    return buckets[at] = bucket;
}

static void leave_bucket(Timers *self, Timer *timer) {
    Link link = timer->link;
    if (link.next == NULL) return;
    link.previous->next = link.next;
    link.next->previous = link.previous;
    timer->link = (Link){NULL, NULL};
    self->scheduled--;
    if (link.next != link.previous) return;
    Bucket *emptied = (Bucket *)link.next, **buckets = self->buckets; /* only its head is left */
    size_t at = bucket_at(self, emptied->number);
    memmove(buckets + at, buckets + at + 1, (--self->bucket_count - at) * sizeof *buckets);
    PyMem_Free(emptied);
}

bool schedule_key(Timers *self, Place place, long long due_ms, long long now_ms) {
    long long number = due_ms / BUCKET_MS + (due_ms % BUCKET_MS > 0), width = 1;
    uint64_t wait_ms = due_ms > now_ms ? (uint64_t)due_ms - (uint64_t)now_ms : 0;
    for (uint64_t far = wait_ms / NEAR_MS; far > 0; far /= 2) width *= 2;
    Timer *timer = find_or_add(self, place);
    if (timer == NULL) return false;
    leave_bucket(self, timer);
    Bucket *bucket = find_or_add_bucket(self, number & -width);
    if (bucket == NULL) return false;
    timer->link = (Link){bucket->head.previous, &bucket->head};
    timer->link.previous->next = bucket->head.previous = &timer->link;
    self->scheduled++;
    return true;
}

void unschedule_key(Timers *self, Place place) {
    Cell *found = find(self, place);
    if (found == NULL) return;
    leave_bucket(self, found->timer);
    free_if_unused(self, found);
}

/* ---- the Python type */

/* A converter for "O&" that fills a Place from a (partition, key) pair. */
static int as_place(PyObject *pair, void *place) {
    bool ok = PyTuple_Check(pair) && PyTuple_GET_SIZE(pair) == 2 &&
              read_place(PyTuple_GET_ITEM(pair, 0), PyTuple_GET_ITEM(pair, 1), place);
    if (!ok) PyErr_SetString(PyExc_TypeError, "expected a (partition, key) pair");
    return ok;
}

static PyObject *timers_ttl_start(Timers *self, PyObject *pair) {
    Place place;
    if (!as_place(pair, &place)) return NULL;
    const Cell *found = find(self, place);
    if (found == NULL || !found->timer->has_ttl) Py_RETURN_NONE;
    return Py_BuildValue("NLN", to_bytes((Slice){found->timer->since, SINCE_SIZE}),
                         found->timer->seen_ms, PyBool_FromLong(found->timer->is_estimate));
}

static PyObject *timers_start_ttl(Timers *self, PyObject *args) {
    Place place;
    const uint8_t *since;
    Py_ssize_t size;
    long long seen_ms;
    int is_estimate;
    if (!PyArg_ParseTuple(args, "O&(y#Lp)", as_place, &place, &since, &size, &seen_ms,
                          &is_estimate))
        return NULL;
    if (size != SINCE_SIZE) return PyErr_Format(PyExc_ValueError, "expected an operation id");
    return start_ttl(self, place, since, seen_ms, is_estimate) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *timers_stop_ttl(Timers *self, PyObject *pair) {
    Place place;
    if (!as_place(pair, &place)) return NULL;
    stop_ttl(self, place);
    Py_RETURN_NONE;
}

static PyObject *timers_schedule(Timers *self, PyObject *args) {
    Place place;
    long long due_ms, now_ms;
    if (!PyArg_ParseTuple(args, "O&LL", as_place, &place, &due_ms, &now_ms)) return NULL;
    return schedule_key(self, place, due_ms, now_ms) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *timers_unschedule(Timers *self, PyObject *pair) {
    Place place;
    if (!as_place(pair, &place)) return NULL;
    unschedule_key(self, place);
    Py_RETURN_NONE;
}

static PyObject *timers_pop_due(Timers *self, PyObject *args) {
    long long now_ms, most;
    if (!PyArg_ParseTuple(args, "LL", &now_ms, &most)) return NULL;
    PyObject *due = PyDict_New();
    while (due != NULL && PyDict_GET_SIZE(due) < most && self->bucket_count > 0) {
        Bucket *first = self->buckets[self->bucket_count - 1];
        if (first->number > now_ms / BUCKET_MS - (now_ms % BUCKET_MS < 0)) break;
        Timer *timer = (Timer *)first->head.previous;
        __builtin_prefetch(timer->link.previous);
        PyObject *key = to_bytes(key_of(timer)), *partition = PyLong_FromLong(timer->partition);
        if (key == NULL || partition == NULL || PyDict_SetItem(due, key, partition)) Py_CLEAR(due);
        else if (timer->has_ttl) leave_bucket(self, timer); /* saves a lookup */
        else unschedule_key(self, (Place){timer->partition, hash_key_object(key)});
        Py_XDECREF(key);
        Py_XDECREF(partition);
    }
    return due;
}

static PyObject *timers_first_due_ms(Timers *self, PyObject *Py_UNUSED(unused)) {
    if (self->bucket_count == 0) Py_RETURN_NONE;
    return PyLong_FromLongLong(self->buckets[self->bucket_count - 1]->number * BUCKET_MS);
}

static void move_timer(Cell *cell, long long *budget) {
    uintptr_t before = (uintptr_t)cell->timer;
    Timer *timer = cell->timer = slab_move(cell->timer, budget);
    if ((uintptr_t)timer != before && timer->link.next != NULL)
        timer->link.previous->next = timer->link.next->previous = &timer->link;
}

/* Like a table's `defragment`. The cursor's high half is a partition, and its low half a cell. */
static PyObject *timers_defragment(Timers *self, PyObject *args) {
    unsigned long long cursor;
    long long budget;
    if (!PyArg_ParseTuple(args, "KL", &cursor, &budget)) return NULL;
    for (; cursor >> 32 < self->index_count; cursor = (cursor | UINT32_MAX) + 1) {
        const Index *index = &self->indexes[cursor >> 32];
        for (; (uint32_t)cursor < index->cap; cursor++) {
            if (budget <= 0) return Py_BuildValue("KL", cursor, budget);
            move_timer(&index->cells[(uint32_t)cursor], &budget);
        }
    }
    return Py_BuildValue("OL", Py_None, budget);
}

static void timers_dealloc(Timers *self) {
    for (size_t partition = 0; partition < self->index_count; partition++) {
        const Index *index = &self->indexes[partition];
        for (size_t at = 0; at < index->cap; at++) slab_free(index->cells[at].timer);
        PyMem_Free(index->cells);
    }
    for (size_t at = 0; at < self->bucket_count; at++) PyMem_Free(self->buckets[at]);
    PyMem_Free(self->indexes);
    PyMem_Free(self->buckets);
    Py_TYPE(self)->tp_free(self);
}

static PyMethodDef timers_methods[] = {
    {"ttl_start", (PyCFunction)timers_ttl_start, METH_O, NULL},
    {"start_ttl", (PyCFunction)timers_start_ttl, METH_VARARGS, NULL},
    {"stop_ttl", (PyCFunction)timers_stop_ttl, METH_O, NULL},
    {"schedule", (PyCFunction)timers_schedule, METH_VARARGS, NULL},
    {"unschedule", (PyCFunction)timers_unschedule, METH_O, NULL},
    {"defragment", (PyCFunction)timers_defragment, METH_VARARGS, NULL},
    {"first_due_ms", (PyCFunction)timers_first_due_ms, METH_NOARGS, NULL},
    {"pop_due", (PyCFunction)timers_pop_due, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef timers_members[] = {
    {"scheduled", T_PYSSIZET, offsetof(Timers, scheduled), READONLY, NULL},
    {"memory", T_PYSSIZET, offsetof(Timers, memory), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject TimersType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Timers",
    .tp_doc = "The timers of a node's exact keys, with the methods of core/exact/timers.py.",
    .tp_basicsize = sizeof(Timers),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = PyType_GenericNew,
    .tp_dealloc = (destructor)timers_dealloc,
    .tp_methods = timers_methods,
    .tp_members = timers_members,
};

int add_timers(PyObject *module) { return PyModule_AddType(module, &TimersType); }
