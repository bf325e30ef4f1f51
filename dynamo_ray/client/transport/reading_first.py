"""Turns a put without a context into an ordinary one, by reading its key's clock first.

What the put may replace is thus fixed before its first attempt, so no delay or resend can make it
replace a later write (rule overwrites). core/versions/tickets.py orders such puts if they race.
"""

from typing import Any

from dynamo_ray.client.arguments import Columns, Row
from dynamo_ray.client.results import as_degraded
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import DynamoError, OperationTimeoutError

# The result of a read of a clock: the ticket or None, the context, and whether it is degraded.
Read = tuple[bytes | None, bytes, bool]


def read_of(put: Row) -> Row:
    """Return the row of the read. Its second field tells the C code that it is no get."""
    return put[0], None


def after_read(put: Row, read: Read) -> Row:
    key, value, _, put_id, ttl_ms = put
    return key, value, read[1], put_id + (read[0] or b""), ttl_ms


def after_reads(puts: Columns, reads: list[Read]) -> Columns:
    keys, values, _, put_ids, ttls_ms = puts
    ids = [put_id + (read[0] or b"") for put_id, read in zip(put_ids, reads, strict=True)]
    return keys, values, [read[1] for read in reads], ids, ttls_ms


def for_reads(options: BatchOptions, keys: int) -> BatchOptions:
    """Return the options for the reads of a batch.

    They get half of a chosen timeout. Some may wait for hung owners until it ends, and the other
    keys must still be written.
    """
    if keys > 1 and type(options.timeout_s) is not DefaultTimeout:
        return options._replace(timeout_s=options.timeout_s / 2)
    return options


def left_of(options: BatchOptions, took_s: float, settings: Settings) -> BatchOptions:
    """Return the options of a put whose read took `took_s`. A default timeout begins again."""
    if type(options.timeout_s) is DefaultTimeout:
        return options
    if took_s >= options.timeout_s:
        raise no_time_left(options, settings)
    return options._replace(timeout_s=options.timeout_s - took_s)


def no_time_left(options: BatchOptions, settings: Settings) -> OperationTimeoutError:
    text = "timed out in the read that precedes the write"
    return OperationTimeoutError(options.request.quorum or settings.w, 0, False, text)


def result_after(read: Read, result: Any) -> Any:
    """Return a put's result, which is degraded if its read was."""
    return as_degraded(result) if read[2] and not isinstance(result, DynamoError) else result
