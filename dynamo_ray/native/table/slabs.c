#include "table/slabs.h"

#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include "functions.h"

#ifdef __SANITIZE_ADDRESS__
#include <sanitizer/asan_interface.h>
static bool is_enabled = false; /* items have no gaps between them, which would hide overflows */
#else
#define ASAN_POISON_MEMORY_REGION(start, size) ((void)0)
#define ASAN_UNPOISON_MEMORY_REGION(start, size) ((void)0)
static bool is_enabled = true;
#endif

enum { SLAB_SIZE = 128 * 1024, SLABS_PER_GROWTH = 64 };
/* Classes are 8 bytes apart up to 512 bytes. Above, each doubling has 32, so at most 3 % is lost.
 */
enum { FINE_SIZE = 512, FINE_SHIFT = 3, STEP_BITS = 5, CLASSES = 64 + 5 * 32 };
enum { FILL_LEVELS = 8, MOVE_COST = 30, BYTES_PER_COST = 32 };
enum { CACHE_LINE = 64, PREFETCH_LINES = 4 };

typedef struct Slab {
    struct Slab *next, **link; /* `link` is what points to this slab; a full slab is in no list */
    void *freed;               /* each freed item points to the next */
    uint16_t item_size, count, cap;
    uint8_t size_class;
    bool is_draining;
} Slab;

/* All slabs lie in one range of addresses, so an item's address tells its slab. Their headers lie
 * elsewhere, so an empty slab needs no page, and a search for items to move reads no item. */
static uint8_t *base;
static Slab *slabs;
static size_t reserved, begun; /* in slabs */

static Slab *with_room[CLASSES], *draining, *empty, *released;
static size_t gaps[CLASSES]; /* the room in each class's slabs, in items */
static size_t used_bytes, empty_count;

static unsigned shift_of(size_t size) {
    return size <= FINE_SIZE ? FINE_SHIFT : 63 - (unsigned)__builtin_clzll(size - 1) - STEP_BITS;
}

static size_t class_of(size_t size) {
    return ((size - 1) >> shift_of(size)) + ((shift_of(size) - FINE_SHIFT) << STEP_BITS);
}

size_t slab_item_size(size_t size) {
    return size > MAX_SLAB_ITEM ? size : (((size - 1) >> shift_of(size)) + 1) << shift_of(size);
}

static uint8_t *start_of(const Slab *slab) { return base + (size_t)(slab - slabs) * SLAB_SIZE; }

static Slab *slab_of(const void *item) {
    size_t number = ((uintptr_t)item - (uintptr_t)base) / SLAB_SIZE;
    return number < begun ? &slabs[number] : NULL;
}

static void leave_list(Slab *slab) {
    if (slab->link == NULL) return;
    if ((*slab->link = slab->next) != NULL) slab->next->link = slab->link;
    slab->link = NULL;
}

static void join_list(Slab **list, Slab *slab) {
    leave_list(slab);
    if ((slab->next = *list) != NULL) slab->next->link = &slab->next;
    slab->link = list;
    *list = slab;
    slab->is_draining = list == &draining;
}

