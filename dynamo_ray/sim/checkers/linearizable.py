"""A linearizability checker for the history of one key.

In the model, an operation takes effect at one instant between its call and its reply. If its
outcome is unknown, it takes effect at most once, at any time after its call. A value with a TTL may
vanish once the TTL has passed since the call. The key's version number rises with every change,
including deletes, but not always by one. Consecutive Redis commands may share one version.

The search is Wing and Gong's algorithm with Lowe's cache of visited states. A search that reaches
its step limit reports "undecided", never "linearizable".
"""

# The search is pruned as follows:
# - A search state omits the prefix of operations that are all linearized already.
# - A read that matches the current content is linearized at once, because it changes nothing.
# - No write may raise the version number above one that a remaining reply reports.
# - Identical operations with unknown outcomes are linearized in the order of their calls, and only
#   if no unconditional write would overwrite them before a read.

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import replace
from enum import Enum
from itertools import pairwise
from math import inf
from typing import NamedTuple

from dynamo_ray.core.messages.exact import IF_PRESENT, Kind, Outcome
from dynamo_ray.core.values import value

STEPS_MAX = 1_000_000
"""The default step limit of a linearizability search, which takes about 20 seconds to reach."""

NUMBER = re.compile(rb"-?[0-9]{1,4000}")
SAFE_DIGITS = 18
"""Adding numbers of up to this many digits always succeeds, because the sum cannot be too long."""

LINES = 12


class NoResult(Enum):
    """The outcome of an operation for which the client received no result."""

    UNKNOWN = "unknown"
    """The operation may take effect at any time after its call, at most once."""
    IN_TIME = "unknown, but over"
    """The operation either took effect once before its reply arrived, or never takes effect."""
    NOT_DONE = "not done"
    """The client received an error which guarantees that the operation was not applied."""


SUPPORTED_KINDS = {Kind.GET, Kind.PUT, Kind.DELETE, Kind.ADD, Kind.EXPIRE, Kind.RENEW}
CHANGING = (Outcome.DONE, NoResult.UNKNOWN, NoResult.IN_TIME)


@value
class Operation:
    """An operation on a linearizable key, with its reply. All times must come from one clock.

    - `value` is the value to put, or the number to add.
    - `condition` is a required version number, 0 (key must be absent) or IF_PRESENT (must exist).
    - `expected`, if given with IF_PRESENT, is the value that the key must have.
    - `ttl` is the value's lifetime. For an add, it applies only if the key was absent.
    - `version` is the version number in the reply: 0 for an absent key, None if the reply has none.
    - `shown` is the value in the reply, such as the value read or the sum after an add, or None.
    - `is_redis` marks a Redis command. Several can be batched into one write, with one version.
    """

    client: str
    kind: Kind
    called: float
    answered: float | None = None
    value: bytes | None = None
    condition: int | None = None
    ttl: float = 0
    end: Outcome | NoResult = NoResult.UNKNOWN
    version: int | None = None
    shown: bytes | None = None
    expected: bytes | None = None
    is_redis: bool = False

    def __str__(self) -> str:
        until = "" if self.answered is None else _time(self.answered)
        call, answer = _call_text(self), _answer_text(self)
        return f"{self.client} [{_time(self.called)} – {until}] {call}: {answer}"


class Finding(Enum):
    LINEARIZABLE = "linearizable"
    WRONG = "not linearizable"
    UNDECIDED = "undecided"


class CheckResult(NamedTuple):
    """The result of a linearizability check. On failure, `text` shows a short counterexample."""

    finding: Finding
    text: str = ""


def check_history(history: Iterable[Operation], work: int = STEPS_MAX) -> CheckResult:
    """Check whether the history of one key is linearizable, in at most `work` search steps."""
    operations = sorted(history, key=lambda operation: operation.called)
    if other := {one.kind for one in operations} - SUPPORTED_KINDS:
        raise ValueError(
            f"the linearizability checker does not support operations of kind {sorted(other)};"
            " leave out the keys whose histories contain them"
        )
    search = _Search(operations, work)
    finding = search.run()
    if finding is not Finding.WRONG:
        text = f"the search gave up after {work} steps" if finding is Finding.UNDECIDED else ""
        return CheckResult(finding, text)
    return CheckResult(finding, _Shrinker(operations, search.reached).text())


