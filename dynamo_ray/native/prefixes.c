/* The table of interned writer id prefixes: an array indexed by number, with hash chains for lookup
 * by content. It stays small, because each incarnation of a node has only one prefix. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "prefixes.h"

enum { CHAINS = 1024, MOST = UINT16_MAX, ROOM_AT_FIRST = 16 };

typedef struct {
    uint64_t holders;
    uint8_t bytes[PREFIX_SIZE];
    uint16_t next; /* the next number in the hash chain or the free list */
} Prefix;

static Prefix *prefixes; /* the first entry is unused, because number 0 ends a chain */
static uint32_t room, used = 1;
static uint16_t chains[CHAINS], free_ones;

static uint16_t *chain_of(const uint8_t *prefix) {
    uint64_t mixed = read_u64(prefix) ^ read_u64(prefix + PREFIX_SIZE - 8) * 3;
    return &chains[(mixed * 0x9E3779B97F4A7C15u) >> 54];
}

/* Return an unused number, preferably a freed one, or NO_PREFIX if none can be allocated. */
static uint16_t new_number(void) {
    uint16_t number = free_ones;
    if (number != NO_PREFIX) {
        free_ones = prefixes[number].next;
        return number;
    }
    if (used > MOST) return NO_PREFIX;
    if (used >= room) {
        uint32_t wanted = room ? 2 * room : ROOM_AT_FIRST;
        Prefix *grown = PyMem_Realloc(prefixes, wanted * sizeof(Prefix));
        if (grown == NULL) return NO_PREFIX;
        prefixes = grown;
        room = wanted;
    }
    return (uint16_t)used++;
}

uint16_t hold_prefix(const uint8_t *prefix) {
    uint16_t *chain = chain_of(prefix), number = *chain;
    while (number != NO_PREFIX && memcmp(prefixes[number].bytes, prefix, PREFIX_SIZE) != 0)
        number = prefixes[number].next;
    if (number == NO_PREFIX) {
        number = new_number();
        if (number == NO_PREFIX) return NO_PREFIX;
        Prefix *made = &prefixes[number];
        made->holders = 0;
        memcpy(made->bytes, prefix, PREFIX_SIZE);
        made->next = *chain;
        *chain = number;
    }
    prefixes[number].holders++;
    return number;
}

void hold_again(uint16_t number) { prefixes[number].holders++; }

const uint8_t *prefix_of(uint16_t number) { return prefixes[number].bytes; }

void release_prefix(uint16_t number) {
    Prefix *prefix = &prefixes[number];
    if (--prefix->holders) return;
    uint16_t *link = chain_of(prefix->bytes);
    while (*link != number) link = &prefixes[*link].next;
    *link = prefix->next;
    prefix->next = free_ones;
    free_ones = number;
}
