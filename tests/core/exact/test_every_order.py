"""Exhaustive search over the orders of messages, fsyncs, ticks and view changes for exact keys.

There are four short cases, each with three owners, one key and one final read. Together they have
more than 10^17 orders, which share about 300,000 states.

The search checks that a read returns every acknowledged write, and that two nodes never vote in the
same acceptor id of a slot. If a safety rule is disabled, it finds an order that violates this.

Further cases run bulk rounds, also with two proposers. Instead of reading once, they check after
every event what a prepare at each majority would find.

An event affects one node, and its result depends only on that node's state. So each pair of state
and event runs once, on a copy of the real state machines, and the search itself works on their
indexes. Messages can be reordered or delayed forever. Only one case retries a refused round;
test_world.py covers retries with random runs.
"""

import io
import pickle
from collections import deque
from collections.abc import Callable, Collection, Iterator
from enum import Enum
from functools import partial
from itertools import combinations
from typing import Any, ClassVar, NamedTuple

import pytest

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import acceptor_id_of
from dynamo_ray.core.exact.content import decode_content
from dynamo_ray.core.exact.due_index import DueIndex
from dynamo_ray.core.exact.gc import GarbageCollector
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.proposer import PaxosPhase
from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.core.exact.vote_transfer import VoteTransfer
from dynamo_ray.core.membership.membership import Slot, View
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import PersistVotes, Reply, Send
from dynamo_ray.core.messages.exact import Kind, Operate
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.messages.paxos import (
    Accept,
    Forget,
    RecoverRegisters,
    TransferRegisters,
    Vote,
    Voted,
)
from tests.core.exact.breaks import BREAKS, BULK_BREAKS
from tests.core.exact.world import allow_bulk_rounds, founded

FOUNDED = founded(3, 1, 1, 10_000)
NODES = [member.node for member in FOUNDED.config.members]
SPARE = 3  # owns nothing at first; 0, 1 and 2 are the owners
CLIENT = -1
FIRST, WRITE, READ = 0, 1, 2  # the client's operations, in order
ID = bytes(7) + b"\1" + b"calls"
RIVAL = 3  # a conditional put at another proposer
PUT_ID = bytes(7) + b"\2" + b"calls"  # later than ID
NEVER_MS = 1 << 40
LATER_MS = 1 << 30  # a time at which tombstones may be removed
Event = tuple[Any, ...]  # (node number, method name, *arguments)


