"""Decides what a restore writes to a block of ordinary keys, and what it reports.

The results are those of restore_states.py, which is asked only about the hard rows. `held` and
`saved` are the keys' states in the cluster and in the backup. An absent key's is b"".
"""

from collections import Counter
from collections.abc import Sequence
from itertools import compress, repeat
from operator import eq, is_, ne, not_

from dynamo_ray.admin import restore_states
from dynamo_ray.admin.restore_report import DryRunCounts, Outcome, RestoreResult
from dynamo_ray.admin.restore_states import Decision
from dynamo_ray.codecs.add_ons import SHARED
from dynamo_ray.core.versions.columns import Shape, rows_where, rows_with
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.native.columns import overwriting_all, shapes_of, values_of

# By the shape of the saved state, whether the key is absent, and whether it has the saved state.
_EASY: dict[tuple[int, bool, bool], Outcome] = {
    (Shape.LIVE, True, False): Outcome.RESTORED,
    (Shape.LIVE, False, True): Outcome.PRESENT,
    (Shape.DEAD, True, False): Outcome.WITHOUT_VALUE,
    (Shape.DEAD, False, True): Outcome.WITHOUT_VALUE,
}
# By the shapes of the saved and the held state, and whether their payloads are equal.
_REPLACED: dict[tuple[int, int, bool], Outcome] = {
    (Shape.LIVE, Shape.LIVE, False): Outcome.OVERWRITTEN,
    (Shape.LIVE, Shape.DEAD, False): Outcome.RESTORED,
    (Shape.LIVE, Shape.DEAD, True): Outcome.RESTORED,
}


class Planner:
    """Counts the outcomes of a restore in `result`. Overwrites get dots of `writer`."""

    def __init__(self, result: RestoreResult, writer: bytes) -> None:
        self._result, self._writer = result, writer

    def merging(self, held: list[bytes], saved: list[bytes], now_ms: int) -> None:
        for row in rows_where(map(not_, self._count_easy(held, saved, now_ms))):
            self._count(restore_states.merging(held[row], saved[row], now_ms))

    def overwrite(
        self, keys: list[bytes], held: list[bytes], saved: list[bytes], now_ms: int
    ) -> list[bytes]:
        """Return the states that give the keys their saved values."""
        easy = self._count_easy(held, saved, now_ms)
        # An absent key gets new dots too, because a node that is down may still have its tombstone.
        absent = rows_where(map(is_, easy, repeat(Outcome.RESTORED)))
        rest = rows_where(map(not_, easy))
        outcomes = self._count_replaced(_at(rest, held), _at(rest, saved), now_ms)
        changed = list(compress(rest, outcomes))
        replaced = [
            *_at(absent, saved),
            *map(merge, _at(changed, held), _at(changed, saved), strict=False),
        ]
        rows = absent + changed
        new = overwriting_all(_at(rows, keys), replaced, _at(rows, saved), self._writer, now_ms)
        written = dict(zip(rows, new, strict=True))
        for row in compress(rest, map(not_, outcomes)):
            one = restore_states.overwrite(keys[row], held[row], saved[row], self._writer, now_ms)
            self._count(one)
            written[row] = one.state
        return list(map(written.get, range(len(saved)), saved, strict=False))

    def missing(
        self, keys: list[bytes], held: list[bytes], saved: list[bytes], now_ms: int, dated_ms: int
    ) -> dict[bytes, bytes]:
        """Return {key: state} that gives the keys without a value their saved ones."""
        easy, writer = self._count_easy(held, saved, now_ms), self._writer
        rows = rows_where(map(is_, easy, repeat(Outcome.RESTORED)))
        absent, states = _at(rows, keys), _at(rows, saved)
        new = overwriting_all(absent, states, states, writer, dated_ms)
        written = dict(zip(absent, new, strict=True))
        for at in rows_where(map(not_, easy)):
            one = restore_states.if_missing(keys[at], held[at], saved[at], writer, now_ms, dated_ms)
            self._count(one)
            if one.state:
                written[keys[at]] = one.state
        return written

    def unsaved(self, held: list[bytes], now_ms: int) -> None:
        """Count the live keys among those that are in the cluster but not in the backup."""
        shapes = shapes_of(held, now_ms, SHARED.magic)
        self._result.ordinary.only_in_cluster += shapes.count(Shape.LIVE)
        for row in rows_with(Shape.HARD, shapes):
            if decision := restore_states.unsaved(held[row], now_ms):
                self._count(decision)

    def _count_easy(
        self, held: list[bytes], saved: list[bytes], now_ms: int
    ) -> list[Outcome | None]:
        shapes = shapes_of(saved, now_ms, SHARED.magic)
        cases = zip(shapes, map(not_, held), map(eq, held, saved, strict=False), strict=True)
        return self._counted(list(map(_EASY.get, cases)))

    def _count_replaced(
        self, held: list[bytes], saved: list[bytes], now_ms: int
    ) -> list[Outcome | None]:
        wanted, found = (shapes_of(states, now_ms, SHARED.magic) for states in (saved, held))
        cases = zip(
            wanted,
            found,
            map(eq, values_of(saved)[0], values_of(held)[0], strict=False),
            strict=True,
        )
        return self._counted(list(map(_REPLACED.get, cases)))

    def _counted(self, outcomes: list[Outcome | None]) -> list[Outcome | None]:
        for outcome, count in Counter(outcomes).items():
            if outcome:
                self._result.ordinary.add(outcome, count)
        return outcomes

    def _count(self, decision: Decision) -> None:
        (self._result.shared if decision.is_shared else self._result.ordinary).add(decision.outcome)


def compare(counts: DryRunCounts, held: list[bytes], saved: list[bytes]) -> None:
    """Add a block to the counts of a dry run."""
    counts.new += held.count(b"")
    counts.covered += sum(map(eq, held, saved, strict=False))
    for row in filter(held.__getitem__, rows_where(map(ne, held, saved, strict=False))):
        counts.count(held[row], saved[row])


def _at[T](rows: list[int], column: Sequence[T]) -> list[T]:
    return list(map(column.__getitem__, rows))
