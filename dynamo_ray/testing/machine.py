"""Makes the in-process cluster independent of this machine, and of a test's mocks of it."""

import _socket
import logging
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import pyarrow as pa

from dynamo_ray import native
from dynamo_ray.client.exact import locks
from dynamo_ray.codecs import times
from dynamo_ray.core.node import disk_check
from dynamo_ray.process import runtime
from dynamo_ray.server import host, process_metrics
from dynamo_ray.server.node import (
    file_watch,
    housekeeping,
    recovery_memory,
    storage,
    synced_appends,
)
from dynamo_ray.storage import codec, disk, snapshot
from dynamo_ray.testing import unmocked
from dynamo_ray.testing.loopback import HOST
from dynamo_ray.testing.memory_disk import Files, MemoryDisk
from dynamo_ray.testing.timers import real_timers

MEMORY_BYTES, RESIDENT_BYTES = 16 << 30, 64 << 20
ALONE_MS = 1000  # after which a restarted node serves although it reaches no other

# These read files once, which must not wait for a test.
native.module()
times.zone_names()


class _TimeOfLogs:
    """The module `time` for `logging`, so that the store's threads do not call a test's mock."""

    def __getattr__(self, name: str) -> Any:
        is_ours = threading.current_thread().name.startswith("dynamo_ray")
        return getattr(unmocked.clocks if is_ours else time, name)


def _binary_array(cells: Sequence[bytes | None]) -> pa.Array:
    nulls, *parts = codec._buffers(cells)
    bits, ends, content = map(pa.py_buffer, parts)
    return pa.Array.from_buffers(codec.BINARY, len(cells), [bits if nulls else None, ends, content])


@contextmanager
def own_machine() -> Iterator[None]:
    """Give the store its own disks, memory, sockets and timers, during a `with` block."""
    files: Files = {}
    usual_connect = runtime.connect

    async def connect(to: str, port: int) -> socket.socket:
        return await (unmocked.connect if to == HOST else usual_connect)(to, port)

    with ExitStack() as stack:

        def replace(where: object, **replacements: Any) -> None:
            stack.enter_context(patch.multiple(where, **replacements))

        stack.callback(files.clear)
        replace(disk, disk_at=partial(MemoryDisk, files), boot_id=lambda: "testing")
        replace(synced_appends, new_thread=lambda *_: None)  # it needs a real file
        replace(file_watch, config_file_of=lambda _: None)
        # The nodes would take the application's memory for their own, and refuse writes.
        replace(housekeeping, resident=lambda: RESIDENT_BYTES)
        replace(recovery_memory, resident=lambda: 0)
        replace(host, resident=lambda: RESIDENT_BYTES, memory=lambda: MEMORY_BYTES)
        # These read /proc.
        replace(process_metrics, _started_at=unmocked.wall_s)
        replace(process_metrics.ProcessMetrics, metrics=lambda _: {})
        replace(runtime, thread_times_s=lambda: (runtime.thread_s(), 0.0))
        replace(runtime, connect=connect)
        replace(locks, time=unmocked.clocks, socket=_socket)
        replace(logging, time=_TimeOfLogs())
        # `pyarrow.array` imports pandas, which crashes the process if freezegun is active.
        replace(storage, warm_up=lambda: None)
        replace(codec, _buffers_arrow=codec._buffers_python)
        replace(snapshot, _binary=_binary_array)
        replace(disk_check, ALONE_MS=ALONE_MS)
        stack.enter_context(real_timers())
        yield
