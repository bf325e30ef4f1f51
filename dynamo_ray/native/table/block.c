#include "table/block.h"

#include "table/slabs.h"
#include "table/writer_ids.h"

/* A block's `kind` is BOXED for a reference to a Python object, VERBATIM for a state that follows
 * its size of two bytes, PACKED_DOT for a packed dot, PACKED_REGISTER for a packed register, or
 * else the version's kind (versions/state.h), with the HAS_EXPIRY bit set if the version has an
 * expiry. */
enum { BOXED = 3, KIND_MASK = 3, HAS_EXPIRY = 4, PACKED_DOT = 8, PACKED_REGISTER = 16 };
enum { VERBATIM = 32, VERBATIM_HEAD = 2 };
enum { MAX_PACKED_VALUE = 2048, EXPIRY_SIZE = 8 };

struct Block {
    uint8_t kind, key_size[4], key[]; /* then the packed state, or a PyObject pointer */
};

/* A packed simple state. Numbers keep only their low bytes. An expiry, if set, follows. */
typedef struct {
    uint8_t prefix[2], value_size[2], key_epoch[6], counter[4], wall_ms[6], put_id[16];
} Packed;

/* A packed dot. With a put id as the key, the whole block takes 32 bytes. */
enum { DOT_KEY_EPOCH = 5, DOT_COUNTER = 4 };
typedef struct {
    uint8_t prefix[2], key_epoch[DOT_KEY_EPOCH], counter[DOT_COUNTER];
} PackedDot;

/* A packed register. Its packed head follows in `head_space` bytes, and then its value. */
typedef struct {
    uint16_t head_size, head_space, value_size;
} PackedRegister;

/* Overwrites make a packed head a little longer. If that moved the blocks to another size class of
 * the allocator, their old pages would stay resident, nearly empty. So a value's head gets at least
 * the space that it needs with two stored ids. */
enum { MIN_HEAD_SPACE = 80 };

/* End offsets of the key epoch and the counter in an unpacked dot. */
enum { DOT_KEY_EPOCH_END = PREFIX_SIZE + 8, DOT_END = DOT_SIZE };

/* Field offsets in an unpacked simple state. */
enum {
    KEY_EPOCH_END = KEY_EPOCH_AT + 8,
    COUNTER_END = COUNTER_AT + 8,
    DOT_COUNTER_END = DOT_COUNTER_AT + 8,
    WALL_END = WALL_AT + 8,
};

static const uint8_t ZEROS[EXPIRY_SIZE];

static bool is_zero(const uint8_t *pos, size_t size) { return memcmp(pos, ZEROS, size) == 0; }

/* Return whether the state can be packed without losing information. */
static bool can_pack(Slice state) {
    const uint8_t *pos = state.ptr;
    return is_simple(pos, state.size) && state.size - PAYLOAD_AT <= MAX_PACKED_VALUE &&
           read_u32(pos + LENGTH_AT) == state.size - PAYLOAD_AT && pos[KIND_AT] <= PURGED &&
           is_zero(pos + INDEX_AT, 4) && is_zero(pos + KEY_EPOCH_AT, 2) &&
           is_zero(pos + COUNTER_AT, 4) && is_zero(pos + WALL_AT, 2);
}

static const uint8_t *after_key(const Block *block) {
    return block->key + read_u32(block->key_size);
}

static Block *alloc_block(Slice key, uint8_t kind, size_t rest) {
    Block *block = slab_alloc(sizeof(Block) + key.size + rest);
    if (block == NULL) return (Block *)PyErr_NoMemory();
    block->kind = kind;
    write_u32(block->key_size, (uint32_t)key.size);
    memcpy(block->key, key.ptr, key.size);
    return block;
}

