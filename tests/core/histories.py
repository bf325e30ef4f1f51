"""Builders for dots, clocks and states, and random histories of one key on a few nodes.

Each history runs on the real core and on a simple reference model (the twin) that uses no version
vectors. The model identifies a write by its dot and stores the set of events that its writer had
seen. A node is a growing set of writes, and a merge is the union of two such sets. A version is
live if no write known to the node had seen it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from hypothesis import strategies as st

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.replica.dot_allocator import DotAllocator
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.clock import Clock, Dot, writer_id
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT, VersionBody, mint
from dynamo_ray.core.versions.tickets import ticket_of
from dynamo_ray.core.versions.version import (
    Kind,
    State,
    Version,
    clock_of,
    decode,
    decode_clock,
    encode,
    encode_clock,
)

NODES = "abc"
KEY = b"cart"
Seen = frozenset[Dot]


def node_id(letter: str) -> bytes:
    return letter.encode() * 8


def placement(ring: Ring, settings: Settings) -> Placement:
    """Return the initial placement of a cluster that was created with this ring."""
    return Placement(ClusterConfig(bytes(16), "carts", settings, ring.members), View(), ring, ring)


def incarnation(number: int) -> bytes:
    """Return an incarnation id with `number` as its timestamp and zeros as its random part."""
    return number.to_bytes(6, "big") + bytes(8)


def writer(letter: str, key_epoch: int = 1, run: int = 1) -> bytes:
    """Return the writer id of node `letter` in incarnation `run` and the given key epoch."""
    return writer_id(node_id(letter), incarnation(run), key_epoch)


def dot_bytes(one: Dot) -> bytes:
    """Encode a dot as 38 bytes: the writer id, then the counter."""
    return one.writer + one.counter.to_bytes(8, "big")


def dot(letter: str, counter: int, key_epoch: int = 1, run: int = 1) -> Dot:
    """Return the dot `letter#run.key_epoch:counter`."""
    return Dot(writer(letter, key_epoch, run), counter)


def seen(*dots: Dot) -> bytes:
    """Return the encoded clock that covers exactly these dots."""
    found = Clock()
    for one in dots:
        found = found.with_dot(one)
    return encode_clock(found)


def read_of(held):
    """Return the context with which a put replaces all of the state `held`, which may be None."""
    return clock_of(held) if held else CONCURRENT


def ticket(number, issuer="a"):
    return ticket_of(node_id(issuer) + incarnation(1), number)


def body(payload: bytes | None, put_id: bytes = b"", expiry_ms: int = 0) -> VersionBody:
    """Return the body of a put, or of a delete if `payload` is None."""
    kind = Kind.TOMBSTONE if payload is None else Kind.VALUE
    return VersionBody(
        int(kind), 1_000, expiry_ms, (put_id or payload or b"").ljust(16, b"."), payload or b""
    )


def version(at: Dot, payload: bytes | None) -> Version:
    """Return a version with this dot and payload, or a tombstone if `payload` is None."""
    return Version(at, *body(payload))


def state(*versions: Version, also_seen: Iterable[Dot] = ()) -> bytes:
    """Return an encoded state with these versions, whose clock also covers `also_seen`."""
    clock = decode_clock(seen(*also_seen, *(v.dot for v in versions)))
    return encode(State(clock, tuple(sorted(versions))))


def shown(held: bytes | None) -> dict[Dot, bytes]:
    """The siblings of a state as {dot: payload}."""
    return {} if held is None else {v.dot: v.payload for v in decode(held).versions}


@dataclass
class TwinNode:
    """A node of the reference model, represented by the set of writes that it knows."""

    past: dict[Dot, Seen]
    known: Seen = frozenset()

    def live(self) -> Seen:
        return frozenset(e for e in self.known if not any(e in self.past[w] for w in self.known))

    def seen(self) -> Seen:
        return self.known.union(*(self.past[w] for w in self.known))


@dataclass
class History:
    """One key on a few nodes, with a record of every state, context and mint so far."""

    held: dict[str, bytes | None] = field(default_factory=lambda: dict.fromkeys(NODES))
    dots: dict[str, DotAllocator] = field(default_factory=dict)
    past: dict[Dot, Seen] = field(default_factory=dict)
    twins: dict[str, TwinNode] = field(default_factory=dict)
    contexts: list[tuple[bytes, Seen]] = field(default_factory=list)
    states: list[tuple[bytes, TwinNode]] = field(default_factory=list)
    mints: list[tuple[bytes | None, Dot, bytes, VersionBody]] = field(default_factory=list)
    runs: int = 0

    def __post_init__(self) -> None:
        for name in NODES:
            self.twins[name] = TwinNode(self.past)
            self.dots[name] = DotAllocator(node_id(name))
            self.restart(name)
        self.contexts.append((CONCURRENT, frozenset()))

    def play(self, steps: Sequence[tuple[Any, ...]]) -> History:
        for name, *rest in steps:
            getattr(self, name)(*rest)
        return self

    def put(self, node: str, which: int | None, payload: bytes | None) -> None:
        """Mint a put at `node` with the earlier context number `which`, or the node's clock."""
        held, twin = self.held[node], self.twins[node]
        context, saw = (read_of(held), twin.seen()) if which is None else self._context(which)
        if payload is None and context == CONCURRENT:
            saw = twin.live() & {one for _, one, _, x in self.mints if x.kind == Kind.TOMBSTONE}
        at = self.dots[node].next_dot(KEY, held)
        assert at not in self.past, f"{at} was minted twice"
        what = body(payload, b"put %d" % len(self.mints))
        self.mints.append((held, at, context, what))
        minted = mint(held, at, context, what)
        self.dots[node].on_minted(KEY, at, minted.state)
        self.past[at] = saw
        twin.known |= {at}
        self.contexts.append((minted.context, saw | {at}))
        self._hold(node, minted.state)

    def read(self, node: str) -> None:
        held = self.held[node]
        if held is not None:
            self.contexts.append((clock_of(held), self.twins[node].seen()))

    def sync(self, source: str, taker: str) -> None:
        given, held = self.held[source], self.held[taker]
        if given is None or given == held:
            return
        merged = given if held is None else merge(held, given)
        self.dots[taker].watch(KEY, held, merged)
        self.twins[taker].known |= self.twins[source].known
        self._hold(taker, merged)

    def forget(self, node: str) -> None:
        self.dots[node].forget(KEY)
        self.held[node] = None
        self.twins[node].known = frozenset()

    def restart(self, node: str) -> None:
        self.runs += 1
        self.dots[node].end()
        self.dots[node].begin(incarnation(self.runs))

    def restore(self, node: str, which: int) -> None:
        """Restart the node with an earlier state of the key, as if restored from a backup."""
        if self.states:
            held, twin = self.states[which % len(self.states)]
            self.held[node], self.twins[node].known = held, twin.known
            self.restart(node)

    def _context(self, which: int) -> tuple[bytes, Seen]:
        return self.contexts[which % len(self.contexts)]

    def _hold(self, node: str, held: bytes) -> None:
        self.held[node] = held
        self.states.append((held, TwinNode(self.past, self.twins[node].known)))

    def check(self, held: bytes, twin: TwinNode) -> None:
        """Assert that the real state has the same versions and events as the reference model."""
        real = decode(held)
        assert {v.dot for v in real.versions} == twin.live()
        covered = {event for event in self.past if real.clock.covers(event)}
        assert covered == twin.seen()


_nodes = st.sampled_from(NODES)
_payloads = st.one_of(st.none(), st.sampled_from([b"", b"x", b"y", b"zz"]))
_which = st.integers(0, 40)
steps = st.lists(
    st.one_of(
        st.tuples(st.just("put"), _nodes, st.one_of(st.none(), _which), _payloads),
        st.tuples(st.just("put"), _nodes, st.one_of(st.none(), _which), _payloads),
        st.tuples(st.just("sync"), _nodes, _nodes),
        st.tuples(st.just("sync"), _nodes, _nodes),
        st.tuples(st.just("read"), _nodes),
        st.tuples(st.just("forget"), _nodes),
        st.tuples(st.just("restart"), _nodes),
        st.tuples(st.just("restore"), _nodes, _which),
    ),
    min_size=1,
    max_size=24,
)
histories = steps.map(lambda taken: History().play(taken))
