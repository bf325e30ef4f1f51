"""Scripted simulations in which nodes start from old or damaged disks.

Each story asserts what clients see. guards/test_old_disks.py runs them without each safeguard.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any
from unittest import mock

from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.node.disk_check import ALONE_MS
from dynamo_ray.errors import DynamoError
from dynamo_ray.server.node.durable_log import DurableLog
from dynamo_ray.server.node.storage import opening_of
from dynamo_ray.sim.faults.old_disk import VolumeSnapshot
from dynamo_ray.sim.hosts import NodeHost
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.storage.frames import scan
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.repair import repair_store
from dynamo_ray.storage.store import Store

KEY = b"key"
TIMES: dict[str, Any] = dict(timeout_ms=300, timeout_max_s=0.3, linger_s=0.1, grace_s=0.1)
PLAN = Plan(
    durability="written", partitions=1, coordinators=1, clients=0, sync_s=0.2, sync_us=500, **TIMES
)


class Story:
    def __init__(self, run: Run) -> None:
        self.cluster, self.world, self.wait = run.cluster, run.world, run.world.run
        self.nodes = [self.cluster.node(name) for name in self.cluster.preference_list(KEY)]
        self._worker = Worker(self.cluster, "client")
        self.world.call(self._worker.process, self._worker.connect())

    def call(self, act: Callable[[Any], Awaitable[Any]]) -> Any:
        async def run() -> Any:
            return await act(self._worker.client)

        return self.world.call(self._worker.process, run(), 60)

    def put(self, key: bytes = KEY) -> None:
        self.call(lambda client: client.put(key, b"value"))
        self.wait(0.05)

    def add(self) -> int:
        return int(self.call(lambda client: client.exact.add(KEY)))

    def broken_rules(self) -> list[str]:
        # The other checkers need the history of a workload.
        rules = "false alarm", "error", "start"
        return [one.text for one in self.cluster.history.violations if one.rule in rules]

    def holders(self, key: bytes = KEY) -> list[NodeHost]:
        return [one for one in self.nodes if any(key in of for of in one.replica.maps)]

    def delete_for_good(self, key: bytes = KEY) -> None:
        context = self.call(lambda client: client.get(key)).context
        self.call(lambda client: client.delete(key, context))
        if not self.cluster.run(300, lambda: not self.holders(key)):
            raise TimeoutError("the tombstone was not removed")

    def start(self, for_s: float = 3.0) -> None:
        """Start the nodes that are down, and read the key meanwhile, which spreads any copy."""
        for node in self.nodes:
            node.start_again()
        self.read_for(for_s)

    def read_for(self, seconds: float) -> None:
        until = self.world.now + seconds
        while self.world.now < until:
            with suppress(DynamoError):
                self.call(lambda client: client.get(KEY))
            self.wait(0.1)


def remove_file(node: NodeHost, name: str) -> None:
    disk = node.computer.disk
    del disk.now[name], disk.durable[name]


def advice_of(node: NodeHost) -> str:
    return " ".join(node.call_inside(node.last.summary)["advice"])


@contextmanager
def story(seed: int = 1, **changes: Any) -> Iterator[Story]:
    with Run(seed, replace(PLAN, **changes), ()) as run:
        run.begin()
        run.world.run(1)
        yield (told := Story(run))
        assert not told.broken_rules() and not run.world.problems


def counter_never_repeats(where: str = "") -> None:
    with story(native=True, inline_serving=True) as s:
        first, second, third = s.nodes
        sums = [s.add()]
        s.wait(0.5)
        snapshot = VolumeSnapshot(second, where)
        third.stop()
        sums.append(s.add())
        s.start(1)
        snapshot.restore()
        s.start()
        first.stop()
        s.wait(1)
        assert [*sums, s.add()] == [1, 2, 3]
        assert "old copy of its disk" in advice_of(second)


def counter_never_repeats_if_only_the_votes_are_old() -> None:
    counter_never_repeats("exact/")


def deleted_key_stays_deleted(*old: int, where: str = "") -> None:
    # Without periodic reports, and with all nodes losing power, only saved `Confirm`s can tell.
    with story(sync_s=1000.0) as s:
        s.put(b"live")
        s.put()
        snapshots = [VolumeSnapshot(s.nodes[at], where) for at in old or (1,)]
        s.delete_for_good()
        s.wait(0.1)
        for node in s.nodes:
            node.call_inside(node.last.log.sync)
        s.wait(0.02)
        for node in s.nodes:
            node.stop(power_loss=True)
        for snapshot in snapshots:
            snapshot.restore()
        s.start(5)
        assert not s.holders() and s.holders(b"live") == s.nodes
        for at in old or (1,):
            assert "quarantine/" in advice_of(s.nodes[at])
            assert s.nodes[at].computer.disk.names("quarantine")


def deleted_key_stays_deleted_if_two_disks_are_old() -> None:
    deleted_key_stays_deleted(0, 1)


def deleted_key_stays_deleted_if_only_the_log_is_old() -> None:
    deleted_key_stays_deleted(where="log-")


def old_disk_serves_nothing_while_cut_off_from_the_nodes() -> None:
    with story(native=True, inline_serving=True) as s:
        s.put()
        old, *others = s.nodes
        snapshot = VolumeSnapshot(old)
        s.delete_for_good()
        snapshot.restore()
        for other in others:
            s.cluster.network.cut(old.name, other.name)
            s.cluster.network.cut(other.name, old.name)
        s.start()
        assert s.holders() == [old] and not old.last.disk_check.may_serve
        s.wait(3)
        assert "waits for" in advice_of(old)
        s.cluster.network.heal_all()
        s.read_for(5)
        assert not s.holders()


def old_disk_that_ran_alone_is_recognised_later() -> None:
    with story(w=1, r=1) as s:
        s.put()
        old = s.nodes[0]
        snapshot = VolumeSnapshot(old)
        s.delete_for_good()
        s.wait(0.5)
        for node in s.nodes:
            node.stop()
        snapshot.restore()
        old.start()
        s.wait(ALONE_MS / 1000 + 2)
        for _ in range(10):  # the log grows beyond the bookmarks
            s.put(b"other")
        old.stop()
        s.start()
        assert not s.holders()


def power_losses_while_data_is_set_aside_change_nothing() -> None:
    with story() as s:
        node = s.nodes[1]
        s.put(b"live")
        s.put()
        snapshot = VolumeSnapshot(node)
        s.delete_for_good()
        snapshot.restore()
        for up_ms in range(1, 60):
            node.start_again()
            s.wait(up_ms / 1000)
            node.stop(power_loss=True)
        s.start()
        assert not s.holders() and s.holders(b"live") == s.nodes


def old_hint_is_not_delivered() -> None:
    with story(nodes=4) as s:
        s.nodes[2].stop()
        s.wait(1)
        s.put()
        assert len(s.nodes[3].replica.hints) == 1
        snapshot = VolumeSnapshot(s.nodes[3])
        s.start(2)
        s.delete_for_good()
        snapshot.restore()
        s.start()
        assert not s.holders()


def old_disk_waits_for_an_owner_that_is_down() -> None:
    with story(n=2, r=1) as s:
        s.put()
        snapshot = VolumeSnapshot(s.nodes[0])
        s.delete_for_good()
        s.wait(0.5)
        s.nodes[1].stop()
        snapshot.restore()
        s.nodes[0].start()
        s.wait(2)
        s.start()
        assert not s.holders()


def rebuilt_node_recognises_an_old_disk() -> None:
    with story(n=2, nodes=2) as s:
        s.put()
        snapshot = VolumeSnapshot(s.nodes[0])
        s.delete_for_good()
        s.nodes[1].stop()
        s.nodes[1].damage("wipe", "")
        s.start()
        snapshot.restore()
        s.start()
        assert not s.holders()


@contextmanager
def _third_owner_lacks_a_write(s: Story) -> Iterator[list[VolumeSnapshot]]:
    """Remove a tombstone while the third owner has not caught up. Yield the others' old disks."""
    with mock.patch.object(RepairSchedule, "next", return_value=None):  # it has much else to do
        s.put()
        s.nodes[2].stop()
        s.put(b"missed")
        s.nodes[2].start()
        s.wait(1)
        snapshots = [VolumeSnapshot(node) for node in s.nodes[:2]]
        s.delete_for_good()
        s.wait(0.5)
        s.nodes[2].stop()  # it must know from its disk that it is behind
        yield snapshots