class Node:
    """One node with its state machine, disk and view. `out` collects the events that it causes."""

    has_bulk_rounds = False

    def __init__(self, number: int) -> None:
        self.number, self.me, self.placement = number, NODES[number], FOUNDED
        self.starts = self.questions = 0
        self.disk: dict[bytes, bytes] = {}
        self.out: list[Event] = []
        self.start(is_new=True)
        if self.log:
            self.sync()

    def start(self, is_new: bool = False) -> None:
        self.starts += 1
        self.log: list[PersistVotes] = []
        self.calls: dict[int, tuple[bytes, Any]] = {}
        self.gift: VoteTransfer | None = None
        settings = self.placement.config.settings
        self.owner = ExactOwner(self.me, settings, self.placement, [dict(self.disk)])
        self.do(self.owner.begin(self.placement, is_new=is_new))
        allow_bulk_rounds(self.owner, self.has_bulk_rounds)
        self.owner.on_incarnation(b"life %d.%d" % (self.number, self.starts))

    def do(self, effects: list[Any]) -> None:
        for effect in effects:
            if isinstance(effect, PersistVotes):
                self.log.append(effect)
            elif isinstance(effect, Send):
                self.ask(effect.node, effect.message)
            elif isinstance(effect, Reply) and not is_refusal(effect.message):
                source, call = effect.to
                self.out.append((source, "on_answer", call, effect.message))

    def ask(self, node: bytes, message: Any) -> None:
        self.questions += 1
        self.calls[self.questions] = node, message
        to, epoch = (self.number, self.questions), self.placement.ring.epoch_of(0)
        self.out.append((NODES.index(node), "on_question", to, message, epoch))

    def tell(self, *others: int) -> None:
        self.out += [(other, "learn", self.placement.view) for other in others]

    # ---- events

    def operate(self, which: int, kind: Kind, value: bytes | None = None) -> None:
        """Start a client operation with a higher ballot than the earlier operations had."""
        self.owner.proposer._number = 10 * which
        id_ = b"" if kind is Kind.GET else ID + (value or b"-").ljust(3)
        request = Operate([b"k"], [0], [kind], [value], [None], [0], [id_])
        self.do(self.owner.on_request((CLIENT, which), request, NEVER_MS, 0))

    def put(
        self,
        which: int,
        value: bytes,
        counter: int,
        condition: int | None = None,
        key: bytes = b"k",
    ) -> None:
        """Start a put. If it needs a new ballot, that has a counter above `counter`."""
        self.owner.proposer._number = max(counter, self.owner.proposer._number)
        request = Operate(
            [key], [0], [Kind.PUT], [value], [condition], [0], [PUT_ID + value.ljust(3)]
        )
        self.do(self.owner.on_request((CLIENT, which), request, NEVER_MS, 0))

    def on_question(self, to: Any, message: Any, epoch: bytes) -> None:
        if isinstance(message, TransferRegisters):
            self.do(self.owner.on_transfer_registers(to, message, 0, 1))
        elif epoch == self.placement.ring.epoch_of(0):
            self.do(self.owner.on_request(to, message, NEVER_MS, 0))

    def on_answer(self, call: int, reply: Any) -> None:
        node, request = self.calls.pop(call)
        if isinstance(request, TransferRegisters):
            self.go_on_giving(request, reply)
        else:
            self.do(self.owner.on_peer(node, request, reply, 0))

    def sync(self) -> None:
        """Fsync all logged records and report that to the state machine."""
        for record in self.log:
            for key, register in zip(record.keys, record.states, strict=True):
                if register is None:
                    self.disk.pop(key, None)
                else:
                    self.disk[key] = register
        position, self.log = self.log[-1].position, []
        self.do(self.owner.on_synced(position))

    def tick(self) -> None:
        self.do(self.owner.on_tick(0, LATER_MS, frozenset()))

    def wake(self) -> None:
        """Retry the rounds that have been refused."""
        if self.owner.proposer._backoffs:
            self.do(self.owner.on_wake(1000))

    def lose_power(self) -> None:
        self.start()

    def lose_disk(self) -> None:
        self.disk = {}
        self.start()

    def learn(self, view: View) -> None:
        self.placement = placement_of(self.placement.learn(view))
        self.do(self.owner.on_placement(self.placement))

    def replace(self, before: int) -> None:
        """Make this node the replacement of node `before`, which keeps running uninformed."""
        self.learn(View(removals={NODES[before]: self.me}))
        self.learn(View(slots=self.placement.inherited(self.me)))
        self.tell(*{0, 1, 2} - {before})

    def give(self) -> None:
        """Start moving this node's slot to the spare node."""
        self.gift = VoteTransfer(self.owner.acceptor, 0, 10_000)
        self.ask(NODES[SPARE], self.gift.next(b"token", False))

    def go_on_giving(self, page: TransferRegisters, reply: Any) -> None:
        assert self.gift is not None
        self.gift.on_page_reply(page, reply)
        if self.gift.is_complete:
            self.learn(View(slots={0: Slot(1, NODES[SPARE])}))
            self.gift.end()
            self.gift, self.owner.acceptor.closed = None, frozenset()
            self.tell(1, 2, SPARE)
        else:
            self.owner.acceptor.closed = frozenset([0])
            self.ask(NODES[SPARE], self.gift.next(b"token", True))

    # ---- properties that the search uses

    @property
    def due(self) -> Iterator[str]:
        """Yield the names of the local events that can happen next: an fsync or a tick."""
        if self.log:
            yield "sync"
        if self.owner.acceptor.without_votes - self.owner._recovery._recoveries.keys():
            yield "tick"

    @property
    def head(self) -> Any:
        """Return the (slot, acceptor id) in which this node votes, or None if it cannot vote."""
        acceptor = self.owner.acceptor
        slot, _ = acceptor.slot_of(0) or (0, 0)
        return (
            (slot, acceptor_id_of(acceptor.meta(0).acceptor_ids, slot))
            if acceptor.votes_for(0)
            else None
        )

    def shown(self) -> Any:
        """Return the value that the pending read will return, once that is determined.

        Return () if the read can no longer finish, and Ellipsis if the value is still open.
        """
        proposer = self.owner.proposer
        for place, current in proposer._rounds.items():
            if [one.request.to for one in current.waiting] != [(CLIENT, READ)]:
                continue
            if place in proposer._backoffs:
                return ()
            if current.step is PaxosPhase.ACCEPTING:
                return current.content.value
            accepted = [one for one in current.votes.values() if one.accepted]
            if current.step is PaxosPhase.PREPARING and accepted:  # no other proposer is left
                latest = max(accepted, key=lambda vote: vote.accepted)
                return decode_content(latest.content).value
        return ...

    def tidy(self) -> None:
        """Drop the open requests whose answers no longer matter, so that more states are equal."""
        for call, (node, request) in list(self.calls.items()):
            if not self.waits_for(node, request):
                del self.calls[call]
        open_, proposer = {id(one) for _, one in self.calls.values()}, self.owner.proposer
        proposer._open_requests = {
            at: one for at, one in proposer._open_requests.items() if at in open_
        }
        if not self.log:
            self.owner.registers._position = 0

    def waits_for(self, node: bytes, request: Any) -> bool:
        if isinstance(request, RecoverRegisters):
            replacement = self.owner._recovery._recoveries.get(0)
            return replacement is not None and replacement.open_requests.get(node) is request
        if id(request) in self.owner._remover._batches:
            return True
        if isinstance(request, Accept):
            return request.following in self.owner.proposer._bulks
        if isinstance(request, Vote):
            proposer = self.owner.proposer
            _, (one,), (step,), _ = proposer._open_requests[id(request)]
            is_current = proposer._rounds.get(one.place) is one and one.step is step
            return is_current and request.ballots == [one.ballot]
        return isinstance(request, TransferRegisters)


