/* The table of interned writer id prefixes: an array indexed by number, with hash chains for lookup
 * by content. It stays small, because each incarnation of a node has only one prefix. */
#include "table/writer_ids.h"

enum { CHAINS = 1024, MAX_NUMBER = UINT16_MAX, INITIAL_CAP = 16 };

typedef struct {
    uint64_t refcount;
    uint8_t bytes[PREFIX_SIZE];
    uint16_t next; /* the next number in the hash chain or the free list */
} Prefix;

static Prefix *prefixes; /* the first entry is unused, because number 0 ends a chain */
static uint32_t cap, used = 1;
static uint16_t chains[CHAINS], free_list;

static uint16_t *chain_of(const uint8_t *prefix) {
    uint64_t mixed = read_u64(prefix) ^ read_u64(prefix + PREFIX_SIZE - 8) * 3;
    return &chains[(mixed * 0x9E3779B97F4A7C15u) >> 54];
}

/* Return an unused number, preferably a freed one, or NO_PREFIX if none can be allocated. */
static uint16_t new_number(void) {
    uint16_t number = free_list;
    if (number != NO_PREFIX) {
        free_list = prefixes[number].next;
        return number;
    }
    if (used > MAX_NUMBER) return NO_PREFIX;
    if (used >= cap) {
        uint32_t new_cap = cap ? 2 * cap : INITIAL_CAP;
        Prefix *grown = PyMem_Realloc(prefixes, new_cap * sizeof(Prefix));
        if (grown == NULL) return NO_PREFIX;
        prefixes = grown;
        cap = new_cap;
    }
    return (uint16_t)used++;
}

uint16_t intern_prefix(const uint8_t *prefix) {
    uint16_t *chain = chain_of(prefix), number = *chain;
    while (number != NO_PREFIX && memcmp(prefixes[number].bytes, prefix, PREFIX_SIZE) != 0)
        number = prefixes[number].next;
    if (number == NO_PREFIX) {
        number = new_number();
        if (number == NO_PREFIX) return NO_PREFIX;
        Prefix *entry = &prefixes[number];
        entry->refcount = 0;
        memcpy(entry->bytes, prefix, PREFIX_SIZE);
        entry->next = *chain;
        *chain = number;
    }
    prefixes[number].refcount++;
    return number;
}

static Prefix *interned(uint16_t number) {
    CHECK(number != NO_PREFIX && number < used && prefixes[number].refcount > 0);
    return &prefixes[number];
}

void retain_prefix(uint16_t number) { interned(number)->refcount++; }

const uint8_t *prefix_bytes(uint16_t number) { return interned(number)->bytes; }

void release_prefix(uint16_t number) {
    Prefix *prefix = interned(number);
    if (--prefix->refcount) return;
    uint16_t *link = chain_of(prefix->bytes);
    while (*link != number) link = &prefixes[*link].next;
    *link = prefix->next;
    prefix->next = free_list;
    free_list = number;
}
