"""Tests that a coordinator's fast path behaves exactly like its slow path."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member, claim, partition_of, partitions_of
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.exact import ClientExact
from dynamo_ray.core.messages.messages import ClientGet, ClientPut, Code, Mint, PutDone, Refused
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.settings import Limits
from dynamo_ray.core.versions.version import decode
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator import server
from dynamo_ray.server.coordinator.embedded import LocalConnection
from dynamo_ray.server.coordinator.server import CoordinatorServer
from dynamo_ray.server.time_driver import TimeDriver
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.frames import HEADER_BYTES, FrameReader, pack
from dynamo_ray.wire.handshake import ClientInfo, Identity, Welcome
from dynamo_ray.wire.options import Options, ignore
from tests.native.test_node_fast_path import NOW_MS, SETTINGS, WALL_MS, Served

compiled = pytest.mark.skipif(module() is None, reason="the C library is not built")

NODES = [bytes([i]) * 8 for i in (1, 2, 3, 4)]
MEMBERS = tuple(Member(node, f"n{i}") for i, node in enumerate(NODES))
CONFIG = ClusterConfig(bytes(16), "front", SETTINGS, MEMBERS)
RING = claim(MEMBERS, SETTINGS.partitions, SETTINGS.n)
TWO = RequestOptions(2, False)


class Clock:
    """A fake source of monotonic and wall time for the coordinator."""

    def __init__(self) -> None:
        self.now = NOW_MS / 1000
        self.wall_ms = WALL_MS

    def monotonic(self) -> float:
        return self.now


class Wire:
    """A fake transport that records the bytes written to it."""

    def __init__(self) -> None:
        self.written: list[bytes] = []

    def write(self, frames: bytes) -> None:
        self.written.append(frames)

    def set_write_buffer_limits(self, high: int) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0

    def get_extra_info(self, name: str) -> None: ...

    def abort(self) -> None: ...


class Cluster:
    """A coordinator and four nodes whose messages are queued until the test delivers them."""

    def __init__(self, clock: Clock, with_fast_path: bool, batches_late_work: bool = False) -> None:
        self.clock = clock
        self.nodes = {node: Served(node, ring=RING) for node in NODES}
        self.server = CoordinatorServer(CONFIG, [b"s" * 32], b"c" * 8, View())
        if not with_fast_path:
            self.server._fast_path = None
        elif not batches_late_work:  # which only the fast path does; see test_late_work.py
            self._keep_late_work_single()
        # The fast path counts requests and the slow path groups, so disable the concurrency limit.
        self.server.coordinator._limit.size = 1 << 40
        # The fast path reports latencies only at each tick, so keep the first estimate on both.
        self.server.coordinator.speculation.lateness.on_answer = ignore
        self.suspected: frozenset[bytes] = frozenset()
        self.server.detector = SimpleNamespace(is_long_silent=lambda node, now: False)
        self.answers: list[tuple[int, Any]] = []
        # All messages sent to nodes, without their call ids and deadlines.
        self.said: list[tuple[bytes, bytes]] = []
        self.expiries: list[int] = []
        # Undelivered messages, as (node, message, call id, frame).
        self.waiting: list[tuple[bytes, bytes, int, bytes]] = []
        self.server.exchange = ignore  # type: ignore[method-assign]
        self.begun = self.framed = self.left = self.doubted = 0
        self._count()
        self.client = Connection(
            ClientInfo("client", NOW_MS, 1, 1 << 26),
            "client",
            self.server._on_call,
            options=Options(),
            clock=self.clock.monotonic,
        )
        self.client.connection_made(Wire())  # type: ignore[arg-type]
        self.server.on_open(self.client)
        for node in NODES:
            self.connect(node)

    def _keep_late_work_single(self) -> None:
        in_c, on_tick = self.server._fast_path._compiled, self.server._fast_path.on_tick
        in_c.max_lingering, in_c.repairs_left = 0, 1 << 30

        def tick(now: float) -> None:
            on_tick(now)
            in_c.repairs_left = 1 << 30

        self.server._fast_path.on_tick = tick

    def _count(self) -> None:
        """Wrap the coordinator to count the requests that start in C, and those that fall back."""
        machine: Any = self.server.coordinator
        on_begun, take_over = machine.on_begun, machine.take_over

        def begun(info: Any) -> Any:
            self.begun += 1
            self.framed += info.message is None
            return on_begun(info)

        def left(begun: Any, is_answered: bool, info: Any, *when: Any) -> Any:
            self.left += 1
            # All owners doubt the last partition, so its requests must fall back.
            self.doubted += RING.partitions - 1 in partitions_of(
                begun.message.keys, RING.partitions
            )
            effects = take_over(begun, is_answered, info, *when)
            assert not info, "the fallback should consume all calls and replies"
            return effects

        machine.on_begun, machine.take_over = begun, left

    def connect(self, node: bytes) -> None:
        info = Welcome(Identity(bytes(16), node, bytes(14)), NOW_MS, 1, 1 << 26)
        connection = Connection(info, "peer", ignore, options=Options(), clock=self.clock.monotonic)
        connection.connection_made(Wire())  # type: ignore[arg-type]
        peer = SimpleNamespace(connection=connection, start=ignore, listen=ignore, connected=False)
        self.server.peers[node] = peer  # type: ignore[assignment]
        self.suspect(self.suspected - {node})

    def lose(self, node: bytes) -> None:
        """Drop the connection to the node and suspect the node at once."""
        peer = self.server.peers[node]
        connection, peer.connection = peer.connection, None
        assert connection is not None
        self.gather(node, connection)
        self.waiting = [one for one in self.waiting if one[0] != node]
        connection.connection_lost(None)
        self.suspect(self.suspected | {node})

    def suspect(self, suspected: frozenset[bytes]) -> None:
        new, self.suspected = suspected - self.suspected, suspected
        self.server.detector.suspected = suspected  # type: ignore[misc]
        self.server.on_suspicion(new)

    def ask(self, number: int, message: Any, timeout_s: float = 1.0) -> None:
        answer = partial(self._answered, number)
        self.server.ask(message, self.clock.now + timeout_s, answer, "client")
        self.gather_all()

    def ask_by_wire(
        self, requests: Sequence[tuple[int, Any]], cut: int = 0, timeout_s: float = 1.0
    ) -> None:
        """Send requests as client frames, in one chunk or split in two at byte `cut`."""
        expires_ms = int((self.clock.now + timeout_s) * 1000)
        frames = [
            pack((2 * number + 1, message.KIND, expires_ms, *to_fields(message)))
            for number, message in requests
        ]
        sent = b"".join(frames)
        for chunk in (sent[:cut], sent[cut:]):
            if chunk:
                self.client.data_received(chunk)
        self.gather_all()

    def _hear(self) -> None:
        """Decode and record the replies that the coordinator has sent to the client."""
        self.client.flush()
        wire: Any = self.client._transport
        frames, wire.written = b"".join(wire.written), []
        for call, kind, *fields in FrameReader().feed(frames):
            self._answered(call // 2, from_fields(kind, fields))

    def _answered(self, number: int, reply: Any) -> None:
        self.answers.append((number, reply))

    def gather_all(self) -> None:
        self._hear()
        for node, peer in self.server.peers.items():
            if peer.connection is not None:
                self.gather(node, peer.connection)

    def gather(self, node: bytes, connection: Connection) -> None:
        connection.flush()
        wire: Any = connection._transport
        frames, wire.written = b"".join(wire.written), []
        for message in FrameReader().feed(frames):
            self.said.append((node, pack(message[1:2] + message[3:])))
            self.expiries.append(message[2])
            self.waiting.append((node, self.said[-1][1], message[0], pack(message)))
        self.waiting.sort()  # the order of simultaneous messages is arbitrary

    def pass_on(self, picked: Sequence[int], how: str) -> None:
        """Deliver the queued messages at the `picked` indexes, and return each node's replies.

        The replies of one node arrive in one chunk. A non-empty `how` names a fault to inject.
        """
        chunks: dict[bytes, bytes] = {}
        for at in sorted(picked, reverse=True):
            node, _, call, frame = self.waiting.pop(at)
            if how == "refused":
                reply = pack((call, Refused.KIND, int(Code.OVERLOADED), "busy"))
            elif how == "expired":
                reply = pack((call, Refused.KIND, int(Code.EXPIRED), ""))
            elif how == "nonsense":
                reply = pack((call, 99, [b"what"]))
            else:
                reply = self.nodes[node].ask(frame)
            chunks[node] = chunks.get(node, b"") + (reply if how != "lost" else b"")
        for node, chunk in chunks.items():
            connection = self.server.peers[node].connection
            if connection is not None and chunk:
                connection.data_received(chunk)
        self.gather_all()

    def drain(self, together: bool) -> None:
        while self.waiting:
            self.pass_on(range(len(self.waiting) if together else 1), "")

    def tick(self) -> None:
        self.server.on_tick()
        if self.server._fast_path is not None:
            self.server._fast_path._late._due = self.clock.now
            self.server._fast_path._late._on_timer()
        self.server.ordinary._wake()
        self.gather_all()

    def pass_a_millisecond(self) -> None:
        """Advance the time, and fire the timers and the tick if they are due."""
        self.clock.now = (now_ms := int(self.clock.now * 1000 + 1.5)) / 1000 + 1e-7
        fast_path = self.server._fast_path
        if fast_path is not None and fast_path._late._due <= self.clock.now:
            fast_path._late._on_timer()
        if now_ms % round(SETTINGS.times.tick_s * 1000) == 0:
            self.server.on_tick()
        for runner in self.server.ordinary, self.server.exact:
            if runner._wakes_at <= self.clock.now:
                runner._wake()
        self.gather_all()


def request(rng: random.Random, keys: list[bytes], contexts: list[bytes], plain: float) -> Any:
    """Return a random get or put. `plain` is the share of puts without context, TTL or delete."""
    some = tuple(rng.choices(keys, k=rng.choice((1, 1, 1, 2, 7, 30))))
    quorum, strict = rng.choice((0, 0, 0, 1, 2, 3, 4)), rng.random() < 0.2
    if rng.random() < 0.4:
        return ClientGet(some, RequestOptions(quorum, strict))
    is_plain = rng.random() < plain
    values = [rng.randbytes(rng.choice((0, 3, 100, 20_000 if plain < 1 else 9000))) for _ in some]
    return ClientPut(
        some,
        tuple(one if is_plain or rng.random() < 0.8 else None for one in values),
        tuple(None if is_plain else rng.choice([None, b"", *contexts]) for _ in some),
        tuple(rng.randbytes(16) for _ in some),
        tuple(0 if is_plain else rng.choice((0, 5000)) for _ in some),
        RequestOptions(quorum, strict),
    )


def play(seed: int, clock: Clock, with_fast_path: bool, plain: float, faults: float) -> Cluster:
    """Run 60 steps of random requests and faults, and return the resulting cluster.

    The random choices depend on the number of queued messages, so any difference between the paths
    changes the rest of the run. The fast path handles its own replies in a chunk first. Replies are
    therefore batched only if all requests are simple and no get overlaps a put.
    """
    clock.now = NOW_MS / 1000
    rng, cluster = random.Random(seed), Cluster(clock, with_fast_path)
    keys = [b"key %d" % i for i in range(rng.choice((2, 20, 200)))]
    contexts: list[bytes] = []
    for number in range(60):
        clock.wall_ms = WALL_MS + 1000 * number  # some values expire
        message = request(rng, keys, contexts, plain)
        if plain == 1 and isinstance(message, ClientGet):
            cluster.drain(together=True)
        if rng.random() < 0.3:
            cluster.ask(number, message)
        else:
            requests = [(number, message)]
            while plain < 1 and rng.random() < 0.3:
                number += 100
                requests.append((number, request(rng, keys, contexts, plain)))
            timeout_s = 0.0 if faults and rng.random() < 0.1 else 1.0
            cluster.ask_by_wire(requests, rng.choice((0, 0, 5, 12, 100)), timeout_s)
        if plain == 1 and isinstance(message, ClientGet):
            cluster.drain(together=True)
        while cluster.waiting and rng.random() < 0.9:
            count = min(len(cluster.waiting), rng.choice((1, 1, 3, 20)) if plain == 1 else 1)
            picked = rng.sample(range(len(cluster.waiting)), count)
            ways = ("refused", "expired", "nonsense", "lost")
            cluster.pass_on(picked, rng.choice(ways) if rng.random() < faults else "")
        if rng.random() < faults:
            clock.now += rng.choice((0.01, 0.11, 0.3, 1.5))
            cluster.tick()
        if rng.random() < faults / 2:
            node = rng.choice(NODES)
            (cluster.connect if node in cluster.suspected else cluster.lose)(node)
        returned = [getattr(done, "contexts", ()) for _, done in cluster.answers[-3:]]
        contexts = [one for column in returned for one in column if one]
    cluster.drain(together=plain == 1)
    return cluster


class Expiries(list[int]):
    """Deadlines in ms, which are equal if they differ by rounding.

    A fallback replays simultaneous replies 0.1 µs apart, which can round a deadline down.
    """

    def __eq__(self, other: Any) -> bool:
        return list(self) == pytest.approx(list(other), abs=1)


def outcome(cluster: Cluster) -> tuple[Any, ...]:
    # Encoded, because the paths may differ in their use of lists and tuples.
    answers = sorted((at, one.KIND, pack(to_fields(one))) for at, one in cluster.answers)
    expiries = Expiries(sorted(cluster.expiries[:20]))
    return (
        answers,
        sorted(cluster.said),
        expiries,
        [node.records() for node in cluster.nodes.values()],
        counted(cluster),
    )


def counted(cluster: Cluster) -> dict[str, Any]:
    """Return the coordinator's metrics on client requests, with sorted rows."""
    metrics = cluster.server.answers.metrics(cluster.server._fast_path)
    return {family: sorted(rows) for family, rows in metrics.items()}


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(runtime, "monotonic", clock.monotonic)
    monkeypatch.setattr(TimeDriver, "wall_ms", lambda self: clock.wall_ms)
    return clock


