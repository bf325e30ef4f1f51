/* Parses a Mint, Merge, Fetch or FetchExact request (core/messages/) into one row per key. The rows
 * point into the received frame. */
#pragma once

#include "table/block.h"
#include "msgpack.h"

enum { EPOCH_SIZE = 8 };

typedef struct {
    Slice key;
    union {
        Slice put_id;
        Slice omitted; /* at a coordinator after the mint: the payload that must follow `value` */
    };
    Slice value;   /* the value to mint, which is absent for a delete, or the state to merge */
    Slice context; /* a put's context: a token at a coordinator, and a clock at a node */
    union {
        uint64_t ttl_ms; /* of a put; above TTL_MAX_MS, it holds an absolute expiry time */
        uint64_t age_ms; /* of an exact key's value, if it has a lifetime */
    };
    uint32_t partition;
    bool is_overtaken; /* of a put that has reached its minter; see core/versions/tickets.py */
    /* The rest is set only on storage nodes. */
    uint32_t hash;          /* of the key (table/table.h) */
    uint32_t held_put_hash; /* of the put id in `held` */
    const Block *held;      /* the key's packed state before a write request, or NULL */
} Row;

static inline bool is_put_id(Slice id) {
    return id.size == PUT_ID_SIZE || id.size == 2 * PUT_ID_SIZE;
}

/* Return the ticket that follows a put's id, or NULL. */
static inline const uint8_t *ticket_of(const Row *put) {
    return put->put_id.size > PUT_ID_SIZE ? put->put_id.ptr + PUT_ID_SIZE : NULL;
}

typedef struct {
    uint64_t call, kind, expires_ms;
    uint64_t digest_above; /* of a mint or fetch; UINT64_MAX if it asks for no digests */
    Slice epoch;
    Slice hint_for; /* the owner for which a merge makes this node a stand-in, or empty */
    bool has_ttl, only_clocks; /* as in Merge, and as in Fetch */
    Row *rows;                 /* reused for the next request */
    size_t count, cap;
} Request;

/* Parse a frame's payload. Returns false if the message needs the slow path: it is invalid or of
 * another kind, or it is a retried mint, a mint at a stand-in, or a merge that needs an fsync. */
bool read_request(Request *request, const uint8_t *payload, size_t size);

/* Read the columns that Mint and ClientPut share: values, contexts, put ids and TTLs. */
void read_put_columns(Reader *reader, Row *rows, size_t count);

/* Grow `rows` and `cap` to hold `count` rows. If out of memory, keep both and return false. */
bool reserve_rows(Row **rows, size_t *cap, size_t count);
