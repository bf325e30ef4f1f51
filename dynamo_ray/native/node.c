/* A storage node's fast path: handles simple Mint, Merge and Fetch requests directly from frames.
 *
 * For each batch, call `begin`, then `take` per request, then `end` to get the replies and changes.
 *
 * The results are byte for byte those of the slow path (core/replica/replica.py), but no Python
 * object is created per message. The code works directly on the state machine's tables (table.h)
 * and dicts. A request that turns out to need the slow path leaves them unchanged. */
#include "changes.h"
#include "column.h"
#include "frames.h"
#include "functions.h"
#include "requests.h"
#include "timing.h"

/* A request that changed nothing: one item of FastResults.read_keys (core/replica/fast_path.py). */
typedef struct {
    uint64_t call;
    size_t end, keys; /* end offset of its reply in Node.reads; number of keys read */
} ShownRequest;

typedef struct {
    PyObject_HEAD
    ShownRequest *requests;
    size_t count, room;
    Buffer keys; /* each key is preceded by its 4-byte length */
} Shown;

/* A put id as it is stored (operation_id in core/versions/mint.py), and its hash. */
typedef struct {
    uint8_t id[PUT_ID_SIZE];
    uint32_t hash;
} Operation;

typedef struct {
    PyObject_HEAD
    PyObject *maps, *results; /* `results` is the class FastResults */
    /* The following fields are valid only between `begin` and `end`. */
    PyObject *ended, *owned, *doubted, *epochs, *hints;
    Table *young, *old; /* two generations of {put id: dot}, for recognising retries */
    Py_buffer lives;
    uint64_t now_ms, wall_ms, mint_most_ms, batch_bytes;
    uint8_t own[LIFE_AT]; /* the prefix of every state that this incarnation mints */
    bool has_begun, may_mint;
    Request request;
    PyObject *sure_owned, *sure_doubted; /* the frozensets that `sure` was computed from */
    uint8_t *sure;                       /* caches `is_sure` per partition, across batches */
    Operation *operations; /* one for each row of a mint */
    size_t operation_room;
    Changes *changes;      /* NULL until the first write request */
    Shown *read_keys;      /* the requests answered in `reads`, or NULL */
    PyObject *write_calls; /* the ids of the calls answered in `writes` */
    Buffer reads, writes;  /* replies to requests that changed nothing; all other replies */
    Times took[3];         /* latencies of mints, merges and fetches */
} Node;

static PyTypeObject ShownType;

static uint64_t *last_life(Node *node) { return node->lives.buf; }

/* ---- changes */

static size_t change_count(const Node *node) { return node->changes != NULL ? node->changes->count : 0; }

/* Reserve space for `rows` more changes with `bytes` bytes of states. Returns false on error. */
static bool may_change(Node *node, size_t rows, size_t bytes) {
    if (node->changes == NULL) node->changes = new_changes(node->hints);
    Changes *changes = node->changes;
    if (changes == NULL) return false;
    if (changes->count + rows > changes->room) {
        size_t room = changes->count + rows + changes->room;
        Change *grown = PyMem_Realloc(changes->rows, room * sizeof(Change));
        if (grown == NULL) {
            PyErr_NoMemory();
            return false;
        }
        changes->rows = grown;
        changes->room = room;
    }
    if (room_for(&changes->states, bytes + 1) != NULL) return true; /* 0 bytes could return NULL */
    PyErr_NoMemory();
    return false;
}

static Key key_at(const Changes *changes, size_t row) {
    return (Key){changed_key(changes, row), changes->rows[row].hash};
}

/* Return the put id of a simple state. */
static Piece put_id_in(const Held *held) { return (Piece){held->head + PUT_ID_AT, PUT_ID_SIZE}; }

/* Undo `remember`: restore the dot, if any, that was stored under the replaced state's put id. */
static void forget(Node *node, const Change *change) {
    Held held;
    read_state(change->before, &held);
    Key id = key_of(put_id_in(&held));
    Block *dot;
    if (change->dot_before != NULL)
        put_block(node->young, id, change->dot_before, &dot); /* no malloc */
    else
        dot = take_block(node->young, id);
    if (dot != NULL) free_block(dot);
}

static PyObject *object_of(Piece bytes) {
    return PyBytes_FromStringAndSize((const char *)bytes.at, (Py_ssize_t)bytes.size);
}

