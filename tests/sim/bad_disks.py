"""A simulated cluster in which one node restarts from a damaged disk, beside healthy owners.

The cluster is built once. Each case then runs in a forked process, so all begin in the same state.
"""

import os
import signal
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest import mock

import msgpack
import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.versions.version import Kind, decode
from dynamo_ray.server.node.storage import opening_of
from dynamo_ray.sim.hosts import NodeHost
from dynamo_ray.sim.virtual.world import KilledError
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.storage.frames import SEGMENT_BYTES, frame_end
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.repair import repair_store
from tests.sim.old_disks import Story, story
from tests.storage.sectors import UNREADABLE, ZEROED, BadBlock, Fault, Read, record_reads

PARTITIONS = 8
ONE_PASS, SEVERAL_PASSES = 1000, 4  # the keys for which a pass has room
CHANGES = "make_dir", "write", "append", "truncate", "sync", "sync_dir", "rename", "remove"
SETTLE_S = 20.0
CASE_CPU_S = 60
# The forked process only simulates, and needs none of pytest's threads.
FORKS = pytest.mark.filterwarnings("ignore:.*use of fork.*:DeprecationWarning")


class Case(NamedTuple):
    faults: tuple[Fault, ...] = ()
    stop_at: int = 0
    """The node is stopped before this change of its disk, counted from 1, and starts again."""
    power_loss: bool = False
    repairs: bool = False
    """Whether `data repair` runs before the node starts."""


class Outcome(NamedTuple):
    problem: str
    changes: list[str]
    reads: list[Read]


