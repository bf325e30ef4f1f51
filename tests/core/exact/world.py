"""A small simulator for the exact-key state machines, with a network, disks, clients and faults.

To print the events of a run, use `python -m tests.core.exact.world SEED [N]`.

All randomness comes from one generator, so a seed reproduces its run. Time is virtual and in ms.
The state machines are the real ones (core/exact/). The rest is minimal: nodes that host them,
clients that contact owners as a coordinator would, and gossip.

Logged records survive a kill, and fsynced records survive a power loss. In both cases some pending
records may survive too. A connection delivers messages in order, and a lost message ends it.
"""

import heapq
import random
import sys
from collections import Counter, deque
from functools import cache
from typing import Any
from unittest.mock import patch

from dynamo_ray.core.client.ids import IdGenerator
from dynamo_ray.core.exact import content, gc
from dynamo_ray.core.exact.gc_rules import Tombstones
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.vote_transfer import VoteTransfer
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import Slot, View, merge_views
from dynamo_ray.core.membership.ring import Member, partition_of
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.core.messages.effects import PersistVotes, Reply, Send, Wake
from dynamo_ray.core.messages.exact import ExactDone, Kind, Operate, Outcome
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import (
    Accept,
    RegistersTransferred,
    TransferRegisters,
    Vote,
    Voted,
)
from dynamo_ray.core.messages.repair import CommitTransfer, Offer, Offered, TransferCommitted
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.sim.checkers.linearizable import Finding, NoResult, Operation, check_history

TICK_MS = 200
PEER_MS = 400  # timeout of a request between nodes
TIMEOUT_MS = 1000  # timeout of a client operation
ID_RETENTION_MS = 400  # retention of ids and tombstones (a minute in production)
EPOCH_MS = 1_000_000  # wall time at the start of a run
OTHER = Refused(Code.OTHER_EPOCH, "other owners are known here")
NO_OFFER = Refused(Code.NOT_READY, "no such offer")


def allow_bulk_rounds(owner, is_allowed):
    """Unless allowed, treat every write and expiry as one that needs a Paxos round of its own."""
    proposer, rules = vars(owner.proposer), vars(owner._remover.rules)
    proposer.pop("_begin_bulk", None)
    rules.pop("expire", None)
    if not is_allowed:
        proposer["_begin_bulk"] = no_round
        rules["expire"] = no_tombstones


def no_round(*_):
    return None


def no_tombstones(*_):
    return Tombstones([], [], [], [], [], [])


@cache
def founded(n: int, spares: int, partitions: int, page_bytes: int) -> Placement:
    """Return the placement of a new cluster with `n` owners and `spares` nodes without slots."""
    settings = Settings(n, 1, 1, partitions, limits=Limits(batch_bytes=4 * page_bytes))
    nodes = [(b"node%04d" % i, f"n{i}", float(i < n)) for i in range(n + spares)]
    members = tuple(Member(node, name, weight=weight) for node, name, weight in nodes)
    return placed(ClusterConfig(b"c" * 16, "exact", settings, members), View())


