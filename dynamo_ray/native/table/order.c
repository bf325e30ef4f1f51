#include "table/order.h"

/* Keys are sorted eight bytes at a time, compared as integers, so each pass reads a key once. */
enum { HEAD_SIZE = 8, REST_MAX = HEAD_SIZE + 1, PREFETCH = 12 };

/* Radix sort is used for RADIX_MIN items or more. A run at the end of the index is filled only up
 * to RUN_FILL, to leave space for later inserts. Merging a key into the index costs about
 * MERGE_COST times as much as sorting it in a full rebuild. */
enum { RADIX_MIN = 500, RUN_FILL = RUN_CAP / 8 * 7, MERGE_COST = 4 };

/* The most keys that one step sorts at once, which takes a few milliseconds. */
enum { SORT_MAX = 48 * 1024 };

typedef struct {
    uint64_t head;      /* the next bytes of the key, padded with zeros */
    uint32_t rest, idx; /* remaining key length, capped at REST_MAX; index of the block */
} Item;

static Slice block_key_at(const Table *table, uint32_t idx) {
    return block_key(table->blocks[idx]);
}

static int compare_keys(Slice a, Slice b) {
    int cmp = memcmp(a.ptr, b.ptr, a.size < b.size ? a.size : b.size);
    return cmp ? cmp : (a.size > b.size) - (a.size < b.size);
}

static int compare_items(const void *left, const void *right) {
    const Item *a = left, *b = right;
    if (a->head != b->head) return a->head < b->head ? -1 : 1;
    return (a->rest > b->rest) - (a->rest < b->rest);
}

static uint64_t head_of(const uint8_t *ptr, size_t size) {
    if (size >= HEAD_SIZE) return read_u64(ptr);
    uint64_t head = 0;
    for (size_t i = 0; i < size; i++) head |= (uint64_t)ptr[i] << (8 * (HEAD_SIZE - 1 - i));
    return head;
}

/* Return the length of the items' common key prefix, ignoring the first `depth` bytes. */
static size_t common_prefix(const Table *table, const Item *items, size_t count, size_t depth) {
    Slice first = block_key_at(table, items[0].idx);
    size_t common = first.size - depth;
    for (size_t i = 1; i < count && common; i++) {
        if (i + PREFETCH < count) __builtin_prefetch(table->blocks[items[i + PREFETCH].idx]);
        Slice key = block_key_at(table, items[i].idx);
        if (key.size - depth < common) common = key.size - depth;
        if (memcmp(key.ptr + depth, first.ptr + depth, common) == 0) continue;
        for (common = 0; key.ptr[depth + common] == first.ptr[depth + common];) common++;
    }
    return common;
}

/* Return an item's digit for radix pass `pass`: pass 0 uses `rest`, and the later passes use the
 * bytes of `head`, least significant first. */
static uint8_t radix_digit(const Item *item, int pass) {
    return pass == 0 ? (uint8_t)item->rest : (uint8_t)(item->head >> (8 * (pass - 1)));
}

/* Radix-sort items in the order of compare_items. `scratch` is scratch space for `count` items. */
static void radix_sort(Item *items, Item *scratch, size_t count) {
    uint32_t starts[HEAD_SIZE + 1][256] = {{0}};
    for (size_t i = 0; i < count; i++)
        for (int pass = 0; pass <= HEAD_SIZE; pass++) starts[pass][radix_digit(&items[i], pass)]++;
    Item *from = items, *to = scratch;
    for (int pass = 0; pass <= HEAD_SIZE; pass++) {
        uint32_t *start = starts[pass], before = 0;
        if (start[radix_digit(items, pass)] == count) continue; /* all digits are equal */
        for (int byte = 0; byte < 256; byte++) {
            uint32_t n = start[byte];
            start[byte] = before;
            before += n;
        }
        for (size_t i = 0; i < count; i++) to[start[radix_digit(&from[i], pass)]++] = from[i];
        Item *sorted = to;
        to = from;
        from = sorted;
    }
    if (from != items) memcpy(items, from, count * sizeof *items);
}

