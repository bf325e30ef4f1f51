#include "node/parser.h"

enum { MAX_ROWS = 1 << 16 }; /* far more than coordinators send; limits the memory for rows */

bool reserve_rows(Row **rows, size_t *cap, size_t count) {
    if (count <= *cap) return true;
    Row *larger = PyMem_Realloc(*rows, count * sizeof(Row));
    if (larger == NULL) return false;
    *rows = larger;
    *cap = count;
    return true;
}

static bool read_keys(Request *request, Reader *reader) {
    size_t count = read_array(reader);
    if (reader->failed || count == 0 || count > MAX_ROWS) return false;
    if (!reserve_rows(&request->rows, &request->cap, count)) return false;
    request->count = count;
    for (size_t i = 0; i < count; i++) {
        request->rows[i].key = read_bytes(reader);
        if (request->rows[i].key.ptr == NULL) return false;
    }
    return true;
}

static bool read_partitions(Request *request, Reader *reader) {
    if (read_array(reader) != request->count) return false;
    for (size_t i = 0; i < request->count; i++) {
        uint64_t partition = read_uint(reader);
        if (partition > UINT32_MAX) return false;
        request->rows[i].partition = (uint32_t)partition;
    }
    return !reader->failed;
}

/* Read the header of a column, which must have one item per row. Returns false on failure. */
static bool begin_column(Reader *reader, size_t count) {
    if (read_array(reader) != count) reader->failed = true;
    return !reader->failed;
}

static void read_values(Reader *reader, Row *rows, size_t count) {
    if (!begin_column(reader, count)) return;
    for (size_t i = 0; i < count; i++) rows[i].value = read_bytes(reader);
}

void read_put_columns(Reader *reader, Row *rows, size_t count) {
    read_values(reader, rows, count);
    if (!begin_column(reader, count)) return;
    for (size_t i = 0; i < count; i++)
        if ((rows[i].context = read_bytes(reader)).ptr == NULL) reader->failed = true;
    if (!begin_column(reader, count)) return;
    for (size_t i = 0; i < count; i++)
        if (!is_put_id(rows[i].put_id = read_bytes(reader))) reader->failed = true;
    if (!begin_column(reader, count)) return;
    for (size_t i = 0; i < count; i++)
        if ((rows[i].ttl_ms = read_uint(reader)) > MAX_ENCODED_TTL) reader->failed = true;
}

bool read_request(Request *request, const uint8_t *payload, size_t size) {
    Reader reader = {payload, payload + size, false};
    size_t fields = read_array(&reader);
    request->call = read_uint(&reader);
    request->kind = read_uint(&reader);
    if (reader.failed) return false;
    bool is_mint = request->kind == MINT, is_merge = request->kind == MERGE;
    bool is_fetch = request->kind == FETCH || request->kind == FETCH_EXACT;
    bool has_digests = (is_mint && fields == 13) || (request->kind == FETCH && fields == 7);
    request->has_ttl = is_merge && fields == 10;
    request->only_clocks = request->kind == FETCH && fields == 8;
    bool is_longer = has_digests || request->has_ttl || request->only_clocks;
    if (!is_longer && fields != (is_mint ? 11 : is_merge ? 9 : is_fetch ? 6 : 0)) return false;
    request->expires_ms = read_uint(&reader);
    request->epoch = read_bytes(&reader);
    if (request->epoch.size != EPOCH_SIZE) return false;
    if (!read_keys(request, &reader) || !read_partitions(request, &reader)) return false;
    if (is_mint || is_merge) {
        (is_mint ? read_put_columns : read_values)(&reader, request->rows, request->count);
        Slice owner = request->hint_for = read_bytes(&reader);
        if (owner.ptr == NULL || (owner.size && (is_mint || owner.size != NODE_ID_SIZE)))
            return false;
        if (is_merge && read_bool(&reader)) return false; /* the merge requests an fsync */
        if (request->has_ttl && !read_bool(&reader)) return false;
        if (has_digests && read_bool(&reader)) return false; /* the mint is a retry */
    }
    if (request->only_clocks && (read_uint(&reader) || !read_bool(&reader))) return false;
    request->digest_above = has_digests ? read_uint(&reader) : UINT64_MAX;
    return !reader.failed && reader.ptr == reader.end && request->digest_above;
}
