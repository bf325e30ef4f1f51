"""Tests that quorum reads of exact keys give the same bytes on the fast path and the slow path."""

import asyncio
import random
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.exact.ballots import make_ballot, with_new_acceptor_id
from dynamo_ray.core.exact.content import ENTRY, Content
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.effects import SendReply
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.epochs import OTHER_EPOCH
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, FetchedExact, FetchExact
from dynamo_ray.core.messages.paxos import Vote
from dynamo_ray.core.messages.read_replies import MAX_VALUE_BYTES, encode_read_reply
from dynamo_ray.errors import OperationTimeoutError, UnavailableError
from dynamo_ray.native import new_map
from dynamo_ray.native.node_path import compiled_node
from dynamo_ray.wire.frames import HEADER_BYTES, FrameReader, pack
from tests.core.histories import placement
from tests.native import coordinator_paths
from tests.native.coordinator_paths import Clock, Cluster, clock, outcome  # noqa: F401
from tests.native.node_paths import NODES, NOW_MS, RING, SETTINGS, WALL_MS, Served, compiled
from tests.support.loopback import Loopback, run

pytestmark = compiled
KEYS = [b"key %d" % number for number in range(6)]
SIZES = (0, 5, 100, MAX_VALUE_BYTES, MAX_VALUE_BYTES + 1)

# ---- a storage node


