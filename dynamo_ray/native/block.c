#include "block.h"

#include "prefixes.h"

/* A block's `kind` is AS_IT_IS for a reference to a Python object, A_DOT for a packed dot, or else
 * the version's kind (state.h), with the EXPIRES bit set if the version has an expiry. */
enum { AS_IT_IS = 3, KIND = 3, EXPIRES = 4, A_DOT = 8 };
enum { LONG_VALUE = 2048, EXPIRY_SIZE = 8 };

struct Block {
    uint8_t kind, key_size[4], key[]; /* then the packed state, or a PyObject pointer */
};

/* A packed simple state. Numbers keep only their low bytes. An expiry, if set, follows. */
typedef struct {
    uint8_t prefix[2], value_size[2], life[6], counter[4], wall_ms[6], put_id[16];
} Packed;

/* A packed dot. With a put id as the key, the whole block takes 32 bytes. */
enum { DOT_LIFE = 5, DOT_COUNTER = 4 };
typedef struct {
    uint8_t prefix[2], life[DOT_LIFE], counter[DOT_COUNTER];
} PackedDot;

/* End offsets of the life number and the counter in an unpacked dot. */
enum { DOT_LIFE_END = PREFIX_SIZE + 8, DOT_END = DOT_SIZE };

/* Field offsets in an unpacked simple state. */
enum {
    LIFE_END = LIFE_AT + 8,
    COUNTER_END = COUNTER_AT + 8,
    DOT_COUNTER_END = DOT_COUNTER_AT + 8,
    INDEX_AT = COUNTER_END,
    WALL_END = WALL_AT + 8,
    EXPIRY_AT = WALL_END,
};

static const uint8_t ZEROS[EXPIRY_SIZE];

static bool is_zero(const uint8_t *at, size_t size) { return memcmp(at, ZEROS, size) == 0; }

/* Return whether the state can be packed without losing information. */
static bool may_pack(Piece state) {
    const uint8_t *at = state.at;
    return is_simple(at, state.size) && state.size - PAYLOAD_AT <= LONG_VALUE &&
           read_u32(at + LENGTH_AT) == state.size - PAYLOAD_AT && at[KIND_AT] <= PURGED &&
           is_zero(at + INDEX_AT, 4) && is_zero(at + LIFE_AT, 2) && is_zero(at + COUNTER_AT, 4) &&
           is_zero(at + WALL_AT, 2);
}

static const uint8_t *after_key(const Block *block) { return block->key + read_u32(block->key_size); }

static Block *begin_block(Piece key, uint8_t kind, size_t rest) {
    Block *block = PyMem_Malloc(sizeof(Block) + key.size + rest);
    if (block == NULL) {
        PyErr_NoMemory();
        return NULL;
    }
    block->kind = kind;
    write_u32(block->key_size, (uint32_t)key.size);
    memcpy(block->key, key.at, key.size);
    return block;
}

static Block *packed_block(Piece key, Piece state, uint16_t prefix) {
    const uint8_t *from = state.at;
    size_t value_size = state.size - PAYLOAD_AT, expiry = is_zero(from + EXPIRY_AT, EXPIRY_SIZE) ? 0 : EXPIRY_SIZE;
    uint8_t kind = (uint8_t)(from[KIND_AT] | (expiry ? EXPIRES : 0));
    Block *block = begin_block(key, kind, sizeof(Packed) + expiry + value_size);
    if (block == NULL) return NULL;
    Packed packed = {.prefix = {(uint8_t)(prefix >> 8), (uint8_t)prefix},
                     .value_size = {(uint8_t)(value_size >> 8), (uint8_t)value_size}};
    memcpy(packed.life, from + LIFE_END - sizeof packed.life, sizeof packed.life);
    memcpy(packed.counter, from + COUNTER_END - sizeof packed.counter, sizeof packed.counter);
    memcpy(packed.wall_ms, from + WALL_END - sizeof packed.wall_ms, sizeof packed.wall_ms);
    memcpy(packed.put_id, from + PUT_ID_AT, sizeof packed.put_id);
    uint8_t *at = block->key + key.size;
    memcpy(at, &packed, sizeof packed);
    memcpy(at + sizeof packed, from + EXPIRY_AT, expiry);
    memcpy(at + sizeof packed + expiry, from + PAYLOAD_AT, value_size);
    return block;
}

