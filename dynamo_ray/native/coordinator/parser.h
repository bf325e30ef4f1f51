/* Parses a client's request to a coordinator into one row per key. The input is either a wire frame
 * or the Python columns of a message (core/messages/messages.py). */
#pragma once

#include "node/parser.h"

/* The size limits for client requests, from core/settings.py. */
typedef struct {
    uint64_t key_bytes, value_bytes, batch_keys, batch_bytes;
} Limits;

typedef struct {
    uint64_t call, expires_ms; /* set only if the request was parsed from a frame */
    uint64_t kind;             /* a ClientExact is CLIENT_EXACT with only gets, OPERATE with none */
    Slice kinds;               /* of exact writes, one byte for each */
    uint64_t settled_ms;       /* of exact writes */
    bool is_strict;
    uint32_t quorum; /* the quorum size (R or W), or 0 for the default */
    Row *rows;       /* reused for the next request */
    size_t count, cap;
} ClientRequest;

/* Parse a request into rows that point into the input. Both return false if it needs the slow path:
 * it is invalid, exceeds a limit, is a retried write, or both reads and writes exact keys.
 *
 * The `context` of an exact write is its condition, still encoded. For exact writes, `columns` has
 * one item: the fields of the ClientExact as a msgpack array. */
bool read_client_frame(ClientRequest *request, const Limits *limits, const uint8_t *payload,
                       size_t size);
bool read_client_columns(ClientRequest *request, const Limits *limits, PyObject *columns);
