#include "order.h"

/* Keys are sorted eight bytes at a time, compared as integers, so each pass reads a key once. */
enum { HEAD_SIZE = 8, LONGER = HEAD_SIZE + 1, AHEAD = 12 };

/* Radix sort is used for MANY items or more. A run at the end of the index is filled only up to
 * FILLED, to leave space for later inserts. Merging a key into the index costs about MERGED times
 * as much as sorting it in a full rebuild. */
enum { MANY = 500, FILLED = RUN_PLACES / 8 * 7, MERGED = 4 };

typedef struct {
    uint64_t head;        /* the next bytes of the key, padded with zeros */
    uint32_t rest, place; /* remaining key length, capped at LONGER; index of the block */
} Item;

static Piece key_of_place(const Table *table, uint32_t place) { return key_in(table->blocks[place]); }

static int compare_keys(Piece a, Piece b) {
    int told = memcmp(a.at, b.at, a.size < b.size ? a.size : b.size);
    return told ? told : (a.size > b.size) - (a.size < b.size);
}

static int compare_items(const void *left, const void *right) {
    const Item *a = left, *b = right;
    if (a->head != b->head) return a->head < b->head ? -1 : 1;
    return (a->rest > b->rest) - (a->rest < b->rest);
}

static uint64_t head_of(const uint8_t *at, size_t size) {
    if (size >= HEAD_SIZE) return read_u64(at);
    uint64_t head = 0;
    for (size_t i = 0; i < size; i++) head |= (uint64_t)at[i] << (8 * (HEAD_SIZE - 1 - i));
    return head;
}

/* Return the length of the items' common key prefix, ignoring the first `depth` bytes. */
static size_t common_of(const Table *table, const Item *items, size_t count, size_t depth) {
    Piece first = key_of_place(table, items[0].place);
    size_t common = first.size - depth;
    for (size_t i = 1; i < count && common; i++) {
        if (i + AHEAD < count) __builtin_prefetch(table->blocks[items[i + AHEAD].place]);
        Piece key = key_of_place(table, items[i].place);
        if (key.size - depth < common) common = key.size - depth;
        if (memcmp(key.at + depth, first.at + depth, common) == 0) continue;
        for (common = 0; key.at[depth + common] == first.at[depth + common];) common++;
    }
    return common;
}

/* Return an item's digit for radix pass `column`: pass 0 uses `rest`, and the later passes use the
 * bytes of `head`, least significant first. */
static uint8_t column_of(const Item *item, int column) {
    return column == 0 ? (uint8_t)item->rest : (uint8_t)(item->head >> (8 * (column - 1)));
}

/* Radix-sort items in the order of compare_items. `spare` is scratch space for `count` items. */
static void sort_by_columns(Item *items, Item *spare, size_t count) {
    uint32_t starts[HEAD_SIZE + 1][256] = {{0}};
    for (size_t i = 0; i < count; i++)
        for (int column = 0; column <= HEAD_SIZE; column++) starts[column][column_of(&items[i], column)]++;
    Item *from = items, *to = spare;
    for (int column = 0; column <= HEAD_SIZE; column++) {
        uint32_t *start = starts[column], before = 0;
        if (start[column_of(items, column)] == count) continue; /* all digits are equal */
        for (int byte = 0; byte < 256; byte++) {
            uint32_t with_it = start[byte];
            start[byte] = before;
            before += with_it;
        }
        for (size_t i = 0; i < count; i++) to[start[column_of(&from[i], column)]++] = from[i];
        Item *sorted = to;
        to = from;
        from = sorted;
    }
    if (from != items) memcpy(items, from, count * sizeof *items);
}

