"""Tests that a coordinator treats writes of exact keys alike on its fast path and its slow path."""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any
from zlib import crc32

import pytest
from msgpack import packb

from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.exact import OPERATIONS, ClientExact, ExactDone, Kind
from dynamo_ray.core.messages.messages import Code, Failure
from dynamo_ray.core.versions.expiry import KEEP_TTL
from dynamo_ray.server.coordinator.client_metrics import fast_path_keys
from dynamo_ray.wire.frames import HEADER, PREFIX, FrameReader, pack
from tests.native.coordinator_paths import NODES, Clock, Cluster, messages_during_hang, outcome
from tests.native.coordinator_paths import clock as clock
from tests.native.node_paths import NOW_MS, compiled

pytestmark = [pytest.mark.extended, compiled]
PUT = ClientExact([b"key"], [1], [b"value"], [None], [0], [bytes(16)])
CODES = Code.UNKNOWN, Code.UNAVAILABLE, Code.EXPIRED, Code.NO_MEMORY


class ScriptedProposer:
    """Answers each write with a random result, or at the rate `faults` with a failure."""

    def __init__(self, node: bytes, faults: float) -> None:
        self._node, self._faults = node, faults

    def ask(self, frame: bytes) -> bytes:
        ((call, kind, _, _, *fields),) = FrameReader().feed(frame)
        ids = from_fields(kind, fields).ids
        rng = random.Random(self._node + ids[0])
        reply = ExactDone(
            [rng.randrange(3) for _ in ids],
            [rng.getrandbits(50) for _ in ids],
            [rng.choice((None, b"", id_)) for id_ in ids],
            [rng.randrange(500) for _ in ids],
            rng.getrandbits(40),
            [Failure(0, int(rng.choice(CODES)), 2, 1)] * (rng.random() < self._faults),
        )
        return pack((call, reply.KIND, *to_fields(reply)))

    def records(self) -> None: ...


def cluster_of(clock: Clock, with_fast_path: bool = True, faults: float = 0) -> Cluster:
    clock.now = NOW_MS / 1000
    cluster = Cluster(clock, with_fast_path)
    cluster.nodes = {node: ScriptedProposer(node, faults) for node in NODES}
    cluster.server.exact_requests._limit.size = 1 << 40
    return cluster


def random_writes(rng: random.Random, for_redis: bool = False) -> ClientExact:
    kinds = [Kind.PUT, Kind.DELETE, Kind.ADD, Kind.RENEW, *[Kind.SET, Kind.EXPIRE] * for_redis]
    conditions = [None, 0, 300, 2**63 - 1, *[-1, -100, -1000, -(2**20), -(2**50)] * for_redis]
    rows = []
    for kind in rng.choices(kinds, k=rng.choice((1, 1, 2, 20))):
        value = b"%d" % rng.randint(-99, 99) if OPERATIONS[kind].takes_value else None
        ttl_ms = 900 if kind == Kind.RENEW else rng.choice((0, 70_000, KEEP_TTL))
        key, condition = b"%d" % rng.randrange(50), rng.choice(conditions)
        rows.append((key, int(kind), value, condition, ttl_ms, rng.randbytes(16)))
    return ClientExact(*zip(*rows, strict=True), rng.getrandbits(40))


def play(seed: int, cluster: Cluster, faults: float) -> None:
    rng = random.Random(seed)
    for number in range(30):
        is_local, timeout_s = rng.random() < 0.3, rng.choice((0.5, 1.0))
        message = replace(random_writes(rng, is_local), again=rng.random() < faults)
        if is_local:
            cluster.ask(number, message, timeout_s)
        else:
            cluster.ask_by_wire([(number, message)], rng.choice((0, 0, 5, 20)), timeout_s)
        while cluster.waiting and rng.random() < 0.7:
            how = rng.choice(("refused", "expired", "nonsense", "lost")) * (rng.random() < faults)
            cluster.pass_on([rng.randrange(len(cluster.waiting))], how)
        if rng.random() < faults:
            cluster.server._reset_fast_path()  # a fallback at any point changes nothing
        if rng.random() < faults:
            cluster.clock.now += rng.choice((0.125, 0.25, 1.5))
            cluster.tick()
        if rng.random() < faults:
            node = rng.choice(NODES)
            if cluster.server.peers[node].connection is None:
                cluster.connect(node)
            elif rng.random() < 0.5:
                cluster.lose(node)
            else:
                cluster.suspect(cluster.suspected ^ {node})
            cluster.gather_all()
    cluster.drain(together=False)
    cluster.clock.now += 2
    cluster.tick()


@pytest.mark.parametrize("faults", [0, 0.05, 0.2])
def test_coordinator_forwards_linearizable_writes_alike_in_c_and_python(
    clock: Clock, faults: float
) -> None:
    async def scenario() -> None:
        answered_in_c = 0
        for seed in range(8):
            outcomes = []
            for with_fast_path in (False, True):
                play(seed, cluster := cluster_of(clock, with_fast_path, faults), faults)
                outcomes.append(outcome(cluster, deadlines=None))
            assert outcomes[0] == outcomes[1], seed
            server = cluster.server
            assert len(cluster.answers) == 30 and not server.exact_requests._limit.in_progress
            keys = sum(fast_path_keys(server._fast_path).values())
            assert faults or keys == sum(len(one.outcomes) for _, one in cluster.answers)
            answered_in_c += keys
        assert answered_in_c > 30

    asyncio.run(scenario())


