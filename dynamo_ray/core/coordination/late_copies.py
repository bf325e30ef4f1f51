"""The copies of answered puts that a silent node has not acknowledged, continued in batches.

A node that hangs leaves a copy of each put open until it is suspected. Replaying each of these puts
in Python would take longer than serving it did. So the C code keeps them, and passes on only their
versions, when its routes change or `times.linger_s` is over.
"""

from collections.abc import Iterable, Iterator, Sequence, Set
from typing import NamedTuple

from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import OperationEffect, Send
from dynamo_ray.core.messages.messages import Mint, Minted
from dynamo_ray.core.pace import SLICE_KEYS


class LateCopy(NamedTuple):
    """The delta of one answered put, with the client's `deadline`, and the nodes that stored it."""

    holders: frozenset[bytes]
    key: bytes
    partition: int
    state: bytes
    deadline: float


class LateCopies(Put):
    """A batch of puts with one route and the same holders, which begins after its answer.

    It sends the batch to each node that is due a copy and is no holder, and goes on like any put.
    `suspected` may be newer than the route, which is the one that the puts have taken.
    """

    def __init__(self, copies: Sequence[LateCopy], route: Route, suspected: Set[bytes]) -> None:
        keys = [copy.key for copy in copies]
        super().__init__(Mint(keys, [copy.partition for copy in copies], (), (), (), ()), route, 1)
        self._minted = Minted([copy.state for copy in copies], ())
        self._holders = copies[0].holders
        self._suspected = suspected

    def start(self) -> list[OperationEffect]:
        minter = min(self._holders.intersection(self._route.owners))
        effects = self.on_minted(minter, self._minted)
        for node in sorted(self._holders - {minter}):
            effects += self.on_merged(node)
        sends: list[OperationEffect] = []
        for send in effects:
            if isinstance(send, Send) and send.node not in self._holders:
                sends += self.on_unsent(send) if send.node in self._suspected else [send]
        return sends


def batches(copies: Iterable[LateCopy], ring: Ring, max_bytes: int) -> Iterator[list[LateCopy]]:
    """Split `copies` into batches for `LateCopies`."""
    alike: dict[tuple[int, frozenset[bytes]], list[tuple[LateCopy, int]]] = {}
    for copy in copies:
        kind = ring.route_key(copy.partition), copy.holders
        alike.setdefault(kind, []).append((copy, len(copy.state)))
    for sized in alike.values():
        yield from batches_of(sized, SLICE_KEYS, max_bytes)