static bool may_pack_dot(Piece dot) {
    return dot.size == DOT_SIZE && is_zero(dot.at + PREFIX_SIZE, 8 - DOT_LIFE) &&
           is_zero(dot.at + DOT_LIFE_END, 8 - DOT_COUNTER);
}

static Block *dot_block(Piece key, Piece dot, uint16_t prefix) {
    Block *block = begin_block(key, A_DOT, sizeof(PackedDot));
    if (block == NULL) return NULL;
    PackedDot packed = {.prefix = {(uint8_t)(prefix >> 8), (uint8_t)prefix}};
    memcpy(packed.life, dot.at + DOT_LIFE_END - DOT_LIFE, DOT_LIFE);
    memcpy(packed.counter, dot.at + DOT_END - DOT_COUNTER, DOT_COUNTER);
    memcpy(block->key + key.size, &packed, sizeof packed);
    return block;
}

Block *new_block(Piece key, Piece state, PyObject *object) {
    if (key.size > UINT32_MAX) {
        PyErr_SetString(PyExc_OverflowError, "a key must be smaller than 4 GiB");
        return NULL;
    }
    bool is_dot = may_pack_dot(state);
    uint16_t prefix = is_dot            ? hold_prefix(state.at)
                      : may_pack(state) ? hold_prefix(state.at + WRITER_AT)
                                        : NO_PREFIX;
    if (prefix != NO_PREFIX) {
        Block *block = is_dot ? dot_block(key, state, prefix) : packed_block(key, state, prefix);
        if (block == NULL) release_prefix(prefix);
        return block;
    }
    object = object != NULL ? Py_NewRef(object)
                            : PyBytes_FromStringAndSize((const char *)state.at, (Py_ssize_t)state.size);
    if (object == NULL) return NULL;
    Block *block = begin_block(key, AS_IT_IS, sizeof object);
    if (block == NULL)
        Py_DECREF(object);
    else
        memcpy(block->key + key.size, &object, sizeof object);
    return block;
}

static PyObject *object_in(const Block *block) {
    PyObject *object;
    memcpy(&object, after_key(block), sizeof object);
    return object;
}

static Packed packed_in(const Block *block) {
    Packed packed;
    memcpy(&packed, after_key(block), sizeof packed);
    return packed;
}

static uint16_t number_in(const uint8_t *at) { return (uint16_t)(at[0] << 8 | at[1]); }

static size_t size_of_block(const Block *block) {
    size_t head = sizeof(Block) + read_u32(block->key_size);
    if (block->kind == AS_IT_IS) return head + sizeof(PyObject *);
    if (block->kind == A_DOT) return head + sizeof(PackedDot);
    size_t value = number_in(packed_in(block).value_size), expiry = block->kind & EXPIRES ? EXPIRY_SIZE : 0;
    return head + sizeof(Packed) + expiry + value;
}

Block *copy_block(const Block *block) {
    size_t size = size_of_block(block);
    Block *copy = PyMem_Malloc(size);
    if (copy == NULL) {
        PyErr_NoMemory();
        return NULL;
    }
    memcpy(copy, block, size);
    if (block->kind == AS_IT_IS) Py_INCREF(object_in(block));
    else hold_again(number_in(after_key(block)));
    return copy;
}

void free_block(Block *block) {
    if (block->kind == AS_IT_IS)
        Py_DECREF(object_in(block));
    else
        release_prefix(number_in(after_key(block))); /* packed data starts with the prefix number */
    PyMem_Free(block);
}

Piece key_in(const Block *block) { return (Piece){block->key, read_u32(block->key_size)}; }