@pytest.mark.extended
@compiled
@pytest.mark.parametrize(("plain", "faults"), [(1, 0), (0.8, 0), (0.8, 0.02), (0.8, 0.2)])
def test_coordinator_gives_same_results_with_and_without_fast_path(
    clock: Clock, plain: float, faults: float
) -> None:
    async def scenario() -> None:
        begun = framed = left = 0
        for seed in range(12):
            with_it, without = (play(seed, clock, one, plain, faults) for one in (True, False))
            assert outcome(with_it) == outcome(without), seed
            begun, left = begun + with_it.begun, left + with_it.left - with_it.doubted
            framed += with_it.framed
        assert begun > 12 * (20 if faults < 0.2 else 2), "too few requests took the fast path"
        assert begun > framed > begun / 3, "expected both framed and in-process requests"
        assert left > 20 if plain < 1 else left == 0, "expected fallbacks only with non-simple puts"

    asyncio.run(scenario())


def messages_during_hang(cluster: Cluster, seed: int, draw: Any) -> list[tuple[Any, ...]]:
    """Send bursts of `draw(rng)` while a node hangs. Return each (ms, node, message, deadline)."""
    rng, sent = random.Random(seed), []
    hung, *others = rng.sample(NODES, len(NODES))
    for node in NODES:
        distance_s = rng.choice((0.0003, 0.0043))
        for speculation in cluster.server._speculations:
            speculation.lateness.on_answer = ignore
            speculation.on_heard(node, cluster.clock.now, distance_s, b"")
    cluster.suspect(frozenset(others[: rng.choice((0, 0, 1, 2))]))
    bursts = {ms: rng.choice((1, 3, 12)) for ms in (0, *rng.sample(range(150), 2))}
    for ms in range(700):
        cluster.pass_a_millisecond()
        for number in range(bursts.get(ms, 0)):
            cluster.ask_by_wire([(100 * ms + number, draw(rng))])
        while due := [at for at, (node, *_) in enumerate(cluster.waiting) if node != hung]:
            cluster.pass_on(due[:1], "")
        new = zip(cluster.said[len(sent) :], cluster.expiries[len(sent) :], strict=True)
        sent += sorted((ms, *said, expires_ms) for said, expires_ms in new)
    return sent


