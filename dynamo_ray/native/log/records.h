/* The layout of a log frame. The frame contains an Arrow IPC message, and must match
 * storage/frames.py and storage/codec.py. */
#pragma once

#include "node/changes.h"

enum { LOG_HEAD = LOG_HEAD_CRC_AT + 4, MESSAGE_HEAD = 336 };

/* The offsets and sizes of the column buffers in the body of the Arrow message. */
typedef struct {
    uint64_t rows, dropped_rows, hinted_rows, keys_size, states_size, hints_size;
    uint64_t key_ends, keys, state_bits, state_ends, states, hint_bits, hint_ends, hints, size;
} BodyLayout;

/* Compute the offsets and `size` from the counts and sizes in the first line. */
void lay_out_body(BodyLayout *body);

/* Write the Arrow message's header (MESSAGE_HEAD bytes), which precedes the body. */
void write_message_head(uint8_t *pos, const BodyLayout *body);

/* Encode the log frame of `changes`. Returns None if it would exceed `limit` bytes. */
PyObject *changes_frame(const Changes *changes, uint32_t seed, uint64_t segment, uint64_t offset,
                        uint64_t position, int64_t limit);
