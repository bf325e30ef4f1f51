/* A coordinator's fast path: handles simple puts and gets, from the client's request to the answer.
 *
 * The `ask` methods send Mint or Fetch messages to the owners. The `take` methods process the
 * owners' replies, and send Merge messages after a mint. `end` returns the answers for clients.
 *
 * This replaces core/coordination/coordinator.py while the owners are healthy and reply as
 * expected. Otherwise the request is handed over to the slow path: `end` reports the messages sent
 * and received so far, and the state machines continue from there. */
#include "functions.h"

#include <structmember.h>

#include "calls.h"
#include "clients.h"
#include "frames.h"
#include "state.h"
#include "timing.h"

enum { MOST_COPIES = 8, MOST_PACES = 64, MINT_KEYS_MOST = 64, KEY_COST = 1024, SEAL_SIZE = 18 };
static const uint8_t EMPTY_CLOCK[CLOCK_AT] = {1};

/* The route of a key: its healthy owners, in order. Keys with the same owners share a route. */
typedef struct {
    uint8_t epoch[EPOCH_SIZE];
    uint32_t copies, owners[MOST_COPIES]; /* indexes into Front.lines; the first owner mints */
    enum { GETS, SLOPPY, ALL } takes;     /* accepts only gets, sloppy puts too, or all requests */
} Route;

/* The connection to one node. Messages are buffered, and sent together by `end`. */
typedef struct {
    PyObject *connection; /* NULL while disconnected */
    Buffer out;
    Calls calls;
    uint64_t last;     /* id of the last call; valid while `is_open` */
    int64_t clock_ms;  /* the node's current time */
    /* The node must start a mint within `begin_s` seconds, and the reply counts as late after
     * `late_s` seconds. core/coordination/speculation.py computes both. */
    double begin_s, late_s;
    bool is_open;
    uint32_t minted;   /* mints since the last `paces` call; `took_s` has the first latencies */
    float took_s[MOST_PACES];
} Line;

typedef struct Asked Asked;

/* The keys of a request that share a route. */
struct Group {
    Asked *asked;
    const Route *route;
    const uint32_t *rows;
    size_t count;
    PyObject *reply; /* the first reply's payload; the rows' states point into it */
    size_t said_at;  /* offset in `reply` from which all Fetched replies must be identical */
    uint32_t sent, replies;
    struct {
        uint64_t call;
        double replied_at; /* 0 until the reply arrives */
    } messages[MOST_COPIES]; /* by the owner's index in the route */
};

struct Asked {
    Asked *before, *after;
    PyObject *given, *source; /* caller's handle for the request; owner of the rows' bytes */
    uint64_t call;            /* the client's call id, or 0 if the request was not a frame */
    Piece payload;            /* the request's encoded payload, if it came as a frame */
    double began, deadline, answered_at;
    bool is_put, is_answered, is_left;
    uint32_t wanted;
    size_t open, unfinished; /* groups that still lack a quorum; groups that lack any reply */
    size_t count, group_count;
    Row *rows; /* each row's `value` is replaced by the state that an owner returns */
    uint32_t *order;
    Group groups[];
};

typedef struct {
    Asked *first, *last;
} Chain;

/* Metrics for either gets or puts. `begun` holds the start times of answered requests until `end`
 * records their latencies in `took`. */
typedef struct {
    uint64_t keys;
    Times took;
    Buffer begun;
} Ends;

typedef struct {
    PyObject_HEAD
    Line *lines;
    size_t line_count;
    Route *routes;
    size_t route_count;
    uint32_t *route_of, partitions; /* `route_of` maps a partition to its route */
    uint32_t *met, *in_order;       /* current request: row count per route; routes in use */
    Sealing sealing;
    uint8_t seal_head[2];
    Bounds bounds;
    uint32_t usual_r, usual_w; /* default quorum sizes */
    double linger_s, now;
    uint64_t wall_ms;
    Chain open, left;
    size_t under_way, unanswered;
    Ends gets, puts;
    PyObject *answers;
    PyObject *clock, *wall, *tell; /* time sources; callback for the result of `end` */
    ClientRequest looked_at;
    Buffer body, seals;
} Front;

static PyObject *send_now, *open_calls, *abort_now; /* methods of wire/connections.py */
static PyObject *deadline;                         /* attribute of Begun: core/coordination/takeover.py */

/* ---- requests */

static void link_last(Chain *chain, Asked *asked) {
    asked->before = chain->last;
    asked->after = NULL;
    *(chain->last != NULL ? &chain->last->after : &chain->first) = asked;
    chain->last = asked;
}

static void unlink_from(Chain *chain, Asked *asked) {
    *(asked->before != NULL ? &asked->before->after : &chain->first) = asked->after;
    *(asked->after != NULL ? &asked->after->before : &chain->last) = asked->before;
}

/* Free a request, and stop waiting for its calls. */
static void drop(Front *front, Asked *asked) {
    front->under_way--;
    if (!asked->is_answered) front->unanswered--;
    for (size_t g = 0; g < asked->group_count; g++) {
        Group *group = &asked->groups[g];
        for (uint32_t i = 0; i < group->sent; i++)
            if (group->messages[i].replied_at == 0)
                forget_call(&front->lines[group->route->owners[i]].calls, group->messages[i].call);
        Py_XDECREF(group->reply);
    }
    Py_DECREF(asked->given);
    Py_DECREF(asked->source);
    PyMem_Free(asked);
}

/* Queue a request for handover to the slow path, which happens at the next `end`. */
static void leave(Front *front, Asked *asked) {
    asked->is_left = true;
    unlink_from(&front->open, asked);
    link_last(&front->left, asked);
}

/* ---- connections to nodes */

/* Prepare a connection for sending. Returns false if it is busy or closed, or on error. */
static bool open_line(Line *line) {
    if (line->is_open) return true;
    if (line->connection == NULL) return false;
    PyObject *told = PyObject_CallMethodNoArgs(line->connection, open_calls);
    if (told == NULL) return false;
    if (told != Py_None) {
        unsigned long long last;
        long long clock_ms;
        if (PyArg_ParseTuple(told, "KL", &last, &clock_ms) && clock_ms >= 0) {
            line->last = last;
            line->clock_ms = clock_ms;
            line->is_open = true;
        }
    }
    Py_DECREF(told);
    return line->is_open;
}

/* Flush the buffered messages to all nodes. If a send fails, abort that connection, because its
 * call ids must not be reused. The state machines then learn that the calls were not sent. */
static bool close_lines(Front *front) {
    bool is_well = true;
    for (size_t i = 0; i < front->line_count; i++) {
        Line *line = &front->lines[i];
        if (!line->is_open) continue;
        line->is_open = false;
        if (line->out.size == 0) continue;
        PyObject *connection = Py_NewRef(line->connection);
        PyObject *frames =
            PyBytes_FromStringAndSize((const char *)line->out.at, (Py_ssize_t)line->out.size);
        PyObject *last = PyLong_FromUnsignedLongLong(line->last), *done = NULL;
        clear_buffer(&line->out);
        if (frames != NULL && last != NULL)
            done = PyObject_CallMethodObjArgs(connection, send_now, frames, last, NULL);
        Py_XDECREF(frames);
        Py_XDECREF(last);
        if (done == NULL) {
            PyErr_WriteUnraisable(connection);
            done = PyObject_CallMethodNoArgs(connection, abort_now);
        }
        Py_DECREF(connection);
        Py_XDECREF(done);
        is_well = is_well && done != NULL;
    }
    return is_well;
}