/* Roll back the changes from row `first` on, newest first. Preserves a pending exception. */
static void undo(Node *node, size_t first) {
    PyObject *type, *value, *trace;
    Changes *changes = node->changes;
    if (change_count(node) <= first) return;
    PyErr_Fetch(&type, &value, &trace);
    while (changes->count > first) {
        size_t row = changes->count - 1;
        Change *change = &changes->rows[row];
        Block *after;
        size_t content = change->table->content;
        if (change->before != NULL)
            put_block(change->table, key_at(changes, row), change->before, &after); /* no malloc */
        else
            after = take_block(change->table, key_at(changes, row));
        if (after != NULL) free_block(after);
        changes->growth += (int64_t)change->table->content - (int64_t)content;
        if (change->is_remembered) forget(node, change);
        if (change->was_ended) {
            PyObject *key = object_of(changed_key(changes, row));
            if (key != NULL) PySet_Add(node->ended, key);
            Py_XDECREF(key);
            PyErr_Clear();
        }
        Py_DECREF(change->table);
        changes->count--;
        changes->keys.size = key_start(changes, row);
        changes->states.size = state_start(changes, row);
    }
    PyErr_Restore(type, value, trace);
}

static Table *table_at(Node *node, uint32_t partition) {
    return (Table *)PyList_GET_ITEM(node->maps, partition);
}

/* Return 1 if this node deleted the key, so that its next mint needs a new writer id
 * (core/replica/lives.py). Returns 0 if not, and -1 on error. */
static int is_ended(Node *node, Piece key) {
    if (PySet_GET_SIZE(node->ended) == 0) return 0;
    PyObject *object = object_of(key);
    int is_there = object == NULL ? -1 : PySet_Contains(node->ended, object);
    Py_XDECREF(object);
    return is_there;
}

static bool begin_again(Node *node, Piece key) {
    PyObject *object = object_of(key);
    int is_done = object == NULL ? -1 : PySet_Discard(node->ended, object);
    Py_XDECREF(object);
    return is_done >= 0;
}

/* Store the replaced state's dot under its put id, so that a retry of that put is recognised. */
static bool remember(Node *node, Change *change, const Held *before) {
    Piece id = put_id_in(before);
    Block *dot = new_block(id, (Piece){before->head + WRITER_AT, DOT_SIZE}, NULL);
    if (dot == NULL) return false;
    change->is_remembered = put_block(node->young, key_of(id), dot, &change->dot_before);
    if (!change->is_remembered) free_block(dot);
    return change->is_remembered;
}

/* Store a key's new state, which the caller wrote just past the end of `changes->states`. `place`
 * and `before` are the old table entry and state, or NULL for a new key. On error, returns false,
 * and the caller must call `undo`. */
static bool change(Node *node, const Row *row, Key key, Block **place, const Held *before, size_t size) {
    Changes *changes = node->changes;
    Table *table = table_at(node, row->partition);
    Piece state = {changes->states.at + changes->states.size, size};
    int was_ended = before == NULL ? is_ended(node, row->key) : 0;
    uint8_t *copy = was_ended < 0 ? NULL : room_for(&changes->keys, row->key.size + 1);
    if (copy == NULL) {
        if (!PyErr_Occurred()) PyErr_NoMemory();
        return false;
    }
    Block *block = new_block(row->key, state, NULL), *was = NULL;
    if (block == NULL) return false;
    size_t content = table->content;
    if (place != NULL) {
        was = change_block(table, place, block);
    } else if (!add_block(table, key, block)) {
        free_block(block);
        return false;
    }
    memcpy(copy, row->key.at, row->key.size);
    changes->keys.size += row->key.size;
    changes->states.size += size;
    changes->growth += (int64_t)table->content - (int64_t)content;
    Change *made = &changes->rows[changes->count++];
    *made = (Change){(Table *)Py_NewRef((PyObject *)table), was, NULL, changes->keys.size, changes->states.size,
                     row->partition, key.hash, false, was_ended == 1};
    if (before != NULL) return remember(node, made, before);
    return was_ended == 0 || begin_again(node, row->key);
}

/* ---- reply frames */

static size_t begin_answer(Buffer *buffer, size_t fields, const Request *request, uint64_t kind) {
    return begin_frame(buffer, fields, request->call, kind);
}

static bool end_answer(Buffer *buffer, size_t start) {
    if (end_frame(buffer, start)) return true;
    PyErr_NoMemory();
    return false;
}

/* Append a state that was read from a block to a reply, as a msgpack bytes field. */
static void put_held(Buffer *buffer, const Held *held) {
    size_t size = size_of(held);
    put_bytes_head(buffer, size);
    uint8_t *at = room_for(buffer, size);
    if (at == NULL) return;
    memcpy(at, held->head, held->head_size);
    memcpy(at + held->head_size, held->rest, held->rest_size);
    buffer->size += size;
}

