"""Injects connection faults without needing control over the machine's network.

It duplicates another process's sockets with pidfd_getfd and applies one of two faults:

    cut    A socket filter makes the kernel drop every packet silently. Both ends stay open, and
           TCP retransmits the data when the cut heals.
    reset  Connecting to AF_UNSPEC closes the connection at once, and both ends get an error.

Needs Linux 5.6 or later and permission to trace the process. `hindrance` reports what is missing.
"""

import ctypes
import errno
import os
import socket
import struct
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

PIDFD_OPEN, PIDFD_GETFD = 434, 438
SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
RETURN_NOTHING = struct.pack("HBBI", 0x06, 0, 0, 0)
# The flags are the 14th byte of a TCP header. A packet with SYN but no ACK opens a connection.
NO_NEW_CONNECTIONS = b"".join(
    struct.pack("HBBI", *one)
    for one in (
        (0x30, 0, 0, 13),  # load the flags
        (0x54, 0, 0, 0x12),  # keep only SYN and ACK
        (0x15, 0, 1, 0x02),  # drop the packet if only SYN is set
        (0x06, 0, 0, 0),
        (0x06, 0, 0, 0xFFFFFFFF),
    )
)
_libc = ctypes.CDLL(None, use_errno=True)


def _pidfd_open(pid: int) -> int:
    """Return a descriptor of a process. A Python that was built for old kernels lacks this call."""
    if (held := _libc.syscall(PIDFD_OPEN, pid, 0)) < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return held


def hindrance(pid: int) -> str:
    """Return the reason why the process's sockets cannot be accessed here, or "" if they can."""
    if sys.platform != "linux":
        return "this system has no pidfd_open"
    try:
        held = _pidfd_open(pid)
    except OSError as error:
        return f"pidfd_open fails on this system ({error.strerror})"
    found, number = _libc.syscall(PIDFD_GETFD, held, 0, 0), ctypes.get_errno()
    os.close(held)
    if found < 0 and number != errno.EBADF:  # EBADF means that access is permitted
        return f"cannot access the sockets of other processes ({os.strerror(number)})"
    if found >= 0:
        os.close(found)
    return ""


def sockets_of(pid: int) -> Iterator[socket.socket]:
    """Yield duplicates of a process's TCP sockets. The caller must close them."""
    held = _pidfd_open(pid)
    try:
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if not os.readlink(entry).startswith("socket:"):
                    continue
                found = _libc.syscall(PIDFD_GETFD, held, int(entry.name), 0)
                if found < 0:
                    continue
                one = socket.socket(fileno=found)
                if one.type == socket.SOCK_STREAM and one.family in (
                    socket.AF_INET,
                    socket.AF_INET6,
                ):
                    yield one
                else:
                    one.close()
    finally:
        os.close(held)


def _peer(one: socket.socket) -> int | None:
    try:
        return int(one.getpeername()[1])
    except OSError:
        return None  # a listening socket


def reset_all(pid: int, ports: Collection[int]) -> int:
    """Reset a process's connections from or to any of `ports`, and return their number."""
    count = 0
    for one in sockets_of(pid):
        with one:
            if _peer(one) is not None and {_peer(one), one.getsockname()[1]} & set(ports):
                count += not _libc.connect(one.fileno(), struct.pack("H14x", 0), 16)
    return count


@contextmanager
def cut(here: Collection[int], there: Collection[int], ports: Collection[int]) -> Iterator[int]:
    """Drop all packets between the processes `here` and `there` for the duration of the block.

    Connections within one side keep working. The members' listening `ports` accept no new
    connections from either side. Yields the number of filtered sockets.
    """
    held: list[socket.socket] = []
    try:
        for side, other in ((here, there), (there, here)):
            far = {pair for pid in other for pair in _connections(pid)}
            for pid in side:
                held += _cut_off(pid, far, ports)
        yield len(held)
    finally:
        for one in held:
            with one, suppress(OSError):
                one.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)


def _connections(pid: int) -> set[tuple[int | None, int]]:
    """Return (remote port, local port) for each connection of a process.

    Both ports are needed, because two connections may share the port at one end.
    """
    found = set()
    for one in sockets_of(pid):
        with one:
            found.add((_peer(one), int(one.getsockname()[1])))
    return found


def _cut_off(
    pid: int, far: set[tuple[int | None, int]], ports: Collection[int]
) -> Iterator[socket.socket]:
    for one in sockets_of(pid):
        port, peer = int(one.getsockname()[1]), _peer(one)
        if peer is None and port in ports:
            _filter(one, NO_NEW_CONNECTIONS)
        elif (port, peer) in far and {port, peer} & set(ports):
            _filter(one, RETURN_NOTHING)
        else:
            one.close()
            continue
        yield one


def _filter(one: socket.socket, program: bytes) -> None:
    held = ctypes.create_string_buffer(program)
    fprog = struct.pack("@HxxxxxxP", len(program) // 8, ctypes.addressof(held))
    one.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, fprog)
