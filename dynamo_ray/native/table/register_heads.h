/* Lossless compression of a register's head: its ballots, its content's fixed fields and its stored
 * ids, which is all but the value (core/exact/ballots.py and content.py).
 *
 * Most of a head is zeros or repeats an earlier field. So repeats are first turned into zeros, by
 * XOR, and then only the bytes that are not zero are kept, with bitmaps of their positions. */
#pragma once

#include "bytes.h"

enum { MAX_HEAD = 1024, MAX_PACKED_HEAD = MAX_HEAD + MAX_HEAD / 8 + MAX_HEAD / 64 };

/* Return the size of a register's head, or 0 if it exceeds MAX_HEAD or `state` is no register. */
size_t register_head_size(Slice state);

/* Pack a head that `register_head_size` has found. Returns the number of bytes written. */
size_t pack_head(uint8_t packed[MAX_PACKED_HEAD], Slice head);

/* Restore a head, whose original size was `size`. */
void unpack_head(uint8_t *head, size_t size, const uint8_t *packed);
