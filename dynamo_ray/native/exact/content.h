/* The content of an exact key, and the writes that change it, as in core/exact/content.py. */
#pragma once

#include "bytes.h"

enum { OPERATION_ID_SIZE = SINCE_SIZE };
extern const uint8_t NO_ID[OPERATION_ID_SIZE];

typedef struct {
    Slice value, done;
    uint64_t version, ttl_ms;
    const uint8_t *since, *forgotten;
    bool has_no_margin;
} Content;

/* An ExactOperation that is not a retry. */
typedef struct {
    uint64_t kind, ttl_ms, settled_ms, floor;
    Slice value, id, date;
    bool has_condition;
    int64_t condition;
} Write;

/* The content after a write, and the memory that it points into. Do not copy it. */
typedef struct {
    Content content;
    uint8_t done[MAX_BULK_IDS * CONTENT_ENTRY], forgotten[OPERATION_ID_SIZE];
    uint8_t since[OPERATION_ID_SIZE];
    char sum[EXACT_MAX_DIGITS + 2];
} Written;

static inline int compare_ids(const uint8_t *a, const uint8_t *b) {
    return memcmp(a, b, OPERATION_ID_SIZE);
}

/* Return the timestamp of the key's last write. */
static inline uint64_t last_write_ms(const Content *content) {
    Slice done = content->done;
    return read_u64(done.size ? done.ptr + done.size - CONTENT_ENTRY : content->forgotten);
}

/* Returns false if `bytes` are not a valid content. */
bool decode_content(Slice bytes, Content *content);
/* Return a new bytes object, or NULL with an exception set. */
PyObject *encode_content(const Content *content);
/* Return `content`, or a tombstone if its lifetime is over at the age `age_ms`. */
Content after_expiry(Content content, uint64_t age_ms);
/* Compute `pruned(apply(...))`. Returns false if the write is refused, may be a duplicate, or is
 * not for a bulk round because of its kind or the number of stored ids. */
bool apply_write(const Content *before, const Write *write, Written *written);
