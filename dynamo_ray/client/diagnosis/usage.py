"""Measures what takes a cluster's memory. One owner counts each partition, and sends only sums."""

import asyncio
from dataclasses import dataclass
from typing import Any

from dynamo_ray.client.add_ons import exact_namespaces
from dynamo_ray.client.diagnosis.rows import error_of, kind_and_name, plain
from dynamo_ray.client.transport.relaying import Reply, relay
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.messages.kinds import USAGE, USED
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.usage import TOP_KEYS, ClusterCount
from dynamo_ray.errors import BadRequestError, OverloadedError
from dynamo_ray.process import runtime

ROUND_S = 1.0
BUSY_PAUSES_S = 0.05, 0.5  # the first and the longest, after a node was busy with other counts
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
    names = {one.node: one.name for one in ring.members}
    count = ClusterCount([[names[x] for x in ring.owners(at)] for at in range(ring.partitions)])
    starts = [prefix, *(start + prefix for start in exact_namespaces())]
    ends_at, failed, busy = loop.time() + timeout_s, dict[str, Reply | None](), set[str]()
    backoff = Backoff(*BUSY_PAUSES_S, runtime.rng(), jitter=(0.5, 1.5))

    def may_reconnect() -> bool:
        """Return whether a load balancer may still get a coordinator within the time-out."""
        return session.redialling.is_active and not session.is_connected and loop.time() < ends_at

    async def ask(name: str, partitions: list[int], within_s: float) -> None:
        request = prefix, starts, partitions, int(1000 * within_s), count.behind_at(name)
        reply = await relay(session, name, USAGE, request, within_s + ANSWER_S)
        if reply is not None and reply[0] == USED:
            count.add(name, reply[1])
        elif reply is not None and reply[0] == Refused.KIND and reply[1][0] == Code.OVERLOADED:
            busy.add(name)
        elif reply is not None or not may_reconnect():
            failed[name] = reply

    while (shares := count.shares(failed)) and (
        loop.time() < ends_at or not (count.counted or busy)
    ):
        busy.clear()
        within_s = max(0.0, min(ROUND_S, ends_at - loop.time()))
        await asyncio.gather(*(ask(*share, within_s) for share in shares.items()))
        if busy:
            await runtime.sleep(max(0.0, min(backoff.next_s(), ends_at - loop.time())))
    if not count.counted:
        if busy:
            raise OverloadedError(ROUND_S, "the nodes are busy with other calls of `usage`")
        raise session.own_fault() or error_of(failed.values(), "no node has counted its keys")
    why = "a longer time-out counts more" if shares else "the others have no owner that could tell"
    return _usage(count, why)


def _usage(count: ClusterCount, why: str) -> Usage:
    tallies, counted, partitions = count.tallies, count.counted, count.partitions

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
    if count.counted_behind:
        notes.append(
            f"{count.counted_behind:,} of {partitions:,} partitions were counted by a node that may"
            " have missed writes, so the sums may be wrong; try again once `dynamo-ray status`"
            " shows that the nodes have caught up"
        )
    if error := max(one.prefixes.error for one in tallies):
        notes.append(
            "there are too many prefixes to keep all, so each may have up to"
            f" {scaled(error):,} bytes more than shown; the totals include them"
        )
    size, keys, lasting = map(scaled, *(one.live for one in tallies), strict=False)
    dead_size, dead_keys = map(scaled, *(one.dead for one in tallies), strict=False)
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
