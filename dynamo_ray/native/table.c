#include "order.h"

/* The index uses linear probing, and 0 marks a free cell. A used cell holds place + 1 in its low
 * bits and the key's hash in its high bits, so a lookup rarely reads the wrong block. */

enum { LEAST_BITS = 3, MOST_BITS = 31, LEAST_ROOM = 4, MANY = 64, AHEAD = 16 };

Key key_of(Piece bytes) {
    /* Python's hash is randomly seeded, so an attacker cannot choose keys that collide. */
    return (Key){bytes, (uint32_t)PyHash_GetFuncDef()->hash(bytes.at, (Py_ssize_t)bytes.size)};
}

static uint32_t mask_of(const Table *table) { return ((uint32_t)1 << table->bits) - 1; }

/* Return the key's cell, or the free cell where it would be inserted. The index must exist. */
static uint32_t find_cell(const Table *table, Key key) {
    uint32_t mask = mask_of(table), at = key.hash & mask, cell;
    while ((cell = table->index[at]) != 0) {
        if (((cell ^ key.hash) & ~mask) == 0) {
            Piece held = key_in(table->blocks[(cell & mask) - 1]);
            if (held.size == key.bytes.size && memcmp(held.at, key.bytes.at, held.size) == 0) break;
        }
        at = (at + 1) & mask;
    }
    return at;
}

Block **find_place(const Table *table, Key key) {
    if (table->count == 0) return NULL;
    uint32_t cell = table->index[find_cell(table, key)];
    return cell ? &table->blocks[(cell & mask_of(table)) - 1] : NULL;
}

static void enter(Table *table, uint32_t place) {
    uint32_t mask = mask_of(table), hash = table->hashes[place], at = hash & mask;
    while (table->index[at] != 0) at = (at + 1) & mask;
    table->index[at] = (hash & ~mask) | (place + 1);
}

/* Compact `blocks`, and rebuild the index with 1 << `bits` cells. Returns false and changes nothing
 * if out of memory. */
static bool rebuild(Table *table, uint8_t bits) {
    uint32_t *index = table->index, *moved = table->index, place = 0;
    if (bits != table->bits && (index = PyMem_Malloc(sizeof(uint32_t) << bits)) == NULL) return false;
    for (uint32_t from = 0; from < table->used; from++) {
        moved[from] = place; /* reuse the old index as scratch space */
        if (table->blocks[from] == NULL) continue;
        table->blocks[place] = table->blocks[from];
        table->hashes[place++] = table->hashes[from];
    }
    if (place < table->used) {
        table->moves++;
        move_order(table, moved, place);
    }
    if (index != moved) PyMem_Free(moved);
    table->index = index;
    table->bits = bits;
    table->used = place;
    memset(index, 0, sizeof(uint32_t) << bits);
    for (uint32_t at = 0; at < place; at++) enter(table, at);
    return true;
}

static bool resize(Table *table, uint32_t room) {
    uint32_t *hashes = PyMem_Realloc(table->hashes, room * sizeof *hashes);
    if (hashes == NULL) return false;
    table->hashes = hashes;
    if (room < table->room) table->room = room; /* even if the blocks cannot be reallocated */
    Block **blocks = PyMem_Realloc(table->blocks, room * sizeof *blocks);
    if (blocks == NULL) return false;
    table->blocks = blocks;
    table->room = room;
    return true;
}

/* Make space for one more key, by compacting the table if it has many gaps, or else growing it. */
static bool make_room(Table *table) {
    uint32_t most = table->bits ? ((uint32_t)1 << table->bits) / 4 * 3 : 0;
    if (table->used < table->room && table->used < most) return true;
    if (table->used - table->count > table->used / 4) return rebuild(table, table->bits);
    if (table->used == table->room && !resize(table, table->room + table->room / 4 + LEAST_ROOM)) return false;
    if (table->used < most) return true;
    uint8_t bits = table->bits ? table->bits + 1 : LEAST_BITS;
    return bits <= MOST_BITS && rebuild(table, bits);
}

/* Shrink the table if most of its keys were removed. A failed allocation is harmless here. */
static void give_back(Table *table) {
    if (table->count >= table->used / 4 || table->used < MANY) return;
    uint8_t bits = table->bits;
    while (bits > LEAST_BITS && table->count < ((uint32_t)1 << bits) / 4) bits--;
    if (rebuild(table, bits)) resize(table, table->used + table->used / 4 + LEAST_ROOM);
}

static void count_in(Table *table, const Block *block) {
    table->content += content_of(block);
    table->memory += memory_of(block);
}

static void count_out(Table *table, const Block *block) {
    table->content -= content_of(block);
    table->memory -= memory_of(block);
}

Block *change_block(Table *table, Block **place, Block *block) {
    Block *before = *place;
    *place = block;
    count_out(table, before);
    count_in(table, block);
    return before;
}

bool add_block(Table *table, Key key, Block *block) {
    if (!make_room(table)) {
        PyErr_NoMemory();
        return false;
    }
    table->hashes[table->used] = key.hash;
    table->blocks[table->used] = block;
    enter(table, table->used++);
    table->count++;
    count_in(table, block);
    return true;
}

bool put_block(Table *table, Key key, Block *block, Block **before) {
    Block **place = find_place(table, key);
    *before = place != NULL ? change_block(table, place, block) : NULL;
    return place != NULL || add_block(table, key, block);
}

/* Free an index cell, and shift later cells back so that linear probing still finds them. */
static void free_cell(Table *table, uint32_t at) {
    uint32_t mask = mask_of(table), next = at, cell;
    while ((cell = table->index[next = (next + 1) & mask]) != 0) {
        uint32_t home = table->hashes[(cell & mask) - 1] & mask;
        if (((next - home) & mask) >= ((next - at) & mask)) {
            table->index[at] = cell;
            at = next;
        }
    }
    table->index[at] = 0;
}

Block *take_block(Table *table, Key key) {
    if (table->count == 0) return NULL;
    uint32_t at = find_cell(table, key), cell = table->index[at];
    if (cell == 0) return NULL;
    uint32_t place = (cell & mask_of(table)) - 1;
    Block *block = table->blocks[place];
    if (place < table->arranged) leave_order(table, place);
    free_cell(table, at);
    table->blocks[place] = NULL;
    table->count--;
    count_out(table, block);
    give_back(table);
    return block;
}

void clear_table(Table *table) {
    for (uint32_t place = 0; place < table->used; place++)
        if (table->blocks[place] != NULL) free_block(table->blocks[place]);
    PyMem_Free(table->index);
    PyMem_Free(table->hashes);
    PyMem_Free(table->blocks);
    table->index = table->hashes = NULL;
    table->blocks = NULL;
    table->count = table->used = table->room = table->bits = 0;
    table->content = table->memory = 0;
    table->moves++;
    forget_order(table);
}

Block *next_block(const Table *table, uint32_t *place) {
    /* Blocks are scattered in memory, so prefetch a later one. */
    if (table->used > AHEAD && *place < table->used - AHEAD) __builtin_prefetch(table->blocks[*place + AHEAD]);
    for (; *place < table->used; ++*place)
        if (table->blocks[*place] != NULL) return table->blocks[*place];
    return NULL;
}

size_t memory_of_table(const Table *table) {
    size_t cells = table->bits ? (size_t)1 << table->bits : 0, place = sizeof *table->hashes + sizeof *table->blocks;
    size_t index = cells * sizeof *table->index + memory_of_order(table);
    return sizeof *table + index + table->room * place + table->memory;
}
