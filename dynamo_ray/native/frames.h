/* Reads and writes frames of the wire protocol, whose layout wire/frames.py describes. */
#pragma once

#include "hash/hashes.h"
#include "msgpack.h"

/* Start a frame: reserve its header, and write the field count, call id and message kind. Returns
 * the frame's offset in the buffer, which must be passed to `end_frame`. */
static inline size_t begin_frame(Buffer *buffer, size_t fields, uint64_t call, uint64_t kind) {
    size_t start = buffer->size;
    if (reserve(buffer, FRAME_HEAD) != NULL) buffer->size += FRAME_HEAD;
    put_array(buffer, fields);
    put_uint(buffer, call);
    put_uint(buffer, kind);
    return start;
}

/* Fill in the header of the frame that begins at `start`. Returns false if out of memory. */
static inline bool end_frame(Buffer *buffer, size_t start) {
    if (buffer->failed) return false;
    uint8_t *head = buffer->ptr + start, *payload = head + FRAME_HEAD;
    size_t size = buffer->size - start - FRAME_HEAD;
    write_u32(head, FRAME_PREFIX);
    write_u32(head + FRAME_LENGTH_AT, (uint32_t)size);
    write_u32(head + FRAME_CRC_AT, crc32_update(0, payload, size));
    return true;
}

/* Return the size that a frame has according to its header. */
static inline size_t frame_size(const uint8_t *head) {
    return FRAME_HEAD + (size_t)read_u32(head + FRAME_LENGTH_AT);
}

/* C code waits for the rest of a frame up to this size, which any default batch fits into. */
enum { MAX_FRAME_BYTES = 4 << 20 };

/* Return how many bytes of a frame's header or payload are still to come, or 0 if the frame is
 * complete or must be left to the event loop. */
static inline size_t missing_bytes(const Buffer *in) {
    if (in->size < FRAME_HEAD) return FRAME_HEAD - in->size;
    size_t length = read_u32(in->ptr + FRAME_LENGTH_AT), held = in->size - FRAME_HEAD;
    bool is_ours = read_u32(in->ptr) == FRAME_PREFIX;
    return is_ours && length <= MAX_FRAME_BYTES && held < length ? length - held : 0;
}

/* Return the payload of the frame at `pos`. The result's `ptr` is NULL if Python must handle the
 * frame: it is incomplete, invalid, or so large that zlib computes its checksum faster. */
static inline Slice frame_payload(const uint8_t *pos, size_t size) {
    Slice none = {NULL, 0};
    if (size < FRAME_HEAD || read_u32(pos) != FRAME_PREFIX) return none;
    size_t length = read_u32(pos + FRAME_LENGTH_AT);
    if (length > LONG_BYTES && !has_fast_crc32) return none;
    if (length > size - FRAME_HEAD) return none;
    if (crc32_update(0, pos + FRAME_HEAD, length) != read_u32(pos + FRAME_CRC_AT)) return none;
    return (Slice){pos + FRAME_HEAD, length};
}

/* Empty a buffer, and free its memory if it has grown large. */
static inline void clear_buffer(Buffer *buffer) {
    enum { MAX_IDLE_BYTES = (1 << 20) + (1 << 17) }; /* room for a value at the default limit */
    buffer->size = 0;
    buffer->failed = false;
    if (buffer->cap > MAX_IDLE_BYTES) {
        PyMem_Free(buffer->ptr);
        buffer->ptr = NULL;
        buffer->cap = 0;
    }
}
