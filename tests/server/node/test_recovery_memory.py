"""Tests that a node loads what it has served within 1.2 times its memory limit."""

import asyncio
import os
import platform
import random
import shutil
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin.backup import create, opened
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import MIB, Settings, Times
from dynamo_ray.errors import BatchError, ClusterFullError
from dynamo_ray.native import module
from dynamo_ray.server.coordinator.server import open_coordinator
from tests.server.joining import balanced
from tests.server.node.full_nodes import little_memory
from tests.server.node.measured_node import LASTING, ROOM, MeasuredNode, contents_of, measured
from tests.support.loopback import HOST, Loopback, run, run_for_real

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(
        module() is None or platform.libc_ver()[0] != "glibc",
        reason="needs the C library and glibc",
    ),
]

PROMISED = 1.2
ORDINARY, EXACT = KINDS = "ordinary", "exact"
SIZES = 900, 1800, 3700, 4000, 15_000, 20_000, 30_000, 100_000, 1_000_000
Step = tuple[Any, ...]


class User:
    """Makes a history. Each step is the name of one of its methods, and the arguments."""

    def __init__(self, cluster: Loopback, client: Any, seed: int) -> None:
        self._cluster, self._rng, self._numbers = cluster, random.Random(seed), count()
        self._stores = {ORDINARY: client, EXACT: client.exact}
        self._keys: dict[str, list[bytes]] = {kind: [] for kind in KINDS}

    async def fill(self, kind: str, size: int, ttl_s: float | None = None) -> None:
        """Add keys until the node is full."""
        prefix = b"brief" if ttl_s else LASTING
        while True:
            keys = [b"%s:%d" % (prefix, next(self._numbers)) for _ in range(MIB // size)]
            self._keys[kind] += [] if ttl_s else keys
            if not await self._put(kind, keys, size, ttl_s):
                return

    async def overwrite(self, kind: str, share: float, size: int) -> None:
        keys, batch = self._some(kind, share), MIB // max(size, 1000)
        for at in range(0, len(keys), batch):
            if not await self._put(kind, keys[at : at + batch], size):
                return

    async def delete(self, kind: str, share: float) -> None:
        keys = self._some(kind, share)
        self._keys[kind] = sorted({*self._keys[kind]} - {*keys})
        for at in range(0, len(keys), 200):
            await self._stores[kind].delete_many(keys[at : at + 200])

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def snapshot(self, waits: bool = True) -> None:
        for node in self._cluster.nodes.values():
            taken = node.snapshot(), node._registers.snapshots.take(node._registers.log)
            if waits:
                await asyncio.wait(taken)

    def _some(self, kind: str, share: float) -> list[bytes]:
        return [key for key in self._keys[kind] if self._rng.random() < share]

    async def _put(self, kind: str, keys: list[bytes], size: int, ttl_s: Any = None) -> bool:
        for node in self._cluster.nodes.values():  # which would let a second's writes pass
            node.housekeeping.check_usage(asyncio.get_running_loop().time())
        with suppress(BatchError, ClusterFullError):
            await self._stores[kind].put_many(dict.fromkeys(keys, bytes(size)), ttl_s=ttl_s)
            return True
        assert any(node.housekeeping.status()["lacks"] for node in self._cluster.nodes.values())
        return False


async def live_through(cluster: Loopback, steps: list[Step], room: int, seed: int = 0) -> None:
    for node in cluster.nodes.values():
        node.housekeeping.set_memory_limit(str(node.housekeeping._budget.own + room))
    user = User(cluster, await cluster.connect(timeout_s=10), seed)
    for name, *arguments in steps:
        await getattr(user, name)(*arguments)


def random_history(seed: int, sizes: tuple[int, ...] = SIZES, waits: bool = True) -> list[Step]:
    rng = random.Random(seed)
    steps: list[Step] = []
    for _ in range(3):
        kind, share = rng.choice(KINDS), rng.choice((0.5, 0.9, 1.0))
        ttl_s = rng.choice((None, None, 5)) if waits else None
        steps.append(("fill", kind, rng.choice(sizes), ttl_s))
        steps += rng.choice(([], [("snapshot",)], [("snapshot", False)]))
        changes = ("overwrite", kind, share, rng.choice(sizes)), ("delete", kind, share)
        steps.append(("wait", 70) if ttl_s else rng.choice(changes))
        steps += rng.choice(([], [], [("snapshot",)]))
    return [*steps, ("fill", rng.choice(KINDS), rng.choice(sizes))]


def settings_of(n: int, partitions: int = 32) -> Settings:
    times = Times(suspect_s=5.0, timeout_s=10.0)  # for a busy machine
    return Settings(n=n, r=1, w=n, partitions=partitions, times=times)


def arguments_of(cluster: Loopback, member: Member, first_start: bool = False) -> tuple[Any, ...]:
    folder = str(cluster.folder / member.name)
    return cluster.deployed, cluster.secrets, member, folder, HOST, cluster.view(), first_start


def check_restart(folder: Path, steps: list[Step], seed: int = 0, partitions: int = 32) -> None:
    cluster = Loopback(folder / "data", 1, 1, settings_of(1, partitions))

    async def serve() -> list[int]:
        async with cluster:
            await live_through(cluster, steps, ROOM, seed)
            served = contents_of(cluster.nodes["n1"])
            if seed % 2:
                await cluster.kill_all()
        return served

    async def restart() -> dict[str, Any]:
        async with measured(*arguments_of(cluster, cluster.config.members[0])) as node:
            return await node.report()

    try:
        served, report = run(serve()), run_for_real(restart())
    finally:
        shutil.rmtree(cluster.folder)
    print(f"peak {report['peak']:.2f}")
    assert report["loaded"] == served and not report["status"]["doubted"], steps
    assert 0.8 < report["peak"] <= PROMISED, steps


HISTORIES = {
    "gaps in slabs": [("fill", ORDINARY, 4000), ("snapshot",), ("overwrite", ORDINARY, 0.9, 3700)],
    "gaps in heaps": [
        ("fill", ORDINARY, 30_000),
        ("delete", ORDINARY, 0.7),
        ("fill", ORDINARY, 4000),
    ],
    "an old log beside a snapshot": [
        ("fill", ORDINARY, 20_000),
        ("overwrite", ORDINARY, 1.0, 19_000),
        ("delete", ORDINARY, 1.0),
        ("fill", ORDINARY, 100_000),
        ("snapshot",),
    ],
    "ordinary keys in the place of exact ones": [
        ("fill", EXACT, 15_000),
        ("snapshot",),
        ("delete", EXACT, 0.6),
        ("fill", ORDINARY, 15_000),
    ],
    "expired keys": [("fill", ORDINARY, 15_000, 5), ("wait", 70), ("fill", ORDINARY, 4000)],
}


@pytest.mark.parametrize("name", HISTORIES)
def test_restart_stays_within_the_limit_after(tmp_path: Path, name: str) -> None:
    check_restart(tmp_path, HISTORIES[name])


def test_restart_stays_within_the_limit_with_one_partition(tmp_path: Path) -> None:
    check_restart(tmp_path, [("fill", ORDINARY, 15_000), ("snapshot",)], partitions=1)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed > 1)) for seed in range(40)]
)
def test_restart_stays_within_the_limit_after_any_history(tmp_path: Path, seed: int) -> None:
    check_restart(tmp_path, random_history(seed, (100, *SIZES) if seed > 20 else SIZES), seed)


