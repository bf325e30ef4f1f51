"""A node that serves requests by its fast or its slow path, and requests for it."""

import random
from collections.abc import Iterator
from typing import Any

import pytest

from dynamo_ray.core.membership.ring import Member, Ring, claim, partitions_of
from dynamo_ray.core.messages.effects import Fsync, Persist, SendReply
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.messages import Fetch, Frames, Merge, Mint, Minted
from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import Changes
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.deltas import is_delta
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import clock_of
from dynamo_ray.native import module, new_map
from dynamo_ray.native.node_path import compiled_node
from dynamo_ray.server.node.durable_log import size_of
from dynamo_ray.storage.codec import Columns, encode_columns
from dynamo_ray.storage.frames import BATCH, DELTAS
from dynamo_ray.storage.frames import frame as frame_of_log
from dynamo_ray.wire.frames import HEADER_BYTES, FrameReader, pack
from tests.core.histories import placement, read_of, ticket

compiled = pytest.mark.skipif(module() is None, reason="the C library is not built")

NODES = [bytes([i]) * 8 for i in (1, 2, 3)]
SETTINGS = Settings(n=3, r=2, w=2, partitions=16, durability="written")  # here, nothing syncs
RING = claim([Member(node, f"n{i}") for i, node in enumerate(NODES)], SETTINGS.partitions, 3)

NOW_MS, WALL_MS = 50_000, 1_766_000_000_000
INCARNATION = b"\x00\x01" + b"i" * 12


class Served:
    """A storage node without I/O that answers request frames, with or without the fast path."""

    def __init__(
        self,
        node: bytes = NODES[0],
        with_fast_path: bool = False,
        ring: Ring = RING,
        logs_first: bool = False,
    ) -> None:
        self.ring = ring
        self.logs_first = logs_first
        self.logged_first = 0
        self.maps = [new_map() if with_fast_path else {} for _ in range(SETTINGS.partitions)]
        owned = frozenset(range(SETTINGS.partitions))
        self.replica = Replica(node, SETTINGS, self.maps, owned)
        self.node = Node(self.replica, SETTINGS, placement(ring, SETTINGS))
        self.node.on_incarnation(INCARNATION)
        self.replica.doubted |= {RING.partitions - 1}
        self.log: list[tuple[Any, ...]] = []
        self.taken = 0
        self.fast_path = compiled_node(self.node, SETTINGS) if with_fast_path else None
        self._out: list[bytes] = []

    def ask(self, frame: bytes) -> bytes:
        """Handle a request frame and return the reply frames."""
        if self.fast_path is None or not self._take(frame):
            for call, kind, *fields in FrameReader().feed(frame):
                self._general(call, from_fields(kind, fields[2:]), fields[0], fields[1])
        out, self._out = self._out, []
        return b"".join(out)

    def records(self) -> tuple[Any, ...]:
        """Return the node's in-memory data and its log, for comparison with another node."""
        puts, dots = self.replica.puts.generations, self.replica.dots
        hints = vars(self.replica.hints), self.replica.kept
        return self.maps, puts, dots.ended, dots.last, self.replica.queue.held, hints, self.log

    def _take(self, frame: bytes) -> bool:
        assert self.fast_path.begin(self.ring, NOW_MS, WALL_MS)
        is_taken = self.fast_path.take(memoryview(frame)[HEADER_BYTES:])
        done = self.fast_path.end()
        assert is_taken or done == (b"", [], b"", [], None), "a rejected request had effects"
        self.taken += is_taken
        record = FastPathHooks(self.node).log_record(done) if self.logs_first else None
        shown = FastPathHooks(self.node).ready_replies(done) if self.logs_first else b""
        if shown:
            self._out.append(shown)
        elif record is None:
            self._perform(FastPathHooks(self.node).on_batch((None, 0), done))
        else:
            self._log(record)
            assert done[-1] is not None and done[-1].size == size_of(record)
            assert done[-1].growth == Changes.of(done[-1]).growth
            columns = record_columns(record)
            assert log_frame(*columns) == python_frame(Columns(*map(list, columns)))
            self._out.append(FastPathHooks(self.node).on_logged(done, record))
            self.logged_first += 1
        return bool(is_taken)

    def _log(self, record: Persist) -> None:
        hints = list(record.hints) if any(record.hints) else []  # both are encoded alike
        self.log.append((record.partitions, record.keys, record.states, hints))

    def _general(self, call: int, message: Any, expires_ms: int, epoch: bytes) -> None:
        to = None, call
        self._perform(self.node.on_request(to, message, expires_ms, NOW_MS, WALL_MS, epoch))

    def _perform(self, out: list[Any]) -> None:
        for one in out:
            if isinstance(one, Persist):
                self._log(one)
                self._perform(self.node.on_appended(one.position))
            elif isinstance(one, Fsync):
                self._perform(self.node.on_synced(self.replica.queue.last))
            elif isinstance(one, SendReply) and isinstance(one.message, Frames):
                self._out.append(one.message.frames)
            elif isinstance(one, SendReply):
                fields = to_fields(one.message)
                self._out.append(pack((one.to[1], one.message.KIND, *fields)))


