#include "table/order.h"

/* The index uses linear probing, and 0 marks a free cell. A used cell holds position + 1 in its low
 * bits and the key's hash in its high bits, so a lookup rarely reads the wrong block. */

enum { MIN_BITS = 3, MAX_BITS = 31, MIN_CAP = 4, SHRINK_MIN = 64, PREFETCH = 16 };

static uint32_t mask_of(const Table *table) { return ((uint32_t)1 << table->bits) - 1; }

/* Return the key's cell, or the free cell where it would be inserted. The index must exist. */
static uint32_t find_cell(const Table *table, Key key) {
    uint32_t mask = mask_of(table), pos = key.hash & mask, cell;
    while ((cell = table->index[pos]) != 0) {
        if (((cell ^ key.hash) & ~mask) == 0) {
            Slice other = block_key(table->blocks[(cell & mask) - 1]);
            if (other.size == key.bytes.size && memcmp(other.ptr, key.bytes.ptr, other.size) == 0)
                break;
        }
        pos = (pos + 1) & mask;
    }
    return pos;
}

Block **find_entry(const Table *table, Key key) {
    if (table->count == 0) return NULL;
    uint32_t cell = table->index[find_cell(table, key)];
    return cell ? &table->blocks[(cell & mask_of(table)) - 1] : NULL;
}

/* Return the first entry whose cell matches the hash, or NULL. Reads only the index. */
static Block **guess_entry(const Table *table, uint32_t hash) {
    if (table->count == 0) return NULL;
    uint32_t mask = mask_of(table), cell;
    for (uint32_t pos = hash & mask; (cell = table->index[pos]) != 0; pos = (pos + 1) & mask)
        if (((cell ^ hash) & ~mask) == 0) return &table->blocks[(cell & mask) - 1];
    return NULL;
}

void prefetch_entry(const Table *table, uint32_t hash) {
    __builtin_prefetch(guess_entry(table, hash));
}

void prefetch_block(const Table *table, uint32_t hash) {
    enum { CACHE_LINE = 64, LINES = 3 }; /* enough for a short key and a value of 100 bytes */
    Block **entry = guess_entry(table, hash);
    for (uintptr_t line = 0; entry != NULL && line < LINES; line++)
        __builtin_prefetch((const void *)((uintptr_t)*entry + line * CACHE_LINE));
}

static void index_insert(Table *table, uint32_t idx) {
    uint32_t mask = mask_of(table), hash = table->hashes[idx], pos = hash & mask;
    while (table->index[pos] != 0) pos = (pos + 1) & mask;
    table->index[pos] = (hash & ~mask) | (idx + 1);
}

/* Compact `blocks`, and rebuild the index with 1 << `bits` cells. No change if out of memory. */
static bool rebuild(Table *table, uint8_t bits) {
    uint32_t *index = table->index, *moved = table->index, idx = 0;
    if (bits != table->bits && (index = PyMem_Malloc(sizeof(uint32_t) << bits)) == NULL)
        return false;
    for (uint32_t from = 0; from < table->used; from++) {
        moved[from] = idx; /* reuse the old index as scratch space */
        if (table->blocks[from] == NULL) continue;
        table->blocks[idx] = table->blocks[from];
        if (table->fingerprints != NULL) table->fingerprints[idx] = table->fingerprints[from];
        table->hashes[idx++] = table->hashes[from];
    }
    if (idx < table->used) {
        table->compactions++;
        order_remap(table, moved, idx);
    }
    if (index != moved) PyMem_Free(moved);
    table->index = index;
    table->bits = bits;
    table->used = idx;
    memset(index, 0, sizeof(uint32_t) << bits);
    for (uint32_t pos = 0; pos < idx; pos++) index_insert(table, pos);
    return true;
}

static bool resize(Table *table, uint32_t cap) {
    uint32_t *hashes = PyMem_Realloc(table->hashes, cap * sizeof *hashes);
    if (hashes == NULL) return false;
    table->hashes = hashes;
    if (cap < table->cap) table->cap = cap; /* even if the blocks cannot be reallocated */
    Block **blocks = PyMem_Realloc(table->blocks, cap * sizeof *blocks);
    if (blocks == NULL) return false;
    table->blocks = blocks;
    if (table->fingerprints != NULL) {
        uint64_t *fingerprints = PyMem_Realloc(table->fingerprints, cap * sizeof *fingerprints);
        if (fingerprints == NULL) return false;
        table->fingerprints = fingerprints;
    }
    table->cap = cap;
    return true;
}

/* Make space for one more key, by compacting the table if it has many gaps, or else growing it. */
static bool ensure_cap(Table *table) {
    uint32_t max_used = table->bits ? ((uint32_t)1 << table->bits) / 4 * 3 : 0;
    if (table->used < table->cap && table->used < max_used) return true;
    if (table->used - table->count > table->used / 4) return rebuild(table, table->bits);
    if (table->used == table->cap && !resize(table, table->cap + table->cap / 4 + MIN_CAP))
        return false;
    if (table->used < max_used) return true;
    uint8_t bits = table->bits ? table->bits + 1 : MIN_BITS;
    return bits <= MAX_BITS && rebuild(table, bits);
}