def write_that_the_only_current_disk_has_missed_stays(is_lost: bool = True) -> None:
    with story() as s:
        with _third_owner_lacks_a_write(s) as (first, second):
            first.restore()
            second.restore()
            if is_lost:
                s.nodes[1].damage("wipe", "")
        s.start(6)
        assert s.holders(b"missed") == s.nodes
        assert "may be back" in advice_of(s.nodes[0])


def write_that_only_two_old_disks_have_stays() -> None:
    write_that_the_only_current_disk_has_missed_stays(is_lost=False)


def two_owners_that_are_behind_replace_an_old_disk_together() -> None:
    with story() as s:
        with _third_owner_lacks_a_write(s) as (first, _):
            s.nodes[1].stop()
            s.start(1)
            s.put(b"other")
            s.delete_for_good(b"other")
            first.restore()
        s.start(6)
        assert not s.holders() and s.holders(b"missed") == s.nodes


def owner_that_has_caught_up_replaces_two_old_disks() -> None:
    with story() as s:
        with _third_owner_lacks_a_write(s) as snapshots:
            pass
        s.start(2)
        for snapshot in snapshots:
            snapshot.restore()
        s.start(6)
        assert not s.holders() and s.holders(b"missed") == s.nodes


def newest_copies_stay_if_all_disks_are_old(nodes: int = 4, n: int = 2) -> None:
    with story(nodes=nodes, n=n, r=1, w=n, partitions=8) as s:
        keys, snapshots = [b"%d" % i for i in range(24)], []
        for key in keys:
            s.put(key)
        for node in s.nodes:
            snapshots.append(VolumeSnapshot(node))
            for key in keys:
                s.put(key)
            s.put()
            s.delete_for_good()
        for snapshot in snapshots:
            snapshot.restore()
        s.start(6)
        assert {len(s.holders(key)) for key in keys} == {n}


