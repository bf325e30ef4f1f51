"""Runs the commands of one Redis connection, and produces their replies in order.

Consecutive reads and writes of keys form one batch (a "window"). Other commands wait for it to end.
Unless `redis_consistency` is `per_key`, a window has only reads, or only one key.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from types import CoroutineType
from typing import Protocol

from dynamo_ray.add_ons.redis.commands.plans import Plan, constant, join_all
from dynamo_ray.add_ons.redis.commands.table import COMMANDS
from dynamo_ray.add_ons.redis.dispatch import Dispatcher
from dynamo_ray.add_ons.redis.logic.batch_queues import PlainWrite
from dynamo_ray.add_ons.redis.logic.budget import Budget, OverBudget
from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.logic.consistency import HALTED, Window, halts_pipeline
from dynamo_ray.add_ons.redis.logic.databases import stored_key
from dynamo_ray.add_ons.redis.logic.jobs import QuickJob, Step, Words
from dynamo_ray.add_ons.redis.parser import Parser, ProtocolError, only_command
from dynamo_ray.add_ons.redis.plain_gets import TIMEOUT_SHARE
from dynamo_ray.add_ons.redis.plain_writes import plain_write
from dynamo_ray.add_ons.redis.replies import OK, Reply
from dynamo_ray.add_ons.redis.store import NO_TIME, report_bug
from dynamo_ray.process import runtime

# A window has at most this many steps. It grows while its replies stay below WINDOW_BYTES.
# Its commands share a budget, so one with more words than that begins a window of its own.
FIRST_WINDOW, MAX_WINDOW, WINDOW_BYTES = 4, 128, 1024 * 1024
# A client has one time-out for its whole pipeline, and may resend all of it then. So once a window
# has timed out, the commands that wait behind it fail at once, for at most this long.
FAIL_FAST_S = 0.25
BYTES_PER_S = 8 * 1024 * 1024  # a large command or transaction gets more time
INTERNAL_ERROR = "UNKNOWN internal error; see the coordinator's log, and report it"
QUICK_WRITES = {
    name: COMMANDS[name] for name in b"SET SETEX PSETEX SETNX INCR INCRBY DECR DECRBY".split()
}
MAX_QUICK_WORDS = 6  # as in SET key value NX PX 100


class Output(Protocol):
    def send(self, reply: Reply) -> int:
        """Queue a reply, and return its size in bytes."""

    def advance(self) -> None:
        """Send the queued replies to the Redis client, and start the client's next commands."""

    def on_written(self, replies: list[Reply]) -> None:
        """Handle the reply to a single write, such as SET or INCR, that bypassed batching."""

    def on_bug(self, error: Exception) -> None:
        """Handle an unexpected exception that has left a command without a reply."""