def check_histories(
    histories: Mapping[bytes, Iterable[Operation]], work: int = STEPS_MAX
) -> dict[bytes, CheckResult]:
    """Check each key for linearizability. Return results only for failed or undecided keys."""
    found = {key: check_history(history, work) for key, history in histories.items()}
    return {key: one for key, one in found.items() if one.finding is not Finding.LINEARIZABLE}


# --- the sequential model of a key ------------------------------------------------------------


class _State(NamedTuple):
    """The modelled content of a key at one point of the linearizability search.

    - `value` is None if the key is absent.
    - `version` is the key's version number if `is_exact` is True, and otherwise a lower bound.
    - `excluded` holds version numbers that the key is known not to have.
    - `ends` is the earliest time at which the value may expire.
    """

    value: bytes | None = None
    version: int = 0
    is_exact: bool = False
    excluded: frozenset[int] = frozenset()
    ends: float = inf


def _with_version(state: _State, version: int) -> _State | None:
    """Return a key's modelled `state`, updated with the observation that its version is `version`.

    Before that, the model may know only a lower bound on the version. Returns None if the
    observation contradicts `state`. Version 0 means that the key is absent.
    """
    if state.value is None or version == 0:
        return state if state.value is None and version == 0 else None
    if state.is_exact:
        return state if state.version == version else None
    if version < state.version or version in state.excluded:
        return None
    return _State(state.value, version, True, frozenset(), state.ends)


def _without_version(state: _State, version: int) -> _State | None:
    if state.value is None or version == 0:
        return state if (state.value is None) != (version == 0) else None
    if state.is_exact or version < state.version:
        return None if state.is_exact and state.version == version else state
    excluded, least = state.excluded | {version}, state.version
    while least in excluded:
        least += 1
    return state._replace(version=least, excluded=frozenset(one for one in excluded if one > least))


def _changed(
    state: _State, content: bytes | None, version: int | None, ends: float = inf
) -> _State | None:
    least = state.version + 1
    if version is not None and version < least:
        return None
    is_exact = version is not None and content is not None
    return _State(content, least if version is None else version, is_exact, frozenset(), ends)


def _after(state: _State, operation: Operation) -> _State | None:
    if operation.end is Outcome.DONE and operation.kind is Kind.GET:
        return _after_read(state, operation)
    if operation.end is Outcome.REFUSED:
        seen = _after_read(state, operation)
        if seen is not None and seen.value is None and operation.kind is Kind.RENEW:
            return seen
        if seen is None or operation.condition is None:
            return None
        return _without_version(seen, operation.condition)
    if operation.end is Outcome.NO_NUMBER:
        return _after_read(state, operation) if _add_can_fail(state.value, operation) else None
    return _after_write(state, operation)


def _after_read(state: _State, operation: Operation) -> _State | None:
    if operation.shown is not None and operation.shown != state.value:
        return None
    return state if operation.version is None else _with_version(state, operation.version)


def _after_write(state: _State, operation: Operation) -> _State | None:
    if operation.condition == IF_PRESENT:
        if state.value is None or operation.expected not in (None, state.value):
            return None
    elif operation.condition is not None:
        fitting = _with_version(state, operation.condition)
        if fitting is None:
            return None
        state = fitting
    is_change = state.value is not None or operation.kind is not Kind.DELETE
    if operation.is_redis and is_change and not state.is_exact:
        state = state._replace(version=state.version - 1)  # no client has seen the version between
    version, ends = operation.version, operation.called + operation.ttl if operation.ttl else inf
    if operation.kind is Kind.PUT:
        return _changed(state, operation.value, version, ends)
    if operation.kind is Kind.EXPIRE:
        return _changed(state, state.value, version, ends)
    if operation.kind is Kind.RENEW:
        return None if state.value is None else _changed(state, state.value, version, ends)
    if operation.kind is Kind.DELETE:
        if state.value is not None:
            return _changed(state, None, version)
        # Deleting an absent key may or may not raise its version number.
        if not version:
            return state
        return _State(None, version) if version >= state.version else None
    total = _sum(state.value, operation)
    if total is None or operation.shown not in (None, total):
        return None
    return _changed(state, total, version, ends if state.value is None else state.ends)


