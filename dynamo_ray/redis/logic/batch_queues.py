"""Queues the reads and writes of Redis commands, and batches them into coordinator requests."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dynamo_ray.core.client.exact import BatchPolicy
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.core.settings import MIB
from dynamo_ray.redis.logic.cell import Write
from dynamo_ray.redis.logic.jobs import Job

READ_BATCHES = BatchPolicy(max_reply_bytes=8 * MIB, max_in_flight=64, max_fresh=2, fresh_s=0.05)
# A request of writes costs the owners as much as some tens of its rows, so it waits for more.
WRITE_BATCHES = READ_BATCHES._replace(min_gathered=8, gather_share=0.5, max_gather_s=0.01)
NO_WRITE = Write(Kind.GET)
# IF_INTEGER admits 18 digits, so hundreds of such amounts cannot overflow 64 bits in any order.
MAX_MERGED_AMOUNT = 10**16


@dataclass(slots=True, eq=False, repr=False)
class Row:
    """One key's operation in a batched request, and the Redis commands that await its result."""

    key: bytes
    jobs: list[Job]
    holds_key: bool = False
    """True if later commands that write the key must wait for this operation."""
    write: Write = NO_WRITE
    is_shortcut: bool = False
    amounts: Sequence[int] = ()
    """The amount that each job adds, if `write` adds the sum for several jobs."""


def merged(rows: list[Row]) -> Row | None:
    """Return one write with the effect of `rows`, which write one unread key in order, or None."""
    last, jobs = rows[-1], [job for row in rows for job in row.jobs]
    kinds = {row.write.kind for row in rows}
    if kinds == {Kind.SET}:
        return Row(last.key, jobs, True, last.write)
    if kinds == {Kind.ADD}:
        amounts = [int(row.write.value or 0) for row in rows]
        if max(map(abs, amounts)) <= MAX_MERGED_AMOUNT:
            write = last.write._replace(value=b"%d" % sum(amounts))
            return Row(last.key, jobs, True, write, True, amounts)
    return None
