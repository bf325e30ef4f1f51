"""One client's connection: runs its commands in order, and bounds the memory that it takes.

Consecutive commands on keys run together, as one window. Any other command waits until the window
is answered. While the client does not read its replies, no further command runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, cast

from dynamo_ray.core.redis.cell import CommandError
from dynamo_ray.core.redis.jobs import Words
from dynamo_ray.redis.parser import Parser, ProtocolError
from dynamo_ray.redis.plans import Plan, constant, join_all
from dynamo_ray.redis.replies import Reply, encode
from dynamo_ray.redis.session import Session

if TYPE_CHECKING:
    from dynamo_ray.redis.server import RedisServer

# A window has at most this many steps. It grows while its replies stay below WINDOW_BYTES.
FIRST_WINDOW, MAX_WINDOW, WINDOW_BYTES = 4, 128, 1024 * 1024
COMMANDS_PER_TURN = 256  # of the event loop
OUTPUT_BYTES = 64 * 1024  # more unsent replies than this block the connection
# Reading pauses at this much unparsed input. Many clients send a whole pipeline before they read,
# so a blocked connection accepts more: pausing it would be a deadlock.
INPUT_BYTES, BLOCKED_INPUT_BYTES = 256 * 1024, 64 * 1024 * 1024
SMALL_BYTES = 16 * 1024  # less memory than this is not counted toward the server's limit
AUTH_S = 60.0
STUCK_S = 30.0
INTERNAL_ERROR = "UNKNOWN internal error; see the coordinator's log, and report it"

_log = logging.getLogger("dynamo_ray.redis")


class Connection(asyncio.Protocol):
    def __init__(self, server: RedisServer) -> None:
        self._server = server
        self._parser = Parser(server.max_command_bytes)
        self._next: Words | None = None  # a command that waits for the current window
        self._window = FIRST_WINDOW
        self._output: list[bytes] = []
        self._output_bytes = 0
        self._task: asyncio.Task[None] | None = None
        self._is_busy = self._is_blocked = self._is_reading_paused = self._is_closed = False
        self._has_input_ended = self._is_leaving = False
        self._problem: ProtocolError | None = None
        self._counted_bytes = 0
        self._progress = 0, 0.0  # the unsent bytes at the last check, and when they last changed

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast is needed because uvloop's transports do not inherit from asyncio.Transport.
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(OUTPUT_BYTES)
        host, port, *_ = transport.get_extra_info("peername") or ("", 0)
        self.session = Session(self._server, self._server.accepted + 1, f"{host}:{port}")
        self._server.on_connected(self)

    def data_received(self, data: bytes) -> None:
        self._parser.feed(data)
        self._advance()

    def eof_received(self) -> bool:
        self._has_input_ended = True
        self._advance()
        return True  # the replies to the commands so far are still sent

    def pause_writing(self) -> None:
        self._is_blocked = True

    def resume_writing(self) -> None:
        self._is_blocked = False
        asyncio.get_running_loop().call_soon(self._advance)

    def connection_lost(self, error: Exception | None) -> None:
        self._release()

    @property
    def is_busy(self) -> bool:
        return self._is_busy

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
        if not self.session.is_authenticated and now > self.session.began + AUTH_S:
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
        session, count = self.session, 0
        while not (self._is_busy or self._is_blocked or self._transport.is_closing()):
            words = None if self._is_leaving or session.has_quit else self._next_command()
            if words is None:
                self._on_idle()
                break
            self._begin(session.execute(words))
            count += 1
            if count == COMMANDS_PER_TURN and not self._is_busy:
                self._is_busy = True
                asyncio.get_running_loop().call_soon(self._on_replies, [], [])
        if self._output:
            self._flush()
        if (
            self._counted_bytes
            or self._is_blocked
            or self._parser.held_bytes
            or session.transaction
        ):
            self._count_memory()

    def _next_command(self) -> Words | None:
        words, self._next = self._next, None
        if words is None and self._problem is None:
            try:
                return self._parser.next_command(self.session.is_authenticated)
            except ProtocolError as problem:
                self._problem = problem.with_traceback(None)
        return words

    def _begin(self, outcome: Any) -> None:
        if type(outcome) is Plan:
            self._is_busy = True
            if self._parser.unparsed_bytes:
                self._begin_window(outcome)
            else:
                self._server.store.run(outcome.steps, partial(self._on_reply, outcome))
        elif type(outcome) is CoroutineType:
            self._is_busy = True
            self._task = asyncio.get_running_loop().create_task(self._await(outcome))
        else:
            self._send(outcome)

    def _begin_window(self, first: Plan) -> None:
        session, plans, steps = self.session, [first], list(first.steps)
        while max(len(steps), len(plans)) < self._window and (words := self._next_command()):
            if not session.may_overlap(words):
                self._next = words
                break
            outcome = session.execute(words)
            plans.append(outcome if type(outcome) is Plan else constant(outcome))
            steps += plans[-1].steps
        self._server.store.run(steps, partial(self._on_replies, plans))

    async def _await(self, command: Coroutine[Any, Any, Reply]) -> None:
        try:
            reply = await command
        except CommandError as error:
            reply = error
        except Exception:
            _log.exception("unexpected error in a Redis command")
            reply = CommandError(INTERNAL_ERROR)
        self._task = None
        self._on_reply(constant(reply), [])

    def _on_reply(self, plan: Plan, replies: list[Reply]) -> None:
        self._is_busy = False
        self._send(plan.join(replies))
        self._advance()

    def _on_replies(self, plans: list[Plan], replies: list[Reply]) -> None:
        self._is_busy = False
        size = sum(map(self._send, join_all(plans, replies)))
        fitting = len(replies) * WINDOW_BYTES // (size + 1) if replies else MAX_WINDOW
        self._window = max(1, min(4 * self._window, fitting, MAX_WINDOW))
        self._advance()

    def _on_idle(self) -> None:
        if self._problem is not None:
            self._server.disconnects["protocol_error"] += 1
            self._send(CommandError(f"ERR Protocol error: {self._problem}"))
        elif not (self._has_input_ended or self._is_leaving or self.session.has_quit):
            return
        self._flush()
        self._transport.close()

    # ---- output and memory

    def _send(self, reply: Reply) -> int:
        """Queue a reply, and return its size."""
        session = self.session
        if session.muted_replies:
            session.muted_replies -= 1
            return 0
        if type(reply) is CommandError:
            self._server.count_error(reply)
        encoded = encode(reply, session.protocol)
        self._output.append(encoded)
        self._output_bytes += len(encoded)
        if self._output_bytes > OUTPUT_BYTES:
            self._flush()
        return len(encoded)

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
        size = self._parser.held_bytes + transport.get_write_buffer_size()
        size += session.transaction.size if session.transaction else 0
        if size > SMALL_BYTES or self._counted_bytes:
            self._counted_bytes = size if size > SMALL_BYTES else 0
            self._server.on_memory(self, self._counted_bytes)

    def _release(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._parser, self.session.transaction = Parser(0), None
        self._server.on_disconnected(self)