/* Reserve addresses for as much as the machine's memory. That takes no memory yet. */
static bool reserve_addresses(void) {
    struct rlimit limit;
    long pages = sysconf(_SC_PHYS_PAGES);
    /* Where addresses are scarce, the rest of the process needs them. */
    if (sizeof base < 8 || getrlimit(RLIMIT_AS, &limit) || limit.rlim_cur != RLIM_INFINITY)
        return false;
    size_t count = (size_t)Py_MAX(pages, 0) * (size_t)sysconf(_SC_PAGESIZE) / SLAB_SIZE;
    count -= count % SLABS_PER_GROWTH;
    void *range = mmap(NULL, count * SLAB_SIZE, PROT_NONE, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (range == MAP_FAILED) return false;
    if ((slabs = calloc(count, sizeof *slabs)) == NULL) {
        munmap(range, count * SLAB_SIZE);
        return false;
    }
#ifdef MADV_NOHUGEPAGE
    madvise(range, count * SLAB_SIZE, MADV_NOHUGEPAGE); /* they would refill released slabs */
#endif
    base = range;
    reserved = count;
    return true;
}

static Slab *unused_slab(void) {
    if (empty != NULL) {
        empty_count--;
        return empty;
    }
    if (released != NULL) return released;
    if (base == NULL) is_enabled = reserve_addresses();
    if (begun == reserved) return NULL;
    if (begun % SLABS_PER_GROWTH == 0 &&
        mprotect(base + begun * SLAB_SIZE, SLABS_PER_GROWTH * SLAB_SIZE, PROT_READ | PROT_WRITE))
        return NULL;
    return &slabs[begun++];
}

static Slab *new_slab(size_t size) {
    Slab *slab = unused_slab();
    if (slab == NULL) return NULL;
    slab->freed = NULL;
    slab->item_size = (uint16_t)slab_item_size(size);
    slab->cap = (uint16_t)(SLAB_SIZE / slab->item_size);
    slab->size_class = (uint8_t)class_of(size);
    gaps[slab->size_class] += slab->cap;
    join_list(&with_room[slab->size_class], slab);
    return slab;
}

void *slab_alloc(size_t size) {
    CHECK(size > 0);
    if (size > MAX_SLAB_ITEM || !is_enabled) return PyMem_Malloc(size);
    Slab *slab = with_room[class_of(size)];
    if (slab == NULL && (slab = new_slab(size)) == NULL) return PyMem_Malloc(size);
    /* Without freed items, those in use are the first `count`. */
    void *item = slab->freed ? slab->freed : start_of(slab) + (size_t)slab->count * slab->item_size;
    ASAN_UNPOISON_MEMORY_REGION(item, slab->item_size);
    if (slab->freed != NULL) memcpy(&slab->freed, item, sizeof item);
    /* Freed items are scattered, and a batch soon takes the next one. */
    for (uintptr_t line = 0; slab->freed != NULL && line < PREFETCH_LINES; line++)
        __builtin_prefetch((const void *)((uintptr_t)slab->freed + line * CACHE_LINE));
    if (++slab->count == slab->cap) leave_list(slab);
    gaps[slab->size_class]--;
    used_bytes += slab->item_size;
    return item;
}

void slab_free(void *item) {
    Slab *slab = slab_of(item);
    if (slab == NULL) {
        PyMem_Free(item);
        return;
    }
    CHECK(slab->count > 0);
    memcpy(item, &slab->freed, sizeof item);
    ASAN_POISON_MEMORY_REGION(item, slab->item_size);
    slab->freed = item;
    gaps[slab->size_class]++;
    used_bytes -= slab->item_size;
    if (--slab->count == 0) {
        gaps[slab->size_class] -= slab->cap;
        join_list(&empty, slab);
        empty_count++;
    } else if (slab->link == NULL) {
        join_list(&with_room[slab->size_class], slab);
    }
}

void *slab_move(void *item, long long *budget) {
    const Slab *slab = slab_of(item);
    --*budget;
    void *moved = slab != NULL && slab->is_draining ? slab_alloc(slab->item_size) : NULL;
    if (moved == NULL) return item;
    *budget -= MOVE_COST + slab->item_size / BYTES_PER_COST;
    memcpy(moved, item, slab->item_size);
    slab_free(item);
    return moved;
}

/* Return how many slabs a class could do without. */
static size_t surplus_of(size_t size_class) {
    return with_room[size_class] != NULL ? gaps[size_class] / with_room[size_class]->cap : 0;
}

static size_t fill_level(const Slab *slab) { return (size_t)slab->count * FILL_LEVELS / slab->cap; }

/* Choose a class's sparsest slabs. Their items fit into its others, so moving takes no memory. */
static void drain_class(size_t size_class) {
    size_t quotas[FILL_LEVELS] = {0}, left = surplus_of(size_class);
    if (left == 0) return;
    for (Slab *slab = with_room[size_class]; slab != NULL; slab = slab->next)
        quotas[fill_level(slab)]++;
    for (size_t level = 0; level < FILL_LEVELS; level++) {
        quotas[level] = Py_MIN(quotas[level], left);
        left -= quotas[level];
    }
    for (Slab *slab = with_room[size_class], *next; slab != NULL; slab = next) {
        next = slab->next;
        if (quotas[fill_level(slab)] == 0) continue;
        quotas[fill_level(slab)]--;
        join_list(&draining, slab);
    }
}

/* ---- for Python */

static PyObject *drain_slabs(PyObject *Py_UNUSED(module), PyObject *begins) {
    while (draining != NULL) join_list(&with_room[draining->size_class], draining);
    for (size_t size_class = 0; begins == Py_True && size_class < CLASSES; size_class++)
        drain_class(size_class);
    Py_RETURN_NONE;
}

static PyObject *release_slabs(PyObject *Py_UNUSED(module), PyObject *most) {
    long long left = PyLong_AsLongLong(most);
    if (left == -1 && PyErr_Occurred()) return NULL;
    for (; left >= SLAB_SIZE && empty != NULL; left -= SLAB_SIZE, empty_count--) {
#ifdef __linux__
        madvise(start_of(empty), SLAB_SIZE, MADV_DONTNEED);
#else
        madvise(start_of(empty), SLAB_SIZE, MADV_FREE);
#endif
        join_list(&released, empty);
    }
    Py_RETURN_NONE;
}

static PyObject *slab_usage(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(unused)) {
    size_t surplus = 0;
    for (size_t size_class = 0; size_class < CLASSES; size_class++)
        surplus += surplus_of(size_class);
    return Py_BuildValue("nnn", (Py_ssize_t)used_bytes, (Py_ssize_t)(surplus * SLAB_SIZE),
                         (Py_ssize_t)(empty_count * SLAB_SIZE));
}

static PyObject *use_slabs(PyObject *Py_UNUSED(module), PyObject *enables) {
    bool before = is_enabled;
    is_enabled = enables == Py_True;
    return PyBool_FromLong(before);
}

static PyMethodDef functions[] = {
    {"drain_slabs", drain_slabs, METH_O,
     "With True, choose the slabs that `defragment` empties. With False, use all slabs again."},
    {"release_slabs", release_slabs, METH_O,
     "Return up to this many bytes of empty slabs to the system."},
    {"slab_usage", slab_usage, METH_NOARGS,
     "Return the bytes (of all items, that defragmenting would free, of unreleased empty slabs)."},
    {"use_slabs", use_slabs, METH_O,
     "With False, take new items from Python's allocator, which tests can trace and make fail. "
     "Return the earlier choice."},
    {NULL, NULL, 0, NULL},
};

int add_slabs(PyObject *module) { return PyModule_AddFunctions(module, functions); }
