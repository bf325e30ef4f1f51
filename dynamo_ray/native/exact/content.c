#include "exact/content.h"

const uint8_t NO_ID[OPERATION_ID_SIZE] = {0};

bool decode_content(Slice bytes, Content *content) {
    const uint8_t *head = bytes.ptr;
    if (bytes.size < CONTENT_HEAD) return false;
    Slice done = {head + CONTENT_HEAD, (size_t)read_u16(head + COUNT_AT) * CONTENT_ENTRY};
    size_t end = CONTENT_HEAD + done.size;
    bool has_value = (head[0] & ~CONTENT_NO_MARGIN) == CONTENT_HAS_VALUE;
    if (has_value ? bytes.size < end : head[0] || bytes.size != end) return false;
    *content = (Content){.value = {has_value ? head + end : NULL, bytes.size - end},
                         .done = done,
                         .version = read_u64(head + VERSION_AT),
                         .ttl_ms = read_u64(head + TTL_AT),
                         .since = head + SINCE_AT,
                         .forgotten = head + FORGOTTEN_AT,
                         .has_no_margin = head[0] & CONTENT_NO_MARGIN};
    return true;
}

PyObject *encode_content(const Content *content) {
    Slice value = content->value, done = content->done;
    size_t size = CONTENT_HEAD + done.size + value.size;
    PyObject *bytes = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (bytes == NULL) return NULL;
    uint8_t *head = (uint8_t *)PyBytes_AS_STRING(bytes);
    head[0] = value.ptr ? CONTENT_HAS_VALUE | CONTENT_NO_MARGIN * content->has_no_margin : 0;
    write_u64(head + VERSION_AT, content->version);
    write_u64(head + TTL_AT, content->ttl_ms);
    memcpy(head + SINCE_AT, content->since, OPERATION_ID_SIZE);
    memcpy(head + FORGOTTEN_AT, content->forgotten, OPERATION_ID_SIZE);
    write_u16(head + COUNT_AT, (uint16_t)(done.size / CONTENT_ENTRY));
    if (done.size) memcpy(head + CONTENT_HEAD, done.ptr, done.size);
    if (value.size) memcpy(head + CONTENT_HEAD + done.size, value.ptr, value.size);
    return bytes;
}

static Content tombstone_after(const Content *content) {
    return (Content){.done = content->done,
                     .version = content->version + 1,
                     .since = NO_ID,
                     .forgotten = content->forgotten};
}

Content after_expiry(Content content, uint64_t age_ms) {
    double end_ms = (double)content.ttl_ms * (content.has_no_margin ? 1 : MAX_DRIFT);
    bool is_over = content.value.ptr != NULL && content.ttl_ms && (double)age_ms > end_ms;
    return is_over ? tombstone_after(&content) : content;
}

/* ---- the stored ids */

/* Return the time before which the client that issued `id` has finished all of its writes. */
static uint64_t settled_ms(Slice done, const uint8_t *id) {
    for (size_t end = done.size; end > 0; end -= CONTENT_ENTRY) {
        const uint8_t *entry = done.ptr + end - CONTENT_ENTRY;
        if (memcmp(entry + ID_CLIENT_AT, id + ID_CLIENT_AT, ID_CLIENT_SIZE) == 0)
            return read_u64(entry) - Py_MIN(read_u64(entry), read_u32(entry + ENTRY_BEFORE_AT));
    }
    return 0;
}

static bool may_be_duplicate(const Content *content, const uint8_t *id) {
    for (size_t at = 0; at < content->done.size; at += CONTENT_ENTRY)
        if (compare_ids(content->done.ptr + at, id) == 0) return true;
    return compare_ids(id, content->forgotten) <= 0 || read_u64(id) < settled_ms(content->done, id);
}

static void store_result(Written *written, const Write *write, int64_t sum) {
    Slice done = written->content.done;
    uint64_t began_ms = read_u64(write->id.ptr), stored_ms = settled_ms(done, write->id.ptr);
    uint64_t before_ms = began_ms - Py_MIN(began_ms, Py_MAX(write->settled_ms, stored_ms));
    uint8_t *entry = written->done + done.size;
    if (done.size) memcpy(written->done, done.ptr, done.size);
    memcpy(entry, write->id.ptr, OPERATION_ID_SIZE);
    write_u32(entry + ENTRY_BEFORE_AT, (uint32_t)Py_MIN(before_ms, UINT32_MAX));
    entry[ENTRY_OUTCOME_AT] = OUTCOME_DONE;
    write_u64(entry + ENTRY_VERSION_AT, written->content.version);
    write_u64(entry + ENTRY_SUM_AT, (uint64_t)sum);
    written->content.done = (Slice){written->done, done.size + CONTENT_ENTRY};
}

static int compare_times(const void *a, const void *b) {
    uint64_t one = *(const uint64_t *)a, other = *(const uint64_t *)b;
    return (one > other) - (one < other);
}