class BulkNode(Node):
    has_bulk_rounds = True


def is_refusal(reply: Any) -> bool:
    """Return whether the reply is a refusal without new information, equivalent to no answer."""
    is_vote = isinstance(reply, Voted) and not reply.done[0]
    return isinstance(reply, Refused) or (is_vote and not reply.acceptor_ids[0])


# ---- copying and comparing nodes


PLACEMENTS: list[Placement] = []
SHARED: dict[int, Any] = {}


def placement_of(placement: Placement) -> Placement:
    """Return the one shared Placement object for this placement's view."""
    for known in PLACEMENTS:
        if known.view == placement.view:
            return known
    PLACEMENTS.append(placement)
    parts = placement.ring, placement.view.slots, placement.config.settings
    SHARED.update((id(one), one) for one in (placement, *parts))
    return placement


placement_of(FOUNDED)


class Packer(pickle.Pickler):
    """Pickles a node for copying. Placements are shared, and the garbage collector is reset."""

    dispatch_table: ClassVar[Any] = {
        GarbageCollector: lambda one: (
            GarbageCollector,
            (one._me, one._acceptor, one._remover, one._compactor, one._ring),
        ),
        DueIndex: lambda one: (DueIndex, ()),
    }

    def persistent_id(self, one: Any) -> int | None:
        return id(one) if id(one) in SHARED else None


class Unpacker(pickle.Unpickler):
    def persistent_load(self, given: int) -> Any:
        return SHARED[given]


def packed(node: Node) -> bytes:
    file = io.BytesIO()
    Packer(file, pickle.HIGHEST_PROTOCOL).dump(node)
    return file.getvalue()


def unpacked(given: bytes) -> Node:
    node: Node = Unpacker(io.BytesIO(given)).load()
    proposer = node.owner.proposer
    proposer._open_requests = {id(one[0]): one for one in proposer._open_requests.values()}
    return node


ATOMS = frozenset({type(None), bytes, int, str, bool, range})
ELSEWHERE = Acceptor, Registers, GarbageCollector, DueIndex, Ring, Placement
"""What is compared by itself, or does not change."""


