#include "versions/self_contained.h"

/* Return the latest expiry in a state if all its versions are self-contained, or else 0. */
static uint64_t last_expiry_ms(const State *state) {
    bool is_first =
        state->writer_count == 1 && state->extra_count == 0 && counter_of(state->writers) == 1;
    uint64_t last = 0;
    FOR_EACH_VERSION(version, state) {
        uint64_t expiry = read_u64(version.fields + EXPIRY_IN_VERSION);
        if (expiry == 0 || !(is_first || is_flagged(version.writer))) return 0;
        last = Py_MAX(last, expiry);
    }
    return last;
}

bool is_droppable(const State *state, int64_t expired_ms) {
    uint64_t last = last_expiry_ms(state);
    if (last == 0) return false;
    if (mark_count(state)) expired_ms -= MARKED_MS;
    return expired_ms > 0 && last <= (uint64_t)expired_ms;
}

uint64_t replaced_expiry_ms(const State *held, const State *replaced) {
    if (held == NULL) return replaced->writer_count == 0 ? 0 : NO_END;
    uint64_t last = last_expiry_ms(held);
    return last && includes(held, replaced, true) ? last : NO_END;
}
