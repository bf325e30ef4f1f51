"""A harness for scripted scenarios on exact keys, with the nodes of world.py but no random faults.

A scenario controls which nodes can reach each other. At the end, the history of its operations is
checked for linearizability.
"""

import heapq
from collections.abc import Callable, Sequence, Set
from typing import Any

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.messages.exact import ExactDone, Kind, Operate, Outcome
from dynamo_ray.core.messages.messages import Code
from dynamo_ray.core.messages.paxos import Accept, TransferRegisters, Vote
from dynamo_ray.sim.checkers.linearizable import NoResult
from tests.core.exact.world import Node, Process, World, founded

STEP_MS = 390  # shorter than the timeout of a request between nodes


class Caller(Process):
    def __init__(self, world: World) -> None:
        super().__init__(world, "caller")
        self.placement = world.founded
        self.is_done = False


class Stage(World):
    """A scripted cluster with N owners of one partition (n0, n1, ...) and two spare nodes."""

    slow_disks: Set[int] = frozenset()
    is_quiet = False
    """No member tells another what it knows of all."""

    def __init__(self, n: int = 3, partitions: int = 1) -> None:
        super().__init__(1, n, tells=True, faults=0)
        self.events, self.event_log = [], []
        self.loss, self.slow, self.disk_ms, self.patience = 0, 0, 0.1, 10_000
        self.talks = 1
        self.checks_epochs, self.keys, self.history = False, [b"k"], {b"k": []}
        self.founded = founded(n, 2, partitions, 10_000)
        self.nodes: list[Node] = []
        self.clients: list[Any] = []
        self.caller = Caller(self)
        self.waits_for: Any = None
        self.heard: set[Any] | None = None
        self.holds: Callable[[Any, Any, Any], bool] = lambda source, target, message: False
        self.held: list[tuple[Any, ...]] = []
        self.ids: list[bytes] = []
        self.members = self.nodes
        for member in self.founded.config.members:
            self.nodes.append(Node(self, member.node, self.founded))
        self.go(10)

    def has_bulk_rounds(self) -> bool:
        return False

    def disk_delay(self, node: Node) -> float:
        return 1e6 if int(node.node[4:]) in self.slow_disks else 0.1

    # ---- network and time

    def only(self, *numbers: int) -> None:
        """Let only these nodes communicate from now on, or all nodes if none is given."""
        self.heard = {self.nodes[number] for number in numbers} or None

    def carry(self, source: Any, target: Any, what: Any, *args: Any) -> None:
        nodes = {source, target} - {self.caller}
        if self.heard is not None and not nodes <= self.heard:
            return
        message = next((one for one in args if hasattr(one, "KIND")), None)
        if message is not None and self.holds(source, target, message):
            self.held.append((target, what, args))
            return
        self.schedule(0.5, target, None, what, args)

    def gossip(self, node: Any, other: Any) -> None:
        if not self.is_quiet:
            super().gossip(node, other)

    def release(self) -> None:
        """Deliver the messages that were held back, and stop holding messages."""
        held, self.held = self.held, []
        self.holds = lambda source, target, message: False
        for target, what, args in held:
            self.schedule(0.5, target, None, what, args)
        self.go(50)

    def go(self, for_ms: float = STEP_MS) -> None:
        """Run events for `for_ms` of virtual time, or until the current operation is answered."""
        until = self.now + for_ms
        while self.events and self.events[0][0] <= until and not self.caller.is_done:
            self.now, _, process, starts, what, args = heapq.heappop(self.events)
            if process is None or (process.is_up and starts in (None, process.starts)):
                what(*args)
        if not self.caller.is_done:
            self.now = until

    def go_until_held(self, count: int = 1) -> None:
        """Run events until `count` messages are held back."""
        until = self.now + 5000
        while len(self.held) < count:
            assert self.now < until, "the messages were not sent"
            self.go(1)

    # ---- operations

    def do(
        self,
        by: int,
        kind: Kind,
        value: bytes | None = None,
        condition: int | None = None,
        id_: bytes = b"",
        settled_ms: int = 0,
        again: bool = False,
        ttl_ms: int = 0,
    ) -> tuple[Any, bytes | None]:
        """Run one operation at node `by`, and return its outcome and the value that it returned.

        An operation with an id that was used before is a late duplicate, and is not added to the
        history.
        """
        self.go(1)
        is_late = id_ in self.ids
        if kind is not Kind.GET:
            id_ = id_ or self.new_id()
            self.ids.append(id_)
        record: list[Any] = [self.now, None, NoResult.UNKNOWN, None, None]
        if not is_late:
            self.history[b"k"].append((self.caller, (b"k", kind, value, condition, ttl_ms), record))
        row = [b"k"], [0], [kind], [value], [condition], [ttl_ms], [id_]
        asked = Operate(*row, settled_ms, again)

        def on_reply(node: bytes, request: Any, reply: Any) -> None:
            self.caller.is_done = self.waits_for is record
            if isinstance(reply, ExactDone) and not reply.failures:
                record[1:] = (
                    self.now,
                    Outcome(reply.outcomes[0]),
                    reply.versions[0],
                    reply.values[0],
                )
            elif isinstance(reply, ExactDone) and reply.failures[0].code != Code.UNKNOWN:
                record[1:3] = self.now, NoResult.NOT_DONE

        self.ask(self.caller, self.nodes[by].node, asked, on_reply, 10_000, STEP_MS)
        self.waits_for = record
        self.go()
        self.waits_for, self.caller.is_done = None, False
        return record[2], record[4]

    def send(self, by: int, *keys: bytes, value: bytes = b"1", kind: Kind = Kind.ADD) -> list[Any]:
        """Send one request for `keys`, outside the history. Return a list for its reply."""
        new_id = bytes if kind is Kind.GET else self.new_id
        rows = [(key, 0, kind, value, None, 0, new_id()) for key in keys]
        request, replies = Operate(*map(list, zip(*rows, strict=True))), list[Any]()
        node = self.nodes[by].node
        self.ask(self.caller, node, request, lambda *end: replies.append(end[2]), 10_000, 5000)
        return replies

    def new_id(self) -> bytes:
        return self.wall_ms.to_bytes(8, "big") + b"calls" + self.unique(3)

    def put(self, by: int, value: bytes, condition: int | None = None) -> Any:
        """Run a put at node `by` and return its outcome."""
        return self.do(by, Kind.PUT, value, condition)[0]

    def get(self, by: int) -> Any:
        """Run a get at node `by` and return the value, or a NoResult if the get failed."""
        end, shown = self.do(by, Kind.GET)
        return end if isinstance(end, NoResult) else shown

    # ---- faults and operator actions

    def lose_power(self, *numbers: int) -> None:
        """Restart these nodes without the records that they had not fsynced."""
        for number in numbers:
            self.nodes[number].stop(0)
            self.nodes[number].start()

    def lose_disk(self, *numbers: int) -> None:
        """Restart these nodes with empty disks."""
        for number in numbers:
            node = self.nodes[number]
            node.stop(0)
            node.disk, node.saved = [{}], self.founded
            node.start()

    def damage(self, number: int) -> None:
        """Restart a node without its registers, and with the partition marked as doubted."""
        node = self.nodes[number]
        node.stop(0)
        node.disk[0] = {key: row for key, row in node.disk[0].items() if not key}
        node.unsure.add(0)
        node.start()

    def fail_log(self, number: int) -> None:
        """Fail the append that a node in `slow_disks` waits for, and make its disk fast again."""
        node, self.slow_disks = self.nodes[number], self.slow_disks - {number}
        assert node.log
        node.log.clear()
        node.is_syncing = False
        node.do(node.owner.on_failed(cut_back=True))

    def replace(self, old: int, replacement: int, tells: Sequence[int] = ()) -> None:
        """Replace node `old` with `replacement`. Only that and the nodes in `tells` learn of it."""
        end = View(removals={self.nodes[old].node: self.nodes[replacement].node})
        for number in (replacement, *tells):
            self.nodes[number].learn(end)

    def move(self, slot: int, to: int, by: int) -> None:
        """Give node `by` a transfer request that moves `slot` to node `to`."""
        placement = self.nodes[by].placement
        self.nodes[by].learn(
            placement.with_transfer_requests([(slot, self.nodes[to].node)], self.unique(8))
        )


class BulkStage(Stage):
    """A scripted cluster with bulk rounds, whose owners have already reserved ballots."""

    def __init__(self, n: int = 3) -> None:
        self.sent: list[Any] = []
        """The Paxos requests that nodes have sent to each other."""
        super().__init__(n)
        self.send(0, b"reserves ballots")
        self.go()
        self.sent.clear()

    def has_bulk_rounds(self) -> bool:
        return True

    def ask(self, source: Any, node: bytes, message: Any, *more: Any) -> None:
        if isinstance(message, Accept | Vote):
            self.sent.append(message)
        super().ask(source, node, message, *more)


def is_accept(source: Any, target: Any, message: Any) -> bool:
    """Return whether the message is a Paxos accept request."""
    return isinstance(message, Accept | Vote) and message.contents[0] is not None


def is_last_page(source: Any, target: Any, message: Any) -> bool:
    """Return whether the message is the last page of votes in a slot transfer."""
    return isinstance(message, TransferRegisters) and bool(message.meta)
