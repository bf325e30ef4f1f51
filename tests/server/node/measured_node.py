"""Runs one node in a process of its own, which reports its peak memory."""

import asyncio
import json
import os
import pickle
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from zlib import crc32

from dynamo_ray.core.settings import MIB
from dynamo_ray.server import allocator, host
from dynamo_ray.server.node.server import NodeServer, open_node
from dynamo_ray.storage import disk
from dynamo_ray.storage.codec import warm_up
from dynamo_ray.testing.loopback import powered_disk_at
from dynamo_ray.wire.event_loop import new_event_loop

ROOM = 80 * MIB  # for data. With the empty process, that is about the lowest limit of a node
LASTING = b"lasting"  # begins the keys that have no lifetime


def contents_of(server: NodeServer) -> list[int]:
    """Return the number of lasting exact keys, and a checksum of the lasting ordinary ones."""
    exact = sum(key.startswith(LASTING) for of in server._registers.maps for key in of)
    items = (item for of in server.storage.maps for item in of.items())
    return [exact, sum(crc32(key + state) for key, state in items if key.startswith(LASTING))]


class MeasuredNode:
    """The parent's end. `record` is the node's entry in the view."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def read(self) -> Any:
        return json.loads(await asyncio.wait_for(self._process.stdout.readline(), 200))

    async def report(self) -> dict[str, Any]:
        """Return the peak as a share of the node's limit, its contents, and its status."""
        self._process.stdin.write(b"\n")
        return await self.read()


@asynccontextmanager
async def measured(*arguments: Any) -> AsyncIterator[MeasuredNode]:
    """Start a node with these arguments of `open_node`, and kill it after the block."""
    pipe, root = asyncio.subprocess.PIPE, Path(__file__).parents[3]
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, stdin=pipe, stdout=pipe, cwd=root
    )
    try:
        process.stdin.write(pickle.dumps(arguments).hex().encode() + b"\n")
        node = MeasuredNode(process)
        node.record = pickle.loads(bytes.fromhex(await node.read()))
        yield node
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def peak() -> int:
    """Return the most private memory that this process has had."""
    kib = dict(re.findall(r"(\w+):\s+(\d+) kB", Path("/proc/self/status").read_text()))
    return 1024 * (int(kib["VmHWM"]) - int(kib["RssFile"]) - int(kib["RssShmem"]))


async def serve() -> None:
    arguments = pickle.loads(bytes.fromhex(input()))
    allocator.keep_large_buffers()  # as a member does
    warm_up()
    disk.disk_at = powered_disk_at
    os.environ[host.ENVIRONMENT] = str(limit := host.resident() + ROOM)
    server = await open_node(*arguments)
    loaded = contents_of(server)
    print(json.dumps(pickle.dumps(server.record).hex()), flush=True)
    while await asyncio.to_thread(sys.stdin.readline):
        report = {"peak": peak() / limit, "loaded": loaded, "status": server.summary()}
        print(json.dumps(report), flush=True)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(serve())
