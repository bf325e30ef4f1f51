"""Inspects the replies to requests for many keys, and combines several of them key by key."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from dynamo_ray.core.client.exact import failures_of
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind, Outcome
from dynamo_ray.core.messages.messages import (
    ClientClocks,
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
from dynamo_ray.core.settings import Settings

REPLIES: Mapping[type, type] = {
    ClientPut: PutDone,
    ClientGet: GetDone,
    ClientClocks: GetDone,
    ClientExact: ExactDone,
}
COLUMNS: Mapping[type, tuple[str, ...]] = {
    ClientPut: ("keys", "values", "contexts", "put_ids", "ttls_ms"),
    ClientGet: ("keys",),
    ClientClocks: ("keys",),
    ClientExact: ("keys", "kinds", "values", "conditions", "ttls_ms", "ids"),
    PutDone: ("contexts", "ages", "degraded_flags"),
    GetDone: ("states", "macs", "flags"),
    ExactDone: ("outcomes", "versions", "values", "left_ms"),
}
DERIVED_COLUMNS = "flags", "ages", "degraded_flags"  # properties of a reply, not fields

NO_QUORUM = frozenset({Code.UNAVAILABLE, Code.NO_MEMORY})


def has_writes(message: ClientRequest) -> bool:
    if isinstance(message, ClientExact):
        return any(kind != Kind.GET for kind in message.kinds)
    return isinstance(message, ClientPut)


def is_strict(message: ClientRequest) -> bool:
    return isinstance(message, ClientExact) or message.options.strict


def is_again(message: ClientRequest) -> bool:
    return message.again if isinstance(message, ClientExact) else message.options.again


def resent(message: ClientRequest, again: bool) -> ClientRequest:
    """Return `message`, flagged as a retry if `again`."""
    again = again or is_again(message)
    if isinstance(message, ClientExact):
        return replace(message, again=again)
    return replace(message, options=message.options._replace(again=again))


def has_usual_quorum(request: ClientGet | ClientPut, settings: Settings) -> bool:
    """Return whether a request needs no more owners than one with default options."""
    return request.options.quorum <= (settings.r if type(request) is ClientGet else settings.w)


def columns_of(reply: Any) -> dict[str, Sequence[Any]]:
    return {name: getattr(reply, name) for name in COLUMNS[type(reply)]}


def with_columns(
    reply: Any, failures: Sequence[Failure], columns: Mapping[str, Sequence[Any]], **others: Any
) -> Any:
    if isinstance(reply, GetDone):
        others["degraded"] = degraded_of(columns["flags"])
    elif isinstance(reply, PutDone):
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


def is_plain(reply: Any) -> bool:
    """Return whether every key has succeeded, and `reply` leaves nothing to decide."""
    if type(reply) is Refused or reply.failures:
        return False
    if type(reply) is PutDone:
        return not (reply.degraded or reply.ages_ms)
    return type(reply) is ExactDone or not reply.degraded


def codes_of(reply: Any, count: int) -> dict[int, int]:
    """Return the code of each row that has failed, of `count` in all."""
    if isinstance(reply, Refused):
        return dict.fromkeys(range(count), reply.code)
    return {failure.index: failure.code for failure in reply.failures}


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


def with_results(message: ClientRequest, old: Any, new: Any, places: Mapping[int, int]) -> Any:
    """Return the reply `old` to `message`, with the result `places[row]` of `new` in those rows."""
    if not places:
        return old
    if isinstance(old, Refused) and len(places) == len(message.keys):
        return new
    if isinstance(old, Refused):
        old = _by_key(message, old)
    failures = {failure.index: failure for failure in old.failures}
    if isinstance(new, Refused):
        for row in places:
            failure = failures.get(row) or Failure(row, new.code, 0, 0)
            failures[row] = failure._replace(code=new.code, text=new.text)
        return replace(old, failures=tuple(sorted(failures.values())))
    failed = {failure.index: failure for failure in new.failures}
    kept = [failure for row, failure in failures.items() if row not in places]
    kept += [failed[at]._replace(index=row) for row, at in places.items() if at in failed]
    columns = {name: list(column) for name, column in columns_of(old).items()}
    for name, cells in columns_of(new).items():
        for row, at in places.items():
            columns[name][row] = cells[at]
    clock = {"clock": max(old.clock, new.clock)} if isinstance(old, ExactDone) else {}
    return with_columns(old, tuple(sorted(kept)), columns, **clock)


def mark_unknown(reply: Any, rows: Collection[int], but: Collection[int]) -> ClientReply:
    """Turn the failures in `rows` into unknown outcomes, unless their codes are in `but`."""
    if isinstance(reply, Refused):
        return Refused(Code.UNKNOWN, reply.text) if rows and reply.code not in but else reply
    failures = [
        one._replace(code=Code.UNKNOWN) if one.index in rows and one.code not in but else one
        for one in reply.failures
    ]
    marked: ClientReply = replace(reply, failures=tuple(failures))
    return marked


def _by_key(message: ClientRequest, refusal: Refused) -> Any:
    count = len(message.keys)
    failures, zeros = tuple(failures_of(refusal, count)), [0] * count
    if isinstance(message, ClientPut):
        return PutDone([None] * count, failures)
    if isinstance(message, ClientExact):
        return ExactDone(zeros, zeros, [None] * count, zeros, 0, failures)
    return GetDone([None] * count, [b""] * count, False, failures)