class Process:
    """A simulated process that receives messages and can be paused or stopped."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        self.starts, self.is_up, self.paused_until = 0, True, 0.0

    def later(self, delay: float, what: Any, *args: Any) -> None:
        """Call `what` after `delay` ms, unless the process has stopped by then."""
        self.world.schedule(delay, self, self.starts, what, args)


class Node(Process):
    """A simulated storage node: the exact-key state machine with its log, view and transfers."""

    def __init__(self, world: World, node: bytes, placement: Placement) -> None:
        super().__init__(world, placement.config.members[int(node[4:])].name)
        self.node = node
        self.founded = placement
        self.saved = placement  # the placement as stored on disk
        self.disk: list[dict[bytes, bytes]] = [{} for _ in range(placement.ring.partitions)]
        self.granted: dict[int, tuple[int, int]] = {}
        self.is_new, self.unsure = True, set[int]()
        self.is_disk_bad = False
        self.start()

    def start(self) -> None:
        self.is_up, world = True, self.world
        rng = world.rng
        self.rate, self.offset = rng.uniform(0.991, 1.009), rng.randrange(10_000) - world.now
        self.placement = self.saved
        self.log: deque[PersistVotes] = deque()  # appended, but not yet fsynced
        self.is_syncing = self.is_log_shut = False
        self.asked: dict[int, tuple[bytes, Any]] = {}
        self.sessions: dict[int, tuple[int, int, bytes]] = {}
        self.moves: dict[int, Move] = {}
        settings = self.placement.config.settings
        self.owner = ExactOwner(self.node, settings, self.placement, [dict(of) for of in self.disk])
        self.do(self.owner.begin(self.placement, self.unsure, self.is_new))
        self.is_new = False
        allow_bulk_rounds(self.owner, world.has_bulk_rounds())
        self.owner.on_incarnation(world.unique(8))
        self.later(rng.uniform(1, TICK_MS), self.tick)

    @property
    def now_ms(self) -> int:
        """The time on this node's own clock, which drifts slightly."""
        return int(self.offset + self.world.now * self.rate) + 20_000

    def do(self, effects: list[Any]) -> None:
        """Perform the state machine's effects, and schedule an fsync if the log needs one."""
        for effect in effects:
            if isinstance(effect, PersistVotes):
                self.log.append(effect)
            elif isinstance(effect, Send):
                self.ask(effect.node, effect.message)
            elif isinstance(effect, Reply):
                self.world.answer(self, effect.to, effect.message)
            elif isinstance(effect, Wake):
                self.later(effect.after_ms, self.wake)
        if self.log and not self.is_syncing:
            self.is_syncing = True
            self.later(self.world.disk_delay(self), self.sync, self.log[-1].position)

    # ---- the disk

    def sync(self, position: int) -> None:
        """Fsync the log up to `position`, or report a failure if the disk is faulty."""
        self.is_syncing = False
        if self.is_disk_bad or self.is_log_shut:
            is_cut_back = not self.is_log_shut and self.world.rng.random() < 0.5
            self.is_log_shut = self.is_log_shut or not is_cut_back
            if is_cut_back:
                self.log.clear()
            self.left, self.log = list(self.log), deque()
            self.do(self.owner.on_failed(is_cut_back))
            return
        while self.log and self.log[0].position <= position:
            self.keep(self.log.popleft())
        self.do(self.owner.on_synced(position))

    def keep(self, record: PersistVotes) -> None:
        """Write a record to disk. A Paxos metadata record also clears its partition's doubt."""
        for partition, key, state in zip(
            record.partitions, record.keys, record.states, strict=True
        ):
            if key == META_KEY:
                self.unsure.discard(partition)
            if state is None:
                self.disk[partition].pop(key, None)
            else:
                self.disk[partition][key] = state

    def stop(self, kept: int) -> None:
        """Stop the node. The first `kept` records that were not fsynced still reach the disk."""
        self.starts += 1
        self.is_up = False
        for record in list(self.log)[:kept]:
            self.keep(record)

    # ---- requests

    def ask(self, node: bytes, message: Any) -> None:
        self.world.ask(self, node, message, self.on_peer)

    def on_peer(self, node: bytes, request: Any, reply: Any) -> None:
        """Handle the reply to a request, which is None after a timeout."""
        if isinstance(request, Offer | CommitTransfer | TransferRegisters):
            move = self.moves.get(request.partition)
            if move is not None:
                move.on_reply(request, reply)
        else:
            self.do(self.owner.on_peer(node, request, reply, self.now_ms))

    def on_request(self, to: Any, message: Any, epoch: bytes, left_ms: float) -> None:
        """Handle an incoming request, or refuse it if its epoch differs (rule same-ring)."""
        if isinstance(message, Offer | CommitTransfer | TransferRegisters):
            self.on_transfer(to, message)
            return
        if epoch != self.world.epoch(self.placement, message):
            self.world.answer(self, to, OTHER)
            self.world.exchange(self, to[0])
            return
        now_ms = self.now_ms
        self.do(self.owner.on_request(to, message, now_ms + int(left_ms), now_ms))

    def wake(self) -> None:
        self.do(self.owner.on_wake(self.now_ms))

    def tick(self) -> None:
        """Do the periodic work: tick the state machine, gossip, and start slot transfers."""
        world = self.world
        away = frozenset(n.node for n in world.nodes if not n.is_up)
        self.do(self.owner.on_tick(self.now_ms, world.wall_ms, away))
        world.gossip(self, world.rng.choice(world.members))
        if (
            self.placement.view.slots
            or self.placement.view.transfer_requests
            or self.placement.view.removals
        ):
            self.look_after_slots()
        self.later(TICK_MS, self.tick)

    # ---- membership

    def learn(self, view: View) -> None:
        """Merge `view` into this node's view, and save the result to disk after a delay."""
        placement = self.placement.learn(view)
        if placement is self.placement:
            return
        self.placement = placement
        for partition, (slot, generation) in list(self.granted.items()):
            if placement.view.generation(slot) >= generation:
                del self.granted[partition]
        self.do(self.owner.on_placement(placement))
        for move in list(self.moves.values()):
            if not move.is_publishing and not move.is_requested:
                move.end()
        self.later(self.world.rng.uniform(1, 300), self.save)

    def save(self) -> None:
        self.saved = self.placement

    def publish(self, slots: dict[int, Slot], then: Any) -> None:
        """Write new slot owners to disk, then add them to the view and call `then`."""
        self.later(self.world.disk_delay(self), self.published, slots, then)

    def published(self, slots: dict[int, Slot], then: Any) -> None:
        if self.is_disk_bad:
            then(False)
            return
        view = View(slots=slots)
        self.saved = self.placement.learn(view)
        self.world.note(f"{self.name} publishes {self.world.format_slots(slots)}")
        self.learn(view)
        then(True)
        for member in self.world.members:
            self.world.gossip(self, member)

    def look_after_slots(self) -> None:
        """Publish inherited slots and cancelled transfers, and start the requested transfers."""
        placement = self.placement
        due = dict(placement.cancellations(self.node))
        for slot, own in placement.inherited(self.node).items():
            if placement.view.slots.get(slot) != own:
                due[slot] = own
        if due and self.world.rng.random() < 0.5:
            self.publish(due, lambda is_durable: None)
        for slot, transfer_request in placement.requested(self.node).items():
            partition = slot // placement.ring.copies
            if slot not in due and partition not in self.moves:
                self.moves[partition] = Move(self, partition, slot, transfer_request)

    # ---- receiving slots

    def on_transfer(self, to: Any, message: Any) -> None:
        """Handle a message of an incoming slot transfer, as transfer/target.py does."""
        partition = message.partition
        session = self.sessions.get(partition)
        if partition in self.placement.owned(self.node):
            self.world.answer(self, to, NO_OFFER)
        elif isinstance(message, Offer):
            if self.granted.get(partition, (message.slot, 0))[0] != message.slot:
                self.world.answer(self, to, NO_OFFER)
                return
            token = self.world.unique(8)
            self.sessions[partition] = message.slot, message.generation, token
            self.world.answer(self, to, Offered(token))
        elif session is None or session[2] != message.token:
            self.world.answer(self, to, NO_OFFER)
        elif isinstance(message, TransferRegisters):
            self.do(self.owner.on_transfer_registers(to, message, *session[:2]))
        else:
            self.granted[partition] = session[:2]
            self.later(
                self.world.disk_delay(self), self.world.answer, self, to, TransferCommitted()
            )


