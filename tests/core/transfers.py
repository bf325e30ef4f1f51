"""A test harness of complete storage nodes that move slots between each other.

Messages arrive immediately unless the test drops them. Log records and metadata are fsynced
immediately unless the node's log is stalled or its disk is slow. A node sees its own changes to the
view immediately, and the other nodes see them when the test spreads the views.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from dynamo_ray.core.membership.membership import (
    Slot,
    TransferRequest,
    View,
)
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import (
    ExchangeViews,
    Grant,
    Persist,
    Publish,
    RecordComplete,
    SendReply,
    SendToPeer,
    Wake,
)
from dynamo_ray.core.messages.messages import Merge, Mint
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.core.versions.mint import CONCURRENT
from tests.core.histories import dot, incarnation, node_id, placement, state, version

A, B, C, D = map(node_id, "abcd")
MEMBERS = tuple(Member(n, n.decode()[:1]) for n in (A, B, C, D))
TIMES = Times(repair_s=86_400.0)
ALONE = Ring(1, 1, MEMBERS, (A,))
"""One slot, of which A is the owner."""
TWO = Ring(2, 1, MEMBERS, (A, A))
SHARED = Ring(1, 2, MEMBERS, (A, B))
CLIENT = "client"
TICK_MS = 100
Held = dict[bytes, bytes]


def value_of(number: int) -> bytes:
    return state(version(dot("a", number + 1), b"%d" % number))


def keys(count: int, of: str = "k") -> Held:
    return {f"{of}{i:04}".encode(): value_of(i) for i in range(count)}


def settings_of(ring: Ring, w: int = 1) -> Settings:
    """Return settings with which a write is answered before its fsync, which a move must await."""
    return Settings(ring.copies, 1, w, ring.partitions, durability="written", times=TIMES)


def transfer_request(target: bytes, generation: int = 0, stamp: bytes = b"1") -> TransferRequest:
    return TransferRequest(generation, stamp, target)


class World:
    """A cluster of node state machines with their disks and a record of all sent messages."""

    def __init__(
        self, ring: Ring, held: Mapping[bytes, list[Held]], w: int = 1, **known: Any
    ) -> None:
        self.settings = settings_of(ring, w)
        begun = placement(ring, self.settings).learn(View(**known))
        self.partitions = ring.partitions
        self.placements: dict[bytes, Placement] = {m.node: begun for m in ring.members}
        self.disks: dict[bytes, list[Held]] = {
            node: [dict(of) for of in held.get(node, [{}] * ring.partitions)]
            for node in self.placements
        }
        self.granted: dict[bytes, dict[int, tuple[int, int]]] = {n: {} for n in self.placements}
        self.nodes: dict[bytes, Node] = {}
        self.runs = 0
        self.now_ms = 0
        self.sent: list[tuple[bytes, Any]] = []
        self.answers: list[Any] = []
        self.published: list[tuple[bytes, Mapping[int, Slot]]] = []
        self.on_sent: Callable[[Any], object] = lambda message: None  # test hook, called on send
        self.altered: Callable[[Any], Any] = lambda reply: reply  # what becomes of a peer's reply
        self.lost: tuple[type[Any], ...] = ()  # request types that are dropped
        self.muted: tuple[type[Any], ...] = ()  # answer types that are dropped
        self.stalled: set[bytes] = set()  # nodes whose log appends are delayed
        self.slow: set[bytes] = set()  # nodes whose fsyncs and metadata writes are delayed
        self.full: set[bytes] = set()  # nodes whose metadata writes fail
        self.away: frozenset[bytes] = frozenset()
        self._waiting: dict[bytes, list[Any]] = {n: [] for n in self.placements}
        self._wakes: list[tuple[int, bytes]] = []  # (due time in ms, node)
        for node in self.placements:
            self.start(node)

    def start(self, node: bytes) -> None:
        """Start or restart a node from its disk and its last view."""
        self.runs += 1
        owned = self.placements[node].owned(node)
        maps = [dict(of) for of in self.disks[node]]
        replica = Replica(node, self.settings, maps, owned)
        self._waiting[node] = []
        self.nodes[node] = Node(
            replica, self.settings, self.placements[node], dict(self.granted[node])
        )
        self.nodes[node].on_incarnation(incarnation(self.runs))

    def tick(self, *nodes: bytes, passed_ms: int = TICK_MS) -> None:
        """Advance the time and tick the given nodes, or all nodes if none is given."""
        until_ms = self.now_ms + passed_ms
        while self._wakes and min(self._wakes)[0] <= until_ms:
            due = min(self._wakes)
            self._wakes.remove(due)
            self.now_ms = max(self.now_ms, due[0])
            self.perform(due[1], self.nodes[due[1]].on_wake(self.now_ms))
        self.now_ms = max(self.now_ms, until_ms)
        for node in nodes or tuple(self.nodes):
            self.perform(node, self.nodes[node].on_tick(self.now_ms, 0, self.away))

    def run(self, ticks: int = 40) -> None:
        for _ in range(ticks):
            self.tick()

    def ask(self, node: bytes, message: Any) -> Any:
        """Send a request under the node's own epoch, and return its immediate answer or None."""
        self.answers.clear()
        epoch = self.placements[node].ring.epoch_of(0)
        expires_ms = self.now_ms + 1000 if isinstance(message, Mint) else 0
        self.perform(
            node, self.nodes[node].on_request(CLIENT, message, expires_ms, self.now_ms, 0, epoch)
        )
        return self.answers[0] if self.answers else None

    def put(self, node: bytes, key: bytes, partition: int = 0) -> Any:
        """Mint a value at a node."""
        return self.ask(
            node, Mint([key], [partition], [b"v"], [CONCURRENT], [key.ljust(16)], [0], b"")
        )

    def merge(self, node: bytes, key: bytes, held: bytes) -> Any:
        return self.ask(node, Merge([key], [0], [held]))

    def tell(self, *nodes: bytes) -> None:
        """Merge the views of the given nodes, or of all nodes if none is given."""
        group = nodes or tuple(self.nodes)
        for node in group:
            for other in group:
                self.learn(node, self.placements[other].view)

    def learn(self, node: bytes, view: View) -> None:
        before = self.placements[node]
        self.placements[node] = before.learn(view)
        if self.placements[node] is not before:
            self.nodes[node].on_placement(self.placements[node])

    def advance(self, node: bytes) -> None:
        """Unblock the node's disk and complete its pending writes."""
        self.stalled.discard(node)
        self.slow.discard(node)
        waiting, self._waiting[node] = self._waiting[node], []
        self.perform(node, waiting)

    def fail_append(self, node: bytes) -> None:
        """Fail the pending appends of a stalled node, which then needs a new incarnation."""
        self._waiting[node].clear()
        self.advance(node)
        self.perform(node, self.nodes[node].on_append_failed())

    def perform(self, node: bytes, out: list[Any]) -> None:
        todo = deque((node, effect) for effect in out)
        while todo:
            at, effect = todo.popleft()
            todo += [(who, one) for who, more in self._perform(at, effect) for one in more]

    def held(self, node: bytes, partition: int = 0) -> Held:
        return self.nodes[node].replica.maps[partition]

    def owners(self, slot: int = 0) -> set[bytes]:
        """Return the nodes that own the slot according to their own view."""
        return {n for n, known in self.placements.items() if known.ring.slots[slot] == n}

    @property
    def kinds(self) -> list[str]:
        return [type(message).__name__ for _, message in self.sent]

    @property
    def steps(self) -> list[str]:
        """The kinds of the sent messages, under names that are the same for all releases."""
        return [kind.removesuffix("Leaves").removesuffix("Block") for kind in self.kinds]

    def _perform(self, at: bytes, effect: Any) -> list[tuple[bytes, list[Any]]]:
        node = self.nodes[at]
        is_for_disk = isinstance(effect, Persist | Grant | Publish)
        if is_for_disk and (at in self.stalled or at in self.slow):
            self._waiting[at].append(effect)
            is_appended = isinstance(effect, Persist) and at in self.slow
            return [(at, node.on_appended(effect.position))] if is_appended else []
        if isinstance(effect, Persist):
            return [(at, self._log(at, effect))]
        if isinstance(effect, SendToPeer):
            return self._send(at, effect)
        if isinstance(effect, ExchangeViews):
            self.tell(at, effect.node)
            self.nodes[at].background.contact.on_exchanged(effect.node)
        elif isinstance(effect, Wake):
            self._wakes.append((self.now_ms + effect.after_ms, at))
        elif isinstance(effect, Publish):
            return self._publish(at, effect)
        elif isinstance(effect, Grant):
            is_durable = at not in self.full
            if is_durable:
                self.granted[at][effect.partition] = effect.slot, effect.generation
            return [(at, node.on_granted(effect, is_durable))]
        elif isinstance(effect, RecordComplete):
            if at not in self.full:
                node.replica.doubted -= effect.partitions
            node.background.rebuild.on_recorded()
        elif isinstance(effect, SendReply):
            return self._answer(at, effect)
        return []

    def _send(self, at: bytes, effect: SendToPeer) -> list[tuple[bytes, list[Any]]]:
        self.sent.append((effect.node, effect.message))
        self.on_sent(effect.message)
        if isinstance(effect.message, self.lost):
            return [(at, self.nodes[at].on_peer(effect.node, effect.message, None, self.now_ms))]
        to = at, effect.node, effect.message
        other = self.nodes[effect.node]
        out = other.on_request(to, effect.message, 0, self.now_ms, 0, effect.epoch)
        return [(effect.node, out)]

    def _answer(self, at: bytes, effect: SendReply) -> list[tuple[bytes, list[Any]]]:
        if effect.to == CLIENT:
            self.answers.append(effect.message)
            return []
        asker, _, request = effect.to
        reply = None if isinstance(effect.message, self.muted) else self.altered(effect.message)
        return [(asker, self.nodes[asker].on_peer(at, request, reply, self.now_ms))]

    def _publish(self, at: bytes, effect: Publish) -> list[tuple[bytes, list[Any]]]:
        is_durable = at not in self.full
        if is_durable:
            self.published.append((at, effect.slots))
            self.learn(at, View(slots=effect.slots))
        return [(at, self.nodes[at].on_published(is_durable))]

    def _log(self, at: bytes, record: Persist) -> list[Any]:
        rows = zip(record.partitions, record.keys, record.states, strict=True)
        for partition, key, held in rows:
            self.disks[at][partition].pop(key, None)
            if held is not None:
                self.disks[at][partition][key] = held
        node = self.nodes[at]
        return node.on_appended(record.position) + node.on_synced(record.position)