def test_both_paths_hedge_an_exact_write_at_the_same_moment_and_node(clock: Clock) -> None:
    async def messages(seed: int, with_fast_path: bool) -> list[tuple[Any, ...]]:
        cluster = cluster_of(clock, with_fast_path)
        sent = messages_during_hang(cluster, seed, random_writes)
        if with_fast_path and any(fast_path_keys(cluster.server._fast_path).values()):
            hedges.append(cluster.server.exact_requests.hedging.hedged_writes)
        return sent

    hedges: list[int] = []
    for seed in range(6):
        assert asyncio.run(messages(seed, True)) == asyncio.run(messages(seed, False)), seed
    assert sum(hedges) > 12, "too few writes were hedged"


RENEWAL = {"kinds": [int(Kind.RENEW)], "values": [None], "ttls_ms": [900]}
NOT_NUMBERS = None, b"-", b"1:", b"1/", b"+1", b"1" * 20
INVALID_FIELDS: dict[str, list[dict[str, Any]]] = {
    "kind": [
        {"kinds": [99]},
        {"kinds": [int(Kind.INSPECT)], "values": [None]},
        {"kinds": [int(Kind.SET)]},
        {"kinds": [int(Kind.EXPIRE)], "values": [None]},
        {"kinds": [int(Kind.RESTORE)]},
        {"kinds": [int(Kind.RESTORE)], "conditions": [0]},
        {"kinds": [int(Kind.RESTORE)], "conditions": [7], "values": [None]},
    ],
    "value": [{"values": [None]}, {"kinds": [int(Kind.DELETE)]}, RENEWAL | {"values": [b"value"]}],
    "amount": [{"kinds": [int(Kind.ADD)], "values": [one]} for one in NOT_NUMBERS],
    "TTL": [RENEWAL | {"ttls_ms": [one]} for one in (0, KEEP_TTL, KEEP_TTL + 1)],
    "condition": [{"conditions": [one]} for one in (-1, -1000, 2**63)],
    "id": [{"ids": [bytes(15)]}, {"settled_ms": 2**63}],
}


@pytest.mark.parametrize("part", INVALID_FIELDS)
def test_invalid_linearizable_write_is_refused_before_it_reaches_a_replica(
    clock: Clock, part: str
) -> None:
    async def scenario() -> None:
        for fields in INVALID_FIELDS[part]:
            alone = replace(PUT, **fields)
            columns = zip(to_fields(PUT)[:6], to_fields(alone)[:6], strict=True)
            between_valid = ClientExact(
                *(put + one + put for put, one in columns), alone.settled_ms
            )
            cluster = cluster_of(clock)
            cluster.ask_by_wire([(0, alone)])
            cluster.ask_by_wire([(1, between_valid)])
            assert not cluster.said, fields
            assert [reply.code for _, reply in cluster.answers] == [Code.BAD_REQUEST] * 2

    asyncio.run(scenario())


def test_request_with_a_corrupt_msgpack_array_header_reaches_no_replica(clock: Clock) -> None:
    def is_forwarded(payload: bytes) -> bool:
        cluster = cluster_of(clock)
        cluster.client.data_received(HEADER.pack(PREFIX, len(payload), crc32(payload)) + payload)
        cluster.gather_all()
        return bool(cluster.said)

    async def scenario() -> None:
        put = packb((1, PUT.KIND, NOW_MS + 1000, *to_fields(PUT)))
        assert is_forwarded(put)
        assert not is_forwarded(put.replace(packb(PUT.values), packb([]) + packb(*PUT.values)))
        unknown_kind = packb((1, 99, NOW_MS + 1000, PUT.keys, 0, False))
        assert not is_forwarded(packb([]) + unknown_kind[1:])

    asyncio.run(scenario())


def test_fast_path_is_skipped_for_retries_and_oversized_values_and_quorum_loss(
    clock: Clock,
) -> None:
    def starts_in_c(message: ClientExact, suspected: Sequence[bytes] = ()) -> bool:
        cluster = cluster_of(clock)
        cluster.suspect(frozenset(suspected))
        cluster.ask(0, message)
        cluster.ask_by_wire([(1, message)])
        return bool(cluster.server._fast_path.in_flight)

    async def scenario() -> None:
        limits = cluster_of(clock).server.settings.limits
        assert starts_in_c(PUT)
        assert starts_in_c(replace(PUT, kinds=[int(Kind.RESTORE)], conditions=[7]))
        assert not starts_in_c(replace(PUT, again=True))
        assert not starts_in_c(replace(PUT, kinds=[int(Kind.RESTORE)]))
        assert not starts_in_c(replace(PUT, values=[bytes(limits.value_bytes + 1)]))
        assert not any(starts_in_c(PUT, down) for down in combinations(NODES, len(NODES) - 1))

    asyncio.run(scenario())


def test_unanswered_write_reports_an_unknown_outcome_even_if_all_nodes_become_suspected(
    clock: Clock,
) -> None:
    async def scenario() -> None:
        cluster = cluster_of(clock)
        cluster.ask_by_wire([(0, PUT)])
        everyone = frozenset(NODES)
        cluster.server.exact_requests.on_suspected(everyone, everyone, clock.now, clock.wall_ms)
        cluster.server._reset_fast_path()
        clock.now += 2
        cluster.tick()
        assert [one.code for one in cluster.answers[0][1].failures] == [Code.UNKNOWN]

    asyncio.run(scenario())


def test_reply_to_a_failed_conditional_write_omits_the_current_value_if_it_is_too_large(
    clock: Clock,
) -> None:
    async def scenario() -> None:
        cluster = cluster_of(clock)
        cluster.ask(0, PUT)
        ((node, _, call, _),) = cluster.waiting
        reply = ExactDone([1], [7], [bytes(cluster.server.settings.limits.batch_bytes + 1)], [0])
        frame = pack((call, reply.KIND, *to_fields(reply)))
        cluster.server.peers[node].connection.data_received(frame)
        assert not any(cluster.answers[0][1].values)

    asyncio.run(scenario())
