"""The model's network: delays depend on machines and zones, and nothing is lost or congested."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dynamo_ray.sim.virtual.network import BYTES_PER_S, Address, Network, Stream
from dynamo_ray.sim.virtual.world import Process, World

if TYPE_CHECKING:
    from benchmarks.questions.throughput_by_machines.cores import Core

SAME_MACHINE_S, SAME_ZONE_S = 20e-6, 100e-6  # round trips
JITTER_S = 10e-6
Chunk = bytes | Exception  # an exception ends the connection


class ZonedNetwork(Network):
    def __init__(self, world: World, between_zones_s: float) -> None:
        super().__init__(world)
        self.between_zones_s = between_zones_s
        self.zones: dict[str, str] = {}  # by host

    def one_way_s(self, source: str, target: str) -> float:
        if self.zones[source] != self.zones[target]:
            trip_s = self.between_zones_s
        else:
            trip_s = SAME_MACHINE_S if source == target else SAME_ZONE_S
        return trip_s / 2 + JITTER_S * self.rng.random()

    def deliver(
        self, source: str, to: str, process: Process | None, action: Callable[..., None], *args: Any
    ) -> None:
        self.world.after(self.one_way_s(source, to), process, action, *args)

    def new_stream(self, process: Process, here: Address, there: Address) -> Stream:
        return CoreStream(self, process, here, there)


class CoreStream(Stream):
    """A connection endpoint whose reads and writes are scheduled by its virtual core."""

    process: Core
    other: CoreStream
    _network: ZonedNetwork
    unread_bytes = 0

    def write(self, data: Any) -> None:
        if data and not self._is_closing and not self.process.is_dead:
            self.process.send(self, bytes(data))

    def write_some(self, data: bytes) -> int:
        # A real inline server calls no Python here, so make as few calls as possible, which are
        # charged.
        if not self._is_closing:
            self.process.written += [(self, data)]
        return len(data)

    def get_write_buffer_size(self) -> int:
        return 0

    def send_end(self, error: Exception) -> None:
        self.process.send(self, error)

    def transmit(self, chunks: list[Chunk]) -> None:
        size = sum([len(chunk) for chunk in chunks if type(chunk) is bytes])
        arrives_at = self._world.now + self._network.one_way_s(self.host, self.other.host)
        self._arrives_at = max(self._arrives_at, arrives_at) + size / BYTES_PER_S
        self._world.at(self._arrives_at, None, self.other._buffer, chunks, size)

    def _buffer(self, chunks: list[Chunk], size: int) -> None:
        if self._is_closed or self.process.is_dead:
            return
        for chunk in chunks:
            if self._unread and type(chunk) is type(self._unread[-1]) is bytes:
                self._unread[-1] += chunk
            else:
                self._unread.append(chunk)
        self.unread_bytes += size
        self.process.readable[self] = None
        self.process.wake()

    @property
    def has_plain_input(self) -> bool:
        is_open = self._is_reading and not self._is_closing and self._protocol is not None
        return is_open and bool(self._unread) and type(self._unread[-1]) is bytes

    def next_read(self, following: CoreStream | None) -> tuple[Callable[[Any], None], Any]:
        """Return the function that handles the input, and its argument.

        It skips the simulator's bookkeeping, for which the process would be charged.
        """
        self.unread_bytes = 0
        if not self.has_plain_input:
            return CoreStream._read, self
        if self.inline is None:
            return self._receive_in_python, self._unread.popleft()
        self.process.is_serving_inline = True
        # Like native/loop/poller.c, flush only after the last socket.
        has_more = following is not None and following.has_plain_input
        return self.inline.receive_more if has_more else self.inline.receive, self._unread.popleft()

    def _receive_in_python(self, chunk: bytes) -> None:
        if self.process.is_serving_inline:
            self.process.end_inline_serving()
        self._protocol.data_received(chunk)