static void read_dot(const Block *block, Held *held) {
    PackedDot packed;
    uint8_t *to = held->unpacked;
    memcpy(&packed, after_key(block), sizeof packed);
    memset(to, 0, DOT_SIZE);
    memcpy(to, prefix_of(number_in(packed.prefix)), PREFIX_SIZE);
    memcpy(to + DOT_LIFE_END - DOT_LIFE, packed.life, DOT_LIFE);
    memcpy(to + DOT_END - DOT_COUNTER, packed.counter, DOT_COUNTER);
    held->head = held->rest = to;
    held->head_size = DOT_SIZE;
    held->rest_size = 0;
}

void read_state(const Block *block, Held *held) {
    if (block->kind == A_DOT) {
        read_dot(block, held);
        return;
    }
    if (block->kind == AS_IT_IS) {
        PyObject *object = object_in(block);
        size_t size = (size_t)PyBytes_GET_SIZE(object);
        held->head = (const uint8_t *)PyBytes_AS_STRING(object);
        held->head_size = size < PAYLOAD_AT ? size : PAYLOAD_AT;
        held->rest = held->head + held->head_size;
        held->rest_size = size - held->head_size;
        return;
    }
    Packed packed = packed_in(block);
    uint8_t *to = held->unpacked;
    const uint8_t *rest = after_key(block) + sizeof packed;
    memset(to, 0, PAYLOAD_AT);
    memcpy(to, SIMPLE_HEAD, sizeof SIMPLE_HEAD);
    memcpy(to + WRITER_AT, prefix_of(number_in(packed.prefix)), PREFIX_SIZE);
    memcpy(to + LIFE_END - sizeof packed.life, packed.life, sizeof packed.life);
    memcpy(to + COUNTER_END - sizeof packed.counter, packed.counter, sizeof packed.counter);
    memcpy(to + DOT_COUNTER_END - sizeof packed.counter, packed.counter, sizeof packed.counter);
    to[KIND_AT] = block->kind & KIND;
    memcpy(to + WALL_END - sizeof packed.wall_ms, packed.wall_ms, sizeof packed.wall_ms);
    if (block->kind & EXPIRES) {
        memcpy(to + EXPIRY_AT, rest, EXPIRY_SIZE);
        rest += EXPIRY_SIZE;
    }
    memcpy(to + PUT_ID_AT, packed.put_id, sizeof packed.put_id);
    held->rest_size = number_in(packed.value_size);
    write_u32(to + LENGTH_AT, (uint32_t)held->rest_size);
    held->head = to;
    held->head_size = PAYLOAD_AT;
    held->rest = rest;
}

Piece put_id_of(const Block *block) {
    if (block->kind == AS_IT_IS || block->kind == A_DOT) return (Piece){NULL, 0};
    return (Piece){after_key(block) + offsetof(Packed, put_id), sizeof ((Packed *)NULL)->put_id};
}

PyObject *key_object(const Block *block) {
    return PyBytes_FromStringAndSize((const char *)block->key, (Py_ssize_t)read_u32(block->key_size));
}

PyObject *state_object(const Block *block) {
    if (block->kind == AS_IT_IS) return Py_NewRef(object_in(block));
    Held held;
    read_state(block, &held);
    PyObject *state = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size_of(&held));
    if (state == NULL) return NULL;
    memcpy(PyBytes_AS_STRING(state), held.head, held.head_size);
    memcpy(PyBytes_AS_STRING(state) + held.head_size, held.rest, held.rest_size);
    return state;
}

size_t content_of(const Block *block) {
    size_t key = read_u32(block->key_size);
    if (block->kind == AS_IT_IS) return key + (size_t)PyBytes_GET_SIZE(object_in(block));
    if (block->kind == A_DOT) return key + DOT_SIZE;
    return key + PAYLOAD_AT + number_in(packed_in(block).value_size);
}

/* Python rounds allocations up to 16 bytes. Above 512 bytes, malloc adds an 8-byte header. */
static size_t allocated(size_t size) { return (size + (size > 512 ? 8 : 0) + 15) & ~(size_t)15; }

size_t memory_of(const Block *block) {
    size_t object = block->kind != AS_IT_IS ? 0 : sizeof(PyBytesObject) + (size_t)PyBytes_GET_SIZE(object_in(block));
    return allocated(size_of_block(block)) + (object ? allocated(object) : 0);
}