def put_of_new_keys(rng: random.Random) -> ClientPut:
    count = rng.choice((1, 1, 1, 1, 2, 2, 12, 65))
    keys, context = [rng.randbytes(16) for _ in range(count)], rng.choice((None, b""))
    options = RequestOptions(rng.choice((1, 2)), rng.random() < 0.3)
    return ClientPut(keys, keys, [context] * count, keys, [0] * count, options)


@pytest.mark.extended
@compiled
def test_both_paths_hedge_a_put_at_the_same_moment_and_node(clock: Clock) -> None:
    async def mints(seed: int, with_fast_path: bool) -> list[tuple[Any, ...]]:
        clock.now = NOW_MS / 1000
        cluster = Cluster(clock, with_fast_path)
        sent = messages_during_hang(cluster, seed, put_of_new_keys)
        hedges.append(min(cluster.left, cluster.server.coordinator.speculation.speculated))
        return [one for one in sent if one[2][HEADER_BYTES + 1] == Mint.KIND]

    hedges: list[int] = []
    for seed in range(12):
        assert asyncio.run(mints(seed, True)) == asyncio.run(mints(seed, False)), seed
    assert sum(hedges) > 24, "too few puts of the fast path were hedged"


@compiled
@pytest.mark.parametrize("count", [1, 8, 9, 64, 65])
def test_mints_of_a_lone_request_have_the_same_deadlines_on_both_paths(clock, count) -> None:
    async def scenario(with_fast_path):
        cluster, keys = Cluster(clock, with_fast_path), [b"%16d" % n for n in range(count)]
        cluster.ask_by_wire([(0, ClientPut(keys, keys, [None] * count, keys, [0] * count, TWO))])
        assert cluster.begun == with_fast_path and cluster.expiries
        return Expiries(sorted(cluster.expiries))

    assert asyncio.run(scenario(True)) == asyncio.run(scenario(False))


