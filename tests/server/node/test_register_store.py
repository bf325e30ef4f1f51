"""Tests that the store of exact registers keeps synced data and doubts lost data."""

import asyncio
import os
import random
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.exact.ballots import initial_acceptor_ids
from dynamo_ray.core.exact.metadata import META_KEY, PartitionMeta, encode_voting_as
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.core.node import snapshot_pace, space
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.deltas import DELTA
from dynamo_ray.server.node import durable_log, snapshots
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.server.node.register_store import RegisterStore, open_registers
from dynamo_ray.server.node.storage import NodeStorage, open_storage
from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import DamagedIdentityError, SyncFailedError, WriteFailedError
from tests.support.loopback import Gate, Loopback, run, run_for_real, until

Q = 4
EVERY = frozenset(range(Q))
BEGUN = PartitionMeta(initial_acceptor_ids(3), encode_voting_as(0, 0, bytes(12)))
FORMAT1 = Path(__file__).parents[2] / "stored" / "format1" / "data"


class Watched(RealDisk):
    """A directory that records its syncs and can simulate a failed sync or a full disk.

    Every write and sync of a log file waits for `gate`.
    """

    syncs: list[str]
    is_full = False
    gate: Gate
    failing = False

    def sync(self, path: str) -> None:
        self._pass_gate(path)
        if self.failing:
            raise SyncFailedError(path, "the test says so")
        self.syncs.append(f"{self.name}/{path}")

    def sync_dir(self, path: str) -> None:
        return

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        self._take(path)
        super().write(path, parts)

    def append(self, path: str, content: bytes) -> None:
        self._take(path)
        super().append(path, content)

    def _pass_gate(self, path: str) -> None:
        if path.startswith("log-"):
            self.gate.wait()

    def _take(self, path: str) -> None:
        self._pass_gate(path)
        if self.is_full:
            raise WriteFailedError(path, 0, "No space left on device")


@pytest.fixture(autouse=True)
def disk(monkeypatch: pytest.MonkeyPatch) -> type[Watched]:
    class Fresh(Watched):
        syncs: list[str] = []
        gate = Gate()

    monkeypatch.setattr(disks, "disk_at", Fresh)
    return Fresh


class Home:
    """A node's directory, with the sync position and the failures that its store has reported."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.member = Member(b"N" * 8, "n1")
        self.config = ClusterConfig(b"C" * 16, "ledgers", Settings(partitions=Q), (self.member,))
        self.position = self.synced = 0
        self.failures: list[bool] = []

    def start(self, first_start: bool = True) -> RegisterStore:
        """Open the register store as a node does, after its main storage has been opened."""
        args = self.config, self.member, str(self.folder), first_start, RecoveryProgress("n1")
        open_storage(*args).disk.close()
        store = open_registers(str(self.folder), self.config, self.member)
        store.on_synced = self.on_synced
        store.on_logged = lambda size: store.measure(1, 0)
        store.on_failed = self.failures.append
        return store

    def on_synced(self, position: int) -> None:
        assert position > self.synced
        self.synced = position

    def put(self, store: RegisterStore, **registers: bytes | None) -> None:
        """Change registers in memory and log the change, as the state machine does."""
        self.put_rows(store, [(len(k) % Q, k.encode(), of) for k, of in registers.items()])

    def put_rows(self, store: RegisterStore, rows: list[tuple[int, bytes, bytes | None]]) -> None:
        for partition, key, register in rows:
            if register is None:
                store.maps[partition].pop(key, None)
            else:
                store.maps[partition][key] = register
        self.position += 1
        partitions, keys, states = zip(*rows, strict=True)
        size = sum(map(len, filter(None, states)))
        store.persist([PersistVotes(self.position, partitions, keys, states, size)])

    async def all_synced(self) -> None:
        await until(lambda: self.synced == self.position)

    async def begin(self, store: RegisterStore) -> None:
        """Log each partition's initial record, then write the VOTED file that allows voting."""
        self.put_rows(store, [(partition, META_KEY, BEGUN.to_bytes()) for partition in range(Q)])
        await self.all_synced()
        store.begin()


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path / "n1")


def copied(store: RegisterStore) -> list[dict[bytes, bytes]]:
    return [dict(of.items()) for of in store.maps]


# ---- the log