def frozen(one: Any) -> Any:
    """Return a hashable form of an object that ignores the order of its dicts and sets."""
    kind = type(one)
    if kind in ATOMS:
        return one
    if isinstance(one, dict):
        return frozenset([(frozen(key), frozen(value)) for key, value in one.items()])
    if isinstance(one, (list, tuple, deque)):
        return tuple([each if type(each) in ATOMS else frozen(each) for each in one])
    if isinstance(one, Enum):
        return one
    if isinstance(one, (set, frozenset)):
        return frozenset([frozen(each) for each in one])
    names = kind.__slots__ if hasattr(kind, "__slots__") else vars(one)
    ignored = "_open_requests", "_placed", "changed"
    values = [getattr(one, name) for name in names if name not in ignored]
    return kind, tuple([frozen(value) for value in values if not isinstance(value, ELSEWHERE)])


def digest(node: Node) -> Any:
    """Return a hashable key that is equal for two nodes that will behave identically."""
    owner, view = node.owner, PLACEMENTS.index(node.placement)
    machines = owner.registers, owner.acceptor, owner.proposer, owner._recovery
    around = node.disk, node.log, node.calls, node.gift
    return node.number, view, node.starts, node.questions, *map(frozen, (*around, *machines))


# ---- the search


class Wrong(Exception):
    """Raised when an order of events violates a guarantee of exact keys."""


class State(NamedTuple):
    """One possible state of a node, with the properties that the search needs."""

    node: bytes
    calls: frozenset[int]
    due: tuple[int, ...]
    head: Any
    epoch: bytes
    read: int | None
    """The event that a client reads there."""
    shown: int
    """The number of the value that the read will show, or more if that cannot end any more."""
    vote: tuple[bytes, bytes, int]
    """The acceptor ids, the accepted ballot, and the number of the accepted value."""


class Known(NamedTuple):
    """An event, with the call that it belongs to and the epoch that it requires."""

    event: Event
    call: tuple[int, int] | None
    """Who must still wait for that call's answer, or this changes nothing."""
    epoch: bytes | None
    """A request to recover votes waits until its recipient knows the same owners."""


