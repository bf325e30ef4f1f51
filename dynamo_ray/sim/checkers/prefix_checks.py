"""Checks the result pages of the prefix queries that simulated clients ran.

A key that had a value for the whole duration of the query must be listed exactly once. A key that
had no value during the query must not be listed. A key that changed meanwhile may be listed or not.
A query may miss an earlier write only if the read and write quorums do not overlap.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.exact import OPERATIONS, Kind
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.sim.checkers.history import OK, UNRECORDED, History, Read, Write, decode
from dynamo_ray.sim.checkers.linearizable import CHANGING
from dynamo_ray.sim.checkers.ordinary_keys import (
    KeyOracle,
    Oracle,
    Verdict,
    is_excused_miss,
    is_zombie_read,
    ms,
)
from dynamo_ray.sim.workloads.exact import ExactCall, ExactHistory
from dynamo_ray.sim.workloads.prefixes import PageRequest


def check_prefixes(
    history: History,
    exact: ExactHistory,
    pages: Iterable[PageRequest],
    failures: Iterable[str],
    q: int,
) -> tuple[Verdict, ...]:
    ordinary = PageChecker(Oracle(history))
    evidence: list[str] = []
    for page in pages:
        if page.done is None:
            continue
        evidence += (f"{_name(page)} {text}" for text in _shape_errors(page))
        if not page.exact:
            evidence += (f"{_name(page)} {text}" for text in ordinary.wrong(page))
        elif exact.must_hold:
            evidence += (
                f"{_name(page)} {text}"
                for key, text in _wrong_exact(page, exact.of)
                if partition_of(key, q) not in exact.lost
            )
    return Verdict("keys_found", tuple(evidence[:20])), Verdict(
        "prefixes_answered", tuple(failures)
    )


def _name(page: PageRequest) -> str:
    kind = "exact keys" if page.exact else "keys"
    return f"{page.client}'s page of {kind} after {page.after!r}, at {page.ended / 1e6:.6f} s,"


def _shape_errors(page: PageRequest) -> Iterator[str]:
    done = page.done
    assert done is not None
    if any(one >= other for one, other in pairwise([page.after, *done.keys])):
        yield f"has unsorted or duplicate keys: {done.keys}"
    if any(not page.covers(key) for key in done.keys) or len(done.keys) > page.limit:
        yield f"has too many keys, or keys outside the requested range: {done.keys}"
    if not done.last and done.end <= page.after:
        yield "makes no progress: the next page would not start after this one"


class PageChecker:
    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._closures: dict[bytes, dict[Dot, set[Dot]]] = {}

    def wrong(self, page: PageRequest) -> Iterator[str]:
        assert page.done is not None
        for key in sorted({*self._oracle.keys, *page.done.keys}):
            if page.covers(key) and not key.startswith(UNRECORDED):
                is_listed = key in page.done.keys
                if not is_listed and (numbers := self._required_writes(page, key)):
                    yield f"omits {key!r}, which held the values of writes {numbers}"
                if is_listed and not self._may_be_listed(page, key):
                    yield f"lists {key!r}, which had no value"

    def _required_writes(self, page: PageRequest, key: bytes) -> list[int]:
        """Return the ids of the writes of `key` whose values existed throughout this query."""
        oracle, below = self._oracle.of(key), self._replaced(key)
        minted_dots = [dot for dot, minted in oracle.mints.items() if minted.at <= page.ended]
        dead = [dot for dot in minted_dots if not self._is_live(oracle, dot, page, throughout=True)]
        return [
            write.number
            for write in self._visible_writes(page, key)
            if (dots := oracle.by_write.get(write.number))
            and not any(dot in below[one] for one in dead for dot in dots)
        ]

    def _may_be_listed(self, page: PageRequest, key: bytes) -> bool:
        oracle, below = self._oracle.of(key), self._replaced(key)
        gone: set[Dot] = set()
        for write in self._visible_writes(page, key):
            dots = oracle.by_write.get(write.number, [])
            gone |= set.intersection(*(below[dot] - {dot} for dot in dots)) if dots else set()
        minted_dots = [dot for dot, minted in oracle.mints.items() if minted.at <= page.ended]
        return any(
            dot not in gone and self._is_live(oracle, dot, page, throughout=False)
            for dot in minted_dots
        )

    def _visible_writes(self, page: PageRequest, key: bytes) -> Iterator[Write]:
        """Yield the acknowledged writes of `key` that the query for `page` must have seen."""
        history = self._oracle.history
        assert page.done is not None
        read = Read(page.client, key, page.done.needed, True, page.sent_at, page.ended)
        if is_zombie_read(history, read):
            return
        for write in history.writes:
            is_before = write.outcome == OK and write.strict and write.ended < page.sent_at
            if write.key == key and is_before and write.w + read.r > history.config.n:
                if not is_excused_miss(history, write, read):
                    yield write

    def _is_live(self, oracle: KeyOracle, dot: Dot, page: PageRequest, throughout: bool) -> bool:
        """Return whether version `dot` has a value that had not expired when `page` was requested.

        With `throughout`, the value must also stay unexpired until the request ends.
        """
        minted = oracle.mints[dot]
        if self._oracle.writes[minted.write].value is None:
            return False
        (expiry_ms,) = (v.expiry_ms for v in decode(minted.after).versions if v.dot == dot)
        if not expiry_ms or self._oracle.history.config.skew_ms:
            return not (expiry_ms and throughout)
        slack_ms = self._oracle.history.config.slack_ms
        if throughout:
            return expiry_ms > ms(page.ended) + 1 + slack_ms
        return expiry_ms >= ms(page.sent_at) - slack_ms

    def _replaced(self, key: bytes) -> Mapping[Dot, set[Dot]]:
        if key not in self._closures:
            oracle = self._oracle.of(key)
            self._closures[key] = {dot: oracle.closure([dot]) for dot in oracle.mints}
        return self._closures[key]


def _wrong_exact(
    page: PageRequest, history: Mapping[bytes, Sequence[ExactCall]]
) -> Iterator[tuple[bytes, str]]:
    """Yield (key, error message) for each linearizable key that `page` wrongly lists or omits."""
    assert page.done is not None
    for key in sorted({*history, *page.done.keys}):
        if not page.covers(key):
            continue
        calls = history.get(key, ())
        begun = [one for one in calls if one.called <= page.ended and one.end in CHANGING]
        puts = [one for one in begun if OPERATIONS[one.kind].takes_value]
        ends = [one for one in begun if one.kind is Kind.DELETE or one.ttl_ms]
        if key not in page.done.keys:
            whole = (one for one in puts if one.kind is Kind.PUT and not one.ttl_ms)
            if any(_is_last(one, ends, page) for one in whole):
                yield key, f"omits {key!r}, which was put and not deleted"
        elif not puts or any(_is_last(one, puts, page) for one in ends if one.kind is Kind.DELETE):
            yield key, f"lists {key!r}, which had no value"


def _is_last(one: ExactCall, others: Iterable[ExactCall], page: PageRequest) -> bool:
    if not one.is_done or one.answered is None or one.answered >= page.sent_at:
        return False
    return all(
        other is one
        or (other.is_done and other.answered is not None and other.answered < one.called)
        for other in others
    )