static bool note_call(Node *node, const Request *request) {
    PyObject *call = PyLong_FromUnsignedLongLong(request->call);
    bool is_noted = call != NULL && PyList_Append(node->write_calls, call) == 0;
    Py_XDECREF(call);
    return is_noted;
}

/* ---- Mint, Merge and Fetch: return 1 if done, 0 if the slow path is needed, and -1 on error */

static Key key_of_row(const Row *row) { return (Key){row->key, row->hash}; }

/* Hash each row's key and prefetch its index cell, to overlap the cache misses. */
static void expect_rows(Node *node, Request *request) {
    for (size_t i = 0; i < request->count; i++) {
        Row *row = &request->rows[i];
        row->hash = key_of(row->key).hash;
        expect_key(table_at(node, row->partition), row->hash);
    }
}

/* Prefetch the index cells that `remember` will need for the put ids of the replaced states. */
static void expect_to_remember(Node *node, const Request *request) {
    for (size_t i = 0; i < request->count; i++) {
        const Row *row = &request->rows[i];
        const Block *block = find_block(table_at(node, row->partition), key_of_row(row));
        Piece id = block != NULL ? put_id_of(block) : (Piece){NULL, 0};
        if (id.at != NULL) expect_key(node->young, key_of(id).hash);
    }
}

enum { OPERATION_HEAD = PUT_ID_SIZE + 7 };

/* Write the header that operation_id (core/versions/mint.py) hashes before a put's value. */
static void write_head(uint8_t head[OPERATION_HEAD], const Row *row) {
    memcpy(head, row->put_id.at, PUT_ID_SIZE);
    memcpy(head + PUT_ID_SIZE, "0.0.-1.", 7); /* kind VALUE, no TTL, no context */
}

/* Compute the stored put id of the first row, or of the first four rows if their values are small.
 * Returns the number of rows done. */
static size_t hash_puts(Operation *operations, const Row *rows, size_t count) {
    uint8_t blocks[HASH_LANES][HASH_BLOCK], made[HASH_LANES][PUT_ID_SIZE], head[OPERATION_HEAD];
    size_t sizes[HASH_LANES];
    bool are_short = count >= HASH_LANES;
    for (size_t i = 0; are_short && i < HASH_LANES; i++) {
        Piece value = rows[i].value;
        sizes[i] = OPERATION_HEAD + value.size;
        are_short = sizes[i] <= HASH_BLOCK;
        if (!are_short) break;
        write_head(blocks[i], &rows[i]);
        memcpy(blocks[i] + OPERATION_HEAD, value.at, value.size);
        memset(blocks[i] + sizes[i], 0, HASH_BLOCK - sizes[i]);
    }
    if (!are_short) {
        write_head(head, rows);
        blake2b_16(operations->id, head, sizeof head, rows->value.at, rows->value.size);
        return 1;
    }
    hash_16_of_4(made, NULL, (const uint8_t(*)[HASH_BLOCK])blocks, sizes);
    for (size_t i = 0; i < HASH_LANES; i++) memcpy(operations[i].id, made[i], PUT_ID_SIZE);
    return HASH_LANES;
}

static bool find_operations(Node *node, const Request *request) {
    if (request->count > node->operation_room) {
        Operation *grown = PyMem_Realloc(node->operations, request->count * sizeof(Operation));
        if (grown == NULL) return PyErr_NoMemory() != NULL;
        node->operations = grown;
        node->operation_room = request->count;
    }
    for (size_t i = 0; i < request->count;)
        i += hash_puts(&node->operations[i], &request->rows[i], request->count - i);
    for (size_t i = 0; i < request->count; i++) {
        Operation *operation = &node->operations[i];
        operation->hash = key_of((Piece){operation->id, PUT_ID_SIZE}).hash;
        expect_key(node->young, operation->hash);
        expect_key(node->old, operation->hash);
    }
    return true;
}

/* Encode the state that a put creates. Its dot is the successor of the dot in the old state `held`.
 * If `held` is NULL, the dot gets a new writer id and counter 1. */
static void write_state(Node *node, uint8_t *state, const Row *row, const Held *held,
                        const uint8_t operation[PUT_ID_SIZE]) {
    uint64_t counter = 1;
    memset(state, 0, PAYLOAD_AT);
    if (held != NULL) {
        memcpy(state, held->head, COUNTER_AT);
        counter = read_u64(held->head + COUNTER_AT) + 1;
    } else {
        memcpy(state, node->own, LIFE_AT);
        write_u64(state + LIFE_AT, ++*last_life(node));
    }
    write_u64(state + COUNTER_AT, counter);
    write_u64(state + DOT_COUNTER_AT, counter);
    write_u64(state + KIND_AT + 1, node->wall_ms);
    memcpy(state + PUT_ID_AT, operation, PUT_ID_SIZE);
    write_u32(state + LENGTH_AT, (uint32_t)row->value.size);
    memcpy(state + PAYLOAD_AT, row->value.at, row->value.size);
}