class Search:
    """Explores all event orders of a case in which the key takes `values` in sequence.

    Initially, clients know that the value with index `told` was written. The read starts once they
    know that the last value was written.
    """

    def __init__(self, values: list[Any], told: int = 0, readers: Collection[int] = ()) -> None:
        self.values, self.told, self.readers = values, told, readers
        self.states: list[State] = []
        self.events: list[Known] = []
        self.counts: dict[Any, int] = {}
        self.path: list[int] = []
        self._numbers: dict[Any, int] = {}
        self._steps: dict[tuple[int, int], Any] = {}

    def run(self, nodes: list[Node], *events: Event) -> int:
        """Return the number of event orders, or raise Wrong if one violates a guarantee."""
        net = tuple(sorted([self.event(*one) for one in events]))
        try:
            return self.orders(tuple([self.state(node) for node in nodes]), net, self.told, -1)
        except Wrong as wrong:
            trace = "\n".join([str(self.events[one].event) for one in self.path])
            raise Wrong(f"{wrong} after\n{trace}") from None

    def orders(self, nodes: tuple[int, ...], net: tuple[int, ...], told: int, least: int) -> int:
        """Count the event orders from this state of the nodes and the network.

        `least` is the index of the oldest value that the read may return, or -1 before the read.
        """
        key = nodes, net, told, least
        count = self.counts.get(key, 0)
        if count:
            return count
        for at, event in enumerate(net):
            (number, *_), _, epoch = self.events[event]
            is_heard = epoch is None or epoch == self.states[nodes[number]].epoch
            if is_heard and event not in net[:at]:
                left = net[:at] + net[at + 1 :]
                count += self.go(nodes, left, (told, least), (number, event))
        for number, node in enumerate(nodes):
            state = self.states[node]
            for event in state.due:
                count += self.go(nodes, net, (told, least), (number, event))
            if least < 0 and told == len(self.values) - 1 and state.read is not None:
                count += self.go(nodes, net, (told, told), (number, state.read))
        self.counts[key] = count = count or 1
        return count

    def go(self, nodes: Any, net: Any, client: tuple[int, int], next_: tuple[int, int]) -> int:
        """Apply one event at one node, check the result, and count the orders that follow."""
        (told, least), (number, event) = client, next_
        self.path.append(event)
        step = self._steps.get((nodes[number], event))
        if step is None:
            step = self._steps[nodes[number], event] = self.play(nodes[number], event)
        after, sent, ends = step
        before, state = self.states[nodes[number]], self.states[after]
        nodes = (*nodes[:number], after, *nodes[number + 1 :])
        if state.calls != before.calls:
            net = tuple([one for one in net if self.matters(nodes, one)])
        if sent:
            net = tuple(sorted([*net, *(one for one in sent if self.matters(nodes, one))]))
        if state.head != before.head:
            heads = [head for node in nodes if (head := self.states[node].head)]
            if len(set(heads)) < len(heads):
                raise Wrong("two nodes vote in one memory")
        is_over = 0 <= least <= max([self.states[node].shown for node in nodes])
        for which, value in ends:
            if which == WRITE:
                told = told if value is ... else len(self.values) - 1
            elif which == READ and value is not ... and self.number(value) < least:
                raise Wrong(f"{value!r} was shown")
            is_over |= which == READ
        count = 1 if is_over else self.orders(nodes, net, told, least)
        self.path.pop()
        return count

    def matters(self, nodes: tuple[int, ...], event: int) -> bool:
        """Return whether the event matters, which it does not once its caller stops waiting."""
        call = self.events[event].call
        return call is None or call[1] in self.states[nodes[call[0]]].calls

    def play(self, state: int, event: int) -> tuple[int, list[int], list[Any]]:
        """Run an event on a node state.

        Return the new state, sent events and finished operations.
        """
        node = unpacked(self.states[state].node)
        _, what, *args = self.events[event].event
        getattr(node, what)(*args)
        out, node.out, ends = node.out, [], []
        for which, reply in [args for target, _, *args in out if target == CLIENT]:
            ends.append((which, ... if reply.failures else reply.values[0]))
        return self.state(node), [self.event(*one) for one in out if one[0] != CLIENT], ends

    # ---- indexes of states and events

    def number(self, value: Any) -> int:
        return self.values.index(value) if value in self.values else -1

    def state(self, node: Node) -> int:
        node.tidy()
        key = digest(node)
        if key not in self._numbers:
            self._numbers[key] = len(self.states)
            read, shown = None, node.shown()
            if node.number in self.readers and 0 in node.placement.owned(node.me):
                read = self.event(node.number, "operate", READ, Kind.GET)
            due = tuple([self.event(node.number, what) for what in node.due])
            epoch = node.placement.ring.epoch_of(0)
            least = len(self.values) if shown == () else self.number(shown)
            around = frozenset(node.calls), due, node.head, epoch, read, least
            _, accepted, content = node.owner.acceptor.register(0, b"k")
            ids = node.owner.acceptor.meta(0).acceptor_ids
            vote = ids, accepted, self.number(decode_content(content).value)
            self.states.append(State(packed(node), *around, vote))
        return self._numbers[key]

    def event(self, target: int, what: str, *args: Any) -> int:
        key = target, what, frozen(args)
        if key not in self._numbers:
            self._numbers[key] = len(self.events)
            call, epoch = (target, args[0]) if what == "on_answer" else None, None
            if what == "on_question":
                to, message, known_owners = args
                call = to if isinstance(message, Vote) and message.contents == [None] else None
                epoch = known_owners if isinstance(message, RecoverRegisters) else None
            self.events.append(Known((target, what, *args), call, epoch))
        return self._numbers[key]


class MajoritySearch(Search):
    """Checks in every state that no majority's latest value is older than an acknowledged one."""

    def run(self, nodes: list[Node], *events: Event) -> int:
        self.checked: set[tuple[tuple[int, ...], int]] = set()
        count = super().run(nodes, *events)
        assert any(told > self.told for _, told in self.checked), "the write never succeeded"
        assert any(isinstance(part, Accept) for one in self.events for part in one.event)
        return count

    def orders(self, nodes: tuple[int, ...], net: tuple[int, ...], told: int, least: int) -> int:
        if (nodes, told) not in self.checked:
            self.checked.add((nodes, told))
            voters = [self.states[node] for node in nodes if self.states[node].head]
            for one, other in combinations(voters, 2):
                if one.head[0] == other.head[0] or one.vote[0] != other.vote[0]:
                    continue
                if one.vote[1] == other.vote[1] and one.vote != other.vote:
                    raise Wrong("two values were accepted under one ballot")
                if max(one.vote, other.vote)[2] < told:
                    raise Wrong("a majority has lost an acknowledged write")
        return super().orders(nodes, net, told, least)


