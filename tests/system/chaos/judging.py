"""Applies the simulator's checkers to the history of real clients and the final state of nodes.

The simulator observes every mint, but here mints must be inferred. The dot of an acknowledged put
is what its returned context covers beyond the context that it sent (rule minimal-contexts). Two
writes with the same dot are a violation. An unacknowledged put is recognized by its unique value in
any state. A version that was never observed does not count as minted, and so cannot count as lost.

A context with marks may gain several dots: one from each owner that minted the put, and those of
the outdated duplicates that the put removed. The values then tell whose each dot is, and
`contexts_sound` checks that the writer had seen those puts.

`APPLY` lists the checkers that work on such a history. It omits `nothing_revived`, because
nothing is reaped during a drill.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.duplicate_puts import is_mark, marked_puts
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import Kind, value_hash
from dynamo_ray.sim.black_box.limits import EVERY_MEMBER, Limits, Span
from dynamo_ray.sim.black_box.promises import judge
from dynamo_ray.sim.checkers import ordinary_keys
from dynamo_ray.sim.checkers.history import OK, History, MintEvent, Write, decode
from dynamo_ray.sim.checkers.observed import calls_in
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
NOTICE_US = 5_000_000  # a member waits this long for a stalled handshake


def judged(history: History) -> dict[str, Verdict]:
    """Infer the history's mints, run the checkers and return their verdicts by name."""
    work_out_mints(history)
    oracle = Oracle(history)
    return {one.__name__: Verdict(one.__name__, tuple(one(oracle))) for one in APPLY}


def judged_from_outside(history: History, began: int, healed: int) -> dict[str, Verdict]:
    """Judge only what the clients saw. A connection may have broken at any time of the fault."""
    limits = Limits(breaks=[Span(EVERY_MEMBER, began, healed)])
    limits.faults.append(Span(EVERY_MEMBER, began, healed + NOTICE_US))
    return {name: Verdict(name, found) for name, found in judge(calls_in(history), limits).items()}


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
    history.has_all_mints = False
    by_dot: dict[tuple[bytes, Dot], int] = {}
    unclear: list[tuple[Write, list[Dot]]] = []
    for write in sorted(history.writes, key=lambda one: one.invoked):
        if write.outcome != OK or write.token is None:
            continue
        given = decode(write.context[CLOCK_AT:]).clock if write.context else Clock()
        returned = decode(write.token[CLOCK_AT:]).clock
        dots = list(_beyond(returned, given))
        # An owner mints this put at most once, and so each put that the given context marks.
        most = 1 + len(marked_puts(given))
        is_plausible = marked_puts(returned) or 1 <= len(dots) <= 2
        if not is_plausible or any(n > most for n in Counter(dot.writer for dot in dots).values()):
            text = f"write {write.number} was told {len(dots)} dots beyond the context it gave"
            history.violation("contexts", write.ended, text)
        if len(dots) > 1 and marked_puts(given):
            unclear.append((write, dots))
        else:
            _add_own_dots(history, write, dots, by_dot)
    of_value = {(write.key, write.value): write.number for write in history.writes}
    # A read shows only the hash of a duplicate whose put was overwritten.
    of_hash = {(key, value_hash(value)): n for (key, value), n in of_value.items() if value}
    states: dict[tuple[bytes, Dot], bytes] = {}
    for key, state in _shown(history):
        for one in decode(state).versions:
            number = (of_hash if one.kind == Kind.PURGED else of_value).get((key, one.payload))
            if number is not None:
                by_dot.setdefault((key, one.dot), number)
                states[key, one.dot] = state
    for write, dots in unclear:
        if write.number not in (by_dot.get((write.key, dot)) for dot in dots):
            for dot in dots:
                by_dot.setdefault((write.key, dot), write.number)
    writes = {write.number: write for write in history.writes}
    for (key, dot), number in sorted(by_dot.items(), key=lambda one: writes[one[1]].invoked):
        write = writes[number]
        context = write.context[CLOCK_AT:] if write.context else CONCURRENT
        node, state = dot.writer.hex(), states.get((key, dot), b"")
        history.mints.append(MintEvent(dot, number, key, node, write.invoked, context, None, state))


def _add_own_dots(
    history: History, write: Write, own: list[Dot], by_dot: dict[tuple[bytes, Dot], int]
) -> None:
    for dot in own:
        first = by_dot.setdefault((write.key, dot), write.number)
        if first != write.number:
            text = f"writes {first} and {write.number} of {write.key!r} were both told {dot}"
            history.violation("dots", write.ended, text)


def _beyond(clock: Clock, given: Clock) -> Iterator[Dot]:
    """Yield the dots that `clock` covers and `given` does not."""
    nodes = {writer: n for writer, n in clock.vector.items() if not is_mark(writer)}
    for writer, counter in nodes.items():
        for one in range(given.vector.get(writer, 0) + 1, counter + 1):
            if not given.covers(Dot(writer, one)):
                yield Dot(writer, one)
    yield from (dot for dot in clock.beyond if not given.covers(dot))


def _shown(history: History) -> Iterable[tuple[bytes, bytes]]:
    yield from ((read.key, read.state) for read in history.reads if read.state is not None)
    for key, copies in history.finals.items():
        yield from ((key, state) for state in copies.values())
