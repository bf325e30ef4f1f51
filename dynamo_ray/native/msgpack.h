/* Reads and writes the subset of msgpack that the fast path needs.
 *
 * Unsupported or truncated input sets the reader's `failed` flag. Further reads are then harmless,
 * so callers need to check the flag only once, at the end. Lengths are validated before use. */
#pragma once

#include "bytes.h"

typedef struct {
    const uint8_t *ptr, *end;
    bool failed;
} Reader;

static inline size_t remaining(const Reader *reader) { return (size_t)(reader->end - reader->ptr); }

static inline uint8_t read_byte(Reader *reader) {
    if (reader->failed || reader->ptr == reader->end) {
        reader->failed = true;
        return 0;
    }
    return *reader->ptr++;
}

/* Read a big-endian number that is `bytes` bytes long. */
static inline uint64_t read_number(Reader *reader, size_t bytes) {
    uint64_t number = 0;
    if (reader->failed || remaining(reader) < bytes) {
        reader->failed = true;
        return 0;
    }
    while (bytes--) number = number << 8 | *reader->ptr++;
    return number;
}

/* Read an array header and return its item count, which cannot exceed the remaining bytes. */
static inline size_t read_array(Reader *reader) {
    uint8_t tag = read_byte(reader);
    size_t items = 0;
    if (tag >> 4 == 0x9) items = tag & 0x0F;
    else if (tag == 0xDC) items = read_number(reader, 2);
    else if (tag == 0xDD) items = read_number(reader, 4);
    else reader->failed = true;
    if (reader->failed || items > remaining(reader)) {
        reader->failed = true;
        return 0;
    }
    return items;
}

/* Read a bytes field. The result's `ptr` is NULL if the field is nil. */
static inline Slice read_bytes(Reader *reader) {
    Slice slice = {NULL, 0};
    uint8_t tag = read_byte(reader);
    size_t size = 0;
    if (reader->failed || tag == 0xC0) return slice;
    if (tag >= 0xC4 && tag <= 0xC6) size = read_number(reader, (size_t)1 << (tag - 0xC4));
    else reader->failed = true;
    if (reader->failed || size > remaining(reader)) {
        reader->failed = true;
        return slice;
    }
    slice.ptr = reader->ptr;
    slice.size = size;
    reader->ptr += size;
    return slice;
}

static inline uint64_t read_uint(Reader *reader) {
    uint8_t tag = read_byte(reader);
    if (tag < 0x80) return tag;
    if (tag >= 0xCC && tag <= 0xCF) return read_number(reader, (size_t)1 << (tag - 0xCC));
    reader->failed = true;
    return 0;
}

static inline bool read_bool(Reader *reader) {
    uint8_t tag = read_byte(reader);
    if (tag != 0xC2 && tag != 0xC3) reader->failed = true;
    return tag == 0xC3;
}

/* ---- writing: always use the shortest encoding, as Python's msgpack does */

static inline void put_byte(Buffer *buffer, uint8_t byte) {
    uint8_t *pos = reserve(buffer, 1);
    if (pos != NULL) {
        *pos = byte;
        buffer->size++;
    }
}

static inline void put_number(Buffer *buffer, uint64_t number, size_t bytes) {
    uint8_t *pos = reserve(buffer, bytes);
    if (pos == NULL) return;
    buffer->size += bytes;
    while (bytes--) {
        pos[bytes] = (uint8_t)number;
        number >>= 8;
    }
}

static inline void put_array(Buffer *buffer, size_t items) {
    if (items < 16) {
        put_byte(buffer, (uint8_t)(0x90 | items));
    } else {
        bool is_short = items < 1 << 16;
        put_byte(buffer, is_short ? 0xDC : 0xDD);
        put_number(buffer, items, is_short ? 2 : 4);
    }
}

static inline void put_uint(Buffer *buffer, uint64_t number) {
    if (number < 0x80) {
        put_byte(buffer, (uint8_t)number);
        return;
    }
    int tag = number < 1u << 8 ? 0 : number < 1u << 16 ? 1 : number >> 32 == 0 ? 2 : 3;
    put_byte(buffer, (uint8_t)(0xCC + tag));
    put_number(buffer, number, (size_t)1 << tag);
}

static inline void put_bool(Buffer *buffer, bool is_true) {
    put_byte(buffer, is_true ? 0xC3 : 0xC2);
}

/* Write only the header of a bytes field. The caller appends the `size` bytes. */
static inline void put_bytes_head(Buffer *buffer, size_t size) {
    int tag = size < 1u << 8 ? 0 : size < 1u << 16 ? 1 : 2;
    put_byte(buffer, (uint8_t)(0xC4 + tag));
    put_number(buffer, size, (size_t)1 << tag);
}

/* Write bytes, or nil if `bytes` is NULL. */
static inline void put_bytes(Buffer *buffer, const uint8_t *bytes, size_t size) {
    if (bytes == NULL) {
        put_byte(buffer, 0xC0);
        return;
    }
    put_bytes_head(buffer, size);
    append_bytes(buffer, (Slice){bytes, size});
}