static Block *packed_block(Slice key, Slice state, uint16_t prefix) {
    const uint8_t *from = state.ptr;
    size_t value_size = state.size - PAYLOAD_AT,
           expiry = is_zero(from + EXPIRY_AT, EXPIRY_SIZE) ? 0 : EXPIRY_SIZE;
    uint8_t kind = (uint8_t)(from[KIND_AT] | (expiry ? HAS_EXPIRY : 0));
    Block *block = alloc_block(key, kind, sizeof(Packed) + expiry + value_size);
    if (block == NULL) return NULL;
    Packed packed = {.prefix = {(uint8_t)(prefix >> 8), (uint8_t)prefix},
                     .value_size = {(uint8_t)(value_size >> 8), (uint8_t)value_size}};
    memcpy(packed.key_epoch, from + KEY_EPOCH_END - sizeof packed.key_epoch,
           sizeof packed.key_epoch);
    memcpy(packed.counter, from + COUNTER_END - sizeof packed.counter, sizeof packed.counter);
    memcpy(packed.wall_ms, from + WALL_END - sizeof packed.wall_ms, sizeof packed.wall_ms);
    memcpy(packed.put_id, from + PUT_ID_AT, sizeof packed.put_id);
    uint8_t *pos = block->key + key.size;
    memcpy(pos, &packed, sizeof packed);
    memcpy(pos + sizeof packed, from + EXPIRY_AT, expiry);
    memcpy(pos + sizeof packed + expiry, from + PAYLOAD_AT, value_size);
    return block;
}

static bool can_pack_dot(Slice dot) {
    return dot.size == DOT_SIZE && is_zero(dot.ptr + PREFIX_SIZE, 8 - DOT_KEY_EPOCH) &&
           is_zero(dot.ptr + DOT_KEY_EPOCH_END, 8 - DOT_COUNTER);
}

static Block *dot_block(Slice key, Slice dot, uint16_t prefix) {
    Block *block = alloc_block(key, PACKED_DOT, sizeof(PackedDot));
    if (block == NULL) return NULL;
    PackedDot packed = {.prefix = {(uint8_t)(prefix >> 8), (uint8_t)prefix}};
    memcpy(packed.key_epoch, dot.ptr + DOT_KEY_EPOCH_END - DOT_KEY_EPOCH, DOT_KEY_EPOCH);
    memcpy(packed.counter, dot.ptr + DOT_END - DOT_COUNTER, DOT_COUNTER);
    memcpy(block->key + key.size, &packed, sizeof packed);
    return block;
}

static Block *register_block(Slice key, Slice state, size_t head_size) {
    uint8_t head[MAX_PACKED_HEAD];
    size_t used = pack_head(head, (Slice){state.ptr, head_size}), value = state.size - head_size;
    size_t space = value > 0 && used < MIN_HEAD_SPACE ? MIN_HEAD_SPACE : used;
    PackedRegister packed = {(uint16_t)head_size, (uint16_t)space, (uint16_t)value};
    Block *block = alloc_block(key, PACKED_REGISTER, sizeof packed + space + value);
    if (block == NULL) return NULL;
    uint8_t *pos = block->key + key.size;
    memcpy(pos, &packed, sizeof packed);
    memcpy(pos + sizeof packed, head, used);
    memcpy(pos + sizeof packed + space, state.ptr + head_size, value);
    return block;
}

static Block *verbatim_block(Slice key, Slice state) {
    Block *block = alloc_block(key, VERBATIM, VERBATIM_HEAD + state.size);
    if (block == NULL) return NULL;
    uint8_t *pos = block->key + key.size;
    pos[0] = (uint8_t)(state.size >> 8);
    pos[1] = (uint8_t)state.size;
    if (state.size > 0) memcpy(pos + VERBATIM_HEAD, state.ptr, state.size);
    return block;
}

Block *new_block(Slice key, Slice state, PyObject *object) {
    if (key.size > UINT32_MAX) {
        PyErr_SetString(PyExc_OverflowError, "a key must be smaller than 4 GiB");
        return NULL;
    }
    bool is_dot = can_pack_dot(state);
    uint16_t prefix = is_dot            ? intern_prefix(state.ptr)
                      : can_pack(state) ? intern_prefix(state.ptr + WRITER_AT)
                                        : NO_PREFIX;
    if (prefix != NO_PREFIX) {
        Block *block = is_dot ? dot_block(key, state, prefix) : packed_block(key, state, prefix);
        if (block == NULL) release_prefix(prefix);
        return block;
    }
    size_t head_size = register_head_size(state);
    if (head_size > 0 && state.size - head_size <= MAX_PACKED_VALUE)
        return register_block(key, state, head_size);
    if (sizeof(Block) + key.size + VERBATIM_HEAD + state.size <= MAX_SLAB_ITEM)
        return verbatim_block(key, state);
    object = object != NULL ? Py_NewRef(object) : to_bytes(state);
    if (object == NULL) return NULL;
    Block *block = alloc_block(key, BOXED, sizeof object);
    if (block == NULL) Py_DECREF(object);
    else memcpy(block->key + key.size, &object, sizeof object);
    return block;
}