def only_copy_stays() -> None:
    newest_copies_stay_if_all_disks_are_old(nodes=2, n=1)


def _lose_the_deletion(s: Story, nodes: list[NodeHost]) -> None:
    """Delete the key for good, stop `nodes`, and damage their records of the deletion."""
    s.put(b"live")
    s.put()
    disks = [node.computer.disk for node in nodes]
    logs = [disk.now[segment_path(list_segments(disk)[-1])] for disk in disks]
    starts = [len(log.content) for log in logs if log]
    s.delete_for_good()
    s.wait(0.1)
    ends = [len(log.content) for log in logs if log]
    s.put(b"later")
    for node, log, start, end in zip(nodes, logs, starts, ends, strict=True):
        node.stop()
        node.was_damaged = node.is_damaged = True
        assert log is not None
        log.content[start:end] = bytes(end - start)


def damaged_log_revives_nothing(repairs: bool = False) -> None:
    with story() as s:
        node = s.nodes[1]
        _lose_the_deletion(s, [node])
        if repairs:
            options = s.nodes[0].call_inside(opening_of, s.cluster.config, node.member, False)
            repair_store(node.computer.disk, options, bytes(8))
        s.start()
        assert not s.holders() and s.holders(b"later") == s.nodes
        assert "damaged log" in advice_of(node)


def repaired_log_revives_nothing() -> None:
    damaged_log_revives_nothing(repairs=True)