/* Write the fields of a message that precede its keys. The message expires after `timeout_s`. */
static size_t begin_message(Line *line, Group *group, size_t fields, uint64_t kind,
                            double timeout_s) {
    size_t start = begin_frame(&line->out, fields, line->last + 2, kind);
    put_uint(&line->out, (uint64_t)(line->clock_ms + (int64_t)(timeout_s * 1000)));
    put_bytes(&line->out, group->route->epoch, EPOCH_SIZE);
    return start;
}

/* Finish a message and record its call. If out of memory, discard it and return false. */
static bool end_message(Line *line, Group *group, uint32_t place, size_t start) {
    if (!end_frame(&line->out, start) || !note_call(&line->calls, line->last + 2, group, place)) {
        line->out.size = start;
        line->out.failed = false;
        return false;
    }
    line->last += 2;
    group->messages[place].call = line->last;
    group->messages[place].replied_at = 0;
    group->sent++;
    return true;
}

/* ---- messages to nodes; core/messages/messages.py defines their columns */

static void put_keys(Buffer *out, const Group *group) {
    const Row *rows = group->asked->rows;
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) {
        const Piece *key = &rows[group->rows[i]].key;
        put_bytes(out, key->at, key->size);
    }
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) put_uint(out, rows[group->rows[i]].partition);
}

/* Write each row's `value`, which is a value for a Mint and a state for a Merge. */
static void put_values(Buffer *out, const Group *group) {
    const Row *rows = group->asked->rows;
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) {
        const Piece *value = &rows[group->rows[i]].value;
        put_bytes(out, value->at, value->size);
    }
}

static bool send_mint(Front *front, Group *group) {
    Line *line = &front->lines[group->route->owners[0]];
    double left_s = group->asked->deadline - front->now;
    /* Leave enough time to try another owner if this one is slow. */
    bool has_another = group->route->copies > 1 && group->count <= MINT_KEYS_MOST;
    if (has_another && line->begin_s < left_s) left_s = line->begin_s;
    size_t start = begin_message(line, group, 11, MINT, left_s);
    Buffer *out = &line->out;
    put_keys(out, group);
    put_values(out, group);
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) put_bytes(out, NULL, 0); /* no context */
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++)
        put_bytes(out, group->asked->rows[group->rows[i]].put_id.at, PUT_ID_SIZE);
    put_array(out, group->count);
    for (size_t i = 0; i < group->count; i++) put_uint(out, 0); /* no TTL */
    put_bytes(out, EMPTY_CLOCK, 0);                             /* no hint */
    return end_message(line, group, 0, start);
}

static bool send_merges(Front *front, Group *group) {
    Buffer *body = &front->body;
    clear_buffer(body);
    put_keys(body, group);
    put_values(body, group);
    put_bytes(body, EMPTY_CLOCK, 0); /* no hint */
    put_bool(body, false);           /* the reply need not wait for an fsync */
    double left_s = group->asked->deadline - front->now;
    for (uint32_t i = 1; i < group->route->copies; i++) {
        Line *line = &front->lines[group->route->owners[i]];
        size_t start =
            begin_message(line, group, 9, MERGE, (left_s > 0 ? left_s : 0) + front->linger_s);
        uint8_t *at = body->failed ? NULL : room_for(&line->out, body->size);
        if (at == NULL) {
            line->out.size = start;
            line->out.failed = false;
            return false;
        }
        memcpy(at, body->at, body->size);
        line->out.size += body->size;
        if (!end_message(line, group, i, start)) return false;
    }
    return true;
}

static bool send_fetches(Front *front, Group *group) {
    double left_s = group->asked->deadline - front->now;
    for (uint32_t i = 0; i < group->route->copies; i++) {
        Line *line = &front->lines[group->route->owners[i]];
        size_t start = begin_message(line, group, 6, FETCH, left_s);
        put_keys(&line->out, group);
        if (!end_message(line, group, i, start)) return false;
    }
    return true;
}

/* ---- answers */

/* The clock of a key's state: the state without its versions. */
typedef struct {
    uint8_t head[CLOCK_AT];
    Piece rest;
} Clock;

static Clock clock_of(const Piece *state) {
    Clock clock = {.rest = {NULL, 0}};
    memcpy(clock.head, EMPTY_CLOCK, CLOCK_AT);
    if (state->at != NULL) {
        memcpy(clock.head, state->at, VERSIONS_AT);
        clock.rest.at = state->at + CLOCK_AT;
        clock.rest.size = clock_end(state->at, state->size) - CLOCK_AT;
    }
    return clock;
}

static void seal_row(uint8_t out[16], const Front *front, const Row *row) {
    uint8_t length[4];
    Clock clock = clock_of(&row->value);
    write_u32(length, (uint32_t)row->key.size);
    const uint8_t *const pieces[4] = {length, row->key.at, clock.head, clock.rest.at};
    const size_t sizes[4] = {sizeof length, row->key.size, CLOCK_AT, clock.rest.size};
    seal_16(out, &front->sealing, pieces, sizes, 4);
}

/* Copy the input of a row's seal into a hash block. Returns its size, or 0 if it is too long. */
static size_t fill_block(uint8_t block[HASH_BLOCK], const Row *row) {
    Clock clock = clock_of(&row->value);
    size_t size = 4 + row->key.size + CLOCK_AT + clock.rest.size;
    if (size > HASH_BLOCK) return 0;
    write_u32(block, (uint32_t)row->key.size);
    memcpy(block + 4, row->key.at, row->key.size);
    memcpy(block + 4 + row->key.size, clock.head, CLOCK_AT);
    if (clock.rest.size) memcpy(block + size - clock.rest.size, clock.rest.at, clock.rest.size);
    memset(block + size, 0, HASH_BLOCK - size);
    return size;
}

/* Compute each row's seal, a MAC of its key and clock, into `front->seals`. False on error. */
static bool seal_rows(Front *front, const Asked *asked) {
    uint8_t blocks[HASH_LANES][HASH_BLOCK], made[HASH_LANES][16];
    size_t sizes[HASH_LANES];
    clear_buffer(&front->seals);
    uint8_t *at = room_for(&front->seals, asked->count * SEAL_SIZE);
    if (at == NULL) return PyErr_NoMemory() != NULL;
    for (size_t first = 0, many; first < asked->count; first += many) {
        bool do_fit = asked->count - first >= HASH_LANES;
        for (size_t i = 0; do_fit && i < HASH_LANES; i++)
            do_fit = (sizes[i] = fill_block(blocks[i], &asked->rows[first + i])) > 0;
        many = do_fit ? HASH_LANES : 1;
        if (do_fit) hash_16_of_4(made, &front->sealing, (const uint8_t(*)[HASH_BLOCK])blocks, sizes);
        else seal_row(made[0], front, &asked->rows[first]);
        for (size_t i = 0; i < many; i++, at += SEAL_SIZE) {
            memcpy(at, front->seal_head, sizeof front->seal_head);
            memcpy(at + sizeof front->seal_head, made[i], sizeof made[i]);
        }
    }
    return true;
}