/* Sort items whose keys share the first `depth` bytes. `scratch` is scratch space of equal size. */
static void sort_items(const Table *table, Item *items, Item *scratch, size_t count, size_t depth) {
    depth += common_prefix(table, items, count, depth);
    for (size_t i = 0; i < count; i++) {
        if (i + PREFETCH < count) __builtin_prefetch(table->blocks[items[i + PREFETCH].idx]);
        Slice key = block_key_at(table, items[i].idx);
        size_t left = key.size - depth;
        items[i].head = head_of(key.ptr + depth, left);
        items[i].rest = left < REST_MAX ? (uint32_t)left : REST_MAX;
    }
    if (count >= RADIX_MIN) radix_sort(items, scratch, count);
    else qsort(items, count, sizeof *items, compare_items);
    for (size_t start = 0, end; start < count; start = end) {
        for (end = start + 1; end < count && compare_items(&items[start], &items[end]) == 0;) end++;
        if (end - start > 1)
            sort_items(table, items + start, scratch, end - start, depth + HEAD_SIZE);
    }
}

/* A position in the sorted index: a run and an offset in it. At the end, `run` is `run_count`. */
typedef struct {
    uint32_t run, off;
} Position;

/* Return whether the key at `idx` is < `key`, or <= `key` if `after` is set. */
static bool is_before(const Table *table, uint32_t idx, Slice key, bool after) {
    int cmp = compare_keys(block_key_at(table, idx), key);
    return cmp < 0 || (after && cmp == 0);
}

static bool ends_before(const Table *table, uint32_t run, Slice key, bool after) {
    return is_before(table, table->runs[run]->idxs[table->runs[run]->count - 1], key, after);
}

/* Find the first key that is >= `key`, or > `key` if `after` is set, starting at run `low`. */
static Position lower_bound(const Table *table, uint32_t low, Slice key, bool after) {
    uint32_t high = table->run_count;
    if (low < high && !ends_before(table, low, key, after)) high = low; /* shortcut: in run `low` */
    while (low < high) {
        uint32_t middle = low + (high - low) / 2;
        if (ends_before(table, middle, key, after)) low = middle + 1;
        else high = middle;
    }
    Position where = {low, 0};
    if (low == table->run_count) return where;
    for (high = table->runs[low]->count - 1; where.off < high;) {
        uint32_t middle = where.off + (high - where.off) / 2;
        if (is_before(table, table->runs[low]->idxs[middle], key, after)) where.off = middle + 1;
        else high = middle;
    }
    return where;
}

/* Insert an empty run at index `off` and return it, or NULL if out of memory. */
static Run *add_run(Table *table, uint32_t off) {
    if (table->run_count == table->run_cap) {
        uint32_t cap = table->run_cap + table->run_cap / 4 + 1;
        Run **runs = PyMem_Realloc(table->runs, cap * sizeof *runs);
        if (runs == NULL) return NULL;
        table->runs = runs;
        table->run_cap = cap;
    }
    Run *run = PyMem_Malloc(sizeof *run);
    if (run == NULL) return NULL;
    run->count = 0;
    memmove(table->runs + off + 1, table->runs + off, (table->run_count++ - off) * sizeof(Run *));
    return table->runs[off] = run;
}

static void drop_run(Table *table, uint32_t off) {
    PyMem_Free(table->runs[off]);
    memmove(table->runs + off, table->runs + off + 1, (--table->run_count - off) * sizeof(Run *));
}

/* Move the last `count` positions of a run to the end of another. */
static void move_tail(Run *from, Run *to, uint32_t count) {
    from->count -= count;
    memcpy(to->idxs + to->count, from->idxs + from->count, count * sizeof *to->idxs);
    to->count += count;
}