static int mint_row(Node *node, const Row *row, const Operation *operation) {
    Key id = {{operation->id, PUT_ID_SIZE}, operation->hash}, key = key_of_row(row);
    if (find_place(node->young, id) != NULL || find_place(node->old, id) != NULL) return 0;
    Block **place = find_place(table_at(node, row->partition), key);
    Held held;
    if (place != NULL) {
        read_state(*place, &held);
        bool is_own = is_simple(held.head, size_of(&held)) && memcmp(held.head, node->own, LIFE_AT) == 0;
        if (!is_own || memcmp(held.head + PUT_ID_AT, operation->id, PUT_ID_SIZE) == 0) return 0;
        int is_over = is_ended(node, row->key);
        if (is_over) return is_over < 0 ? -1 : 0;
    }
    Buffer *states = &node->changes->states;
    const Held *before = place != NULL ? &held : NULL;
    write_state(node, states->at + states->size, row, before, operation->id);
    return change(node, row, key, place, before, PAYLOAD_AT + row->value.size) ? 1 : -1;
}

static size_t values_size(const Request *request) {
    size_t size = 0;
    for (size_t i = 0; i < request->count; i++) size += request->rows[i].value.size;
    return size;
}

/* Write the reply to a mint whose changes start at row `first`. Returns false on error. */
static bool answer_mint(Node *node, const Request *request, size_t first) {
    const Changes *changes = node->changes;
    size_t start = begin_answer(&node->writes, 5, request, MINTED);
    put_array(&node->writes, request->count);
    for (size_t i = first; i < changes->count; i++) {
        Piece state = changed_state(changes, i);
        put_bytes(&node->writes, state.at, state.size);
    }
    put_array(&node->writes, 0); /* no contexts: each is the clock of its state */
    put_array(&node->writes, 0); /* no error codes: all keys succeeded */
    return end_answer(&node->writes, start) && note_call(node, request);
}

static int mint(Node *node, Request *request) {
    if (!may_change(node, request->count, values_size(request) + request->count * PAYLOAD_AT)) return -1;
    expect_rows(node, request);
    if (!find_operations(node, request)) return -1;
    expect_to_remember(node, request);
    size_t first = node->changes->count;
    uint64_t life = *last_life(node);
    int done = 1;
    for (size_t i = 0; done == 1 && i < request->count; i++)
        done = mint_row(node, &request->rows[i], &node->operations[i]);
    if (done == 1 && !answer_mint(node, request, first)) done = -1;
    if (done != 1) { /* roll back, so that only answered requests are logged */
        undo(node, first);
        *last_life(node) = life;
    }
    return done;
}

/* Merge one key. Returns 1 if stored, 2 if already present, 0 for the slow path, -1 on error. */
static int merge_row(Node *node, const Row *row) {
    const uint8_t *state = row->value.at;
    size_t size = row->value.size;
    if (size < PAYLOAD_AT) return 0;
    Key key = key_of_row(row);
    Block **place = find_place(table_at(node, row->partition), key);
    Held held;
    if (place == NULL) {
        if (node->may_mint && memmem(state, size, node->own + WRITER_AT, PREFIX_SIZE) != NULL) return 0;
    } else {
        read_state(*place, &held);
        if (is_same(&held, row->value)) return 2;
        if (!is_simple(state, size) || !is_simple(held.head, size_of(&held))) return 0;
        if (memcmp(state, held.head, COUNTER_AT) != 0) return 0;
        if (read_u64(state + COUNTER_AT) <= read_u64(held.head + COUNTER_AT)) return 0;
    }
    Buffer *states = &node->changes->states;
    memcpy(states->at + states->size, state, size);
    return change(node, row, key, place, place != NULL ? &held : NULL, size) ? 1 : -1;
}

/* Record the call id and keys of the request whose reply was just appended to `node->reads`. */
static bool note_shown(Node *node, const Request *request) {
    Shown *asked = node->read_keys;
    if (asked == NULL) {
        asked = node->read_keys = PyObject_New(Shown, &ShownType);
        if (asked == NULL) return false;
        asked->requests = NULL;
        asked->count = asked->room = 0;
        asked->keys = (Buffer){NULL, 0, 0, false};
    }
    if (asked->count == asked->room) {
        size_t room = 2 * asked->room + 4;
        ShownRequest *grown = PyMem_Realloc(asked->requests, room * sizeof(ShownRequest));
        if (grown == NULL) return PyErr_NoMemory() != NULL;
        asked->requests = grown;
        asked->room = room;
    }
    size_t size = 0;
    for (size_t i = 0; i < request->count; i++) size += 4 + request->rows[i].key.size;
    uint8_t *at = room_for(&asked->keys, size);
    if (at == NULL) return PyErr_NoMemory() != NULL;
    for (size_t i = 0; i < request->count; i++) {
        Piece key = request->rows[i].key;
        write_u32(at, (uint32_t)key.size);
        memcpy(at + 4, key.at, key.size);
        at += 4 + key.size;
    }
    asked->keys.size += size;
    asked->requests[asked->count++] = (ShownRequest){request->call, node->reads.size, request->count};
    return true;
}

