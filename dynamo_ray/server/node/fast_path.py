"""Connects a storage node's fast path (in C) to its connections and its state machine."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dynamo_ray.core.replica.fast_path import FastChanges, Serving
from dynamo_ray.native import CompiledNode
from dynamo_ray.process import runtime

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import InlineConnection
    from dynamo_ray.server.node.server import NodeServer
    from dynamo_ray.storage.log import BorrowedLog
    from dynamo_ray.wire.connections import Connection


MIN_CHUNK_BYTES = 32  # chunks below this size can hold only a ping, so they skip the fast path


class NodeFastPath:
    in_order = True

    def __init__(self, server: NodeServer, compiled: CompiledNode) -> None:
        self.take = compiled.take
        self.take_frames = compiled.take_frames
        self._server = server
        self._compiled = compiled
        self._began = 0.0

    def begin(self, size: int) -> bool:
        if size < MIN_CHUNK_BYTES:
            return False
        self._began = now = runtime.monotonic()
        wall_ms = runtime.wall_ms()
        return self._compiled.begin(self._server.placement.ring, int(now * 1000), wall_ms)

    def end(self, connection: Connection) -> None:
        done, sent = self._compiled.end(), b""
        if done.reads or done.writes:
            sent = self._server.on_fast_path(connection, done)
        held = runtime.monotonic() - self._began
        if sent:
            self._compiled.record_latency(sent, held)
        if held > self._server.longest_stall_s:
            self._server.longest_stall_s = held

    # ---- inline serving (native/node/inline.c)

    def bind(self, inline: InlineConnection) -> None:
        inline.bind(self._compiled.path, self, -1)

    def lend(self) -> Serving:
        """Let the C code serve requests, and return which of them it may answer."""
        # The inline server reads the clocks itself.
        if not self._compiled.begin(self._server.placement.ring, 0, 0):
            return Serving.REFUSED
        may_read = self._server.node.may_reply_at_once
        return Serving.READS_AND_WRITES if may_read else Serving.WRITES_ONLY

    def lend_log(self) -> BorrowedLog | None:
        return self._server.lend_log()

    def take_back_log(
        self, changes: FastChanges | None, logged: int, size: int, position: int, is_torn: bool
    ) -> None:
        """Record what the inline server has logged: `changes`, whose states have `logged` bytes."""
        self._server.storage.take_back_log(size, position, is_torn)
        if changes is not None:
            self._server.on_inline_logged(changes, logged)

    def take_back(self, longest_s: float, deferred: Connection | None, began: float) -> None:
        """End inline serving. `deferred` is the connection whose last batch it could not finish."""
        server = self._server
        server.node.on_inline_ended()
        server.longest_stall_s = max(server.longest_stall_s, longest_s)
        if deferred is None:
            self._compiled.end()
        else:
            self._began = began
            self.end(deferred)