async def check_filled(node: MeasuredNode, is_done: Callable[[dict[str, Any]], bool]) -> None:
    async with asyncio.timeout(200):
        while not is_done((report := await node.report())["status"]):
            await asyncio.sleep(0.2)
    print(f"peak {report['peak']:.2f}")
    assert 0.7 < report["peak"] <= PROMISED


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2, 3))])
def test_rebuild_join_and_restore_stay_within_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    little_memory(monkeypatch, "1GB")

    def holds_all(status: dict[str, Any]) -> bool:
        is_whole = not status["doubted"] and not status["exact"]["without_votes"]
        return is_whole and status["owned"] == 32

    async def scenario() -> None:
        async with Loopback(tmp_path / "data", 2, 1, settings_of(2)) as cluster:
            # A restore refuses a backup that would only just fit.
            await live_through(cluster, random_history(seed, waits=False), ROOM * 4 // 5, seed)
            session = (await cluster.connect()).session
            place = str(tmp_path / "backups")
            backup = await create(session, cluster.credentials, place, "1.0.0", lambda *_: None)

            newcomer = Member(os.urandom(8), "n3")
            async with measured(*arguments_of(cluster, newcomer)) as node:
                cluster.nodes["n1"].learn(View().with_records([node.record]))
                cluster.nodes["n2"].weigh(0)
                await balanced(cluster, 200)
                await check_filled(node, holds_all)
            shutil.rmtree(cluster.folder / "n3")
            async with measured(*arguments_of(cluster, newcomer)) as node:
                await check_filled(node, holds_all)

        empty = Loopback(tmp_path / "restored", 1, 1, settings_of(1))
        async with measured(*arguments_of(empty, empty.config.members[0], True)) as node:
            view = View().with_records([node.record])
            coordinator = await open_coordinator(empty.deployed, empty.secrets, "c1", HOST, view)
            empty.coordinators["c1"], view = coordinator, view.with_records([coordinator.record])
            internals = ClusterInternals(empty.config, view, empty.secrets)
            await restore(internals, *opened(f"{place}/{backup.name}"), lambda *_: None)
            await check_filled(node, holds_all)
            await empty.stop_all()

    try:
        run_for_real(scenario())
    finally:
        shutil.rmtree(tmp_path)
