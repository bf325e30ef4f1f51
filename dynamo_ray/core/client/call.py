"""The life of a client's call: where its keys are sent, when they are sent again, and its answer.

A call is one request's worth of keys, possibly from several callers. Each key is a *row*. A row is
open until it has a final result. Every event notes for its rows a reason to send them again, or
none. `_next` then acts on the most urgent reason:

    reason          after                                  goes to            how often
    FLAG            a hedged put's first attempt succeeds  the same one       once
    LATE, OVERDUE,  no reply yet (attempts.py); the        the least tried    ROUNDS times to each
      SILENT          attempt stays pending: a *hedge*
    FAILOVER        a lost connection or a refusal         the least tried    ROUNDS times to each
    TOO_FEW_OWNERS  no quorum, or a degraded read          an untried one     once
    OVERLOAD        a refused key, or a second refusal     any, after a pause until the deadline
    UPDATE          an `update`'s write has timed out      any, after a pause UPDATE_TRIES in all

The last two begin anew: no coordinator counts as tried, and a default time-out starts again.
OVERLOAD does not while a write that may have been applied is still to be resent. While the client
dials a load balancer again, FAILOVER goes on until the deadline.

A success closes its row, unless it is itself a reason. Replies to closed rows only inform the
record of the coordinators. A cancelled row is not resent, but nothing is recalled.

These rules of docs/internals/invariants.md protect writes:

- one-event: every attempt has the same ids, by which nodes recognise a write, and none takes effect
  long after its time-out. Once one may have been applied, the others get the flag `again`. That
  leaves a marker in the key, which hides the put's duplicates once it is overwritten. A first
  attempt lacks the flag, so if it succeeds, its hedge could bring back an overwritten value. The
  call therefore repeats it before it answers: FLAG. If that fails, the first success stands, with
  the limits of resent puts in docs/internals/rare-limits.md.
- joint-removal: no attempt may outlive the tombstone of what it wrote. So each expires within
  `times.timeout_max_s`, and all within RESENT_FOR times as long after the first that may have been
  applied.
- known-outcomes: if any attempt may have written a row, its failure is an unknown outcome.

The fast path sends a first attempt without this class, and hands it over when a ping is due or the
reply is unusual. client/transport/failover.py performs the effects.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum
from math import inf
from typing import Any

from dynamo_ray.core.client import replies
from dynamo_ray.core.client.attempts import Attempt, Reason
from dynamo_ray.core.client.coordinators import C, Coordinator, Coordinators
from dynamo_ray.core.client.exact import OUTCOME_UNKNOWN
from dynamo_ray.core.client.misdated_puts import without_misdated
from dynamo_ray.core.client.resends import ANEW, PAUSE_S, Resends
from dynamo_ray.core.client.resends import ROUNDS as ROUNDS
from dynamo_ray.core.client.timeouts import GRACE_S, Deadline, Timeouts
from dynamo_ray.core.messages.exact import ExactDone
from dynamo_ray.core.messages.messages import (
    ALWAYS_REFUSED,
    BUSY,
    TRANSIENT,
    ClientPut,
    Code,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.unions import ClientReply, ClientRequest
from dynamo_ray.core.values import value

UPDATE_TRIES = RESENT_FOR = 5  # core/tombstones/collector.py relies on the second
MIN_TIMEOUT_S = 0.01
# Refusals that hold for earlier attempts too. What is bad or forbidden depends on the member.
REFUSED_EVERYWHERE = ALWAYS_REFUSED - {Code.BAD_REQUEST, Code.FORBIDDEN}
UNREACHED = Refused(Code.UNAVAILABLE, "no coordinator could be reached")
TIMED_OUT = Refused(Code.UNKNOWN, "no coordinator answered before the time-out")
HAS_RESULT = Reason.FLAG, Reason.TOO_FEW_OWNERS  # such an attempt only tries to do better


@value
class Ping[C: Coordinator]:
    """Effect: ping these coordinators, and tell the next `on_wake` which have been heard since."""

    coordinators: Sequence[C]


@value
class Answer:
    """Effect: give the callers `reply`, except for `open_rows`, which begin anew for `reason`."""

    reply: ClientReply
    open_rows: Collection[int] = ()
    reason: Reason | None = None


Effects = list[Attempt[C] | Ping[C] | Answer]


class State(Enum):
    """The state of a call. Each value names what the call then waits for.

    NEW ──► WAITING ◄──► PAUSED
               └──no row is open──► ANSWERED
    """

    NEW = "its start"
    WAITING = "a reply, or a reason to send open rows again"
    PAUSED = "the time to send open rows again"
    ANSWERED = "nothing"


@dataclass(slots=True, eq=False)
class Call[C: Coordinator]:
    """The state of one call. Its driver calls `on_wake` at `wake_at`, until it `is_answered`."""

    coordinators: Coordinators[C]
    timeouts: Timeouts
    message: ClientRequest
    timeout_s: float
    since: float  # when it was submitted
    awaits: Callable[[int], bool]  # whether a row's caller still waits
    is_update: bool = False
    is_traced: bool = False
    repeats_at: float = inf  # when an earlier call sent this write, which may have been applied
    state: State = State.NEW
    # Each open row, with the reason to send it again, or None while it only waits for a reply.
    _open: dict[int, Reason | None] = field(default_factory=dict)
    _reply: Any = UNREACHED  # each row's best result so far, at first a failure
    _maybe_applied: frozenset[int] = frozenset()  # rows that an ended attempt may have written
    _pending: list[Attempt[C]] = field(default_factory=list)  # attempts that have not ended
    _watched: Attempt[C] | None = None  # the latest attempt, while it is pending
    _resends: Resends[C] = field(default_factory=Resends)
    _deadline: Deadline = field(init=False)
    _until: float = inf  # the end of PAUSED
    _risked_at: float = inf  # when the first attempt left that may have been applied

    @property
    def is_answered(self) -> bool:
        return self.state is State.ANSWERED

    @property
    def wake_at(self) -> float:
        if self.state is State.PAUSED:
            return self._until
        return min(self._deadline.at, self._watched.wake_at if self._watched else inf)

    def check_invariants(self, now: float) -> None:
        """Assert what holds after every event. Only tests and the simulator pay for this."""
        state, rows, pending = self.state, set(range(len(self.message.keys))), self._pending
        is_decided = state is State.ANSWERED
        assert state is not State.NEW, "the first event starts the call"
        assert self._watched is None or self._watched in pending, "only a pending one is watched"
        assert self._open.keys() | self._maybe_applied <= rows, "all rows are the message's"
        assert is_decided == (not self._open), "the result is final once no row is open"
        assert not (is_decided and pending), "no reply changes a final result"
        assert state is not State.WAITING or pending, "it waits for some reply"
        assert state is not State.PAUSED or any(self._open.values()), "a resend ends a pause"
        for row, reason in self._open.items():
            assert reason or any(row in one.rows for one in pending), "no open row is forgotten"
        if isinstance(self.message, ClientPut) and not is_decided:
            codes = self._codes()
            resent = {row for row, why in self._open.items() if why and row not in codes}
            assert {self._open[row] for row in resent} <= {Reason.FLAG}, "a success is only flagged"

    # ---- events

    def start(self, first: C | None, now: float) -> Effects[C]:
        if first is None:
            return self._answer(UNREACHED)
        self._set_deadline(now)
        rows = range(len(self.message.keys))
        return [self._attempt(first, self.message, rows, None, now)]

    def start_later(self, now: float) -> Effects[C]:
        """Start with a pause, in which a client whose coordinators have all left looks for one."""
        self._set_deadline(now)
        self._open = dict.fromkeys(range(len(self.message.keys)), Reason.FAILOVER)
        self.state, self._until = State.PAUSED, now + min(ROUNDS * PAUSE_S, self._left_s(now) / 2)
        return []

    def on_reply(self, attempt: Attempt[C], reply: ClientReply, now: float) -> Effects[C]:
        attempt.on_reply(now)
        if attempt.reason is None and attempt is self._watched and replies.is_plain(reply):
            return self._answer(reply)  # nearly every call ends here
        if isinstance(reply, Refused):
            if reply.code in TRANSIENT:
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
        if self.state is State.PAUSED:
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
        self._resends.ended = attempt
        self._watched = None if attempt is self._watched else self._watched
        if maybe_applied:
            self._maybe_applied = self._maybe_applied.union(attempt.rows)
        return True

    def _on_refusal(
        self, attempt: Attempt[C], refusal: Refused, maybe_applied: bool, now: float
    ) -> Effects[C]:
        """Handle an attempt that has failed as a whole."""
        if not self._end(attempt, maybe_applied):
            return []
        code, rows = refusal.code, self._failed_rows(attempt)
        reason: Reason | None = None
        # A missing connection says less than any refusal, and overload explains an expiry.
        is_news = refusal is not UNREACHED or attempt.reason is Reason.OVERLOAD
        is_news &= code != Code.EXPIRED or self._reply is UNREACHED
        if code == Code.OVERLOADED:
            self.timeouts.on_overload(now)
        if attempt.reason is Reason.TOO_FEW_OWNERS and code != Code.OVERLOADED:
            reason, is_news = None if maybe_applied else attempt.reason, False
        elif code in BUSY and (
            attempt.reason is not None or self._left_s(now) < now - attempt.sent_at
        ):
            reason = Reason.OVERLOAD  # a third coordinator at once would only add load
        elif code in TRANSIENT or refusal is UNREACHED:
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
        can_flag = isinstance(reply, PutDone) and replies.is_again(
            self._resends.message_for(self.message)
        )
        for at, row in enumerate(attempt.rows):
            if row not in self._open or (row not in failed and (row in codes or row in degraded)):
                continue  # its earlier result is as good
            taken[row] = at
            if row in codes:
                self._note_failure(row, codes[row], self._reason_after(attempt, codes[row]))
            elif row in copied and can_flag:
                self._open[row], self._resends.to_flag = Reason.FLAG, attempt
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
        if code in ALWAYS_REFUSED and reason is None:  # no pending attempt will do better
            del self._open[row]
        else:
            self._open[row] = reason

    def _on_lacking_owners(self, attempt: Attempt[C], now: float) -> bool:
        """Tell the record of the coordinators. Return whether to repeat a degraded read."""
        all_, one = self.coordinators, attempt.coordinator
        # A larger quorum can fail at a coordinator that is good for other calls.
        is_usual = replies.has_usual_quorum(attempt.message, self.timeouts.cluster.settings)
        if is_usual and not all_.on_lacking_owners(one, not attempt.is_first, now):
            return False
        is_alone = self._pending == [attempt] and attempt.reason is not Reason.TOO_FEW_OWNERS
        has_untried = any(other not in self._resends.tried for other in all_.others(one, now))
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
        self.state, self._until = State.WAITING, inf
        return [] if self._open else self._conclude(now)

    def _close_rows(self) -> None:
        """Close the rows that will not be sent again, and that no pending attempt can improve."""
        pending = set(self._watched.rows if self._watched else ())
        pending.update(*map(self._failed_rows, self._pending))
        uncertain = self._uncertain_rows() if Reason.FLAG in self._open.values() else ()
        for row, reason in tuple(self._open.items()):
            # A cancelled put is never resent, because its caller may have gone on. But a put that
            # has been hedged may still need its FLAG.
            if reason is not Reason.FLAG and not self.awaits(row):
                self._open[row] = reason = None
                if not self._resends.again:
                    pending.discard(row)
            is_needless = reason is Reason.FLAG and row not in uncertain
            if is_needless or (reason is None and row not in pending):
                del self._open[row]
        if self._watched and self._open.keys().isdisjoint(self._watched.rows):
            self._watched = None

    def _resend(self, reason: Reason, rows: list[int], now: float) -> Effects[C] | None:
        """Send `rows` again, now or after a pause. Return None if that is not possible."""
        resends = self._resends
        coordinator = resends.coordinator_for(reason, self.coordinators, self._pending, now)
        if coordinator is None:
            return None
        is_uncertain = not self._uncertain_rows().isdisjoint(rows)
        # Overload can last minutes, and by then nodes have forgotten a write's id.
        is_anew = reason in ANEW and not (
            reason is Reason.OVERLOAD and (is_uncertain or self._to_update())
        )
        if self._life_s(rows, now) < MIN_TIMEOUT_S:
            return None
        pause_s = resends.pause_s(reason, coordinator, self.timeout_s)
        effects: Effects[C] = []
        if self.state is not State.PAUSED:
            if not self._has_time(reason, is_anew, now + pause_s, now):
                return None
            if is_anew:
                waiting = {*self._open, *self._to_update()}
                effects.append(Answer(self._result(now), waiting, reason))
            self.state, self._until = State.PAUSED, now + pause_s
        if pause_s and now < self._until:
            return effects
        self.state, self._until = State.WAITING, inf
        if is_anew:
            resends.tried = [one.coordinator for one in self._pending]
            self._set_deadline(now)
        elif self._left_s(now) <= 0:
            return None
        resends.again |= is_uncertain
        resends.overloads += reason is Reason.OVERLOAD
        message = replies.select_rows(resends.message_for(self.message), rows)
        return [*effects, self._attempt(coordinator, message, rows, reason, now)]

    def _has_time(self, reason: Reason, is_anew: bool, at: float, now: float) -> bool:
        """Return whether an attempt is worth sending at the time `at`."""
        if not is_anew:
            return self._left_s(at) > 0
        if reason is Reason.OVERLOAD:  # a time-out would turn a refusal into an unknown outcome
            took_s = now - self._resends.ended.sent_at
            return at + took_s < self.timeouts.ends_at(self.since, self.timeout_s, now)
        return self.timeouts.left_s(self.since, self.timeout_s, at) > 0

    def _set_deadline(self, now: float) -> None:
        left_s = max(MIN_TIMEOUT_S, self.timeouts.left_s(self.since, self.timeout_s, now))
        self._deadline = Deadline(now + left_s, GRACE_S)

    def _left_s(self, now: float) -> float:
        return self._deadline.ends_at - now

    def _life_s(self, rows: Sequence[int], now: float) -> float:
        """Return the longest time for which an attempt that is sent now may stay valid."""
        most_s = self.timeouts.cluster.settings.times.timeout_max_s
        is_risked = self.repeats_at < inf or not self._uncertain_rows().isdisjoint(rows)
        if not (is_risked and isinstance(self.message, ClientPut)):
            return most_s
        return min(most_s, RESENT_FOR * most_s - self.timeouts.age_s(self._risked_at, now))

    def _attempt(
        self, to: C, message: ClientRequest, rows: Sequence[int], reason: Reason | None, now: float
    ) -> Attempt[C]:
        if not self._pending and not self._maybe_applied:
            self._risked_at = min(now, self.repeats_at)
        left_s, is_first = self._left_s(now), not self._resends.tried
        self._resends.tried.append(to)
        terms = left_s, rows, reason, is_first, self.is_traced, self._life_s(rows, now)
        self._watched = attempt = Attempt(self.coordinators, to, message, now, *terms)
        self._pending.append(attempt)
        self._open |= dict.fromkeys(rows)
        self.state, self._until = State.WAITING, inf
        return attempt

    # ---- the answer

    def _conclude(self, now: float) -> Effects[C]:
        """Begin anew for an `update`, or else answer. No row is open."""
        for pending in tuple(self._pending):
            self._end(pending, maybe_applied=True)
        if not (rows := self._to_update()):
            return self._answer(self._result(now))
        self._open = dict.fromkeys(rows, Reason.UPDATE)
        self._resends.updates += 1
        return self._next(now)

    def _to_update(self) -> list[int]:
        """Return the rows of an `update` to send again, which its caller cannot do safely."""
        if not self.is_update or self._resends.updates + 1 >= UPDATE_TRIES:
            return []
        codes, is_put = self._codes(), isinstance(self.message, ClientPut)
        expired = {row for row in codes if codes[row] == Code.EXPIRED and is_put}
        timed_out = self._uncertain_rows() | expired
        return [row for row in codes if row in timed_out and codes[row] not in REFUSED_EVERYWHERE]

    def _result(self, now: float) -> ClientReply:
        """Return `_reply` as the callers may see it."""
        # Between an update's tries, the limits or the secret of its context may have changed.
        certain = () if self._resends.updates else REFUSED_EVERYWHERE
        reply = replies.mark_unknown(self._reply, self._uncertain_rows(), certain)
        return without_misdated(reply, now - self.since) if isinstance(reply, PutDone) else reply

    def _answer(self, reply: ClientReply) -> Effects[C]:
        self.state, self._open, self._pending, self._watched = State.ANSWERED, {}, [], None
        return [Answer(reply)]