/* Insert `idx` into the index at `where`, splitting a full run. False if out of memory. */
static bool insert_at(Table *table, Position where, uint32_t idx) {
    if (where.run == table->run_count) { /* append after the last key */
        if (where.run == 0 || table->runs[where.run - 1]->count >= RUN_FILL) {
            if (add_run(table, where.run) == NULL) return false;
        } else {
            where.run--;
            where.off = table->runs[where.run]->count;
        }
    } else if (table->runs[where.run]->count == RUN_CAP) {
        Run *next = add_run(table, where.run + 1), *full = table->runs[where.run];
        if (next == NULL) return false;
        move_tail(full, next, RUN_CAP / 2);
        if (where.off > full->count) where = (Position){where.run + 1, where.off - full->count};
    }
    Run *run = table->runs[where.run];
    memmove(run->idxs + where.off + 1, run->idxs + where.off,
            (run->count++ - where.off) * sizeof *run->idxs);
    run->idxs[where.off] = idx;
    return true;
}

void order_remove(Table *table, uint32_t idx) {
    Position where = lower_bound(table, 0, block_key_at(table, idx), false);
    Run *run = table->runs[where.run],
        *next = where.run + 1 < table->run_count ? table->runs[where.run + 1] : NULL;
    memmove(run->idxs + where.off, run->idxs + where.off + 1,
            (--run->count - where.off) * sizeof *run->idxs);
    if (next != NULL && run->count + next->count <= RUN_CAP / 2) {
        move_tail(next, run, next->count);
        drop_run(table, where.run + 1);
    } else if (run->count == 0) {
        drop_run(table, where.run);
    }
}

void order_remap(Table *table, const uint32_t *moved, uint32_t used) {
    for (uint32_t i = 0; i < table->run_count; i++)
        for (uint32_t off = 0; off < table->runs[i]->count; off++)
            table->runs[i]->idxs[off] = moved[table->runs[i]->idxs[off]];
    table->sorted_end = table->sorted_end < table->used ? moved[table->sorted_end] : used;
}

void order_clear(Table *table) {
    for (uint32_t i = 0; i < table->run_count; i++) PyMem_Free(table->runs[i]);
    PyMem_Free(table->runs);
    table->runs = NULL;
    table->run_count = table->run_cap = table->sorted_end = 0;
}

size_t order_memory(const Table *table) {
    return table->run_count * sizeof(Run) + table->run_cap * sizeof(Run *);
}

/* Add new keys to the sorted index, spending about the time needed to sort `limit` keys (UINT32_MAX
 * for no limit). If the index is missing or many keys are new, rebuild it: from all keys if there
 * is no limit, and otherwise from up to SORT_MAX. Returns false with an exception set if out of
 * memory. */
static bool order_update(Table *table, uint32_t limit) {
    uint32_t left = table->used - table->sorted_end, count = 0;
    if (left == 0 || limit == 0) return true;
    uint32_t most = Py_MAX(limit, (uint32_t)SORT_MAX);
    if (left > table->count / MERGE_COST && table->sorted_end < most - most / MERGE_COST) {
        order_clear(table);
        left = Py_MIN(table->used, most);
    } else if (left > limit / MERGE_COST) {
        left = limit / MERGE_COST + 1;
    }
    uint32_t idx = table->sorted_end;
    Item *items = PyMem_Malloc(2 * (size_t)left * sizeof *items);
    bool ok = items != NULL;
    for (; ok && idx < table->used && count < left; idx++)
        if (table->blocks[idx] != NULL) items[count++].idx = idx;
    if (count > 1) sort_items(table, items, items + left, count, 0);
    Position where = {0, 0};
    for (uint32_t i = 0; ok && i < count; i++) {
        if (where.run < table->run_count)
            where = lower_bound(table, where.run, block_key_at(table, items[i].idx), false);
        bool at_end = where.run == table->run_count; /* if so, all later keys are appended too */
        ok = insert_at(table, where, items[i].idx);
        if (at_end) where.run = table->run_count;
    }
    PyMem_Free(items);
    table->sorted_end = idx;
    if (!ok) {
        order_clear(table); /* the index would be incomplete */
        PyErr_NoMemory();
    }
    return ok;
}