/* Decode `count` length-prefixed keys at `*at` into a list, and advance `*at` past them. */
static PyObject *next_keys(const uint8_t **at, size_t count) {
    PyObject *keys = PyList_New((Py_ssize_t)count);
    for (size_t i = 0; keys != NULL && i < count; i++) {
        Piece key = {*at + 4, read_u32(*at)};
        PyObject *object = object_of(key);
        if (object == NULL) Py_CLEAR(keys);
        else PyList_SET_ITEM(keys, (Py_ssize_t)i, object);
        *at = key.at + key.size;
    }
    return keys;
}

static PyObject *shown_list(PyObject *of, int part) {
    const Shown *asked = (const Shown *)of;
    const uint8_t *at = asked->keys.at;
    PyObject *list = PyList_New((Py_ssize_t)asked->count);
    (void)part;
    for (size_t i = 0; list != NULL && i < asked->count; i++) {
        const ShownRequest *request = &asked->requests[i];
        PyObject *keys = next_keys(&at, request->keys), *one = NULL;
        if (keys != NULL) one = Py_BuildValue("KnN", (unsigned long long)request->call, (Py_ssize_t)request->end, keys);
        if (one == NULL) Py_CLEAR(list);
        else PyList_SET_ITEM(list, (Py_ssize_t)i, one);
    }
    return list;
}

static void shown_dealloc(Shown *asked) {
    PyMem_Free(asked->requests);
    PyMem_Free(asked->keys.at);
    PyObject_Free(asked);
}

static PyTypeObject ShownType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Shown",
    .tp_basicsize = sizeof(Shown),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_dealloc = (destructor)shown_dealloc,
};

/* Write the reply to a merge whose changes start at row `first`. Returns false on error. */
static bool answer_merge(Node *node, const Request *request, size_t first) {
    bool has_changed = node->changes->count > first;
    Buffer *answers = has_changed ? &node->writes : &node->reads;
    if (!end_answer(answers, begin_answer(answers, 2, request, MERGED))) return false;
    return has_changed ? note_call(node, request) : note_shown(node, request);
}

static int merge(Node *node, Request *request) {
    if (!may_change(node, request->count, values_size(request))) return -1;
    expect_rows(node, request);
    expect_to_remember(node, request);
    size_t first = node->changes->count;
    int done = 1;
    for (size_t i = 0; done > 0 && i < request->count; i++) done = merge_row(node, &request->rows[i]);
    if (done > 0) done = answer_merge(node, request, first) ? 1 : -1;
    if (done < 1) undo(node, first);
    return done;
}

/* Return 1 if the node owns the partition and does not doubt it, 0 if not, and -1 on error. */
static int is_sure(Node *node, uint32_t partition) {
    enum { UNKNOWN, NO, YES };
    uint8_t *known = node->sure != NULL ? &node->sure[partition] : NULL;
    if (known != NULL && *known != UNKNOWN) return *known == YES;
    PyObject *number = PyLong_FromUnsignedLong(partition);
    if (number == NULL) return -1;
    int is_owned = PySet_Contains(node->owned, number), is_doubted = PySet_Contains(node->doubted, number);
    Py_DECREF(number);
    if (is_owned < 0 || is_doubted < 0) return -1;
    int is_so = is_owned && !is_doubted;
    if (known != NULL) *known = is_so ? YES : NO;
    return is_so;
}

/* Clear the cache of `is_sure` if the owned or doubted set has changed or is mutable. */
static void forget_sure(Node *node) {
    size_t partitions = (size_t)PyList_GET_SIZE(node->maps);
    if (node->sure != NULL && node->sure_owned == node->owned && node->sure_doubted == node->doubted) return;
    PyMem_Free(node->sure);
    node->sure = NULL;
    Py_CLEAR(node->sure_owned);
    Py_CLEAR(node->sure_doubted);
    if (!PyFrozenSet_CheckExact(node->owned) || !PyFrozenSet_CheckExact(node->doubted)) return;
    node->sure = PyMem_Calloc(partitions + 1, 1);
    node->sure_owned = Py_NewRef(node->owned);
    node->sure_doubted = Py_NewRef(node->doubted);
}