@compiled
def test_fast_path_hashes_keys_and_values_of_any_length_like_python(clock: Clock) -> None:
    """The C code hashes short inputs in batches, which must not change owners or contexts."""

    async def scenario(order: random.Random) -> None:
        short, mixed = [*range(1, 56)], [*range(50, 140), *30 * [16]]
        sizes = order.sample(short, len(short)) + order.sample(mixed, len(mixed))
        keys = tuple(dict.fromkeys(order.randbytes(size) for size in sizes))
        values, ids = (
            tuple(order.randbytes(size) for size in some) for some in (sizes, 200 * [16])
        )
        rows = [column[: len(keys)] for column in (values, ids)]
        outcomes = []
        for with_fast_path in (True, False):
            clock.now, cluster = NOW_MS / 1000, Cluster(clock, with_fast_path)
            for number in range(2):
                nothing = (None,) * len(keys), (0,) * len(keys)
                put = ClientPut(keys, rows[0], nothing[0], rows[1], nothing[1], TWO)
                cluster.ask_by_wire([(2 * number, put)])
                cluster.drain(together=True)
                cluster.ask_by_wire([(2 * number + 1, ClientGet(keys, TWO))])
                cluster.drain(together=True)
                rows = [column[::-1] for column in rows]
            assert cluster.begun == 4 * with_fast_path and len(cluster.answers) == 4
            outcomes.append(outcome(cluster))
        assert outcomes[0] == outcomes[1]

    for seed in range(4):
        asyncio.run(scenario(random.Random(seed)))


