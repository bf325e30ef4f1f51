/* CHECK ends the process if an invariant is broken, in every build. Use assert() instead for a
 * costly condition, which only the build with sanitizers evaluates.
 *
 * Neither may validate input: a bad message must go to the slow path, which refuses it. */
#pragma once

#include <assert.h>
#include <stdio.h>
#include <unistd.h>

/* Like server/fail_stop.py, this leaves no core dump, which would delay a large node's restart. */
__attribute__((cold, noinline, noreturn, unused)) static void stop_at(const char *condition,
                                                                      const char *function,
                                                                      int line) {
    dprintf(STDERR_FILENO,
            "internal error: the invariant `%s` does not hold in dynamo_ray's C function %s, line "
            "%d, so this process stops to protect the data; please report this message\n",
            condition, function, line);
    _exit(1);
}

#define CHECK(condition) ((condition) ? (void)0 : stop_at(#condition, __func__, __LINE__))