def _sum(held: bytes | None, operation: Operation) -> bytes | None:
    more = operation.value or b"0"
    held = b"0" if held is None else held
    if not NUMBER.fullmatch(held) or not NUMBER.fullmatch(more):
        return None
    return b"%d" % (int(held) + int(more))


def _add_can_fail(held: bytes | None, operation: Operation) -> bool:
    numbers = (held or b"", operation.value or b"", _sum(held, operation))
    return operation.kind is Kind.ADD and any(
        one is None or len(one.strip(b"-")) > SAFE_DIGITS for one in numbers
    )


def _is_write(operation: Operation) -> bool:
    return operation.kind is not Kind.GET and operation.end in CHANGING


def _is_blind(operation: Operation) -> bool:
    """Return whether this is a write whose outcome does not depend on the key's content."""
    if operation.condition is not None or not _is_write(operation):
        return False
    if operation.kind is Kind.DELETE:
        return operation.version != 0
    return operation.kind is Kind.PUT


def _latest(operation: Operation) -> float:
    """Return the highest version number that the key can have had just before `operation`."""
    if isinstance(operation.end, NoResult):
        return inf
    if not operation.version:
        latest: float = inf
    elif _is_write(operation) and operation.kind is not Kind.DELETE:
        latest = operation.version - 1
    else:
        latest = operation.version
    if (operation.condition or 0) > 0 and _is_write(operation):
        latest = min(latest, operation.condition or 0)
    return latest


# --- the search -------------------------------------------------------------------------------


class _SearchNode(NamedTuple):
    """A node of the search tree: the operations linearized so far, and the key's content."""

    first: int  # the index of the first operation that is not linearized yet
    ahead: int  # a bit mask of the operations from `first` on that are linearized already
    used: int  # a bit mask of the writes with unknown outcomes that are assumed to have happened
    state: _State
    is_unseen: bool  # True if no read has followed the last such write, or the value's expiry