@compiled
def test_fast_path_hands_a_stalled_put_to_python_for_retry_but_keeps_a_get_until_it_times_out(
    clock: Clock,
) -> None:
    """Handing every slow request to the slow path would make a busy coordinator busier."""

    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path=True)
        cluster.ask(0, ClientGet((b"key",), TWO))
        cluster.ask(
            1,
            ClientPut((b"key",), (b"value",), (None,), (b"i" * 16,), (0,), TWO),
        )
        for after_s, mints, left in ((0.09, 1, 0), (0.11, 2, 1), (0.8, 2, 1)):
            clock.now = NOW_MS / 1000 + after_s
            cluster.tick()
            sent = [frame for _, frame in cluster.said if frame[HEADER_BYTES + 1] == Mint.KIND]
            assert (len(sent), cluster.left) == (mints, left), after_s
        clock.now += 0.2  # past the deadline
        cluster.tick()
        assert cluster.left == 2

    asyncio.run(scenario())


@compiled
@pytest.mark.parametrize("with_fast_path", [True, False], ids=["C", "Python"])
@pytest.mark.parametrize("pause_s", [0.5, 3.5, 4.5, 3600])
def test_copies_of_a_put_expire_in_time_even_if_the_coordinator_was_suspended(
    clock: Clock, with_fast_path: bool, pause_s: float
) -> None:
    """A later copy could revive a key whose tombstone has been removed."""

    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path)
        cluster.ask(0, ClientPut((b"key",), (b"value",), (None,), (b"i" * 16,), (0,), TWO), 1.0)
        end_ms = 1000 * (clock.now + 1.0 + 2 * SETTINGS.times.linger_s)
        clock.now += pause_s
        cluster.pass_on([0], "")  # the reply to the mint is read before the next tick
        assert len(cluster.waiting) == (2 if 1000 * clock.now < end_ms else 0)
        assert max(cluster.expiries) <= end_ms

    asyncio.run(scenario())


def overwritten(clock: Clock, with_fast_path: bool) -> Any:
    """Overwrite a key while its first owner is slow, and return the values that remain."""
    begin = clock.now = NOW_MS / 1000
    cluster, ids = Cluster(clock, with_fast_path), iter(range(99))

    def put(key: bytes, value: bytes) -> None:
        number = next(ids)
        put_id = number.to_bytes(16, "big")
        message = ClientPut((key,), (value,), (None,), (put_id,), (0,), TWO)
        cluster.ask(number, message, 2.0)

    def pass_s(seconds: float) -> None:
        clock.now += seconds
        cluster.tick()

    owners = RING.owners(partition_of(b"key", SETTINGS.partitions))
    keys = (b"other %d" % number for number in range(999))
    other = next(
        key for key in keys if RING.owners(partition_of(key, SETTINGS.partitions)) == owners
    )
    put(b"key", b"before")
    cluster.drain(together=False)
    pass_s(0.2)
    put(other, b"late")
    clock.now += 0.2
    put(b"key", b"first")
    while clock.now < begin + 0.8:
        pass_s(0.05)
    cluster.drain(together=False)
    for _ in range(20):
        pass_s(0.1)
        cluster.drain(together=False)
    cluster.lose(owners[0])
    put(b"key", b"second")
    cluster.drain(together=False)
    pass_s(0.2)
    cluster.connect(owners[0])
    cluster.drain(together=False)
    cluster.ask(99, ClientGet((b"key",), TWO), 2.0)
    cluster.drain(together=False)
    return [version.payload for version in decode(dict(cluster.answers)[99].states[0]).versions]


@compiled
def test_put_handed_from_c_to_python_does_not_resurrect_an_overwritten_value(clock: Clock) -> None:
    """When a put falls back to Python, the slow path must know of the mint already sent."""

    async def scenario() -> None:
        assert overwritten(clock, with_fast_path=False) == [b"second"]
        assert overwritten(clock, with_fast_path=True) == [b"second"]

    asyncio.run(scenario())


@compiled
def test_error_in_an_answer_callback_does_not_block_other_answers(clock: Clock) -> None:
    async def scenario() -> None:
        cluster, keys = Cluster(clock, with_fast_path=True), [b"key"]

        def fail(number: int, reply: Any) -> None:
            Cluster._answered(cluster, number, reply)
            raise ValueError("a fault of the caller's")

        cluster._answered = fail  # type: ignore[method-assign]
        for number in range(5):
            cluster.ask(number, ClientGet(tuple(keys), TWO))
        cluster.drain(together=True)
        assert sorted(number for number, _ in cluster.answers) == list(range(5))
        assert cluster.begun == 5 and not cluster.left

    asyncio.run(scenario())


