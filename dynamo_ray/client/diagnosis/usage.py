"""Measures what takes a cluster's memory. One owner counts each partition, and sends only sums."""

from __future__ import annotations

import asyncio
from collections.abc import Container
from dataclasses import dataclass
from typing import Any

from dynamo_ray.client.add_ons import exact_namespaces
from dynamo_ray.client.diagnosis.rows import error_of, kind_and_name, plain
from dynamo_ray.client.transport.relaying import Reply, relay
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.messages.kinds import USAGE, USED
from dynamo_ray.core.usage import TOP_KEYS, Tally
from dynamo_ray.errors import BadRequestError

ROUND_S = 1.0
ANSWER_S = 2.0  # beyond a round, in which a node finishes the partition that it has begun


@dataclass(frozen=True, slots=True)
class PrefixUsage:
    """The keys with a value under one prefix. `kind` is "ordinary", "exact" or "redis N"."""

    kind: str
    prefix: bytes
    keys: int
    bytes: int
    bytes_without_lifetime: int


@dataclass(frozen=True, slots=True)
class KeyUsage:
    """A key that stands out, with the `amount` of its bytes or of its siblings."""

    kind: str
    key: bytes
    amount: int


@dataclass(frozen=True, slots=True)
class Usage:
    """The keys and bytes under a prefix. Bytes are those of one copy, with keys and clocks.

    `prefixes`, `largest` and `most_siblings` begin with the highest. The `dead` keys are deleted or
    expired, and count nowhere else. `notes` says what is estimated or was not seen.
    """

    keys: int
    bytes: int
    bytes_without_lifetime: int
    dead_keys: int
    dead_bytes: int
    prefixes: list[PrefixUsage]
    largest: list[KeyUsage]
    most_siblings: list[KeyUsage]
    notes: list[str]

    def to_dict(self) -> dict[str, Any]:
        """Return the result as plain values, for JSON."""
        return {"schema": "dynamo_ray.usage/1", **plain(self)}


async def measure_usage(session: Session, prefix: bytes, timeout_s: float) -> Usage:
    if len(prefix) > (most := session.settings.limits.key_bytes):
        raise BadRequestError(f"the prefix is longer than any key; pass at most {most:,} bytes")
    loop, ring = asyncio.get_running_loop(), session.placement().ring
    ends_at, names = loop.time() + timeout_s, {one.node: one.name for one in ring.members}
    starts = [prefix, *(start + prefix for start in exact_namespaces())]
    owners = {at: [names[node] for node in ring.owners(at)] for at in range(ring.partitions)}
    tallies, failed = (Tally(), Tally()), dict[str, Reply | None]()

    async def ask(name: str, partitions: list[int], within_s: float) -> None:
        request = prefix, starts, partitions, int(1000 * within_s)
        reply = await relay(session, name, USAGE, request, within_s + ANSWER_S)
        if reply is None or reply[0] != USED:
            failed[name] = reply
            return
        counted, lacking, *found = reply[1]
        for tally, fields in zip(tallies, found, strict=False):
            tally.add(fields)
        for partition in counted:
            del owners[partition]
        for partition in lacking:
            owners[partition].remove(name)

    while (shares := _shares(owners, failed)) and (
        loop.time() < ends_at or len(owners) == ring.partitions
    ):
        within_s = max(0.0, min(ROUND_S, ends_at - loop.time()))
        await asyncio.gather(*(ask(*share, within_s) for share in shares.items()))
    if len(owners) == ring.partitions:
        raise session.own_fault() or error_of(failed.values(), "no node has counted its keys")
    why = "a longer time-out counts more" if shares else "the others have no owner that could tell"
    return _usage(tallies, ring.partitions - len(owners), ring.partitions, why)


def _shares(owners: dict[int, list[str]], failed: Container[str]) -> dict[str, list[int]]:
    """Give each partition to that of its remaining owners which has the fewest so far."""
    shares: dict[str, list[int]] = {}
    for partition, names in owners.items():
        if able := [name for name in names if name not in failed]:
            name = min(able, key=lambda one: len(shares.get(one, ())))
            shares.setdefault(name, []).append(partition)
    return shares


def _usage(tallies: tuple[Tally, Tally], counted: int, partitions: int, why: str) -> Usage:
    def scaled(*amounts: int) -> int:
        return sum(amounts) * partitions // counted

    by_kind = list(zip((False, True), tallies, strict=True))
    prefixes = [
        PrefixUsage(*kind_and_name(is_exact, prefix), scaled(keys), scaled(size), scaled(lasting))
        for is_exact, tally in by_kind
        for prefix, (size, keys, lasting) in tally.prefixes.rows()
    ]
    largest = [
        KeyUsage(*kind_and_name(is_exact, key), size)
        for is_exact, tally in by_kind
        for size, key in tally.largest
    ]
    notes = []
    if counted < partitions:
        notes.append(
            f"the sums are estimated from {counted:,} of {partitions:,} partitions, and only their"
            f" keys were seen; {why}"
        )
    if error := max(one.prefixes.error for one in tallies):
        notes.append(
            "there are too many prefixes to keep all, so each may have up to"
            f" {scaled(error):,} bytes more than shown; the totals include them"
        )
    size, keys, lasting = map(scaled, *(one.live for one in tallies))
    dead_size, dead_keys = map(scaled, *(one.dead for one in tallies))
    return Usage(
        keys,
        size,
        lasting,
        dead_keys,
        dead_size,
        sorted(prefixes, key=lambda one: -one.bytes),
        sorted(largest, key=lambda one: -one.amount)[:TOP_KEYS],
        [KeyUsage(*kind_and_name(False, key), count) for count, key in tallies[False].siblings],
        notes,
    )
