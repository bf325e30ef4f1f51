"""The client-side state machine of a distributed lock, which is a linearizable key with a TTL.

The key's value identifies the holder. The client sends one request at a time. Each write is a
compare-and-set that succeeds only if the lock is free or is this client's own.

The client times its lease from when it sent the last successful write, so it gives up the lock
before the key expires. See the rule lock-ends-first in docs/internals/invariants.md.
"""

import math
from enum import Enum, auto
from typing import NamedTuple

TRIES = 3
MAX_PAUSE_S = 0.5
MAX_NOTICE_S = 5.0
MAX_RENEWAL_S = 10.0
CHECK_SHARE, MAX_CHECK_S = 0.1, 0.5  # bound what the checks cost a holder in an outage


class Terms(NamedTuple):
    ttl_s: float
    wait_s: float
    retry_s: float = 0.0
    """For how long failed requests to take or release the lock are repeated, even after wait_s."""
    is_fenced: bool = False
    """The holder's writes are fenced. It needs no warning, and may resume after a late renewal."""

    @property
    def notice_s(self) -> float:
        """A safety margin in seconds: an unrenewed lock counts as lost this long before expiry."""
        return 0.0 if self.is_fenced else min(MAX_NOTICE_S, self.ttl_s / 6)


class Phase(Enum):
    NEW = auto()
    ACQUIRING = auto()
    HOLDING = auto()
    RELEASING = auto()
    ENDED = auto()


class Action(Enum):
    PUT = auto()
    RENEW = auto()
    DELETE = auto()
    GET = auto()
    WAIT = auto()
    SLEEP = auto()


class Step(NamedTuple):
    action: Action
    version: int
    timeout_s: float


class Fault(Enum):
    """The ways in which a request for a lock can fail, which decide whether it is retried."""

    NOT_APPLIED = auto()
    UNKNOWN = auto()
    PERMANENT = auto()
    CLOSED = auto()


class Loss(Enum):
    NOT_RENEWED = auto()
    REMOVED = auto()
    TAKEN = auto()