class _Search:
    def __init__(self, operations: Sequence[Operation], work: int) -> None:
        useful = {id(one) for one in _useful(operations)}
        self.definite = [
            one
            for one in operations
            if _is_definite(one) or (one.end is NoResult.IN_TIME and id(one) in useful)
        ]
        self.open = [one for one in operations if one.end is NoResult.UNKNOWN and id(one) in useful]
        self.alike = _group_identical(self.open)
        self.until = [inf if one.answered is None else one.answered for one in self.definite]
        self.latest = [_latest(one) for one in self.definite]
        self.least = [*self.latest, inf]  # suffix minima of `latest`
        for index in range(len(self.definite) - 1, -1, -1):
            self.least[index] = min(self.least[index], self.least[index + 1])
        self.work = work
        self.reached = -inf
        """The search has found a valid order for at least all replies up to this time."""

    def run(self) -> Finding:
        if not self.definite:
            return Finding.LINEARIZABLE
        start = _SearchNode(0, 0, 0, _State(), False)
        seen, stack = {start}, [self._successors(start)]
        while stack:
            if self.work < 0:
                return Finding.UNDECIDED
            place = next(stack[-1], None)
            if place is None:
                stack.pop()
            elif place.first == len(self.definite):
                return Finding.LINEARIZABLE
            elif place not in seen:
                seen.add(place)
                stack.append(self._successors(place))
        return Finding.WRONG

    def _successors(self, place: _SearchNode) -> Iterator[_SearchNode]:
        candidates, until, end = self._candidates(place)
        self.work -= len(candidates) + 1
        self.reached = max(self.reached, until)
        bounds = sorted([*(self.latest[index] for index in candidates), self.least[end]])
        if place.state.version > bounds[0]:
            return
        steps = []
        for index in candidates:
            operation = self.definite[index]
            may_be_void = operation.end is NoResult.IN_TIME
            if may_be_void and self.until[index] == until:
                steps.append(self._explained(place, index, place.state, place.is_unseen))
            if place.is_unseen and _is_blind(operation):
                continue
            state = _after(place.state, operation)
            if state == place.state and not _is_write(operation):
                yield self._explained(place, index, state, False)
                return
            bound = bounds[1] if self.latest[index] == bounds[0] else bounds[0]
            if state is not None and state.version <= bound:
                steps.append(self._explained(place, index, state, may_be_void))
        yield from steps
        yield from self._spontaneous(place, until)

    def _candidates(self, place: _SearchNode) -> tuple[list[int], float, int]:
        """Find the operations that may be linearized next, given the search state `place`.

        Returns (their indexes, the earliest time at which one of them returned, the index of the
        first operation invoked after that time).
        """
        candidates, until = [], inf
        index, ahead = place.first, place.ahead
        while index < len(self.definite) and self.definite[index].called <= until:
            if not ahead & 1:
                candidates.append(index)
                until = min(until, self.until[index])
            index += 1
            ahead >>= 1
        return candidates, until, index

    def _explained(
        self, place: _SearchNode, index: int, state: _State, is_unseen: bool
    ) -> _SearchNode:
        first, ahead = place.first, place.ahead | 1 << (index - place.first)
        while ahead & 1:
            first += 1
            ahead >>= 1
        return _SearchNode(first, ahead, place.used, state, is_unseen)

    def _spontaneous(self, place: _SearchNode, until: float) -> Iterator[_SearchNode]:
        """Yield the successors of search state `place` that result from an unobserved change.

        In each successor, the value has expired or a write of unknown outcome has taken effect.
        Only changes that can happen by the time `until` are considered.
        """
        if place.state.ends <= until:
            gone = _changed(place.state, None, None)
            assert gone is not None
            yield place._replace(state=gone, is_unseen=True)
        for alike, members in self.alike:
            if self.open[members[0]].called > until:
                return
            self.work -= 1
            count = (place.used & alike).bit_count()
            if count == len(members) or self.open[members[count]].called > until:
                continue
            operation = self.open[members[count]]
            if place.is_unseen and _is_blind(operation):
                continue
            state = _after(place.state, operation)
            if state is not None and state != place.state:
                used = place.used | 1 << members[count]
                yield place._replace(used=used, state=state, is_unseen=True)


def _is_definite(operation: Operation) -> bool:
    if isinstance(operation.end, NoResult):
        return False
    is_read = operation.kind is Kind.GET and operation.end is Outcome.DONE
    return not is_read or operation.version is not None or operation.shown is not None


def _group_identical(operations: Sequence[Operation]) -> list[tuple[int, list[int]]]:
    """Group identical operations. Return each group's indexes, both as a bit mask and as a list."""
    # A TTL counts from the call, so operations with a TTL match only if their call times are equal.
    groups: dict[tuple[object, ...], list[int]] = {}
    for index, one in enumerate(operations):
        lifetime = one.ttl and (one.ttl, one.called)
        same = (one.kind, one.value, one.condition, lifetime, one.expected, one.is_redis)
        groups.setdefault(same, []).append(index)
    return [(sum(1 << index for index in group), group) for group in groups.values()]


def _useful(operations: Sequence[Operation]) -> list[Operation]:
    """Return the unanswered writes whose effect another operation may have observed."""
    # A put is left out if no operation can have seen its value.
    answered = [one for one in operations if _is_definite(one)]
    unknown = [one for one in operations if isinstance(one.end, NoResult) and _is_write(one)]
    shown = ({one.shown for one in answered} | {one.expected for one in operations}) - {None}
    known = {one.version for one in answered if _is_write(one) or one.shown is not None} - {None}
    if any(_saw_unknown_value(one, known) for one in (*answered, *unknown)):
        return unknown
    adds = any(one.kind is Kind.ADD for one in (*answered, *unknown))
    return [
        one
        for one in unknown
        if one.kind is not Kind.PUT
        or one.ttl
        or one.value in shown
        or (adds and NUMBER.fullmatch(one.value or b""))
    ]