def record_columns(record: Persist) -> tuple[Any, ...]:
    """Return a record's columns without converting them to lists."""
    return record.partitions, record.keys, record.states, record.hints


def python_frame(columns: Columns, place: tuple[int, ...] = (5, 6, 72, 7)) -> bytes:
    """Return the log frame that the Python code builds for the columns."""
    kind = DELTAS if any(map(is_delta, columns.states)) else BATCH
    return frame_of_log(*place, sorted(set(columns.partitions)), encode_columns(columns), kind)


def log_frame(*columns: Any) -> bytes:
    """Return the log frame that the C code builds for the columns, or b"" if it builds none."""
    frame: bytes | None = module().record_frame(*columns, 5, 6, 72, 7, 1 << 24)
    return frame or b""


def frame_of(call: int, message: Any, expires_ms: int = NOW_MS + 1000) -> bytes:
    epoch = RING.epoch_of(message.partitions[0])
    return pack((call, message.KIND, expires_ms, epoch, *to_fields(message)))


def history(seed: int, other: Served, held: Served, length: int) -> Iterator[bytes]:
    """Yield random request frames, mostly simple ones, with repeated keys and put ids.

    With an odd seed, some requests also carry hints.
    """
    rng = random.Random(seed)
    keys = [b"key %d" % i for i in range(rng.choice((3, 30, 300)))]
    ids = [rng.randbytes(16) for _ in range(50)]
    values = [rng.randbytes(rng.choice((0, 1, 100, 300, 5000, 20_000))) for _ in range(20)]
    states: dict[bytes, list[bytes]] = {}
    contexts = [b"", CONCURRENT]
    for call in range(1, 2 * length, 2):
        some = rng.choices(keys, k=rng.choice((1, 1, 1, 2, 5, 40)))
        at = dict(zip(some, partitions_of(some, SETTINGS.partitions), strict=True))
        route = RING.epoch_of(at[some[0]])
        some = [key for key in some if RING.epoch_of(at[key]) == route]
        where, stand_in = [at[key] for key in some], rng.random() < 0.03 * (seed % 2)
        hint_for, what, is_plain = NODES[2] * stand_in, rng.random(), rng.random() < 0.7
        message: Any = Fetch(some, where, only_clocks=rng.random() < 0.3)
        if what < 0.5:
            message = Mint(
                some,
                where,
                [None if not is_plain and rng.random() < 0.2 else rng.choice(values)
                 for _ in some],
                [read_of(held.maps[at[key]].get(key)) if is_plain or rng.random() < 0.5
                 else rng.choice(contexts) for key in some],
                [(rng.choice(ids) if rng.random() < 0.2 else rng.randbytes(16))
                 + (ticket(100 * call + rng.randrange(2000)) if rng.random() < 0.7 else b"")
                 for _ in some],
                [0 if is_plain or rng.random() < 0.8 else 5000 for _ in some],
                hint_for,
            )  # fmt: skip
            if rng.random() < 0.5:
                for _, kind, *fields in FrameReader().feed(other.ask(frame_of(call, message))):
                    for key, state in (
                        zip(some, fields[0], strict=True) if kind == Minted.KIND else ()
                    ):
                        states.setdefault(key, []).extend([state] if state else [])
        elif what < 0.75 and (known := [key for key in some if states.get(key)]):
            merged = [rng.choice(states[key]) for key in known]
            is_durable = rng.random() < 0.05
            message = Merge(known, [at[key] for key in known], merged, hint_for, is_durable)
        yield frame_of(call, message, rng.choice((NOW_MS + 1000,) * 6 + (0, NOW_MS - 5)))
        contexts += map(clock_of, list(held.maps[where[0]].values())[:2])
        del contexts[:-5]


def of_one_route(count: int) -> tuple[list[bytes], list[int]]:
    """Return `count` keys that have the same owners, and the partition of each."""
    keys = [b"key %d" % i for i in range(20 * count)]
    rows = list(zip(keys, partitions_of(keys, SETTINGS.partitions), strict=True))
    route = RING.epoch_of(rows[0][1])
    some = [(key, at) for key, at in rows if RING.epoch_of(at) == route][:count]
    return [key for key, _ in some], [at for _, at in some]


def mint_of(keys, partitions, value, at=None):
    """Return puts that replace what the node `at` holds now, or else nothing."""
    ids = [random.Random(key + value).randbytes(16) for key in keys]
    rows = zip(keys, partitions, strict=True)
    contexts = [read_of(at and at.maps[partition].get(key)) for key, partition in rows]
    return Mint(keys, partitions, [value] * len(keys), contexts, ids, [0] * len(keys))
