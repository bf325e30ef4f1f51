#include "versions/expiry.h"

/* The last bytes of a mark's writer id (core/versions/duplicate_puts.py). */
enum { MARK_KIND_AT = NODE_ID_SIZE + PUT_ID_SIZE, REPLACED = 255, SHOWN = 254 };

/* Return whether the marks in a state's clock hide the versions of this put from reads. */
static bool is_hidden(const uint8_t *state, const uint8_t *put_id) {
    static const uint8_t MARK[NODE_ID_SIZE];
    bool is_replaced = false;
    const uint8_t *writer = state + CLOCK_AT;
    for (uint32_t left = read_u32(state + WRITERS_AT); left > 0; left--, writer += WRITER_SIZE) {
        if (memcmp(writer, MARK, sizeof MARK) != 0) break; /* marks sort first */
        if (memcmp(writer + NODE_ID_SIZE, put_id, PUT_ID_SIZE) != 0) continue;
        if (writer[MARK_KIND_AT] == SHOWN) return false;
        if (writer[MARK_KIND_AT] == REPLACED) is_replaced = true;
    }
    return is_replaced;
}

uint64_t state_end_ms(Slice state) {
    size_t at = clock_end(state.ptr, state.size);
    uint64_t end = 0;
    if (at == 0) return NO_END;
    while (state.size - at >= VERSION_SIZE) {
        const uint8_t *version = state.ptr + at;
        size_t length = read_u32(version + LENGTH_IN_VERSION);
        if (length > state.size - at - VERSION_SIZE) break;
        at += VERSION_SIZE + length;
        if (version[KIND_IN_VERSION] != VALUE || is_hidden(state.ptr, version + PUT_ID_IN_VERSION))
            continue;
        uint64_t expiry = read_u64(version + EXPIRY_IN_VERSION);
        if (expiry == 0) return NO_END;
        if (expiry > end) end = expiry;
    }
    return end;
}
