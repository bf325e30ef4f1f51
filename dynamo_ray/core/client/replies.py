"""Inspects the replies to requests for many keys, and combines several of them key by key."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeGuard

from dynamo_ray.core.client.exact import failures_of
from dynamo_ray.core.messages.encoding import unknown_kind
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind, Outcome, level_of
from dynamo_ray.core.messages.messages import (
    ALWAYS_REFUSED,
    ClientGet,
    ClientPut,
    Code,
    Failure,
    GetDone,
    PutDone,
    Refused,
    degraded_of,
    with_rows,
)
from dynamo_ray.core.messages.unions import ClientReply, ClientRequest

# The answer of a coordinator whose release has no exact keys. Another one may be newer.
UNKNOWN_KIND = Refused(Code.BAD_REQUEST, unknown_kind(ClientExact.KIND))

COLUMNS: Mapping[type, tuple[str, ...]] = {
    ClientPut: ("keys", "values", "contexts", "put_ids", "ttls_ms"),
    ClientGet: ("keys",),
    ClientExact: ("keys", "kinds", "values", "conditions", "ttls_ms", "ids"),
    PutDone: ("contexts", "flags", "ages", "degraded_flags"),
    GetDone: ("states", "macs", "flags"),
    ExactDone: ("outcomes", "versions", "values", "left_ms"),
}
DERIVED_COLUMNS = "flags", "ages", "degraded_flags"  # properties of a reply, not fields

NO_QUORUM = frozenset({Code.UNAVAILABLE, Code.NO_MEMORY})


def is_unsupported(message: ClientExact, reply: ClientReply) -> bool:
    """True if `reply` may mean that the coordinator's release lacks an operation in `message`."""
    if not isinstance(reply, Refused) or reply.code != Code.BAD_REQUEST:
        return False
    return reply == UNKNOWN_KIND or bool(level_of(message.kinds))


def has_writes(message: ClientRequest) -> bool:
    if isinstance(message, ClientExact):
        return any(kind != Kind.GET for kind in message.kinds)
    return isinstance(message, ClientPut)


def is_strict(message: ClientRequest) -> bool:
    return isinstance(message, ClientExact) or message.options.strict


def columns_of(reply: Any) -> dict[str, Sequence[Any]]:
    return {name: getattr(reply, name) for name in COLUMNS[type(reply)]}


def with_columns(
    reply: Any, failures: Sequence[Failure], columns: Mapping[str, Sequence[Any]], **others: Any
) -> Any:
    if isinstance(reply, GetDone):
        others["degraded"] = degraded_of(columns["flags"])
    elif isinstance(reply, PutDone):
        others["unfinished"] = tuple(row for row, flag in enumerate(columns["flags"]) if flag)
        others["ages_ms"] = columns["ages"] if any(columns["ages"]) else ()
        others["degraded"] = tuple(at for at, flag in enumerate(columns["degraded_flags"]) if flag)
    columns = {name: column for name, column in columns.items() if name not in DERIVED_COLUMNS}
    return replace(reply, failures=failures, **columns, **others)


def count_of(reply: Any) -> int:
    return len(getattr(reply, COLUMNS[type(reply)][0]))


def mask_rejections(reply: ExactDone) -> ExactDone:
    """Mark the rejected linearizable writes in `reply` as "outcome unknown".

    A rejection, such as a failed condition, is not final while a duplicate of the write is in
    flight and could still succeed.
    """
    failed = {failure.index for failure in reply.failures}
    rows = [row for row, outcome in enumerate(reply.outcomes) if outcome != Outcome.DONE]
    uncertain = [Failure(row, Code.UNKNOWN, 0, 0) for row in rows if row not in failed]
    if not uncertain:
        return reply
    return replace(reply, failures=tuple(sorted([*reply.failures, *uncertain])))


def is_stored(reply: ClientReply) -> TypeGuard[PutDone]:
    """True if `reply` confirms at least one put, and reports no failure worth retrying."""
    return isinstance(reply, PutDone) and is_final(reply) and any(reply.contexts)


def failed_rows(reply: PutDone) -> set[int]:
    return {failure.index for failure in reply.failures}


def is_final(reply: ClientReply) -> bool:
    if isinstance(reply, Refused):
        return reply.code in ALWAYS_REFUSED
    return not reply.failures or all(f.code in ALWAYS_REFUSED for f in reply.failures)