# ---- the cases


def four(*events: Event, heard: Collection[int] = (0, 1, 2)) -> tuple[list[Node], list[Event]]:
    """Create four nodes and run these events. Return the nodes and the undelivered events."""
    nodes, late = [Node(number) for number in range(4)], list[Event]()
    for event in events:
        late += settle(nodes, event, heard)
    return nodes, late


def settle(nodes: list[Node], event: Event, heard: Collection[int] = (0, 1, 2)) -> list[Event]:
    """Run an event and its consequences on the nodes in `heard`. Return the undelivered events."""
    waiting, late = deque([event]), list[Event]()
    while waiting:
        target, what, *args = event = waiting.popleft()
        if target == CLIENT:
            continue
        node = nodes[target]
        if target not in heard or (what == "on_question" and isinstance(args[1], Forget)):
            late.append(event)
        elif what != "on_answer" or args[0] in node.calls:
            getattr(node, what)(*args)
            while node.log:
                node.sync()
            waiting += node.out
            node.out = []
            node.tidy()
    return late


def transfer() -> int:
    """Search the case in which an owner gives its slot away during its own write."""
    nodes, _ = four()
    write = 0, "operate", WRITE, Kind.PUT, b"x"
    return Search([None, b"x"], readers=(0, 1, SPARE)).run(nodes, write, (0, "give"))


def lost_disk() -> int:
    """Search the case in which one owner recovers a lost disk, one writes, and one loses power."""
    nodes, _ = four((0, "operate", FIRST, Kind.PUT, b"old"), heard=(0, 1))
    nodes[0].lose_disk()
    write = 2, "operate", WRITE, Kind.PUT, b"x"
    return Search([b"old", b"x"], readers=(0, 1)).run(nodes, write, (1, "lose_power"))


def living_owner() -> int:
    """Search the case in which an owner writes without knowing that it is being replaced."""
    nodes, _ = four()
    write = 0, "operate", WRITE, Kind.PUT, b"x"
    return Search([None, b"x"], readers=(0, SPARE)).run(nodes, write, (SPARE, "replace", 0))


def tombstone() -> int:
    """Search the case in which two owners drop a tombstone while the third recovers a lost disk.

    One of the two also receives a long-delayed accept request for the deleted value.
    """
    nodes, late = four((0, "operate", FIRST, Kind.PUT, b"old"), heard=(0, 1))
    settle(nodes, (0, "operate", WRITE, Kind.DELETE))
    forget = settle(nodes, (0, "tick"))
    nodes[0].lose_disk()
    accepts = [one for one in late if isinstance(one[3], Vote) and one[3].contents[0]]
    assert len(accepts) == 1 and len(forget) == 2
    return Search([b"old", None], told=1, readers=(0,)).run(nodes, *accepts, *forget)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("case", "least"),
    [(transfer, 10**14), (lost_disk, 10**11), (living_owner, 10**15), (tombstone, 10**12)],
)
def test_linearizable_keys_stay_consistent_in_every_interleaving(
    case: Callable[[], int], least: int
) -> None:
    assert case() > least


