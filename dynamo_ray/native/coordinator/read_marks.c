/* Marks the puts of a get that are resent, or that most owners may lack, as
 * `GetRequest._mark_puts` does (rule effect-once). */
#include "coordinator/coordinator.h"

enum { MAX_NEW_MARKS = 4 }; /* each copies the state, so more are left to the slow path */

static void shift_index(uint8_t *at, size_t inserted) {
    if (read_u32(at) >= inserted) write_u32(at, read_u32(at) + 1);
}

/* Replace a state by a copy with the marker of a version's put. Returns false on error. */
static bool add_mark(Pending *req, Slice *bytes, const Version *version, bool is_resent) {
    uint8_t mark[WRITER_SIZE] = {0};
    memcpy(mark + NODE_ID_SIZE, put_id_of(version), PUT_ID_SIZE);
    memset(mark + NODE_ID_SIZE + PUT_ID_SIZE, SEEN_READ,
           WRITER_ID_SIZE - NODE_ID_SIZE - PUT_ID_SIZE);
    uint64_t time_ms = read_u64(version->fields + WALL_IN_VERSION) | is_resent;
    write_u64(mark + WRITER_ID_SIZE, Py_MAX(1, time_ms));
    State old = state_of(*bytes);
    size_t index = 0;
    while (index < old.writer_count && memcmp(writer_at(&old, index), mark, WRITER_ID_SIZE) < 0)
        index++;
    size_t at = CLOCK_AT + index * WRITER_SIZE;
    uint8_t *out = allocate_for(req, bytes->size + WRITER_SIZE);
    if (out == NULL) return false;
    memcpy(out, bytes->ptr, at);
    memcpy(out + at, mark, WRITER_SIZE);
    memcpy(out + at + WRITER_SIZE, bytes->ptr + at, bytes->size - at);
    write_u32(out + WRITERS_AT, (uint32_t)old.writer_count + 1);
    for (const uint8_t *dot = old.extra_dots; dot < old.versions; dot += EXTRA_DOT_SIZE)
        shift_index(out + WRITER_SIZE + (dot - old.head), index);
    FOR_EACH_VERSION(one, &old) shift_index(out + WRITER_SIZE + (one.fields - old.head), index);
    *bytes = (Slice){out, bytes->size + WRITER_SIZE};
    return true;
}

/* See `with_read_marks`. Returns 1 if done, 0 if the slow path is needed, and -1 on error. */
static int mark_state(Pending *req, Slice *bytes, uint64_t since_ms) {
    State state;
    size_t count = 0;
    if (!parse_state(&state, *bytes)) return 0;
    FOR_EACH_VERSION(version, &state) {
        const uint8_t *put_id = put_id_of(&version);
        bool is_young =
            !had_context(&version) && read_u64(version.fields + WALL_IN_VERSION) >= since_ms;
        bool is_resent = has_mark(&state, put_id);
        if (!is_young && !is_resent) continue;
        State marked = state_of(*bytes);
        if (has_seen_mark(&marked, put_id, SEEN_READ)) continue;
        if (has_seen_mark(&marked, put_id, SEEN_WITH_CONTEXT)) continue;
        if (++count > MAX_NEW_MARKS) return 0;
        if (!add_mark(req, bytes, &version, is_resent)) return -1;
    }
    return 1;
}

/* Marks sort before all real writers. */
static bool has_marks(Slice state) {
    return state.size >= CLOCK_AT + WRITER_SIZE && read_u64(state.ptr + CLOCK_AT) == 0;
}

int mark_puts(const Coordinator *coord, Pending *req) {
    bool is_minority = req->quorum < coord->unmarked_quorum;
    uint64_t young_ms = (uint64_t)Py_MAX(0, (int64_t)coord->wall_ms - coord->remember_ms);
    int rc = 1;
    for (const Group *group = req->groups; group < req->groups + req->group_count; group++)
        for (size_t i = 0; rc == 1 && i < group->count; i++) {
            Slice *state = &row_at(group, i)->value;
            if (state->ptr == NULL) continue;
            if (group->merged != NULL && group->merged[i].was_differing)
                rc = mark_state(req, state, 0);
            else if (is_minority || has_marks(*state))
                rc = mark_state(req, state, is_minority ? young_ms : UINT64_MAX);
        }
    return rc;
}