/* Sort items whose keys share the first `depth` bytes. `spare` is scratch space of equal size. */
static void sort_items(const Table *table, Item *items, Item *spare, size_t count, size_t depth) {
    depth += common_of(table, items, count, depth);
    for (size_t i = 0; i < count; i++) {
        if (i + AHEAD < count) __builtin_prefetch(table->blocks[items[i + AHEAD].place]);
        Piece key = key_of_place(table, items[i].place);
        size_t left = key.size - depth;
        items[i].head = head_of(key.at + depth, left);
        items[i].rest = left < LONGER ? (uint32_t)left : LONGER;
    }
    if (count >= MANY) sort_by_columns(items, spare, count);
    else qsort(items, count, sizeof *items, compare_items);
    for (size_t start = 0, end; start < count; start = end) {
        for (end = start + 1; end < count && compare_items(&items[start], &items[end]) == 0;) end++;
        if (end - start > 1) sort_items(table, items + start, spare, end - start, depth + HEAD_SIZE);
    }
}

/* A position in the sorted index: a run and an offset in it. At the end, `run` is `run_count`. */
typedef struct {
    uint32_t run, at;
} Spot;

/* Return whether the key at `place` is < `key`, or <= `key` if `after` is set. */
static bool is_before(const Table *table, uint32_t place, Piece key, bool after) {
    int told = compare_keys(key_of_place(table, place), key);
    return told < 0 || (after && told == 0);
}

static bool ends_before(const Table *table, uint32_t run, Piece key, bool after) {
    return is_before(table, table->runs[run]->places[table->runs[run]->count - 1], key, after);
}

/* Find the first key that is >= `key`, or > `key` if `after` is set, starting at run `low`. */
static Spot find_spot(const Table *table, uint32_t low, Piece key, bool after) {
    uint32_t high = table->run_count;
    if (low < high && !ends_before(table, low, key, after)) high = low; /* shortcut: in run `low` */
    while (low < high) {
        uint32_t middle = low + (high - low) / 2;
        if (ends_before(table, middle, key, after)) low = middle + 1;
        else high = middle;
    }
    Spot spot = {low, 0};
    if (low == table->run_count) return spot;
    for (high = table->runs[low]->count - 1; spot.at < high;) {
        uint32_t middle = spot.at + (high - spot.at) / 2;
        if (is_before(table, table->runs[low]->places[middle], key, after)) spot.at = middle + 1;
        else high = middle;
    }
    return spot;
}

/* Insert an empty run at index `at` and return it, or NULL if out of memory. */
static Run *add_run(Table *table, uint32_t at) {
    if (table->run_count == table->run_room) {
        uint32_t room = table->run_room + table->run_room / 4 + 1;
        Run **runs = PyMem_Realloc(table->runs, room * sizeof *runs);
        if (runs == NULL) return NULL;
        table->runs = runs;
        table->run_room = room;
    }
    Run *run = PyMem_Malloc(sizeof *run);
    if (run == NULL) return NULL;
    run->count = 0;
    memmove(table->runs + at + 1, table->runs + at, (table->run_count++ - at) * sizeof(Run *));
    return table->runs[at] = run;
}

static void drop_run(Table *table, uint32_t at) {
    PyMem_Free(table->runs[at]);
    memmove(table->runs + at, table->runs + at + 1, (--table->run_count - at) * sizeof(Run *));
}

/* Move the last `count` places of a run to the end of another. */
static void shift_places(Run *from, Run *to, uint32_t count) {
    from->count -= count;
    memcpy(to->places + to->count, from->places + from->count, count * sizeof *to->places);
    to->count += count;
}

/* Insert `place` into the index at `spot`, splitting a full run. False if out of memory. */
static bool insert_place(Table *table, Spot spot, uint32_t place) {
    if (spot.run == table->run_count) { /* append after the last key */
        if (spot.run == 0 || table->runs[spot.run - 1]->count >= FILLED) {
            if (add_run(table, spot.run) == NULL) return false;
        } else {
            spot.run--;
            spot.at = table->runs[spot.run]->count;
        }
    } else if (table->runs[spot.run]->count == RUN_PLACES) {
        Run *next = add_run(table, spot.run + 1), *full = table->runs[spot.run];
        if (next == NULL) return false;
        shift_places(full, next, RUN_PLACES / 2);
        if (spot.at > full->count) spot = (Spot){spot.run + 1, spot.at - full->count};
    }
    Run *run = table->runs[spot.run];
    memmove(run->places + spot.at + 1, run->places + spot.at, (run->count++ - spot.at) * sizeof *run->places);
    run->places[spot.at] = place;
    return true;
}

