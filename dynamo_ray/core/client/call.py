"""The life of a client's call: where its keys are sent, when they are sent again, and its answer.

A call is one request's worth of keys, possibly from several callers. Each key is a *row*. A row is
open until it has a final result. Every event notes for its rows a reason to send them again, or
none. `_next` then acts on the most urgent reason:

    reason          after                                  goes to            how often
    FLAG            a hedged put's first attempt succeeds  the same one       once
    FEWER_OPTIONS   an earlier release refuses an option   the same one       once per option
    LATE, OVERDUE,  no reply yet (attempts.py); the        the least tried    ROUNDS times to each
      SILENT          attempt stays pending: a *hedge*
    FAILOVER        a lost connection or a refusal         the least tried    ROUNDS times to each
    TOO_FEW_OWNERS  no quorum, or a degraded read          an untried one     once
    OVERLOAD        a refused key, or a second refusal     any, after a pause until the deadline
    UPDATE          an `update`'s write has timed out      any, after a pause UPDATE_TRIES in all
    SECOND_PUT      a survivor (second_puts.py)            any                once

The last three begin anew: no coordinator counts as tried, and a default time-out starts again.
OVERLOAD does not while a write that may have been applied is still to be resent.

A success closes its row, unless it is itself a reason. Replies to closed rows only inform the
record of the coordinators. A cancelled row is not resent, but nothing is recalled.

These rules of docs/internals/invariants.md protect writes:

- one-event: every attempt has the same ids, by which nodes recognise a write, and none takes effect
  long after its time-out. Once one may have been applied, the others get the flag `again`. That
  leaves a marker in the key, which hides the put's duplicates once it is overwritten. A first
  attempt lacks the flag, so if it succeeds, its hedge could bring back an overwritten value. The
  call therefore repeats it before it answers: FLAG. If that fails, the first success stands, with
  the limits of resent puts in docs/internals/rare-limits.md.
- known-outcomes: if any attempt may have written a row, its failure is an unknown outcome.

The fast path sends a first attempt without this class, and hands it over when a ping is due or the
reply is unusual. client/transport/failover.py performs the effects.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.client import replies
from dynamo_ray.core.client.attempts import Attempt, Reason
from dynamo_ray.core.client.coordinators import C, Coordinators
from dynamo_ray.core.client.exact import OUTCOME_UNKNOWN
from dynamo_ray.core.client.misdated_puts import without_misdated
from dynamo_ray.core.client.second_puts import UNFINISHED, finished, second_put
from dynamo_ray.core.client.timeouts import GRACE_S, Deadline, Timeouts
from dynamo_ray.core.messages.encoding import too_old_for
from dynamo_ray.core.messages.exact import ClientExact, ExactDone
from dynamo_ray.core.messages.messages import (
    ALWAYS_REFUSED,
    BUSY,
    TRANSIENT,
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
UPDATE_TRIES = 5
PAUSE_S = 0.05
MIN_TIMEOUT_S = 0.01
# Refusals after which another coordinator may still accept the request.
NOT_STARTED = TRANSIENT | {Code.TOO_OLD}
# Refusals that hold for earlier attempts too. What is bad or forbidden depends on the release.
REFUSED_EVERYWHERE = ALWAYS_REFUSED - {Code.BAD_REQUEST, Code.FORBIDDEN}
UNREACHED = Refused(Code.UNAVAILABLE, "no coordinator could be reached")
TIMED_OUT = Refused(Code.UNKNOWN, "no coordinator answered before the time-out")
ANEW = Reason.OVERLOAD, Reason.UPDATE, Reason.SECOND_PUT
HAS_RESULT = Reason.FLAG, Reason.TOO_FEW_OWNERS  # such an attempt only tries to do better


@value
class Ping(Generic[C]):
    """Effect: ping these coordinators, and tell the next `on_wake` which have been heard since."""

    coordinators: Sequence[C]


@value
class Answer:
    """Effect: give the callers `reply`, except for `open_rows`, which begin anew for `reason`."""

    reply: ClientReply
    open_rows: Collection[int] = ()
    reason: Reason | None = None


Effects = list[Attempt[C] | Ping[C] | Answer]


@dataclass(slots=True, eq=False)
class Call(Generic[C]):
    """The state of one call. Its driver calls `on_wake` at `wake_at`, until it `is_answered`."""

    coordinators: Coordinators[C]
    timeouts: Timeouts
    message: ClientRequest
    timeout_s: float
    since: float  # when it was submitted
    awaits: Callable[[int], bool]  # whether a row's caller still waits
    is_update: bool = False
    is_traced: bool = False
    is_answered: bool = False
    # Each open row, with the reason to send it again, or None while it only waits for a reply.
    _open: dict[int, Reason | None] = field(default_factory=dict)
    _reply: Any = UNREACHED  # each row's best result so far, at first a failure
    _maybe_applied: frozenset[int] = frozenset()  # rows that an ended attempt may have written
    _pending: list[Attempt[C]] = field(default_factory=list)  # attempts that have not ended
    _watched: Attempt[C] | None = None  # the latest attempt, while it is pending
    _tried: list[C] = field(default_factory=list)  # since the call last began anew
    _ended: Attempt[C] = field(init=False)  # the attempt that has ended last
    _deadline: Deadline = field(init=False)
    _paused_until: float | None = None
    _again: bool = False  # writes are flagged as retries
    _known_options: int = len(RequestOptions._fields)  # how many options are safe to send
    _overloads: int = 0  # resends for OVERLOAD
    _updates: int = 0  # resends for UPDATE
    _first_put: PutDone | None = None  # its reply, during the second put

    @property
    def wake_at(self) -> float:
        if self._paused_until is not None:
            return self._paused_until
        return min(self._deadline.at, self._watched.wake_at) if self._watched else self._deadline.at

    # ---- events

    def start(self, first: C | None, now: float) -> Effects[C]:
        if first is None:
            return self._answer(UNREACHED)
        self._set_deadline(now)
        return [self._attempt(first, self.message, range(len(self.message.keys)), None, now)]

    def start_later(self, now: float) -> Effects[C]:
        """Start with a pause, in which a client whose coordinators have all left looks for one."""
        self._set_deadline(now)
        self._open = dict.fromkeys(range(len(self.message.keys)), Reason.FAILOVER)
        self._paused_until = now + min(ROUNDS * PAUSE_S, self._left_s(now) / 2)
        return []

    def on_reply(self, attempt: Attempt[C], reply: ClientReply, now: float) -> Effects[C]:
        attempt.on_reply(now)
        if attempt.reason is None and attempt is self._watched and replies.is_plain(reply):
            return self._answer(reply)  # nearly every call ends here
        if isinstance(self.message, ClientExact) and replies.is_unsupported(self.message, reply):
            reply = too_old_for(self.message.kinds)
        if isinstance(reply, Refused):
            if reply.code in NOT_STARTED:
                self.coordinators.on_failed(attempt.coordinator, now)
            return self._on_refusal(attempt, reply, reply.code in OUTCOME_UNKNOWN, now)
        may_do_better = replies.lacks_owners(reply) and self._on_lacking_owners(attempt, now)
        if not self._end(attempt):
            return []
        self._on_results(attempt, reply, may_do_better)
        return self._next(now)

    def on_failure(
        self, attempt: Attempt[C], was_sent: bool, now: float, why: Refused = UNREACHED
    ) -> Effects[C]:
        """Handle an attempt that will get no reply."""
        if was_sent and not attempt.is_given_up:
            self.coordinators.on_failed(attempt.coordinator, now)
        return self._on_refusal(attempt, why, was_sent, now)

    def on_wake(self, heard: Collection[C], now: float) -> Effects[C]:
        if self._paused_until is not None:
            return self._next(now)
        if self._deadline.has_passed(now):
            for pending in tuple(self._pending):
                self._end(pending, maybe_applied=True)
            self._reply = TIMED_OUT if isinstance(self._reply, Refused) else self._reply
            return self._next(now)
        if (attempt := self._watched) is None or now < attempt.wake_at:
            return []
        if (reason := attempt.on_wake(heard, now)) is None:
            return [Ping(attempt.pinged)] if attempt.pinged else []
        if attempt.reason in HAS_RESULT:
            self._end(attempt, maybe_applied=True)
        else:
            self._open |= dict.fromkeys(self._failed_rows(attempt), reason)
        return self._next(now)

    # ---- what the end of an attempt means for its rows

    def _end(self, attempt: Attempt[C], maybe_applied: bool = False) -> bool:
        """Stop waiting for `attempt`. Return False if the call no longer did."""
        if attempt not in self._pending:
            return False
        self._pending.remove(attempt)
        self._ended, self._watched = attempt, None if attempt is self._watched else self._watched
        if maybe_applied:
            self._maybe_applied = self._maybe_applied.union(attempt.rows)
        return True

    def _on_refusal(
        self, attempt: Attempt[C], refusal: Refused, maybe_applied: bool, now: float
    ) -> Effects[C]:
        """Handle an attempt that has failed as a whole."""
        if not self._end(attempt, maybe_applied):
            return []
        code, sent, rows, reason = refusal.code, attempt.message, self._failed_rows(attempt), None
        # A missing connection says less than any refusal, and overload explains an expiry.
        is_news = refusal is not UNREACHED or attempt.reason is Reason.OVERLOAD
        is_news &= code != Code.EXPIRED or self._reply is UNREACHED
        if code == Code.OVERLOADED:
            self.timeouts.on_overload(now)
        if not isinstance(sent, ClientExact) and is_too_new(code, sent):
            self._known_options, reason = len(sent.options.fields) - 1, Reason.FEWER_OPTIONS
        elif attempt.reason is Reason.TOO_FEW_OWNERS and code != Code.OVERLOADED:
            reason, is_news = None if maybe_applied else attempt.reason, False
        elif code in BUSY and (
            attempt.reason is not None or self._left_s(now) < now - attempt.sent_at
        ):
            reason = Reason.OVERLOAD  # a third coordinator at once would only add load
        elif code in NOT_STARTED or refusal is UNREACHED:
            reason = Reason.FAILOVER
        if is_news:
            self._take(refusal, dict.fromkeys(rows, 0))
        for row in rows:
            self._note_failure(row, code, reason)
        return self._next(now)

    def _on_results(self, attempt: Attempt[C], reply: Any, may_do_better: bool) -> None:
        """Handle a reply that has a result or a failure for each key."""
        # These rows have a resent copy, of which the nodes that gave this reply know nothing.
        copied = set() if replies.is_again(attempt.message) else self._uncertain_rows()
        if isinstance(reply, ExactDone) and not copied.isdisjoint(attempt.rows):
            reply = replies.mask_rejections(reply)
        codes = {attempt.rows[failure.index]: failure.code for failure in reply.failures}
        self._maybe_applied |= {row for row in codes if codes[row] in OUTCOME_UNKNOWN}
        degraded = {attempt.rows[at] for at in replies.degraded_reads(reply)}
        failed, taken = set(self._failed_rows(attempt)), {}
        can_flag = isinstance(reply, PutDone) and replies.is_again(self._next_message())
        for at, row in enumerate(attempt.rows):
            if row not in self._open or (row not in failed and (row in codes or row in degraded)):
                continue  # its earlier result is as good
            taken[row] = at
            if row in codes:
                self._note_failure(row, codes[row], self._reason_after(attempt, codes[row]))
            elif row in copied and can_flag:
                self._open[row] = Reason.FLAG
            elif row in degraded and may_do_better:
                self._open[row] = Reason.TOO_FEW_OWNERS
            else:
                del self._open[row]
        self._take(reply, taken)

    def _reason_after(self, attempt: Attempt[C], code: int) -> Reason | None:
        is_short = code == Code.UNKNOWN and isinstance(self.message, ClientPut)
        if (is_short or code in replies.NO_QUORUM) and attempt.reason is not Reason.TOO_FEW_OWNERS:
            return Reason.TOO_FEW_OWNERS  # only once, or an outage would multiply the load
        return Reason.OVERLOAD if code == Code.OVERLOADED else None

    def _note_failure(self, row: int, code: int, reason: Reason | None) -> None:
        self._open[row] = reason
        if code in ALWAYS_REFUSED and reason is None:  # no pending attempt will do better
            del self._open[row]

    def _on_lacking_owners(self, attempt: Attempt[C], now: float) -> bool:
        """Tell the record of the coordinators. Return whether to repeat a degraded read."""
        all_, one = self.coordinators, attempt.coordinator
        # A larger quorum can fail at a coordinator that is good for other calls.
        is_usual = replies.has_usual_quorum(attempt.message, self.timeouts.cluster.settings)
        if is_usual and not all_.on_lacking_owners(one, not attempt.is_first, now):
            return False
        is_alone = self._pending == [attempt] and attempt.reason is not Reason.TOO_FEW_OWNERS
        has_untried = any(other not in self._tried for other in all_.others(one, now))
        return is_alone and has_untried and not replies.is_strict(self.message)

    def _take(self, reply: ClientReply, places: dict[int, int]) -> None:
        self._reply = replies.with_results(self.message, self._reply, reply, places)

    def _codes(self) -> dict[int, int]:
        return replies.codes_of(self._reply, len(self.message.keys))

    def _failed_rows(self, attempt: Attempt[C]) -> list[int]:
        """Return the open rows of `attempt` that have not succeeded so far."""
        codes = self._codes()
        return [row for row in attempt.rows if row in self._open and row in codes]

    def _uncertain_rows(self) -> set[int]:
        """Return the rows that an attempt may have written, or may still write."""
        rows = set(self._maybe_applied).union(*(one.rows for one in self._pending))
        return rows if replies.has_writes(self.message) else set()

    # ---- what to do next

    def _next(self, now: float) -> Effects[C]:
        """Send rows again for the most urgent reason, or wait, or conclude."""
        self._close_rows()
        is_waiting = self._watched is not None and not self._watched.is_given_up
        for reason in [Reason.FLAG] if is_waiting else Reason:
            if rows := [row for row, why in self._open.items() if why is reason]:
                if (effects := self._resend(reason, rows, now)) is not None:
                    return effects
                self._open |= dict.fromkeys(rows)
                return self._next(now)
        self._paused_until = None
        return [] if self._open else self._conclude(now)

    def _close_rows(self) -> None:
        """Close the rows that will not be sent again, and that no pending attempt can improve."""
        pending = set(self._watched.rows if self._watched else ())
        pending.update(*map(self._failed_rows, self._pending))
        for row, reason in tuple(self._open.items()):
            # A cancelled put is never resent, because it could overwrite a later write. FLAG cannot
            # do that, and a put that has been hedged may still need it.
            if reason is not Reason.FLAG and not self.awaits(row):
                self._open[row] = reason = None
                if not self._again:
                    pending.discard(row)
            if reason is None and row not in pending:
                del self._open[row]
        if self._watched and self._open.keys().isdisjoint(self._watched.rows):
            self._watched = None

    def _resend(self, reason: Reason, rows: list[int], now: float) -> Effects[C] | None:
        """Send `rows` again, now or after a pause. Return None if that is not possible."""
        if (coordinator := self._coordinator_for(reason, now)) is None:
            return None
        is_uncertain = not self._uncertain_rows().isdisjoint(rows)
        # Overload can last minutes, and by then nodes have forgotten a write's id.
        is_anew = reason in ANEW and not (
            reason is Reason.OVERLOAD and (is_uncertain or self._to_update())
        )
        pause_s, effects = self._pause_s(reason, coordinator), Effects[C]()
        if self._paused_until is None:
            if not self._has_time(reason, is_anew, now + pause_s, now):
                return None
            if is_anew:
                waiting = {*self._open, *getattr(self._reply, "unfinished", ())}
                effects.append(Answer(self._result(now), waiting | {*self._to_update()}, reason))
            self._paused_until = now + pause_s
        if pause_s and now < self._paused_until:
            return effects
        self._paused_until = None
        if is_anew:
            self._tried = [one.coordinator for one in self._pending]
            self._set_deadline(now)
        elif self._left_s(now) <= 0:
            return None
        self._again |= is_uncertain
        self._overloads += reason is Reason.OVERLOAD
        message = replies.select_rows(self._next_message(), rows)
        return [*effects, self._attempt(coordinator, message, rows, reason, now)]

    def _coordinator_for(self, reason: Reason, now: float) -> C | None:
        if reason in (Reason.FLAG, Reason.FEWER_OPTIONS):
            return self._ended.coordinator
        asked = [one.coordinator for one in self._pending]
        free = [one for one in self.coordinators.ordered(now) if one not in asked]
        if reason is Reason.TOO_FEW_OWNERS:
            others = self.coordinators.others(self._ended.coordinator, now) + free
            free = [one for one in others if one not in self._tried]
        elif reason not in ANEW:
            free = [one for one in free if self._tried.count(one) < ROUNDS]
            free.sort(key=self._tried.count)
        return free[0] if free else None

    def _pause_s(self, reason: Reason, coordinator: C) -> float:
        if reason in (Reason.FLAG, Reason.FEWER_OPTIONS, Reason.SECOND_PUT):
            return 0.0
        if reason is Reason.OVERLOAD:
            return Backoff(PAUSE_S, max(PAUSE_S, self.timeout_s / 8)).nth_s(self._overloads)
        turns = self._updates if reason is Reason.UPDATE else self._tried.count(coordinator)
        return turns * PAUSE_S

    def _has_time(self, reason: Reason, is_anew: bool, at: float, now: float) -> bool:
        """Return whether an attempt is worth sending at the time `at`."""
        if not is_anew:
            return self._left_s(at) > 0
        if reason is Reason.OVERLOAD:  # a time-out would turn a refusal into an unknown outcome
            took_s = now - self._ended.sent_at
            return at + took_s < self.timeouts.ends_at(self.since, self.timeout_s, now)
        return (
            reason is Reason.SECOND_PUT or self.timeouts.left_s(self.since, self.timeout_s, at) > 0
        )

    def _set_deadline(self, now: float) -> None:
        left_s = max(MIN_TIMEOUT_S, self.timeouts.left_s(self.since, self.timeout_s, now))
        self._deadline = Deadline(now + left_s, GRACE_S)

    def _left_s(self, now: float) -> float:
        return self._deadline.ends_at - now

    def _next_message(self) -> ClientRequest:
        return replies.resent(self.message, self._again, self._known_options)

    def _attempt(
        self, to: C, message: ClientRequest, rows: Sequence[int], reason: Reason | None, now: float
    ) -> Attempt[C]:
        terms = self._left_s(now), rows, reason, not self._tried, self.is_traced
        self._watched = attempt = Attempt(self.coordinators, to, message, now, *terms)
        self._pending.append(attempt)
        self._tried.append(to)
        self._open |= dict.fromkeys(rows)
        return attempt

    # ---- the answer

    def _conclude(self, now: float) -> Effects[C]:
        """Begin anew for an `update` or a second put, or else answer. No row is open."""
        for pending in tuple(self._pending):
            self._end(pending, maybe_applied=True)
        result = self._result(now)
        if rows := self._to_update():
            self._open, self._updates = dict.fromkeys(rows, Reason.UPDATE), self._updates + 1
        elif isinstance(result, PutDone) and result.unfinished and self._first_put is None:
            self.message, self._again = second_put(self.message, result), False
            self._first_put = self._reply = result
            self._maybe_applied = frozenset()
            self._take(UNFINISHED, dict.fromkeys(result.unfinished, 0))
            self._open = dict.fromkeys(result.unfinished, Reason.SECOND_PUT)
        else:
            return self._answer(result)
        return self._next(now)

    def _to_update(self) -> list[int]:
        """Return the rows of an `update` to send again, which its caller cannot do safely."""
        if not self.is_update or self._updates + 1 >= UPDATE_TRIES:
            return []
        codes, is_put = self._codes(), isinstance(self.message, ClientPut)
        expired = {row for row in codes if codes[row] == Code.EXPIRED and is_put}
        timed_out = self._uncertain_rows() | expired
        return [row for row in codes if row in timed_out and codes[row] not in REFUSED_EVERYWHERE]

    def _result(self, now: float) -> ClientReply:
        """Return `_reply` as the callers may see it."""
        # Between an update's tries, the limits or the secret of its context may have changed.
        certain = () if self._updates else REFUSED_EVERYWHERE
        reply = replies.mark_unknown(self._reply, self._uncertain_rows(), certain)
        if self._first_put is not None:
            reply = finished(self._first_put, reply)
        return without_misdated(reply, now - self.since) if isinstance(reply, PutDone) else reply

    def _answer(self, reply: ClientReply) -> Effects[C]:
        self.is_answered, self._pending, self._watched = True, [], None
        return [Answer(reply)]