static PyObject *boxed_object(const Block *block) {
    PyObject *object;
    memcpy(&object, after_key(block), sizeof object);
    return object;
}

static bool is_unpacked(const Block *block) {
    return block->kind == BOXED || block->kind == VERBATIM;
}

static Slice unpacked_state(const Block *block) {
    if (block->kind == BOXED) return slice_of(boxed_object(block));
    return (Slice){after_key(block) + VERBATIM_HEAD, read_u16(after_key(block))};
}

static bool has_prefix(const Block *block) {
    return !is_unpacked(block) && block->kind != PACKED_REGISTER;
}

static Packed load_packed(const Block *block) {
    Packed packed;
    memcpy(&packed, after_key(block), sizeof packed);
    return packed;
}

static PackedRegister load_register(const Block *block) {
    PackedRegister packed;
    memcpy(&packed, after_key(block), sizeof packed);
    return packed;
}

static size_t block_size(const Block *block) {
    size_t head = sizeof(Block) + read_u32(block->key_size);
    if (block->kind == BOXED) return head + sizeof(PyObject *);
    if (block->kind == VERBATIM) return head + VERBATIM_HEAD + unpacked_state(block).size;
    if (block->kind == PACKED_DOT) return head + sizeof(PackedDot);
    if (block->kind == PACKED_REGISTER) {
        PackedRegister packed = load_register(block);
        return head + sizeof packed + packed.head_space + packed.value_size;
    }
    size_t value = read_u16(load_packed(block).value_size),
           expiry = block->kind & HAS_EXPIRY ? EXPIRY_SIZE : 0;
    return head + sizeof(Packed) + expiry + value;
}

/* Return the prefix number with which a packed state or dot starts. */
static uint16_t prefix_of(const Block *block) { return read_u16(after_key(block)); }

Block *copy_block(const Block *block) {
    size_t size = block_size(block);
    Block *copy = slab_alloc(size);
    if (copy == NULL) return (Block *)PyErr_NoMemory();
    memcpy(copy, block, size);
    if (block->kind == BOXED) Py_INCREF(boxed_object(block));
    else if (has_prefix(block)) retain_prefix(prefix_of(block));
    return copy;
}

void free_block(Block *block) {
    if (block->kind == BOXED) Py_DECREF(boxed_object(block));
    else if (has_prefix(block)) release_prefix(prefix_of(block));
    slab_free(block);
}

Slice block_key(const Block *block) { return (Slice){block->key, read_u32(block->key_size)}; }

static void read_dot(const Block *block, StateView *view) {
    PackedDot packed;
    uint8_t *to = view->unpacked;
    memcpy(&packed, after_key(block), sizeof packed);
    memset(to, 0, DOT_SIZE);
    memcpy(to, prefix_bytes(read_u16(packed.prefix)), PREFIX_SIZE);
    memcpy(to + DOT_KEY_EPOCH_END - DOT_KEY_EPOCH, packed.key_epoch, DOT_KEY_EPOCH);
    memcpy(to + DOT_END - DOT_COUNTER, packed.counter, DOT_COUNTER);
    view->head = view->rest = to;
    view->head_size = DOT_SIZE;
    view->rest_size = 0;
}

static void read_register(const Block *block, StateView *view) {
    PackedRegister packed = load_register(block);
    const uint8_t *head = after_key(block) + sizeof packed;
    unpack_head(view->unpacked, packed.head_size, head);
    view->head = view->unpacked;
    view->head_size = packed.head_size;
    view->rest = head + packed.head_space;
    view->rest_size = packed.value_size;
}