class LockMachine:
    """The state machine for one use of a lock: acquire, renew, release. `value` is a holder id."""

    def __init__(self, value: bytes, terms: Terms) -> None:
        self.value, self.terms = value, terms
        self.phase = Phase.NEW
        self.token = 0
        self.expires_at = -math.inf
        self.rival: bytes | None = None  # the other holder's value, if the last answer showed one
        self.error: Exception | None = None  # why the lock was not taken or renewed
        self.release_error: Exception | None = None
        self._loss: Loss | None = None
        self._own_version = self._rival_version = 0
        self._may_own = self._may_have_deleted = self._must_read = False
        self._action = Action.SLEEP
        self._asked_at = self._due_at = self._give_up_at = self._failing_since = -math.inf
        self._unanswered_since = -math.inf  # when the first of the failed requests was sent
        self._failures = 0
        self._timeout_s = terms.ttl_s / 3

    @property
    def stop_at(self) -> float:
        """The time at which the lock counts as lost unless it is renewed."""
        return self.expires_at - self.terms.notice_s

    def is_held(self, now: float) -> bool:
        return self.phase is Phase.HOLDING and self.loss(now) is None

    def loss(self, now: float) -> Loss | None:
        # Derived from the time, so that it is right even if this machine has not been run.
        if self._loss is None and self.phase is Phase.HOLDING and now >= self.stop_at:
            return Loss.NOT_RENEWED
        return self._loss

    def outage_s(self, now: float) -> float:
        """Return for how long requests have failed, or 0 unless the lock is still awaited."""
        is_failing = self.phase is Phase.ACQUIRING and self._failures
        return now - self._unanswered_since if is_failing else 0.0

    def holds_up_check(self, worked_s: float, waited_s: float, now: float) -> bool:
        """Return whether a holder's check, `worked_s` after its last one, waits for a renewal."""
        may_wait = waited_s <= min(MAX_CHECK_S, CHECK_SHARE * worked_s)
        return may_wait and self.is_held(now) and now >= self._due_at

    def acquire(self, timeout_s: float, now: float) -> None:
        if self.phase is Phase.NEW:
            self.phase, self._give_up_at = Phase.ACQUIRING, now + self.terms.wait_s
            self._timeout_s = min(self._timeout_s, timeout_s)

    def release(self, now: float) -> None:
        """Start to release the lock or stop acquiring it. Requests in flight are not cancelled."""
        if self.phase not in (Phase.RELEASING, Phase.ENDED):
            self._loss = self.loss(now)
            self.phase, self._due_at, self._failures = Phase.RELEASING, now, 0

    def next_step(self, now: float) -> Step | None:
        """Return the next request or sleep, or None if the lock has been lost or released."""
        self._note_loss(now)
        if self.phase is Phase.ACQUIRING and self._rival_version and now >= self._give_up_at:
            self.release(now)
        if self.phase is Phase.RELEASING and not self._may_own:
            self.phase = Phase.ENDED
        # A lost lock is not deleted before `release`, because its holder may still be stopping.
        if self.phase is Phase.ENDED or (self.phase is Phase.HOLDING and self._loss):
            return None
        step = self._choose(now)
        self._action, self._asked_at = step.action, now
        return step

    def _choose(self, now: float) -> Step:
        version, timeout_s = self._own_version, self._timeout_s
        if now < self._due_at:
            return Step(Action.SLEEP, 0, self._due_at - now)
        if self.phase is Phase.HOLDING:
            # A short time-out of the client must not cost the lock on a slow cluster.
            timeout_s = max(timeout_s, min(self.terms.ttl_s / 4, MAX_RENEWAL_S))
        if self._must_read:
            return Step(Action.GET, 0, timeout_s)
        if self.phase is Phase.RELEASING:
            return Step(Action.DELETE if version else Action.GET, version, timeout_s)
        if self._rival_version:
            return Step(Action.WAIT, self._rival_version, self._give_up_at - now)
        return Step(Action.RENEW if version else Action.PUT, version, timeout_s)

    def on_written(self, version: int, now: float) -> None:
        self._note_loss(now)
        self._own_version, self._may_own = version, self._action is not Action.DELETE
        if self.phase is Phase.RELEASING or self._loss:
            return
        ttl_s = self.terms.ttl_s
        if self.phase is Phase.ACQUIRING and now >= self._asked_at + ttl_s / 2:
            self.on_failed(Fault.UNKNOWN, None, now)  # too little may be left, so renew it first
            return
        self.expires_at, self._due_at = self._asked_at + ttl_s, self._asked_at + ttl_s / 3
        self.token = self.token or version
        self.phase, self.error, self.rival = Phase.HOLDING, None, None

    def on_seen(self, version: int, value: bytes | None, now: float) -> None:
        """Update who holds the lock, given the `version` and `value` of its key in a reply."""
        self._note_loss(now)
        self._must_read = bool(version) and value is None
        if self._must_read:
            return
        self._may_own = value == self.value
        if self._may_own:  # a write took effect at an unknown time, so this extends nothing
            self._own_version, self._rival_version = version, 0
            self._may_have_deleted &= self._action is not Action.DELETE
            return
        self._own_version = 0
        if self.phase is Phase.ACQUIRING:
            self._rival_version, self.rival = version, value
            self.error, self._failures = None, 0
        elif self.phase is Phase.HOLDING or (now < self.expires_at and not self._may_have_deleted):
            self._loss = self._loss or (Loss.TAKEN if version else Loss.REMOVED)
            self.rival = value

    def on_failed(self, fault: Fault, error: Exception | None, now: float) -> None:
        self._rival_version = 0
        if fault is Fault.NOT_APPLIED and self._action is Action.WAIT:
            return  # the time is over, and a last attempt tells a held lock from an outage
        if fault in (Fault.UNKNOWN, Fault.CLOSED):
            self._may_own |= self._action is Action.PUT
            self._may_have_deleted |= self._action is Action.DELETE
        if not self._failures:
            self._failing_since, self._unanswered_since = now, self._asked_at
        self._failures += 1
        # A renewal may have timed out only because the holder was blocked, and has no time to lose.
        paused_at = self._asked_at if self.phase is Phase.HOLDING else now
        self._due_at = paused_at + min(MAX_PAUSE_S, self.terms.ttl_s / 60)
        if self.phase is Phase.RELEASING:
            if not self._should_retry(fault, now):
                self.phase, self.release_error = Phase.ENDED, error
            return
        self.error, self.rival = error, None
        if self.phase is Phase.HOLDING and fault is Fault.CLOSED:
            self._loss = Loss.NOT_RENEWED
        elif self.phase is Phase.ACQUIRING and not self._should_retry(fault, now):
            self.release(now)

    def _should_retry(self, fault: Fault, now: float) -> bool:
        if fault not in (Fault.NOT_APPLIED, Fault.UNKNOWN):
            return False
        is_undoing = self.phase is Phase.RELEASING and not self.token
        if not is_undoing and now < self._failing_since + self.terms.retry_s:
            return True
        if self.phase is Phase.ACQUIRING and now < self._give_up_at:
            return True
        return self._may_own and self._failures < TRIES

    def _note_loss(self, now: float) -> None:
        if not self.terms.is_fenced:
            self._loss = self.loss(now)