def test_register_is_reported_synced_only_after_the_fsync(home: Home, disk: type[Watched]) -> None:
    async def scenario() -> None:
        store = home.start()
        home.put(store, first=b"\0")
        await home.all_synced()
        disk.gate.clear()
        home.put(store, key=b"\0")
        await asyncio.sleep(0.1)
        assert home.synced < home.position
        disk.gate.set()
        await home.all_synced()
        await store.close()

    run(scenario())


def test_closed_register_store_still_reports_its_status(home: Home) -> None:
    async def scenario() -> None:
        store = home.start()
        home.put(store, key=b"\0")
        await home.all_synced()
        before = store.status()
        await store.close()
        assert store.status() == {**before, "log_bytes": 0}

    run(scenario())


def test_records_written_together_share_one_fsync(home: Home, disk: type[Watched]) -> None:
    """Records that arrive during a write also share the next fsync."""

    async def scenario() -> None:
        store = home.start()
        home.put(store, first=b"\0")
        await home.all_synced()
        disk.syncs.clear()
        for i in range(50):
            home.put(store, **{f"key{i}": b"\0%d" % i})
        await home.all_synced()
        assert len(disk.syncs) == 1
        disk.gate.clear()
        home.put(store, early=b"\0")
        await asyncio.sleep(0.05)
        for i in range(50):
            home.put(store, **{f"late{i}": b"\0%d" % i})
            await asyncio.sleep(0)
        disk.gate.set()
        await home.all_synced()
        assert len(disk.syncs) == 3
        await store.close()

    run(scenario())


@pytest.mark.extended
def test_synced_registers_survive_a_kill_at_any_moment(home: Home) -> None:
    """After each kill, every register is at least as new as its last write reported as synced."""
    rng = random.Random(1)

    async def life(synced: dict[bytes, int]) -> None:
        store = home.start()
        for partition, of in enumerate(store.maps):
            for key, register in of.items():
                assert partition == key[0] % Q
                assert synced.get(key, 0) <= int(register) <= home.position
        assert synced.keys() <= {key for of in store.maps for key in of}
        assert not store.doubted
        written: dict[int, bytes] = {}

        async def put() -> None:
            key = bytes([rng.randrange(40)])
            written[home.position + 1] = key
            home.put_rows(store, [(key[0] % Q, key, b"%d" % (home.position + 1))])
            if rng.random() < 0.5:
                await asyncio.sleep(0)

        for _ in range(rng.randrange(4)):  # wait for up to three syncs, however slow the disk is
            before = home.synced
            while home.synced == before:
                await put()
        for _ in range(rng.randrange(100)):
            await put()
        store.abandon()
        synced |= {key: position for position, key in written.items() if position <= home.synced}
        home.synced = home.position

    async def scenario() -> None:
        synced: dict[bytes, int] = {}
        for _ in range(25):
            await life(synced)
        assert len(synced) == 40

    run_for_real(scenario())


def test_full_disk_fails_only_the_writes_in_progress(home: Home, disk: type[Watched]) -> None:
    async def scenario() -> None:
        store = home.start()
        home.put(store, key=b"\0before")
        await home.all_synced()
        disk.is_full = True
        home.put(store, key=b"\0lost")
        await until(lambda: home.failures)
        assert home.failures == [True] and home.synced < home.position
        disk.is_full = False
        home.put(store, other=b"\0after")
        await home.all_synced()
        store.abandon()
        store = home.start()
        assert store.maps[3] == {b"key": b"\0before"} and store.maps[1] == {b"other": b"\0after"}
        await store.close()

    run(scenario())


def test_records_queued_behind_a_failed_append_fail_too(home: Home, disk: type[Watched]) -> None:
    """A queued record may depend on the change that the failed append rolls back."""

    async def scenario() -> None:
        store = home.start()
        home.put(store, first=b"\0")
        await home.all_synced()
        disk.is_full = True
        disk.gate.clear()
        home.put(store, key=b"\0one")
        await asyncio.sleep(0.05)
        home.put(store, key=b"\0two")
        disk.gate.set()
        await until(lambda: home.failures)
        disk.is_full = False
        await asyncio.sleep(0.1)
        assert home.failures == [True] and home.synced == 1
        await store.close()

    run(scenario())


