/* Finds out until when a key has a value, for the count of live keys (core/node/census.py). */
#pragma once

#include "versions/state.h"

static const uint64_t NO_END = UINT64_MAX;
enum { DELETED_MS = 1 }; /* as in core/versions/expiry.py */

/* Return the wall time from which a read of this state finds no value: 0 if it never finds one, and
 * NO_END if a value never expires. Matches `is_live` in core/versions/garbage.py. It is safe to
 * pass bytes that are not a state. */
uint64_t state_end_ms(Slice state);