static int fetch(Node *node, Request *request) {
    Buffer *answers = &node->reads;
    expect_rows(node, request);
    size_t start = begin_answer(answers, 4, request, FETCHED), size = 0;
    bool is_complete = true;
    put_array(answers, request->count);
    for (size_t i = 0; i < request->count; i++) {
        uint32_t partition = request->rows[i].partition;
        const Block *block = find_block(table_at(node, partition), key_of_row(&request->rows[i]));
        Held held;
        if (block != NULL) {
            read_state(block, &held);
            size += size_of(&held);
            if (size_of(&held) > LONG_BYTES || size > node->batch_bytes) return 0;
            put_held(answers, &held);
        } else {
            put_bytes(answers, NULL, 0);
        }
        if (is_complete) {
            int is_known = is_sure(node, partition);
            if (is_known < 0) return -1;
            is_complete = is_known;
        }
    }
    put_bool(answers, is_complete);
    return end_answer(answers, start) && note_shown(node, request) ? 1 : -1;
}

/* ---- the interface for Python */

/* Return whether a request passes the checks for deadline, partitions and epochs. */
static bool is_welcome(Node *node, const Request *request) {
    uint64_t expires_ms = request->expires_ms;
    if (request->call % 2 == 0) return false; /* a one-way message, or a reply: wire/calls.py */
    if (expires_ms && expires_ms < node->now_ms) return false;
    if (request->kind == MINT) {
        if (!expires_ms || expires_ms > node->now_ms + node->mint_most_ms) return false;
        if (!node->may_mint) return false;
    }
    size_t partitions = (size_t)PyList_GET_SIZE(node->maps);
    for (size_t i = 0; i < request->count; i++) {
        uint32_t partition = request->rows[i].partition;
        if (partition >= partitions) return false;
        if (!Py_IS_TYPE(PyList_GET_ITEM(node->maps, partition), &TableType)) return false;
        PyObject *epoch = PyTuple_GET_ITEM(node->epochs, partition);
        if (epoch == Py_None) return false; /* a slot of this partition is moving */
        if (memcmp(PyBytes_AS_STRING(epoch), request->epoch.at, EPOCH_SIZE) != 0) return false;
    }
    return true;
}

/* Process one request. Returns 1 if done, 0 if it needs the slow path, and -1 on error. */
static int take(Node *node, const uint8_t *payload, size_t size) {
    Request *request = &node->request;
    size_t reads = node->reads.size, writes = node->writes.size;
    int done = 0;
    /* Once the buffered replies exceed `batch_bytes`, leave further requests to the slow path,
     * which applies flow control. */
    if (reads + writes <= node->batch_bytes &&
        read_request(request, payload, size) && is_welcome(node, request))
        done = request->kind == MINT    ? mint(node, request)
               : request->kind == MERGE ? merge(node, request)
                                        : fetch(node, request);
    if (done != 1) { /* remove a partial answer */
        node->reads.size = reads;
        node->writes.size = writes;
    }
    return done;
}

static bool get_buffer(Node *node, PyObject *given, Py_buffer *bytes) {
    if (node->has_begun) return PyObject_GetBuffer(given, bytes, PyBUF_SIMPLE) == 0;
    PyErr_SetString(PyExc_RuntimeError, "take() must be called between begin() and end()");
    return false;
}

static PyObject *node_take(Node *node, PyObject *payload) {
    Py_buffer bytes;
    if (!get_buffer(node, payload, &bytes)) return NULL;
    int done = take(node, bytes.buf, (size_t)bytes.len);
    PyBuffer_Release(&bytes);
    return done < 0 ? NULL : PyBool_FromLong(done);
}

static PyObject *node_take_frames(Node *node, PyObject *chunk) {
    Py_buffer bytes;
    if (!get_buffer(node, chunk, &bytes)) return NULL;
    const uint8_t *at = bytes.buf, *end = at + bytes.len;
    Piece payload;
    int done = 1;
    while (done == 1 && (payload = payload_at(at, (size_t)(end - at))).at != NULL) {
        done = take(node, payload.at, payload.size);
        if (done == 1) at = payload.at + payload.size;
    }
    size_t taken = (size_t)(at - (const uint8_t *)bytes.buf);
    PyBuffer_Release(&bytes);
    return done < 0 ? NULL : PyLong_FromSize_t(taken);
}

