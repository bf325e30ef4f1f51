"""Controls when malloc in a server process returns memory to the operating system.

By default, glibc returns a large buffer as soon as it is freed. Copying the next large value then
needs new pages, and takes over ten times as long. Client processes keep the default.
"""

import ctypes
import os

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # from glibc's malloc.h
# Smaller buffers come from the heap. That includes every batch within the default limits.
HEAP_BYTES = 4 << 20
# The free memory that a heap may keep. It counts towards a node's limit, so it is kept small.
KEPT_BYTES = 16 << 20
# If an operator has tuned the allocator with one of these, it is left alone.
TUNABLES = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")


def keep_large_buffers() -> bool:
    """Tell glibc's malloc to keep large freed buffers for reuse. Return whether that was done."""
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "gnu_get_libc_version") or any(name in os.environ for name in TUNABLES):
        return False
    is_set = libc.mallopt(M_MMAP_THRESHOLD, HEAP_BYTES)
    return bool(is_set and libc.mallopt(M_TRIM_THRESHOLD, KEPT_BYTES))


def trim() -> None:
    """Return the free pages inside glibc's heaps, of which it returns only the ends by itself."""
    if (malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        malloc_trim(ctypes.c_size_t(0))
