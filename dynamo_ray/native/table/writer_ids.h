/* Interns the prefixes of writer ids (node and incarnation) as reference-counted 16-bit numbers.
 * Many keys share a prefix, so this saves memory. */
#pragma once

#include "versions/state.h"

/* Intern a prefix of PREFIX_SIZE bytes, take a reference to it, and return its number. Returns
 * NO_PREFIX if memory or numbers have run out. */
enum { NO_PREFIX = 0 };
uint16_t intern_prefix(const uint8_t *prefix);

/* Take another reference to an interned prefix. */
void retain_prefix(uint16_t number);

/* Return the bytes of an interned prefix. */
const uint8_t *prefix_bytes(uint16_t number);

/* Release a reference. After the last one, the number can be reused for another prefix. */
void release_prefix(uint16_t number);
