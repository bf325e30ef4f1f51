"""Tests that a log with deltas recovers to the same data as a log of full states would."""

from random import Random

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.effects import Persist, Reply
from dynamo_ray.core.messages.messages import Code, Mint, Minted
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.replica.replica import DELTA_THRESHOLD, Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import clock_of
from dynamo_ray.storage.codec import Columns, Record
from dynamo_ray.storage.dry_run import DryRunDisk
from dynamo_ray.storage.examine import examine
from dynamo_ray.storage.frames import BATCH, CLOSED, DELTAS, Frame, scan
from dynamo_ray.storage.log import segment_path
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.repair import repair_store
from dynamo_ray.storage.store import Store
from tests.core.histories import ticket
from tests.storage.disks import MemoryDisk
from tests.storage.stores import OWNER, PARTITIONS, RANDOM8, looked_at, opening, started

KEYS = [b"a", b"b", b"c"]
PLACES = [partition_of(key, PARTITIONS) for key in KEYS]


def replica_of(maps: list[dict[bytes, bytes]]) -> Replica:
    """Return a replica state machine that holds `maps`, one {key: state} dict per partition."""
    every = frozenset(range(PARTITIONS))
    replica = Replica(b"N" * 8, Settings(partitions=PARTITIONS), maps, every)
    replica.on_incarnation(bytes(14))
    return replica


def started_again(disk: MemoryDisk) -> tuple[Recovery, RecentPuts]:
    """Run recovery on `disk`. Return its result and the put ids of the replaced versions."""
    puts = RecentPuts(keep_ms=1, most=1_000)
    found = Store.open(disk, opening()).recover(
        lambda key, before, after: puts.on_replayed(before, after)
    )
    return found, puts


class LoggedReplica:
    """A replica that logs its puts to a store. Its in-memory data is what recovery must return."""

    def __init__(self, seed: int, segment_bytes: int = 4_000) -> None:
        self.disk, self.chance, self.puts = MemoryDisk(), Random(seed), 0
        self.store = started(self.disk, segment_bytes=segment_bytes)
        self.replica = replica_of([{} for _ in range(PARTITIONS)])
        self.replica.delta_threshold = 0

    def put(self) -> None:
        """Apply one to three random puts in one message. Most of them add a sibling."""
        rows = self.chance.randint(1, 3)
        keys = [self.chance.choice(KEYS) for _ in range(rows)]
        self.puts += rows
        ids = [number.to_bytes(16, "big") for number in range(self.puts - rows, self.puts)]
        places = [PLACES[KEYS.index(key)] for key in keys]
        manners = [self._manner(place, key) for place, key in zip(places, keys, strict=True)]
        values = [self.chance.randbytes(50) for _ in keys]
        self.mint(Mint(keys, places, values, manners, ids, [0] * rows))

    def mint(self, message: Mint) -> None:
        record, _ = self.replica.on_mint("", message, 1)
        assert isinstance(record, Persist)
        self.store.append_columns(Columns(record.partitions, record.keys, record.states, ()))
        self.replica.on_persisted(record.position)

    def _manner(self, place: int, key: bytes) -> bytes:
        held = self.replica.maps[place].get(key)
        return CONCURRENT if held is None or self.chance.random() < 0.85 else clock_of(held)

    def snapshot(self) -> None:
        """Write a snapshot with puts in between, so that it may be ahead of its log position."""
        writer = self.store.begin_snapshot()
        for partition, of in enumerate(self.replica.maps):
            if self.chance.random() < 0.5:
                self.put()
            writer.write(partition, [Record(partition, *one, b"") for one in of.items()])
        writer.finish()


@pytest.mark.parametrize("seed", range(40))
def test_restart_recovers_values_and_deduplication_ids_from_incremental_log_records(
    seed: int,
) -> None:
    node, cuts = LoggedReplica(seed), seed % 2
    node.snapshot()  # so that some keys are created during a snapshot
    for turn in range(40):
        node.put()
        if turn % 15 == 14:
            node.snapshot()
            if cuts:
                node.store.cut_log()
    found, puts = started_again(node.disk.killed())
    assert found.maps == node.replica.maps and not found.damages
    remembered, known = puts.all(), node.replica.puts.all()
    assert remembered == known if not cuts else remembered.items() <= known.items()