static void drop_all(Node *node) {
    node->has_begun = false;
    Py_CLEAR(node->ended);
    Py_CLEAR(node->young);
    Py_CLEAR(node->old);
    Py_CLEAR(node->changes);
    Py_CLEAR(node->owned);
    Py_CLEAR(node->doubted);
    Py_CLEAR(node->epochs);
    Py_CLEAR(node->hints);
    Py_CLEAR(node->read_keys);
    Py_CLEAR(node->write_calls);
    if (node->lives.obj != NULL) PyBuffer_Release(&node->lives);
    clear_buffer(&node->reads);
    clear_buffer(&node->writes);
}

static PyObject *node_begin(Node *node, PyObject *args) {
    PyObject *lives, *ended, *young, *old, *owned, *doubted, *epochs, *hints;
    const char *prefix;
    Py_ssize_t prefix_size;
    unsigned long long now_ms, wall_ms, mint_most_ms, batch_bytes;
    if (!PyArg_ParseTuple(args, "y#OO!O!O!OOO!O!KKKK", &prefix, &prefix_size, &lives, &PySet_Type,
                          &ended, &TableType, &young, &TableType, &old, &owned, &doubted,
                          &PyTuple_Type, &epochs, &PyDict_Type, &hints, &now_ms, &wall_ms,
                          &mint_most_ms, &batch_bytes))
        return NULL;
    bool fits = (prefix_size == 0 || prefix_size == PREFIX_SIZE) && PyAnySet_Check(owned) &&
                PyAnySet_Check(doubted) &&
                PyTuple_GET_SIZE(epochs) == PyList_GET_SIZE(node->maps);
    if (!fits) {
        PyErr_SetString(PyExc_ValueError,
            "begin() needs an empty or 22-byte writer prefix, sets of owned and doubted "
            "partitions, and one epoch per partition");
        return NULL;
    }
    drop_all(node);
    if (PyObject_GetBuffer(lives, &node->lives, PyBUF_WRITABLE)) return NULL;
    node->write_calls = PyList_New(0);
    if (node->write_calls == NULL || node->lives.len != sizeof(uint64_t)) {
        drop_all(node);
        if (!PyErr_Occurred()) PyErr_SetString(PyExc_ValueError,
            "the life counter must be a buffer of 64 bits");
        return NULL;
    }
    node->ended = Py_NewRef(ended);
    node->young = (Table *)Py_NewRef(young);
    node->old = (Table *)Py_NewRef(old);
    node->owned = Py_NewRef(owned);
    node->doubted = Py_NewRef(doubted);
    node->epochs = Py_NewRef(epochs);
    forget_sure(node);
    node->hints = Py_NewRef(hints);
    node->now_ms = now_ms;
    node->wall_ms = wall_ms;
    node->mint_most_ms = mint_most_ms;
    node->batch_bytes = batch_bytes;
    node->may_mint = prefix_size > 0;
    memcpy(node->own, SIMPLE_HEAD, WRITER_AT);
    memcpy(node->own + WRITER_AT, prefix, (size_t)prefix_size);
    node->has_begun = true;
    Py_RETURN_NONE;
}

static PyObject *bytes_of(const Buffer *buffer) {
    return PyBytes_FromStringAndSize((const char *)buffer->at, (Py_ssize_t)buffer->size);
}

static PyObject *node_end(Node *node, PyObject *unused) {
    (void)unused;
    if (!node->has_begun) {
        PyErr_SetString(PyExc_RuntimeError, "end() was called without begin()");
        return NULL;
    }
    PyObject *read_keys = node->read_keys == NULL
                              ? PyList_New(0)
                              : new_column((PyObject *)node->read_keys, 0, (Py_ssize_t)node->read_keys->count, shown_list);
    PyObject *results = PyObject_CallFunction(node->results, "NNNOO", bytes_of(&node->reads), read_keys,
                                              bytes_of(&node->writes), node->write_calls,
                                              change_count(node) ? (PyObject *)node->changes : Py_None);
    if (results == NULL) undo(node, 0); /* the maps must not keep unlogged changes */
    drop_all(node);
    return results;
}

static PyObject *node_note_left(Node *node, PyObject *const *args, Py_ssize_t count) {
    uint64_t counts[3] = {0, 0, 0};
    if (count != 2 || !PyBytes_CheckExact(args[0])) {
        PyErr_SetString(PyExc_TypeError,
            "note_left() takes the reply frames as bytes, and seconds");
        return NULL;
    }
    double seconds = PyFloat_AsDouble(args[1]);
    if (PyErr_Occurred()) return NULL;
    const uint8_t *at = (const uint8_t *)PyBytes_AS_STRING(args[0]), *end = at + PyBytes_GET_SIZE(args[0]);
    while (end - at > FRAME_HEAD) {
        size_t size = read_u32(at + 4);
        if (size > (size_t)(end - at) - FRAME_HEAD) break;
        Reader reader = {at + FRAME_HEAD, at + FRAME_HEAD + size, false};
        read_array(&reader);
        read_uint(&reader); /* the call */
        uint64_t kind = read_uint(&reader);
        if (kind >= MINTED && kind <= FETCHED) counts[kind - MINTED]++;
        at += FRAME_HEAD + size;
    }
    for (int i = 0; i < 3; i++)
        if (counts[i]) note_times(&node->took[i], seconds, counts[i]);
    Py_RETURN_NONE;
}

