/* Takes the minter's answer to a read of clocks, as core/coordination/clock_read.py does. If
 * another owner has seen more, the slow path continues. */
#include "coordinator/coordinator.h"

int on_clocks(Group *group, uint32_t owner, Reader *reader, Slice payload) {
    group->messages[owner].held_body_at = (size_t)(reader->ptr - payload.ptr);
    if (read_array(reader) != group->count) return 0;
    for (size_t i = 0; i < group->count; i++) read_bytes(reader);
    bool is_usual = read_bool(reader) && read_bytes(reader).size == PUT_ID_SIZE;
    if (!is_usual || reader->failed || reader->ptr != reader->end) return 0;
    return (group->messages[owner].reply = to_bytes(payload)) != NULL ? 1 : -1;
}

static Reader clocks_of(const Group *group, uint32_t owner) {
    Slice reply = slice_of(group->messages[owner].reply);
    Reader reader = {reply.ptr + group->messages[owner].held_body_at, reply.ptr + reply.size,
                     false};
    read_array(&reader);
    return reader;
}

/* See `has_seen_all` in core/versions/tickets.py. Either clock may be absent. */
static bool has_seen_all(Slice own, Slice other) {
    State a, b;
    if (other.ptr == NULL || are_equal(own, other)) return true;
    return parse_state(&a, own.ptr != NULL ? own : (Slice){EMPTY_CLOCK, CLOCK_AT}) &&
           parse_state(&b, other) && includes(&a, &b, false);
}

bool take_clocks(Group *group) {
    uint8_t *tickets = allocate_for(group->req, group->count * PUT_ID_SIZE);
    if (tickets == NULL) return false;
    Reader own = clocks_of(group, 0);
    const uint8_t *first = own.end - PUT_ID_SIZE;
    for (size_t i = 0; i < group->count; i++, tickets += PUT_ID_SIZE) {
        Slice clock = row_at(group, i)->value = read_bytes(&own);
        if (clock.ptr != NULL && clock_end(clock.ptr, clock.size) != clock.size) return false;
        memcpy(tickets, first, PUT_ID_SIZE - 8);
        write_u64(tickets + PUT_ID_SIZE - 8, read_u64(first + PUT_ID_SIZE - 8) + i);
        row_at(group, i)->put_id = (Slice){tickets, PUT_ID_SIZE};
    }
    for (uint32_t owner = 1; owner < group->sent; owner++) {
        if (group->messages[owner].replied_at == 0) continue;
        Reader other = clocks_of(group, owner);
        for (size_t i = 0; i < group->count; i++)
            if (!has_seen_all(row_at(group, i)->value, read_bytes(&other))) return false;
    }
    return true;
}
