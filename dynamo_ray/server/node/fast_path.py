"""Connects a storage node's fast path (in C) to its connections and its state machine."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from dynamo_ray.core.messages.effects import NodeEffect
from dynamo_ray.core.messages.exact import FetchExact
from dynamo_ray.core.messages.messages import Fetch, Merge, Mint
from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.replica.fast_path import FastChanges, FastResults, Serving
from dynamo_ray.native.node_path import CompiledNode
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.metrics import NodeMetrics
from dynamo_ray.wire.frames import Message, framed

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import InlineConnection
    from dynamo_ray.storage.log import BorrowedLog
    from dynamo_ray.wire.connections import Connection


MAX_INLINE_CHANGES = 1024  # the C code reports after this many, so that recording them is quick
EXPIRING = Mint.KIND, Merge.KIND, Fetch.KIND, FetchExact.KIND
MIN_CHUNK_BYTES = 32  # chunks below this size can hold only a ping, so they skip the fast path


class NodeFastPath:
    def __init__(
        self,
        member: MemberServer,
        compiled: CompiledNode,
        log: LogDriver,
        housekeeping: Housekeeping,
        dispatch: Callable[[Sequence[NodeEffect]], None],
        postpone: Callable[[Connection, bytes], None],
    ) -> None:
        self._take, self.take_frames = compiled.take, compiled.take_frames
        self._member, self._log = member, log
        self._hooks = FastPathHooks(log.node)
        self._housekeeping, self._dispatch = housekeeping, dispatch
        self._compiled = compiled
        self._began = 0.0
        self._postponed: deque[bytes] = deque()  # the frames of this batch that exceed its slice
        self._postpone = postpone
        self.has_lent_log = False
        """Whether the C code may have appended records of which Python knows nothing yet."""
        self.lend_exact: Callable[[], object] = lambda: None
        """Hands the state machine for exact keys to the C code (inline_writes.py)."""

    def begin(self, size: int) -> bool:
        if size < MIN_CHUNK_BYTES:
            return False
        self._began = now = runtime.monotonic()
        wall_ms = self._member.time.wall_ms()
        return self._compiled.begin(self._member.placement.ring, int(now * 1000), wall_ms)

    def take(self, payload: memoryview) -> bool:
        is_taken = self._take(payload)
        if is_taken is None:
            self._postponed.append(framed(payload))
        return is_taken is not False

    def in_order(self, message: Message) -> bool:
        """Return whether later requests must wait for `message`, which Python will handle."""
        # After a hang, expired requests lie between the others, and each would end a batch.
        expires_ms = message[2] if len(message) > 2 and message[1] in EXPIRING else None
        return not (type(expires_ms) is int and 0 < expires_ms < int(self._began * 1000))

    def end(self, connection: Connection) -> None:
        done, sent = self._compiled.end(), b""
        while self._postponed:
            self._postpone(connection, self._postponed.popleft())
        if done.reads or done.writes:
            sent = self._log_and_reply(connection, done)
        held = runtime.monotonic() - self._began
        if sent:
            self._compiled.record_latency(sent, held)
        if held > self._member.longest_stall_s:
            self._member.longest_stall_s = held

    def _log_and_reply(self, connection: Connection, done: FastResults) -> bytes:
        """Log the writes of a batch of fast-path requests as one record, and send the replies.

        Returns the encoded replies if they were sent at once, or b"" if they will be sent later.
        """
        if reads := self._hooks.ready_replies(done):
            connection.reply_now(reads)
            return reads
        record, problem = self._hooks.log_record(done), None
        size = done.changes.size if done.changes is not None else 0
        if record is not None and self._log.may_append_now(size):
            problem = self._log.storage.append([record])
            if problem is None:
                answers = self._hooks.on_logged(done, record)
                connection.reply_now(answers)
                self._housekeeping.on_logged(size)
                return answers
        self._dispatch(self._hooks.on_batch(NodeMetrics.asked(connection, 0, None), done))
        if problem is not None:
            self._log.drop()
            self._log.on_append([], 0, problem)
        elif self._log.waiting:
            self._log.process()
        return b""

    # ---- inline serving (native/node/inline.c)

    def bind(self, inline: InlineConnection) -> None:
        inline.bind(self._compiled.path, self, -1)

    def bind_replies(self, inline: InlineConnection) -> None:
        inline.bind(self._compiled.path, self, 0)

    def lend(self) -> Serving:
        """Prepare the C fast path, and return which kinds of requests it may serve now."""
        # The inline server reads the clocks itself.
        self._compiled.path.set_time_offset(self._member.time.offset_s)
        if not self._compiled.begin(self._member.placement.ring, 0, 0):
            return Serving.REFUSED
        may_read = self._hooks.may_reply_at_once
        return Serving.READS_AND_WRITES if may_read else Serving.WRITES_ONLY

    def lend_log(self) -> BorrowedLog | None:
        """Hand the log to the C code for appending. Return None if only Python may append now."""
        if not self._hooks.may_log_at_once or not self._log.may_append_now(1):
            return None
        changes = max(0, min(MAX_INLINE_CHANGES, self._hooks.room_for_puts))
        log = self._log.storage.store.lend_log(self._housekeeping.trusted_bytes, changes)
        self.has_lent_log = log is not None
        return log

    def take_back_log(
        self, changes: FastChanges | None, logged: int, size: int, position: int, is_torn: bool
    ) -> None:
        """Bring Python's bookkeeping up to date after the C fast path appended to the node's log.

        `changes` are the appended writes, and `logged` is their size in bytes. `size` is the log
        segment's new length, and `position` is its last sequence number. `is_torn` means that the
        last append failed midway and must be truncated.
        """
        self.has_lent_log = False
        self._log.storage.take_back_log(size, position, is_torn)
        if changes is not None:
            self._log.storage.appended = self._hooks.on_inline_logged(changes)
            self._housekeeping.on_logged(logged)

    def take_back(self, longest_s: float, deferred: Connection | None, began: float) -> None:
        """Return control of the node to Python after the C fast path has served some requests.

        `longest_s` is the longest time for which C blocked the event loop. If C left writes for
        Python to log and answer, `deferred` is the connection that they came from, and `began` is
        the monotonic time at which C started on them.
        """
        if longest_s:
            self._hooks.on_inline_served()
        self._member.longest_stall_s = max(self._member.longest_stall_s, longest_s)
        if deferred is None:
            self._compiled.end()
        else:
            self._began = began
            self.end(deferred)