def test_put_can_be_retried_if_a_power_loss_left_it_in_the_snapshot_but_not_in_the_log() -> None:
    """A snapshot may hold a newer state of a key than the last record that survived in the log.

    Recovery must not treat that state as replaced. Otherwise the node takes the retried put for an
    old one, and never reports whether it was applied.
    """
    node = LoggedReplica(1)
    first, second = (
        Mint([b"a"], [PLACES[0]], [value], [CONCURRENT], [value * 8 + ticket(number)], [0])
        for number, value in enumerate((b"v1", b"v2"))
    )
    writer = node.store.begin_snapshot()
    node.mint(first)
    node.store.sync()
    node.mint(second)
    writer.write(PLACES[0], [Record(PLACES[0], b"a", node.replica.maps[PLACES[0]][b"a"], b"")])
    writer.finish()
    found, puts = started_again(node.disk.unplugged("synced", "synced"))
    assert found.frames == 1
    replica = replica_of(found.maps)
    replica.puts = puts
    reply = replica.on_mint("", second, 1)[-1]
    assert isinstance(reply, Reply) and isinstance(reply.message, Minted)
    assert set(reply.message.codes) <= {Code.OK}


@pytest.mark.parametrize("size", [10, 1_000])
def test_log_growth_per_put_does_not_depend_on_sibling_count(size: int) -> None:
    node = LoggedReplica(1, 64 << 20)
    node.replica.delta_threshold = DELTA_THRESHOLD
    most = node.replica._limits.siblings
    for number in range(most):
        before, put_id = node.store.log_bytes, number.to_bytes(16, "big")
        node.mint(Mint([b"a"], [PLACES[0]], [bytes(size)], [CONCURRENT], [put_id], [0]))
        grown = node.store.log_bytes - before
        assert grown < 2 * size + 2_000, f"for sibling {number + 1}"
    found, _ = started_again(node.disk.killed())
    assert found.maps == node.replica.maps and len(found.maps[PLACES[0]][b"a"]) > most * size


def disk_with_deltas(seed: int) -> MemoryDisk:
    """Return the disk of a killed node whose only log segment holds many deltas."""
    node = LoggedReplica(seed, 1 << 20)
    for _ in range(20):
        node.put()
    node.store.sync()
    return node.disk.killed()


def frames(disk: MemoryDisk) -> list[Frame]:
    """Return the intact frames of the first log segment."""
    pieces = scan(disk.read(segment_path(1)), OWNER.seed, 1)
    return [one for one in pieces if isinstance(one, Frame) and one.payload is not None]


def test_older_release_treats_a_log_with_incremental_records_as_incomplete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The first releases cannot read delta frames, so they must not consider the log complete."""
    disk = disk_with_deltas(1)
    monkeypatch.setattr("dynamo_ray.storage.frames.KINDS", (BATCH, CLOSED))
    found = Store.open(disk, opening()).recover()
    assert found.suspect and found.doubted == frozenset(range(PARTITIONS))


def test_repair_drops_a_corrupt_incremental_log_record_and_keeps_the_others() -> None:
    disk = disk_with_deltas(2)
    assert not examine(disk, opening()).damages
    deltas = [one for one in frames(disk) if one.kind == DELTAS]
    content = bytearray(disk.read(segment_path(1)))
    content[deltas[3].end - 1] ^= 1
    disk.write(segment_path(1), [bytes(content)])
    disk.sync(segment_path(1))
    before = Store.open(DryRunDisk(disk.killed()), opening()).recover()
    assert repair_store(disk, opening(), RANDOM8).maps == before.maps
    assert len([one for one in frames(disk) if one.kind == DELTAS]) == len(deltas) - 1
    assert looked_at(disk).maps == before.maps