static PyObject *node_took(Node *node, PyObject *unused) {
    (void)unused;
    return Py_BuildValue("NNN", told_times(&node->took[0]), told_times(&node->took[1]), told_times(&node->took[2]));
}

static int node_init(Node *node, PyObject *args, PyObject *names) {
    PyObject *maps, *results;
    (void)names;
    if (!PyArg_ParseTuple(args, "O!O", &PyList_Type, &maps, &results)) return -1;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(maps); i++)
        if (!Py_IS_TYPE(PyList_GET_ITEM(maps, i), &TableType)) {
            PyErr_SetString(PyExc_TypeError, "all maps must be native tables");
            return -1;
        }
    Py_XSETREF(node->maps, Py_NewRef(maps));
    Py_XSETREF(node->results, Py_NewRef(results));
    return 0;
}

static void node_dealloc(Node *node) {
    drop_all(node);
    Py_CLEAR(node->maps);
    Py_CLEAR(node->results);
    PyMem_Free(node->request.rows);
    Py_CLEAR(node->sure_owned);
    Py_CLEAR(node->sure_doubted);
    PyMem_Free(node->sure);
    PyMem_Free(node->operations);
    PyMem_Free(node->reads.at);
    PyMem_Free(node->writes.at);
    Py_TYPE(node)->tp_free(node);
}

static PyMethodDef node_methods[] = {
    {"begin", (PyCFunction)node_begin, METH_VARARGS,
     "Start a batch with the node's current state."},
    {"take", (PyCFunction)node_take, METH_O,
     "Process the request in a frame's payload. Return False if it needs the slow path."},
    {"take_frames", (PyCFunction)node_take_frames, METH_O,
     "Process request frames until one needs the slow path. Return the bytes consumed."},
    {"end", (PyCFunction)node_end, METH_NOARGS,
     "Finish the batch, and return its replies and changes as FastResults."},
    {"note_left", (PyCFunction)(void (*)(void))node_note_left, METH_FASTCALL,
     "Record the given latency, in seconds, for each of the given reply frames."},
    {"took", (PyCFunction)node_took, METH_NOARGS,
     "Return the latency histograms of mints, merges and fetches."},
    {NULL, NULL, 0, NULL},
};

static PyTypeObject NodeType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Node",
    .tp_doc = "A storage node's fast path for simple mints, merges and fetches.",
    .tp_basicsize = sizeof(Node),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)node_init,
    .tp_dealloc = (destructor)node_dealloc,
    .tp_methods = node_methods,
};

static PyMethodDef functions[] = {
    {"mark_stale", mark_stale, METH_VARARGS, "Mark the Merkle buckets of changed keys as stale."},
    {"find_stale", find_stale, METH_VARARGS,
     "Return (bucket, key) for each key in a slice whose Merkle bucket is flagged."},
    {"entries", entries, METH_VARARGS,
     "Encode keys and state digests for Merkle hashing, stopping at a large or non-simple state. "
     "Return (encoded bytes, index of the next key, bytes of states hashed)."},
    {"record_frame", record_frame, METH_VARARGS,
     "Encode records without hints as a log frame, or return None if Python must do it."},
    {"fill", fill, METH_VARARGS,
     "Load a partition's snapshot columns into a table. Return False if Python must do it."},
    {"replay", replay, METH_VARARGS,
     "Replay log frames until one needs Python. Return (frames read, records applied, end offset,"
     " last position applied, last position read)."},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_compiled",
    .m_doc = "The C implementation of dynamo_ray's fast paths.",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__compiled(void) {
    prepare_crc32();
    PyTypeObject *types[] = {&NodeType, &ShownType, &ColumnType, &ChangesType};
    for (size_t i = 0; i < sizeof types / sizeof *types; i++)
        if (PyType_Ready(types[i])) return NULL;
    PyObject *made = PyModule_Create(&module);
    if (made != NULL &&
        (PyModule_AddObjectRef(made, "Node", (PyObject *)&NodeType) || add_table(made) || add_front(made) ||
         PyModule_AddIntConstant(made, "SOURCES", SOURCES)))
        Py_CLEAR(made);
    return made;
}