def merge_replies(first: Any, second: Any) -> Any:
    """Combine two answers to the same request. A key succeeds if it succeeded in either."""
    if isinstance(first, Refused) or isinstance(second, Refused):
        return second if isinstance(first, Refused) else first
    failed = {failure.index for failure in first.failures}
    failures = tuple(failure for failure in second.failures if failure.index in failed)
    only_first = {failure.index for failure in second.failures} - failed
    only_first |= set(degraded_reads(second)) - failed
    second_columns, columns = columns_of(second), {}
    for name, column in columns_of(first).items():
        pairs = enumerate(zip(column, second_columns[name], strict=True))
        columns[name] = [a if row in only_first else b for row, (a, b) in pairs]
    clock = {"clock": max(first.clock, second.clock)} if isinstance(second, ExactDone) else {}
    return with_columns(second, failures, columns, **clock)


def unavailable_rows(reply: ClientReply) -> list[int]:
    if isinstance(reply, Refused):
        return []
    return [failure.index for failure in reply.failures if failure.code in NO_QUORUM]


def unknown_puts(reply: ClientReply) -> list[int]:
    """Return the rows of ordinary writes that may have been applied, but lack a quorum."""
    failures = reply.failures if isinstance(reply, PutDone) else ()
    return [failure.index for failure in failures if failure.code == Code.UNKNOWN]


def degraded_reads(reply: ClientReply) -> list[int]:
    """Return the rows of gets that fewer than R owners have answered."""
    if not isinstance(reply, GetDone) or not reply.degraded:
        return []
    return [row for row, flag in enumerate(reply.flags) if flag]


def lacks_owners(reply: ClientReply) -> bool:
    """Return whether a coordinator has reached too few owners of some ordinary key."""
    if not isinstance(reply, (GetDone, PutDone)) or not (reply.degraded or reply.failures):
        return False
    return bool(reply.degraded) or any(one.code == Code.UNAVAILABLE for one in reply.failures)


def select_rows(message: Any, rows: Sequence[int]) -> Any:
    if len(rows) == len(message.keys):
        return message
    return with_rows(message, COLUMNS[type(message)], rows)


def with_retried(reply: Any, rows: Sequence[int], retry_reply: Any, strict: bool) -> Any:
    """Return `reply` with the results at the indexes `rows` replaced by those in `retry_reply`.

    Pass `strict=True` if the request used a strict quorum: such a read is never marked as degraded.
    """
    affected = set(rows)
    failures = [failure for failure in reply.failures if failure.index not in affected]
    failures += [failure._replace(index=rows[failure.index]) for failure in retry_reply.failures]
    if strict and isinstance(reply, GetDone):
        # Earlier releases flag the whole reply as degraded if any key failed.
        reply = replace(reply, degraded=False)
    columns = {name: list(column) for name, column in columns_of(reply).items()}
    for name, cells in columns_of(retry_reply).items():
        for row, cell in zip(rows, cells, strict=True):
            columns[name][row] = cell
    clock = {"clock": max(reply.clock, retry_reply.clock)} if isinstance(reply, ExactDone) else {}
    return with_columns(reply, tuple(sorted(failures)), columns, **clock)


def mark_unknown(reply: ClientReply, rows: Sequence[int]) -> ClientReply:
    return _with_failures(reply, rows, code=Code.UNKNOWN)


def refused(reply: Any, rows: Sequence[int], refusal: Refused) -> Any:
    return _with_failures(reply, rows, code=refusal.code, text=refusal.text)


def refused_reply(message: ClientRequest, refusal: Refused) -> Any:
    return _blank_reply(message, tuple(failures_of(refusal, len(message.keys))))


def _blank_reply(message: ClientRequest, failures: Sequence[Failure]) -> Any:
    count = len(message.keys)
    if isinstance(message, ClientPut):
        return PutDone([None] * count, failures)
    if isinstance(message, ClientExact):
        zeros = [0] * count
        return ExactDone(zeros, zeros, [None] * count, zeros, 0, failures)
    return GetDone([None] * count, [b""] * count, False, failures)


def widened(message: ClientRequest, rows: Sequence[int], reply: Any) -> Any:
    """Convert a reply to only `rows` of `message` into one to all rows. The others are blank."""
    if isinstance(reply, Refused):
        return reply
    return with_retried(_blank_reply(message, ()), rows, reply, is_strict(message))


def overloaded_rows(reply: Any) -> list[int]:
    return [failure.index for failure in reply.failures if failure.code == Code.OVERLOADED]


def _with_failures(reply: Any, rows: Sequence[int], **how: Any) -> ClientReply:
    affected = set(rows)
    failures = [f._replace(**how) if f.index in affected else f for f in reply.failures]
    changed: ClientReply = replace(reply, failures=tuple(failures))
    return changed