class Pipeline:
    def __init__(self, session: Dispatcher, output: Output) -> None:
        self.parser = Parser(session.server.max_command_bytes)
        self.problem: ProtocolError | None = None
        """Why no further command can be parsed."""
        self.is_busy = False
        """True while commands are in flight. No other command may begin then."""
        self.running_bytes = 0
        self._session, self._output = session, output
        self._next: Words | None = None  # a command that waits for the current window
        self._window = FIRST_WINDOW
        self._task: asyncio.Task[Reply] | None = None
        self._task_writes = False
        self._began = self._fails_until = 0.0
        self._may_halt = (
            False  # the commands in flight write, and later ones must not overtake them
        )
        self._is_halted = False  # such a write has failed, so the waiting input must not use keys
        self._spent_s = 0.0  # by the next window, on the fast path
        self._plain_input = b""  # the last plain write, as it arrived

    @property
    def has_input(self) -> bool:
        """True if the client has sent something that has not been run."""
        return bool(self.problem or self._next or self.parser.held_bytes)

    def next_command(self) -> Words | None:
        """Parse the Redis client's next command. Return None if the input is incomplete or invalid.

        Each call parses a limited amount, and returns [] if the caller should call again.
        """
        words, self._next = self._next, None
        if words is None and self.problem is None:
            try:
                words = self.parser.next_command(self._session.is_authenticated)
            except ProtocolError as problem:
                self.problem = problem.with_traceback(None)
        if self._is_halted and words is None:
            self._is_halted = self.has_input or not self.parser.is_between_commands
        return words

    def begin(self, words: Words) -> None:
        session = self._session
        queued, session.budget = session.transaction, Budget(session.server.store.budgets)
        outcome = self._unless_halted(session.execute(words))
        if type(outcome) is Plan:
            self.is_busy = session.is_past_handshake = True
            self.running_bytes = self.parser.command_bytes + (queued.size if queued else 0)
            self._begin_window(outcome, 1 if queued else self._window)
        elif type(outcome) is CoroutineType:
            self.is_busy, self.running_bytes = True, self.parser.command_bytes
            self._task = asyncio.get_running_loop().create_task(outcome)
            self._task.add_done_callback(self._on_task)
            self._task_writes = COMMANDS[words[0].upper()].writes
        else:
            self._output.send(self._affordable(outcome) if isinstance(outcome, list) else outcome)

    def begin_quick_write(self, data: bytes) -> bool:
        """Try to start the client's input `data` on a fast path. Return whether it was started.

        Only a single simple write, such as SET or INCR, qualifies. The connection must be idle,
        logged in and outside a transaction, because this path skips batching and session checks.
        """
        if self._fails_until:
            return False
        session, server = self._session, self._session.server
        store, self._began = server.store, runtime.monotonic()
        if plain := plain_write(data, session.limits, session.database):
            name, key, write = plain
            self._plain_input = data
            store.add_plain(PlainWrite(key, write, self._began + store.timeout_s, self))
        elif (words := only_command(data)) and _is_quick_write(words):
            name = QUICK_WRITES[words[0].upper()].name
            key = stored_key(session.database, words[1])
            store.add_job(self._quick_job(words))
        else:
            return False
        self.is_busy = session.is_past_handshake = True
        server.commands[name] += 1
        session.last_command = name
        if server.samplings:
            session.sample((key,), True)
        return True

    def as_job(self) -> QuickJob:
        """Convert the pending fast-path SET or increment to a Job for the scheduler's slow path."""
        return self._quick_job(self._plain_input.split(b"\r\n")[2::2])

    def on_applied(self, total: bytes | None) -> None:
        self._output.on_written([OK if total is None else int(total)])

    def _quick_job(self, words: Words) -> QuickJob:
        key = stored_key(self._session.database, words[1])
        step = Step(key, QUICK_WRITES[words[0].upper()].function, words, True)
        deadline = self._began + self._session.server.store.timeout_s
        return QuickJob((step,), self._session.budget, self._output.on_written, deadline)

    def end_quick_write(self, replies: list[Reply]) -> None:
        """Send the reply to a fast-path write, and continue with the client's next commands."""
        self._may_halt = self._session.is_strict
        self._on_replies([constant(replies[0])], replies)

    def _unless_halted(self, outcome: Reply) -> Reply:
        return CommandError(HALTED) if self._is_halted and type(outcome) is Plan else outcome

    def _affordable(self, reply: Reply) -> Reply:
        budget = self._session.budget
        try:
            budget.hold(reply)
        except OverBudget:
            reply = budget.excess
        budget.release()
        return reply

    def repeat(self, gets: bytes) -> None:
        """Requeue GET commands that failed on the fast path, so the slow path runs them next."""
        self.parser.unread(gets)
        self._spent_s = TIMEOUT_SHARE * self._session.server.store.timeout_s

    def drop_input(self) -> None:
        self.parser = Parser(0)

    def close(self) -> None:
        self.drop_input()
        self._session.transaction = None
        if self._task is not None and not self._task_writes:  # FLUSHALL must not stop halfway
            self._task.cancel()

    def _begin_window(self, first: Plan, most: int) -> None:
        session, plans, steps = self._session, [first], list(first.steps)
        window = Window(steps) if session.is_strict else None
        while self.parser.unparsed_bytes and max(len(steps), len(plans)) < most:
            words = self.next_command() if self.running_bytes < WINDOW_BYTES else None
            if not words:
                break
            self.running_bytes += self.parser.command_bytes
            if len(words) > MAX_WINDOW or not session.may_overlap(words, window):
                self._next = words
                break
            outcome = session.execute(words)
            plans.append(outcome if type(outcome) is Plan else constant(outcome))
            steps += plans[-1].steps
        for step in steps if session.server.samplings else ():
            session.sample((step.key,), step.writes)
        store, self._began = session.server.store, runtime.monotonic()
        timeout_s = store.timeout_s - self._spent_s + self.running_bytes / BYTES_PER_S
        self._spent_s = 0.0
        if self._fails_until and self._began < self._fails_until:
            timeout_s = NO_TIME
        session.budget.add_bytes(self.running_bytes)  # it stays even if the connection closes
        self._may_halt = window is not None and window.writes
        on_replies = partial(self._on_replies, plans)
        if window is not None and len(window.keys) > 1:
            assert not window.writes
            store.read_in_order([one.steps for one in plans], session.budget, timeout_s, on_replies)
        else:
            store.run(steps, session.budget, timeout_s, on_replies)

    def _on_task(self, task: asyncio.Task[Reply]) -> None:
        self._task = None
        self._session.budget.release()
        if task.cancelled():
            return
        try:
            reply = self._unless_halted(task.result())
        except CommandError as error:
            reply = error
        except Exception as error:
            report_bug(error)
            reply = CommandError(INTERNAL_ERROR)
        if type(reply) is Plan:
            self._begin_window(reply, 1)
        else:
            self._on_replies([constant(reply)], [])

    def _on_replies(self, plans: Sequence[Plan], replies: list[Reply]) -> None:
        self.is_busy, self.running_bytes = False, 0
        if self._may_halt and halts_pipeline(replies):
            self._is_halted = True
        if self._is_halted or not self.has_input:
            self._fails_until = 0.0
        elif self._session.server.store.has_timed_out(self._began, replies):
            self._fails_until = runtime.monotonic() + FAIL_FAST_S
        try:
            size = sum(map(self._output.send, join_all(plans, replies)))
        except Exception as error:
            self._output.on_bug(error)
            return
        finally:
            self._session.budget.release()
        if replies:  # it grows only as far as the client has used it
            fitting = len(replies) * WINDOW_BYTES // (size + 1)
            self._window = max(1, min(max(self._window, 4 * len(replies)), fitting, MAX_WINDOW))
        self._output.advance()


def _is_quick_write(words: Words) -> bool:
    command = QUICK_WRITES.get(words[0].upper())
    if command is None or len(words) > MAX_QUICK_WORDS or not command.accepts(words):
        return False
    return b"GET" not in map(bytes.upper, words[3:])  # its reply may be long
