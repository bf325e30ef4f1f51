/* The layout of an owner's reply to a read of an exact key; see core/messages/read_replies.py. */
#pragma once

#include "bytes.h"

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
    ReadReply reply = {read_u64(bytes.ptr + READ_REPLY_VERSION_AT),
                       read_u64(bytes.ptr + READ_REPLY_TTL_AT),
                       {NULL, 0}};
    if (bytes.ptr[0]) reply.value = (Slice){bytes.ptr + value_at, bytes.size - value_at};
    return reply;
}