class Move:
    """The source's side of one slot transfer, simplified from transfer/source.py."""

    def __init__(self, source: Node, partition: int, slot: int, transfer_request: Any) -> None:
        self.source, self.partition, self.slot, self.transfer_request = (
            source,
            partition,
            slot,
            transfer_request,
        )
        self.token = b""
        self.gift: VoteTransfer | None = None
        self.is_closed = self.is_publishing = False
        self.since = source.world.now
        self.ask(Offer(partition, slot, transfer_request.generation + 1))

    @property
    def is_requested(self) -> bool:
        return (
            self.source.placement.requested(self.source.node).get(self.slot)
            == self.transfer_request
        )

    def ask(self, question: Any) -> None:
        self.source.ask(self.transfer_request.target, question)

    def on_reply(self, request: Any, reply: Any) -> None:
        """Handle the target's reply by taking the next step of the transfer, or by ending it."""
        source = self.source
        if self.is_publishing or getattr(request, "token", self.token) != self.token:
            return
        if isinstance(reply, Offered):
            self.token = reply.token
            page_bytes = source.placement.config.settings.limits.batch_bytes // 4
            self.gift = VoteTransfer(source.owner.acceptor, self.partition, page_bytes)
            self.ask(self.gift.next(self.token, False))
        elif isinstance(reply, RegistersTransferred) and self.gift is not None:
            self.gift.on_page_reply(request, reply)
            if self.gift.is_complete:
                self.ask(
                    CommitTransfer(
                        self.partition, self.slot, self.transfer_request.generation + 1, self.token
                    )
                )
                return
            if self.gift.is_caught_up:
                self.close()
            self.ask(self.gift.next(self.token, self.is_closed))
        elif isinstance(reply, TransferCommitted):
            self.is_publishing = True
            source.world.count["committed"] += 1
            slot = Slot(self.transfer_request.generation + 1, self.transfer_request.target)
            source.publish({self.slot: slot}, self.on_published)
        else:
            self.end()

    def close(self) -> None:
        """Stop voting for the partition at the source."""
        if not self.is_closed:
            self.is_closed = True
            self.source.owner.acceptor.closed |= {self.partition}

    def on_published(self, is_durable: bool) -> None:
        self.end()

    def end(self) -> None:
        """End the transfer after success or failure, and reopen the partition."""
        if self.gift is not None:
            self.gift.end()
        self.source.owner.acceptor.closed -= {self.partition}
        if self.source.moves.get(self.partition) is self:
            del self.source.moves[self.partition]


