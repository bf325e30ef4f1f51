"""Handles a client's socket: flow control, time-outs, orderly closing and memory limits.

While the client does not read its replies, no further command runs.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import cast

from dynamo_ray.add_ons.keys import DATABASES_PREFIX
from dynamo_ray.add_ons.redis.direct_input import read_directly
from dynamo_ray.add_ons.redis.dispatch import Dispatcher
from dynamo_ray.add_ons.redis.logic.cell import CommandError
from dynamo_ray.add_ons.redis.logic.databases import stored_key
from dynamo_ray.add_ons.redis.pipeline import Pipeline
from dynamo_ray.add_ons.redis.plain_gets import keys_of_gets
from dynamo_ray.add_ons.redis.replies import Reply, encode, encode_pieces
from dynamo_ray.add_ons.redis.server import RedisServer
from dynamo_ray.add_ons.redis.store import report_bug
from dynamo_ray.process import runtime

WORDS_PER_TURN, TURN_S = 1024, 0.01  # of the event loop
QUICK_INPUT_BYTES = 256  # so little input is run even in a turn that has taken too long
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


class RedisConnection(asyncio.Protocol):
    """One Redis client's TCP connection. It runs the client's commands and sends the replies.

    session         executes commands, and holds the client's login, database and transaction
    _pipeline       parses the input, and starts the commands in their order
    _output         the replies that have not been written to the socket yet
    _is_blocked     True while the socket's write buffer is full, so that no command may start
    _is_leaving     True if the connection is to close once its commands are answered
    _counted_bytes  the memory that is currently charged to this connection
    """

    def __init__(self, server: RedisServer) -> None:
        self._server = server
        self._on_input = server.store.budgets.on_input
        self._output: list[bytes] = []
        self._output_bytes = self._last_reply_bytes = 0
        self._is_blocked = self._is_reading_paused = self._is_closed = False
        self._has_input_ended = self._is_leaving = self._drops_input = False
        self._is_plain = False  # nothing is pending or special, so input may skip the parser
        self._gets = b""  # the input that `plain_gets` is answering
        self._has_discarded: bool | None = None  # in this QUIET_S; None while input is accepted
        self._counted_bytes = 0
        self._progress = 0, 0.0  # the unsent bytes at the last check, and when they last changed
        self._authenticated_at = runtime.monotonic()  # or else when the connection began

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast is needed because uvloop's transports do not inherit from asyncio.Transport.
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(OUTPUT_BYTES)
        ends = (transport.get_extra_info(end) or ("", 0) for end in ("peername", "sockname"))
        addresses = (f"{host}:{port}" for host, port, *_ in ends)
        self.session = Dispatcher(self._server, self._server.accepted + 1, *addresses)
        self._pipeline = Pipeline(self.session, self)
        on_bug = partial(self.abort, "internal_error")
        self._end_reading = read_directly(self._transport, self.data_received, on_bug)
        self._server.on_connected(self)

    def data_received(self, data: bytes) -> None:
        self._on_input(self)
        self.session.heard_at = runtime.monotonic()
        if self._is_plain and not self._pipeline.is_busy:
            # The fast path reads its keys in no order.
            if (keys := keys_of_gets(data)) and (len(keys) == 1 or not self.session.is_strict):
                self._pipeline.is_busy, self._gets = True, data
                if (database := self.session.database) or data.find(DATABASES_PREFIX) >= 0:
                    keys = [*map(partial(stored_key, database), keys)]
                if self._server.samplings:
                    self.session.sample(keys, False)
                self._server.plain_gets.read(keys, self._on_values)
                return
            if self.session.may_write and self._pipeline.begin_quick_write(data):
                return
        if self._has_discarded is None:
            self._pipeline.parser.feed(data)
            self.advance()
        else:
            self._has_discarded = True

    def eof_received(self) -> bool:
        self._has_input_ended = True
        self.advance()
        return True  # the replies to the commands so far are still sent

    def pause_writing(self) -> None:
        self._is_blocked = True

    def resume_writing(self) -> None:
        self._is_blocked, self._progress = False, (0, 0.0)
        asyncio.get_running_loop().call_soon(self.advance)

    def connection_lost(self, error: Exception | None) -> None:
        self._release()

    def leave(self, finishes_input: bool) -> None:
        """Close after answering the running commands, and the queued ones if `finishes_input`."""
        self._is_leaving, self._drops_input = True, not finishes_input
        self.advance()

    def abort(self, reason: str = "", error: str = "") -> None:
        """Close the connection at once. `reason` is for the metrics, and `error` for the client."""
        if self._is_closed:
            return
        if reason:
            self._server.disconnects[reason] += 1
        if error and not self._pipeline.is_busy and not self._is_blocked:
            self._transport.write(encode(CommandError(error), 2))
        self._release()
        self._transport.abort()

    def check(self, now: float) -> None:
        """Close the connection if the client takes too long to authenticate or to read replies."""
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

    def advance(self) -> None:
        if self._is_closed:
            return
        session, pipeline, count, self._is_plain = self.session, self._pipeline, 0, False
        turn_ends = runtime.monotonic() + TURN_S
        try:
            if self._is_deferred():
                pipeline.is_busy = True
            while not (pipeline.is_busy or self._is_blocked or self._transport.is_closing()):
                words = None if self._drops_input or session.has_quit else pipeline.next_command()
                if words is None:
                    self._on_idle()
                    break
                if words:
                    pipeline.begin(words)
                count += len(words) or WORDS_PER_TURN
                if pipeline.is_busy:
                    break
                if count >= WORDS_PER_TURN or runtime.monotonic() > turn_ends:
                    pipeline.is_busy = True
                    asyncio.get_running_loop().call_soon(self._on_turn)
        except Exception as error:
            self.on_bug(error)
        if self._output:
            self._flush()
        if (
            self._counted_bytes
            or pipeline.running_bytes > SMALL_BYTES
            or self._is_blocked
            or pipeline.parser.held_bytes
            or session.transaction
        ):
            self._count_memory()
        elif not (pipeline.is_busy or self._transport.is_closing() or session.muted_replies):
            is_ready = session.is_authenticated and session.has_database
            has_small_values = self._last_reply_bytes < SMALL_BYTES
            self._is_plain = is_ready and has_small_values and pipeline.parser.is_between_commands

    def _is_deferred(self) -> bool:
        """Return whether large input must wait for a later event-loop iteration, for fairness."""
        pipeline = self._pipeline
        is_slow = pipeline.parser.held_bytes > QUICK_INPUT_BYTES and not pipeline.is_busy
        return is_slow and self._server.store.budgets.defers(self._on_turn)

    def _on_values(self, values: Sequence[bytes | None] | None) -> None:
        self._pipeline.is_busy = False
        if values is None:
            self._pipeline.repeat(self._gets)
        else:
            self._server.commands["get"] += len(values)
            self.session.last_command = "get"
            if self._is_plain and len(values) == 1 and len(values[0] or b"") < SMALL_BYTES:
                self._transport.write(encode(values[0], self.session.protocol))
                if not self._is_blocked:
                    return
            else:
                for value in values:
                    self.send(value)
        self.advance()

    def on_written(self, replies: list[Reply]) -> None:
        if not self._is_plain or isinstance(replies[0], CommandError):
            self._pipeline.end_quick_write(replies)
            return
        self._pipeline.is_busy = False
        self._transport.write(encode(replies[0], self.session.protocol))
        if self._is_blocked:
            self.advance()

    def _on_turn(self) -> None:
        self._pipeline.is_busy = False
        self.advance()

    def on_bug(self, error: Exception) -> None:
        # A reply is missing, so the client would match all later ones with the wrong commands.
        report_bug(error, "in a Redis command; closing its connection")
        self.abort("internal_error")

    def _on_idle(self) -> None:
        is_leaving = self._drops_input or (self._is_leaving and not self._has_pending_command())
        if self._pipeline.problem is not None:
            self._server.disconnects["protocol_error"] += 1
            self.send(CommandError(f"ERR Protocol error: {self._pipeline.problem}"))
        elif not (self._has_input_ended or is_leaving or self.session.has_quit):
            return
        self._flush()
        if self._has_input_ended or not self._pipeline.has_input:
            self._transport.close()
            return
        self._pipeline.is_busy = True  # for good
        self._linger(runtime.monotonic() + LINGER_S)

    def _has_pending_command(self) -> bool:
        return self._pipeline.has_input or not self._pipeline.parser.is_between_commands

    def _linger(self, until: float) -> None:
        """Discard the input, and close the connection once the client has stopped sending."""
        self._pipeline.drop_input()
        self._has_discarded = False
        asyncio.get_running_loop().call_later(QUIET_S, self._on_linger, until)

    def _on_linger(self, until: float) -> None:
        if self._has_discarded and runtime.monotonic() < until:
            self._linger(until)
        elif not self._is_closed:
            self._transport.close()

    # ---- output and memory

    def send(self, reply: Reply) -> int:
        """Queue a reply, and return its size in bytes."""
        session = self.session
        if self._is_closed:
            return 0
        if session.muted_replies:
            session.muted_replies -= 1
            return 0
        if isinstance(reply, CommandError):
            self._server.count_error(reply)
        if isinstance(reply, list):
            size = sum(map(self._queue, encode_pieces(reply, session.protocol)))
        else:
            size = self._queue(encode(reply, session.protocol))
        self._last_reply_bytes = size
        return size

    def _queue(self, encoded: bytes) -> int:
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
        session, pipeline, transport = self.session, self._pipeline, self._transport
        if self._is_blocked and not session.is_authenticated:
            self.abort("no_password")
            return
        most = BLOCKED_INPUT_BYTES if self._is_blocked else INPUT_BYTES
        is_full = (pipeline.is_busy or self._is_blocked) and pipeline.parser.unparsed_bytes >= most
        if is_full != self._is_reading_paused and not self._has_input_ended:
            self._is_reading_paused = is_full
            transport.pause_reading() if is_full else transport.resume_reading()
        size = (
            pipeline.parser.held_bytes + pipeline.running_bytes + transport.get_write_buffer_size()
        )
        size += session.transaction.size if session.transaction else 0
        if size > SMALL_BYTES or self._counted_bytes:
            self._counted_bytes = size if size > SMALL_BYTES else 0
            self._server.on_memory(self, self._counted_bytes)

    def _release(self) -> None:
        if self._is_closed:
            return
        self._is_closed, self._is_plain = True, False
        if self._end_reading is not None:
            self._end_reading()  # before another socket can get the same file descriptor
        self._pipeline.close()
        self._server.on_disconnected(self)
