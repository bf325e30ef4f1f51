"""The history of simulated CRDT operations, and an observed-remove model to check it against.

The model uses no code of crdt/logic/ and decodes no payload. It identifies an addition by the call
that made it, and keeps every addition and removal for ever.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from dynamo_ray.core.versions.version import Kind
from dynamo_ray.sim.checkers.history import OK, OPEN, History, Read, Write, decode


class Assigned(NamedTuple):
    wall_ms: int
    value: int


class Fact(NamedTuple):
    """An element that a simulated client adds to a CRDT, such as a set item or a dict value.

    `field` is the dict key, or "". `content` is True for a flag, and None for a new nested set.
    """

    field: str
    content: int | Assigned | None


class Put(NamedTuple):
    """A simulated put that changes a shared set, dict or flag, or merges its siblings.

    `read` is the get on which the put is based, if any. `batch` lists, oldest first, the method
    calls (such as `add`) whose changes the client sent together in this one put. `repeats` is
    an earlier put with an unknown outcome, whose contents this compaction includes.
    """

    write: Write
    read: Read | None
    is_compaction: bool
    has_change: bool
    batch: tuple[SharedCall, ...]
    repeats: Put | None = None


@dataclass(slots=True, eq=False)
class SharedCall:
    """The record of one operation of a simulated client on a CRDT: a read, addition or removal."""

    client: str
    key: bytes
    kind: str
    is_final: bool = False
    """True if the call was made after the recovery phase."""
    r: int = 2
    w: int = 2
    strict: bool = False
    adds: tuple[Fact, ...] = ()
    removes: Callable[[Fact], bool] | None = None
    number: int = 0
    """The call's sequence number, in order of invocation."""
    invoked: int = 0
    ended: int = 0
    outcome: str = OPEN
    result: Any = None
    error: str = ""
    found_no_room: bool = False
    """True if one of its puts was refused, because the key had too many siblings."""
    read: Read | None = None
    batch: tuple[SharedCall, ...] = field(default=(), repr=False)
    """The calls in the batch of this call's last attempt, including this call."""
    puts: list[Put] = field(default_factory=list)

    @property
    def is_read(self) -> bool:
        return not self.adds and self.removes is None

    def __str__(self) -> str:
        what = "read" if self.is_read else "addition" if self.adds else "removal"
        return f"{self.client}'s {what} on {self.key!r} at {self.invoked / 1e6:.6f} s"


class Addition(NamedTuple):
    call: SharedCall
    fact: Fact

    def __str__(self) -> str:
        return f"{tuple(self.fact)} of {self.call}"


class Events(NamedTuple):
    """The CRDT updates that causally precede a given read or write.

    `changes` holds the updates. `added` and `removed` hold the elements they added and removed.
    """

    changes: frozenset[SharedCall] = frozenset()
    added: frozenset[Addition] = frozenset()
    removed: frozenset[Addition] = frozenset()

    @property
    def live(self) -> frozenset[Addition]:
        return self.added - self.removed


def lasting_additions(batch: Sequence[SharedCall]) -> list[Addition]:
    """Return the additions in `batch` that no later call of the batch removes."""
    return [
        Addition(call, fact)
        for at, call in enumerate(batch)
        for fact in call.adds
        if not any(later.removes and later.removes(fact) for later in batch[at + 1 :])
    ]


def joined(several: Iterable[Events]) -> Events:
    return Events(*(frozenset().union(*column) for column in zip(*several, strict=True)))


def shown(kind: str, additions: Iterable[Addition]) -> Any:
    """Return the expected value of a CRDT set, dict or flag that holds just these additions."""
    facts = {one.fact for one in additions}
    if kind == "flag":
        return bool(facts)
    if kind == "set":
        return {fact.content for fact in facts}
    return {name: _field([x.content for x in facts if x.field == name]) for name, _ in facts}


def _field(contents: Sequence[int | Assigned | None]) -> Any:
    assigned = [one for one in contents if isinstance(one, Assigned)]
    if len(assigned) == len(contents):
        return max(assigned).value
    return {one for one in contents if isinstance(one, int)}


class Model:
    """A reference model of the CRDTs, which computes the changes that each read must reflect."""

    def __init__(self, history: History, calls: Sequence[SharedCall]) -> None:
        self.history, self.calls = history, calls
        self._of_write: dict[int, Events] = {}
        puts = {put.write.number: put for call in calls for put in call.puts}
        for _, put in sorted(puts.items()):
            parts = [self.read_by(put.read)] if put.is_compaction else []
            if put.repeats is not None:
                parts.append(self._of_write[put.repeats.write.number])
            elif put.has_change:
                parts += [self.change_of(call, put) for call in put.batch]
            self._of_write[put.write.number] = joined(parts)

    def acknowledged_by(self, at_us: int) -> Events:
        puts = (put.write for call in self.calls for put in call.puts)
        return joined(
            self._of_write[x.number] for x in puts if x.outcome == OK and x.ended <= at_us
        )

    def change_of(self, call: SharedCall, put: Put) -> Events:
        added = frozenset(one for one in lasting_additions(put.batch) if one.call is call)
        return Events(frozenset({call}), added, self.removed_by(call, put.read))

    def removed_by(self, call: SharedCall, read: Read | None) -> frozenset[Addition]:
        """Return the CRDT additions that `call` removes, out of those that `read` observed."""
        if call.removes is None:
            return frozenset()
        visible = [events for kind, events in self._siblings(read) if kind == Kind.VALUE]
        return frozenset(one for events in visible for one in events.live if call.removes(one.fact))

    def read_by(self, read: Read | None) -> Events:
        # Hidden duplicates count too, because whatever hides them must include them.
        return joined(events for _, events in self._siblings(read))

    def _siblings(self, read: Read | None) -> Iterator[tuple[int, Events]]:
        if read is not None and read.state is not None:
            for version in decode(read.state).versions:
                number = self.history.by_dot[read.key, version.dot]
                yield version.kind, self._of_write.get(number, Events())


class SharedCounts(NamedTuple):
    """Statistics of the CRDT operations in a simulated run, which show what the run exercised."""

    changes: int = 0
    acknowledged: int = 0
    combined: int = 0
    compactions: int = 0
    reservations_minted_twice: int = 0
    changes_minted_twice: int = 0
    compactions_minted_twice: int = 0
    prunings: int = 0

    def __str__(self) -> str:
        if not self.changes:
            return ""
        twice = self.reservations_minted_twice + self.changes_minted_twice
        twice += self.compactions_minted_twice
        return (
            f", {self.acknowledged} of {self.changes} changes of shared values acknowledged"
            f" ({twice} of their puts minted twice)"
        )


NO_CALLS = SharedCounts()


def counts_of(history: History, calls: Sequence[SharedCall]) -> SharedCounts:
    keys = {call.key for call in calls}
    mints = Counter(one.write for one in history.mints if one.key in keys)
    is_compaction = {put.write.number: put.is_compaction for call in calls for put in call.puts}
    twice = Counter(is_compaction.get(number) for number, times in mints.items() if times > 1)
    changes = [call for call in calls if not call.is_read and not call.is_final]
    return SharedCounts(
        changes=len(changes),
        acknowledged=sum(call.outcome == OK for call in changes),
        combined=sum(any(len(put.batch) > 1 for put in call.puts) for call in changes),
        compactions=sum(is_compaction.get(number, False) for number in mints),
        reservations_minted_twice=twice[None],
        changes_minted_twice=twice[False],
        compactions_minted_twice=twice[True],
        prunings=sum(len(history.reaped.get(key, ())) for key in keys),
    )
