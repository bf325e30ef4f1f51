"""A simulated network that decodes each sent or received message and reports it to an observer."""

import re
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import msgpack

from dynamo_ray.core.messages import kinds
from dynamo_ray.core.messages.encoding import _BY_KIND, CLIENT_KINDS, BadMessageError, from_fields
from dynamo_ray.core.messages.messages import Mint
from dynamo_ray.server.coordinator import add_ons  # noqa: F401 (registers their messages)
from dynamo_ray.server.node.requests import NODE_KINDS
from dynamo_ray.sim.virtual.network import Address, LinkQuality, Network, Stream
from dynamo_ray.sim.virtual.world import Process, World
from dynamo_ray.wire.errors import FrameError
from dynamo_ray.wire.frames import PING, FrameReader

REDIS_PORT = 6379  # its traffic is not made of frames
# The number of header fields in a request: its expiry and, in requests to nodes, the epoch.
HEADER_FIELDS = dict.fromkeys(CLIENT_KINDS, 1) | dict.fromkeys(NODE_KINDS, 2)
NAMES = {kind: cls.__name__ for kind, cls in _BY_KIND.items()}
NAMES |= {kinds.NEWS: "News", kinds.HEARD: "Heard", kinds.DIGESTS: "Digests", kinds.KNOWN: "Known"}
# A frame header, then the msgpack array [call, PING, a clock reading of 32 bits].
_PING = re.compile(rb".{12}\x93(?:[\x00-\x7f]|\xcc.|\xcd..)\x00\xce....", re.DOTALL)


class WireFrame(NamedTuple):
    call: int
    kind: int
    fields: Sequence[Any]
    ends_at: int
    """The offset in the connection's byte stream at which this frame has arrived completely."""

    @property
    def message(self) -> Any:
        return message_of(self.kind, self.fields)


def message_of(kind: int, fields: Sequence[Any]) -> Any:
    fields = fields[:2] if kind == kinds.COPY else fields[HEADER_FIELDS.get(kind, 0) :]
    try:
        return from_fields(kind, fields)
    except BadMessageError:
        return None


class Watcher(Protocol):
    def on_sent(self, stream: WatchedStream, frame: WireFrame) -> None:
        """Called when a process writes a message to a connection."""

    def on_received(self, stream: WatchedStream, frame: WireFrame) -> None:
        """Called when a process reads a message, before it handles the message."""

    def on_inline_input(self, stream: WatchedStream, chunk: bytes) -> None:
        """Called before a process passes received bytes directly to its C fast path."""

    def on_reset(self, stream: Stream) -> None:
        """Called when a fault breaks a connection."""


class WatchedNetwork(Network):
    def __init__(self, world: World, link_quality: LinkQuality, watcher: Watcher) -> None:
        super().__init__(world, link_quality)
        self.watcher = watcher

    def new_stream(self, process: Process, here: Address, there: Address) -> Stream:
        if REDIS_PORT in (here[1], there[1]):
            return Stream(self, process, here, there)
        return WatchedStream(self, process, here, there)

    def _break(self, stream: Stream) -> None:
        self.watcher.on_reset(stream)
        super()._break(stream)


class WatchedStream(Stream):
    _network: WatchedNetwork

    def __init__(
        self, network: WatchedNetwork, process: Process, here: Address, there: Address
    ) -> None:
        super().__init__(network, process, here, there)
        self.requests: dict[int, Any] = {}
        """The received requests that have not been answered yet, by call number."""
        self._frames = deque[WireFrame]()
        self._reader = FrameReader()
        self._sent = self._read_bytes = 0

    def write(self, data: Any) -> None:
        if data and not self._is_closing and not self.process.is_dead:
            self._report_frames(bytes(data))
        super().write(data)

    def _report_frames(self, data: bytes) -> None:
        if _PING.fullmatch(data):  # half of all writes, and not worth decoding
            self._sent += len(data)
            return
        try:
            messages = self._reader.feed(data)
        except FrameError:
            return  # the data was corrupted on purpose
        self._sent += len(data)
        # A frame counts as received only once the peer has read all bytes of this write.
        for call, kind, *fields in messages:
            if kind != PING:
                frame = WireFrame(call, kind, fields, self._sent)
                self._frames.append(frame)
                self._network.watcher.on_sent(self, frame)

    def _receive(self, chunk: bytes) -> None:
        if self.inline is not None:
            self._network.watcher.on_inline_input(self, chunk)
        super()._receive(chunk)

    def _on_read(self, size: int) -> None:
        super()._on_read(size)
        self._read_bytes += size
        while self._frames and self._frames[0].ends_at <= self._read_bytes:
            other = self.other
            assert isinstance(other, WatchedStream)
            self._network.watcher.on_received(other, self._frames.popleft())


def decode_mint(payload: memoryview) -> Mint | None:
    _, kind, *fields = msgpack.unpackb(payload)
    return from_fields(kind, fields[HEADER_FIELDS[kind] :]) if kind == Mint.KIND else None


def mints_in(chunk: bytes) -> list[Mint]:
    """Decode the put requests in the received bytes `chunk`. Return [] if it starts mid-frame."""
    try:
        frames = FrameReader().feed(chunk)
    except FrameError:
        return []
    mints = (message_of(kind, fields) for _, kind, *fields in frames if kind == Mint.KIND)
    return [mint for mint in mints if mint is not None]
