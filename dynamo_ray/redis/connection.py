"""One client's connection: runs its commands in order, and bounds the memory that it takes.

Consecutive commands on keys run together, as one window. Any other command waits until the window
is answered. While the client does not read its replies, no further command runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, cast

from dynamo_ray import runtime
from dynamo_ray.core.redis.cell import CommandError
from dynamo_ray.core.redis.jobs import Words
from dynamo_ray.redis.commands import COMMANDS
from dynamo_ray.redis.parser import Parser, ProtocolError
from dynamo_ray.redis.plain_gets import keys_of_gets
from dynamo_ray.redis.plans import Plan, constant, join_all
from dynamo_ray.redis.replies import Reply, encode
from dynamo_ray.redis.session import Session

if TYPE_CHECKING:
    from dynamo_ray.redis.server import RedisServer

# A window has at most this many steps. It grows while its replies stay below WINDOW_BYTES.
FIRST_WINDOW, MAX_WINDOW, WINDOW_BYTES = 4, 128, 1024 * 1024
WORDS_PER_TURN = 1024  # of the event loop
OUTPUT_BYTES = 64 * 1024  # more unsent replies than this block the connection
# Reading pauses at this much unparsed input. Many clients send a whole pipeline before they read,
# so a blocked connection accepts more: pausing it would be a deadlock.
INPUT_BYTES, BLOCKED_INPUT_BYTES = 256 * 1024, 64 * 1024 * 1024
SMALL_BYTES = 16 * 1024  # less memory than this is not counted toward the server's limit
AUTH_S = 60.0
STUCK_S = 30.0
# Closing a socket while input arrives resets the connection, which discards replies on their way.
# So input is discarded until it pauses for QUIET_S, or for LINGER_S at most.
QUIET_S, LINGER_S = 0.2, 5.0
INTERNAL_ERROR = "UNKNOWN internal error; see the coordinator's log, and report it"

_log = logging.getLogger("dynamo_ray.redis")


class Connection(asyncio.Protocol):
    def __init__(self, server: RedisServer) -> None:
        self._server = server
        self._parser = Parser(server.max_command_bytes)
        self._next: Words | None = None  # a command that waits for the current window
        self._window = FIRST_WINDOW
        self._output: list[bytes] = []
        self._output_bytes = self._last_reply_bytes = 0
        self._task: asyncio.Task[Reply] | None = None
        self._task_writes = False
        self._is_busy = self._is_blocked = self._is_reading_paused = self._is_closed = False
        self._has_input_ended = self._is_leaving = False
        self._is_plain = False  # nothing is pending or special, so GETs may take their fast path
        self._gets = b""  # the input that is on that path
        self._problem: ProtocolError | None = None
        self._has_discarded: bool | None = None  # in this QUIET_S; None while input is accepted
        self._counted_bytes = self._running_bytes = 0
        self._progress = 0, 0.0  # the unsent bytes at the last check, and when they last changed
        self._authenticated_at = runtime.monotonic()  # or else when the connection began

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast is needed because uvloop's transports do not inherit from asyncio.Transport.
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(OUTPUT_BYTES)
        host, port, *_ = transport.get_extra_info("peername") or ("", 0)
        self.session = Session(self._server, self._server.accepted + 1, f"{host}:{port}")
        self._server.on_connected(self)

    def data_received(self, data: bytes) -> None:
        if self._is_plain and not self._is_busy and (keys := keys_of_gets(data)):
            self._is_busy, self._gets = True, data
            self._server.plain_gets.read(keys, self._on_values)
        elif self._has_discarded is None:
            self._parser.feed(data)
            self._advance()
        else:
            self._has_discarded = True

    def eof_received(self) -> bool:
        self._has_input_ended = True
        self._advance()
        return True  # the replies to the commands so far are still sent

    def pause_writing(self) -> None:
        self._is_blocked = True

    def resume_writing(self) -> None:
        self._is_blocked, self._progress = False, (0, 0.0)
        asyncio.get_running_loop().call_soon(self._advance)

    def connection_lost(self, error: Exception | None) -> None:
        self._release()

    def leave(self) -> None:
        """Close the connection once the commands in flight are answered."""
        self._is_leaving = True
        self._advance()

    def abort(self, reason: str = "", error: str = "") -> None:
        """Close the connection at once. `reason` is for the metrics, and `error` for the client."""
        if self._is_closed:
            return
        if reason:
            self._server.disconnects[reason] += 1
        if error and not self._is_busy and not self._is_blocked:
            self._transport.write(encode(CommandError(error), 2))
        self._release()
        self._transport.abort()

    def check(self, now: float) -> None:
        """Close the connection if it has not authenticated, or is deadlocked, for too long."""
        if self.session.is_authenticated:
            self._authenticated_at = now  # RESET must leave time for another AUTH
        elif now > self._authenticated_at + AUTH_S:
            self.abort("no_password")
            return
        unsent = self._transport.get_write_buffer_size()
        if unsent != self._progress[0] or not unsent:
            self._progress = unsent, now
            self._count_memory()
        elif self._is_reading_paused or self._transport.is_closing():
            if now > self._progress[1] + STUCK_S:
                self.abort("slow_reader")

    # ---- running commands

    def _advance(self) -> None:
        if self._is_closed:
            return
        session, count, self._is_plain = self.session, 0, False
        try:
            while not (self._is_busy or self._is_blocked or self._transport.is_closing()):
                words = None if self._is_leaving or session.has_quit else self._next_command()
                if words is None:
                    self._on_idle()
                    break
                if words:
                    self._begin(words)
                count += len(words) or WORDS_PER_TURN
                if count >= WORDS_PER_TURN and not self._is_busy:
                    self._is_busy = True
                    asyncio.get_running_loop().call_soon(self._on_turn)
        except Exception:
            self._on_bug()
        if self._output:
            self._flush()
        if (
            self._counted_bytes
            or self._running_bytes > SMALL_BYTES
            or self._is_blocked
            or self._parser.held_bytes
            or session.transaction
        ):
            self._count_memory()
        elif not (self._is_busy or self._transport.is_closing() or session.muted_replies):
            is_ready = session.is_authenticated and session.has_database
            has_small_values = self._last_reply_bytes < SMALL_BYTES
            self._is_plain = is_ready and has_small_values and self._parser.is_between_commands

    def _next_command(self) -> Words | None:
        words, self._next = self._next, None
        if words is None and self._problem is None:
            try:
                return self._parser.next_command(self.session.is_authenticated)
            except ProtocolError as problem:
                self._problem = problem.with_traceback(None)
        return words

    def _begin(self, words: Words) -> None:
        queued = self.session.transaction
        outcome = self.session.execute(words)
        if type(outcome) is Plan:
            self._is_busy = True
            self._running_bytes = self._parser.command_bytes + (queued.size if queued else 0)
            if self._parser.unparsed_bytes:
                self._begin_window(outcome)
            else:
                self._server.store.run(outcome.steps, partial(self._on_reply, outcome))
        elif type(outcome) is CoroutineType:
            self._is_busy, self._running_bytes = True, self._parser.command_bytes
            self._task = asyncio.get_running_loop().create_task(outcome)
            self._task.add_done_callback(self._on_task)
            self._task_writes = COMMANDS[words[0].upper()].writes
        else:
            self._send(outcome)

    def _begin_window(self, first: Plan) -> None:
        session, plans, steps = self.session, [first], list(first.steps)
        while max(len(steps), len(plans)) < self._window and (words := self._next_command()):
            self._running_bytes += self._parser.command_bytes
            if not session.may_overlap(words):
                self._next = words
                break
            outcome = session.execute(words)
            plans.append(outcome if type(outcome) is Plan else constant(outcome))
            steps += plans[-1].steps
        self._server.store.run(steps, partial(self._on_replies, plans))

    def _on_values(self, values: Sequence[bytes | None] | None) -> None:
        self._is_busy = False
        if values is None:
            self._parser.unread(self._gets)
        else:
            self._server.commands["get"] += len(values)
            if self._is_plain and len(values) == 1 and len(values[0] or b"") < SMALL_BYTES:
                self._transport.write(encode(values[0], self.session.protocol))
                if not self._is_blocked:
                    return
            else:
                for value in values:
                    self._send(value)
        self._advance()

    def _on_turn(self) -> None:
        self._is_busy = False
        self._advance()

    def _on_task(self, task: asyncio.Task[Reply]) -> None:
        self._task = None
        if task.cancelled():
            return
        try:
            reply = task.result()
        except CommandError as error:
            reply = error
        except Exception:
            _log.exception("unexpected error in a Redis command")
            reply = CommandError(INTERNAL_ERROR)
        self._on_reply(constant(reply), [])

    def _on_reply(self, plan: Plan, replies: list[Reply]) -> None:
        self._is_busy, self._running_bytes = False, 0
        try:
            self._send(plan.join(replies))
        except Exception:
            self._on_bug()
        self._advance()

    def _on_replies(self, plans: list[Plan], replies: list[Reply]) -> None:
        self._is_busy, self._running_bytes = False, 0
        try:
            size = sum(map(self._send, join_all(plans, replies)))
        except Exception:
            self._on_bug()
            return
        fitting = len(replies) * WINDOW_BYTES // (size + 1) if replies else MAX_WINDOW
        self._window = max(1, min(4 * self._window, fitting, MAX_WINDOW))
        self._advance()

    def _on_bug(self) -> None:
        # A reply is missing, so the client would match all later ones with the wrong commands.
        _log.exception("unexpected error in a Redis command; closing its connection")
        self.abort("internal_error")

    def _on_idle(self) -> None:
        if self._problem is not None:
            self._server.disconnects["protocol_error"] += 1
            self._send(CommandError(f"ERR Protocol error: {self._problem}"))
        elif not (self._has_input_ended or self._is_leaving or self.session.has_quit):
            return
        self._flush()
        if self._has_input_ended or not (self._problem or self._next or self._parser.held_bytes):
            self._transport.close()
            return
        self._is_busy = True  # for good
        self._linger(runtime.monotonic() + LINGER_S)

    def _linger(self, until: float) -> None:
        """Discard the input, and close the connection once the client has stopped sending."""
        self._parser, self._has_discarded = Parser(0), False
        asyncio.get_running_loop().call_later(QUIET_S, self._on_linger, until)

    def _on_linger(self, until: float) -> None:
        if self._has_discarded and runtime.monotonic() < until:
            self._linger(until)
        elif not self._is_closed:
            self._transport.close()

    # ---- output and memory

    def _send(self, reply: Reply) -> int:
        """Queue a reply, and return its size."""
        session = self.session
        if self._is_closed:
            return 0
        if session.muted_replies:
            session.muted_replies -= 1
            return 0
        if isinstance(reply, CommandError):
            self._server.count_error(reply)
        encoded = encode(reply, session.protocol)
        self._output.append(encoded)
        self._last_reply_bytes = size = len(encoded)
        self._output_bytes += size
        if self._output_bytes > OUTPUT_BYTES:
            self._flush()
        return size

    def _flush(self) -> None:
        output, self._output, self._output_bytes = self._output, [], 0
        if not self._is_closed and not self._transport.is_closing():
            self._transport.write(b"".join(output))

    def _count_memory(self) -> None:
        if self._is_closed:
            return
        session, transport = self.session, self._transport
        if self._is_blocked and not session.is_authenticated:
            self.abort("no_password")
            return
        most = BLOCKED_INPUT_BYTES if self._is_blocked else INPUT_BYTES
        is_full = (self._is_busy or self._is_blocked) and self._parser.unparsed_bytes >= most
        if is_full != self._is_reading_paused and not self._has_input_ended:
            self._is_reading_paused = is_full
            transport.pause_reading() if is_full else transport.resume_reading()
        size = self._parser.held_bytes + self._running_bytes + transport.get_write_buffer_size()
        size += session.transaction.size if session.transaction else 0
        if size > SMALL_BYTES or self._counted_bytes:
            self._counted_bytes = size if size > SMALL_BYTES else 0
            self._server.on_memory(self, self._counted_bytes)

    def _release(self) -> None:
        if self._is_closed:
            return
        self._is_closed, self._is_plain = True, False
        self._parser, self.session.transaction = Parser(0), None
        if self._task is not None and not self._task_writes:  # FLUSHALL must not stop halfway
            self._task.cancel()
        self._server.on_disconnected(self)
