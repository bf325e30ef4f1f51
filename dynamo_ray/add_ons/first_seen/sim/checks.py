"""The recorded calls of `first_seen`, and the checkers that judge their answers."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from dynamo_ray.sim.checkers.ordinary_keys import Verdict


@dataclass(slots=True, eq=False)
class Batch:
    """The keys of one simulated `first_seen` call, and the answers to it and its retries."""

    client: str
    keys: list[int]
    invoked: int
    answered: int | None = None
    """The virtual time of the first answer, in microseconds."""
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


def granted_in_time(batches: Sequence[Batch], may_refuse: bool) -> Iterable[str]:
    """Check that the deduplication API `first_seen` never reports a new key as a duplicate.

    Each batch is one call. A key is a duplicate only if an earlier or concurrent call may have been
    the first to submit it. An unanswered call is also a violation, unless `may_refuse` is True.
    """
    since: dict[int, int] = {}
    for batch in batches:
        # A call without an answer may have been granted any of its keys.
        for key in batch.keys if batch.answered is None else batch.granted:
            since[key] = min(batch.invoked, since.get(key, batch.invoked))
    for batch in batches:
        if batch.answered is None:
            if not may_refuse:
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
    """Check that deduplication reported each key as new exactly once, and that retries agreed.

    `reports` lists the corruption errors that clients got for an intact set. Any entry fails the
    check. `is_damaged` means that the simulation corrupted the set at some point. Calls may then
    fail, but must still never answer wrongly.
    """
    evidence = {
        "granted_at_most_once": granted_at_most_once(batches),
        "repetitions_agree": repetitions_agree(batches),
        "granted_in_time": granted_in_time(batches, may_refuse=is_damaged),
        "no_false_damage": reports,
    }
    return tuple(Verdict(name, tuple(found)[:20]) for name, found in evidence.items())
