"""Client-side failover: sends a request to one coordinator after another until one answers.

If a coordinator refuses or disconnects, the next one is tried. If it is unresponsive, the next one
is tried in parallel. Resending a put is safe, because nodes recognise its put id. If the first
attempt of a resent put succeeds after all, the put is sent to its coordinator once more, as a
retry. That adds the mark that hides a late duplicate (rule one-event).

Retries are limited, so that they do not multiply the load during an outage:

- After two coordinators have reported overload, the request fails.
- Keys that a coordinator reports as unavailable are retried at just one other coordinator, in case
  the first one is cut off from the nodes.
- Keys with an unknown outcome are not retried. That decision is left to the caller.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from dynamo_ray.core.messages.encoding import too_old_for, unknown_kind
from dynamo_ray.core.messages.exact import ClientExact, End, ExactDone, Kind, level_of
from dynamo_ray.core.messages.messages import (
    ALWAYS_REFUSED,
    TRANSIENT,
    ClientGet,
    ClientPut,
    Code,
    Failure,
    GetDone,
    PutDone,
    Refused,
    degraded_of,
    is_too_new,
    with_rows,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.values import value

ROUNDS = 3
PAUSE_S = 0.05
MAX_OVERLOADED = 2
# Refusals after which another coordinator may still accept the request.
NOT_STARTED = TRANSIENT | {Code.TOO_OLD}
# The answer of a coordinator whose release has no exact keys. Another one may be newer.
UNKNOWN_KIND = Refused(Code.BAD_REQUEST, unknown_kind(ClientExact.KIND))


@value
class Attempt:
    coordinator: Any
    message: Any
    wait_s: float = 0.0


@value
class Answered:
    """Effect: return this reply to the caller. If all attempts failed, the reply is a refusal."""

    reply: Any


class Attempts:
    def __init__(self, message: Any, coordinators: Sequence[Any]) -> None:
        self._message = message
        self._left = [
            Attempt(one, message, PAUSE_S * turn) for turn in range(ROUNDS) for one in coordinators
        ]
        self._coordinators = list(coordinators)
        self._tried: list[Any] = []
        self._silent: list[Any] = []
        self._has_other = False
        self._retried_rows: list[int] | None = None
        self._pending = 0
        self._maybe_applied = False
        self._known_options = len(RequestOptions._fields)  # how many options are safe to send
        self._busy = 0
        self._refusal: Refused | None = None
        self._partial: Any = None
        self._unmarked: PutDone | None = None  # the first attempt's success, kept as a fallback
        self.answered = False

    def start(self) -> list[Attempt | Answered]:
        return self._try_next()

    def add(self, reachable: Sequence[Any]) -> None:
        """Try those of these coordinators next that the request has not known so far."""
        new = [one for one in reachable if one not in self._coordinators]
        self._coordinators += new
        self._left[:0] = [Attempt(one, self._message) for one in new]

    def on_reply(self, reply: Any, request: Any = None) -> list[Attempt | Answered]:
        if self.answered:
            return []
        self._pending -= 1
        if self._unmarked is not None:
            is_as_good = _is_stored(reply) and _failed_rows(reply) <= _failed_rows(self._unmarked)
            return self._answer(reply if is_as_good else self._unmarked)
        if _is_stored(reply) and self._lacks_mark(request):
            self._unmarked = reply
            self._pending += 1
            return [Attempt(self._silent[0], self._message)]
        if isinstance(self._message, ClientExact):
            if is_unsupported(self._message, reply):
                reply = too_old_for(self._message.kinds)
            elif isinstance(reply, ExactDone) and request is not None:
                # A failed condition is final if the owners stored it, which they do for a retry
                # (`again`), or if no other attempt can still take effect.
                is_alone = len(self._tried) == 1 or not self._maybe_applied
                reply = mask_rejections(reply, request.again or is_alone)
        if isinstance(reply, Refused) and is_too_new(reply.code, request):
            return self._on_too_new(request.options)
        if self._retried_rows is not None:
            return self._on_retry_reply(reply, self._retried_rows)
        if isinstance(reply, Refused) and reply.code in NOT_STARTED:
            if not (self._busy and reply.code == Code.EXPIRED):  # overload explains the time-out
                self._refusal = reply
            self._busy += reply.code == Code.OVERLOADED
            if self._busy < MAX_OVERLOADED or self._maybe_applied:
                return self._try_next()
            return self._answer(reply)  # trying more coordinators would only add load
        if is_final(reply):
            return self._answer(reply)
        self._partial = reply if self._partial is None else merge_replies(self._partial, reply)
        return self._answer(self._partial) if is_final(self._partial) else self._try_other()

    def on_failure(self, maybe_applied: bool) -> list[Attempt | Answered]:
        if self.answered:
            return []
        self._pending -= 1
        if self._unmarked is not None:
            return self._answer(self._unmarked)
        if self._retried_rows is not None:
            return self._end_retry(maybe_applied)
        if maybe_applied:
            self._mark_maybe_applied()
        return self._try_next()

    def on_silence(self, silent: Any, reachable: Sequence[Any] = ()) -> list[Attempt | Answered]:
        """Try another coordinator in parallel, because the coordinator `silent` has not replied.

        `reachable` lists the coordinators that the client can reach now, which may include new
        ones.
        """
        if self.answered:
            return []
        if self._unmarked is not None:
            return self._answer(self._unmarked)
        if self._retried_rows is not None:
            return self._end_retry(maybe_applied=True)
        self._silent.append(silent)
        self._left.sort(key=lambda attempt: attempt.coordinator in self._silent)
        self.add(reachable)
        self._mark_maybe_applied()
        return self._try_next()

    def on_deadline(self) -> list[Attempt | Answered]:
        """Answer a timed-out request with the results received so far, or with a time-out error.

        A write that has no result may still be applied later.
        """
        if self.answered:
            return []
        if self._unmarked is not None:
            return self._answer(self._unmarked)
        if self._retried_rows is not None:
            return self._end_retry(maybe_applied=True)
        if self._partial is not None:
            return self._answer(self._partial)
        return self._answer(Refused(Code.UNKNOWN, "no coordinator answered before the time-out"))

    def _lacks_mark(self, request: ClientPut | None) -> bool:
        """True if `request` is the first attempt of a put that has also been sent as a retry."""
        if request is None or request.options.again:
            return False
        is_resent = bool(self._silent) and self._tried[-1] != self._silent[0]
        return is_resent and self._message.options.again

    def _mark_maybe_applied(self) -> None:
        self._maybe_applied = True
        if isinstance(self._message, ClientExact):
            self._message = replace(self._message, again=True)
        elif isinstance(self._message, ClientPut):
            self._set_options(self._message.options._replace(again=True))

    def _set_options(self, options: RequestOptions) -> None:
        self._message = replace(self._message, options=options.first(self._known_options))

    def _on_too_new(self, refused: RequestOptions) -> list[Attempt | Answered]:
        # An earlier release refuses options that it does not know, so resend without the newest.
        self._known_options = len(refused.fields) - 1
        self._set_options(self._message.options)
        self._pending += 1
        message, rows = self._message, self._retried_rows
        return [Attempt(self._tried[-1], message if rows is None else select_rows(message, rows))]

    def _try_next(self) -> list[Attempt | Answered]:
        # While an attempt is pending, do not go back to a coordinator that was unresponsive.
        if self._pending and (not self._left or self._left[0].coordinator in self._silent):
            return []
        if self._partial is not None and not self._pending:
            return self._try_other()
        if not self._left:
            return self._give_up("no coordinator could be reached")
        self._pending += 1
        attempt = self._left.pop(0)
        self._tried.append(attempt.coordinator)
        if attempt.message is not self._message:
            attempt = replace(attempt, message=self._message)
        return [attempt]

    def _try_other(self) -> list[Attempt | Answered]:
        rows, fresh = unavailable_rows(self._partial), self._untried()
        if self._has_other or not rows or not fresh:
            return [] if self._pending else self._answer(self._partial)
        self._has_other = True
        self._tried.append(fresh[0])
        self._pending += 1
        if self._pending > 1:
            # An earlier attempt is pending. Resend all keys, so that both answers can be combined.
            return [Attempt(fresh[0], self._message)]
        self._retried_rows = rows
        return [Attempt(fresh[0], select_rows(self._message, rows))]

    def _untried(self) -> list[Any]:
        used = [*self._tried, *self._silent]
        return [attempt.coordinator for attempt in self._left if attempt.coordinator not in used]

    def _on_retry_reply(self, reply: Any, rows: Sequence[int]) -> list[Attempt | Answered]:
        if isinstance(reply, Refused) and reply.code == Code.OVERLOADED:
            # This coordinator can reach the nodes, so report overload rather than unavailability.
            return self._answer(refused(self._partial, rows, reply))
        if isinstance(reply, Refused):
            return self._end_retry(maybe_applied=reply.code not in NOT_STARTED | ALWAYS_REFUSED)
        return self._answer(with_retried(self._partial, rows, reply, is_strict(self._message)))

    def _end_retry(self, maybe_applied: bool) -> list[Attempt | Answered]:
        # The retry of unavailable keys got no result from the second coordinator.
        rows, self._retried_rows = self._retried_rows or (), None
        if not maybe_applied:
            self._has_other = False
            return self._try_other()
        if has_writes(self._message):
            return self._answer(mark_unknown(self._partial, rows))
        return self._answer(self._partial)

    def _give_up(self, text: str) -> list[Attempt | Answered]:
        if self._maybe_applied and has_writes(self._message):
            return self._answer(Refused(Code.UNKNOWN, text))
        return self._answer(self._refusal or Refused(Code.UNAVAILABLE, text))

    def _mask_failures(self, reply: Any) -> Any:
        # If an earlier attempt got no reply, it may have applied the write. Failures are then
        # reported as "outcome unknown" (rule known-outcomes).
        if not self._maybe_applied or not has_writes(self._message):
            return reply
        if isinstance(reply, Refused) and reply.code not in ALWAYS_REFUSED:
            return Refused(Code.UNKNOWN, reply.text)
        if isinstance(reply, PutDone | ExactDone):
            open_ends = [f.index for f in reply.failures if f.code not in ALWAYS_REFUSED]
            return mark_unknown(reply, open_ends)
        return reply

    def _answer(self, reply: Any) -> list[Attempt | Answered]:
        self.answered = True
        return [Answered(self._mask_failures(reply))]


# ---- combining the answers of several coordinators, key by key

COLUMNS: Mapping[type, tuple[str, ...]] = {
    ClientPut: ("keys", "values", "contexts", "put_ids", "ttls_ms"),
    ClientGet: ("keys",),
    ClientExact: ("keys", "kinds", "values", "conditions", "ttls_ms", "ids"),
    PutDone: ("contexts",),
    GetDone: ("states", "seals", "flags"),
    ExactDone: ("ends", "versions", "values", "left_ms"),
}

NO_QUORUM = frozenset({Code.UNAVAILABLE, Code.NO_MEMORY})


def is_unsupported(message: ClientExact, reply: Any) -> bool:
    """True if `reply` may mean that the coordinator's release lacks an operation in `message`."""
    if not isinstance(reply, Refused) or reply.code != Code.BAD_REQUEST:
        return False
    return reply == UNKNOWN_KIND or bool(level_of(message.kinds))