def _saw_unknown_value(operation: Operation, known: Set[int | None]) -> bool:
    if _is_write(operation):
        if operation.kind is Kind.RENEW and operation.condition is None:
            return True
        is_by_version = bool(operation.condition) and operation.expected is None
        return is_by_version and operation.condition not in known
    return operation.shown is None and operation.version != 0 and operation.version not in known


# --- counterexamples --------------------------------------------------------------------------


class _Shrinker:
    """Shrinks a non-linearizable history to a short counterexample.

    It discards as many replies as it can while the history stays non-linearizable. A write whose
    reply is discarded may or may not have taken effect, so discarding never creates a violation.
    The replies that remain therefore contradict each other.
    """

    def __init__(self, operations: Sequence[Operation], reached: float) -> None:
        self.operations = self.originals = list(operations)
        self.pinned = 0
        """The number of replies at the start of the history that shrinking must not discard."""
        self.work = 30_000 + 30 * len(operations)
        self.share = self.work // 5
        """The step limit of one shrinking attempt, so that no attempt uses up the whole budget."""
        self.kept = [index for index, one in enumerate(operations) if _is_definite(one)]
        self._trim_end(reached)
        self._trim_start()
        self._trim_middle()

    def text(self) -> str:
        answers = [self.originals[index] for index in self.kept]
        lines = ["no order explains these answers:", *_lines(answers)]
        if (
            self.pinned
            and _Search(_with_optional_writes(answers[1:]), self.share).run() is Finding.WRONG
        ):
            return "\n".join([lines[0], *_lines(answers[1:])])
        if _Search(_with_optional_writes(answers), self.share).run() is Finding.WRONG:
            return "\n".join(lines)
        relaxed = self._relaxed(self.kept)
        useful = {id(one) for one in _useful(relaxed)}
        # `_relaxed` drops only a suffix, so its indexes are valid for `originals` too.
        others = [self.originals[i] for i, one in enumerate(relaxed) if id(one) in useful]
        lines.append(
            "whether or not these writes took effect:"
            if others
            else "and no other write could explain them"
        )
        return "\n".join(lines + _lines(others))

    def _trim_end(self, reached: float) -> None:
        ends = sorted({_until(self.operations[index]) for index in self.kept})
        right, wrong, step = bisect_left(ends, reached) - 1, len(ends) - 1, 1
        while wrong - right > 1:
            middle = min(right + step, (right + wrong) // 2)
            kept = [index for index in self.kept if _until(self.operations[index]) <= ends[middle]]
            if self._is_wrong(kept):
                self.kept, wrong = kept, middle
            else:
                right, step = middle, 2 * step

    def _trim_start(self) -> None:
        starts, until = [], -inf
        for index, following in pairwise(self.kept):
            one = self.operations[index]
            is_alone = until < one.called and _until(one) < self.operations[following].called
            if is_alone and _equivalent_write(one, False) is not None:
                starts.append(index)
            until = max(until, _until(one))
        back = 1
        while back <= len(starts) and not self._begin_at(starts[-back]):
            back *= 2

    def _begin_at(self, start: int) -> bool:
        """Try to shorten the counterexample by dropping the answered operations before `start`.

        `start` is an index into the history. Returns False, and changes nothing, if the shorter
        history no longer shows a violation.
        """
        before = self.operations, self.originals, self.kept
        first = _equivalent_write(self.operations[start], any(one.ttl for one in self.operations))
        over = {index for index in self.kept if index < start}
        left = [index for index in range(len(self.operations)) if index not in over]
        answered = set(self.kept)
        self.originals = [self.originals[index] for index in left]
        self.operations = [
            first if index == start and first else self.operations[index] for index in left
        ]
        self.kept = [place for place, index in enumerate(left) if index in answered]
        if self._is_wrong(self.kept):
            self.pinned = 1
            return True
        self.operations, self.originals, self.kept = before
        return False

    def _trim_middle(self) -> None:
        size = len(self.kept)
        while size > 1:
            size, start = (size + 1) // 2, self.pinned
            while start < len(self.kept):
                rest = self.kept[:start] + self.kept[start + size :]
                if self._is_wrong(rest):
                    self.kept = rest
                else:
                    start += size

    def _is_wrong(self, kept: Sequence[int]) -> bool:
        if not kept or self.work < 0:
            return False
        search = _Search(self._relaxed(kept), min(self.share, self.work))
        before = search.work
        finding = search.run()
        self.work -= before - search.work + len(self.operations)
        return finding is Finding.WRONG

    def _relaxed(self, kept: Sequence[int]) -> list[Operation]:
        """Return a history in which only the operations at the indexes `kept` have replies."""
        end = max(_until(self.operations[index]) for index in kept)
        answered = set(kept)
        return [
            one if index in answered else _without_reply(one)
            for index, one in enumerate(self.operations)
            if one.called <= end
        ]


def _equivalent_write(operation: Operation, may_vanish: bool) -> Operation | None:
    """Return an unconditional put or delete that leaves the key as `operation` left it.

    Returns None if the reply does not reveal the key's value. If `may_vanish` is True, a value
    whose TTL is unknown may expire at any time.
    """
    is_put = operation.kind is Kind.PUT and operation.end is Outcome.DONE
    is_deletion = operation.kind is Kind.DELETE and operation.end is Outcome.DONE
    if is_put:
        return replace(operation, condition=None)
    if is_deletion or operation.version == 0:
        return replace(operation, kind=Kind.DELETE, end=Outcome.DONE, condition=None, shown=None)
    if operation.shown is None:
        return None
    write = replace(
        operation, kind=Kind.PUT, end=Outcome.DONE, value=operation.shown, condition=None
    )
    # It is unknown when the TTL began, so the value may expire immediately.
    return replace(write, shown=None, ttl=1e-9 if may_vanish else 0)


def _with_optional_writes(answers: Sequence[Operation]) -> list[Operation]:
    """Return `answers`, an excerpt of a history, plus made-up writes that stand in for the rest.

    Each made-up write may take effect at any time, or never. If the result is still not
    linearizable, the excerpt alone proves the violation.
    """
    values = {one.shown for one in answers} | {one.expected for one in answers}
    values |= {b"0", b"no number"}
    values |= {
        _sum(one.shown, replace(one, value=b"%d" % -int(one.value or 0)))
        for one in answers
        if one.kind is Kind.ADD and one.end is Outcome.DONE
    }
    helpers = [Operation("", Kind.PUT, -inf, value=one) for one in values if one is not None]
    helpers.append(Operation("", Kind.DELETE, -inf))
    return [*helpers * len(answers), *answers]


def _until(operation: Operation) -> float:
    return inf if operation.answered is None else operation.answered


def _without_reply(operation: Operation) -> Operation:
    if isinstance(operation.end, NoResult):
        return operation
    if operation.end is not Outcome.DONE:
        return replace(operation, end=NoResult.NOT_DONE)
    end = NoResult.UNKNOWN if operation.answered is None else NoResult.IN_TIME
    return replace(operation, end=end, version=None, shown=None)


def _lines(operations: Sequence[Operation]) -> list[str]:
    lines = [f"  {one}" for one in operations[-LINES:]]
    more = len(operations) - len(lines)
    return [f"  ({more} earlier operations omitted)", *lines] if more else lines


def _time(moment: float) -> str:
    return str(moment) if isinstance(moment, int) else f"{moment:.6f}"


def _call_text(operation: Operation) -> str:
    text = operation.kind.name.lower()
    if operation.value is not None:
        text += f" {_brief(operation.value)}"
    if operation.ttl:
        text += f" for {operation.ttl}"
    if operation.condition == IF_PRESENT:
        text += " if present" if operation.expected is None else f" if {_brief(operation.expected)}"
    elif operation.condition is not None:
        text += f" if version {operation.condition}" if operation.condition else " if absent"
    return text


def _answer_text(operation: Operation) -> str:
    if isinstance(operation.end, NoResult):
        return operation.end.value
    text = operation.end.name.lower().replace("_", " ")
    if operation.shown is not None:
        text += f", {_brief(operation.shown)}"
    elif operation.version == 0:
        return f"{text}, nothing there"
    return text if operation.version is None else f"{text}, version {operation.version}"


def _brief(content: bytes) -> str:
    return repr(content if len(content) <= 40 else content[:37] + b"...")
