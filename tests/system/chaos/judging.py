"""Applies the simulator's checkers to the history of real clients and the final state of nodes.

The simulator observes every mint, but here mints must be inferred. The dot of an acknowledged put
is what its returned context covers beyond the context that it sent (rule minimal-contexts). That is
one dot, or two if a second owner minted because the first was late. Two writes with the same dot
are a violation. An unacknowledged put is recognized by its unique value in any state. A version
that was never observed does not count as minted, and so cannot count as lost.

`APPLY` lists the checkers that work on such a history. It omits `expired_hidden` and
`nothing_revived`, because nothing expires or is reaped during a drill.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.duplicate_puts import is_mark
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import Kind, Version, value_hash
from dynamo_ray.sim.checkers import ordinary_keys
from dynamo_ray.sim.checkers.history import OK, History, MintEvent, Write, decode
from dynamo_ray.sim.checkers.ordinary_keys import Oracle, Verdict

APPLY = (
    ordinary_keys.nothing_lost,
    ordinary_keys.nothing_invented,
    ordinary_keys.siblings_sound,
    ordinary_keys.contexts_sound,
    ordinary_keys.unique_dots,
    ordinary_keys.copies_equal,
    ordinary_keys.reads_see_writes,
    ordinary_keys.elements_kept,
    ordinary_keys.no_breach,
)


def judged(history: History) -> dict[str, Verdict]:
    """Infer the history's mints, run the checkers and return their verdicts by name."""
    work_out_mints(history)
    oracle = Oracle(history)
    return {one.__name__: Verdict(one.__name__, tuple(one(oracle))) for one in APPLY}


def joined(histories: Sequence[History]) -> History:
    """Merge the histories of several processes into one."""
    whole = History()
    for one in histories:
        whole.writes += one.writes
        whole.reads += one.reads
        whole.styles |= one.styles
    return whole


def work_out_mints(history: History) -> None:
    """Infer `history.mints` from contexts and observed versions, in order of invocation."""
    by_dot: dict[tuple[bytes, Dot], int] = {}
    for write in history.writes:
        for dot in _own_dots(history, write):
            first = by_dot.setdefault((write.key, dot), write.number)
            if first != write.number:
                text = f"writes {first} and {write.number} of {write.key!r} were both told {dot}"
                history.violation("dots", write.ended, text)
    of_value = {(write.key, write.value): write.number for write in history.writes}
    # A read shows only the hash of a duplicate whose put was overwritten.
    of_hash = {(key, value_hash(value)): n for (key, value), n in of_value.items() if value}
    for key, version in _shown(history):
        number = (of_hash if version.kind == Kind.PURGED else of_value).get((key, version.payload))
        if number is not None:
            by_dot.setdefault((key, version.dot), number)
    writes = {write.number: write for write in history.writes}
    for (key, dot), number in sorted(by_dot.items(), key=lambda one: writes[one[1]].invoked):
        write = writes[number]
        context = write.context[CLOCK_AT:] if write.context else CONCURRENT
        node = dot.writer.hex()
        history.mints.append(MintEvent(dot, number, key, node, write.invoked, context, None, b""))


def _own_dots(history: History, write: Write) -> list[Dot]:
    """Return the dots minted for an acknowledged write: one, or two if two owners minted it."""
    if write.outcome != OK or write.token is None:
        return []
    given = decode(write.context[CLOCK_AT:]).clock if write.context else Clock()
    own = list(_beyond(decode(write.token[CLOCK_AT:]).clock, given))
    if len({dot.writer for dot in own}) != len(own) or not 1 <= len(own) <= 2:
        text = f"write {write.number} was told {len(own)} dots beyond the context it gave"
        history.violation("contexts", write.ended, text)
    return own


def _beyond(clock: Clock, given: Clock) -> Iterator[Dot]:
    """Yield the dots that `clock` covers and `given` does not."""
    nodes = {writer: n for writer, n in clock.vector.items() if not is_mark(writer)}
    for writer, counter in nodes.items():
        for one in range(given.vector.get(writer, 0) + 1, counter + 1):
            if not given.covers(Dot(writer, one)):
                yield Dot(writer, one)
    yield from (dot for dot in clock.beyond if not given.covers(dot))


def _shown(history: History) -> Iterable[tuple[bytes, Version]]:
    for read in history.reads:
        if read.state is not None:
            yield from ((read.key, version) for version in decode(read.state).versions)
    for key, copies in history.finals.items():
        for state in copies.values():
            yield from ((key, version) for version in decode(state).versions)
