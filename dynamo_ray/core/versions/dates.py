"""Exposes a put whose lifetime counts from before its call, as after its machine was frozen.

The minter cannot know that its clocks stood still, but an owner on another machine does. If a
version with an expiry seems old to an owner, it replies with its own time. The coordinator turns
that into the version's age, and the client compares the age with how long its call has lasted. A
put that was only slow, or was resent, is thus not affected. See the rule majority-time.
"""

from collections.abc import Iterable

from dynamo_ray.core.versions.version import EXPIRY_AT, WALL_AT, decode, is_simple

SKEW_MS = 1000  # each of two members may be off by the tolerance of the cluster's time


def has_old_date(states: Iterable[bytes | None], now_ms: int) -> bool:
    """Return whether a version with an expiry in `states` was dated over SKEW_MS ago."""
    least_ms = max(0, now_ms - SKEW_MS)
    least = least_ms.to_bytes(8, "big")
    return any(
        version.expiry_ms and version.wall_ms < least_ms
        for state in states
        if state and not (is_simple(state) and state[WALL_AT:EXPIRY_AT] >= least)
        for version in decode(state).versions
    )


def age_ms(state: bytes, put_id: bytes, now_ms: int) -> int:
    """Return the age of the put's oldest version in `state`, or 0 if it has been replaced."""
    ages = [now_ms - one.wall_ms for one in decode(state).versions if one.put_id == put_id]
    return max([0, *ages])
