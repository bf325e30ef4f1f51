"""Judges all calls of a run. The promises about locks are here too."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import chain, islice

from dynamo_ray.sim.black_box import answers, items, values
from dynamo_ray.sim.black_box.calls import OK, Calls, by_key
from dynamo_ray.sim.black_box.limits import Limits

EVIDENCE_MAX = 20


def one_holder(calls: Calls) -> Iterator[str]:
    """Report the locks that were granted while another caller still held them.

    This checks the promise `linearizable-keys`. A caller waits until a lock is free
    (docs/using/exact.md#locks), and a lease never expires early (docs/reference/exact.md#leases).
    """
    for locks in by_key(one for one in calls.locks if one.held_until).values():
        for first in locks:
            for second in locks:
                if second is not first and first.ended <= second.ended < first.held_until:
                    yield f"{second} was granted while {first} was still held"


def fencing_rises(calls: Calls) -> Iterator[str]:
    """Report the locks whose fencing number is no higher than that of an earlier holder.

    This checks the promise `linearizable-keys`. The number rises with every change, including
    deletes and expiries (docs/reference/exact.md), and a restore does not lower it
    (docs/reference/backups.md#exact-keys).
    """
    for locks in by_key(one for one in calls.locks if one.outcome == OK).values():
        for at, second in enumerate(locks):
            for first in locks[:at]:
                is_lower = second.number < first.number and first.ended < second.began
                if is_lower or second.number == first.number:
                    yield f"{second} got the number {second.number} after {first.number}"


def judge(calls: Calls, limits: Limits) -> dict[str, tuple[str, ...]]:
    """Return, by the name of each rule, descriptions of the first calls that break it."""
    limits = replace(limits)  # without what it remembers of an earlier judgement
    keys, shared = values.keys_of(calls, limits), items.shared_values_of(calls, limits)
    found: dict[str, Iterator[str]] = {}
    found |= {rule.__name__: chain.from_iterable(map(rule, keys)) for rule in values.RULES}
    found |= {rule.__name__: chain.from_iterable(map(rule, shared)) for rule in items.RULES}
    found |= {rule.__name__: rule(calls) for rule in (one_holder, fencing_rises)}
    found |= {rule.__name__: rule(calls, limits) for rule in answers.RULES}
    return {name: tuple(islice(texts, EVIDENCE_MAX)) for name, texts in found.items()}
