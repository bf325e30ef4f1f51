"""A drill in which programs with default options write through a stalled disk and a long outage."""

import asyncio
import os
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from random import Random

import pytest

import dynamo_ray
from dynamo_ray.sim.black_box.calls import OK, SECOND, Calls
from dynamo_ray.sim.black_box.limits import Limits, Span
from dynamo_ray.sim.black_box.promises import judge
from dynamo_ray.sim.workloads.default_calls import DefaultCalls
from dynamo_ray.sim.workloads.recorded_calls import RecordedCalls
from tests.system.chaos.clusters import BACK_S, COMMAND, DrillCluster, _ran, hurt, wait
from tests.system.chaos.held_calls import HeldCalls
from tests.system.chaos.recording import now_us

pytestmark = [
    *(pytest.mark.ray, pytest.mark.chaos, pytest.mark.slow, pytest.mark.timeout(900)),
    pytest.mark.skipif(not shutil.which("cc"), reason="stalling a disk needs a C compiler"),
]

HINT_BYTES, VALUE_BYTES = 100_000, 200
PHASE_S = 8.0
NOTICE_S = 3.0  # calls avoid a slow member for up to 2 s after its last late answer


class Outage:
    """The faults of the drill. `phases` has the times at which each was at its worst."""

    def __init__(self, cluster: DrillCluster, folder: Path, held: HeldCalls) -> None:
        self._cluster, self._folder, self._held = cluster, folder, held
        self.limits = Limits(tolerance_us=50_000, nodes=frozenset({"n1", "n2", "n3", "n4"}))
        self.phases: list[Span] = []

    def run(self) -> None:
        cluster, folder = self._cluster, self._folder
        self._hold("healthy")
        with self._faulty("n1"), self._held.holding("fsync", "n1"):
            self._write_until_appends_wait()
            self._hold("stalled disk")
        with self._faulty("n2"), self._held.holding("flock", "n2"):
            began = now_us()
            cluster.signal(signal.SIGKILL, "n2")
            self.limits.breaks.append(Span("n2", began, now_us()))
            wait(self._has_full_hints, BACK_S, "full hints")
            self._hold("full hints")
            self._back_up(folder / "backups")
            assert self._has_full_hints()
        self._hold("healthy again")

    @contextmanager
    def _faulty(self, node: str) -> Iterator[None]:
        self.limits.faults.append(span := Span(node, now_us()))
        yield
        wait(self._cluster.is_whole, BACK_S, f"the recovery of {node}")
        self.limits.healthy.append(now_us())
        time.sleep(NOTICE_S)
        span.ended = now_us()

    def _hold(self, phase: str) -> None:
        began = now_us()
        time.sleep(PHASE_S)
        self.phases.append(Span(phase, began, now_us()))

    def _write_until_appends_wait(self) -> None:
        """Fill n1's log segment, because only its end makes an append wait for an fsync."""
        cluster = self._cluster
        key = next(key for i in range(99) if "n1" in cluster.owners(key := b"large:%d" % i))
        with dynamo_ray.connect(address=cluster.addresses, token=cluster.token) as client:
            for _ in range(700):
                client.put(key, os.urandom(100_000))
            with pytest.raises(dynamo_ray.DynamoError):
                client.put(key, b"needs n1", w=3, strict=True)

    def _has_full_hints(self) -> bool:
        """Return whether the hints have stopped growing, although the programs write new keys."""
        before = self._hints()
        time.sleep(3)
        # A few go with the sessions that expire.
        return before >= self._hints() > HINT_BYTES / (4 * VALUE_BYTES)

    def _hints(self) -> int:
        return sum(node.hints.get("n2", 0) for node in self._cluster.status().nodes)

    def _back_up(self, folder: Path) -> None:
        self._command("backup", "create", str(folder), "-c", self._cluster.name)
        (made,) = folder.glob(f"{self._cluster.name}-*")
        self._command("backup", "verify", str(made))

    def _command(self, *arguments: str) -> None:
        _ran([sys.executable, "-c", COMMAND, *arguments], self._cluster.ray, self._folder / "home")


async def run_programs(cluster: DrillCluster, outage: Outage) -> Calls:
    recorded = RecordedCalls(now_us)
    recorded.value_bytes = VALUE_BYTES
    programs = DefaultCalls(recorded, Random(1), b"key:")
    async with AsyncExitStack() as stack:
        loader, server, store = [
            await stack.enter_async_context(await cluster.client()) for _ in range(3)
        ]
        faults = asyncio.create_task(asyncio.to_thread(outage.run))

        async def repeat(step: Callable[[], Awaitable[None]], pause_s: float) -> None:
            while not faults.done():
                await step()
                await asyncio.sleep(pause_s)

        await asyncio.gather(
            repeat(lambda: programs.load(loader, "loader", 500), 0.5),
            repeat(lambda: programs.serve(server, "server", 200), 0.3),
            repeat(lambda: programs.keep_session(store, "sessions", (2, 3600)), 0.02),
        )
        await faults
        for is_final in (False, True):  # the first read brings duplicates together
            for at in range(0, len(programs.keys), 1000):
                await recorded.read(
                    loader, "reader", programs.keys[at : at + 1000], 3, True, is_final
                )
            await asyncio.sleep(1)
    return recorded.calls


def test_no_write_fails_through_a_stalled_disk_and_an_outage_that_fills_the_hints(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = HeldCalls(folder)
    monkeypatch.setenv("LD_PRELOAD", held.library, prepend=":")
    with hurt(folder, "outage", nodes=4, limits={"hint_bytes": HINT_BYTES}) as cluster:
        outage = Outage(cluster, folder, held)
        calls = asyncio.run(run_programs(cluster, outage))
    failed = Counter((x.began // SECOND, x.client, x.error) for x in calls.puts if x.outcome != OK)
    print(
        f"{len(calls.puts)} writes",
        *outage.limits.faults,
        *outage.phases,
        *failed.items(),
        sep="\n",
    )
    assert not failed
    assert {rule: found for rule, found in judge(calls, outage.limits).items() if found} == {}
    for phase in outage.phases:
        writes = Counter(put.client for put in calls.puts if phase.overlaps(put))
        assert min(writes["loader"], writes["server"]) >= 1000 and writes["sessions"] >= 50, phase
