"""Clocks: the write events that a key's state or a reader has seen.

A *dot* names one write event. It consists of a writer id and that writer's counter. A clock is a
version vector plus a set of extra dots, and it *covers* every dot that is in either. Extra dots
express gaps: a client may have seen a writer's events 1, 2 and 5, but not 3 and 4. Clocks are kept
compact: an extra dot that leaves no gap is moved into the vector.

Source: Dynamo §4.4 (version vectors); the dots are from Preguiça et al., "Dotted Version Vectors"
(2010).

Invariants: `join` is commutative, associative and idempotent. `join(a, b)` covers exactly the dots
that `a` or `b` covers. Two compact clocks that cover the same dots are equal.
"""

from collections.abc import Iterable
from dataclasses import field
from typing import NamedTuple

from dynamo_ray.core.values import value

NODE_BYTES = 8
INCARNATION_BYTES = 14
KEY_EPOCH_BYTES = 8
WRITER_BYTES = NODE_BYTES + INCARNATION_BYTES + KEY_EPOCH_BYTES


class Dot(NamedTuple):
    """The unique id of a write: a 30-byte `writer` id, and that writer's `counter` (>= 1)."""

    writer: bytes
    counter: int

    def __str__(self) -> str:
        return f"{writer_text(self.writer)}:{self.counter}"


def writer_id(node: bytes, incarnation: bytes, key_epoch: int) -> bytes:
    """Return the name under which a node counts its writes of a key (replica/dot_allocator.py)."""
    return node + incarnation + key_epoch.to_bytes(KEY_EPOCH_BYTES, "big")


def is_later(dot: Dot, than: Dot) -> bool:
    """Return whether one run of a node has minted both dots, and `dot` after `than`."""
    # Within one incarnation of a node, key epochs and counters only rise.
    return dot > than and than.writer.startswith(dot.writer[:-KEY_EPOCH_BYTES])


def writer_text(writer: bytes) -> str:
    node = writer[:NODE_BYTES].hex()
    incarnation = writer[NODE_BYTES : NODE_BYTES + INCARNATION_BYTES]
    key_epoch = int.from_bytes(writer[-KEY_EPOCH_BYTES:], "big")
    return f"{node}#{incarnation[-3:].hex()}.{key_epoch}"


@value
class Clock:
    """A version vector plus extra dots. Create instances with `clock()`, which compacts them."""

    vector: dict[bytes, int] = field(default_factory=dict)  # writer id -> n: covers dots 1 to n
    beyond: frozenset[Dot] = frozenset()  # the extra dots, each after a gap

    def covers(self, dot: Dot) -> bool:
        return dot.counter <= self.vector.get(dot.writer, 0) or dot in self.beyond

    def includes(self, other: Clock) -> bool:
        return join(self, other) == self

    def with_dot(self, dot: Dot) -> Clock:
        return clock(self.vector, (*self.beyond, dot))

    def __str__(self) -> str:
        seen = [f"{writer_text(w)}:..{n}" for w, n in sorted(self.vector.items())]
        return "{" + " ".join(seen + [str(dot) for dot in sorted(self.beyond)]) + "}"


EMPTY = Clock()


def clock(vector: dict[bytes, int], beyond: Iterable[Dot] = ()) -> Clock:
    """Return the compact clock that covers `vector` and the dots `beyond`."""
    compact = {writer: counter for writer, counter in vector.items() if counter > 0}
    after_gap: list[Dot] = []
    for dot in sorted(set(beyond)):
        counter = compact.get(dot.writer, 0)
        if dot.counter == counter + 1:
            compact[dot.writer] = dot.counter
        elif dot.counter > counter:
            after_gap.append(dot)
    return Clock(compact, frozenset(after_gap))


def join(a: Clock, b: Clock) -> Clock:
    if a.vector == b.vector and a.beyond == b.beyond:
        return a
    vector = dict(a.vector)
    for writer, counter in b.vector.items():
        if counter > vector.get(writer, 0):
            vector[writer] = counter
    return clock(vector, a.beyond | b.beyond)
