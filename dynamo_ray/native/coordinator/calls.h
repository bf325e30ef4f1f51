/* Tracks a coordinator's pending calls to one node, to match each reply with its request. */
#pragma once

#include "bytes.h"

typedef struct Group Group;

typedef struct {
    uint64_t id; /* the call id, or 0 if this cell is free */
    Group *group;
    uint32_t owner; /* index of the called owner in the route */
} Call;

/* An open-addressing hash table. Call ids increase in steps of two, so collisions are rare. */
typedef struct {
    Call *ptr;
    size_t count, cap; /* the capacity `cap` is a power of two, at least 2 * `count` */
} CallTable;

static inline size_t home_cell(const CallTable *calls, uint64_t id) {
    return (size_t)(id >> 1) & (calls->cap - 1);
}

static inline Call *find_call(const CallTable *calls, uint64_t id) {
    if (calls->count == 0 || id == 0) return NULL;
    for (size_t i = home_cell(calls, id);; i = (i + 1) & (calls->cap - 1)) {
        if (calls->ptr[i].id == id) return &calls->ptr[i];
        if (calls->ptr[i].id == 0) return NULL;
    }
}

static inline void insert_call(CallTable *calls, Call call) {
    CHECK(call.id != 0 && 2 * calls->count < calls->cap); /* probing ends at a free cell */
    size_t i = home_cell(calls, call.id);
    while (calls->ptr[i].id) i = (i + 1) & (calls->cap - 1);
    calls->ptr[i] = call;
    calls->count++;
}

/* Record a pending call. Returns false if out of memory. */
static inline bool add_call(CallTable *calls, uint64_t id, Group *group, uint32_t owner) {
    if (2 * (calls->count + 1) > calls->cap) {
        CallTable larger = {NULL, 0, calls->cap ? 2 * calls->cap : 64};
        larger.ptr = PyMem_Calloc(larger.cap, sizeof(Call));
        if (larger.ptr == NULL) return false;
        for (size_t i = 0; i < calls->cap; i++)
            if (calls->ptr[i].id) insert_call(&larger, calls->ptr[i]);
        PyMem_Free(calls->ptr);
        *calls = larger;
    }
    insert_call(calls, (Call){id, group, owner});
    return true;
}

static inline void remove_call(CallTable *calls, uint64_t id) {
    Call *found = find_call(calls, id);
    if (found == NULL) return;
    size_t mask = calls->cap - 1, gap = (size_t)(found - calls->ptr);
    for (size_t i = (gap + 1) & mask; calls->ptr[i].id; i = (i + 1) & mask) {
        size_t home = home_cell(calls, calls->ptr[i].id);
        if (((i - home) & mask) >= ((i - gap) & mask)) { /* probing passed over the gap */
            calls->ptr[gap] = calls->ptr[i];
            gap = i;
        }
    }
    calls->ptr[gap].id = 0;
    calls->count--;
}