void leave_order(Table *table, uint32_t place) {
    Spot spot = find_spot(table, 0, key_of_place(table, place), false);
    Run *run = table->runs[spot.run], *next = spot.run + 1 < table->run_count ? table->runs[spot.run + 1] : NULL;
    memmove(run->places + spot.at, run->places + spot.at + 1, (--run->count - spot.at) * sizeof *run->places);
    if (next != NULL && run->count + next->count <= RUN_PLACES / 2) {
        shift_places(next, run, next->count);
        drop_run(table, spot.run + 1);
    } else if (run->count == 0) {
        drop_run(table, spot.run);
    }
}

void move_order(Table *table, const uint32_t *moved, uint32_t used) {
    for (uint32_t i = 0; i < table->run_count; i++)
        for (uint32_t at = 0; at < table->runs[i]->count; at++)
            table->runs[i]->places[at] = moved[table->runs[i]->places[at]];
    table->arranged = table->arranged < table->used ? moved[table->arranged] : used;
}

void forget_order(Table *table) {
    for (uint32_t i = 0; i < table->run_count; i++) PyMem_Free(table->runs[i]);
    PyMem_Free(table->runs);
    table->runs = NULL;
    table->run_count = table->run_room = table->arranged = 0;
}

size_t memory_of_order(const Table *table) {
    return table->run_count * sizeof(Run) + table->run_room * sizeof(Run *);
}

bool arrange(Table *table, uint32_t most) {
    uint32_t left = table->used - table->arranged, count = 0;
    if (left == 0 || most == 0) return true;
    if (left > table->count / MERGED) {
        forget_order(table);
        left = table->used;
    } else if (left > most / MERGED) {
        left = most / MERGED + 1;
    }
    uint32_t place = table->arranged;
    Item *items = PyMem_Malloc(2 * (size_t)left * sizeof *items);
    bool is_good = items != NULL;
    for (; is_good && place < table->used && count < left; place++)
        if (table->blocks[place] != NULL) items[count++].place = place;
    if (count > 1) sort_items(table, items, items + left, count, 0);
    Spot spot = {0, 0};
    for (uint32_t i = 0; is_good && i < count; i++) {
        if (spot.run < table->run_count) spot = find_spot(table, spot.run, key_of_place(table, items[i].place), false);
        bool is_behind = spot.run == table->run_count; /* if so, all later keys are appended too */
        is_good = insert_place(table, spot, items[i].place);
        if (is_behind) spot.run = table->run_count;
    }
    PyMem_Free(items);
    table->arranged = place;
    if (!is_good) {
        forget_order(table); /* the index would be incomplete */
        PyErr_NoMemory();
    }
    return is_good;
}

PyObject *table_arrange(Table *table, PyObject *given) {
    unsigned long most = PyLong_AsUnsignedLong(given);
    if (most == (unsigned long)-1 && PyErr_Occurred()) return NULL;
    if (!arrange(table, most < UINT32_MAX ? (uint32_t)most : UINT32_MAX)) return NULL;
    return PyLong_FromUnsignedLong(table->used - table->arranged);
}

/* ---- reading a range of several tables */

/* A range query: the keys with `prefix` that are >= `start`, or > `start` if `after` is set. */
typedef struct {
    Piece prefix, start;
    bool after;
} Wanted;

/* A cursor in a table's sorted index. `order` and `end` are the current run's places and count. */
typedef struct {
    const Table *table;
    const uint32_t *order;
    uint32_t at, end, run;
} Cursor;

static bool begins_with(Piece key, Piece prefix) {
    return key.size >= prefix.size && memcmp(key.at, prefix.at, prefix.size) == 0;
}

static Piece key_at_cursor(Cursor cursor) { return key_of_place(cursor.table, cursor.order[cursor.at]); }

static void go_on(Cursor *cursor) {
    const Table *table = cursor->table;
    if (++cursor->at < cursor->end || ++cursor->run >= table->run_count) return;
    cursor->order = table->runs[cursor->run]->places;
    cursor->at = 0;
    cursor->end = table->runs[cursor->run]->count;
}

