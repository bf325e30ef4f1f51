"""Measures the CPU time, memory and disk writes of processes, and helps to start servers."""

import contextlib
import ctypes
import os
import signal
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path


def family() -> list[int]:
    """Return the pids of this process and its descendants (only its own if /proc is missing)."""
    children: dict[int, list[int]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has exited
            pid, parent = int(stat.parent.name), stat.read_text().rpartition(")")[2].split()[1]
            children.setdefault(int(parent), []).append(pid)
    found = [os.getpid()]
    for pid in found:
        found += children.get(pid, ())
    return found


def taken_s(pids: Sequence[int]) -> float:
    """Return the total CPU seconds used by the given processes, ignoring any that have exited."""
    total = 0.0
    for pid in pids:
        with suppress(OSError):
            total += time.clock_gettime(~pid << 3 | 2)  # Linux's CPU clock id for this pid
    return total


def ended_children_s(pids: Sequence[int]) -> float:
    """Return the CPU seconds of the children that the given processes have waited for."""
    ticks = 0
    for pid in pids:
        with suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += int(fields[13]) + int(fields[14])
    return ticks / os.sysconf("SC_CLK_TCK")


def end_with_parent() -> None:
    """Make Linux send this process SIGTERM when its parent dies, so that no server is orphaned."""
    pr_set_pdeathsig = 1
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGTERM)


_given_ports: set[int] = set()


def free_port() -> int:
    """Return a free port, and never the same twice, because its server may not have bound it."""
    while True:
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port: int = probe.getsockname()[1]
        if port not in _given_ports:
            _given_ports.add(port)
            return port


def resident_bytes(pid: int | str = "self") -> int:
    """Return the resident memory (RSS) of a process, by default of this one."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def anonymous_bytes(pids: Sequence[int]) -> int:
    """Return the resident memory of the given processes, without mapped files, which they share."""
    pages = 0
    for pid in pids:
        with suppress(OSError):
            _, resident, shared, *_ = Path(f"/proc/{pid}/statm").read_text().split()
            pages += int(resident) - int(shared)
    return pages * os.sysconf("SC_PAGE_SIZE")


def block_bytes() -> int:
    """Return the bytes that this process has written to disk, according to /proc/self/io."""
    lines = Path("/proc/self/io").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("write_bytes"))
