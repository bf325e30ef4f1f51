"""Client-side failover: sends a request to one coordinator after another until one answers.

If a coordinator refuses or disconnects, the next one is tried. If it is unresponsive or its answer
is overdue (hedging.py), the next one is tried in parallel.

Nodes deduplicate puts by id, but keep the id for long only if the put is flagged as a retry. If the
original put succeeds while a retry is still in transit, that retry could arrive after the id is
forgotten, and bring back an overwritten value. In that case only, the client at once repeats the
put with the flag, so that the id is kept. See the rule one-event in docs/internals/invariants.md.

Retries are limited, so that they do not multiply the load during an outage:

- After two coordinators have reported overload, the request fails.
- Unavailable keys are retried at just one other coordinator, in case the first one is cut off.
  So are degraded reads, and ordinary writes whose outcome is unknown before their time-out.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Generic, TypeVar

from dynamo_ray.core.client.exact import OUTCOME_UNKNOWN
from dynamo_ray.core.client.replies import (
    degraded_reads,
    failed_rows,
    has_writes,
    is_final,
    is_stored,
    is_strict,
    is_unsupported,
    mark_unknown,
    mask_rejections,
    merge_replies,
    refused,
    select_rows,
    unavailable_rows,
    unknown_puts,
    with_retried,
)
from dynamo_ray.core.messages.encoding import too_old_for
from dynamo_ray.core.messages.exact import ClientExact, ExactDone
from dynamo_ray.core.messages.messages import (
    ALWAYS_REFUSED,
    TRANSIENT,
    ClientGet,
    ClientPut,
    Code,
    PutDone,
    Refused,
    is_too_new,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.messages.unions import ClientReply, ClientRequest
from dynamo_ray.core.values import value

ROUNDS = 3
PAUSE_S = 0.05
MAX_OVERLOADED = 2
# Refusals after which another coordinator may still accept the request.
NOT_STARTED = TRANSIENT | {Code.TOO_OLD}
# Refusals that hold for earlier attempts too. What is bad or forbidden depends on the release.
REFUSED_EVERYWHERE = ALWAYS_REFUSED - {Code.BAD_REQUEST, Code.FORBIDDEN}

C = TypeVar("C")  # what identifies a coordinator


@value
class Attempt(Generic[C]):
    """Effect: send `message` to `coordinator` after `wait_s`."""

    coordinator: C
    message: ClientRequest
    wait_s: float = 0.0


@value
class Answered:
    """Effect: return this reply to the caller. If all attempts failed, the reply is a refusal."""

    reply: ClientReply


Effects = list[Attempt[C] | Answered]


class Attempts(Generic[C]):
    """The attempts of one request. It is `answered` exactly once, and then ignores all events.

        trying ─┬─ a final reply, no coordinator left, or the deadline ────────────► answered
                ├─ some keys are unavailable ─► retrying those (`_retried_rows`) ──► answered
                └─ a hedged put's original succeeds ─► flagging it (`_unflagged`) ─► answered

    While trying, a refusal, a failure or silence starts the next attempt in `_left`, which goes
    through the coordinators `ROUNDS` times. Only silence leaves the earlier attempt pending.

    Once `_maybe_applied` is set, it stays set. Writes are then flagged as retries (`again`). A
    write's failure becomes "unknown", unless every attempt has refused it, or would have.
    """

    def __init__(self, message: ClientRequest, coordinators: Sequence[C]) -> None:
        self._message = message
        self._planned: list[Attempt[C]] | None = None
        self._coordinators = list(coordinators)
        self._tried: list[C] = []  # the coordinators that were asked, in order
        self._silent: list[C] = []  # the coordinators that were found unresponsive
        self._has_retried_keys = False  # unavailable keys have had their only retry
        self._retried_rows: list[int] | None = None  # the keys of that retry, if it runs alone
        self._pending = 0  # attempts that have neither a reply nor a failure
        self._maybe_applied = False  # an attempt without a reply may have taken effect
        self._unrefused: set[int] = set()  # the keys that an ended attempt may have written
        self._known_options = len(RequestOptions._fields)  # how many options are safe to send
        self._busy = 0  # refusals because of overload
        self._refusal: Refused | None = None  # the answer if no coordinator starts the request
        self._partial: ClientReply | None = None  # the merged replies that were not final
        self._unflagged: PutDone | None = None  # the first attempt's success, kept as a fallback
        self.answered = False

    @property
    def rows(self) -> Sequence[int]:
        """The indexes in the original message of the keys that the latest attempt is to send."""
        return self._retried_rows or range(len(self._message.keys))

    @property
    def is_first(self) -> bool:
        """Whether no other coordinator has been tried, or found silent."""
        return len(self._tried) == 1 and not self._silent

    def is_stored_already(self, row: int) -> bool:
        """Return whether the put in `row` has succeeded, and is resent only to flag its id."""
        return self._unflagged is not None and row not in failed_rows(self._unflagged)

    @property
    def _left(self) -> list[Attempt[C]]:
        """The attempts to come. They are planned late, because few requests need a second."""
        if self._planned is None:
            self._planned = [
                Attempt(coordinator, self._message, PAUSE_S * turn)
                for turn in range(ROUNDS)
                for coordinator in self._coordinators
            ][1:]
        return self._planned

    def start(self) -> Effects[C]:
        if not self._coordinators:
            return self._give_up()
        self._pending = 1
        self._tried = self._coordinators[:1]
        return [Attempt(self._tried[0], self._message)]

    def add(self, reachable: Sequence[C]) -> None:
        """Put newly discovered coordinators at the front of this request's failover order."""
        new = [coordinator for coordinator in reachable if coordinator not in self._coordinators]
        self._left[:0] = [Attempt(coordinator, self._message) for coordinator in new]
        self._coordinators += new

    def on_reply(
        self, reply: ClientReply, request: ClientRequest | None = None, others: Sequence[C] = ()
    ) -> Effects[C]:
        """Handle the reply to `request`. `others` are healthy, and may reach more owners."""
        if self.answered:
            return []
        self._pending -= 1
        if self._maybe_applied:
            self._note_unrefused(reply)
        if self._unflagged is not None:
            is_as_good = is_stored(reply) and failed_rows(reply) <= failed_rows(self._unflagged)
            return self._answer(reply if is_as_good else self._unflagged)
        if is_stored(reply) and self._lacks_flag(request):
            self._unflagged = reply
            self._pending += 1
            return [Attempt(self._silent[0], self._message)]
        if isinstance(self._message, ClientExact):
            reply = self._exact_reply(self._message, reply, request)
        if isinstance(reply, Refused) and isinstance(request, ClientGet | ClientPut):
            if is_too_new(reply.code, request):
                return self._on_too_new(request.options)
        if self._retried_rows is not None:
            return self._on_retry_reply(reply, self._retried_rows)
        if isinstance(reply, Refused) and reply.code in NOT_STARTED:
            return self._on_not_started(reply)
        if others and self._partial is None and not self._pending:
            better = [one for one in others if one not in self._tried]
            if better and not is_strict(self._message) and degraded_reads(reply):
                self._partial = reply
                return self._retry(better[0], {*degraded_reads(reply), *unavailable_rows(reply)})
        if is_final(reply):
            return self._answer(reply)
        self._partial = reply if self._partial is None else merge_replies(self._partial, reply)
        return self._answer(self._partial) if is_final(self._partial) else self._retry_unavailable()

    def on_failure(self, maybe_applied: bool) -> Effects[C]:
        if self.answered:
            return []
        self._pending -= 1
        if maybe_applied:
            self._unrefused.update(self.rows)
        if self._unflagged is not None:
            return self._answer(self._unflagged)
        if self._retried_rows is not None:
            return self._end_retry(maybe_applied)
        if maybe_applied:
            self._mark_maybe_applied()
        return self._try_next()

    def on_silence(self, silent: C, reachable: Sequence[C] = ()) -> Effects[C]:
        """Try another coordinator in parallel, because the coordinator `silent` has not replied.

        `reachable` lists the coordinators that the client can reach now, including new ones.
        """
        if self.answered or self._unflagged is not None or self._retried_rows is not None:
            return self.on_deadline()  # there is a reply already, so do not wait for a better one
        self._silent.append(silent)
        self._left.sort(key=lambda attempt: attempt.coordinator in self._silent)
        self.add(reachable)
        self._mark_maybe_applied()
        return self._try_next()

    def on_deadline(self) -> Effects[C]:
        """Answer a timed-out request with the results received so far, or with a time-out error.

        A write that has no result may still be applied later.
        """
        if self.answered:
            return []
        if self._unflagged is not None:
            return self._answer(self._unflagged)
        if self._retried_rows is not None:
            return self._end_retry(maybe_applied=True)
        if self._partial is not None:
            return self._answer(self._partial)
        return self._answer(Refused(Code.UNKNOWN, "no coordinator answered before the time-out"))

    def _on_not_started(self, reply: Refused) -> Effects[C]:
        if not (self._busy and reply.code == Code.EXPIRED):  # overload explains the time-out
            self._refusal = reply
        self._busy += reply.code == Code.OVERLOADED
        if self._busy < MAX_OVERLOADED or self._maybe_applied:
            return self._try_next()
        return self._answer(reply)  # trying more coordinators would only add load

    def _exact_reply(
        self, message: ClientExact, reply: ClientReply, request: ClientRequest | None
    ) -> ClientReply:
        """Return what `reply` proves about the exact keys of `message`, sent as `request`."""
        if is_unsupported(message, reply):
            return too_old_for(message.kinds)
        if isinstance(reply, ExactDone) and isinstance(request, ClientExact):
            # A failed condition is final if the owners stored it, which they do for a retry
            # (`again`), or if no other attempt can still take effect.
            is_alone = len(self._tried) == 1 or not self._maybe_applied
            return reply if request.again or is_alone else mask_rejections(reply)
        return reply

    def _lacks_flag(self, request: ClientRequest | None) -> bool:
        """Return whether `request` is an original put that was also retried at another coordinator.

        The replicas must then be told to remember the put's id. Otherwise they could mistake a
        long-delayed retry for a new write.
        """
        if not isinstance(request, ClientPut) or request.options.again:
            return False
        is_resent = bool(self._silent) and self._tried[-1] != self._silent[0]
        return is_resent and isinstance(self._message, ClientPut) and self._message.options.again

    def _mark_maybe_applied(self) -> None:
        self._maybe_applied = True
        if isinstance(self._message, ClientExact):
            self._message = replace(self._message, again=True)
        elif isinstance(self._message, ClientPut):
            self._set_options(again=True)

    def _note_unrefused(self, reply: ClientReply) -> None:
        if not isinstance(reply, Refused):
            final = {one.index for one in reply.failures if one.code not in OUTCOME_UNKNOWN}
            self._unrefused.update(row for at, row in enumerate(self.rows) if at not in final)
        elif reply.code not in NOT_STARTED | ALWAYS_REFUSED:
            self._unrefused.update(self.rows)

    def _uncertain_rows(self) -> Collection[int]:
        """Return the keys that another attempt may have written, or may still write."""
        if not self._maybe_applied or not has_writes(self._message):
            return ()
        return range(len(self._message.keys)) if self._pending else self._unrefused

    def _set_options(self, **changes: bool) -> None:
        assert not isinstance(self._message, ClientExact)
        options = self._message.options._replace(**changes).first(self._known_options)
        self._message = replace(self._message, options=options)

    def _on_too_new(self, refused: RequestOptions) -> Effects[C]:
        # An earlier release refuses options that it does not know, so resend without the newest.
        self._known_options = len(refused.fields) - 1
        self._set_options()
        self._pending += 1
        message = self._message
        rows = self._retried_rows
        return [Attempt(self._tried[-1], message if rows is None else select_rows(message, rows))]

    def _try_next(self) -> Effects[C]:
        # While an attempt is pending, do not go back to a coordinator that was unresponsive.
        if self._pending and (not self._left or self._left[0].coordinator in self._silent):
            return []
        if self._partial is not None and not self._pending:
            return self._retry_unavailable()
        if not self._left:
            return self._give_up()
        self._pending += 1
        attempt = self._left.pop(0)
        self._tried.append(attempt.coordinator)
        if attempt.message is not self._message:
            attempt = replace(attempt, message=self._message)
        return [attempt]

    def _retry_unavailable(self) -> Effects[C]:
        """Retry the unavailable keys of `_partial` at an untried coordinator, or answer with it."""
        assert self._partial is not None
        rows = unavailable_rows(self._partial)
        unknown = [] if self._pending else unknown_puts(self._partial)
        fresh = self._untried()
        if self._has_retried_keys or not (rows or unknown) or not fresh:
            return [] if self._pending else self._answer(self._partial)
        if unknown:
            self._unrefused.update(unknown)
            self._mark_maybe_applied()
        return self._retry(fresh[0], rows + unknown)

    def _retry(self, coordinator: C, rows: Collection[int]) -> Effects[C]:
        self._has_retried_keys = True
        self._tried.append(coordinator)
        self._pending += 1
        if self._pending > 1:
            # An earlier attempt is pending. Resend all keys, so that both answers can be combined.
            return [Attempt(coordinator, self._message)]
        self._retried_rows = sorted(rows)
        return [Attempt(coordinator, select_rows(self._message, self._retried_rows))]

    def _untried(self) -> list[C]:
        used = [*self._tried, *self._silent]
        return [attempt.coordinator for attempt in self._left if attempt.coordinator not in used]

    def _on_retry_reply(self, reply: ClientReply, rows: Sequence[int]) -> Effects[C]:
        if isinstance(reply, Refused) and reply.code == Code.OVERLOADED:
            # This coordinator can reach the nodes, so report overload rather than unavailability.
            return self._answer(refused(self._partial, rows, reply))
        if isinstance(reply, Refused):
            return self._end_retry(maybe_applied=reply.code not in NOT_STARTED | ALWAYS_REFUSED)
        retried = with_retried(self._partial, rows, reply, is_strict(self._message))
        # A degraded read stands unless the second one is better.
        return self._answer(merge_replies(self._partial, retried))

    def _end_retry(self, maybe_applied: bool) -> Effects[C]:
        # The retry of unavailable keys got no result from the second coordinator.
        assert self._partial is not None
        rows = self._retried_rows or ()
        self._retried_rows = None
        if not maybe_applied:
            self._has_retried_keys = False
            return self._retry_unavailable()
        if has_writes(self._message):
            return self._answer(mark_unknown(self._partial, rows))
        return self._answer(self._partial)

    def _give_up(self) -> Effects[C]:
        text = "no coordinator could be reached"
        if self._uncertain_rows():
            return self._answer(Refused(Code.UNKNOWN, text))
        return self._answer(self._refusal or Refused(Code.UNAVAILABLE, text))

    def _mask_failures(self, reply: ClientReply) -> ClientReply:
        # If an earlier attempt got no reply, it may have applied the write. Failures are then
        # reported as "outcome unknown" (rule known-outcomes).
        if not (rows := self._uncertain_rows()):
            return reply
        if isinstance(reply, Refused) and reply.code not in REFUSED_EVERYWHERE:
            return Refused(Code.UNKNOWN, reply.text)
        if isinstance(reply, PutDone | ExactDone):
            uncertain = [f.index for f in reply.failures if f.code not in REFUSED_EVERYWHERE]
            return mark_unknown(reply, [row for row in uncertain if row in rows])
        return reply

    def _answer(self, reply: ClientReply) -> Effects[C]:
        self.answered = True
        return [Answered(self._mask_failures(reply))]