/* Drop the ids of writes that have finished or are too old. */
static void prune(Written *written) {
    Content *content = &written->content;
    const uint8_t *open[MAX_BULK_IDS];
    uint64_t times[MAX_BULK_IDS];
    size_t count = 0;
    if (content->done.size <= CONTENT_ENTRY) return;
    for (size_t at = 0; at < content->done.size; at += CONTENT_ENTRY) {
        open[count] = written->done + at;
        times[count] = read_u64(open[count]);
        if (times[count] >= settled_ms(content->done, open[count])) count++;
    }
    CHECK(count > 0); /* a client's last write is never settled */
    qsort(times, count, sizeof *times, compare_times);
    uint64_t agreed_ms = times[(count - 1) / 2];
    uint64_t oldest_ms = agreed_ms - Py_MIN(agreed_ms, ID_RETENTION_MS);
    memset(written->forgotten, 0, OPERATION_ID_SIZE);
    write_u64(written->forgotten, oldest_ms);
    if (compare_ids(written->forgotten, content->forgotten) > 0)
        content->forgotten = written->forgotten;
    content->done.size = 0;
    for (size_t i = 0; i < count; i++) {
        if (read_u64(open[i]) < oldest_ms) continue;
        memmove(written->done + content->done.size, open[i], CONTENT_ENTRY);
        content->done.size += CONTENT_ENTRY;
    }
}

/* ---- conditions and values */

static bool is_met(int64_t condition, const Content *content) {
    Slice held = content->value;
    if (condition >= 0) return (uint64_t)condition == (held.ptr != NULL ? content->version : 0);
    if (condition == IF_PRESENT) return held.ptr != NULL;
    if (condition == IF_INTEGER)
        return held.size <= 1 ||
               (held.size < EXACT_MAX_DIGITS && held.ptr[held.ptr[0] == '-'] != '0');
    bool is_unchanged = (uint64_t)(IF_ABSENT_SINCE_0 - condition) == content->version;
    return held.ptr == NULL && (content->done.size == 0 || is_unchanged);
}

/* Add a decimal integer to `totals[0]` if it is positive, or its magnitude to `totals[1]`. */
static bool add_number(Slice text, uint64_t totals[2]) {
    size_t sign = text.size && text.ptr[0] == '-';
    uint64_t number = 0;
    if (text.size == sign || text.size - sign > EXACT_MAX_DIGITS) return false;
    for (size_t at = sign; at < text.size; at++) {
        if (text.ptr[at] < '0' || text.ptr[at] > '9') return false;
        number = 10 * number + (uint64_t)(text.ptr[at] - '0');
    }
    return !__builtin_add_overflow(totals[sign], number, &totals[sign]);
}

static bool sum_of(Slice held, Slice given, int64_t *sum) {
    uint64_t totals[2] = {0, 0};
    if (held.ptr != NULL && !add_number(held, totals)) return false;
    if (given.size && !add_number(given, totals)) return false;
    return !__builtin_sub_overflow(totals[0], totals[1], sum) && *sum != INT64_MIN;
}

/* Take the value from a backup, unless the key has reached the backup's version again. */
static bool restore(const Content *before, const Write *write, Content *after) {
    int64_t saved = write->has_condition ? write->condition : 0;
    bool has_history = before->value.ptr != NULL || before->done.size > 0;
    if (has_history && (saved < 0 || before->version >= (uint64_t)saved)) return false;
    bool is_below_floor = saved > 0 && (uint64_t)saved < write->floor;
    if (!is_below_floor && saved > -(int64_t)VERSION_GAP)
        after->version = Py_MAX(after->version, (uint64_t)saved + VERSION_GAP);
    after->value = write->value;
    return true;
}

bool apply_write(const Content *before, const Write *write, Written *written) {
    Content *after = &written->content;
    int64_t sum = INT64_MIN; /* NO_SUM */
    if (before->done.size >= sizeof written->done) return false;
    if (may_be_duplicate(before, write->id.ptr)) return false;
    bool is_conditional = write->has_condition && write->kind != EXACT_RESTORE;
    if (is_conditional && !is_met(write->condition, before)) return false;
    *after = tombstone_after(before);
    if (write->floor > before->version) after->version = write->floor + 1;
    switch (write->kind) {
        case EXACT_DELETE: break;
        case EXACT_PUT:
        case EXACT_SET: after->value = write->value; break;
        case EXACT_RESTORE:
            if (!restore(before, write, after)) return false;
            break;
        case EXACT_EXPIRE:
        case EXACT_RENEW:
            if (before->value.ptr == NULL) return false;
            after->value = before->value;
            break;
        case EXACT_ADD:
            if (!sum_of(before->value, write->value, &sum)) return false;
            int size = snprintf(written->sum, sizeof written->sum, "%lld", (long long)sum);
            after->value = (Slice){(const uint8_t *)written->sum, (size_t)size};
            break;
        default: return false;
    }
    bool keeps_ttl =
        write->kind == EXACT_ADD ? before->value.ptr != NULL : write->ttl_ms == KEEP_TTL;
    if (after->value.ptr != NULL && keeps_ttl) {
        after->ttl_ms = before->ttl_ms;
        after->since = before->since;
        after->has_no_margin = before->has_no_margin;
    } else if (after->value.ptr != NULL && write->ttl_ms) {
        after->ttl_ms = write->ttl_ms;
        after->since = memcpy(written->since, write->id.ptr, OPERATION_ID_SIZE);
        after->has_no_margin = write->kind == EXACT_SET || write->kind == EXACT_EXPIRE;
        if (!after->has_no_margin)
            memcpy(written->since, write->date.ptr,
                   Py_MIN(write->date.size, sizeof written->since));
    }
    store_result(written, write, sum);
    prune(written);
    return true;
}