/* Restore the min-heap property by sifting the item at index `at` down. */
static void sink(Cursor *heap, size_t count, size_t at) {
    Cursor sinking = heap[at];
    for (size_t next; (next = 2 * at + 1) < count; at = next) {
        if (next + 1 < count && compare_keys(key_at_cursor(heap[next + 1]), key_at_cursor(heap[next])) < 0) next++;
        if (compare_keys(key_at_cursor(sinking), key_at_cursor(heap[next])) <= 0) break;
        heap[at] = heap[next];
    }
    heap[at] = sinking;
}

/* Return whether the cursor points at a key that starts with `prefix`. */
static bool is_within(Cursor cursor, Piece prefix) {
    return cursor.at < cursor.end && begins_with(key_at_cursor(cursor), prefix);
}

/* Update a table's sorted index, and append a cursor if any key is in range. False on error. */
static bool add_cursor(Table *table, const Wanted *wanted, Cursor *cursors, size_t *count) {
    if (!arrange(table, UINT32_MAX)) return false;
    Spot start = find_spot(table, 0, wanted->start, wanted->after);
    if (start.run == table->run_count) return true;
    const Run *run = table->runs[start.run];
    cursors[*count] = (Cursor){table, run->places, start.at, run->count, start.run};
    if (is_within(cursors[*count], wanted->prefix)) ++*count;
    return true;
}

static bool add_object(PyObject *list, PyObject *object) {
    bool is_added = object != NULL && PyList_Append(list, object) == 0;
    Py_XDECREF(object);
    return is_added;
}

/* Merge the cursors, appending up to `most` keys to `keys`, and their states to `states` if set. */
static bool collect(Cursor *heap, size_t count, Piece prefix, Py_ssize_t most, PyObject *keys, PyObject *states) {
    for (size_t at = count / 2; at-- > 0;) sink(heap, count, at);
    while (count && PyList_GET_SIZE(keys) < most) {
        const Block *block = heap->table->blocks[heap->order[heap->at]];
        if (!add_object(keys, key_object(block)) || (states != NULL && !add_object(states, state_object(block))))
            return false;
        go_on(heap);
        if (!is_within(*heap, prefix)) *heap = heap[--count];
        if (count) sink(heap, count, 0);
    }
    return true;
}

PyObject *tables_ranged(PyObject *unused, PyObject *args) {
    PyObject *tables, *keys = NULL, *states = NULL;
    Py_buffer prefix, after;
    Py_ssize_t most;
    int with_states;
    (void)unused;
    if (!PyArg_ParseTuple(args, "O!y*y*np", &PyList_Type, &tables, &prefix, &after, &most, &with_states)) return NULL;
    Wanted wanted = {{prefix.buf, (size_t)prefix.len}, {after.buf, (size_t)after.len}, true};
    if (compare_keys(wanted.start, wanted.prefix) < 0) {
        wanted.start = wanted.prefix;
        wanted.after = false;
    }
    bool is_good = true;
    size_t count = 0;
    Py_ssize_t all = PyList_GET_SIZE(tables);
    Cursor *heap = PyMem_Calloc((size_t)all + 1, sizeof *heap);
    if (heap == NULL) PyErr_NoMemory();
    for (Py_ssize_t i = 0; is_good && heap != NULL && i < all; i++) {
        Table *table = (Table *)PyList_GET_ITEM(tables, i);
        is_good = Py_IS_TYPE(table, &TableType);
        if (is_good) is_good = add_cursor(table, &wanted, heap, &count);
        else PyErr_SetString(PyExc_TypeError, "ranged takes a list of tables");
    }
    if (is_good && heap != NULL) keys = PyList_New(0);
    if (keys != NULL) states = PyList_New(0);
    if (states == NULL || !collect(heap, count, wanted.prefix, most, keys, with_states ? states : NULL))
        Py_CLEAR(keys);
    PyMem_Free(heap);
    PyBuffer_Release(&prefix);
    PyBuffer_Release(&after);
    PyObject *told = keys != NULL ? PyTuple_Pack(2, keys, states) : NULL;
    Py_XDECREF(keys);
    Py_XDECREF(states);
    return told;
}
