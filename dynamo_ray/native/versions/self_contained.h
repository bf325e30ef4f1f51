/* Recognises self-contained versions, as core/versions/self_contained.py does. */
#pragma once

#include "versions/versions.h"

static inline bool has_flag(uint64_t key_epoch) {
    return (key_epoch & SELF_CONTAINED) == SELF_CONTAINED;
}

static inline bool is_flagged(const uint8_t *writer) {
    return has_flag(read_u64(writer + PREFIX_SIZE));
}

static inline uint64_t key_epoch_after(uint64_t last, bool flagged) {
    return flagged ? (last + 1) | SELF_CONTAINED : last + 1 + has_flag(last + 1);
}

/* Return whether a node may forget the state by itself once the time `expired_ms` has passed. */
bool is_droppable(const State *state, int64_t expired_ms);

/* Return a time by which all versions in the clock `replaced` expire, or NO_END if the node cannot
 * tell from `held`, which is NULL for an absent key. */
uint64_t replaced_expiry_ms(const State *held, const State *replaced);