@pytest.mark.extended
@pytest.mark.parametrize(
    ("case", "rule"),
    [
        (transfer, "a source stops voting before it sends the last registers"),
        (transfer, "a register that changes after it was sent is sent again"),
        (lost_disk, "an answer waits for the fsync of all that it shows"),
        (living_owner, "a recovering acceptor copies N - Q + 1 owners before it votes"),
        (living_owner, "a recovering acceptor takes a new id"),
        (tombstone, "the GC watermark keeps the promise of a removed key"),
    ],
)
def test_disabling_a_safety_rule_makes_some_event_order_inconsistent(
    case: Callable[[], int], rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    BREAKS[rule](monkeypatch)
    with pytest.raises(Wrong):
        case()


# ---- the cases with bulk rounds

OLD = 0, "operate", FIRST, Kind.PUT, b"old"  # leaves node 0 with a prepared ballot


def four_with_bulk_rounds(*events: Event) -> list[Node]:
    """Create four nodes whose owners have reserved ballots, and run these events to their end."""
    nodes: list[Node] = [BulkNode(number) for number in range(4)]
    for event in ((0, "put", FIRST, b"v", 0, None, b"other"), *events):
        settle(nodes, event)
    return nodes


def rivals(writer: int, rival: int, counter: int, *faults: Event) -> int:
    """Search the case of a put, and a conditional put that may only take effect before it.

    Node 0 has a prepared ballot. Conditional ballots count from 20, and the rival's from `counter`.
    """
    writes = (writer, "put", WRITE, b"x", 20), (rival, "put", RIVAL, b"y", counter, 1)
    return MajoritySearch([b"old", b"y", b"x"]).run(four_with_bulk_rounds(OLD), *writes, *faults)


def new_key(*faults: Event) -> int:
    """Search the case in which node 0 writes a new key under a conditional ballot."""
    write = 0, "put", WRITE, b"x", 20
    return MajoritySearch([None, b"x"]).run(four_with_bulk_rounds(), write, *faults)


def removed_key() -> int:
    """Search the case in which a key is written while its tombstone is being removed.

    One owner also receives a long-delayed accept request for the deleted value.
    """
    nodes = four_with_bulk_rounds((0, "operate", FIRST, Kind.PUT, b"1st"))
    late = settle(nodes, (0, "put", FIRST, b"old", 0), heard=(0, 1))
    settle(nodes, (0, "operate", WRITE, Kind.DELETE))
    forget = settle(nodes, (0, "tick"))
    assert len(late) == 1 and len(forget) == 2
    events = (1, "put", WRITE, b"x", 20), (2, "lose_power"), *late, *forget
    return MajoritySearch([b"old", None, b"x"], told=1).run(nodes, *events)


BULK_CASES: dict[str, Callable[[], int]] = {
    "higher rival": partial(rivals, 1, 2, 30),
    "lower rival": partial(rivals, 1, 2, 10),
    "prepared rival": partial(rivals, 1, 0, 0),
    "prepared write, and the rival loses power": partial(rivals, 0, 1, 30, (1, "lose_power")),
    "higher rival loses power": partial(rivals, 1, 2, 30, (2, "lose_power")),
    "write is retried": partial(rivals, 0, 1, 30, (0, "wake")),
    "all lose power": partial(new_key, *[(number, "lose_power") for number in range(3)]),
    "transfer": partial(new_key, (0, "give")),
    "lost disk": partial(new_key, (1, "lose_disk")),
    "replaced proposer": partial(new_key, (SPARE, "replace", 0)),
    "removed key": removed_key,
}


@pytest.mark.extended
@pytest.mark.parametrize("case", BULK_CASES)
def test_batched_paxos_loses_no_acknowledged_write_in_any_interleaving(case: str) -> None:
    assert BULK_CASES[case]() > 5000


@pytest.mark.extended
@pytest.mark.parametrize(
    ("case", "rule"),
    [
        ("higher rival", "a base below the accepted ballot is refused"),
        ("higher rival", "the proposer promises a conditional ballot"),
        ("higher rival", "the proposer is not the first to accept a conditional ballot"),
        ("higher rival", "no ballot below a promise is accepted"),
        ("prepared rival", "a prepared ballot below a promise is refused"),
        ("all lose power", "the reply waits for the fsync"),
        ("all lose power", "a round needs a majority"),
        ("transfer", "an owner that may not vote refuses"),
        ("lost disk", "an owner with other acceptor ids refuses"),
        ("removed key", "the GC watermark keeps the promise of a removed key"),
    ],
)
def test_batched_paxos_loses_a_write_in_some_interleaving_if_a_safety_rule_is_disabled(
    case: str, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (BREAKS | BULK_BREAKS)[rule](monkeypatch)
    with pytest.raises(Wrong):
        BULK_CASES[case]()
