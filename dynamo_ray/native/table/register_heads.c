/* A head is packed in groups of 8 words of 8 bytes. A group becomes a bitmap of its words that are
 * not zero. Each of those follows, as a bitmap of its bytes that are not zero, and these bytes. */
#include "table/register_heads.h"

enum { WORD = 8, GROUP = 8 * WORD, LENGTH_SIZE = 2, MIN_BALLOT = 16 };

/* Return the offset after the ballot whose length field is at the offset `at`. */
static size_t ballot_end(const uint8_t *head, size_t at) {
    return at + LENGTH_SIZE + read_u16(head + at);
}

size_t register_head_size(Slice state) {
    _Static_assert(STATE_FORMAT != 0, "the first byte tells registers from ordinary keys' states");
    if (state.size < LENGTH_SIZE || state.ptr[0] != 0 || state.ptr[1] < MIN_BALLOT) return 0;
    size_t end = ballot_end(state.ptr, 0);
    if (end + LENGTH_SIZE > state.size) return 0;
    end = ballot_end(state.ptr, end);
    if (end != state.size) { /* more than a promise */
        if (end + CONTENT_HEAD > state.size) return 0;
        end += CONTENT_HEAD + (size_t)read_u16(state.ptr + end + COUNT_AT) * CONTENT_ENTRY;
    }
    return end <= state.size && end <= MAX_HEAD ? end : 0;
}

static uint64_t load_word(const uint8_t *pos) {
    uint64_t word;
    memcpy(&word, pos, WORD);
    return word;
}

static void xor_bytes(uint8_t *to, const uint8_t *from, size_t size) {
    for (; size >= WORD; size -= WORD, to += WORD, from += WORD) {
        uint64_t word = load_word(to) ^ load_word(from);
        memcpy(to, &word, WORD);
    }
    while (size--) *to++ ^= *from++;
}

/* XOR the accepted ballot with the promised one, and each further stored id with the first one.
 * A second call undoes this. */
static void xor_repeats(uint8_t *head, size_t size) {
    size_t accepted = ballot_end(head, 0), first = ballot_end(head, accepted) + CONTENT_HEAD;
    if (read_u16(head + accepted) == read_u16(head))
        xor_bytes(head + accepted + LENGTH_SIZE, head + LENGTH_SIZE, read_u16(head));
    for (size_t at = first + CONTENT_ENTRY; at < size; at += CONTENT_ENTRY)
        xor_bytes(head + at, head + first, CONTENT_ENTRY);
}

static uint8_t *pack_word(uint8_t *out, const uint8_t *word) {
    uint8_t *bitmap = out++;
    unsigned bytes = 0;
#pragma GCC unroll 8
    for (int i = 0; i < WORD; i++) { /* without a branch, which would often be mispredicted */
        unsigned is_kept = (*out = word[i]) != 0;
        bytes |= is_kept << i;
        out += is_kept;
    }
    *bitmap = (uint8_t)bytes;
    return out;
}

size_t pack_head(uint8_t packed[MAX_PACKED_HEAD], Slice head) {
    uint8_t plain[MAX_HEAD + WORD], *out = packed, *words = NULL;
    assert(register_head_size(head) == head.size);
    memcpy(plain, head.ptr, head.size);
    memset(plain + head.size, 0, WORD);
    xor_repeats(plain, head.size);
    for (size_t at = 0; at < head.size; at += WORD) {
        if (at % GROUP == 0) *(words = out++) = 0;
        if (load_word(plain + at) == 0) continue;
        *words |= (uint8_t)(1 << at % GROUP / WORD);
        out = pack_word(out, plain + at);
    }
    return (size_t)(out - packed);
}

void unpack_head(uint8_t *head, size_t size, const uint8_t *packed) {
    memset(head, 0, size);
    for (size_t group = 0; group < size; group += GROUP)
        for (unsigned words = *packed++; words != 0; words &= words - 1) {
            uint8_t *word = head + group + WORD * __builtin_ctz(words);
            for (unsigned bytes = *packed++; bytes != 0; bytes &= bytes - 1)
                word[__builtin_ctz(bytes)] = *packed++;
        }
    xor_repeats(head, size);
}
