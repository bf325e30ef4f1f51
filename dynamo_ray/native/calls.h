/* Tracks a coordinator's pending calls to one node, to match each reply with its request. */
#ifndef DYNAMO_RAY_CALLS_H
#define DYNAMO_RAY_CALLS_H

#include "bytes.h"

typedef struct Group Group;

typedef struct {
    uint64_t number; /* the call id, or 0 if this cell is free */
    Group *group;
    uint32_t place; /* index of the called owner in the route */
} Call;

/* An open-addressing hash table. Call ids increase in steps of two, so collisions are rare. */
typedef struct {
    Call *at;
    size_t count, room; /* the capacity `room` is a power of two, at least 2 * `count` */
} Calls;

static inline size_t home_of(const Calls *calls, uint64_t number) {
    return (size_t)(number >> 1) & (calls->room - 1);
}

static inline Call *find_call(const Calls *calls, uint64_t number) {
    if (calls->count == 0 || number == 0) return NULL;
    for (size_t i = home_of(calls, number);; i = (i + 1) & (calls->room - 1)) {
        if (calls->at[i].number == number) return &calls->at[i];
        if (calls->at[i].number == 0) return NULL;
    }
}

static inline void place_call(Calls *calls, Call call) {
    size_t i = home_of(calls, call.number);
    while (calls->at[i].number) i = (i + 1) & (calls->room - 1);
    calls->at[i] = call;
    calls->count++;
}

/* Record a pending call. Returns false if out of memory. */
static inline bool note_call(Calls *calls, uint64_t number, Group *group, uint32_t place) {
    if (2 * (calls->count + 1) > calls->room) {
        Calls larger = {NULL, 0, calls->room ? 2 * calls->room : 64};
        larger.at = PyMem_Calloc(larger.room, sizeof(Call));
        if (larger.at == NULL) return false;
        for (size_t i = 0; i < calls->room; i++)
            if (calls->at[i].number) place_call(&larger, calls->at[i]);
        PyMem_Free(calls->at);
        *calls = larger;
    }
    place_call(calls, (Call){number, group, place});
    return true;
}

static inline void forget_call(Calls *calls, uint64_t number) {
    Call *found = find_call(calls, number);
    if (found == NULL) return;
    size_t mask = calls->room - 1, gap = (size_t)(found - calls->at);
    for (size_t i = (gap + 1) & mask; calls->at[i].number; i = (i + 1) & mask) {
        size_t home = home_of(calls, calls->at[i].number);
        if (((i - home) & mask) >= ((i - gap) & mask)) { /* probing passed over the gap */
            calls->at[gap] = calls->at[i];
            gap = i;
        }
    }
    calls->at[gap].number = 0;
    calls->count--;
}

#endif