PyObject *table_sort(Table *table, PyObject *arg) {
    unsigned long limit = PyLong_AsUnsignedLong(arg);
    if (limit == (unsigned long)-1 && PyErr_Occurred()) return NULL;
    if (!order_update(table, limit < UINT32_MAX ? (uint32_t)limit : UINT32_MAX)) return NULL;
    return PyLong_FromUnsignedLong(table->used - table->sorted_end);
}

/* ---- reading a range of several tables */

/* A range query: the keys with `prefix` that are >= `start`, or > `start` if `after` is set. */
typedef struct {
    Slice prefix, start;
    bool after;
} Range;

/* A cursor in a table's sorted index, with the key at its position. */
typedef struct {
    Slice key;
    Table *table;
    Position at;
} Cursor;

static bool has_prefix(Slice key, Slice prefix) {
    return key.size >= prefix.size && memcmp(key.ptr, prefix.ptr, prefix.size) == 0;
}

/* Read a cursor's key. Return false at the end of the table, or of the keys with `prefix`. */
static bool load_key(Cursor *cursor, Slice prefix) {
    Table *table = cursor->table;
    Position at = cursor->at;
    if (at.run == table->run_count) return false;
    const Run *run = table->runs[at.run];
    /* The other tables' turns leave time for these to arrive. */
    if (at.off + 2 < run->count) __builtin_prefetch(&table->blocks[run->idxs[at.off + 2]]);
    if (at.off + 1 < run->count) __builtin_prefetch(table->blocks[run->idxs[at.off + 1]]);
    table->next_run = at.run;
    table->next_off = at.off;
    cursor->key = block_key_at(table, run->idxs[at.off]);
    return has_prefix(cursor->key, prefix);
}

static void advance(Cursor *cursor) {
    if (++cursor->at.off == cursor->table->runs[cursor->at.run]->count)
        cursor->at = (Position){cursor->at.run + 1, 0};
}

/* Restore the min-heap property by sifting the item at index `off` down. */
static void sift_down(Cursor *heap, size_t count, size_t off) {
    Cursor item = heap[off];
    for (size_t next; (next = 2 * off + 1) < count; off = next) {
        if (next + 1 < count && compare_keys(heap[next + 1].key, heap[next].key) < 0) next++;
        if (compare_keys(item.key, heap[next].key) <= 0) break;
        heap[off] = heap[next];
    }
    heap[off] = item;
}

/* Find a range's first key. A listing goes on about where its last page ended, and a search in each
 * table would take longer than reading the page. */
static Position start_of(const Table *table, const Range *range) {
    enum { MAX_STEPS = 4 };
    Position at = {table->next_run, table->next_off};
    const Run *run = at.run < table->run_count ? table->runs[at.run] : NULL;
    if (run != NULL && at.off < run->count &&
        !is_before(table, run->idxs[at.off], range->start, range->after))
        for (int step = 0; step < MAX_STEPS && at.off > 0; step++, at.off--)
            if (is_before(table, run->idxs[at.off - 1], range->start, range->after)) return at;
    return lower_bound(table, 0, range->start, range->after);
}

/* Update a table's sorted index, and append a cursor if any key is in range. False on error. */
static bool add_cursor(Table *table, const Range *range, Cursor *cursors, size_t *count) {
    if (!order_update(table, UINT32_MAX)) return false;
    cursors[*count] = (Cursor){.table = table, .at = start_of(table, range)};
    if (load_key(&cursors[*count], range->prefix)) ++*count;
    return true;
}

/* Return a block's state. A simple one loses its value, as in `strip_values`. */
static PyObject *stripped_state(const Block *block) {
    StateView view;
    read_state(block, &view);
    if (!is_simple(view.head, state_size(&view)) || view.head[KIND_AT] != VALUE)
        return state_object(block);
    PyObject *state = to_bytes((Slice){view.head, PAYLOAD_AT});
    if (state != NULL) write_u32((uint8_t *)PyBytes_AS_STRING(state) + LENGTH_AT, 0);
    return state;
}

