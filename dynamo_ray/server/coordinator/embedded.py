"""Client-driven coordination: the coordinator's server runs in the client's process (Dynamo §6.4).

This removes a network hop and a point of failure, but the client must hold the cluster's secret.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.kinds import RELAY, STATUS, VIEW, WHERE
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.server import CoordinatorServer
from dynamo_ray.server.member_server import monotonic_ms
from dynamo_ray.wire.calls import Channel, OnFailure, OnReply
from dynamo_ray.wire.event_loop import InlineLoop
from dynamo_ray.wire.flush_scheduler import scheduler_for
from dynamo_ray.wire.frames import MAX_FRAME_BYTES, FrameReader, pack
from dynamo_ray.wire.keys import CLIENT
from dynamo_ray.wire.lending import BorrowedSocket
from dynamo_ray.wire.peers import Peer

READY_S = 5.0


class LocalConnection:
    """An in-memory connection between a client and a coordinator in the same process."""

    role = CLIENT
    max_frame_bytes = MAX_FRAME_BYTES

    def __init__(self, server: CoordinatorServer) -> None:
        self.connected = True  # set to False when the client has switched to another coordinator
        self.interceptor: Any = None  # the client's fast path
        self._server = server
        self._flusher = scheduler_for(asyncio.get_running_loop())
        self._last = 0
        self._waiting: dict[int, OnReply] = {}
        self._fast_path = server.interceptor_for(self)
        self._inline: Any = None

    # ---- called by the client

    def open_now(self) -> tuple[int, int] | None:
        is_busy = self._flusher.receiving or not self.connected
        return None if is_busy else (self._last, monotonic_ms())

    def send_now(self, frames: bytes, last: int) -> None:
        self._last, fast_path = last, self._fast_path
        if fast_path is not None and fast_path.begin(len(frames)):
            taken = fast_path.take_frames(frames)
            fast_path.end(self)
            frames = frames[taken:]
        for call, kind, *fields in FrameReader().feed(frames):
            self._server.submit(kind, fields, self._server.to(self, call), self)

    def await_call(
        self,
        call: int,
        on_reply: OnReply,
        on_failure: OnFailure,
        timeout_s: float,
    ) -> None:
        self._waiting[call] = on_reply

    def admit_callers(self, loop: InlineLoop) -> Any:
        """Allow application threads to call the in-process coordinator directly, bypassing `loop`.

        Call this just before the event loop sleeps; the permission ends when it wakes. Returns the
        connection for the threads to use, or None if direct calls are not possible now.
        """
        if self._fast_path is None or not self.connected:
            return None
        if self._inline is None:
            self._inline = loop.local_inline(self)
            self._fast_path.bind(self._inline)
        return self._inline if self._fast_path.admit_callers(loop, self._inline) else None

    def reclaim(self) -> None:
        """Do nothing. Exists only to match the interface of a TCP connection."""

    # ---- called by the inline server and the client's fast path

    def lend(self) -> BorrowedSocket:
        return BorrowedSocket(-1, self._last, 0, 0.0)

    def take_back(self, last_call: int, chunks: int, arrived_at: float, unsent: bytes) -> None:
        self._last = max(self._last, last_call)

    def data_received(self, frames: bytes) -> None:
        self.reply_frame(frames)

    # ---- called by the coordinator

    def reply(self, call: int, kind: int, fields: Sequence[Any]) -> None:
        self.reply_frame(pack((call, kind, *fields)))

    def reply_frame(self, frame: bytes) -> None:
        taken = 0
        if self.interceptor.begin(len(frame)):
            taken = self.interceptor.take_frames(frame)
            self.interceptor.end(self)
        for call, kind, *fields in FrameReader().feed(frame[taken:]):
            on_reply = self._waiting.pop(call, None)
            if on_reply is not None:
                on_reply(kind, fields)


class EmbeddedChannel(Channel):
    def __init__(self, server: CoordinatorServer) -> None:
        self.connection = LocalConnection(server)
        self._server = server
        self._last = 0

    @property
    def has_given_up(self) -> bool:
        """Whether no lookup can be expected to replace a secret that the nodes refuse."""
        return True

    def node_peers(self) -> list[Peer]:
        return [*self._server.peers.values()]

    def call(
        self,
        kind: int,
        fields: Sequence[Any],
        on_reply: OnReply,
        on_failure: OnFailure,
        timeout_s: float | None = None,
    ) -> int:
        self._last += 1
        if kind in (VIEW, STATUS, WHERE, RELAY):
            self._server.handle(_Caller(on_reply), self._last, kind, list(fields))
        else:
            self._server.submit(
                kind,
                fields,
                lambda reply: on_reply(reply.KIND, list(to_fields(reply))),
                self.connection,
            )
        return self._last

    def ask(self, message: Any, timeout_s: float, answer: Callable[[Any], None]) -> None:
        self._server.ask(message, runtime.monotonic() + timeout_s, answer, self.connection)

    def remote_expiry(self, timeout_ms: int) -> int:
        return monotonic_ms() + timeout_ms

    def close(self) -> None:
        asyncio.get_running_loop().create_task(self._server.close())


class _Caller:
    role = "client"

    def __init__(self, on_reply: OnReply) -> None:
        self._on_reply = on_reply

    def reply(self, call: int, kind: int, fields: Sequence[Any]) -> None:
        self._on_reply(kind, list(fields))


async def embedded_channel(
    config: ClusterConfig, secrets: list[bytes], view: View
) -> EmbeddedChannel:
    """Start a coordinator inside this process, and return a channel to it."""
    server = CoordinatorServer(config, secrets, runtime.random_bytes(8), view)
    server.start_embedded()
    try:
        await server.wait_for_nodes(config.settings.times.suspect_s)
        if server.peers:  # or else nobody can tell it of any node
            await server.wait_for_nodes(READY_S, at_least=config.settings.n)
    except asyncio.CancelledError:
        await server.close()
        raise
    return EmbeddedChannel(server)
