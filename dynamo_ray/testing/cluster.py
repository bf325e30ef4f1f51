"""The cluster that an application's test holds."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self
from unittest.mock import patch

import uvloop

from dynamo_ray.cluster.connecting import Location, disconnect_blocking_clients
from dynamo_ray.core.node import disk_check
from dynamo_ray.core.settings import settings_from
from dynamo_ray.errors import BadRequestError, ClosedError, ClusterExistsError, shown
from dynamo_ray.server.node import housekeeping, storage, synced_appends
from dynamo_ray.storage import disk
from dynamo_ray.testing.clock import Clock
from dynamo_ray.testing.faults import FIRST_SIDE, NODES, FaultyLoopback
from dynamo_ray.testing.isolation import LOOKUP, NAME, isolated
from dynamo_ray.testing.loopback import Threaded, powered_disk_at
from dynamo_ray.wire.keys import read_only_token

PARTITIONS = 8  # few, so that starts and repairs are quick
RESIDENT_BYTES = 64 << 20
ALONE_MS = 1000  # after which a restarted node serves although it reaches no other
MAX_ADVANCE_S = 10**9


class InProcessCluster:
    """An empty cluster that runs in a thread of this process during a `with` block.

    `connect` and `connect_async` find it under any name, and find no other cluster. Every key has
    three owners: n1, n2, and either n3 or n4. The arguments are those of `dynamo_ray.start`.

    The methods block until the cluster has adjusted, and may also be called in an event loop.
    """

    def __init__(
        self,
        *,
        r: int = 2,
        w: int = 2,
        limits: Mapping[str, Any] | None = None,
        times: Mapping[str, Any] | None = None,
    ) -> None:
        self._settings = settings_from(
            {"r": r, "w": w, "partitions": PARTITIONS, "limits": limits or {}, "times": times or {}}
        )
        self._running: FaultyLoopback | None = None

    def __enter__(self) -> Self:
        if LOOKUP.has_cluster:
            raise ClusterExistsError(
                "an in-process cluster is already running, and a process can have only one; use"
                " that one, or override the fixture dynamo_ray_cluster"
            )
        clock = Clock()
        with ExitStack() as stack:
            enter = stack.enter_context
            enter(isolated())
            enter(clock.installed())
            _adapt_nodes(stack)
            folder = Path(enter(TemporaryDirectory(prefix="dynamo_ray-testing-")))
            members = FaultyLoopback(folder, NAME, self._settings, clock)
            # The members' usual loop reads the system's clocks in C, where they cannot be moved.
            self._thread = enter(Threaded(members, uvloop.new_event_loop))
            enter(patch.object(self, "_running", members))
            stack.callback(disconnect_blocking_clients)
            enter(patch.object(LOOKUP, "location", Location([self.address], self.token)))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def address(self) -> str:
        """The "host:port" for `connect(address=...)`."""
        host, port = self._members().addresses[0]
        return f"{host}:{port}"

    @property
    def token(self) -> str:
        """The client token."""
        return self._members().token

    @property
    def read_only_token(self) -> str:
        """The token with which every write raises ReadOnlyTokenError."""
        return read_only_token(self.token)

    def kill(self, node: str) -> None:
        """Kill a node as SIGKILL would. It stays down until `restart`."""
        members = self._members()
        if _checked(node) in members.nodes:
            self._thread.run(members.kill(node))

    def restart(self, node: str) -> None:
        """Start a node from its log, after killing it if it is running."""
        members = self._members()
        self._thread.run(members.restart(_checked(node)))

    def split(self) -> None:
        """Cut n1 and n2 off from n3 and n4, and put all clients on the side of n1 and n2."""
        members = self._members()
        self._thread.run(members.move_to(FIRST_SIDE))

    def switch_side(self) -> None:
        """Move all clients to the other side of the split."""
        members = self._members()
        if members.side == NODES:
            raise BadRequestError("the network is not split; call split() first")
        self._thread.run(members.move_to(NODES - members.side))

    def heal(self) -> None:
        """End the split, and wait until the owners have the writes of both sides."""
        members = self._members()
        self._thread.run(members.move_to(NODES))

    def advance(self, seconds: float) -> None:
        """Move the store's time forward, so that lifetimes and leases end."""
        members = self._members()
        if not isinstance(seconds, int | float) or not 0 <= seconds <= MAX_ADVANCE_S:
            raise BadRequestError(
                f"cannot advance the time by {shown(seconds)}; give a number of seconds from 0 to"
                f" {MAX_ADVANCE_S:,}"
            )
        self._thread.run(members.advance(seconds))

    def _members(self) -> FaultyLoopback:
        if self._running is None:
            raise ClosedError("the in-process cluster is not running; use it in a `with` block")
        return self._running


def _adapt_nodes(stack: ExitStack) -> None:
    """Make nodes independent of this machine's disk and memory, until `stack` is closed."""
    enter = stack.enter_context
    opened = enter(ExitStack())

    def disk_at(folder: Path) -> disk.RealDisk:
        one = powered_disk_at(folder)
        opened.callback(_close, one._root)
        return one

    enter(patch.object(disk, "disk_at", disk_at))
    enter(patch.object(synced_appends, "new_thread", lambda *_: None))  # it would fsync
    # The nodes would take the application's memory for their own, and refuse writes.
    enter(patch.object(housekeeping, "resident", lambda: RESIDENT_BYTES))
    enter(patch.object(storage, "warm_up", lambda: None))  # few tests need pandas
    enter(patch.object(disk_check, "ALONE_MS", ALONE_MS))


def _close(handle: disk.FileHandle) -> None:
    """Close a descriptor that would otherwise wait for the garbage collector."""
    fd, handle.fd = handle.fd, -1
    os.close(fd)


def _checked(node: str) -> str:
    if not isinstance(node, str) or node not in NODES:
        raise BadRequestError(
            f"the cluster has no node {shown(node)}; use one of {', '.join(sorted(NODES))}"
        )
    return node