/* Merge the cursors, adding up to `limit` keys to `keys`, and their states to `states` if set. */
static bool collect(Cursor *heap, size_t count, Slice prefix, Py_ssize_t limit, PyObject *keys,
                    PyObject *states, PyObject *(*state_of)(const Block *)) {
    for (size_t off = count / 2; off-- > 0;) sift_down(heap, count, off);
    while (count && PyList_GET_SIZE(keys) < limit) {
        const Table *table = heap->table;
        const Block *block = table->blocks[table->runs[heap->at.run]->idxs[heap->at.off]];
        if (!append_new(keys, key_object(block)) ||
            (states != NULL && !append_new(states, state_of(block))))
            return false;
        advance(heap);
        if (!load_key(heap, prefix)) *heap = heap[--count];
        if (count) sift_down(heap, count, 0);
    }
    return true;
}

static Range range_of(Slice prefix, Slice after) {
    return compare_keys(after, prefix) < 0 ? (Range){prefix, prefix, false}
                                           : (Range){prefix, after, true};
}

PyObject *table_first_not_dead(PyObject *Py_UNUSED(unused), PyObject *args) {
    PyObject *tables, *prefix, *after;
    Py_ssize_t most;
    unsigned long long wall_ms;
    if (!PyArg_ParseTuple(args, "O!SSnK", &PyList_Type, &tables, &prefix, &after, &most,
                          &wall_ms) ||
        !are_tables(tables))
        return NULL;
    Range range = range_of(slice_of(prefix), slice_of(after));
    Slice first = {NULL, 0};
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(tables); i++) {
        Cursor cursor;
        size_t has_key = 0;
        if (!add_cursor((Table *)PyList_GET_ITEM(tables, i), &range, &cursor, &has_key))
            return NULL;
        for (Py_ssize_t left = most; has_key; left--) {
            if (first.ptr != NULL && compare_keys(cursor.key, first) >= 0) break;
            const Run *run = cursor.table->runs[cursor.at.run];
            if (cursor.at.off + PREFETCH < run->count)
                __builtin_prefetch(cursor.table->blocks[run->idxs[cursor.at.off + PREFETCH]]);
            if (!left || block_end_ms(cursor.table->blocks[run->idxs[cursor.at.off]]) > wall_ms) {
                first = cursor.key;
                break;
            }
            advance(&cursor);
            has_key = load_key(&cursor, range.prefix);
        }
    }
    return bytes_or_none(first);
}

PyObject *table_range(PyObject *Py_UNUSED(unused), PyObject *args) {
    PyObject *tables, *keys = NULL, *states = NULL;
    Py_buffer prefix, after;
    Py_ssize_t limit;
    int with_states, strips_simple = false;
    if (!PyArg_ParseTuple(args, "O!y*y*np|p", &PyList_Type, &tables, &prefix, &after, &limit,
                          &with_states, &strips_simple))
        return NULL;
    Range range =
        range_of((Slice){prefix.buf, (size_t)prefix.len}, (Slice){after.buf, (size_t)after.len});
    bool ok = true;
    size_t count = 0;
    Py_ssize_t table_count = PyList_GET_SIZE(tables);
    Cursor *heap = PyMem_Calloc((size_t)table_count + 1, sizeof *heap);
    if (heap == NULL) PyErr_NoMemory();
    for (Py_ssize_t i = 0; ok && heap != NULL && i < table_count; i++) {
        Table *table = (Table *)PyList_GET_ITEM(tables, i);
        ok = Py_IS_TYPE(table, &TableType);
        if (ok) ok = add_cursor(table, &range, heap, &count);
        else PyErr_SetString(PyExc_TypeError, "ranged takes a list of tables");
    }
    if (ok && heap != NULL) keys = PyList_New(0);
    if (keys != NULL) states = PyList_New(0);
    if (states == NULL ||
        !collect(heap, count, range.prefix, limit, keys, with_states ? states : NULL,
                 strips_simple ? stripped_state : state_object))
        Py_CLEAR(keys);
    PyMem_Free(heap);
    PyBuffer_Release(&prefix);
    PyBuffer_Release(&after);
    PyObject *result = keys != NULL ? PyTuple_Pack(2, keys, states) : NULL;
    Py_XDECREF(keys);
    Py_XDECREF(states);
    return result;
}
