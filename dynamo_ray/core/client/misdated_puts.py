"""Fails the puts whose lifetimes count from before their call (core/versions/dates.py)."""

from dataclasses import replace

from dynamo_ray.core.messages.messages import Code, Failure, PutDone
from dynamo_ray.core.versions.dates import SKEW_MS

MISDATED = "the value may expire early, because the node that dated it was behind another's time"


def without_misdated(reply: PutDone, lasted_s: float) -> PutDone:
    """Fail the puts in `reply` that are older than their call, which has taken `lasted_s`."""
    ages = enumerate(reply.ages_ms)
    rows = {row for row, age_ms in ages if age_ms > lasted_s * 1000 + SKEW_MS}
    rows -= {failure.index for failure in reply.failures}
    if not rows:
        return reply
    # Rule known-outcomes: these puts were applied.
    failures = [*reply.failures, *(Failure(row, Code.UNKNOWN, 0, 0, MISDATED) for row in rows)]
    return replace(
        reply,
        contexts=[None if row in rows else one for row, one in enumerate(reply.contexts)],
        failures=tuple(sorted(failures)),
    )