def second_damage_before_a_snapshot_revives_nothing(only_fills: bool = False) -> None:
    with story(partitions=2) as s, mock.patch.object(DurableLog, "wants_snapshot") as wants:
        wants.return_value, node = False, s.nodes[1]
        disk, keys = node.computer.disk, [b"%d" % number for number in range(9)]
        other = next(key for key in keys if partition_of(key, 2) != partition_of(KEY, 2))
        for key in other, KEY:
            s.put(key)
        for key in other, KEY:
            s.delete_for_good(key)
            s.wait(0.1)
        number, seed = list_segments(disk)[-1], node.last.storage.store.owner.seed
        log = disk.now[segment_path(number)]
        frames = list(scan(bytes(log.content), seed, number))
        of_other, (_, *deletion) = (
            [one for one in frames if partition_of(key, 2) in one.partitions]
            for key in (other, KEY)
        )
        # The first damage takes the value too, so its partition has nothing to set aside.
        for lost, is_full in (of_other, False), ([], True) if only_fills else (deletion, False):
            node.stop()
            node.was_damaged = node.is_damaged = True
            node.fill(is_full)
            for one in lost:
                log.content[one.end - 6] ^= 1
            s.start()
            assert node.last.disk_check.may_serve and not s.holders()


def full_disk_serves_although_its_damage_is_checked_again() -> None:
    second_damage_before_a_snapshot_revives_nothing(only_fills=True)


def damaged_log_that_must_stay_is_reported() -> None:
    with story() as s, mock.patch.object(DurableLog, "wants_snapshot", return_value=False):
        node = s.nodes[0]
        s.put(b"first")
        s.put(b"unrelated")
        log = node.computer.disk.now[segment_path(list_segments(node.computer.disk)[-1])]
        at = len(log.content) - 6
        with _third_owner_lacks_a_write(s):
            for one in s.nodes[:2]:
                one.stop()
            s.nodes[1].damage("wipe", "")
            node.was_damaged = node.is_damaged = True
            log.content[at] ^= 1
        s.start(6)
        assert s.holders(b"missed") == s.nodes
        assert "damaged log" in advice_of(node) and "may be back" in advice_of(node)


def data_stays_if_all_logs_are_damaged() -> None:
    for seed in (1, 2, 3):  # the order in which the nodes hear from each other matters
        with story(seed) as s:
            _lose_the_deletion(s, s.nodes)
            s.start()
            assert s.holders(b"live") == s.nodes


def damaged_logs_keep_the_writes_that_the_third_owner_missed(crashes: bool = False) -> None:
    with story() as s:
        *damaged, intact = s.nodes
        s.put(b"first")
        s.put(b"unrelated")
        disks = [node.computer.disk for node in damaged]
        logs = [disk.now[segment_path(list_segments(disk)[-1])] for disk in disks]
        places = [len(log.content) - 6 for log in logs]
        s.put()
        s.delete_for_good()
        intact.stop()
        s.put(b"missed")
        for node, log, at in zip(damaged, logs, places, strict=True):
            node.stop()
            node.was_damaged = node.is_damaged = True
            log.content[at] ^= 1
        release_log, doomed = Store.release_log, set(damaged if crashes else ())

        def release_and_crash(store: Store) -> int:
            released, node = release_log(store), s.cluster.current_host()
            if node in doomed:
                doomed.remove(node)
                node.is_damaged = True
                node.fail("killed")
            return released

        with mock.patch.object(Store, "release_log", release_and_crash):
            s.start(6)
        assert not doomed
        assert crashes or all("damaged log" in advice_of(node) for node in damaged)
        assert s.holders(b"missed") == s.nodes


def crashes_while_damaged_logs_are_set_aside_lose_nothing() -> None:
    damaged_logs_keep_the_writes_that_the_third_owner_missed(crashes=True)


def _start_without_bookmarks(s: Story) -> VolumeSnapshot:
    """Start all nodes on directories from before the file BOOKMARKS. Return a copy of one."""
    for node in s.nodes:
        node.stop()
        remove_file(node, "BOOKMARKS")
    snapshot = VolumeSnapshot(s.nodes[1])
    s.start()
    s.put(b"other")
    return snapshot