def has_writes(message: Any) -> bool:
    if isinstance(message, ClientExact):
        return any(kind != Kind.GET for kind in message.kinds)
    return isinstance(message, ClientPut)


def is_strict(message: Any) -> bool:
    return isinstance(message, ClientExact) or message.options.strict


def columns_of(reply: Any) -> dict[str, Sequence[Any]]:
    return {name: getattr(reply, name) for name in COLUMNS[type(reply)]}


def with_columns(
    reply: Any, failures: Sequence[Failure], columns: Mapping[str, Sequence[Any]], **others: Any
) -> Any:
    if isinstance(reply, GetDone):
        others["degraded"] = degraded_of(columns["flags"])
        columns = {name: column for name, column in columns.items() if name != "flags"}
    return replace(reply, failures=failures, **columns, **others)


def count_of(reply: Any) -> int:
    return len(getattr(reply, COLUMNS[type(reply)][0]))


def mask_rejections(reply: ExactDone, are_final: bool) -> ExactDone:
    """Mark the rejected exact-key writes in `reply` as "outcome unknown", unless `are_final`.

    A rejection, such as a failed condition, is not final while a duplicate of the write is in
    flight and could still succeed.
    """
    rows = () if are_final else [row for row, end in enumerate(reply.ends) if end != End.DONE]
    failed = {failure.index for failure in reply.failures}
    open_ends = [Failure(row, Code.UNKNOWN, 0, 0) for row in rows if row not in failed]
    if not open_ends:
        return reply
    return replace(reply, failures=tuple(sorted([*reply.failures, *open_ends])))


