"""Queues the reads and writes of Redis commands, and batches them into coordinator requests."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from dynamo_ray.add_ons.redis.logic.cell import Write
from dynamo_ray.add_ons.redis.logic.jobs import Job
from dynamo_ray.core.client.batching import BatchPolicy, BatchQueue
from dynamo_ray.core.client.exact import MAX_KEYS, failures_of
from dynamo_ray.core.messages.exact import ExactDone, Kind
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.settings import MIB, Limits

MAX_REPLY_BYTES = 8 * MIB
READS = BatchPolicy(max_in_flight=64, max_fresh=2, fresh_s=0.05)
# A request of writes costs the owners as much as some tens of its rows, so it waits for more.
WRITES = READS._replace(gathered=range(8, MAX_KEYS + 1), gather_share=0.5, max_gather_s=0.01)
NO_WRITE = Write(Kind.GET)
# IF_INTEGER admits 18 digits, so hundreds of such amounts cannot overflow 64 bits in any order.
MAX_MERGED_AMOUNT = 10**16
WriteFields = tuple[Kind, bytes | None, int | None, int]
"""The fields of a Write as a plain tuple, which is several times quicker to create."""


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

    @property
    def deadline(self) -> float:
        return min([job.deadline for job in self.jobs])


class PlainSender(Protocol):
    """A Redis connection or a flush that is waiting for the result of one fast-path write."""

    def as_job(self) -> Job:
        """Convert the pending command to a slow-path Job, which takes over sending the reply."""

    def on_applied(self, total: bytes | None) -> None:
        """Reply to the command. `total` is the result of an increment, and otherwise None."""


@dataclass(slots=True, eq=False, repr=False)
class PlainWrite:
    """A fast-path SET, increment or delete. It becomes a job if its key is busy or it fails."""

    key: bytes
    write: WriteFields
    deadline: float
    sender: PlainSender


class RowQueue(BatchQueue[Row | PlainWrite]):
    """A queue of reads or of writes, whose requests and replies stay within the size limits."""

    def __init__(self, limits: Limits, has_writes: bool = False) -> None:
        size_of = (lambda row: len(row.write[1] or b"")) if has_writes else None
        super().__init__(WRITES if has_writes else READS, size_of)
        self.has_writes, self.limits = has_writes, limits
        self._value_bytes = 0  # a slowly falling maximum of the sizes of recently read values

    def next_batch(self) -> list[Row | PlainWrite]:
        most = max(1, MAX_REPLY_BYTES // (self._value_bytes + 1))
        return self.take(min(most, MAX_KEYS, self.limits.batch_keys), self.limits.batch_bytes)

    def measure(self, reply: ExactDone | Refused) -> None:
        values = reply.values if isinstance(reply, ExactDone) else ()
        largest = max(map(len, filter(None, values)), default=0)
        if Code.TOO_LONG in [failure.code for failure in failures_of(reply, 1)]:
            largest = self.limits.value_bytes
        self._value_bytes = max(largest, self._value_bytes * 7 // 8)


def merged(rows: list[Row]) -> Row | None:
    """Merge writes to one key into a single write, or return None if that is not possible.

    The writes must be all unconditional SETs, or all increments too small to risk an overflow.
    """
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
