/* The layout of an owner's read reply of an exact key; see core/messages/read_replies.py. */
#pragma once

#include "bytes.h"

enum {
    READ_REPLY_VERSION_AT = 1,
    READ_REPLY_TTL_AT = 9,
    READ_REPLY_LENGTH_AT = 17,
    READ_REPLY_HEAD = 19
};

typedef struct {
    uint64_t version, ttl_ms;
    Slice value; /* `ptr` is NULL if the key is absent */
} ReadReply;

static inline bool is_read_reply(Slice bytes) {
    return bytes.ptr != NULL && bytes.size >= READ_REPLY_HEAD &&
           bytes.size - READ_REPLY_HEAD >= read_u16(bytes.ptr + READ_REPLY_LENGTH_AT);
}

/* Decode bytes for which `is_read_reply` holds. */
static inline ReadReply decode_read_reply(Slice bytes) {
    size_t value_at = READ_REPLY_HEAD + (size_t)read_u16(bytes.ptr + READ_REPLY_LENGTH_AT);
    ReadReply read_reply = {read_u64(bytes.ptr + READ_REPLY_VERSION_AT),
                            read_u64(bytes.ptr + READ_REPLY_TTL_AT),
                            {NULL, 0}};
    if (bytes.ptr[0]) read_reply.value = (Slice){bytes.ptr + value_at, bytes.size - value_at};
    return read_reply;
}
