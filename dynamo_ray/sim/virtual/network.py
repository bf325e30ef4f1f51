"""Simulated TCP connections between simulated processes."""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from dynamo_ray.sim.virtual.times import SECOND
from dynamo_ray.sim.virtual.world import Arrival, Process, World

BYTES_PER_S = 1e9
KERNEL_BYTES = 256 * 1024  # total size of the socket buffers; a writer waits once they are full
HIGH_BYTES = 64 * 1024  # asyncio's default high-water mark for a transport's write buffer
RESEND_S = 0.2  # the maximum delay before a lost packet is retransmitted
RESUME_S = 0.004  # the maximum delay before a connection sends again after a cut
Address = tuple[str, int]


@dataclass(frozen=True, slots=True)
class LinkQuality:
    """The latency and reliability of all simulated network links.

    - `loss` is the probability that data is delayed by a retransmission.
    - `kept_by_cut` is the probability that a connection survives a network partition.
    - `split_share` is the probability that a write arrives in two chunks.
    """

    delay_us: int = 500
    tail_us: int = 300
    slow_share: float = 0.0
    slow_us: int = 50_000
    loss: float = 0.0
    kept_by_cut: float = 0.5
    split_share: float = 0.02


DEFAULT_LINKS = LinkQuality()


def no_delay(source: str, target: str, size: int) -> float:
    return 0.0


class Network:
    def __init__(self, world: World, link_quality: LinkQuality = DEFAULT_LINKS) -> None:
        self.world = world
        self.link_quality = link_quality
        # The further delay of a write on a slow link, by source host, target host and size.
        self.extra_delay_s: Callable[[str, str, int], float] = no_delay
        self.lags_s: dict[str, float] = {}  # the further delay on all links of some hosts
        self.rng = world.stream("network")
        self._streams: dict[Stream, None] = {}
        self._listeners: dict[Address, SimListener] = {}
        self._cuts: Counter[tuple[str, str]] = Counter()
        self.last_arrival = 0.0  # when all data that has been sent so far will have arrived
        self._held: dict[tuple[str, str], list[Callable[[], None]]] = {}  # by link
        self._ports: dict[str, int] = {}

    def join(self, process: Process) -> Process:
        process.network = self
        process.on_end.append(lambda: self._close_all(process))
        return process

    def new_stream(self, process: Process, here: Address, there: Address) -> Stream:
        return Stream(self, process, here, there)

    def cut(self, source: str, target: str) -> None:
        """Block traffic from host `source` to host `target`, until a matching call to `heal`."""
        self._cuts[source, target] += 1

    def heal(self, source: str, target: str) -> None:
        """Undo one call to `cut`. When the last cut is undone, the blocked data soon arrives."""
        self._cuts[source, target] -= 1
        if not self._cuts[source, target]:
            self._release((source, target))

    @property
    def cut_links(self) -> list[tuple[str, str]]:
        return [link for link, count in self._cuts.items() if count]

    def heal_all(self) -> None:
        self.lags_s.clear()
        self._cuts.clear()
        for link in list(self._held):
            self._release(link)

    def _release(self, link: tuple[str, str]) -> None:
        """Resume each held connection of a link at its own moment, as TCP's timers do."""
        if link not in self._held:
            return
        for stream in list(self._streams):
            is_healed = stream.has_held and (stream.host, stream.other.host) == link
            if is_healed and self.rng.random() >= self.link_quality.kept_by_cut:
                self._break(stream)
        for action in self._held.pop(link):
            delay_s = RESUME_S * self.world.stream("resuming").random()
            self.last_arrival = max(self.last_arrival, self.world.now + delay_s)
            self.world.after(delay_s, None, action)

    def reset(self, host: str) -> None:
        for stream in [one for one in self._streams if one.host == host]:
            self._break(stream)

    def _break(self, stream: Stream) -> None:
        for end in (stream, stream.other):
            end.lose(ConnectionResetError("connection reset"), self.delay_s())

    def drop_output(self, process: Process) -> None:
        """Reset each connection of an exiting process with a 50 % chance, losing data in flight.

        This imitates TCP, which resets a connection if its socket is closed with unread data.
        """
        for stream in [one for one in self._streams if one.process is process]:
            if self.rng.random() < 0.5:
                stream.other.lose(_reset_by(process), self.delay_s())

    def listen(self, process: Process, factory: Any, host: str, port: int) -> SimListener:
        if not port:
            port = self._ports[host] = self._ports.get(host, 7000) + 1
        if (host, port) in self._listeners:
            raise OSError(98, f"the simulated address {host}:{port} is in use; choose another port")
        listener = self._listeners[host, port] = SimListener(self, process, factory, (host, port))
        return listener

    async def connect(self, process: Process, host: str, port: int) -> Stream:
        """Open a connection, or raise ConnectionRefusedError if nothing listens at the address."""
        connected: asyncio.Future[Stream] = process.create_future()

        def arrive() -> None:
            listener = self._listeners.get((host, port))
            if listener is None:
                self.deliver(host, process.host, process, refuse)
                return
            source = process.host, self._ports.setdefault("clients", 40_000) + 1
            self._ports["clients"] += 1
            near = self.new_stream(process, source, (host, port))
            far = self.new_stream(listener.process, (host, port), source)
            near.other, far.other = far, near
            self._streams |= {near: None, far: None}
            self.world.soon(listener.process, far.attach_to_new, listener.factory)
            self.deliver(host, process.host, process, accept, near)

        def refuse() -> None:
            if not connected.done():
                connected.set_exception(ConnectionRefusedError(111, "Connection refused"))

        def accept(near: Stream) -> None:
            if connected.done():
                near.close()
            else:
                connected.set_result(near)

        self.deliver(process.host, host, None, arrive)
        return await connected

    def delay_s(self, size: int = 0, extra_s: float = 0.0) -> float:
        link_quality, rng = self.link_quality, self.rng
        delay_us = link_quality.delay_us + 4 * link_quality.tail_us * rng.random() * rng.random()
        if link_quality.slow_share and rng.random() < link_quality.slow_share:
            delay_us += link_quality.slow_us * rng.random()
        delay_s = delay_us / SECOND + size / BYTES_PER_S + extra_s
        while link_quality.loss and rng.random() < link_quality.loss:
            delay_s += RESEND_S * rng.random()
        self.last_arrival = max(self.last_arrival, self.world.now + delay_s)
        return delay_s

    def deliver(
        self, source: str, to: str, process: Process | None, action: Callable[..., None], *args: Any
    ) -> None:
        if not self.hold(source, to, lambda: self.deliver(source, to, process, action, *args)):
            self.world.after(self.delay_s(), process, action, *args)

    def hold(self, source: str, target: str, action: Callable[[], None]) -> bool:
        """If the link is blocked, defer `action` until it heals. Return whether it is blocked."""
        if not self._cuts.get((source, target)):
            return False
        self._held.setdefault((source, target), []).append(action)
        return True

    def forget(self, stream: Stream) -> None:
        self._streams.pop(stream, None)

    def _close_all(self, process: Process) -> None:
        for address in [at for at, one in self._listeners.items() if one.process is process]:
            del self._listeners[address]
        for stream in [one for one in self._streams if one.process is process]:
            self.forget(stream)
            stream.send_end(_reset_by(process))

    def stop_listening(self, at: Address) -> None:
        self._listeners.pop(at, None)