def test_register_store_on_a_full_disk_writes_once_there_is_space(
    home: Home, disk: type[Watched]
) -> None:
    async def scenario() -> None:
        store = home.start()
        home.put(store, key=b"\0before")
        await home.all_synced()
        store.abandon()
        disk.is_full = True
        store = open_registers(str(home.folder), home.config, home.member)
        store.on_synced, store.on_failed = home.on_synced, home.failures.append
        assert store.maps[3] == {b"key": b"\0before"} and not store.doubted
        home.put(store, key=b"\0lost")
        await until(lambda: home.failures == [True])
        with pytest.raises(WriteFailedError):
            store.begin()
        disk.is_full = False
        home.put(store, key=b"\0after")
        await home.all_synced()
        await store.close()

    run(scenario())


def test_paxos_store_opens_even_if_the_disk_is_too_full_to_create_its_directory(
    home: Home, disk: type[Watched]
) -> None:
    """After an upgrade on a full disk, writes fail until there is space and then succeed."""

    async def scenario() -> None:
        await home.start().close()
        _remove_folder(home)
        disk.is_full = True
        store = open_registers(str(home.folder), home.config, home.member)
        store.on_synced, store.on_failed = home.on_synced, home.failures.append
        assert store.is_new and store.status()["keys"] == 0
        home.put(store, key=b"\0")
        await until(lambda: home.failures == [True])
        disk.is_full = False
        home.put(store, key=b"\0later")
        await home.all_synced()
        await store.close()
        assert home.start().maps[3] == {b"key": b"\0later"}

    run(scenario())


def test_a_failed_fsync_ends_the_process_and_says_why(
    home: Home, disk: type[Watched], monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    ended: list[int] = []

    def end(code: int) -> None:
        ended.append(code)
        raise SystemError("the process would have ended here")

    async def scenario() -> None:
        store = home.start()
        await home.begin(store)
        monkeypatch.setattr(os, "_exit", end)
        disk.failing = True
        home.put(store, key=b"\0")
        await until(lambda: ended)
        disk.failing = False
        store.abandon()
        assert home.synced < home.position
        assert "the test says so" in capfd.readouterr().err
        store = home.start()
        assert store.doubted == EVERY and not store.is_new
        await store.close()

    run(scenario())


def test_paxos_store_refuses_a_value_that_log_replay_would_misread_as_a_partial_update(
    home: Home,
) -> None:
    async def scenario() -> None:
        store = home.start()
        with pytest.raises(ValueError, match="delta"):
            home.put(store, key=DELTA)
        await store.close()

    run(scenario())


# ---- whether the node has voted


def test_paxos_store_remembers_across_restarts_whether_the_node_has_started_voting(
    home: Home,
) -> None:
    async def scenario() -> None:
        store = home.start()
        assert store.is_new and not store.doubted and not any(store.maps)
        await store.close()
        store = home.start(first_start=False)
        assert store.is_new and not store.doubted
        await home.begin(store)
        store.abandon()
        store = home.start(first_start=False)
        assert not store.is_new and not store.doubted
        assert all(list(of) == [META_KEY] for of in store.maps)
        await store.close()

    run(scenario())


def _remove_folder(home: Home) -> None:
    shutil.rmtree(home.folder / "exact")


def _empty_folder(home: Home) -> None:
    _remove_folder(home)
    (home.folder / "exact").mkdir()


def _remove_disk(home: Home) -> None:
    shutil.rmtree(home.folder)


@pytest.mark.parametrize("lose", [_remove_folder, _empty_folder, _remove_disk])
def test_paxos_store_that_lost_its_votes_reports_data_loss_instead_of_starting_as_new(
    home: Home, lose: Callable[[Home], None]
) -> None:
    """A partition stays doubted across restarts until its initial record is written again."""

    async def scenario() -> None:
        store = home.start()
        await home.begin(store)
        await store.close()
        lose(home)
        for _ in range(2):
            store = home.start(first_start=False)
            assert not store.is_new and store.doubted == EVERY
            store.abandon()
        store = home.start(first_start=False)
        home.put_rows(store, [(2, META_KEY, b"\0begun anew"), (1, b"key", b"\0")])
        await home.all_synced()
        await store.close()
        store = home.start(first_start=False)
        assert not store.is_new and store.doubted == EVERY - {2}
        await store.close()

    run(scenario())


def test_node_that_has_voted_in_paxos_recreates_a_missing_voted_marker_file_at_startup(
    home: Home,
) -> None:
    async def scenario() -> None:
        store = home.start()
        await home.begin(store)
        await store.close()
        (home.folder / "VOTED").unlink()
        store = home.start()
        assert not store.is_new and not store.doubted
        await store.close()
        _remove_folder(home)
        store = home.start()
        assert not store.is_new and store.doubted == EVERY
        await store.close()

    run(scenario())


def test_loss_of_paxos_state_is_detected_even_if_the_disk_was_full_when_voting_began(
    home: Home, disk: type[Watched]
) -> None:
    async def scenario() -> None:
        store = home.start()
        await home.begin(store)
        await store.close()
        (home.folder / "VOTED").unlink()  # as if the disk had filled up between the two copies
        disk.is_full = True
        store = open_registers(str(home.folder), home.config, home.member)
        store.on_synced, store.on_failed = home.on_synced, home.failures.append
        home.put(store, key=b"\0lost")
        await until(lambda: home.failures == [True])
        disk.is_full = False
        home.put(store, key=b"\0vote")
        await home.all_synced()
        await store.close()
        _remove_folder(home)
        store = home.start()
        assert not store.is_new and store.doubted == EVERY
        await store.close()

    run(scenario())


def test_data_directory_of_an_old_release_opens_with_an_empty_paxos_store(
    home: Home, tmp_path: Path
) -> None:
    shutil.copytree(FORMAT1, tmp_path / "data")
    founded = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))

    async def scenario() -> None:
        for member in founded.config.members:
            home.folder, home.config, home.member = (
                founded.folder / member.name,
                founded.config,
                member,
            )
            store = home.start(first_start=False)
            assert store.is_new and not store.doubted
            await store.close()

    run(scenario())