def snapshot_without_bookmarks_is_recognised_after_a_change_of_disks() -> None:
    with story() as s:
        s.put()
        snapshot = _start_without_bookmarks(s)
        s.nodes[1].stop()
        s.nodes[1].damage("wipe", "")
        s.start()
        s.delete_for_good()
        snapshot.restore()
        s.start()
        assert not s.holders()


def power_loss_is_no_alarm() -> None:
    with story(sync_s=1000.0) as s:
        for _ in range(10):
            s.put()
        s.nodes[1].stop()
        s.start(1)  # the nodes exchange bookmarks when they reconnect
        for node in s.nodes:
            node.stop(power_loss=True)
        s.start(1)
        assert all(node.last.disk_check.check.has_passed for node in s.nodes)


def empty_or_full_disk_and_a_wrong_clock_are_no_alarm() -> None:
    with story() as s:
        node = s.nodes[1]
        s.put()
        s.delete_for_good()
        node.stop()
        node.damage("wipe", "")
        for is_full in False, True, False:
            node.skew_s -= 7200
            node.fill(is_full)
            s.start(1.5)
            s.put()
            assert node.last.disk_check.may_serve
            node.stop()


def snapshot_without_bookmarks_is_recognised() -> None:
    with story() as s:
        s.put()
        snapshot = _start_without_bookmarks(s)
        s.delete_for_good()
        snapshot.restore()
        s.start()
        assert not s.holders()


def idle_cluster_saves_nothing() -> None:
    with story() as s:
        s.put()
        s.delete_for_good()
        s.wait(2)
        files = [node.computer.disk.now["BOOKMARKS"] for node in s.nodes]
        s.wait(5)
        assert files == [node.computer.disk.now["BOOKMARKS"] for node in s.nodes]


def restart_does_not_wait_for_a_stopped_node() -> None:
    with story() as s:
        first, second, _ = s.nodes
        first.stop()
        second.stop()
        first.start()
        s.wait(0.1)
        assert first.server is not None and first.server.disk_check.may_serve


STORIES: tuple[Callable[[], None], ...] = (
    counter_never_repeats,
    counter_never_repeats_if_only_the_votes_are_old,
    deleted_key_stays_deleted,
    deleted_key_stays_deleted_if_two_disks_are_old,
    deleted_key_stays_deleted_if_only_the_log_is_old,
    old_disk_serves_nothing_while_cut_off_from_the_nodes,
    old_disk_that_ran_alone_is_recognised_later,
    old_hint_is_not_delivered,
    old_disk_waits_for_an_owner_that_is_down,
    rebuilt_node_recognises_an_old_disk,
    write_that_the_only_current_disk_has_missed_stays,
    write_that_only_two_old_disks_have_stays,
    two_owners_that_are_behind_replace_an_old_disk_together,
    owner_that_has_caught_up_replaces_two_old_disks,
    newest_copies_stay_if_all_disks_are_old,
    only_copy_stays,
    power_losses_while_data_is_set_aside_change_nothing,
    damaged_log_revives_nothing,
    repaired_log_revives_nothing,
    second_damage_before_a_snapshot_revives_nothing,
    full_disk_serves_although_its_damage_is_checked_again,
    damaged_log_that_must_stay_is_reported,
    data_stays_if_all_logs_are_damaged,
    damaged_logs_keep_the_writes_that_the_third_owner_missed,
    snapshot_without_bookmarks_is_recognised_after_a_change_of_disks,
    crashes_while_damaged_logs_are_set_aside_lose_nothing,
    power_loss_is_no_alarm,
    empty_or_full_disk_and_a_wrong_clock_are_no_alarm,
    snapshot_without_bookmarks_is_recognised,
    idle_cluster_saves_nothing,
    restart_does_not_wait_for_a_stopped_node,
)
