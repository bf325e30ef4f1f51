"""Runs storage nodes in a child process, without Ray, for benchmarks.

The benchmark process holds the client and an embedded coordinator. It controls the child by writing
one command per line to its stdin, and reads each reply as a line of JSON from its stdout.
"""

import asyncio
import gc
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import msgpack

from benchmarks.harness import workloads
from benchmarks.harness.client_contestant import Served
from benchmarks.harness.processes import block_bytes, resident_bytes
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.cluster_config import ClusterConfig, config_from
from dynamo_ray.core.membership.membership import View, view_from
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from dynamo_ray.server.coordinator.embedded import embedded_channel
from dynamo_ray.server.node.server import NodeServer, open_node
from dynamo_ray.wire.event_loop import new_event_loop

ROOT = Path(__file__).resolve().parents[2]
SERVE = "--serve"
ANSWER_S = 300.0
REACH_S = 5.0


class Apart(Served):
    """A benchmark contestant whose storage nodes run in a child process.

    The child runs `module`, which must call `serve` to answer the benchmark's commands.
    """

    in_flight = 1
    verbs: Sequence[str] = ("put",)

    def __init__(self, name: str, settings: Settings, nodes: int, module: str) -> None:
        self.name = name
        members = tuple(Member(os.urandom(8), f"n{i + 1}") for i in range(nodes))
        self.cluster_config = ClusterConfig(os.urandom(16), "apart", settings, members)
        self.folder = ""
        self._module = module
        self._secrets = [os.urandom(32)]
        self._node: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        """Start the nodes and connect a client. A restart reuses the previous data directory."""
        self.folder = self.folder or tempfile.mkdtemp(prefix="dra", dir="/tmp")
        config = {
            "charter": self.cluster_config.to_dict(),
            "secrets": [secret.hex() for secret in self._secrets],
            "folder": self.folder,
        }
        self._node = await begin(self._module, SERVE)
        view = await self.ask(json.dumps(config))
        session = await self.open_session(view_from(msgpack.unpackb(bytes.fromhex(view))))
        await session.open(5.0)
        self._client = AsyncClient(session).with_options(timeout_s=5.0)

    async def open_session(self, view: View) -> Session:
        """Create the client's session, with a coordinator embedded in this process."""
        channel = await embedded_channel(self.cluster_config, self._secrets, view)
        return Session([], None, {"here": channel})

    async def ask(self, line: str) -> Any:
        """Send a command to the child process and return its decoded JSON reply."""
        assert self._node is not None
        return await ask(self._node, line)

    async def stop(self) -> None:
        """Stop the client and the nodes, but keep the data directory."""
        if self._client is not None:
            await self._client.close()
        if self._node is not None:
            await self.ask("close")
            await self._node.wait()
        self._client = self._node = None

    async def close(self) -> None:
        """Stop the client and the nodes, and delete the data directory."""
        await self.stop()
        shutil.rmtree(self.folder, ignore_errors=True)


class Alone(Apart):
    """A single storage node (N=1) in a child process, for measuring its log and snapshots."""

    def __init__(self, name: str, durability: str = "written", partitions: int = 256) -> None:
        settings = Settings(n=1, r=1, w=1, partitions=partitions, durability=durability)
        super().__init__(name, settings, 1, "benchmarks.harness.child_nodes")


async def begin(module: str, flag: str) -> asyncio.subprocess.Process:
    """Run `python -m module flag` as a child process, with pipes for its stdin and stdout."""
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        module,
        flag,
        cwd=ROOT,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=2**24,
    )


async def ask(process: asyncio.subprocess.Process, line: str) -> Any:
    """Write a command to a child process's stdin and return its decoded JSON reply."""
    assert process.stdin is not None and process.stdout is not None
    process.stdin.write(line.encode() + b"\n")
    return json.loads(await asyncio.wait_for(process.stdout.readline(), ANSWER_S))


async def load(node: Apart, space: workloads.Keyspace) -> None:
    """Put all keys of a keyspace, in batches."""
    for batch in space.batches:
        await node.put_many(batch)


# ---- code that runs in the child process


def run_members[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that starts members, on the same kind of event loop as their actors."""
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(work)


async def asked() -> asyncio.StreamReader:
    """Return an asyncio stream that reads this process's stdin."""
    loop = asyncio.get_running_loop()
    lines = asyncio.StreamReader(limit=2**24)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    return lines


async def serve(answer: Callable[[list[NodeServer], str], Awaitable[Any]]) -> None:
    """Run storage nodes in this process, and pass each command on stdin to `answer`.

    The first line of stdin is the cluster's configuration as JSON. `close` stops the nodes.
    """
    lines = await asked()
    config = json.loads(await lines.readline())
    nodes = await _opened(config)
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)  # the same GC settings as in actors/hosting/server_thread.py
    tell(msgpack.packb(nodes[0].view.to_rows()).hex())
    while (line := (await lines.readline()).decode().strip()) not in ("", "close"):
        tell(await answer(nodes, line))
    for node in nodes:
        await node.close()
    tell("closed")


async def _opened(config: dict[str, Any]) -> list[NodeServer]:
    """Start the nodes listed in the configuration, and connect them to each other."""
    cluster_config = config_from(config["charter"])
    secrets = [bytes.fromhex(one) for one in config["secrets"]]
    nodes: list[NodeServer] = []
    for member in cluster_config.members:
        data_dir = str(Path(config["folder"]) / member.name)
        nodes.append(
            await open_node(cluster_config, secrets, member, data_dir, "127.0.0.1", View())
        )
    for node in nodes:
        for other in nodes:
            node.learn(other.view)
        await node.wait_for_nodes(REACH_S)
    return nodes


async def _answer(nodes: list[NodeServer], line: str) -> Any:
    (node,) = nodes
    if line == "snapshot":
        return await node.snapshot()
    node.longest_stall_s, status = 0.0, node.status()
    return {**status, "resident": resident_bytes(), "blocks": block_bytes()}


def tell(what: Any) -> None:
    """Send a reply to the parent process, as one line of JSON on stdout."""
    print(json.dumps(what), flush=True)


if __name__ == "__main__":
    run_members(serve(_answer))
