#include "requests.h"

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

static bool read_values(Request *request, Reader *reader) {
    if (read_array(reader) != request->count) return false;
    for (size_t i = 0; i < request->count; i++) {
        request->rows[i].value = read_bytes(reader);
        if (request->rows[i].value.ptr == NULL) return false;
        if (request->rows[i].value.size > LONG_BYTES) return false;
    }
    return true;
}

/* Read a mint's put ids. Returns false if any put has a context or a TTL. */
static bool read_simple_puts(Request *request, Reader *reader) {
    if (read_array(reader) != request->count) return false;
    for (size_t i = 0; i < request->count; i++)
        if (read_bytes(reader).ptr != NULL) return false;
    if (read_array(reader) != request->count) return false;
    for (size_t i = 0; i < request->count; i++) {
        request->rows[i].put_id = read_bytes(reader);
        if (request->rows[i].put_id.size != PUT_ID_SIZE) return false;
    }
    if (read_array(reader) != request->count) return false;
    for (size_t i = 0; i < request->count; i++)
        if (read_uint(reader) != 0) return false;
    return !reader->failed;
}

bool read_request(Request *request, const uint8_t *payload, size_t size) {
    Reader reader = {payload, payload + size, false};
    size_t fields = read_array(&reader);
    request->call = read_uint(&reader);
    request->kind = read_uint(&reader);
    if (reader.failed) return false;
    bool is_mint = request->kind == MINT, is_merge = request->kind == MERGE;
    bool is_fetch = request->kind == FETCH || request->kind == FETCH_EXACT;
    if (fields != (is_mint ? 11 : is_merge ? 9 : is_fetch ? 6 : 0)) return false;
    request->expires_ms = read_uint(&reader);
    request->epoch = read_bytes(&reader);
    if (request->epoch.size != EPOCH_SIZE) return false;
    if (!read_keys(request, &reader) || !read_partitions(request, &reader)) return false;
    if (is_mint || is_merge) {
        if (!read_values(request, &reader)) return false;
        if (is_mint && !read_simple_puts(request, &reader)) return false;
        Slice hint_for = read_bytes(&reader);
        if (hint_for.ptr == NULL || hint_for.size != 0) return false;
        if (is_merge && read_bool(&reader)) return false; /* the merge requests an fsync */
    }
    return !reader.failed && reader.ptr == reader.end;
}