static const uint8_t *seal_of(const Front *front, size_t row) { return front->seals.at + row * SEAL_SIZE; }

/* Return the size of the context that a client receives: a seal followed by the clock. */
static size_t token_size(const Clock *clock) { return SEAL_SIZE + CLOCK_AT + clock->rest.size; }

static void write_token(uint8_t *at, const uint8_t *seal, const Clock *clock) {
    memcpy(at, seal, SEAL_SIZE);
    memcpy(at + SEAL_SIZE, clock->head, CLOCK_AT);
    if (clock->rest.size) memcpy(at + SEAL_SIZE + CLOCK_AT, clock->rest.at, clock->rest.size);
}

/* Return the whole context (seal and clock) as bytes if `is_whole`, otherwise only the seal. */
static PyObject *shown_token(const uint8_t *seal, const Piece *state, bool is_whole) {
    if (!is_whole) return PyBytes_FromStringAndSize((const char *)seal, SEAL_SIZE);
    Clock clock = clock_of(state);
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)token_size(&clock));
    if (made != NULL) write_token((uint8_t *)PyBytes_AS_STRING(made), seal, &clock);
    return made;
}

/* Return the columns of a PutDone (contexts) or a GetDone (states and seals). */
static PyObject *answer_columns(Front *front, const Asked *asked) {
    PyObject *states = PyList_New(asked->is_put ? 0 : (Py_ssize_t)asked->count);
    PyObject *seals = PyList_New((Py_ssize_t)asked->count), *columns = NULL;
    bool is_well = states != NULL && seals != NULL && seal_rows(front, asked);
    for (size_t i = 0; is_well && i < asked->count; i++) {
        const Piece *state = &asked->rows[i].value;
        PyObject *seal = shown_token(seal_of(front, i), state, asked->is_put);
        is_well = seal != NULL;
        if (is_well) PyList_SET_ITEM(seals, (Py_ssize_t)i, seal);
        if (!is_well || asked->is_put) continue;
        PyObject *shown = state->at == NULL ? Py_NewRef(Py_None)
                                            : PyBytes_FromStringAndSize((const char *)state->at,
                                                                        (Py_ssize_t)state->size);
        is_well = shown != NULL;
        if (is_well) PyList_SET_ITEM(states, (Py_ssize_t)i, shown);
    }
    if (is_well)
        columns = asked->is_put ? PyTuple_Pack(1, seals) : PyTuple_Pack(2, states, seals);
    Py_XDECREF(states);
    Py_XDECREF(seals);
    return columns;
}

/* Return the frame of a PutDone or GetDone, for a request that came in a frame. */
static PyObject *answer_frame(Front *front, const Asked *asked) {
    Buffer *out = &front->body;
    if (!seal_rows(front, asked)) return NULL;
    clear_buffer(out);
    size_t start = begin_frame(out, asked->is_put ? 4 : 6, asked->call,
                               asked->is_put ? PUT_DONE : GET_DONE);
    if (!asked->is_put) {
        put_array(out, asked->count);
        for (size_t i = 0; i < asked->count; i++)
            put_bytes(out, asked->rows[i].value.at, asked->rows[i].value.size);
    }
    put_array(out, asked->count);
    for (size_t i = 0; i < asked->count; i++) {
        if (!asked->is_put) {
            put_bytes(out, seal_of(front, i), SEAL_SIZE);
            continue;
        }
        Clock clock = clock_of(&asked->rows[i].value);
        size_t size = token_size(&clock);
        put_bytes_head(out, size);
        uint8_t *at = room_for(out, size);
        if (at == NULL) break;
        write_token(at, seal_of(front, i), &clock);
        out->size += size;
    }
    if (!asked->is_put) put_bool(out, false); /* no stand-in was involved */
    put_array(out, 0);                        /* no failures */
    if (!end_frame(out, start)) return PyErr_NoMemory();
    return PyBytes_FromStringAndSize((const char *)out->at, (Py_ssize_t)out->size);
}

/* Return the tuple (caller's handle, bytes of states read, key count, answer) for a request. */
static PyObject *answer_of(Front *front, const Asked *asked) {
    size_t found = 0;
    for (size_t i = 0; !asked->is_put && i < asked->count; i++) found += asked->rows[i].value.size;
    PyObject *done = asked->call ? answer_frame(front, asked) : answer_columns(front, asked);
    return done == NULL ? NULL
                        : Py_BuildValue("OnnN", asked->given, (Py_ssize_t)found,
                                        (Py_ssize_t)asked->count, done);
}

/* Return whether a clock marks a put as replaced, which can hide versions (versions/repeats.py).
 * Marks are encoded as writers with an all-zero node id, so they sort first. */
static bool may_hide(const uint8_t *state, size_t end) {
    enum { NODE_SIZE = 8, ENDING_AT = 24, ENDING_SIZE = 6 };
    static const uint8_t no_node[NODE_SIZE], replaced[] = {255, 255, 255, 255, 255, 255};
    for (size_t at = CLOCK_AT; at + WRITER_SIZE <= end; at += WRITER_SIZE) {
        if (memcmp(state + at, no_node, NODE_SIZE) != 0) return false;
        if (memcmp(state + at + ENDING_AT, replaced, ENDING_SIZE) == 0) return true;
    }
    return false;
}

/* Return whether a state can go to the client unfiltered: no version is hidden or expired. */
static bool shows_all(const uint8_t *state, size_t size, uint64_t wall_ms) {
    size_t at = clock_end(state, size);
    if (at == 0 || may_hide(state, at)) return false;
    for (uint32_t count = read_u32(state + VERSIONS_AT); count; count--) {
        if (size - at < VERSION_SIZE) return false;
        uint64_t ends_ms = read_u64(state + at + EXPIRY_IN_VERSION);
        uint32_t length = read_u32(state + at + LENGTH_IN_VERSION);
        at += VERSION_SIZE;
        if ((ends_ms && ends_ms <= wall_ms) || size - at < length) return false;
        at += length;
    }
    return at == size;
}

static bool are_shown(const Front *front, const Asked *asked) {
    for (size_t i = 0; i < asked->count; i++) {
        const Piece *state = &asked->rows[i].value;
        if (state->at != NULL && !shows_all(state->at, state->size, front->wall_ms)) return false;
    }
    return true;
}

/* Count an answered request. Its latency is measured when the answer is sent. */
static void note_end(Front *front, const Asked *asked) {
    Ends *ends = asked->is_put ? &front->puts : &front->gets;
    uint8_t *at = room_for(&ends->begun, sizeof asked->began);
    ends->keys += asked->count;
    if (at == NULL) { /* out of memory: record the latency now, which is close enough */
        ends->begun.failed = false;
        note_times(&ends->took, front->now - asked->began, 1);
        return;
    }
    memcpy(at, &asked->began, sizeof asked->began);
    ends->begun.size += sizeof asked->began;
}

static void time_ends(Ends *ends, double now) {
    for (size_t at = 0; at < ends->begun.size; at += sizeof(double)) {
        double began;
        memcpy(&began, ends->begun.at + at, sizeof began);
        note_times(&ends->took, now - began, 1);
    }
    ends->begun.size = 0;
}

