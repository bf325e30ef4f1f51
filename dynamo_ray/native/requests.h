/* Parses a Mint, Merge, Fetch or FetchExact request (core/messages/) into one row per key. The rows
 * point into the received frame. */
#ifndef DYNAMO_RAY_REQUESTS_H
#define DYNAMO_RAY_REQUESTS_H

#include "msgpack.h"
#include "state.h"

enum { MINT = 10, MERGE = 11, FETCH = 12, MINTED = 20, MERGED = 21, FETCHED = 22 };
enum { FETCH_EXACT = 76, FETCHED_EXACT = 77 };
enum { EPOCH_SIZE = 8 };

typedef struct {
    Slice key, value, put_id; /* `value` is the value to mint, or the state to merge */
    uint32_t partition;
    uint32_t hash; /* the key's hash (table.h), set only on storage nodes */
    uint64_t age_ms; /* the age of an exact key's value, if it has a lifetime */
} Row;

typedef struct {
    uint64_t call, kind, expires_ms;
    Slice epoch;
    Row *rows; /* reused for the next request */
    size_t count, cap;
} Request;

/* Parse a frame's payload. Returns false if the message needs the slow path: it is invalid or of
 * another kind, or it has a context, delete, TTL, hint, large value or request for an fsync. */
bool read_request(Request *request, const uint8_t *payload, size_t size);

/* Grow `rows` and `cap` to hold `count` rows. If out of memory, keep both and return false. */
bool reserve_rows(Row **rows, size_t *cap, size_t count);

#endif