@compiled
@pytest.mark.parametrize("by_frame", [False, True], ids=["message", "frame"])
def test_request_made_in_an_answer_callback_is_answered(clock: Clock, by_frame: bool) -> None:
    """An embedded coordinator's client sends queued requests from inside the callback."""

    async def scenario() -> None:
        cluster, waiting = Cluster(clock, with_fast_path=True), list(range(21, 41, 2))
        inside = LocalConnection(cluster.server)
        inside.interceptor = SimpleNamespace(begin=lambda size: False)
        answered: list[int] = []

        def ask(call: int, key: bytes, strict: bool) -> None:
            message, expires = ClientGet((key,), RequestOptions(2, strict)), clock.now + 1
            if by_frame:
                fields = int(expires * 1000), *to_fields(message)
                inside.await_call(call, partial(on_answer, call), ignore, 1.0)
                inside.send_now(pack((call, message.KIND, *fields)), call)
            else:
                cluster.server.ask(message, expires, partial(on_answer, call), inside)

        def on_answer(call: int, *reply: Any) -> None:
            answered.append(call)
            if waiting:
                ask(waiting.pop(), b"other %d" % call, strict=False)

        owners = RING.owners(partition_of(b"key", SETTINGS.partitions))
        cluster.lose(owners[0])
        for call in range(1, 11, 2):
            ask(call, b"key", strict=True)
        assert cluster.begun == 5
        cluster.gather_all()
        third = [at for at, message in enumerate(cluster.waiting) if message[0] == owners[2]]
        cluster.pass_on(third, "")
        assert not answered
        cluster.lose(owners[1])  # now a quorum of two is impossible
        ask(11, b"key", strict=False)
        cluster.gather_all()
        cluster.drain(together=False)
        assert sorted(answered) == [*range(1, 13, 2), *range(21, 41, 2)]

    asyncio.run(scenario())


@compiled
def test_fast_path_uses_a_new_ring_even_if_a_request_is_made_while_the_ring_changes(
    clock: Clock,
) -> None:
    """An embedded coordinator's client sends queued requests from inside an answer's callback."""

    async def scenario() -> None:
        cluster, get = Cluster(clock, with_fast_path=True), ClientGet((b"key",), TWO)
        coordinator, limit = cluster.server, cluster.server.exact_requests._limit
        partition = partition_of(b"key", SETTINGS.partitions)
        staying = tuple(one for one in MEMBERS if one.node != RING.owners(partition)[0])
        ring = claim(staying, SETTINGS.partitions, SETTINGS.n)
        # The ring change finds a queued write that has expired, and refuses it.
        ids = [bytes([number]) * 16 for number in range(64)]  # too many to skip the queue
        write = ClientExact([b"key"] * 64, [1] * 64, [b""] * 64, [None] * 64, [0] * 64, ids)
        size, limit.size = limit.size, 0
        coordinator.ask(write, clock.now + 1, lambda reply: cluster.ask(0, get), "client")
        limit.size, clock.now = size, clock.now + 2
        coordinator.placement = SimpleNamespace(ring=ring, view=View())  # type: ignore[assignment]
        coordinator.on_view(ring_changed=True)
        assert cluster.begun == 1
        cluster.waiting.clear()
        cluster.ask(1, get)
        assert cluster.begun == 2
        assert {node for node, *_ in cluster.waiting} == set(ring.owners(partition))

    asyncio.run(scenario())


@compiled
@pytest.mark.parametrize("with_fast_path", [True, False], ids=["C", "Python"])
def test_answer_over_the_clients_frame_limit_is_refused_as_too_long(
    clock: Clock, with_fast_path: bool
) -> None:
    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path)
        put = ClientPut((b"key",), (b"v" * 9000,), (None,), (b"i" * 16,), (0,), TWO)
        cluster.ask_by_wire([(0, put)])
        cluster.drain(together=True)
        cluster.client._max_frame = 8000
        cluster.ask_by_wire([(1, ClientGet((b"key",), TWO))])
        cluster.drain(together=True)
        assert [type(reply) for _, reply in cluster.answers] == [PutDone, Refused]
        assert cluster.answers[1][1].code == Code.TOO_LONG
        assert cluster.framed == 2 * with_fast_path
        ends = [row for row in counted(cluster)["dynamo_operations_total"] if row[-1]]
        assert ends == [["get", "invalid", 1], ["put", "ok", 1]]

    asyncio.run(scenario())


def puts(*sizes: int, key: bytes = b"key") -> ClientPut:
    """Return a put with one value of each of the given sizes."""
    count = len(sizes)
    keys = tuple(key + b"+" * i for i in range(count))
    ids, values = tuple(bytes([i]) * 16 for i in range(count)), tuple(b"v" * one for one in sizes)
    return ClientPut(keys, values, (None,) * count, ids, (0,) * count)


