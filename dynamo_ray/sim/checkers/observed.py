"""Reduces a history to what its clients saw, for the checkers in sim/black_box/."""

from collections.abc import Container

from dynamo_ray.sim.black_box.calls import FOREVER, UNKNOWN, Calls, Get, Put
from dynamo_ray.sim.checkers.history import OPEN, History, Read, Write
from dynamo_ray.sim.virtual.times import MILLISECOND


def calls_in(history: History, except_keys: Container[bytes] = ()) -> Calls:
    """Return the puts and gets of ordinary keys, with their results."""
    return Calls(
        [_put(write) for write in history.writes if write.key not in except_keys],
        [_get(read) for read in history.reads if read.key not in except_keys],
    )


def ending(ended: int, outcome: str) -> tuple[int, str]:
    """Return the end and the outcome of a call, also of one that never returned."""
    return (FOREVER, UNKNOWN) if outcome == OPEN else (ended, outcome)


def _put(write: Write) -> Put:
    return Put(
        write.client,
        write.key,
        write.invoked,
        *ending(write.ended, write.outcome),
        w=write.w,
        strict=write.strict,
        value=write.value,
        context=write.context,
        returned=write.token,
        ttl_us=write.ttl_ms * MILLISECOND,
        was_repeated=write.attempts > 1,
        degraded=write.degraded,
        error=write.error,
    )


def _get(read: Read) -> Get:
    return Get(
        read.client,
        read.key,
        read.invoked,
        *ending(read.ended, read.outcome),
        r=read.r,
        strict=read.strict,
        is_final=read.is_final,
        values=frozenset(read.values),
        returned=read.token,
        degraded=read.degraded,
    )