/* Record the latencies of the requests whose answers are about to be sent. */
static void note_leaving(Front *front) {
    PyObject *told = front->clock == NULL ? NULL : PyObject_CallNoArgs(front->clock);
    double now = told == NULL ? front->now : PyFloat_AsDouble(told);
    Py_XDECREF(told);
    if (PyErr_Occurred()) {
        PyErr_Clear();
        now = front->now;
    }
    time_ends(&front->gets, now);
    time_ends(&front->puts, now);
}

/* Record that a group has reached its quorum, and build the answer once all groups have. Returns
 * false if the slow path must answer instead; an exception may then be set. */
static bool answer(Front *front, Asked *asked) {
    if (--asked->open) return true;
    PyObject *told = NULL;
    if (asked->is_put || are_shown(front, asked)) told = answer_of(front, asked);
    if (told == NULL || PyList_Append(front->answers, told)) {
        Py_XDECREF(told);
        asked->open++;
        return false;
    }
    Py_DECREF(told);
    asked->is_answered = true;
    asked->answered_at = front->now;
    front->unanswered--;
    note_end(front, asked);
    return true;
}

/* ---- replies: handlers return 1 if done, 0 if the slow path is needed, and -1 on error */

/* Copy a reply's payload, and redirect the rows' state pointers into the copy. */
static bool keep(Group *group, const uint8_t *payload, size_t size) {
    group->reply = PyBytes_FromStringAndSize((const char *)payload, (Py_ssize_t)size);
    if (group->reply == NULL) return false;
    const uint8_t *copy = (const uint8_t *)PyBytes_AS_STRING(group->reply);
    for (size_t i = 0; i < group->count; i++) {
        Piece *state = &group->asked->rows[group->rows[i]].value;
        if (state->at != NULL) state->at = copy + (state->at - payload);
    }
    return true;
}

static int on_minted(Front *front, Group *group, Reader *reader, const uint8_t *payload) {
    if (read_array(reader) != group->count) return 0;
    for (size_t i = 0; i < group->count; i++) {
        Piece state = read_bytes(reader);
        if (reader->bad || state.at == NULL || clock_end(state.at, state.size) == 0) return 0;
        group->asked->rows[group->rows[i]].value = state;
    }
    /* Expect no contexts (each equals its state's clock) and no refused keys. */
    if (read_array(reader) != 0 || read_array(reader) != 0) return 0;
    if (reader->bad || reader->at != reader->end) return 0;
    for (uint32_t i = 1; i < group->route->copies; i++)
        if (!open_line(&front->lines[group->route->owners[i]])) return PyErr_Occurred() ? -1 : 0;
    return keep(group, payload, (size_t)(reader->end - payload)) ? 1 : -1;
}

static int on_fetched(Group *group, Reader *reader, const uint8_t *payload) {
    size_t said_at = (size_t)(reader->at - payload), size = left(reader);
    if (group->reply != NULL) { /* all replies must be equal */
        const char *first = PyBytes_AS_STRING(group->reply) + group->said_at;
        return size == (size_t)PyBytes_GET_SIZE(group->reply) - group->said_at &&
               memcmp(first, reader->at, size) == 0;
    }
    if (read_array(reader) != group->count) return 0;
    for (size_t i = 0; i < group->count; i++) {
        Piece state = read_bytes(reader);
        if (reader->bad) return 0;
        if (state.at != NULL && clock_end(state.at, state.size) == 0) return 0;
        group->asked->rows[group->rows[i]].value = state;
    }
    /* The flag is false if the node may lack some of the partition's data. */
    if (!read_bool(reader) || reader->bad || reader->at != reader->end) return 0;
    group->said_at = said_at;
    return keep(group, payload, said_at + size) ? 1 : -1;
}

static void note_pace(Front *front, Line *line, const Asked *asked) {
    if (line->minted < MOST_PACES) line->took_s[line->minted] = (float)(front->now - asked->began);
    line->minted++;
}

/* Process a node's reply to `call`. The reader is positioned just after the call id. */
static int on_reply(Front *front, Line *line, Call call, size_t fields, Reader *reader,
                    const uint8_t *payload) {
    Group *group = call.group;
    Asked *asked = group->asked;
    uint64_t kind = read_uint(reader);
    int done = 0;
    if (!asked->is_put)
        done = fields == 4 && kind == FETCHED ? on_fetched(group, reader, payload) : 0;
    else if (call.place == 0)
        done = fields == 5 && kind == MINTED ? on_minted(front, group, reader, payload) : 0;
    else
        done = fields == 2 && kind == MERGED && !reader->bad && reader->at == reader->end;
    if (done != 1) return done;
    forget_call(&line->calls, call.number);
    group->messages[call.place].replied_at = front->now;
    group->replies++;
    bool is_well = true;
    if (asked->is_put && call.place == 0) {
        note_pace(front, line, asked);
        is_well = send_merges(front, group);
    }
    if (is_well && group->replies == asked->wanted) is_well = answer(front, asked);
    if (!is_well) { /* the slow path continues the request, including this reply */
        PyErr_Clear();
        leave(front, asked);
    } else if (group->replies == group->route->copies && --asked->unfinished == 0) {
        unlink_from(&front->open, asked);
        drop(front, asked);
    }
    return 1;
}

static int take(Front *front, Line *line, const uint8_t *payload, size_t size) {
    Reader reader = {payload, payload + size, false};
    size_t fields = read_array(&reader);
    uint64_t number = read_uint(&reader);
    const Call *call = reader.bad ? NULL : find_call(&line->calls, number);
    int done = 0;
    if (call != NULL && !call->group->asked->is_left) {
        Asked *asked = call->group->asked;
        done = on_reply(front, line, *call, fields, &reader, payload);
        if (done != 1) leave(front, asked);
    }
    return done;
}

/* Parse the arguments of `take` and `take_frames`: a connection index and the received bytes. */
static Line *line_and_bytes(Front *front, PyObject *const *args, Py_ssize_t count,
                            Py_buffer *bytes) {
    size_t at = count == 2 ? PyLong_AsSize_t(args[0]) : front->line_count;
    if (PyErr_Occurred()) return NULL;
    if (at >= front->line_count) {
        PyErr_SetString(PyExc_IndexError,
            "expected a valid connection index and the received bytes");
        return NULL;
    }
    return PyObject_GetBuffer(args[1], bytes, PyBUF_SIMPLE) ? NULL : &front->lines[at];
}