class SimListener:
    def __init__(self, network: Network, process: Process, factory: Any, at: Address) -> None:
        self.process, self.factory = process, factory
        self.sockets = [self]
        self._network, self._at = network, at

    def getsockname(self) -> Address:
        return self._at

    def close(self) -> None:
        self._network.stop_listening(self._at)


class Stream(asyncio.Transport):
    other: Stream

    def __init__(self, network: Network, process: Process, here: Address, there: Address) -> None:
        super().__init__({"sockname": here, "peername": there})
        self.process, self.host = process, process.host
        self._network, self._world = network, network.world
        self._protocol: Any = None
        self.inline: Any = None  # if set, it gets the input instead of the protocol
        self._in_flight = 0  # bytes written here that the peer has not read yet
        self._unread: deque[bytes | Exception] = deque()
        self._held: list[bytes | Exception] = []  # data written while the link is cut
        self._arrives_at = 0.0
        self._is_reading, self._is_closing, self._is_closed = True, False, False
        self._high_bytes, self._is_full = HIGH_BYTES, False
        self._is_delayed = False

    # ---- the asyncio.Transport interface

    def write(self, data: Any) -> None:
        if self._is_closing or self.process.is_dead or not data:
            return
        data, rng = bytes(data), self._network.rng
        self._in_flight += len(data)
        if len(data) > 1 and rng.random() < self._network.link_quality.split_share:
            at = rng.randrange(1, len(data))
            self._send(data[:at])
            data = data[at:]
        self._send(data)
        if not self._is_full and self.get_write_buffer_size() > self._high_bytes:
            self._is_full = True
            self._protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        return max(0, self._in_flight - KERNEL_BYTES)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_bytes = HIGH_BYTES if high is None else high

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        if not self._is_reading:
            self._is_reading = True
            self._world.soon(self.process, self._read)

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self.send_end(ConnectionAbortedError())
            self._world.soon(self.process, self._end, None)

    def abort(self) -> None:
        self.close()

    def write_some(self, data: bytes) -> int:
        """Write as much of `data` as the socket buffers hold. Return the count of bytes taken."""
        accepted = data[: max(0, KERNEL_BYTES - self._in_flight)]
        self.write(accepted)
        return len(accepted)

    @property
    def has_held(self) -> bool:
        return bool(self._held)

    def attach(self, protocol: Any) -> None:
        self._protocol = protocol
        protocol.connection_made(self)
        self._read()
        self.process.end_inline_serving()  # the caller's code continues

    def attach_to_new(self, factory: Any) -> None:
        self.attach(factory())

    def send_end(self, error: Exception) -> None:
        """Notify the peer that the connection is closed, after all data that was written before."""
        self._send(error)

    def lose(self, error: Exception, after_s: float) -> None:
        """Discard this stream's unsent and unread data, and fail it with `error` after a delay."""
        self._is_closing = True
        self._unread.clear()
        self._held.clear()
        self._world.after(after_s, self.process, self._end, error)

    def _send(self, what: bytes | Exception) -> None:
        if self._held or self._network.hold(self.host, self.other.host, self._send_held):
            self._held.append(what)
            return
        size = len(what) if isinstance(what, bytes) else 0
        extra_s = self._network.extra_delay_s(self.host, self.other.host, size)
        if lags_s := self._network.lags_s:
            extra_s += max(lags_s.get(self.host, 0.0), lags_s.get(self.other.host, 0.0))
        delay_s = self._network.delay_s(size, extra_s)
        self._arrives_at = max(self._arrives_at, self._world.now + delay_s)
        arrival = Arrival(self.other.process, self.other._arrive, (what,))
        self._world.schedule(self._arrives_at, arrival)

    def _send_held(self) -> None:
        held, self._held = self._held, []
        for what in held:
            self._send(what)

    def _arrive(self, what: bytes | Exception) -> None:
        if not self._is_closed:
            self._unread.append(what)
            self._read()

    _arrive.is_served_inline = True  # type: ignore[attr-defined]

    def delay_reading(self, for_s: float) -> None:
        self._is_delayed = True
        self._world.after(for_s, self.process, self._end_delay)

    def _end_delay(self) -> None:
        self._is_delayed = False
        self._read()

    _end_delay.is_served_inline = True  # type: ignore[attr-defined]

    def _read(self) -> None:
        if self._is_delayed or self._protocol is None:
            return
        while self._unread and self._is_reading:
            what = self._unread.popleft()
            if self.process.is_serving_inline and (
                self.inline is None or isinstance(what, Exception)
            ):
                self.process.end_inline_serving()
            if isinstance(what, Exception):
                self._is_closing = True
                if isinstance(what, ConnectionAbortedError):  # the peer closed gracefully
                    self._protocol.eof_received()
                    self._end(None)
                else:
                    self._end(what)
                return
            self._world.add_to_digest(what)
            self.other._on_read(len(what))
            if not self._is_closing:
                self._receive(what)

    def _receive(self, chunk: bytes) -> None:
        if self.inline is None:
            self.process.turns += 1
            self._protocol.data_received(chunk)
            return
        try:
            self.inline.receive(chunk)
        finally:
            self.process.is_serving_inline = True

    def _on_read(self, size: int) -> None:
        self._in_flight -= size
        if self._is_full and self.get_write_buffer_size() <= self._high_bytes // 4:
            self._is_full = False
            self._world.soon(self.process, self._protocol.resume_writing)

    def _end(self, error: Exception | None) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._network.forget(self)
            if self._protocol is not None:
                self._protocol.connection_lost(error)


def _reset_by(process: Process) -> ConnectionResetError:
    return ConnectionResetError(
        f"the connection was reset because the simulated process {process.name} exited; reconnect"
        " after it has restarted"
    )
