/* Signs and verifies context tokens, as core/versions/context.py does. A token consists of a
 * header, a MAC and a clock. */
#include "coordinator/coordinator.h"

enum { MAC_AT = TOKEN_HEAD_SIZE - MAC_SIZE };

/* The parts of a MAC's input that are not stored anywhere else. */
typedef struct {
    uint8_t key_size[4], clock_head[CLOCK_AT];
} Scratch;

static Message signed_message(Scratch *scratch, Slice key, Slice clock_head, Slice clock_rest) {
    write_u32(scratch->key_size, (uint32_t)key.size);
    return (Message){{{scratch->key_size, sizeof scratch->key_size}, key, clock_head, clock_rest}};
}

/* ---- signing */

/* Write the head of a state's clock, and return the rest of that clock. `state` may be absent. */
static Slice split_clock(uint8_t head[CLOCK_AT], Slice state) {
    memcpy(head, EMPTY_CLOCK, CLOCK_AT);
    if (state.ptr == NULL) return (Slice){EMPTY_CLOCK, 0};
    memcpy(head, state.ptr, VERSIONS_AT);
    return (Slice){state.ptr + CLOCK_AT, clock_end(state.ptr, state.size) - CLOCK_AT};
}

bool sign_rows(Coordinator *coord, const Pending *req) {
    clear_buffer(&coord->macs);
    uint8_t *mac = reserve_or_raise(&coord->macs, req->count * TOKEN_HEAD_SIZE);
    for (size_t first = 0; mac != NULL && first < req->count; first += HASH_LANES) {
        size_t count = Py_MIN(req->count - first, HASH_LANES);
        Scratch scratch[HASH_LANES];
        Message messages[HASH_LANES];
        uint8_t digests[HASH_LANES][MAC_SIZE];
        for (size_t i = 0; i < count; i++) {
            const Row *row = &req->rows[first + i];
            Slice head = {scratch[i].clock_head, CLOCK_AT};
            Slice rest = split_clock(scratch[i].clock_head, answered_state(req, row));
            messages[i] = signed_message(&scratch[i], row->key, head, rest);
        }
        blake2b_16_each(digests, &coord->mac_key, messages, count);
        for (size_t i = 0; i < count; i++, mac += TOKEN_HEAD_SIZE) {
            memcpy(mac, coord->token_prefix, MAC_AT);
            memcpy(mac + MAC_AT, digests[i], MAC_SIZE);
        }
    }
    return mac != NULL;
}

size_t token_size(Slice state) {
    return TOKEN_HEAD_SIZE + (state.ptr != NULL ? clock_end(state.ptr, state.size) : CLOCK_AT);
}

void write_token(uint8_t *token, const uint8_t *mac, Slice state) {
    memcpy(token, mac, TOKEN_HEAD_SIZE);
    Slice rest = split_clock(token + TOKEN_HEAD_SIZE, state);
    memcpy(token + TOKEN_HEAD_SIZE + CLOCK_AT, rest.ptr, rest.size);
}

/* ---- verifying */

Slice clock_in(Slice token) {
    if (token.size == 0) return (Slice){EMPTY_CLOCK, CLOCK_AT}; /* CONCURRENT */
    return (Slice){token.ptr + TOKEN_HEAD_SIZE, token.size - TOKEN_HEAD_SIZE};
}

/* Compare two MACs in constant time, which tells a forger nothing about where they differ. */
static bool is_same_mac(const uint8_t *a, const uint8_t *b) {
    volatile uint8_t difference = 0; /* volatile, so that the compiler adds no early exit */
    for (size_t i = 0; i < MAC_SIZE; i++) difference |= a[i] ^ b[i];
    return difference == 0;
}

/* Verify the tokens of up to HASH_LANES rows. */
static bool are_signed(const Coordinator *coord, const Row *const *rows, size_t count) {
    Scratch scratch[HASH_LANES];
    Message messages[HASH_LANES] = {0};
    uint8_t digests[HASH_LANES][MAC_SIZE];
    bool are_valid = true;
    if (count == 0) return true;
    for (size_t i = 0; i < count; i++)
        messages[i] =
            signed_message(&scratch[i], rows[i]->key, clock_in(rows[i]->context), (Slice){NULL, 0});
    blake2b_16_each(digests, &coord->mac_key, messages, count);
    for (size_t i = 0; i < count; i++)
        are_valid &= is_same_mac(digests[i], rows[i]->context.ptr + MAC_AT);
    return are_valid;
}

bool has_valid_contexts(const Coordinator *coord, const ClientRequest *request) {
    const Row *waiting[HASH_LANES] = {NULL};
    size_t count = 0;
    bool are_valid = true;
    for (const Row *row = request->rows; row < request->rows + request->count; row++) {
        Slice token = row->context;
        if (token.size == 0) continue;
        if (token.size <= TOKEN_HEAD_SIZE || memcmp(token.ptr, coord->token_prefix, MAC_AT))
            return false;
        waiting[count++] = row;
        if (count < HASH_LANES) continue;
        are_valid &= are_signed(coord, waiting, count);
        count = 0;
    }
    return are_signed(coord, waiting, count) && are_valid;
}
