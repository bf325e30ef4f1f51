"""The state of a shared set, dict or flag, and the merge of two or more states.

A state holds entries with unique ids ("names"), and a causal context: all ids that it has seen. A
merge drops an entry if any state has seen the id but lacks the entry. So a removal affects only the
entries that it read, and an old copy cannot bring them back. A delta is itself a small state.

Source: Almeida, Shoker, Baquero, "Delta state replicated data types" (2018), causal CRDTs.

Invariants: `merge` is commutative, associative and idempotent. A state's causal context includes
the ids of all its entries. An id stands for the same entry in all states.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import field
from enum import IntEnum
from itertools import chain

from dynamo_ray.add_ons.crdt.logic.names import BLOCK, Name, Span, Spans, block_of, union
from dynamo_ray.core.values import value
from dynamo_ray.core.versions.clock import Dot

Entry = Hashable


class Kind(IntEnum):
    """The type of a CRDT: set, dict or flag. It is inferred from the entries, if there are any."""

    SET = 1
    DICT = 2
    FLAG = 3


@value
class Part:
    """The elements that one writer added to a CRDT, by sequence number.

    A number that is in `seen` but not in `entries` was never used, or its element was removed.
    """

    seen: Spans = ()
    entries: dict[int, Entry] = field(default_factory=dict)


@value
class Value:
    """The state of a CRDT set, dict or flag, as stored in one sibling or merged from several."""

    kind: Kind = Kind.SET
    parts: dict[bytes, Part] = field(default_factory=dict)
    # The writer ids in the key's vector clock at the last compaction. If one of them is missing at
    # the next compaction, the clock has been pruned in between.
    clock_writers: frozenset[bytes] = frozenset()
    # The writers whose removed entries a node has taken out since then (crdt/erasing.py).
    erased: frozenset[bytes] = frozenset()

    def entries(self) -> Iterator[Entry]:
        """Iterate over the CRDT's entries. An entry added several times may be repeated."""
        return chain.from_iterable(part.entries.values() for part in self.parts.values())

    def holds(self, name: Name) -> bool:
        part = self.parts.get(name[0])
        return part is not None and name[1] in part.entries

    def has_seen(self, dot: Dot) -> bool:
        spans = self.parts[dot.writer].seen if dot.writer in self.parts else ()
        return any(start <= block_of(dot)[0] < end for start, end in spans)

    def find(self, matches: Callable[[Entry], bool]) -> dict[Name, Entry]:
        return {
            (writer, number): entry
            for writer, part in self.parts.items()
            for number, entry in part.entries.items()
            if matches(entry)
        }


def addition(kind: Kind, reserved: Dot, entries: Sequence[Entry]) -> Value:
    """Return a CRDT delta that adds `entries`, giving each a unique id.

    The ids are derived from `reserved`, the version id of an empty put made for this purpose.
    """
    assert len(entries) <= BLOCK
    block = block_of(reserved)
    return Value(kind, {reserved.writer: Part((block,), dict(enumerate(entries, block[0])))})


def removal(kind: Kind, names: Iterable[Name]) -> Value:
    """Return a CRDT state that, once merged, removes the entries with these ids."""
    return having_seen(kind, ((writer, (number, number + 1)) for writer, number in names))


def having_seen(kind: Kind, spans: Iterable[tuple[bytes, Span]]) -> Value:
    """Return a CRDT state with no entries, whose causal context holds the id ranges `spans`."""
    by_writer = defaultdict(list)
    for writer, span in spans:
        by_writer[writer].append(span)
    return Value(kind, {writer: Part(union(some)) for writer, some in by_writer.items()})


def merge(values: Iterable[Value]) -> Value:
    kind, by_writer = Kind.SET, defaultdict(list)
    for one in values:
        kind = max(kind, one.kind)
        for writer, part in one.parts.items():
            by_writer[writer].append(part)
    return Value(kind, {writer: _merge_parts(parts) for writer, parts in by_writer.items()})


def _merge_parts(parts: Sequence[Part]) -> Part:
    if len(parts) == 1:
        return parts[0]
    entries: dict[int, Entry] = {}
    for part in parts:
        entries.update(part.entries)
    # Each part looks only at the names that it has seen, so small changes cost little.
    numbers = sorted(entries)
    for part in parts:
        for start, end in part.seen:
            seen = numbers[bisect_left(numbers, start) : bisect_left(numbers, end)]
            for number in set(seen).difference(part.entries):
                entries.pop(number, None)
    return Part(union(*(part.seen for part in parts)), entries)
