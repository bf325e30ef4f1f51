/* The layout of a log frame whose records have no hints. The frame contains an Arrow IPC message,
 * and must match storage/frames.py and storage/codec.py. */
#ifndef DYNAMO_RAY_RECORDS_H
#define DYNAMO_RAY_RECORDS_H

#include "changes.h"

enum { FRAME_SIZE = 46, MESSAGE_HEAD = 336 };

extern const uint8_t FRAME_MAGIC[4];

/* The offsets and sizes of the column buffers in the body of the Arrow message. */
typedef struct {
    uint64_t rows, partitions, key_ends, keys, keys_size, state_ends, states, states_size,
        hint_bits, hint_ends, size;
} BodyLayout;

BodyLayout body_layout(uint64_t rows, uint64_t keys_size, uint64_t states_size);

/* Write the Arrow message's header (MESSAGE_HEAD bytes), which precedes the body. */
void write_message_head(uint8_t *pos, const BodyLayout *body);

/* Encode the log frame of `changes`. Returns None if it would exceed `limit` bytes. */
PyObject *changes_frame(const Changes *changes, uint32_t seed, uint64_t segment, uint64_t offset,
                        uint64_t position, int64_t limit);

#endif
