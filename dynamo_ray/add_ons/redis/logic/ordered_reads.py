"""The state machine that gives reads of several keys their order, and each command one moment.

The keys are read in rounds. A key that shows the same revision in two consecutive rounds had that
content at the moment between them, so all commands on such keys are answered as of that moment.

One key of the first open command may keep changing. If its other keys show the same revisions in
three rounds, the command is answered as of the moment at which the middle round read that key. So a
command on a single key never starves (rule redis-order in docs/internals/invariants.md).
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from typing import Any

from dynamo_ray.add_ons.redis.logic.budget import ITEM_BYTES, MAX_BYTES, Budget, size_of
from dynamo_ray.add_ons.redis.logic.cell import TRACE_S, Cell, CommandError
from dynamo_ray.add_ons.redis.logic.consistency import MIN_ROUNDS, RESTLESS
from dynamo_ray.add_ons.redis.logic.jobs import ClusterError, Step, Words, run_nested

Result = list[Any] | CommandError
"""The reply to one step of a round: a key's revision and any new replies, or why it is unread."""


@dataclass(slots=True, eq=False)
class _Key:
    places: list[int] = field(default_factory=list)  # of its steps that are not yet answered
    revision: int | None = None
    since: int = 0  # the round that first showed this revision
    has_failed: bool = False


class OrderedReads:
    """Reads the keys of consecutive Redis commands, each of which is given as its steps.

    Run the steps of `next_round` and pass their replies to `on_round`, until `is_done`. `replies`
    then has a reply for each step. If no command could be answered for `patience_s`, the remaining
    ones get an error.
    """

    def __init__(
        self, commands: Sequence[Sequence[Step]], budget: Budget, patience_s: float, now: float
    ) -> None:
        self._commands, self._budget, self._patience_s = commands, budget, patience_s
        self._steps = [step for command in commands for step in command]
        self._starts = [0, *accumulate(map(len, commands))]
        self.replies: list[Any] = [None] * len(self._steps)
        self._keys: dict[bytes, _Key] = {}
        for at, step in enumerate(self._steps):
            self._keys.setdefault(step.key, _Key()).places.append(at)
        self._answered = self._round = 0
        self._progress = 0, now  # the round and the time of the last answer
        self._began = self._previous_began = now  # of the rounds

    @property
    def is_done(self) -> bool:
        return self._answered == len(self._commands)

    def next_round(self, now: float) -> list[Step]:
        self._round += 1
        self._previous_began, self._began = self._began, now
        return [Step(name, partial(self._read, key), (), False) for name, key in self._keys.items()]

    def on_round(self, results: Sequence[Result], now: float) -> None:
        changes = self._changes_in(results, now)
        self._answer(changes, now)
        first_open = self._starts[self._answered]
        for name, key in list(self._keys.items()):
            if name in changes:
                key.since, key.revision = self._round, changes[name][0]
                self._replace(key, changes[name][1], first_open)
            if key.has_failed or key.places[-1] < first_open:
                del self._keys[name]
            elif key.places[0] < first_open:
                key.places = [at for at in key.places if at >= first_open]
        last_round, last_time = self._progress
        if self._round >= last_round + MIN_ROUNDS and now > last_time + self._patience_s:
            self.replies[first_open:] = [ClusterError(RESTLESS)] * (len(self.replies) - first_open)
            self._answered = len(self._commands)

    def _read(self, key: _Key, cell: Cell, words: Words) -> list[Any]:
        """Return the key's revision, followed by the replies of its steps if it is a new one."""
        if (revision := cell.revision) == key.revision:
            return [revision]
        return [revision, *run_nested(cell, [self._steps[at] for at in key.places], self._budget)]

    def _changes_in(
        self, results: Sequence[Result], now: float
    ) -> dict[bytes, tuple[int, list[Any]]]:
        """Return the revision and any new replies of each key that may have changed."""
        changes, is_late = {}, now - self._previous_began > TRACE_S
        for (name, key), result in zip(self._keys.items(), results, strict=True):
            if isinstance(result, CommandError):
                key.has_failed = True
                for at in key.places:
                    self.replies[at] = result
                continue
            self._budget.add_bytes(-2 * ITEM_BYTES)  # of the list and the revision
            revision, *replies = result
            if replies or (is_late and revision < 0):
                changes[name] = revision, replies
        return changes

    def _answer(self, changes: Iterable[bytes], now: float) -> None:
        """Accept the replies as of the previous round, for as many commands as possible."""
        changed, before = set(changes), self._answered
        if self._round > 1:
            unsteady = {
                step.key
                for step in self._commands[before]
                if (key := self._keys.get(step.key)) and not key.has_failed
                if step.key in changed or key.since == self._round - 1
            }
            self._answered += len(unsteady) <= 1
        for command in self._commands[self._answered :]:
            if not changed.isdisjoint(step.key for step in command):
                break
            self._answered += 1
        if self._answered > before:
            self._progress = self._round, now

    def _replace(self, key: _Key, replies: list[Any], first_open: int) -> None:
        for at, reply in zip(key.places, replies, strict=False):  # none if the revision is the same
            if at >= first_open:
                reply, self.replies[at] = self.replies[at], reply
            if self._round > 1:
                self._budget.add_bytes(-size_of(reply, MAX_BYTES))
