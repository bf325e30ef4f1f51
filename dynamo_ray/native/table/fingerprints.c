/* The fingerprints of a table's keys, as in core/replica/fingerprints.py. */
#include "exact/acceptor.h"
#include "functions.h"
#include "hash/hashes.h"
#include "table/table.h"
#include "versions/self_contained.h"

enum { PREFETCH = 8, CACHE_LINE = 64, MAX_LEAVES = 1 << 16 };

static uint32_t position_of(Slice key) { return crc32_update(0, key.ptr, key.size) & 0xFFFF; }

static size_t leaf_of(uint64_t fingerprint, size_t width) {
    return (size_t)(fingerprint >> 48) * width >> 16;
}

static void prefetch_lines(const Block *block, uintptr_t lines) {
    while (lines--) __builtin_prefetch((const void *)((uintptr_t)block + lines * CACHE_LINE));
}

/* ---- hashing */

/* Append what a fingerprint covers of a key and its state. */
static void write_input(Buffer *out, const Block *block) {
    StateView view;
    State state;
    read_state(block, &view);
    if (!parse_stored_state(&state, &view)) {
        append_bytes(out, (Slice){view.head, view.head_size});
        append_bytes(out, (Slice){view.rest, view.rest_size});
    } else {
        append_bytes(out, (Slice){state.head, (size_t)(state.versions - state.head)});
        FOR_EACH_VERSION(version, &state) {
            uint8_t fields[VERSION_SIZE], hash[16];
            Slice payload = version.payload;
            memcpy(fields, version.fields, VERSION_SIZE);
            if (fields[KIND_IN_VERSION] == VALUE && read_u64(fields + EXPIRY_IN_VERSION)) {
                blake2b_16(hash, NULL, &payload, 1);
                payload = (Slice){hash, sizeof hash};
                fields[KIND_IN_VERSION] = PURGED;
            }
            write_u32(fields + LENGTH_IN_VERSION, crc32_update(0, payload.ptr, payload.size));
            append_bytes(out, (Slice){fields, VERSION_SIZE});
        }
    }
    append_bytes(out, block_key(block));
}

/* Append a register's accepted ballot and its key, as core/exact_repair/fingerprints.py does. */
static void write_register_input(Buffer *out, const Block *block) {
    StateView view;
    read_state(block, &view);
    Slice key = block_key(block), promised, accepted;
    Slice rest = {view.head, view.head == view.unpacked ? view.head_size : state_size(&view)};
    if (key.size && take_ballot(&rest, &promised) && take_ballot(&rest, &accepted))
        append_bytes(out, accepted);
    append_bytes(out, key);
}

PyObject *table_hold_registers(PyObject *self, PyObject *Py_UNUSED(unused)) {
    ((Table *)self)->has_registers = true;
    Py_RETURN_NONE;
}

/* Compute the fingerprints at up to HASH_LANES places. Does nothing if `input` cannot grow. */
static void hash_places(Table *table, const uint32_t *places, size_t count, Buffer *input) {
    Message messages[HASH_LANES] = {0};
    uint8_t digests[HASH_LANES][16];
    size_t ends[HASH_LANES + 1] = {0};
    input->size = 0;
    for (size_t i = 0; i < count; i++) {
        if (table->has_registers) write_register_input(input, table->blocks[places[i]]);
        else write_input(input, table->blocks[places[i]]);
        ends[i + 1] = input->size;
    }
    if (reserve(input, 1) == NULL) return;
    for (size_t i = 0; i < count; i++)
        messages[i].pieces[0] = (Slice){input->ptr + ends[i], ends[i + 1] - ends[i]};
    blake2b_16_each(digests, NULL, messages, count);
    for (size_t i = 0; i < count; i++) {
        uint64_t position = position_of(block_key(table->blocks[places[i]]));
        uint64_t fingerprint = position << 48 | read_u64(digests[i]) >> 16;
        table->fingerprints[places[i]] = Py_MAX(fingerprint, (uint64_t)UNHASHED + 1);
        table->hashed++;
    }
}

