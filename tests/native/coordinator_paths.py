"""A coordinator that uses its fast or its slow path, with nodes and a clock under test control."""

import random
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member, claim, partitions_of
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.messages import ClientPut, Code, Refused
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.server import CoordinatorServer
from dynamo_ray.server.time_driver import TimeDriver
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.frames import FrameReader, pack
from dynamo_ray.wire.handshake import ClientInfo, Identity, Welcome
from dynamo_ray.wire.options import Options, ignore
from tests.native.node_paths import NOW_MS, SETTINGS, WALL_MS, Served

compiled = pytest.mark.skipif(module() is None, reason="the C library is not built")

NODES = [bytes([i]) * 8 for i in (1, 2, 3, 4)]
MEMBERS = tuple(Member(node, f"n{i}") for i, node in enumerate(NODES))
CONFIG = ClusterConfig(bytes(16), "front", SETTINGS, MEMBERS)
RING = claim(MEMBERS, SETTINGS.partitions, SETTINGS.n)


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
        self.server.coordinator.hedging.lateness.on_answer = ignore
        self.suspected: frozenset[bytes] = frozenset()
        self.server.detector = SimpleNamespace(is_long_silent=lambda node, now: False, beat_s=0.1)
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
        on_begun, take_over = machine.on_begun, machine._catch_up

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
            awaited = take_over(begun, is_answered, info, *when)
            assert not info, "the fallback should consume all calls and replies"
            return awaited

        machine.on_begun, machine._catch_up = begun, left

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


class Expiries(list[int]):
    """Deadlines in ms, which are equal if they differ by rounding.

    A fallback replays simultaneous replies 0.1 µs apart, which can round a deadline down.
    """

    def __eq__(self, other: Any) -> bool:
        return list(self) == pytest.approx(list(other), abs=1)


def outcome(cluster: Cluster, deadlines: int | None = 20) -> tuple[Any, ...]:
    # Encoded, because the paths may differ in their use of lists and tuples.
    answers = sorted((at, one.KIND, pack(to_fields(one))) for at, one in cluster.answers)
    expiries = Expiries(sorted(cluster.expiries[:deadlines]))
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


def messages_during_hang(cluster: Cluster, seed: int, draw: Any) -> list[tuple[Any, ...]]:
    """Send bursts of `draw(rng)` while a node hangs. Return each (ms, node, message, deadline)."""
    rng, sent = random.Random(seed), []
    hung, *others = rng.sample(NODES, len(NODES))
    for node in NODES:
        distance_s = rng.choice((0.0003, 0.0043))
        for hedging in cluster.server._hedgings:
            hedging.lateness.on_answer = ignore
            hedging.on_heard(node, cluster.clock.now, distance_s, b"")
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


def puts(*sizes: int, key: bytes = b"key") -> ClientPut:
    """Return a put with one value of each of the given sizes."""
    count = len(sizes)
    keys = tuple(key + b"+" * i for i in range(count))
    ids, values = tuple(bytes([i]) * 16 for i in range(count)), tuple(b"v" * one for one in sizes)
    return ClientPut(keys, values, (b"",) * count, ids, (0,) * count)