static PyObject *front_take(Front *front, PyObject *const *args, Py_ssize_t count) {
    Py_buffer bytes;
    Line *line = line_and_bytes(front, args, count, &bytes);
    if (line == NULL) return NULL;
    int done = take(front, line, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return done < 0 ? NULL : PyBool_FromLong(done);
}

static PyObject *front_take_frames(Front *front, PyObject *const *args, Py_ssize_t count) {
    Py_buffer bytes;
    Line *line = line_and_bytes(front, args, count, &bytes);
    if (line == NULL) return NULL;
    const uint8_t *at = bytes.buf, *end = at + bytes.len;
    Piece payload;
    int done = 1;
    while (done == 1 && (payload = payload_at(at, (size_t)(end - at))).at != NULL) {
        done = take(front, line, payload.at, payload.size);
        if (done == 1) at = payload.at + payload.size;
    }
    size_t taken = (size_t)(at - (const uint8_t *)bytes.buf);
    PyBuffer_Release(&bytes);
    return done < 0 ? NULL : PyLong_FromSize_t(taken);
}

/* ---- starting requests: keys are grouped by route, in order of first appearance */

/* Map a key's MD5 digest to its partition: floor(digest / 2^128 * number of partitions). */
static uint32_t partition_of(const Front *front, const uint8_t digest[16]) {
    uint64_t carry = 0;
    for (int i = 12; i >= 0; i -= 4)
        carry = (read_u32(digest + i) * (uint64_t)front->partitions + carry) >> 32;
    return (uint32_t)carry;
}

static void find_partitions(const Front *front, Row *rows, size_t count) {
    uint8_t digests[MD5_LANES][16];
    const uint8_t *at[MD5_LANES];
    size_t size[MD5_LANES];
    for (size_t first = 0, many; first < count; first += many) {
        bool are_short = count - first >= MD5_LANES;
        for (size_t i = 0; are_short && i < MD5_LANES; i++) {
            at[i] = rows[first + i].key.at;
            size[i] = rows[first + i].key.size;
            are_short = size[i] <= MD5_SHORT;
        }
        many = are_short ? MD5_LANES : 1;
        if (are_short) md5_16_of_8(digests, at, size);
        else md5_16(digests[0], rows[first].key.at, rows[first].key.size);
        for (size_t i = 0; i < many; i++) rows[first + i].partition = partition_of(front, digests[i]);
    }
}

/* Count the current request's keys per route. Returns the number of routes in use, or 0 if one of
 * them has no healthy owner. */
static size_t route_rows(Front *front) {
    size_t groups = 0;
    for (size_t r = 0; r < front->route_count; r++) front->met[r] = 0;
    find_partitions(front, front->looked_at.rows, front->looked_at.count);
    for (size_t i = 0; i < front->looked_at.count; i++) {
        uint32_t route = front->route_of[front->looked_at.rows[i].partition];
        if (front->routes[route].copies == 0) return 0;
        if (front->met[route]++ == 0) front->in_order[groups++] = route;
    }
    return groups;
}

/* Allocate the current request and group its rows by route. Returns NULL if out of memory. */
static Asked *asked_of(const Front *front, size_t groups) {
    size_t count = front->looked_at.count;
    size_t head = sizeof(Asked) + groups * sizeof(Group);
    Asked *asked = PyMem_Malloc(head + count * (sizeof(Row) + sizeof(uint32_t)));
    if (asked == NULL) return NULL;
    memset(asked, 0, head);
    asked->rows = (Row *)((uint8_t *)asked + head);
    asked->order = (uint32_t *)(asked->rows + count);
    asked->count = count;
    asked->group_count = asked->open = asked->unfinished = groups;
    memcpy(asked->rows, front->looked_at.rows, count * sizeof(Row));
    uint32_t *next = asked->order;
    for (size_t g = 0; g < groups; g++) {
        uint32_t route = front->in_order[g];
        Group *group = &asked->groups[g];
        group->asked = asked;
        group->route = &front->routes[route];
        group->rows = next;
        group->count = front->met[route];
        next += group->count;
        front->met[route] = (uint32_t)(group->rows - asked->order); /* now a write cursor */
    }
    for (size_t i = 0; i < count; i++)
        asked->order[front->met[front->route_of[asked->rows[i].partition]]++] = (uint32_t)i;
    return asked;
}

static bool send_all(Front *front, Asked *asked) {
    for (size_t g = 0; g < asked->group_count; g++) {
        Group *group = &asked->groups[g];
        if (!(asked->is_put ? send_mint(front, group) : send_fetches(front, group))) return false;
    }
    return true;
}

/* Build the request that was just parsed. Returns NULL if it needs the slow path, or on error. */
static Asked *prepare(Front *front, uint64_t *weight) {
    const ClientRequest *request = &front->looked_at;
    uint32_t usual = request->is_put ? front->usual_w : front->usual_r;
    uint32_t wanted = request->wanted ? request->wanted : usual;
    size_t groups = front->partitions ? route_rows(front) : 0;
    for (size_t g = 0; g < groups; g++) {
        const Route *route = &front->routes[front->in_order[g]];
        bool is_plain = wanted <= route->copies;
        if (request->is_put)
            is_plain = is_plain && route->takes >= (request->is_strict ? ALL : SLOPPY);
        for (uint32_t i = 0; is_plain && i < (request->is_put ? 1 : route->copies); i++)
            is_plain = open_line(&front->lines[route->owners[i]]);
        if (!is_plain) return NULL;
    }
    Asked *asked = groups ? asked_of(front, groups) : NULL;
    if (asked == NULL) return NULL;
    asked->is_put = request->is_put;
    asked->wanted = wanted;
    asked->began = front->now;
    *weight = 0;
    for (size_t i = 0; i < asked->count; i++) *weight += KEY_COST + asked->rows[i].value.size;
    return asked;
}

/* Send a request's first messages. `given` is the caller's handle, which is returned with the
 * answer. Returns false with an exception set if `given.deadline` is not a number. */
static bool start(Front *front, Asked *asked, PyObject *given, PyObject *source) {
    PyObject *until = PyObject_GetAttr(given, deadline);
    asked->deadline = until == NULL ? -1 : PyFloat_AsDouble(until);
    Py_XDECREF(until);
    if (PyErr_Occurred()) {
        PyMem_Free(asked);
        return false;
    }
    asked->given = Py_NewRef(given);
    asked->source = Py_NewRef(source);
    front->under_way++;
    front->unanswered++;
    link_last(&front->open, asked);
    if (!send_all(front, asked)) leave(front, asked); /* out of memory: use the slow path */
    return true;
}

/* ask(given, columns, is_put, is_strict, wanted): the returned weight, for admission control, is
 * KEY_COST per key plus the size of the values. */
static PyObject *front_ask(Front *front, PyObject *args) {
    PyObject *given, *columns;
    int is_put, is_strict;
    ClientRequest *request = &front->looked_at;
    if (!PyArg_ParseTuple(args, "OO!ppI", &given, &PyTuple_Type, &columns, &is_put, &is_strict,
                          &request->wanted))
        return NULL;
    request->is_put = is_put;
    request->is_strict = is_strict;
    uint64_t weight = 0;
    Asked *asked = read_client_columns(request, &front->bounds, columns) ? prepare(front, &weight)
                                                                         : NULL;
    if (asked == NULL) return PyErr_Occurred() ? NULL : PyLong_FromLong(0);
    PyObject *told = PyLong_FromUnsignedLongLong(weight);
    if (told == NULL) PyMem_Free(asked);
    if (told == NULL || !start(front, asked, given, columns)) {
        Py_XDECREF(told);
        return NULL;
    }
    return told;
}

/* Start the request in `payload`. Returns 1 if started, 0 for the slow path, and -1 on error. */
static int ask_frame(Front *front, PyObject *admit, PyObject *source, Piece payload) {
    ClientRequest *request = &front->looked_at;
    uint64_t weight = 0;
    if (!read_client_frame(request, &front->bounds, payload.at, payload.size)) return 0;
    Asked *asked = prepare(front, &weight);
    if (asked == NULL) return PyErr_Occurred() ? -1 : 0;
    asked->call = request->call;
    asked->payload = payload;
    PyObject *given = PyObject_CallFunction(
        admit, "KOKK", (unsigned long long)request->call, request->is_put ? Py_True : Py_False,
        (unsigned long long)weight, (unsigned long long)request->expires_ms);
    if (given == NULL || given == Py_None) { /* not admitted yet, or expired */
        PyMem_Free(asked);
        Py_XDECREF(given);
        return given == NULL ? -1 : 0;
    }
    bool is_well = start(front, asked, given, source);
    Py_DECREF(given);
    return is_well ? 1 : -1;
}

/* ask_frames(admit, chunk): stops at the first request that is not simple, or for which the
 * callback `admit` returns None. */
static PyObject *front_ask_frames(Front *front, PyObject *const *args, Py_ssize_t count) {
    if (count != 2 || !PyBytes_CheckExact(args[1])) {
        PyErr_SetString(PyExc_TypeError, "ask_frames() takes a callable and a bytes object");
        return NULL;
    }
    const uint8_t *begin = (const uint8_t *)PyBytes_AS_STRING(args[1]), *at = begin;
    const uint8_t *end = at + PyBytes_GET_SIZE(args[1]);
    Piece payload;
    int done = 1;
    while (done == 1 && (payload = payload_at(at, (size_t)(end - at))).at != NULL) {
        done = ask_frame(front, args[0], args[1], payload);
        if (done == 1) at = payload.at + payload.size;
    }
    return done < 0 ? NULL : PyLong_FromSize_t((size_t)(at - begin));
}

/* ask_payload(admit, payload): the caller must have verified the frame's checksum. */
static PyObject *front_ask_payload(Front *front, PyObject *const *args, Py_ssize_t count) {
    if (count != 2) {
        PyErr_SetString(PyExc_TypeError, "ask_payload() takes 2 arguments: admit and payload");
        return NULL;
    }
    PyObject *copy = PyBytes_FromObject(args[1]);
    if (copy == NULL) return NULL;
    Piece payload = {(const uint8_t *)PyBytes_AS_STRING(copy), (size_t)PyBytes_GET_SIZE(copy)};
    int done = ask_frame(front, args[0], copy, payload);
    Py_DECREF(copy);
    return done < 0 ? NULL : PyBool_FromLong(done);
}

/* ---- the interface for Python */

static PyObject *front_begin(Front *front, PyObject *const *args, Py_ssize_t count) {
    double now = count == 2 ? PyFloat_AsDouble(args[0]) : -1;
    unsigned long long wall_ms = count == 2 ? PyLong_AsUnsignedLongLong(args[1]) : 0;
    if (PyErr_Occurred()) return NULL;
    if (count != 2 || !(now > 0)) {
        PyErr_SetString(PyExc_ValueError, "begin() takes 2 arguments: now (> 0) and wall_ms");
        return NULL;
    }
    front->now = now;
    front->wall_ms = wall_ms;
    Py_RETURN_NONE;
}

/* List the messages sent for a request that is being handed over to the slow path. Each is
 * (connection index, kind, first key, call id, reply time or 0, reply payload or None). The payload
 * is always None for a Merge, because all its replies are identical. */
static PyObject *messages_of(const Asked *asked) {
    PyObject *messages = PyList_New(0);
    for (size_t g = 0; messages != NULL && g < asked->group_count; g++) {
        const Group *group = &asked->groups[g];
        const Piece *key = &asked->rows[group->rows[0]].key;
        for (uint32_t i = 0; messages != NULL && i < group->sent; i++) {
            int kind = !asked->is_put ? FETCH : i == 0 ? MINT : MERGE;
            bool is_told = group->messages[i].replied_at > 0 && kind != MERGE;
            PyObject *message = Py_BuildValue(
                "Iiy#KdO", group->route->owners[i], kind, key->at, (Py_ssize_t)key->size,
                (unsigned long long)group->messages[i].call, group->messages[i].replied_at,
                is_told ? group->reply : Py_None);
            if (message == NULL || PyList_Append(messages, message)) Py_CLEAR(messages);
            Py_XDECREF(message);
        }
    }
    return messages;
}

/* end(): flush the messages to nodes, and return (answers, requests for the slow path), or None if
 * both are empty. Each request is (caller's handle, is answered, messages sent, payload or
 * None). */
static PyObject *front_end(Front *front, PyObject *unused) {
    (void)unused;
    if (!close_lines(front)) return NULL;
    if (front->left.first == NULL && PyList_GET_SIZE(front->answers) == 0) Py_RETURN_NONE;
    note_leaving(front);
    PyObject *fresh = PyList_New(0), *left = PyList_New(0);
    bool is_well = fresh != NULL && left != NULL;
    for (Asked *asked = front->left.first; is_well && asked != NULL; asked = asked->after) {
        PyObject *one = Py_BuildValue("OONy#", asked->given, asked->is_answered ? Py_True : Py_False,
                                      messages_of(asked), asked->payload.at,
                                      (Py_ssize_t)asked->payload.size);
        is_well = one != NULL && PyList_Append(left, one) == 0;
        Py_XDECREF(one);
    }
    PyObject *told = is_well ? PyTuple_Pack(2, front->answers, left) : NULL;
    Py_XDECREF(left);
    if (told == NULL) { /* nothing is lost: the next `end` returns these results */
        Py_XDECREF(fresh);
        return NULL;
    }
    while (front->left.first != NULL) {
        Asked *asked = front->left.first;
        unlink_from(&front->left, asked);
        drop(front, asked);
    }
    Py_SETREF(front->answers, fresh);
    return told;
}

/* ---- hooks that wire/connections.py calls around each chunk of bytes received from a node */

/* serve(monotonic, wall_ms, tell): `end_chunk` passes the result of `end` to `tell`. */
static PyObject *front_serve(Front *front, PyObject *args) {
    PyObject *clock, *wall, *tell;
    if (!PyArg_ParseTuple(args, "OOO", &clock, &wall, &tell)) return NULL;
    Py_XSETREF(front->clock, Py_NewRef(clock));
    Py_XSETREF(front->wall, Py_NewRef(wall));
    Py_XSETREF(front->tell, Py_NewRef(tell));
    Py_RETURN_NONE;
}

static PyObject *front_begin_chunk(Front *front, PyObject *size) {
    (void)size;
    if (front->under_way == 0) Py_RETURN_FALSE;
    PyObject *now = PyObject_CallNoArgs(front->clock);
    PyObject *wall = now == NULL ? NULL : PyObject_CallNoArgs(front->wall);
    PyObject *const args[2] = {now, wall};
    PyObject *begun = wall == NULL ? NULL : front_begin(front, args, 2);
    Py_XDECREF(now);
    Py_XDECREF(wall);
    Py_XDECREF(begun);
    return begun == NULL ? NULL : Py_NewRef(Py_True);
}

static PyObject *front_end_chunk(Front *front, PyObject *connection) {
    (void)connection;
    PyObject *ended = front_end(front, NULL);
    if (ended == NULL || ended == Py_None) return ended;
    PyObject *told = PyObject_CallOneArg(front->tell, ended);
    Py_DECREF(ended);
    return told;
}

static PyObject *front_leave(Front *front, PyObject *unused) {
    (void)unused;
    while (front->open.first != NULL) leave(front, front->open.first);
    Py_RETURN_NONE;
}

/* Return whether a mint is overdue at time `now`, so that another owner should be tried. */
static bool is_mint_late(const Front *front, const Asked *asked, double now) {
    for (size_t g = 0; asked->is_put && g < asked->group_count; g++) {
        const Group *group = &asked->groups[g];
        if (group->replies || group->route->copies < 2 || group->count > MINT_KEYS_MOST) continue;
        if (asked->began + front->lines[group->route->owners[0]].late_s <= now) return true;
    }
    return false;
}

/* leave_late(now, tick_s): requests that are merely slow stay on the fast path, because handing
 * them over would slow a busy coordinator down further. */
static PyObject *front_leave_late(Front *front, PyObject *args) {
    double now, tick_s;
    if (!PyArg_ParseTuple(args, "dd", &now, &tick_s)) return NULL;
    for (Asked *asked = front->open.first, *next; asked != NULL; asked = next) {
        next = asked->after;
        bool is_late = asked->deadline <= now + tick_s || is_mint_late(front, asked, now + tick_s);
        if (asked->is_answered) is_late = asked->answered_at + tick_s <= now;
        if (is_late) leave(front, asked);
    }
    Py_RETURN_NONE;
}

static PyObject *front_paces(Front *front, PyObject *unused) {
    (void)unused;
    PyObject *paces = PyList_New(0);
    for (size_t i = 0; paces != NULL && i < front->line_count; i++) {
        Line *line = &front->lines[i];
        if (line->minted == 0) continue;
        uint32_t count = line->minted < MOST_PACES ? line->minted : MOST_PACES;
        PyObject *took = PyList_New(count), *pace = NULL;
        for (uint32_t p = 0; took != NULL && p < count; p++) {
            PyObject *seconds = PyFloat_FromDouble(line->took_s[p]);
            if (seconds == NULL) Py_CLEAR(took);
            else PyList_SET_ITEM(took, p, seconds);
        }
        if (took != NULL) pace = Py_BuildValue("nIN", (Py_ssize_t)i, line->minted, took);
        if (pace == NULL || PyList_Append(paces, pace)) Py_CLEAR(paces);
        Py_XDECREF(pace);
        line->minted = 0;
    }
    return paces;
}

static PyObject *front_ends(Front *front, PyObject *unused) {
    (void)unused;
    return Py_BuildValue("(KN)(KN)", (unsigned long long)front->gets.keys, told_times(&front->gets.took),
                         (unsigned long long)front->puts.keys, told_times(&front->puts.took));
}

/* connect(index, connection or None, begin_s, late_s): see Line for the two time-outs. */
static PyObject *front_connect(Front *front, PyObject *args) {
    unsigned int at;
    PyObject *connection;
    double begin_s, late_s;
    if (!PyArg_ParseTuple(args, "IOdd", &at, &connection, &begin_s, &late_s)) return NULL;
    if (at >= 1 << 16) {
        PyErr_SetString(PyExc_ValueError, "the connection index must be below 65536");
        return NULL;
    }
    if (at >= front->line_count) {
        Line *lines = PyMem_Realloc(front->lines, (at + 1) * sizeof(Line));
        if (lines == NULL) return PyErr_NoMemory();
        memset(lines + front->line_count, 0, (at + 1 - front->line_count) * sizeof(Line));
        front->lines = lines;
        front->line_count = at + 1;
    }
    Line *line = &front->lines[at];
    if (connection != line->connection && (line->is_open || line->calls.count)) {
        PyErr_SetString(PyExc_RuntimeError, "cannot replace a connection that has calls in flight");
        return NULL;
    }
    Py_XSETREF(line->connection, connection == Py_None ? NULL : Py_NewRef(connection));
    line->begin_s = begin_s;
    line->late_s = late_s;
    Py_RETURN_NONE;
}

static void forget_routes(Front *front) {
    PyMem_Free(front->routes);
    PyMem_Free(front->route_of);
    PyMem_Free(front->met);
    PyMem_Free(front->in_order);
    front->routes = NULL;
    front->route_of = front->met = front->in_order = NULL;
    front->route_count = front->partitions = 0;
}

static bool read_route(Front *front, Route *route, PyObject *given) {
    const char *epoch;
    Py_ssize_t epoch_size;
    PyObject *owners;
    int takes;
    if (!PyArg_ParseTuple(given, "y#O!i", &epoch, &epoch_size, &PyTuple_Type, &owners, &takes))
        return false;
    size_t copies = (size_t)PyTuple_GET_SIZE(owners);
    memset(route, 0, sizeof *route);
    if (epoch_size != EPOCH_SIZE || copies > MOST_COPIES) return true; /* slow path only */
    memcpy(route->epoch, epoch, EPOCH_SIZE);
    for (size_t i = 0; i < copies; i++) {
        size_t line = PyLong_AsSize_t(PyTuple_GET_ITEM(owners, (Py_ssize_t)i));
        if (PyErr_Occurred()) return false;
        if (line >= front->line_count) {
            PyErr_SetString(PyExc_IndexError,
                "a route has an unknown connection index; call connect() first");
            return false;
        }
        route->owners[i] = (uint32_t)line;
    }
    route->copies = (uint32_t)copies;
    route->takes = takes <= GETS ? GETS : takes == SLOPPY ? SLOPPY : ALL;
    return true;
}

/* know(route index per partition, routes): each route is (epoch, connection indexes of the healthy
 * owners, kinds of requests accepted). No request may be in flight. */
static PyObject *front_know(Front *front, PyObject *args) {
    PyObject *of, *routes;
    if (!PyArg_ParseTuple(args, "O!O!", &PyTuple_Type, &of, &PyTuple_Type, &routes)) return NULL;
    if (front->open.first != NULL || front->left.first != NULL) {
        PyErr_SetString(PyExc_RuntimeError, "cannot change routes while requests are in flight");
        return NULL;
    }
    size_t partitions = (size_t)PyTuple_GET_SIZE(of), count = (size_t)PyTuple_GET_SIZE(routes);
    forget_routes(front);
    front->routes = PyMem_Calloc(count + 1, sizeof(Route));
    front->route_of = PyMem_Calloc(partitions + 1, sizeof(uint32_t));
    front->met = PyMem_Calloc(count + 1, sizeof(uint32_t));
    front->in_order = PyMem_Calloc(count + 1, sizeof(uint32_t));
    bool is_well = front->routes && front->route_of && front->met && front->in_order;
    if (!is_well) PyErr_NoMemory();
    for (size_t i = 0; is_well && i < count; i++)
        is_well = read_route(front, &front->routes[i], PyTuple_GET_ITEM(routes, (Py_ssize_t)i));
    for (size_t i = 0; is_well && i < partitions; i++) {
        size_t route = PyLong_AsSize_t(PyTuple_GET_ITEM(of, (Py_ssize_t)i));
        is_well = !PyErr_Occurred() && route < count;
        front->route_of[i] = (uint32_t)route;
    }
    if (!is_well) {
        forget_routes(front);
        if (!PyErr_Occurred()) PyErr_SetString(PyExc_IndexError,
            "a partition's route index is out of range");
        return NULL;
    }
    front->route_count = count;
    front->partitions = (uint32_t)partitions;
    Py_RETURN_NONE;
}

static int front_init(Front *front, PyObject *args, PyObject *names) {
    const char *key, *head;
    Py_ssize_t key_size, head_size;
    unsigned long long key_bytes, value_bytes, batch_keys, batch_bytes;
    (void)names;
    if (!PyArg_ParseTuple(args, "y#y#KKKKdII", &key, &key_size, &head, &head_size, &key_bytes,
                          &value_bytes, &batch_keys, &batch_bytes, &front->linger_s,
                          &front->usual_r, &front->usual_w))
        return -1;
    if (front->answers != NULL || key_size < 1 || key_size > 64 ||
        head_size != sizeof front->seal_head) {
        PyErr_SetString(PyExc_ValueError,
            "Front needs a seal key of 1 to 64 bytes and a 2-byte seal header, and can be "
            "initialized only once");
        return -1;
    }
    prepare_sealing(&front->sealing, (const uint8_t *)key, (size_t)key_size);
    memcpy(front->seal_head, head, sizeof front->seal_head);
    front->bounds = (Bounds){key_bytes, value_bytes, batch_keys, batch_bytes};
    front->answers = PyList_New(0);
    return front->answers == NULL ? -1 : 0;
}

static void drop_chain(Front *front, Chain *chain) {
    while (chain->first != NULL) {
        Asked *asked = chain->first;
        unlink_from(chain, asked);
        drop(front, asked);
    }
}

/* Requests in flight refer to their callers, which may refer to this object. */
static int front_traverse(Front *front, visitproc visit, void *arg) {
    for (size_t i = 0; i < front->line_count; i++) Py_VISIT(front->lines[i].connection);
    for (Asked *asked = front->open.first; asked != NULL; asked = asked->after) Py_VISIT(asked->given);
    for (Asked *asked = front->left.first; asked != NULL; asked = asked->after) Py_VISIT(asked->given);
    Py_VISIT(front->answers);
    Py_VISIT(front->clock);
    Py_VISIT(front->wall);
    Py_VISIT(front->tell);
    return 0;
}

static int front_clear(Front *front) {
    drop_chain(front, &front->open);
    drop_chain(front, &front->left);
    for (size_t i = 0; i < front->line_count; i++) Py_CLEAR(front->lines[i].connection);
    Py_CLEAR(front->answers);
    Py_CLEAR(front->clock);
    Py_CLEAR(front->wall);
    Py_CLEAR(front->tell);
    return 0;
}

static void front_dealloc(Front *front) {
    PyObject_GC_UnTrack(front);
    front_clear(front);
    for (size_t i = 0; i < front->line_count; i++) {
        PyMem_Free(front->lines[i].out.at);
        PyMem_Free(front->lines[i].calls.at);
    }
    forget_routes(front);
    PyMem_Free(front->lines);
    PyMem_Free(front->looked_at.rows);
    PyMem_Free(front->gets.begun.at);
    PyMem_Free(front->puts.begun.at);
    PyMem_Free(front->body.at);
    PyMem_Free(front->seals.at);
    Py_TYPE(front)->tp_free(front);
}

static PyMethodDef front_methods[] = {
    {"know", (PyCFunction)front_know, METH_VARARGS, "Set the route of each partition."},
    {"connect", (PyCFunction)front_connect, METH_VARARGS, "Set a node's connection and time-outs."},
    {"begin", (PyCFunction)(void (*)(void))front_begin, METH_FASTCALL,
     "Set the current time, which is used until the next call."},
    {"ask", (PyCFunction)front_ask, METH_VARARGS,
     "Start a request and return its admission cost, or 0 if it needs the slow path."},
    {"ask_frames", (PyCFunction)(void (*)(void))front_ask_frames, METH_FASTCALL,
     "Start the leading simple requests in a client's bytes. Return the bytes consumed."},
    {"ask_payload", (PyCFunction)(void (*)(void))front_ask_payload, METH_FASTCALL,
     "Start a client's request. Return False if it needs the slow path or was not admitted."},
    {"take", (PyCFunction)(void (*)(void))front_take, METH_FASTCALL,
     "Process a node's reply. Return False if the slow path must handle it."},
    {"take_frames", (PyCFunction)(void (*)(void))front_take_frames, METH_FASTCALL,
     "Process a node's reply frames until one needs the slow path. Return the bytes consumed."},
    {"serve", (PyCFunction)front_serve, METH_VARARGS, "Set the time sources and result callback."},
    {"begin_chunk", (PyCFunction)front_begin_chunk, METH_O,
     "Prepare for bytes received from a node. Return False if no reply is awaited."},
    {"end_chunk", (PyCFunction)front_end_chunk, METH_O,
     "Call `end` and pass its result to the callback set by `serve`."},
    {"leave", (PyCFunction)front_leave, METH_NOARGS, "Hand all requests over to the slow path."},
    {"leave_late", (PyCFunction)front_leave_late, METH_VARARGS,
     "Hand requests that need a retry or time-out before the next tick over to the slow path."},
    {"end", (PyCFunction)front_end, METH_NOARGS,
     "Send the buffered messages. Return (answers, requests for the slow path), or None."},
    {"paces", (PyCFunction)front_paces, METH_NOARGS,
     "Return (connection index, mint count, sample latencies) per node since the last call."},
    {"ends", (PyCFunction)front_ends, METH_NOARGS,
     "Return the metrics (gets, puts), each as (keys answered, latency histogram)."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef front_members[] = {
    {"under_way", T_PYSSIZET, offsetof(Front, under_way), READONLY,
     "The number of requests that still await a node's reply."},
    {"unanswered", T_PYSSIZET, offsetof(Front, unanswered), READONLY,
     "The number of requests whose client has no answer yet."},
    {NULL, 0, 0, 0, NULL},
};

static PyTypeObject FrontType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Front",
    .tp_doc = "A coordinator's fast path for simple puts and gets.",
    .tp_basicsize = sizeof(Front),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)front_init,
    .tp_dealloc = (destructor)front_dealloc,
    .tp_traverse = (traverseproc)front_traverse,
    .tp_clear = (inquiry)front_clear,
    .tp_methods = front_methods,
    .tp_members = front_members,
};

int add_front(PyObject *module) {
    open_calls = PyUnicode_InternFromString("open_calls");
    send_now = PyUnicode_InternFromString("send_now");
    abort_now = PyUnicode_InternFromString("abort");
    deadline = PyUnicode_InternFromString("deadline");
    if (open_calls == NULL || send_now == NULL || abort_now == NULL || deadline == NULL) return -1;
    if (PyType_Ready(&FrontType) || prepare_timing()) return -1;
    if (PyModule_AddObjectRef(module, "Front", (PyObject *)&FrontType)) return -1;
    return add_kept(module) || add_courier(module) || add_sums(module) || add_columns(module) ? -1 : 0;
}