def test_error_for_a_missing_identity_file_says_how_to_recover(home: Home) -> None:
    async def scenario() -> None:
        store = home.start()
        await home.begin(store)
        await store.close()
        (home.folder / "exact" / "IDENTITY").unlink()
        with pytest.raises(DamagedIdentityError, match=r"move .*exact aside and restart"):
            home.start()
        (home.folder / "exact").rename(home.folder / "exact.aside")
        store = home.start()
        assert store.doubted == EVERY
        await store.close()

    run(scenario())


def test_damaged_log_record_flags_only_its_own_partition_as_possibly_incomplete(home: Home) -> None:
    async def scenario() -> None:
        store = home.start()
        await home.begin(store)
        home.put_rows(store, [(1, b"key", b"\0 the register")])
        await home.all_synced()
        home.put_rows(store, [(2, b"key", b"\0 another one")])
        await home.all_synced()
        await store.close()
        path = max((home.folder / "exact").glob("log-*"))
        path.write_bytes(path.read_bytes().replace(b"the register", b"the Register"))
        store = home.start()
        assert store.doubted == {1} and store.maps[2][b"key"] == b"\0 another one"
        assert store.maps[2][META_KEY] == BEGUN.to_bytes()
        assert store.maps[1][META_KEY] == BEGUN._replace(voting_as=b"").to_bytes(), (
            "votes should be lost"
        )
        await store.close()

    run(scenario())


# ---- snapshots


