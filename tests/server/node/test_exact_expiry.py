"""Tests that expired and deleted exact keys leave the nodes as quickly as clients write them."""

import asyncio
import itertools
from collections import Counter
from pathlib import Path

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.cutoffs import Compactor
from dynamo_ray.core.exact.gc_rules import Tombstones
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.removal import Remover
from dynamo_ray.core.messages.paxos import Accept, Forget, Vote
from dynamo_ray.core.settings import Limits, Settings, Times
from dynamo_ray.server.node.server import NodeServer
from tests.server.joining import balanced, join
from tests.support.loopback import Loopback, run, until

pytestmark = pytest.mark.extended

RETENTION_S = 2
SETTINGS = Settings(partitions=8)
NUMBERS = itertools.count()


@pytest.fixture(autouse=True)
def short_retention(monkeypatch):
    monkeypatch.setattr(gc, "ID_RETENTION_MS", 1000 * RETENTION_S)


def new_keys(count, value=b"value"):
    return {b"key:%d" % next(NUMBERS): value for _ in range(count)}


def registers(node):
    return node.status()["exact"]["keys"]


def values(node):
    acceptor = node.node.exact.acceptor
    maps = enumerate(acceptor.registers.maps)
    contents = [
        acceptor.register(p, key).content for p, of in maps for key in of if key != META_KEY
    ]
    return sum(bool(content and content[0]) for content in contents)


def traces(node):
    """Count the entries that a node keeps for exact keys, in all its tables."""
    owner = node.node.exact
    has_timers = owner.acceptor.timers.memory > 0
    tables = owner.registers.changed, owner._remover._running
    return registers(node) + owner.tracked_keys + sum(map(len, tables)) + has_timers


async def emptied(cluster, within_s):
    await until(lambda: not any(map(traces, cluster.nodes.values())), within_s)


@pytest.fixture
def sent(monkeypatch):
    """The number of keys in the nodes' messages to each other, by step of the protocol."""
    counts, send = Counter(), NodeServer._send

    def counting(server, node, message, epoch):
        if isinstance(message, Vote):
            is_accept = message.contents[0] is not None
            step = "accept" if is_accept else "prepare" if message.ballots[0] else "read"
            counts[step] += len(message.keys)
        elif isinstance(message, Accept | Forget):
            counts[type(message).__name__.lower()] += len(message.keys)
        counts["messages"] += isinstance(message, Accept | Vote | Forget)
        send(server, node, message, epoch)

    monkeypatch.setattr(NodeServer, "_send", counting)
    return counts


