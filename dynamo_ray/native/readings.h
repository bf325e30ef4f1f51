/* The layout of an owner's reading of an exact key; see core/messages/read_replies.py. */
#ifndef DYNAMO_RAY_READINGS_H
#define DYNAMO_RAY_READINGS_H

#include "bytes.h"

enum { READING_VERSION_AT = 1, READING_TTL_AT = 9, READING_LENGTH_AT = 17, READING_HEAD = 19 };

typedef struct {
    uint64_t version, ttl_ms;
    Slice value; /* `ptr` is NULL if the key is absent */
} Reading;

static inline bool is_reading(Slice bytes) {
    return bytes.ptr != NULL && bytes.size >= READING_HEAD &&
           bytes.size - READING_HEAD >= read_u16(bytes.ptr + READING_LENGTH_AT);
}

/* Decode bytes for which `is_reading` holds. */
static inline Reading decode_reading(Slice bytes) {
    size_t value_at = READING_HEAD + (size_t)read_u16(bytes.ptr + READING_LENGTH_AT);
    Reading reading = {read_u64(bytes.ptr + READING_VERSION_AT),
                       read_u64(bytes.ptr + READING_TTL_AT), {NULL, 0}};
    if (bytes.ptr[0]) reading.value = (Slice){bytes.ptr + value_at, bytes.size - value_at};
    return reading;
}

#endif