class Owner:
    """A node whose registers change at random, and which answers each read on both paths."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.now_ms, self.ballots = rng, NOW_MS, 0
        known, maps = placement(RING, SETTINGS), [new_map() for _ in range(RING.partitions)]
        self.exact = ExactOwner(NODES[0], SETTINGS, known, maps)
        self.exact.begin(known, is_new=True)
        self.node = Served(with_fast_path=True).node
        self.fast_path = compiled_node(self.node, SETTINGS)
        self.node.begin_exact(self.exact)

    def change(self) -> None:
        rng, acceptor, key = self.rng, self.exact.acceptor, self.rng.choice(KEYS)
        partition, event = partition_of(key, RING.partitions), rng.random()
        acceptor_ids = acceptor.meta(partition).acceptor_ids
        self.now_ms += rng.choice((0, 1, 70))
        self.ballots += 1
        if event < 0.45:
            self.exact.on_synced(self.exact.registers._position)
        elif event < 0.5:
            self.exact.on_failed(cut_back=True)
        elif event < 0.51:
            acceptor.stop_voting([partition])
        elif event < 0.56:
            acceptor.registers.put(
                acceptor.merge_acceptor_ids(
                    partition, with_new_acceptor_id(acceptor_ids, 2, key[-1:] * 8)
                )
            )
        elif event < 0.6:
            acceptor.timers.stop_ttl((partition, key))  # as after a restart
        else:
            value = rng.choice((None, rng.randbytes(rng.choice(SIZES))))
            ids = rng.randbytes(ENTRY.size * rng.randrange(3))
            content = Content(
                value, self.ballots, rng.choice((0, 500)), rng.randbytes(16), done=ids
            )
            accepted = rng.choice((None, content.to_bytes(), content.to_bytes()))
            ballot = make_ballot(acceptor_ids, self.ballots, NODES[1])
            vote = Vote([key], [partition], [acceptor_ids], [ballot], [accepted], [b""], [b""])
            acceptor.on_vote(None, vote, self.now_ms)

    def read(self) -> tuple[bytes | None, bytes | None]:
        """Return the replies of the fast and the slow path, or None if there is none at once."""
        key = self.rng.choice(KEYS)
        partition = partition_of(key, RING.partitions)
        request = FetchExact([key], [partition])
        frame = pack((1, request.KIND, 0, RING.epoch_of(partition), *to_fields(request)))
        assert self.fast_path.begin(RING, self.now_ms, WALL_MS)
        is_taken = self.fast_path.take(memoryview(frame)[HEADER_BYTES:])
        fast = self.fast_path.end().reads
        replies = self.exact.on_request("coordinator", request, 0, self.now_ms)
        slow = [pack((1, FetchedExact.KIND, *to_fields(one.message))) for one in replies]
        return fast if is_taken else None, slow[0] if slow else None


def test_node_answers_linearizable_reads_alike_in_c_and_python() -> None:
    seen: Counter[str] = Counter()
    for seed in range(20):
        owner = Owner(random.Random(seed))
        for _ in range(150):
            owner.change()
            fast, slow = owner.read()
            assert fast in (None, slow), seed
            seen["waits" if slow is None else "slow" if fast is None else "fast"] += 1
    assert seen["fast"] > 1000 and seen["slow"] > 100 and seen["waits"] > 100, seen


def test_replica_refuses_a_read_with_a_different_ring_epoch() -> None:
    node = Owner(random.Random(0)).node
    effects = node.on_request("coordinator", FetchExact([b"k"], [0]), 0, NOW_MS, WALL_MS, bytes(8))
    assert effects == [SendReply("coordinator", OTHER_EPOCH)]


def test_owner_answers_no_quorum_read_while_it_transfers_its_replica() -> None:
    owner = Owner(random.Random(0))
    owner.exact.on_synced(owner.exact.registers._position)
    owner.node.background.source.closed = owner.exact.acceptor.closed = frozenset(
        range(RING.partitions)
    )
    assert owner.read() == (None, pack((1, FetchedExact.KIND, [None], [0])))


def test_owner_answers_no_quorum_read_after_losing_its_paxos_state() -> None:
    owner = Owner(random.Random(0))
    owner.exact.acceptor.stop_voting(range(RING.partitions))
    owner.exact.on_synced(owner.exact.registers._position)
    assert owner.read() == (None, pack((1, FetchedExact.KIND, [None], [0])))


# ---- a coordinator


class ScriptedOwner:
    """Answers quorum reads with replies that differ from the other owners' at a given rate."""

    def __init__(self, node: bytes, differences: float) -> None:
        self._node, self._differences = node, differences

    def ask(self, frame: bytes) -> bytes:
        ((call, kind, _, _, *fields),) = FrameReader().feed(frame)
        request = from_fields(kind, fields)
        count = len(request.keys)
        reply: Any = ExactDone([0] * count, [9] * count, [b"proposed"] * count, [0] * count)
        if isinstance(request, FetchExact):
            reply = FetchedExact(*map(list, zip(*map(self._row, request.keys), strict=True)))
        return pack((call, reply.KIND, *to_fields(reply)))

    def _row(self, key: bytes) -> tuple[bytes | None, int]:
        shared, own = random.Random(key), random.Random(key + self._node)
        value = shared.choice((None, b"", shared.randbytes(100)))
        ttl_ms = shared.choice((0, 1000)) if value is not None else 0
        oddity = (
            own.choice(("stamp", "none", "expired")) if own.random() < self._differences else ""
        )
        reading = encode_read_reply(b"b" * 40 if oddity == "stamp" else b"a" * 40, value, 3, ttl_ms)
        age_ms = 1000 if oddity == "expired" else own.randrange(1000)
        return None if oddity == "none" else reading, age_ms if ttl_ms else 0

    def records(self) -> None: ...


def play(seed: int, clock: Clock, with_fast_path: bool, faults: float) -> Cluster:  # noqa: F811
    clock.now = NOW_MS / 1000
    rng, cluster = random.Random(seed), Cluster(clock, with_fast_path)
    cluster.nodes = {node: ScriptedOwner(node, faults) for node in coordinator_paths.NODES}
    cluster.server.exact_requests._limit.size = 1 << 40
    for number in range(40):
        keys = [rng.randbytes(4) for _ in range(rng.choice((1, 1, 2, 9)))]
        nothing, zeros = [None] * len(keys), [0] * len(keys)
        get = ClientExact(keys, zeros, nothing, nothing, zeros, [b""] * len(keys))
        if faults and rng.random() < 0.1:  # a delete among the gets, perhaps without an id
            get = replace(get, kinds=[2, *zeros[1:]], ids=[bytes(16 * (number % 2)), *get.ids[1:]])
        if rng.random() < 0.3:
            cluster.ask(number, get, rng.choice((0.4, 1.0)))
        else:
            cluster.ask_by_wire([(number, get)], rng.choice((0, 0, 5, 20)), rng.choice((0.4, 1.0)))
        while cluster.waiting and rng.random() < 0.9:
            how = rng.choice(("refused", "nonsense", "lost")) if rng.random() < faults else ""
            cluster.pass_on([rng.randrange(len(cluster.waiting))], how)
            if rng.random() < 0.05:
                cluster.server._reset_fast_path()  # a fallback at any point changes nothing
        if rng.random() < faults:
            clock.now += rng.choice((0.01, 0.3, 1.5))
            cluster.tick()
        if rng.random() < faults / 2:
            node = rng.choice(coordinator_paths.NODES)
            (cluster.connect if node in cluster.suspected else cluster.lose)(node)
    cluster.drain(together=False)
    return cluster