class Client(Process):
    """A client that sends random requests in sequence and contacts owners like a coordinator."""

    def __init__(self, world: World, number: int) -> None:
        super().__init__(world, f"c{number}")
        self.number, self.placement = number, world.founded
        self.left, self.clock = world.operations, IdGenerator(b"c%04d" % number)
        self.first_owner = world.rng.choice([0, 0, number])  # so that some proposers compete
        self.skew = world.rng.choice([0, 0, 0, -300, 300])
        self.seen: dict[bytes, int] = {}
        self.is_done, self.missed = False, 0
        self.later(world.rng.uniform(0, 100), self.next)

    def learn(self, view: View) -> None:
        self.placement = self.placement.learn(view)

    @property
    def wall_ms(self) -> int:
        return self.world.wall_ms + self.skew

    def next(self) -> None:
        """Send the next random operations, in one request for each set of owners, or finish."""
        if not self.left:
            self.is_done = True
            return
        self.left -= 1
        self.open = self.world.rng.randint(1, self.world.max_batch)
        by_epoch: dict[bytes, list[ClientOperation]] = {}
        for one in [ClientOperation(self) for _ in range(self.open)]:
            by_epoch.setdefault(self.placement.ring.epoch_of(one.partition), []).append(one)
        for batch in by_epoch.values():
            self.send(batch)

    def send(self, batch: list[ClientOperation]) -> None:
        """Send operations to the next running owner. Each of them handles its own result."""
        world, first = self.world, batch[0]
        owners = self.placement.ring.owners(first.partition)
        up = [owner for owner in owners if world.node(owner).is_up] or owners
        owner = up[(self.first_owner + first.tries) % len(up)]
        rows = [(one.row[0], one.partition, *one.row[1:], one.id) for one in batch]
        request = Operate(*map(list, zip(*rows, strict=True)), self.clock.settled_ms, first.is_open)

        def on_reply(node: bytes, request: Operate, reply: Any) -> None:
            for at, one in enumerate(batch):
                one.on_reply(at, reply)

        left_ms = first.until - world.now
        world.ask(self, owner, request, on_reply, min(left_ms, world.patience), left_ms)

    def on_finished(self, is_answered: bool) -> None:
        """Count a finished operation. After the last open one, schedule the next request."""
        self.world.count["answered" if is_answered else "unanswered"] += 1
        self.missed = 0 if is_answered else self.missed + 1
        if self.missed == 3:
            self.left = 0
        self.open -= 1
        if not self.open:
            self.later(self.world.rng.choice(self.world.pauses_ms), self.next)


class ClientOperation:
    """One random operation of a client, which is retried alone until its deadline."""

    def __init__(self, client: Client) -> None:
        self.client, world, rng = client, client.world, client.world.rng
        key = rng.choice(world.keys)
        kind = rng.choices([Kind.GET, Kind.PUT, Kind.DELETE, Kind.ADD], world.weights)[0]
        value = b"%d" % world.number() if kind is Kind.PUT else b"1" if kind is Kind.ADD else None
        condition = None
        if kind in (Kind.PUT, Kind.DELETE) and rng.random() < 0.7:
            condition = 0 if rng.random() < 0.4 else client.seen.get(key, 0)
        ttl = rng.choice([100, 600]) if kind is Kind.PUT and world.has_ttls else 0
        if rng.random() < 0.7:
            ttl = 0
        self.row = key, kind, value, condition, ttl
        self.partition = partition_of(key, client.placement.ring.partitions)
        self.record = [world.now, None, NoResult.UNKNOWN, None, None]
        world.history[key].append((client, self.row, self.record))
        self.begun: list[bytes] = []
        self.id = self.new_id() if kind is not Kind.GET else b""
        self.until, self.tries, self.is_open = world.now + TIMEOUT_MS, 0, False

    def new_id(self) -> bytes:
        """Mark the operation's previous id as finished, and return a new one."""
        self.client.clock.end(self.begun)
        self.begun = self.client.clock.begin(self.client.wall_ms, 1)
        return self.begun[0]

    def retry(self) -> None:
        self.tries += 1
        if self.until - self.client.world.now < 5:
            self.end(NoResult.UNKNOWN if self.is_open else NoResult.NOT_DONE)
        else:
            self.client.send([self])

    def on_reply(self, at: int, reply: Any) -> None:
        """Finish or retry the operation, which had the index `at` in its request."""
        client, world = self.client, self.client.world
        if reply is None:
            self.is_open = bool(self.id)
            self.retry()
            return
        if isinstance(reply, ExactDone):
            client.clock.learn(reply.clock, client.wall_ms)
            code = {row: code for row, code, *_ in reply.failures}.get(at)
            if code is None:
                client.seen[self.row[0]] = reply.versions[at]
                self.end(Outcome(reply.outcomes[at]), reply.versions[at], reply.values[at])
                return
            if code == Code.EXPIRED:
                if self.is_open:
                    self.end(NoResult.UNKNOWN)
                    return
                world.count["too late"] += 1
                self.id = self.new_id()
            elif code == Code.UNKNOWN:
                self.is_open = bool(self.id)
        client.later(world.rng.uniform(1, 30), self.retry)

    def end(self, end: Any, version: int | None = None, shown: bytes | None = None) -> None:
        """Record the operation's outcome in the history."""
        client = self.client
        self.record[1:] = [client.world.now, end, version, shown]
        client.world.note(f"{client.name} {format_operation(self.row)}: {end} {version} {shown}")
        client.clock.end(self.begun)
        client.on_finished(not isinstance(end, NoResult))