/* Shrink the table if most of its keys were removed. A failed allocation is harmless here. */
static void maybe_shrink(Table *table) {
    if (table->count >= table->cap / 4 || table->cap < SHRINK_MIN) return;
    uint8_t bits = table->bits;
    while (bits > MIN_BITS && table->count < ((uint32_t)1 << bits) / 4) bits--;
    if (rebuild(table, bits)) resize(table, table->used + table->used / 4 + MIN_CAP);
}

static void add_usage(Table *table, const Block *block) {
    uint64_t end = block_end_ms(block);
    if (end != NO_END) ++*(end ? &table->expiring : &table->tombstones);
    table->unpacked += block_put_id(block).ptr == NULL;
    table->content += block_data_size(block);
    size_t memory = block_memory(block);
    table->memory += memory;
    if (end == 0) table->tombstone_memory += memory;
}

static void sub_usage(Table *table, const Block *block) {
    uint64_t end = block_end_ms(block);
    if (end != NO_END) --*(end ? &table->expiring : &table->tombstones);
    table->unpacked -= block_put_id(block).ptr == NULL;
    table->content -= block_data_size(block);
    size_t memory = block_memory(block);
    table->memory -= memory;
    if (end == 0) table->tombstone_memory -= memory;
}

static void discard_fingerprint(Table *table, size_t idx, uint64_t mark) {
    if (table->fingerprints == NULL) return;
    table->hashed -= table->fingerprints[idx] != UNHASHED;
    table->fingerprints[idx] = mark;
}

Block *replace_block(Table *table, Block **entry, Block *block) {
    Block *before = *entry;
    assert(are_equal(block_key(before), block_key(block)));
    *entry = block;
    discard_fingerprint(table, (size_t)(entry - table->blocks), UNHASHED);
    sub_usage(table, before);
    add_usage(table, block);
    return before;
}

bool add_block(Table *table, Key key, Block *block) {
    assert(find_entry(table, key) == NULL);
    if (!ensure_cap(table)) {
        free_block(block);
        return PyErr_NoMemory() != NULL;
    }
    table->hashes[table->used] = key.hash;
    table->blocks[table->used] = block;
    if (table->fingerprints != NULL) table->fingerprints[table->used] = UNHASHED;
    index_insert(table, table->used++);
    table->count++;
    add_usage(table, block);
    return true;
}

bool put_block(Table *table, Key key, Block *block, Block **before) {
    if (block == NULL) return false;
    Block **entry = find_entry(table, key);
    Block *old = entry != NULL ? replace_block(table, entry, block) : NULL;
    if (before != NULL) *before = old;
    else if (old != NULL) free_block(old);
    return entry != NULL || add_block(table, key, block);
}

/* Free an index cell, and shift later cells back so that linear probing still finds them. */
static void free_cell(Table *table, uint32_t pos) {
    uint32_t mask = mask_of(table), next = pos, cell;
    while ((cell = table->index[next = (next + 1) & mask]) != 0) {
        uint32_t home = table->hashes[(cell & mask) - 1] & mask;
        if (((next - home) & mask) >= ((next - pos) & mask)) {
            table->index[pos] = cell;
            pos = next;
        }
    }
    table->index[pos] = 0;
}

Block *remove_block(Table *table, Key key) {
    if (table->count == 0) return NULL;
    uint32_t pos = find_cell(table, key), cell = table->index[pos];
    if (cell == 0) return NULL;
    uint32_t idx = (cell & mask_of(table)) - 1;
    Block *block = table->blocks[idx];
    if (idx < table->sorted_end) order_remove(table, idx);
    free_cell(table, pos);
    table->blocks[idx] = NULL;
    discard_fingerprint(table, idx, NO_KEY);
    table->count--;
    sub_usage(table, block);
    maybe_shrink(table);
    return block;
}

void clear_table(Table *table) {
    for (uint32_t idx = 0; idx < table->used; idx++)
        if (table->blocks[idx] != NULL) free_block(table->blocks[idx]);
    PyMem_Free(table->index);
    PyMem_Free(table->hashes);
    PyMem_Free(table->blocks);
    PyMem_Free(table->fingerprints);
    table->fingerprints = NULL;
    table->index = table->hashes = NULL;
    table->blocks = NULL;
    table->count = table->used = table->cap = table->bits = 0;
    table->content = table->memory = table->tombstone_memory = 0;
    table->tombstones = table->expiring = table->unpacked = table->hashed = 0;
    table->compactions++;
    order_clear(table);
}

Block *next_block(const Table *table, uint32_t *idx) {
    /* Blocks are scattered in memory, so prefetch a later one. */
    if (table->used > PREFETCH && *idx < table->used - PREFETCH)
        __builtin_prefetch(table->blocks[*idx + PREFETCH]);
    for (; *idx < table->used; ++*idx)
        if (table->blocks[*idx] != NULL) return table->blocks[*idx];
    return NULL;
}

size_t table_memory(const Table *table) {
    size_t cells = table->bits ? (size_t)1 << table->bits : 0,
           entry = sizeof *table->hashes + sizeof *table->blocks;
    if (table->fingerprints != NULL) entry += sizeof *table->fingerprints;
    size_t index = cells * sizeof *table->index + order_memory(table);
    return sizeof *table + index + table->cap * entry + table->memory;
}
