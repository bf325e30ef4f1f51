/* Helpers for big-endian numbers, byte ranges and growable buffers. All memory comes from Python's
 * allocator, so that tests can make any allocation fail. */
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <assert.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

/* Some work on larger inputs is left to Python, which has zlib and caches of hashes for it. */
enum { LONG_BYTES = 1 << 14 };

/* A borrowed range of bytes. `ptr` is NULL for an absent value. */
typedef struct {
    const uint8_t *ptr;
    size_t size;
} Slice;

static inline bool are_equal(Slice a, Slice b) {
    if (a.ptr == NULL || b.ptr == NULL) return a.ptr == b.ptr;
    return a.size == b.size && memcmp(a.ptr, b.ptr, a.size) == 0;
}

/* Return a new bytes object, or NULL with an exception set. */
static inline PyObject *to_bytes(Slice bytes) {
    return PyBytes_FromStringAndSize((const char *)bytes.ptr, (Py_ssize_t)bytes.size);
}

/* Return the content of a bytes object. */
static inline Slice slice_of(PyObject *bytes) {
    return (Slice){(const uint8_t *)PyBytes_AS_STRING(bytes), (size_t)PyBytes_GET_SIZE(bytes)};
}

static inline uint16_t read_u16(const uint8_t *pos) { return (uint16_t)(pos[0] << 8 | pos[1]); }

static inline uint32_t read_u32(const uint8_t *pos) {
    return (uint32_t)pos[0] << 24 | (uint32_t)pos[1] << 16 | (uint32_t)pos[2] << 8 | pos[3];
}

static inline uint64_t read_u64(const uint8_t *pos) {
    return (uint64_t)read_u32(pos) << 32 | read_u32(pos + 4);
}

static inline void write_u32(uint8_t *pos, uint32_t number) {
    const uint8_t bytes[4] = {(uint8_t)(number >> 24), (uint8_t)(number >> 16),
                              (uint8_t)(number >> 8), (uint8_t)number};
    memcpy(pos, bytes, sizeof bytes); /* compilers make one store of this, unlike of a loop */
}

static inline void write_u64(uint8_t *pos, uint64_t number) {
    write_u32(pos, (uint32_t)(number >> 32));
    write_u32(pos + 4, (uint32_t)number);
}

/* A growable buffer. Once an allocation fails, `failed` stays set and writes are ignored. */
typedef struct {
    uint8_t *ptr;
    size_t size, cap;
    bool failed;
} Buffer;

/* Reserve `size` bytes at the end of the buffer and return a pointer to them, or NULL if out of
 * memory. After writing, the caller must advance `buffer->size`. */
static inline uint8_t *reserve(Buffer *buffer, size_t size) {
    if (buffer->failed) return NULL;
    if (buffer->cap - buffer->size < size) {
        size_t cap = buffer->cap * 2 > buffer->size + size ? buffer->cap * 2 : buffer->size + size;
        uint8_t *pos = PyMem_Realloc(buffer->ptr, cap);
        if (pos == NULL) {
            buffer->failed = true;
            return NULL;
        }
        buffer->ptr = pos;
        buffer->cap = cap;
    }
    return buffer->ptr + buffer->size;
}

/* Like `reserve`, but sets an exception if out of memory, and leaves the buffer usable. */
static inline uint8_t *reserve_or_raise(Buffer *buffer, size_t size) {
    uint8_t *pos = reserve(buffer, size ? size : 1); /* an empty buffer has no memory to point to */
    if (pos != NULL) return pos;
    buffer->failed = false;
    PyErr_NoMemory();
    return NULL;
}

/* Append `bytes` to the buffer. Returns false if out of memory. */
static inline bool append_bytes(Buffer *buffer, Slice bytes) {
    if (bytes.size == 0) return true;
    uint8_t *pos = reserve(buffer, bytes.size);
    if (pos == NULL) return false;
    memcpy(pos, bytes.ptr, bytes.size);
    buffer->size += bytes.size;
    return true;
}

/* Append `size` bytes to the buffer. Returns false with an exception set if out of memory. */
static inline bool append_or_raise(Buffer *buffer, const void *bytes, size_t size) {
    return size == 0 ||
           (reserve_or_raise(buffer, size) != NULL && append_bytes(buffer, (Slice){bytes, size}));
}