BEYOND = {
    "no key to put": puts(1, key=b""),
    "a long key to put": puts(1, key=b"k" * 21),
    "no key to get": ClientGet((b"",)),
    "a long key to get": ClientGet((b"k" * 21,)),
    "a long value": puts(101),
    "many keys to put": puts(1, 1, 1, 1),
    "many keys to get": ClientGet((b"1", b"2", b"3", b"4")),
    "much together": puts(90, 90, 90),
    "more answers than can be counted": ClientGet((b"key",), RequestOptions((1 << 32) + 1, False)),
}


@compiled
@pytest.mark.parametrize("message", BEYOND.values(), ids=BEYOND)
def test_fast_path_passes_requests_over_a_size_limit_to_the_python_coordinator(
    clock: Clock, monkeypatch: pytest.MonkeyPatch, message: Any
) -> None:
    """The coordinator must enforce the limit itself, because the test's nodes would not."""
    limits = Limits(key_bytes=20, value_bytes=100, batch_keys=3, batch_bytes=250)
    config = replace(CONFIG, settings=replace(SETTINGS, limits=limits))
    monkeypatch.setitem(globals(), "CONFIG", config)

    async def scenario() -> None:
        answers = []
        for with_fast_path in (True, False):
            cluster = Cluster(clock, with_fast_path)
            cluster.ask_by_wire([(0, message), (1, puts(100, 100, 50, key=b"k" * 18))])
            cluster.drain(together=True)
            assert len(cluster.answers) == 2
            answers.append([reply for number, reply in cluster.answers if number == 0])
            assert cluster.framed == with_fast_path, "only the valid put should take the fast path"
        assert answers[0] == answers[1]

    asyncio.run(scenario())


@compiled
@pytest.mark.parametrize("with_fast_path", [True, False], ids=["C", "Python"])
def test_stopping_coordinator_refuses_new_requests(clock: Clock, with_fast_path: bool) -> None:
    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path)
        cluster.server.leaving = True
        put = ClientPut((b"key",), (b"value",), (None,), (b"i" * 16,), (0,), TWO)
        cluster.ask_by_wire([(0, put), (1, ClientGet((b"key",), TWO))])
        assert cluster.answers == [(0, server.SHUTTING_DOWN), (1, server.SHUTTING_DOWN)]
        assert not cluster.waiting

    asyncio.run(scenario())


@pytest.mark.extended
@compiled
def test_fast_path_reads_damaged_requests_like_python_or_skips_them(clock: Clock) -> None:
    """Each truncated or corrupted request is either skipped or decoded as Python decodes it."""

    async def scenario() -> None:
        rng, begun, left = random.Random(7), 0, 0
        keys = [b"key %d" % i for i in range(30)]
        for _ in range(40):
            cluster = Cluster(clock, with_fast_path=True)
            line: Any = cluster.client.interceptor
            for number in range(1, 100):
                message = request(rng, keys, [], 1.0)
                expires_ms = int(clock.now * 1000) + 1000
                frame = pack((number, message.KIND, expires_ms, *to_fields(message)))
                payload = bytearray(frame[HEADER_BYTES:])
                if rng.random() < 0.2:
                    del payload[rng.randint(0, len(payload)) :]
                for _ in range(rng.choice((0, 1, 3)) if payload else 0):
                    payload[rng.randrange(min(len(payload), 80))] = rng.randrange(256)
                assert line.begin(len(frame))
                is_begun = line.take(memoryview(payload))
                line.end(cluster.client)
                begun, left = begun + is_begun, left + (not is_begun)
                cluster.waiting.clear()
                cluster.gather_all()
                columns = [msgpack.unpackb(one[HEADER_BYTES:])[4] for *_, one in cluster.waiting]
                assert is_begun == bool(columns)
                if is_begun:
                    _, kind, _, *fields = msgpack.unpackb(payload)
                    read = from_fields(kind, fields)
                    assert {key for column in columns for key in column} == set(read.keys)
        assert begun > 1000 and left > 1000

    asyncio.run(scenario())


