"""Makes a real node's system calls on its files hang, with a preloaded library."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# A call waits while a link with its name points to a folder that contains its file.
SOURCE = r"""
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static void hold(const char *link, int fd) {
    char own[64], file[4096] = "", folder[4096];
    ssize_t size;
    snprintf(own, sizeof own, "/proc/self/fd/%d", fd);
    if (readlink(own, file, sizeof file - 1) < 0) return;
    while ((size = readlink(link, folder, sizeof folder)) > 0 && !strncmp(file, folder, size))
        usleep(20000);
}

int fsync(int fd) { hold(LINKS "/fsync", fd); return syscall(SYS_fsync, fd); }
int fdatasync(int fd) { hold(LINKS "/fsync", fd); return syscall(SYS_fdatasync, fd); }
int flock(int fd, int how) { hold(LINKS "/flock", fd); return syscall(SYS_flock, fd, how); }
"""


class HeldCalls:
    """Builds the `library` for the cluster in `folder`. Start Ray with it in LD_PRELOAD."""

    def __init__(self, folder: Path) -> None:
        self.library, self._folder = str(folder / "hold.so"), folder.resolve()
        command = ["cc", "-shared", "-fPIC", f'-DLINKS="{folder}"', "-o", self.library, "-xc", "-"]
        subprocess.run(command, input=SOURCE, text=True, check=True, timeout=60)

    @contextmanager
    def holding(self, call: str, node: str) -> Iterator[None]:
        """Hold "fsync" to stall a node's disk, or "flock" to keep a killed node from starting."""
        (link := self._folder / call).symlink_to(self._folder / "nodes" / node)
        try:
            yield
        finally:
            link.unlink()
