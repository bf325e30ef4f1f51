"""The base class of a comparison, which makes two nodes' copies of a partition equal.

A comparison is a generator. It yields a request and gets its reply, or yields a `Wait`.
initiator.py runs it.
"""

# An old state that arrives after the key's tombstone was removed would resurrect the key. So a
# comparison never waits while it holds a state, and tombstones/collector.py waits for messages in
# flight to expire before it removes a tombstone (rule whole-blocks).

from abc import ABC, abstractmethod
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from enum import Enum, Flag, auto
from typing import TypeVar

from dynamo_ray.core.anti_entropy.schedule import ComparisonTask
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.messages import (
    COLUMNS,
    NO_SPACE_CODES,
    Merge,
    Merged,
    Refused,
    with_rows,
)
from dynamo_ray.core.messages.repair import Copied
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult
from dynamo_ray.core.pace import RateLimiter
from dynamo_ray.core.replica.blocks import is_well_formed, read_block
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.versions.version import has_value

T = TypeVar("T")


class Direction(Flag):
    PULL = auto()
    PUSH = auto()
    BOTH = PULL | PUSH


class Wait(Enum):
    LIMITER = auto()  # until the rate limiter allows a request
    TICK = auto()


Steps = Generator[Send[NodeRequest] | Wait, PeerResult, T]


class ComparisonError(Exception):
    """Raised if a request of a comparison fails, or its reply is invalid."""


@dataclass(slots=True)
class Traffic:
    """The keys and bytes that a series of comparisons has moved, which `limiter` is charged for."""

    limiter: RateLimiter
    keys_sent: int = 0
    keys_received: int = 0
    bytes_moved: int = 0

    def spend(self, size: int) -> None:
        self.limiter.spend(size)
        self.bytes_moved += size


@dataclass(eq=False)
class Comparison(ABC):
    replica: Replica
    task: ComparisonTask
    direction: Direction
    block_bytes: int
    traffic: Traffic
    began_ms: int
    is_peer_complete: bool = True  # no reply has said that the peer may lack writes
    full: set[bytes] = field(default_factory=set)  # the nodes that have refused keys

    @abstractmethod
    def steps(self) -> Steps[None]:
        """Give each receiver all that the other node had logged at the start."""

    def ask(self, request: NodeRequest, kind: type[T]) -> Steps[T]:
        reply = yield Send(self.task.node, request)
        if not isinstance(reply, kind):
            raise ComparisonError
        return reply

    def ask_for_block(self, request: NodeRequest) -> Steps[Copied]:
        block = yield from self.ask(request, Copied)
        require(is_well_formed(block.keys, block.states) and type(block.size) is int)
        self.is_peer_complete &= block.complete is True
        return block

    def receive(self, keys: Sequence[bytes], states: Sequence[bytes]) -> Steps[None]:
        """Merge a block from the peer into this node's data."""
        self.traffic.keys_received += len(keys)
        self.traffic.spend(sum(map(len, keys)) + sum(map(len, states)))
        partitions = [self.task.partition] * len(keys)
        yield from self._store(self.replica.node, Merge(keys, partitions, states))

    def send(self, keys: list[bytes], kind: type[Merge]) -> Steps[int]:
        """Send the peer one block of the leading `keys`, and return how many of them it covers."""
        # Unlogged changes are not acknowledged yet, so a later comparison may send them. A
        # transfer's last comparison begins only once all writes are logged.
        maps, logged = self.replica.maps, self.replica.queue.logged_states()
        block = read_block(maps, [self.task.partition] * len(keys), keys, self.block_bytes, logged)
        self.traffic.keys_sent += len(block.keys)
        self.traffic.spend(block.size)
        yield from self._store(self.task.node, kind(block.keys, block.partitions, block.states))
        return block.consumed

    def _store(self, node: bytes, block: Merge) -> Steps[None]:
        if not block.keys:
            return
        reply = yield Send(node, block)
        is_full = isinstance(reply, Refused) and reply.code in NO_SPACE_CODES
        if not is_full or self.direction is not Direction.BOTH:
            return require(isinstance(reply, Merged))
        # A full node can still send keys, and take tombstones.
        self.full.add(node)
        deleted = [row for row, state in enumerate(block.states) if not has_value(state)]
        if len(deleted) < len(block.keys):
            yield from self._store(node, with_rows(block, COLUMNS[Merge], deleted))


def require(is_valid: bool) -> None:
    if not is_valid:
        raise ComparisonError
