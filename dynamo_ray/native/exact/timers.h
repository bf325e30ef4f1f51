/* The timers of a node's exact keys: `Timers` of core/exact/timers.py in C.
 *
 * One allocation holds a key, the start of its TTL, and its link in the timer wheel. */
#pragma once

#include "table/key.h"

typedef struct Link {
    struct Link *previous, *next;
} Link;

typedef struct {
    Link link; /* in the circular list of a bucket; NULL unless the key is scheduled */
    long long seen_ms;
    uint8_t since[SINCE_SIZE];
    uint32_t key_size;
    uint16_t partition;
    bool has_ttl, is_estimate; /* `seen_ms` and `since` are valid only if `has_ttl` */
    uint8_t key[];
} Timer;

typedef struct Timers Timers;
extern PyTypeObject TimersType;

typedef struct {
    uint16_t partition;
    Key key;
} Place;

/* Returns false, without an exception, unless the objects are a partition number and a key. */
static inline bool read_place(PyObject *partition, PyObject *key, Place *place) {
    int overflow;
    long number = PyLong_Check(partition) ? PyLong_AsLongAndOverflow(partition, &overflow) : -1;
    if (number < 0 || number > UINT16_MAX || !PyBytes_Check(key)) return false;
    *place = (Place){(uint16_t)number, hash_key_object(key)};
    return true;
}

/* Prefetch the two steps of a lookup. */
void prefetch_timer_cell(const Timers *timers, Place place);
void prefetch_timer(const Timers *timers, Place place);

/* Return the key's timer if the TTL that the write `since` set has been started, or else NULL. */
const Timer *ttl_timer(const Timers *timers, Place place, const uint8_t *since);

/* Functions that return a bool return false if out of memory, with an exception set. */
bool start_ttl(Timers *timers, Place place, const uint8_t *since, long long seen_ms,
               bool is_estimate);
void stop_ttl(Timers *timers, Place place);
bool schedule_key(Timers *timers, Place place, long long due_ms, long long now_ms);
void unschedule_key(Timers *timers, Place place);