@pytest.mark.extended
@compiled
def test_coordinator_fast_path_survives_damaged_replies(clock: Clock) -> None:
    """A truncated or corrupted reply at worst makes its request fall back to Python."""

    async def scenario() -> None:
        rng, taken, left = random.Random(5), 0, 0
        keys = [b"key %d" % i for i in range(30)]
        for _ in range(400):
            cluster = Cluster(clock, with_fast_path=True)
            coordinator_fast_path: Any = cluster.server._fast_path
            for number in range(4):
                cluster.ask(number, request(rng, keys, [], 1.0))
            while cluster.waiting and coordinator_fast_path.in_flight:
                node, _, _, frame = cluster.waiting.pop()
                payload = bytearray(cluster.nodes[node].ask(frame)[HEADER_BYTES:])
                if rng.random() < 0.3:
                    del payload[rng.randint(0, len(payload)) :]
                for _ in range(rng.choice((0, 1, 3)) if payload else 0):
                    payload[rng.randrange(min(len(payload), 80))] = rng.randrange(256)
                coordinator_fast_path._compiled.begin(clock.now, WALL_MS)
                is_taken = coordinator_fast_path._compiled.take(
                    coordinator_fast_path._indexes[node], payload
                )
                taken, left = taken + is_taken, left + (not is_taken)
                if is_taken:
                    _, kind, *fields = msgpack.unpackb(payload)
                    assert not isinstance(from_fields(kind, fields), Refused)
                cluster.gather_all()
            coordinator_fast_path._compiled.fall_back()
            coordinator_fast_path._compiled.end()
            assert not coordinator_fast_path.in_flight
        assert taken > 100 and left > 100

    asyncio.run(scenario())


@compiled
def test_request_is_answered_or_passed_to_python_if_an_allocation_fails(clock: Clock) -> None:
    """Each allocation during a put, from request to answer, is made to fail in turn."""
    memory = pytest.importorskip("_testcapi")

    async def scenario() -> None:
        keys = tuple(b"key %d" % i for i in range(12))
        columns = keys, keys, (None,) * 12, tuple(bytes([i]) * 16 for i in range(12)), (0,) * 12
        failed: list[bool] = []
        for failing in range(1000):
            cluster = Cluster(clock, with_fast_path=True)
            coordinator_fast_path: Any = cluster.server._fast_path
            coordinator_fast_path._load_routes()
            native, ticket = (
                coordinator_fast_path._compiled,
                SimpleNamespace(deadline=clock.now + 1),
            )
            native.begin(clock.now, WALL_MS)
            memory.set_nomemory(failing, failing + 1)
            try:
                is_begun = native.submit(ticket, columns, ClientPut.KIND, False, 1)
            except MemoryError:
                is_begun = False
            memory.remove_mem_hooks()
            if not is_begun:
                assert native.in_flight == 0
                continue
            native.has_timer = 1
            first = native.end()
            cluster.gather_all()
            replies = [
                (
                    coordinator_fast_path._indexes[node],
                    cluster.nodes[node].ask(frame)[HEADER_BYTES:],
                )
                for node, _, _, frame in cluster.waiting
            ]
            memory.set_nomemory(failing, failing + 1)
            with contextlib.suppress(MemoryError):
                for reply in replies:
                    native.take(*reply)
            memory.remove_mem_hooks()
            native.fall_back()
            answers, left = first or native.end()
            assert len(answers) + sum(not is_answered for _, is_answered, *_ in left) == 1, failing
            failed.append(not answers)
            if not any(failed[-10:]):
                break
        assert any(failed) and not any(failed[-10:]), "the loop ended before the last allocation"

    asyncio.run(scenario())


@compiled
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_connection_is_closed_if_a_memory_error_keeps_a_request_from_being_sent(
    clock: Clock,
) -> None:
    """If an unsent call left the connection open, the next call would reuse its id."""
    memory = pytest.importorskip("_testcapi")

    async def scenario() -> None:
        closed = 0
        for failing in range(40):
            cluster = Cluster(clock, with_fast_path=True)
            coordinator_fast_path: Any = cluster.server._fast_path
            coordinator_fast_path._load_routes()
            native, ticket = (
                coordinator_fast_path._compiled,
                SimpleNamespace(deadline=clock.now + 1),
            )
            connections = [cluster.server.peers[node].connection for node in NODES]
            native.begin(clock.now, WALL_MS)
            keys = tuple(b"key %d" % i for i in range(99))
            assert native.submit(ticket, (keys,), ClientGet.KIND, False, 2)
            with contextlib.suppress(MemoryError):
                memory.set_nomemory(failing, failing + 1)
                native.end()
            memory.remove_mem_hooks()
            for connection in connections:
                assert connection is not None
                wire: Any = connection._transport
                assert bool(wire.written) != (connection.closed_by is not None), failing
                closed += connection.closed_by is not None
        assert closed

    asyncio.run(scenario())


@compiled
def test_retried_put_reaches_the_node_with_its_retry_flag(clock: Clock) -> None:
    """The C code handles only first attempts, so a retry must keep its flag on the slow path."""

    async def scenario() -> None:
        cluster = Cluster(clock, with_fast_path=True)
        again = RequestOptions(0, False, again=True)
        put = ClientPut((b"key",), (b"value",), (None,), (b"i" * 16,), (0,), again)
        cluster.ask(0, put)
        cluster.ask_by_wire([(1, put)])
        mints = [msgpack.unpackb(frame[HEADER_BYTES:]) for _, frame in cluster.said]
        assert [mint[-1] for mint in mints] == [True, True]

    asyncio.run(scenario())
