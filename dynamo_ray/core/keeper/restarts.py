"""The pauses that keep a member's restarts from becoming a loop of kills or failed starts."""

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.keeper.observation import Death

PAUSE_S, MAX_PAUSE_S = 5.0, 60.0
MEMORY_WAIT_S, MAX_MEMORY_WAIT_S = 120.0, 900.0
SETTLED_S = 2 * MAX_MEMORY_WAIT_S  # an actor that lived this long has ended a series of failures
STOP_ROUNDS = 2  # the leader may add a member while the first round stops it


def failures_after(before: int, lived_s: float | None, lacked_memory: bool) -> int:
    """Return `Death.failures` for an actor. `lived_s` is None if it never started."""
    if lived_s is None:
        return before + 1
    return (before if lived_s < SETTLED_S else 0) + 1 if lacked_memory else 0


def pause_s(death: Death) -> float:
    """Return how long a member stays without an actor. The first failure causes no pause."""
    return Backoff(PAUSE_S, MAX_PAUSE_S).nth_s(death.failures - 2) if death.failures > 1 else 0.0


def may_load(needed: int, free: int, failures: int, waited_s: float) -> bool:
    """Return whether a member that was killed for memory may take `needed` bytes again."""
    # The need is only an estimate, so the member tries now and then even without room.
    limit_s = Backoff(MEMORY_WAIT_S, MAX_MEMORY_WAIT_S).nth_s(max(0, failures - 1))
    return needed <= free or waited_s >= limit_s
