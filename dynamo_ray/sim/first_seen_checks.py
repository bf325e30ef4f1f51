"""The recorded calls of `first_seen`, and the checkers that judge their answers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from dynamo_ray.sim.checkers import Verdict


@dataclass(slots=True, eq=False)
class Batch:
    """Some keys that one caller claims, in as many calls as it takes."""

    client: str
    keys: list[int]
    invoked: int
    answered: int | None = None
    """The time of the first answer."""
    answers: list[list[bool]] = field(default_factory=list)
    """The answer to each repetition that succeeded."""

    @property
    def granted(self) -> list[int]:
        flags = self.answers[0] if self.answers else [False] * len(self.keys)
        return [key for key, flag in zip(self.keys, flags, strict=True) if flag]

    def __str__(self) -> str:
        return f"{self.client}'s call with {self.keys} at {self.invoked / 1e6:.6f} s"


def granted_at_most_once(batches: Sequence[Batch]) -> Iterable[str]:
    holders = defaultdict(list)
    for batch in batches:
        for key in batch.granted:
            holders[key].append(str(batch))
    return (f"{key} went to {' and '.join(to)}" for key, to in holders.items() if len(to) > 1)


def granted_in_time(batches: Sequence[Batch]) -> Iterable[str]:
    """Check that each key is granted, to a call that began before any answer about that key."""
    since = {key: batch.invoked for batch in batches for key in batch.granted}
    for batch in batches:
        if batch.answered is None:
            yield f"{batch} got no answer although all faults ended"
            continue
        for key in batch.keys:
            if key not in since or since[key] > batch.answered:
                yield f"{batch} found {key} seen, but no call before it was granted that key"


def repetitions_agree(batches: Sequence[Batch]) -> Iterable[str]:
    for batch in batches:
        if any(answer != batch.answers[0] for answer in batch.answers):
            yield f"{batch} got different answers when it was repeated: {batch.answers}"


def check_first_seen(
    batches: Sequence[Batch], reports: Sequence[str], is_damaged: bool
) -> tuple[Verdict, ...]:
    """Return the verdicts. A set that was damaged on purpose may refuse calls, but never lie."""
    checkers = [granted_at_most_once, repetitions_agree, *([] if is_damaged else [granted_in_time])]
    verdicts = [Verdict(one.__name__, tuple(one(batches))[:20]) for one in checkers]
    return *verdicts, Verdict("no_false_damage", tuple(reports[:20]))