/* Hash changed keys until about `keys` keys or `bytes` bytes are done. Returns false on error. */
static bool refresh(Table *table, Py_ssize_t keys, Py_ssize_t bytes) {
    if (table->fingerprints == NULL) {
        table->fingerprints = PyMem_Malloc(table->cap * sizeof *table->fingerprints);
        if (table->fingerprints == NULL) return PyErr_NoMemory() != NULL;
        for (uint32_t idx = 0; idx < table->used; idx++)
            table->fingerprints[idx] = table->blocks[idx] != NULL ? UNHASHED : NO_KEY;
    }
    Buffer input = {0};
    for (uint32_t idx = 0; table->hashed < table->count && keys > 0 && bytes > 0;) {
        uint32_t places[HASH_LANES];
        size_t count = 0;
        for (; count < HASH_LANES && idx < table->used; idx++) {
            if (table->fingerprints[idx] != UNHASHED) continue;
            if (table->used - idx > PREFETCH) prefetch_lines(table->blocks[idx + PREFETCH], 5);
            bytes -= (Py_ssize_t)block_data_size(table->blocks[idx]);
            places[count++] = idx;
        }
        CHECK(count > 0);
        hash_places(table, places, count, &input);
        keys = input.failed ? 0 : keys - HASH_LANES;
    }
    PyMem_Free(input.ptr);
    return !input.failed || PyErr_NoMemory() != NULL;
}

/* Check the width of a tree, and hash all changed keys. Returns false on error. */
static bool prepare(Table *table, Py_ssize_t width) {
    if (width < 1 || width > MAX_LEAVES)
        return PyErr_Format(PyExc_ValueError, "a tree needs 1 to 65536 leaves, not %zd", width);
    return refresh(table, PY_SSIZE_T_MAX, PY_SSIZE_T_MAX);
}

PyObject *table_refresh(PyObject *self, PyObject *args) {
    Table *table = (Table *)self;
    Py_ssize_t keys, bytes;
    if (!PyArg_ParseTuple(args, "nn", &keys, &bytes) || !refresh(table, keys, bytes)) return NULL;
    return PyBool_FromLong(table->hashed == table->count);
}

/* ---- trees and lists */

PyObject *table_digests(PyObject *self, PyObject *arg) {
    Table *table = (Table *)self;
    Py_ssize_t width;
    if (!PyArg_Parse(arg, "n", &width) || !prepare(table, width)) return NULL;
    uint64_t *digests = PyMem_Calloc((size_t)width, sizeof *digests);
    if (digests == NULL) return PyErr_NoMemory();
    for (uint32_t idx = 0; idx < table->used; idx++)
        digests[leaf_of(table->fingerprints[idx], (size_t)width)] ^= table->fingerprints[idx];
    for (Py_ssize_t i = 0; i < width; i++) write_u64((uint8_t *)&digests[i], digests[i]);
    PyObject *result = to_bytes((Slice){(uint8_t *)digests, (size_t)width * sizeof *digests});
    PyMem_Free(digests);
    return result;
}

static bool is_within(uint64_t fingerprint, const uint8_t *leaves, Py_ssize_t width) {
    return leaves[leaf_of(fingerprint, (size_t)width)] && fingerprint != NO_KEY;
}

PyObject *table_fingerprints(PyObject *self, PyObject *arg) {
    Table *table = (Table *)self;
    const uint8_t *leaves;
    Py_ssize_t width;
    Buffer out = {0};
    if (!PyArg_Parse(arg, "y#", &leaves, &width) || !prepare(table, width)) return NULL;
    for (uint32_t idx = 0; idx < table->used; idx++) {
        uint8_t encoded[8];
        if (!is_within(table->fingerprints[idx], leaves, width)) continue;
        write_u64(encoded, table->fingerprints[idx]);
        append_bytes(&out, (Slice){encoded, sizeof encoded});
    }
    PyObject *result = out.failed ? PyErr_NoMemory() : buffer_bytes(&out);
    PyMem_Free(out.ptr);
    return result;
}

/* ---- selections */

/* The fields of a Selection, and the other arguments of `Fingerprints.select`. */
typedef struct {
    const uint8_t *leaves, *known, *after;
    Py_ssize_t width, known_size, after_size, most;
    int only_deleted;
    long long expired_ms;
} Selection;

typedef struct {
    const Block *block;
    uint32_t position;
} Candidate;

/* Return the cell of a fingerprint in a hash set, or the free cell where it belongs. */
static uint64_t *cell_of(uint64_t *cells, size_t mask, uint64_t fingerprint) {
    size_t at = (size_t)fingerprint & mask;
    while (cells[at] != NO_KEY && cells[at] != fingerprint) at = (at + 1) & mask;
    return &cells[at];
}

