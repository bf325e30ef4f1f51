"""Connects a storage node's fast path (in C) to its connections and its state machine."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dynamo_ray import runtime
from dynamo_ray.native import CompiledNode

if TYPE_CHECKING:
    from dynamo_ray.server.node import NodeServer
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
            self._compiled.note_left(sent, held)
        if held > self._server.longest_stall_s:
            self._server.longest_stall_s = held