def format_operation(row: Any) -> str:
    key, kind, value, condition, ttl = row
    text = f"{kind.name.lower()} {key.decode()} {'' if value is None else value.decode()}"
    if condition is not None:
        text += f" if {condition}"
    return text + (f" for {ttl}" if ttl else "")


class World:
    """One random run: virtual time, the network, nodes, clients and faults."""

    weights = 3, 4, 1.5, 3  # of gets, puts, deletes and additions
    pauses_ms = 0, 1, 20, 100  # between a client's operations

    def __init__(
        self, seed: int, n: int = 3, tells: bool = False, kinds: Any = None, faults: int = 12
    ) -> None:
        self.rng = rng = random.Random(seed)
        self.seed, self.max_batch = seed, (1, 2, 4)[seed % 3]
        self.now, self.events, self.last = 0.0, list[Any](), 0
        self.event_log = list[str]() if tells else None
        self.count: Counter[str] = Counter()
        self.apart: frozenset[Any] = frozenset()
        self.answers = set[int]()
        self.arrivals: dict[Any, list[float]] = {}  # last arrival time per connection
        self.loss = rng.choice([0, 0, 0.03, 0.1])
        self.slow = rng.choice([0, 0.02, 0.1])
        self.disk_ms = rng.choice([0.3, 0.3, 3, 30])
        self.patience = rng.choice([60, 300, 2000])
        self.has_ttls = rng.random() < 0.2
        self.talks = rng.choice([1, 1, 0.3, 0.05])
        rng.random()
        self.checks_epochs = True  # if False, two owners of one slot may both be asked
        self.operations = rng.choice([4, 8, 12])
        self.copies = n
        self.replaced: set[bytes] = set()
        partitions = rng.choice([1, 1, 2])
        spares = rng.choice([1, 2])
        self.founded = founded(n, spares, partitions, rng.choice([1, 150, 10_000]))
        self.keys = [b"k", b"l", b"m", b"n"][: rng.choice([1, 1, 2, 4])]
        self.history: dict[bytes, list[Any]] = {key: [] for key in self.keys}
        self.nodes = list[Node]()
        self.members: list[Any] = []
        for member in self.founded.config.members:
            self.nodes.append(Node(self, member.node, self.founded))
        self.clients = [Client(self, number) for number in range(rng.choice([1, 2, 3, 4]))]
        self.members = [*self.nodes, *self.clients]
        if kinds is None:
            kinds = rng.choice(PROFILES).split() if rng.random() < 0.7 else rng.sample(FAULTS, 3)
        if n == 1:  # the only copy must not be lost
            kinds = [kind for kind in kinds if kind not in ("disk", "damage", "replace")] or [
                "kill"
            ]
        self.ends_at = rng.choice([300, 800, 2000])
        for _ in range(rng.randint(0, faults)):
            what = getattr(self, "fault_" + rng.choice(kinds))
            self.schedule(rng.uniform(5, self.ends_at), None, 0, what, ())

    # ---- helpers

    def has_bulk_rounds(self) -> bool:
        """Decide whether a starting node proposes bulk rounds. By seed, all, none or some do."""
        return self.rng.random() < 0.5 if self.seed % 4 == 3 else self.seed % 4 < 2

    def node(self, node: bytes) -> Node:
        return self.nodes[int(node[4:])]

    def number(self) -> int:
        self.last += 1
        return self.last

    def unique(self, size: int) -> bytes:
        return self.number().to_bytes(size, "big")

    @property
    def wall_ms(self) -> int:
        return EPOCH_MS + int(self.now)

    def disk_delay(self, node: Node) -> float:
        return self.disk_ms * self.rng.uniform(0.5, 2)

    def note(self, line: str) -> None:
        if self.event_log is not None:
            self.event_log.append(f"{self.now:7.1f}  {line}")

    def format_slots(self, slots: dict[int, Slot]) -> str:
        return ", ".join(
            f"slot {slot} is {self.node(own.owner).name}'s in {own.generation:#x}"
            for slot, own in slots.items()
        )

    def schedule(
        self, delay: float, process: Any, starts: int | None, what: Any, args: Any
    ) -> None:
        self.last += 1
        heapq.heappush(self.events, (self.now + delay, self.last, process, starts, what, args))

    # ---- the network

    def epoch(self, placement: Placement, message: Any) -> bytes:
        """Return the epoch of the message's partition, or b"" if epoch checks are disabled."""
        if not self.checks_epochs:
            return b""
        partitions = getattr(message, "partitions", None) or [message.partition]
        return placement.ring.epoch_of(partitions[0])

    def carry(self, source: Any, target: Any, what: Any, *args: Any) -> None:
        """Send one message with a random delay. If it is lost, the connection is reset."""
        rng = self.rng
        last = self.arrivals.setdefault((source, target), [0.0])
        if (source in self.apart) != (target in self.apart) or rng.random() < self.loss:
            self.arrivals[source, target] = [0.0]
            return
        delay = rng.uniform(0.2, 2)
        if rng.random() < self.slow:
            delay *= rng.choice([20, 300])
        last[0] = max(last[0] + 0.001, self.now + delay)
        self.schedule(last[0] - self.now, target, None, what, args)

    def ask(
        self,
        source: Any,
        node: bytes,
        message: Any,
        then: Any,
        wait: float = PEER_MS,
        left: float = 0,
    ) -> None:
        """Send a request, and call `then` with its answer, or with None after `wait` ms."""
        if isinstance(message, Accept):
            self.count["accepts of several keys" if message.keys[1:] else "accepts of one key"] += 1
        call = self.number()
        calls = source.__dict__.setdefault("calls", {})
        calls[call] = node, message, then
        source.later(wait, self.hang_up, source, call)
        epoch = (
            b""
            if isinstance(message, Offer | CommitTransfer | TransferRegisters)
            else self.epoch(source.placement, message)
        )
        to, target = (source, source.starts, call), self.node(node)
        if self.event_log is not None:
            self.note(f"{source.name} > {target.name}: {brief(message)}")
        self.carry(source, target, target.on_request, to, message, epoch, left)

    def hang_up(self, source: Any, call: int) -> None:
        if call in source.calls:
            node, message, then = source.calls.pop(call)
            then(node, message, None)

    def answer(self, node: Node, to: Any, message: Any) -> None:
        """Send the answer to a request. It is dropped if the requester has restarted since."""
        source, starts, call = to
        assert call not in self.answers, f"{node.name} answered twice: {brief(message)}"
        self.answers.add(call)
        if self.event_log is not None:
            self.note(f"{source.name} < {node.name}: {brief(message)}")
        self.carry(node, source, self.answered, source, starts, call, message)

    def answered(self, source: Any, starts: int, call: int, message: Any) -> None:
        if source.starts == starts and call in source.calls:
            node, request, then = source.calls.pop(call)
            then(node, request, message)

    def gossip(self, node: Any, other: Any) -> None:
        """Exchange views between two members, with this run's gossip probability."""
        if self.talks == 1 or self.rng.random() < self.talks:
            self.exchange(node, other)

    def exchange(self, node: Any, other: Any) -> None:
        if other is not node and other.placement.view is not node.placement.view:
            self.carry(node, other, other.learn, node.placement.view)
            self.carry(other, node, node.learn, other.placement.view)

    # ---- running

    def run(self) -> str:
        """Run the clients with faults and then without. Return the violation found, or ""."""
        with (
            patch.object(content, "ID_RETENTION_MS", ID_RETENTION_MS),
            patch.object(gc, "ID_RETENTION_MS", ID_RETENTION_MS),
        ):
            return self.run_through()

    def run_through(self) -> str:
        self.schedule(self.ends_at, None, 0, self.end_phase, ())
        self.go_on()
        self.heal()
        still = max(one.paused_until for one in self.members) - self.now
        self.schedule(max(still, 0) + 50, None, 0, self.end_phase, ())
        self.go_on()
        until = self.now + 4000
        while self.now < until and not self.is_calm():
            self.schedule(200, None, 0, self.end_phase, ())
            self.go_on()
        if lacking := self.lacking():
            self.count["lost"] += lacking == "lost"
            return self.judged() or lacking.removeprefix("lost")
        for client in self.clients:
            # One proposer only: skews above the ids' retention can make a contended write unknown.
            client.left, client.is_done, client.first_owner = 2, False, 0
            client.later(1, client.next)
        begun = self.now
        self.schedule(1, None, 0, self.end_phase, ())
        self.go_on()
        return self.judged() or self.unanswered(begun)

    def end_phase(self) -> None:
        """End the current phase as soon as all clients are done."""
        self.is_ending = True

    def is_calm(self) -> bool:
        """Return whether all owners vote, all views are equal, and no slot is moving."""
        ring = self.founded.learn(self.view).ring
        if any(len(self.sure(ring, one)) < ring.copies for one in range(ring.partitions)):
            return False
        views = [one.placement.view for one in self.members if one.is_up]
        return all(view == views[0] for view in views) and not any(n.moves for n in self.nodes)

    def sure(self, ring: Any, partition: int) -> list[str]:
        """Return the names of the partition's owners that are running and able to vote."""
        owners = [self.node(owner) for owner in ring.owners(partition)]
        return [n.name for n in owners if n.is_up and n.owner.acceptor.votes_for(partition)]

    def go_on(self) -> None:
        """Process events until the phase has ended and all clients are done."""
        self.is_ending = False
        while not (self.is_ending and all(one.is_done for one in self.clients)):
            self.now, _, process, starts, what, args = event = heapq.heappop(self.events)
            if process is not None:
                if (starts is not None and starts != process.starts) or not process.is_up:
                    continue
                if process.paused_until > self.now:
                    heapq.heappush(self.events, (process.paused_until, *event[1:]))
                    continue
            what(*args)

    def heal(self) -> None:
        """End all faults, and restart the stopped nodes that were not replaced."""
        self.note("all is well from now on")
        self.apart, self.loss, self.slow, self.disk_ms = frozenset(), 0, 0, 0.3
        self.patience, self.talks = TIMEOUT_MS, 1
        view = self.view
        for node in self.nodes:
            node.is_disk_bad = False
            if node.is_log_shut and node.is_up:
                node.stop(0)
            if not node.is_up and node.node not in view.removals:
                node.start()

    @property
    def view(self) -> View:
        """The merge of the views of all nodes."""
        view = View()
        for node in self.nodes:
            view = merge_views(view, node.placement.view if node.is_up else node.saved.view)
        return view

    def judged(self) -> str:
        """Check each key's history for linearizability. Return the first violation, or ""."""
        for key, history in self.history.items():
            judgement = check_history(
                Operation(
                    client.name, kind, called, answered, value, condition, ttl, end, version, shown
                )
                for client, (_, kind, value, condition, ttl), (
                    called,
                    answered,
                    end,
                    version,
                    shown,
                ) in history
            )
            if judgement.finding is Finding.WRONG:
                return f"{key!r}: {judgement.text}"
            self.count["undecided"] += judgement.finding is Finding.UNDECIDED
        return ""

    def lacking(self) -> str:
        """Describe the owners that still cannot vote after all faults have ended.

        Return "lost" if too few voting owners remain for recovery, and "" if nothing is stuck.
        """
        ring = self.founded.learn(self.view).ring
        for partition in range(ring.partitions):
            sure = self.sure(ring, partition)
            if len(sure) < ring.copies - ring.copies // 2 and ring.copies > 1:
                return "lost"
            if len(sure) < ring.copies and not any(partition in n.moves for n in self.nodes):
                owners = [self.node(owner).name for owner in ring.owners(partition)]
                return f"stuck: only {sure} of {owners} vote"
        return ""

    def unanswered(self, begun: float) -> str:
        """Describe an operation started at or after `begun` that got no answer, or return ""."""
        for history in self.history.values():
            for client, row, (called, _, end, _, _) in history:
                if called >= begun and isinstance(end, NoResult):
                    return f"stuck: {client.name} has no answer to {format_operation(row)}"
        return ""

    # ---- faults and operator actions

    def stop(self, node: Node, kept: int, for_ms: float | None = None) -> None:
        node.stop(kept)
        if for_ms is None:
            for_ms = self.rng.uniform(1, self.rng.choice([20, 500]))
        self.schedule(for_ms, None, 0, self.start_again, (node, node.starts))

    def start_again(self, node: Node, starts: int) -> None:
        if node.starts == starts and not node.is_up:
            self.note(f"{node.name} starts")
            node.start()

    def one_that_runs(self) -> Node | None:
        node = self.rng.choice(self.nodes)
        return node if node.is_up else None

    def fault_kill(self) -> None:
        """Kill a random node, keeping a random prefix of its unsynced records."""
        if node := self.one_that_runs():
            self.note(f"{node.name} is killed")
            self.stop(node, self.rng.randint(0, len(node.log)))

    def fault_power(self) -> None:
        if node := self.one_that_runs():
            self.note(f"{node.name} loses its power")
            self.stop(node, 0)

    def fault_all_power(self) -> None:
        self.note("all lose their power")
        for node in self.nodes:
            if node.is_up:
                self.stop(node, 0, 1 + 50 * self.rng.random())

    def fault_append(self) -> None:
        """Make a random node's disk fail all writes for a while."""
        if node := self.one_that_runs():
            self.note(f"the disk of {node.name} takes nothing")
            node.is_disk_bad = True
            self.schedule(self.rng.uniform(5, 200), None, 0, self.repair, (node,))

    def repair(self, node: Node) -> None:
        """End a disk fault. Restart the node if its log could not be truncated."""
        node.is_disk_bad = False
        if node.is_log_shut and node.is_up:
            node.stop(0)
            for record in node.left[: self.rng.randint(0, len(node.left))]:
                node.keep(record)
            self.stop(node, 0)

    def fault_disk(self) -> None:
        """Restart a random node with an empty disk."""
        if node := self.one_that_runs():
            self.note(f"{node.name} loses its disk")
            self.stop(node, 0)
            node.disk = [{} for _ in node.disk]
            node.saved, node.granted = self.founded, {}

    def fault_damage(self) -> None:
        """Restart a random node with one partition doubted and some of its registers lost."""
        if node := self.one_that_runs():
            self.stop(node, 0)
            partition = self.rng.randrange(len(node.disk))
            self.note(f"partition {partition} of {node.name} is damaged")
            for key in list(node.disk[partition]):
                if self.rng.random() < 0.5:
                    del node.disk[partition][key]
            node.unsure.add(partition)

    def fault_pause(self) -> None:
        process = self.rng.choice(self.members)
        process.paused_until = self.now + self.rng.uniform(10, 900)
        self.note(f"{process.name} stands still until {process.paused_until:.0f}")

    def fault_cut(self) -> None:
        """Cut some members off from the others for a while."""
        self.apart = frozenset(
            self.rng.sample(self.members, self.rng.randint(1, min(4, len(self.members) - 1)))
        )
        self.note(f"cut off: {sorted(one.name for one in self.apart)}")
        self.schedule(self.rng.uniform(5, 400), None, 0, self.join, (self.apart,))

    def join(self, apart: Any) -> None:
        if self.apart == apart:
            self.apart = frozenset()
            self.note("nobody is cut off")

    def fault_transfer(self) -> None:
        """Issue a random transfer request, which may also cancel an earlier one."""
        rng, view = self.rng, self.view
        ring = self.founded.learn(view).ring
        slot = rng.randrange(len(ring.slots))
        owners = ring.owners(slot // ring.copies)
        free = [n for n in self.nodes if n.node not in owners and n.node not in view.removals]
        informed = self.node(ring.slots[slot]) if rng.random() < 0.7 else rng.choice(self.nodes)
        to = rng.choice(free if free and rng.random() < 0.8 else self.nodes)
        if informed.is_up and to.node not in view.removals:
            self.note(f"slot {slot} should go to {to.name}, says {informed.name}")
            requested = informed.placement.with_transfer_requests([(slot, to.node)], self.unique(8))
            informed.learn(requested)

    def fault_replace(self) -> None:
        """Replace a random owner, which may be dead or still running, with a spare node.

        With N = 2, the owner is always stopped first. A recovering acceptor can consult only one
        other owner, so two running owners that are replaced at once could decide a value without
        their recovering acceptors.
        """
        rng, view = self.rng, self.view
        owners = set(self.founded.learn(view).ring.slots)
        free = [n for n in self.nodes if n.node not in owners and n.node not in view.removals]
        if not free:
            return
        replacement, before = rng.choice(free), self.node(rng.choice(sorted(owners)))
        if len(self.replaced | {before.node}) > len(self.nodes) - self.copies:
            return
        informed = replacement if rng.random() < 0.7 else rng.choice(self.nodes)
        if not informed.is_up:
            return
        ends = rng.random() < 0.5
        if self.copies == 2:
            if before is informed:
                return
            before.stop(0)  # also cancels a scheduled restart
        elif ends and before.is_up and before is not informed:
            before.stop(0)
        state = "lives" if before.is_up else "died"
        self.note(f"{replacement.name} replaces {before.name}, which {state}, says {informed.name}")
        self.replaced.add(before.node)
        informed.learn(View(removals={before.node: replacement.node}))


FAULTS = [name[6:] for name in vars(World) if name.startswith("fault_")]
PROFILES = [  # a few fault types per run find more bugs than all at once
    "transfer",
    "transfer cut",
    "transfer kill power",
    "transfer replace cut",
    "transfer damage disk",
    "replace cut",
    "replace replace power cut",
    "disk cut",
    "damage kill",
    "replace transfer kill",
    "power all_power",
    "append power",
    "kill pause",
    "cut pause",
]


def brief(message: Any) -> str:
    """Format a message as one short line for the event log."""
    name = type(message).__name__
    if isinstance(message, Vote):
        asked = zip(
            message.keys, message.ballots, message.contents, message.acceptor_ids, strict=True
        )
        rows = [
            f"{key.decode()} {ballot(b)} {'' if c is None else c[:1] + c[-3:]} {ids(under)}"
            for key, b, c, under in asked
        ]
    elif isinstance(message, Accept):
        sent = zip(message.keys, message.ballots, message.contents, message.bases, strict=True)
        rows = [
            f"{key.decode()} {ballot(b)} {c[:1] + c[-3:]} {'' if base is None else ballot(base)}"
            for key, b, c, base in sent
        ]
    elif isinstance(message, Voted):
        told = zip(
            message.done, message.accepted, message.promised, message.acceptor_ids, strict=True
        )
        rows = [f"{d} has {ballot(a)} promised {ballot(p)} {ids(li)}" for d, a, p, li in told]
    else:
        return f"{message}"[:300]
    return f"{name} {'; '.join(rows)}"


def ballot(data: bytes) -> str:
    """Format a ballot as `number.node@acceptor_ids`."""
    if not data:
        return "-"
    node = data[-4:].decode("ascii", "replace").lstrip("0") or "0"
    return f"{int.from_bytes(data[-16:-8], 'big')}.n{node}@{ids(data[:-16])}"


def ids(data: bytes) -> str:
    """Format the acceptor ids of a partition as comma-separated `number.id` pairs."""
    each = [data[at : at + 12] for at in range(0, len(data), 12)]
    return ",".join(f"{int.from_bytes(o[:4], 'big')}.{int.from_bytes(o[4:], 'big')}" for o in each)


if __name__ == "__main__":
    world = World(int(sys.argv[1]), int((sys.argv[2:] or ["3"])[0]), tells=True)
    fault = world.run()
    print(*(world.event_log or ()), fault or "all is well", dict(world.count), sep="\n")
