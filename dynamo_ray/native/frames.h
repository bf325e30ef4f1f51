/* Reads and writes frames of the wire protocol, whose layout wire/frames.py describes. */
#ifndef DYNAMO_RAY_FRAMES_H
#define DYNAMO_RAY_FRAMES_H

#include "checks.h"
#include "msgpack.h"

enum { FRAME_HEAD = 12 };
static const uint8_t FRAME_PREFIX[4] = {'D', 'R', 1, 0};

/* Start a frame: reserve its header, and write the field count, call id and message kind. Returns
 * the frame's offset in the buffer, which must be passed to `end_frame`. */
static inline size_t begin_frame(Buffer *buffer, size_t fields, uint64_t call, uint64_t kind) {
    size_t start = buffer->size;
    if (room_for(buffer, FRAME_HEAD) != NULL) buffer->size += FRAME_HEAD;
    put_array(buffer, fields);
    put_uint(buffer, call);
    put_uint(buffer, kind);
    return start;
}

/* Fill in the header of the frame that begins at `start`. Returns false if out of memory. */
static inline bool end_frame(Buffer *buffer, size_t start) {
    if (buffer->failed) return false;
    uint8_t *head = buffer->at + start, *payload = head + FRAME_HEAD;
    size_t size = buffer->size - start - FRAME_HEAD;
    memcpy(head, FRAME_PREFIX, sizeof FRAME_PREFIX);
    write_u32(head + 4, (uint32_t)size);
    write_u32(head + 8, crc32_of(0, payload, size));
    return true;
}

/* Return the payload of the frame at `at`. The result's `at` is NULL if Python must handle the
 * frame: it is incomplete, invalid, or so large that zlib computes its checksum faster. */
static inline Piece payload_at(const uint8_t *at, size_t size) {
    Piece none = {NULL, 0};
    if (size < FRAME_HEAD || memcmp(at, FRAME_PREFIX, sizeof FRAME_PREFIX) != 0) return none;
    size_t length = read_u32(at + 4);
    if (length > LONG_BYTES && !is_crc32_quick) return none;
    if (length > size - FRAME_HEAD) return none;
    if (crc32_of(0, at + FRAME_HEAD, length) != read_u32(at + 8)) return none;
    return (Piece){at + FRAME_HEAD, length};
}

/* Empty a buffer, and free its memory if it has grown large. */
static inline void clear_buffer(Buffer *buffer) {
    enum { KEPT_BYTES = 1 << 20 };
    buffer->size = 0;
    buffer->failed = false;
    if (buffer->room > KEPT_BYTES) {
        PyMem_Free(buffer->at);
        buffer->at = NULL;
        buffer->room = 0;
    }
}

#endif