class Scene:
    """A cluster whose `node` is down, and the values that its clients were told are stored."""

    def __init__(self, told: Story, is_killed: bool) -> None:
        self._story, self._cluster = told, told.cluster
        self.node, self._absent, self._third = told.nodes[:3]
        self.disk = self.node.computer.disk
        self.values: dict[bytes, bytes | None] = {}
        self.exact: dict[bytes, bytes | None] = {}
        self._writes = 0
        self._write_history()
        if is_killed:
            self.node.stop()
        else:
            self._close()

    # ---- the history

    def _write_history(self) -> None:
        owned, hinted = self._keys(is_owned=True), self._keys(is_owned=False)
        # The last partition ends empty, so no verdict sets it aside unless its removals are lost.
        (a, a2, a3), (b, b2, _), (c, c2, _), *_, (emptied, emptied2, _) = owned
        (hint, hint2, hint3), *_ = hinted
        self._put(a, a2, b, emptied)
        self._put_exact(a, b, emptied)
        self._snapshot()
        self._put(b2, c, emptied2)
        self._put_exact(c, emptied2)
        with self._without(self._absent):
            self._put(hint, hint2)
        self._restart()
        self._remove(a, emptied, emptied2, hint, exact=(a, emptied, emptied2))
        self._put(b, c2, hint2, a3)
        self._put_exact(b, c2)
        self._restart()
        # The newest segment begins with removals, and most of it is later than any removal.
        self._remove(a3, b2, c2)
        self._absent.stop()
        self._story.wait(1)
        self._put(c, hint3, hint2)
        self._put_exact(c)
        self._delete(a2)
        self._story.wait(0.5)
        assert len(self.node.replica.hints) == 2

    def _keys(self, is_owned: bool) -> list[list[bytes]]:
        """Return three keys of each partition that the node owns, or of each other one."""
        found: dict[int, list[bytes]] = {}
        for key in (b"%d" % number for number in range(100)):
            if (self.node.name in self._cluster.owners(key)) == is_owned:
                found.setdefault(partition_of(key, PARTITIONS), []).append(key)
        return [keys[:3] for _, keys in sorted(found.items())]

    def _new_value(self) -> bytes:
        self._writes += 1
        return b"value %d" % self._writes

    def _put(self, *keys: bytes) -> None:
        for key in keys:
            value = self._new_value()
            context = self._story.call(lambda client, key=key: client.get(key)).context
            self._story.call(lambda client, put=(key, value, context): client.put(*put))
            self.values[key] = value

    def _put_exact(self, *keys: bytes) -> None:
        for key in keys:
            value = self._new_value()
            self._story.call(lambda client, put=(key, value): client.exact.put(*put))
            self.exact[key] = value

    def _delete(self, *keys: bytes) -> None:
        self._story.call(lambda client: client.delete_many(keys))
        self.values |= dict.fromkeys(keys)

    def _remove(self, *keys: bytes, exact: tuple[bytes, ...] = ()) -> None:
        """Delete keys, and wait until their tombstones have left."""
        self._delete(*keys)
        for key in exact:
            self._story.call(lambda client, key=key: client.exact.delete(key))
            self.exact[key] = None

        def are_gone() -> bool:
            votes = [of for node in self._story.nodes for of in node.last._registers.maps]
            has_votes = any(key in of for of in votes for key in exact)
            return not has_votes and not any(map(self._story.holders, keys))

        assert self._cluster.run(300, are_gone), "the tombstones have not left"

    def _snapshot(self) -> None:
        server, votes = self.node.last, self.node.last._registers

        async def take() -> None:
            assert "problem" not in await server.snapshot()
            assert "problem" not in await votes.snapshots.take(votes.log)

        self._story.world.call(self.node.process, take(), 10)

    @contextmanager
    def _without(self, node: NodeHost) -> Iterator[None]:
        node.stop()
        self._story.wait(1)
        yield
        node.start()
        self._settle()

    def _close(self) -> None:
        self.node.restart(away_s=1e6)
        assert self._cluster.run(SETTLE_S, lambda: not self.node.up)

    def _restart(self) -> None:
        self._close()
        self.node.start()
        self._settle()

    def _settle(self) -> None:
        cluster = self._cluster

        def is_settled() -> bool:
            if not (cluster.is_quiet() and cluster.is_connected() and cluster.has_votes()):
                return False
            return all(node.last.disk_check.check.has_passed for node in cluster.nodes)

        assert cluster.run(SETTLE_S, is_settled), "the cluster does not settle"

    # ---- faults that lead to a verdict

    def bad_sector(self) -> Fault:
        """Return an unreadable end of the last segment but one, whose start has removals."""
        path = segment_path(list_segments(self.disk)[-2])
        return Fault(UNREADABLE, path, self.disk.size(path) - 1, self.disk.size(path))

    def lost_deletion(self) -> Fault:
        """Return damage to the records of the newest segment's first frame, a deletion."""
        number, seed = list_segments(self.disk)[-1], self.node.last.storage.store.owner.seed
        end = frame_end(self.disk.read(segment_path(number)), SEGMENT_BYTES, seed, number)
        return Fault(ZEROED, segment_path(number), end - 100, end)

    # ---- a case

    def check(self, case: Case) -> None:
        problem = self.run(case).problem
        assert not problem, problem

    def run(self, case: Case) -> Outcome:
        """Run a case in a forked process, and leave this one as it is."""
        reader, writer = os.pipe()
        if not (child := os.fork()):
            try:
                signal.signal(signal.SIGVTALRM, signal.SIG_DFL)
                signal.setitimer(signal.ITIMER_VIRTUAL, CASE_CPU_S)
                with open(writer, "wb") as pipe:
                    pipe.write(msgpack.packb(self._outcome(case)))
            finally:
                os._exit(0)
        os.close(writer)
        with open(reader, "rb") as pipe:
            answer = pipe.read()
        _, status = os.waitpid(child, 0)
        assert answer, f"{case} crashed or did not end (status {status})"
        return Outcome(*msgpack.unpackb(answer))

    def _outcome(self, case: Case) -> Outcome:
        self.node.was_damaged = self.node.is_damaged = True
        for fault in case.faults:
            BadBlock(fault).put_on(self.disk)
        changes, reads = [], record_reads(self.disk)
        try:
            if case.repairs:
                self._repair()
            with self._interrupted(case, changes):
                self._start(case)
            reads = reads.copy()
            self._check()
        except Exception:
            return Outcome(traceback.format_exc(limit=-2), changes, reads)
        return Outcome("", changes, reads)

    def _repair(self) -> None:
        options = self._third.call_inside(opening_of, self._cluster.config, self.node.member, False)
        try:
            repair_store(self.disk, options, bytes(8))
        except StorageError:  # the command fails, and the node starts all the same
            self.disk.close()

    @contextmanager
    def _interrupted(self, case: Case, changes: list[str]) -> Iterator[None]:
        def counting(name: str) -> Callable[..., Any]:
            change = getattr(self.disk, name)

            def counted(path: str, *args: Any) -> Any:
                changes.append(f"{name} {path}")
                if len(changes) == case.stop_at:
                    self.node.stop(case.power_loss)
                    self.node.start_later()
                    raise KilledError
                return change(path, *args)

            return counted

        with mock.patch.multiple(self.disk, **{name: counting(name) for name in CHANGES}):
            yield

    def _start(self, case: Case) -> None:
        self._absent.start()
        self.node.start()
        if any(fault.path.endswith("IDENTITY") for fault in case.faults):
            if not self._cluster.run(1, lambda: self.node.is_serving):
                self.node.stop()
                self.disk.wipe()  # as the error advises, the operator moves the directory aside
                self.node.start()
        self._settle()

    def _check(self) -> None:
        """Check the node's own copies, and what clients read before and after another restart."""
        self._check_copies()
        self._check_reads(r=3)
        self.node.stop()
        self.node.start()
        self._settle()
        self._check_copies()
        self._third.stop()  # now every majority of its partitions needs the damaged node
        self._check_reads(r=2)
        errors = [one.text for one in self._cluster.history.violations if one.rule == "error"]
        assert not errors and not self._story.world.problems

    def _check_copies(self) -> None:
        """Look into the node, because a read would hide a copy that it has lost unawares."""
        for key, value in self.values.items():
            if self.node.name in self._cluster.owners(key):
                state = self.node.replica.maps[partition_of(key, PARTITIONS)].get(key)
                versions = decode(state).versions if state else ()
                found = [one.payload for one in versions if one.kind == Kind.VALUE]
                assert found == ([value] if value else []), f"it holds {key}={found}, not {value}"

    def _check_reads(self, r: int) -> None:
        call = self._story.call
        for key, found in call(lambda client: client.get_many(self.values, r=r)).items():
            value = self.values[key]
            assert list(found.values) == ([value] if value else []), f"{key} is {found}"
        for key, found in call(lambda client: client.exact.get_many(self.exact)).items():
            assert found.value == self.exact[key], f"the exact key {key} is {found}"


@contextmanager
def scene(keys_per_pass: int, is_killed: bool = False, **changes: Any) -> Iterator[Scene]:
    plan = dict(nodes=4, partitions=PARTITIONS, tombstone_ms=100)
    with story(**plan, keys_per_pass=keys_per_pass, **changes) as told:
        yield Scene(told, is_killed)