@pytest.mark.extended
@pytest.mark.parametrize("faults", [0, 0.03, 0.2])
def test_coordinator_answers_linearizable_reads_alike_in_c_and_python(
    clock: Clock,  # noqa: F811
    faults: float,
) -> None:
    async def scenario() -> None:
        begun = proposed = 0
        for seed in range(10):
            with_it, without = (play(seed, clock, one, faults) for one in (True, False))
            assert outcome(with_it) == outcome(without), seed
            begun += with_it.begun
            proposed += sum(b"proposed" in getattr(one, "values", ()) for _, one in with_it.answers)
        assert begun > 200, "too few requests took the fast path"
        assert bool(proposed) == bool(faults)

    asyncio.run(scenario())


# ---- a whole cluster


def test_exact_gets_of_a_real_cluster_take_the_fast_path(tmp_path: Path) -> None:
    async def story() -> None:
        async with Loopback(tmp_path, coordinators=1) as cluster:
            client, server = await cluster.connect(), cluster.coordinators["c1"]
            written = await client.exact.put("key", b"value", ttl_s=100)
            await asyncio.sleep(0.2)  # until the third owner has voted

            async def fast_reads() -> int:
                before = server._fast_path.stats()[2][0]
                for _ in range(5):
                    found = await client.exact.get("key")
                    assert (found.value, found.version) == (b"value", written.version)
                    assert 50 < found.left_s < 100
                return server._fast_path.stats()[2][0] - before

            assert await fast_reads() == 5

    run(story())


@pytest.mark.parametrize("stale", [0, 1, 2])
def test_owner_that_missed_a_write_is_outvoted_on_the_fast_path(tmp_path: Path, stale: int) -> None:
    async def story() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client, server = await cluster.connect(), cluster.coordinators["c1"]
            name = cluster.owners_of(b"key")[stale]
            await client.exact.put("key", b"old")
            await cluster.kill_node(name)
            await client.exact.put("key", b"new")
            await cluster.start_node(name, False)
            await cluster.settled()
            assert [(await client.exact.get("key")).value for _ in range(20)] == [b"new"] * 20
            assert server._fast_path.stats()[2][0] >= 18  # a tick may cause a fallback
            last = [one for one in cluster.owners_of(b"key") if one != name][-1]
            cluster.hang(last)  # a get that has no time to wait for it goes to a proposer at once
            assert (await client.exact.get("key", timeout_s=0.05)).value == b"new"
            cluster.wake(last)

    run(story())


def test_get_that_times_out_reports_how_many_owners_replied(tmp_path: Path) -> None:
    async def story() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client, traces = await cluster.connect(), []
            await client.exact.put("key", b"value")
            hung = cluster.owners_of(b"key")[1:]
            for name in hung:
                cluster.hang(name)
            with pytest.raises(OperationTimeoutError, match="1 of 2 required"):
                await client.exact.get("key", timeout_s=0.2)
            with pytest.raises(UnavailableError):  # the owners are suspected before the time-out
                await client.with_options(trace=traces.append).exact.get("key")
            steps = traces[0].attempts[0].steps
            assert {step.said for step in steps if step.node in hung} == {"silent"}
            for name in hung:
                cluster.wake(name)

    run(story())
