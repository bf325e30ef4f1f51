"""The rules and errors of `redis_consistency=strict`, which answers as Redis would, or refuses."""

from collections.abc import Iterable, Sequence
from typing import Any

from dynamo_ray.add_ons.redis.logic.cell import Refusal
from dynamo_ray.add_ons.redis.logic.failures import FULL
from dynamo_ray.add_ons.redis.logic.jobs import ClusterError, Step

MIN_ROUNDS = 4  # of reads, however slow, before a command gives up waiting for two that agree
_ALLOW = "as in a cache, run `dynamo-ray settings redis_consistency=per_key --force`"
RESTLESS = (
    "OVERLOADED other clients kept changing the keys, so they could not be read at one moment;"
    " retry later, or read them one by one (GET, SCAN). If they need not be of one moment,"
    f" {_ALLOW}"
)
HALTED = (
    "UNAVAILABLE an earlier write of the pipeline has failed, so the command was not run; send both"
    f" again. If their order does not matter, {_ALLOW}"
)


def cross_slot(what: str) -> Refusal:
    """Return the refusal of a write that only `per_key` allows, with Redis Cluster's error code."""
    return Refusal(
        f"CROSSSLOT {what} would have to be atomic over several keys, so it had no effect; use one"
        f" key at a time (hash tags do not help). If it need not be atomic, {_ALLOW}"
    )


def has_several_keys(steps: Sequence[Step]) -> bool:
    return any(step.key != steps[0].key for step in steps)


def halts_pipeline(replies: Iterable[Any]) -> bool:
    """Return whether the commands behind a write with these replies must not run.

    They could overtake a write of unknown outcome, or point to data that an outage has kept out. A
    full cluster halts nothing: as in Redis, the next command may be a delete that makes room.
    """
    return any(type(reply) is ClusterError and str(reply) != FULL for reply in replies)


class Window:
    """The pipelined commands that may run together without changing the result.

    They are all on one key, and so form one atomic job, or are all reads (see OrderedReads).
    """

    def __init__(self, first: Sequence[Step]) -> None:
        self.keys = {step.key for step in first}
        self.writes = any(step.writes for step in first)

    def admit(self, keys: Iterable[bytes], writes: bool) -> bool:
        """Add the next command if it may join, and return whether it has."""
        writes, new = writes or self.writes, set(keys) - self.keys
        if writes and len(self.keys) + len(new) > 1:
            return False
        self.keys |= new
        self.writes = writes
        return True