def test_snapshots_under_load_shorten_the_log_and_lose_no_register(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restart the store has exactly the same registers, and the log is short."""
    monkeypatch.setattr(durable_log, "SNAPSHOT_BYTES", 100_000)
    monkeypatch.setattr(snapshots, "SLICE_KEYS", 32)
    rng = random.Random(2)

    async def scenario() -> None:
        store = home.start()
        await home.begin(store)
        while not any(path.parent.name > "snap-0000000000000002" for path in _manifests(home)):
            rows = [(key % Q, b"key%d" % key, rng.randbytes(199)) for key in range(1, 800)]
            for row in rng.sample(rows, 100):
                partition, key, register = row
                gone = rng.random() < 0.2
                home.put_rows(store, [(partition, key, None if gone else b"\0" + register)])
                await asyncio.sleep(0)
            await home.all_synced()
        assert store.status()["log_bytes"] < 1_000_000
        assert min((home.folder / "exact").glob("log-*")).name > "log-0000000000000001.dynr"
        held = copied(store)
        store.abandon()
        store = home.start()
        assert copied(store) == held and not store.doubted
        await store.close()

    run(scenario())


@pytest.mark.parametrize(
    "resident_bytes, overwrite_bytes, wants_snapshot",
    [(10, 20_000, True), (5000, 10, False)],
    ids=["one large hot key among small keys", "one small hot key among large keys"],
)
def test_snapshot_starts_when_the_log_outgrows_the_data_whatever_the_sizes_of_recent_writes(
    home: Home, monkeypatch: pytest.MonkeyPatch, resident_bytes, overwrite_bytes, wants_snapshot
) -> None:
    async def scenario() -> None:
        store = home.start()
        home.put(store, **{f"{number:03}": bytes(resident_bytes) for number in range(200)})
        for _ in range(100):
            home.put(store, hot=bytes(overwrite_bytes))
        await home.all_synced()
        monkeypatch.setattr(durable_log, "SNAPSHOT_BYTES", 1)
        await asyncio.sleep(1)
        home.put(store, hot=None)
        await asyncio.sleep(5)
        assert bool(_manifests(home)) == wants_snapshot
        assert store.status()["bytes"] == 200 * (3 + resident_bytes)
        await store.close()

    run(scenario())


def test_snapshot_is_committed_only_after_all_its_changes_are_in_the_log(
    home: Home, disk: type[Watched], monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the append of a change that the snapshot contains fails, the snapshot is discarded."""
    monkeypatch.setattr(durable_log, "SNAPSHOT_BYTES", 1)
    monkeypatch.setattr(space, "FILE_OVERHEAD", 0)
    real, copied_at = snapshots.copy_slice, list[int]()

    def change_and_copy(store: Any, partition: int, keys: list[bytes]) -> Any:
        if not copied_at:
            disk.gate.clear()
            home.put(store, keys=b"\0undone")
        copied_at.append(partition)
        return real(store, partition, keys)

    monkeypatch.setattr(snapshots, "copy_slice", change_and_copy)

    async def scenario() -> None:
        store = home.start()
        home.put(store, keys=b"\0kept")
        await until(lambda: copied_at == [0, 1, 2, 3])
        await asyncio.sleep(0.2)
        assert not _manifests(home)
        disk.is_full = True
        disk.gate.set()
        await until(lambda: home.failures and not list((home.folder / "exact").glob("snap-*")))
        disk.is_full = False
        store.abandon()
        store = home.start()
        assert store.maps[0] == {b"keys": b"\0kept"}
        await store.close()

    run(scenario())


def _manifests(home: Home) -> list[Path]:
    """Return the manifest paths of all finished snapshots."""
    return list((home.folder / "exact").glob("snap-*/MANIFEST"))


def test_closing_register_store_discards_its_unfinished_snapshot(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(durable_log, "SNAPSHOT_BYTES", 1)
    monkeypatch.setattr(space, "FILE_OVERHEAD", 0)
    monkeypatch.setattr(snapshot_pace, "pause_after", lambda took_s, share: 5.0)

    async def scenario() -> None:
        store = home.start()
        home.put(store, keys=b"\0" * 1000)
        await until(lambda: list((home.folder / "exact").glob("snap-*/*")))
        await store.close()
        assert not list((home.folder / "exact").glob("snap-*"))
        store = home.start()
        assert store.maps[0] == {b"keys": b"\0" * 1000}
        await store.close()

    run(scenario())


def test_register_store_status_reports_its_sizes(home: Home) -> None:
    async def scenario() -> None:
        store = home.start()
        await home.begin(store)
        home.put(store, **{f"key{i}": b"\0" * 100 for i in range(100)})
        await home.all_synced()
        status = store.status()
        assert status["keys"] == 100 and 8_000 < status["bytes"] < 12_000
        assert status["log_bytes"] > 10_000 and status["fsync_ms"] >= 0
        await store.close()

    run(scenario())


def test_node_shuts_down_without_errors_while_a_paxos_metadata_write_is_pending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The write of the VOTED file waits for the view file, and the node closes meanwhile."""
    persist_view, closed, kept = NodeStorage.persist_view, Gate(), list[bool]()

    def late(of: NodeStorage, view: View) -> bool:
        closed.wait()
        kept.append(True)
        return persist_view(of, view)

    monkeypatch.setattr(NodeStorage, "persist_view", late)

    async def scenario() -> None:
        closed.clear()
        cluster = Loopback(tmp_path, nodes=3)
        server = await cluster.start_node("n1")
        note = asyncio.ensure_future(server._exact_keys._write_marker())  # as after the first fsync
        await server.close()
        closed.set()
        await note
        assert kept and not server._exact_keys._has_marker

    run(scenario())
    assert not caplog.records