def test_number_of_stored_linearizable_keys_stays_bounded_if_they_expire(
    tmp_path: Path, monkeypatch
) -> None:
    """Garbage collection must enlarge its batches to keep up, as on a busy node."""
    monkeypatch.setattr(gc, "REMOVALS_PER_STEP", 1)
    monkeypatch.setattr(gc, "CHECKS_PER_STEP", 1)
    monkeypatch.setattr(gc, "PAUSE_MS", 1000)
    per_s, lasting = 500, 500

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            exact = (await cluster.connect()).exact
            await exact.put_many(new_keys(lasting // 2))
            await exact.put_many(new_keys(lasting // 2), ttl_s=86_400)
            for _ in range(10 * 4 * RETENTION_S):
                await exact.put_many(new_keys(per_s // 10), ttl_s=0.5)
                await asyncio.sleep(0.1)
                most = max(map(registers, cluster.nodes.values()))
                assert most <= lasting + per_s * (RETENTION_S + 1)
            monkeypatch.setattr(gc, "REMOVALS_PER_STEP", 128)
            monkeypatch.setattr(gc, "CHECKS_PER_STEP", 1024)
            await until(lambda: {*map(registers, cluster.nodes.values())} == {lasting}, 20)
            assert {*map(values, cluster.nodes.values())} == {lasting}

    run(scenario())


@pytest.mark.parametrize(
    "ttl_s, is_conditional, max_prepared, steps",
    [
        (0.5, True, 0, ["accept", "read", "forget"]),
        (RETENTION_S + 1, True, 0, ["accept", "forget"]),
        (0.5, False, 4096, ["accept", "read", "forget"]),
        (RETENTION_S + 1, False, 0, ["prepare", "accept", "forget"]),
    ],
)
def test_garbage_collection_takes_few_paxos_rounds_and_batches_them(
    tmp_path: Path, monkeypatch, sent, ttl_s, is_conditional, max_prepared, steps
) -> None:
    monkeypatch.setattr("dynamo_ray.core.exact.proposer.MAX_PREPARED", max_prepared)
    monkeypatch.setattr("dynamo_ray.core.exact.bulk.MAX_PREPARED", max_prepared)
    monkeypatch.setattr(gc, "BUSY_OPERATIONS", 2000)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            await (await cluster.connect()).exact.put_many(new_keys(1000), ttl_s=ttl_s)
            for node in () if is_conditional else cluster.nodes.values():
                node.node.exact._remover.rules.expire = lambda *_: Tombstones(*[[]] * 6)
            sent.clear()
            await emptied(cluster, 2 * RETENTION_S)
            assert sent.pop("messages") < 150
            assert sent == dict.fromkeys(steps, 2 * 1000)

    run(scenario())


def test_tombstones_are_collected_as_soon_as_their_retention_ends(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            exact, keys = (await cluster.connect()).exact, new_keys(2000)
            await exact.put_many(keys, ttl_s=86_400)
            await exact.delete_many(keys)
            await asyncio.sleep(RETENTION_S - 0.2)
            assert {*map(registers, cluster.nodes.values())} == {len(keys)}
            await emptied(cluster, 1)

    run(scenario())


def test_garbage_collection_backlog_does_not_delay_clients(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=Settings(partitions=1)) as cluster:
            await (await cluster.connect()).exact.delete_many(new_keys(1000))
            first, _, last = cluster.owners_of(b"any")
            await asyncio.sleep(RETENTION_S - 0.1)
            cluster.hang(last)  # as if it were busy
            await asyncio.sleep(0.45)
            assert len(cluster.nodes[first].node.exact._remover._running) == gc.REMOVALS_PER_STEP
            cluster.wake(last)
            await emptied(cluster, 1)

    run(scenario())


def test_renewed_key_has_one_entry_in_the_expiry_index(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            exact = (await cluster.connect()).exact
            for _ in range(10):
                await exact.put("lease", b"mine", ttl_s=1)
                await asyncio.sleep(0.6)
                assert [node.node.exact.tracked_keys for node in cluster.nodes.values()] == [1] * 3
                assert (await exact.get("lease")).found

    run(scenario())


def test_keys_written_before_a_restart_are_still_removed_when_they_expire(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            exact, deleted = (await cluster.connect()).exact, new_keys(1500)
            await exact.put_many(new_keys(1500), ttl_s=1)
            await exact.delete_many(deleted)
            await cluster.kill_all()
            await cluster.start_all()
            assert {*map(registers, cluster.nodes.values())} == {3000}
            await emptied(cluster, RETENTION_S + 1)

    run(scenario())


def test_transferred_keys_are_removed_from_the_old_nodes_and_expire_on_the_new_ones(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            exact = (await cluster.connect()).exact
            await exact.put_many(new_keys(500), ttl_s=20)
            for name in ("n4", "n5", "n6"):
                await join(cluster, name)
            for name in ("n1", "n2", "n3"):
                cluster.nodes[name].weigh(0.0)
            await asyncio.sleep(1)
            await balanced(cluster)
            await asyncio.sleep(0.2)
            assert [traces(cluster.nodes[name]) for name in ("n1", "n2", "n3")] == [0] * 3
            assert [values(cluster.nodes[name]) for name in ("n4", "n5", "n6")] == [500] * 3
            await emptied(cluster, 22)

    run(scenario())


def test_expired_keys_are_collected_while_an_owner_is_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            exact = (await cluster.connect()).exact
            await exact.put_many(new_keys(500), ttl_s=1)
            await cluster.kill_node("n1")
            await asyncio.sleep(RETENTION_S + 2)
            await exact.put_many(new_keys(500), ttl_s=0.5)
            await asyncio.sleep(1.2)
            assert [*map(values, cluster.nodes.values())] == [0, 0]
            await emptied(cluster, 4 * RETENTION_S)
            await cluster.start_node("n1", first_start=False)
            await emptied(cluster, 4 * RETENTION_S)

    run(scenario())


def test_replica_that_missed_an_overwrite_fetches_the_new_value_instead_of_expiring_the_key(
    tmp_path: Path, sent
) -> None:
    """The new values are so large that the other owners cannot send them in one reply."""
    limits = Limits(value_bytes=2**14, sibling_bytes=2**14, batch_bytes=2**16, frame_bytes=2**20)

    async def scenario() -> None:
        async with Loopback(tmp_path, 3, settings=Settings(partitions=1, limits=limits)) as cluster:
            exact, keys = (await cluster.connect()).exact, new_keys(100)
            first = cluster.owners_of(b"any")[0]
            await exact.put_many(keys, ttl_s=1)
            await cluster.kill_node(first)
            for key in keys:
                await exact.put(key, b"x" * limits.value_bytes)
            stale = await cluster.start_node(first, first_start=False)
            await asyncio.sleep(3)
            assert traces(stale) == values(stale) == len(keys)
            sent.clear()
            await asyncio.sleep(3)
            assert not sent

    run(scenario())


def test_failing_garbage_collection_backs_off(tmp_path: Path, monkeypatch, sent) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=Settings(partitions=1)) as cluster:
            await (await cluster.connect()).exact.delete("key")
            acceptor = cluster.nodes[cluster.owners_of(b"key")[2]].node.exact.acceptor
            with monkeypatch.context() as patch:
                patch.setattr(acceptor, "votes_for", lambda partition: False)
                patch.setattr(Compactor, "may_begin", lambda *_: False)
                await asyncio.sleep(5 * RETENTION_S)
                sent.clear()
                await asyncio.sleep(5 * RETENTION_S)
                assert 0 < sent["messages"] <= 2 * 2 * 5  # two owners ask two others
            await emptied(cluster, 2 * RETENTION_S)

    run(scenario())


def test_paxos_promise_is_kept_after_its_empty_register_is_garbage_collected(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=Settings(partitions=1)) as cluster:
            await (await cluster.connect()).exact.get("key")
            node = cluster.nodes["n1"]
            acceptor = node.node.exact.acceptor
            acceptor_ids = acceptor.meta(0).acceptor_ids
            ballot = node.node.exact.proposer.next_ballot(acceptor_ids)
            prepare = Vote([b"key"], [0], [acceptor_ids], [ballot], [None], [b""], [b""])
            node.perform(node.node.exact.on_request(None, prepare, 0, 0)[:1])
            await asyncio.sleep(RETENTION_S - 0.2)
            assert registers(node) == 1
            await emptied(cluster, 1)
            assert acceptor.register(0, b"key").promised == ballot

    run(scenario())


def test_disk_space_of_removed_keys_is_freed_without_further_writes(tmp_path: Path) -> None:
    def on_disk() -> int:
        return sum(one.stat().st_size for one in tmp_path.glob("n1/exact/**/*") if one.is_file())

    async def scenario() -> None:
        settings = Settings(partitions=8, times=Times(snapshot_s=10))
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            await (await cluster.connect()).exact.put_many(new_keys(1000, bytes(1000)), ttl_s=1)
            assert on_disk() > 1_000_000
            await asyncio.sleep(25)
            assert on_disk() < 50_000

    run(scenario())


def test_listing_omits_expired_values_before_they_are_removed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(Remover, "remove", lambda *_: [])

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            exact = (await cluster.connect()).exact
            await exact.put_many(new_keys(2500), ttl_s=1)
            await exact.put("lasting", b"v", ttl_s=100)
            assert len([key async for key in exact.keys("")]) == 2501
            await asyncio.sleep(1.05)
            for name in ("n1", "n2"):  # these time the leases from zero again
                await cluster.kill_node(name)
                await cluster.start_node(name, first_start=False)
            await cluster.kill_node("n2")
            await cluster.settled()
            assert values(cluster.nodes["n3"]) == 2501
            assert [key async for key in exact.keys("")] == [b"lasting"]
            assert values(cluster.nodes["n3"]) == 1, "the listing has committed the expiries"

    run(scenario())