void read_state(const Block *block, StateView *view) {
    if (block->kind == PACKED_REGISTER) {
        read_register(block, view);
        return;
    }
    if (block->kind == PACKED_DOT) {
        read_dot(block, view);
        return;
    }
    if (is_unpacked(block)) {
        Slice state = unpacked_state(block);
        view->head = state.ptr;
        view->head_size = state.size < PAYLOAD_AT ? state.size : PAYLOAD_AT;
        view->rest = view->head + view->head_size;
        view->rest_size = state.size - view->head_size;
        return;
    }
    Packed packed = load_packed(block);
    uint8_t *to = view->unpacked;
    const uint8_t *rest = after_key(block) + sizeof packed;
    memset(to, 0, PAYLOAD_AT);
    memcpy(to, SIMPLE_HEAD, sizeof SIMPLE_HEAD);
    memcpy(to + WRITER_AT, prefix_bytes(read_u16(packed.prefix)), PREFIX_SIZE);
    memcpy(to + KEY_EPOCH_END - sizeof packed.key_epoch, packed.key_epoch, sizeof packed.key_epoch);
    memcpy(to + COUNTER_END - sizeof packed.counter, packed.counter, sizeof packed.counter);
    memcpy(to + DOT_COUNTER_END - sizeof packed.counter, packed.counter, sizeof packed.counter);
    to[KIND_AT] = block->kind & KIND_MASK;
    memcpy(to + WALL_END - sizeof packed.wall_ms, packed.wall_ms, sizeof packed.wall_ms);
    if (block->kind & HAS_EXPIRY) {
        memcpy(to + EXPIRY_AT, rest, EXPIRY_SIZE);
        rest += EXPIRY_SIZE;
    }
    memcpy(to + PUT_ID_AT, packed.put_id, sizeof packed.put_id);
    view->rest_size = read_u16(packed.value_size);
    write_u32(to + LENGTH_AT, (uint32_t)view->rest_size);
    view->head = to;
    view->head_size = PAYLOAD_AT;
    view->rest = rest;
}

Slice block_put_id(const Block *block) {
    if (is_unpacked(block) || block->kind == PACKED_DOT || block->kind == PACKED_REGISTER)
        return (Slice){NULL, 0};
    return (Slice){after_key(block) + offsetof(Packed, put_id), sizeof((Packed *)NULL)->put_id};
}

uint64_t block_end_ms(const Block *block) {
    if (block->kind == VALUE || block->kind == PACKED_DOT || block->kind == PACKED_REGISTER)
        return NO_END;
    if (block->kind == (VALUE | HAS_EXPIRY)) return read_u64(after_key(block) + sizeof(Packed));
    return is_unpacked(block) ? state_end_ms(unpacked_state(block)) : 0;
}

PyObject *key_object(const Block *block) { return to_bytes(block_key(block)); }

PyObject *state_object(const Block *block) {
    if (block->kind == BOXED) return Py_NewRef(boxed_object(block));
    StateView view;
    read_state(block, &view);
    PyObject *state = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)state_size(&view));
    if (state == NULL) return NULL;
    memcpy(PyBytes_AS_STRING(state), view.head, view.head_size);
    memcpy(PyBytes_AS_STRING(state) + view.head_size, view.rest, view.rest_size);
    return state;
}

size_t block_data_size(const Block *block) {
    size_t key = read_u32(block->key_size);
    if (is_unpacked(block)) return key + unpacked_state(block).size;
    if (block->kind == PACKED_DOT) return key + DOT_SIZE;
    if (block->kind == PACKED_REGISTER)
        return key + load_register(block).head_size + load_register(block).value_size;
    return key + PAYLOAD_AT + read_u16(load_packed(block).value_size);
}

/* Python rounds allocations up to 16 bytes. Above 512 bytes, malloc adds an 8-byte header. */
static size_t alloc_size(size_t size) { return (size + (size > 512 ? 8 : 0) + 15) & ~(size_t)15; }

size_t block_memory(const Block *block) {
    size_t object = block->kind != BOXED
                        ? 0
                        : sizeof(PyBytesObject) + (size_t)PyBytes_GET_SIZE(boxed_object(block));
    return slab_item_size(block_size(block)) + (object ? alloc_size(object) : 0);
}