def _is_stored(reply: Any) -> bool:
    """True if `reply` reports stored puts, and no failure that another attempt could avoid."""
    return isinstance(reply, PutDone) and is_final(reply) and any(reply.contexts)


def _failed_rows(reply: PutDone) -> set[int]:
    return {failure.index for failure in reply.failures}


def is_final(reply: Any) -> bool:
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
    second_columns, columns = columns_of(second), {}
    for name, column in columns_of(first).items():
        pairs = enumerate(zip(column, second_columns[name], strict=True))
        columns[name] = [a if row in only_first else b for row, (a, b) in pairs]
    clock = {"clock": max(first.clock, second.clock)} if isinstance(second, ExactDone) else {}
    return with_columns(second, failures, columns, **clock)


def unavailable_rows(reply: Any) -> list[int]:
    if isinstance(reply, Refused):
        return []
    return [failure.index for failure in reply.failures if failure.code in NO_QUORUM]


def select_rows(message: Any, rows: Sequence[int]) -> Any:
    if len(rows) == len(message.keys):
        return message
    return with_rows(message, COLUMNS[type(message)], rows)


def with_retried(reply: Any, rows: Sequence[int], retry_reply: Any, strict: bool) -> Any:
    """Return `reply` with the results at the indexes `rows` replaced by those in `retry_reply`.

    `strict` is True if the request did not count stand-ins towards its quorum.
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


def mark_unknown(reply: Any, rows: Sequence[int]) -> Any:
    return _with_failures(reply, rows, code=Code.UNKNOWN)


def refused(reply: Any, rows: Sequence[int], refusal: Refused) -> Any:
    return _with_failures(reply, rows, code=refusal.code, text=refusal.text)


def refused_reply(message: Any, refusal: Refused) -> Any:
    count = len(message.keys)
    failures = tuple(Failure(row, refusal.code, 0, 0, refusal.text) for row in range(count))
    if isinstance(message, ClientPut):
        return PutDone([None] * count, failures)
    if isinstance(message, ClientExact):
        zeros = [0] * count
        return ExactDone(zeros, zeros, [None] * count, zeros, 0, failures)
    return GetDone([None] * count, [b""] * count, False, failures)


def overloaded_rows(reply: Any) -> list[int]:
    return [failure.index for failure in reply.failures if failure.code == Code.OVERLOADED]


def _with_failures(reply: Any, rows: Sequence[int], **how: Any) -> Any:
    affected = set(rows)
    failures = [f._replace(**how) if f.index in affected else f for f in reply.failures]
    return replace(reply, failures=tuple(failures))
