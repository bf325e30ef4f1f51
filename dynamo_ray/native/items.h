/* Converts the fields of messages between Python objects and msgpack. */
#pragma once

#include "msgpack.h"

/* Append `item` as msgpack. Returns false if it is of a type or size that Python must handle. */
bool put_item(Buffer *out, PyObject *item, int depth);

/* Read `count` items into a new list: bytes, integers, booleans, None, and lists of those that are
 * nested up to `depth` deep. Returns NULL for any other input, or with an exception set. */
PyObject *read_items(Reader *reader, size_t count, int depth);