/* Append a Candidate for each key from position `start` on whose fingerprint is not known. */
static void find_unknown(Buffer *out, const Table *table, const Selection *wanted, uint32_t start) {
    size_t count = (size_t)wanted->known_size / 8, mask = 1;
    while (mask < 3 * count) mask = 2 * mask + 1;
    uint64_t *cells = PyMem_Calloc(mask + 1, sizeof *cells);
    if ((out->failed = cells == NULL)) return;
    for (size_t i = 0; i < count; i++) {
        uint64_t fingerprint = read_u64(wanted->known + 8 * i);
        *cell_of(cells, mask, fingerprint) = fingerprint;
    }
    for (uint32_t idx = 0; idx < table->used; idx++) {
        uint64_t fingerprint = table->fingerprints[idx];
        if (!is_within(fingerprint, wanted->leaves, wanted->width)) continue;
        if (fingerprint >> 48 < start || *cell_of(cells, mask, fingerprint) != NO_KEY) continue;
        Candidate one = {table->blocks[idx], (uint32_t)(fingerprint >> 48)};
        append_bytes(out, (Slice){(const uint8_t *)&one, sizeof one});
    }
    PyMem_Free(cells);
}

/* One pass of a radix sort by position. */
static void sort_by_byte(Candidate *to, const Candidate *from, size_t count, int shift) {
    size_t starts[257] = {0};
    for (size_t i = 0; i < count; i++) starts[(from[i].position >> shift & 0xFF) + 1]++;
    for (int i = 1; i < 256; i++) starts[i] += starts[i - 1];
    for (size_t i = 0; i < count; i++) to[starts[from[i].position >> shift & 0xFF]++] = from[i];
}

static int compare_keys(Slice a, Slice b) {
    int order = memcmp(a.ptr, b.ptr, Py_MIN(a.size, b.size));
    return order ? order : (a.size > b.size) - (a.size < b.size);
}

static int by_key(const void *a, const void *b) {
    return compare_keys(block_key(((const Candidate *)a)->block),
                        block_key(((const Candidate *)b)->block));
}

static bool is_needed(const Block *block, const Selection *wanted) {
    uint64_t end = block_end_ms(block);
    StateView view;
    State state;
    if (wanted->only_deleted && end > DELETED_MS) return false;
    if (end == NO_END && block_put_id(block).ptr != NULL) return true; /* most keys */
    read_state(block, &view);
    return !parse_stored_state(&state, &view) || !is_droppable(&state, wanted->expired_ms);
}

/* Return the first needed keys of candidates that are sorted by position, or NULL on error. */
static PyObject *first_keys(Candidate *found, size_t count, const Selection *wanted) {
    Slice after = {wanted->after, (size_t)wanted->after_size};
    uint32_t start = position_of(after);
    PyObject *keys = PyList_New(0);
    for (size_t i = 0, end = 0; keys && i < count && PyList_GET_SIZE(keys) < wanted->most; i++) {
        if (count - i > 2 * PREFETCH) prefetch_lines(found[i + 2 * PREFETCH].block, 2);
        if (i == end) {
            while (end < count && found[end].position == found[i].position) end++;
            if (end - i > 1) qsort(found + i, end - i, sizeof *found, by_key);
        }
        const Block *block = found[i].block;
        if (found[i].position == start && compare_keys(block_key(block), after) <= 0) continue;
        if (is_needed(block, wanted) && !append_new(keys, key_object(block))) Py_CLEAR(keys);
    }
    return keys;
}

PyObject *table_select(PyObject *self, PyObject *args) {
    Table *table = (Table *)self;
    Selection wanted;
    Buffer found = {0};
    if (!PyArg_ParseTuple(args, "y#y#y#pnL", &wanted.leaves, &wanted.width, &wanted.known,
                          &wanted.known_size, &wanted.after, &wanted.after_size,
                          &wanted.only_deleted, &wanted.most, &wanted.expired_ms) ||
        !prepare(table, wanted.width))
        return NULL;
    uint32_t start = position_of((Slice){wanted.after, (size_t)wanted.after_size});
    find_unknown(&found, table, &wanted, start);
    size_t count = found.size / sizeof(Candidate);
    Candidate *spare = (Candidate *)reserve_or_raise(&found, found.size);
    PyObject *keys = NULL;
    if (spare != NULL) {
        sort_by_byte(spare, (Candidate *)found.ptr, count, 0);
        sort_by_byte((Candidate *)found.ptr, spare, count, 8);
        keys = first_keys((Candidate *)found.ptr, count, &wanted);
    }
    PyMem_Free(found.ptr);
    return keys;
}
