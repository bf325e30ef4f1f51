"""Peers: a connection that comes back, at a measured pace, and tells of it."""

from __future__ import annotations

import asyncio
import dataclasses
import socket
import time
from itertools import pairwise
from random import Random
from typing import Any

import pytest

from dynamo_ray import runtime
from dynamo_ray.wire.errors import Failure, RefusedError, UnreachableError
from dynamo_ray.wire.options import Options
from dynamo_ray.wire.peers import UNTRIED, Backoff, Peer
from tests.wire.conftest import IDENTITY

ECHO, SILENT = 7, 8
# Whose beats do not come by themselves: the test says when it is time.
BY_HAND = Options(interval_s=10_000, missed_pings=3)


def beat(peer: Peer) -> None:
    peer._cancel_timer()
    peer._beat()


def listening(peer_log: list[Any]) -> dict[str, Any]:
    return {
        "on_up": lambda connection: peer_log.append("up"),
        "on_down": lambda reason: peer_log.append(f"down: {reason}"),
    }


def test_backoff_doubles_up_to_its_maximum_and_can_be_reset() -> None:
    backoff = Backoff(0.05, 1.0, Random(3))
    steps = [0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0]
    for most in steps:
        assert most / 2 <= backoff.next_s() <= most
    backoff.reset()
    assert backoff.next_s() <= 0.05


def test_backoff_differs_between_peers() -> None:
    """A hundred peers of a restarted node must not come at the same moment."""
    firsts = {Backoff(0.05, 1.0, Random(seed)).next_s() for seed in range(100)}
    assert len(firsts) == 100


def test_the_first_call_of_a_lazy_peer_fails_at_once_and_connects(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        peer = net.peer(listener.port)
        first = net.ends.call(peer, ECHO)
        assert net.ends.of[first] == [Failure.UNSENT]
        assert peer.send(3, []) is Failure.UNSENT and peer.remote_expiry(1) == 0
        assert await peer.wait_connected(5.0) and peer.connected
        net.ends.call(peer, ECHO, 1)
        await net.until(net.ends.complete)
        assert net.ends.all()[1:] == [[1]]
        assert peer.remote_expiry(100) > 0


def test_peer_reconnects_when_the_server_is_back(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        peer = net.peer(listener.port, **listening(log))
        peer.start()
        await net.until(lambda: peer.connected)
        net.ends.call(peer, SILENT)
        await asyncio.sleep(0.01)
        await listener.close()
        await net.until(lambda: not peer.connected)
        assert net.ends.all() == [Failure.LOST]
        assert net.ends.of[net.ends.call(peer, ECHO)] == [Failure.UNSENT]
        await net.until(lambda: isinstance(peer.problem, UnreachableError))
        again = await net.listen(port=listener.port)
        await net.until(lambda: peer.connected)
        assert peer.problem is None
        net.ends.call(peer, ECHO, 2)
        await net.until(net.ends.complete)
        assert net.ends.all()[-1] == [2] and again.counts["admitted"] == 1
        assert [line.split(":")[0] for line in log] == ["up", "down", "up"]


def test_reconnect_attempts_back_off(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        attempts: list[float] = []
        loop = asyncio.get_running_loop()

        async def slam(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            attempts.append(loop.time())
            writer.close()

        server = await asyncio.start_server(slam, "127.0.0.1", 0)
        net.closing.append(server.close)
        options = Options(backoff_first_s=0.02, backoff_most_s=0.16)
        peer = net.peer(server.sockets[0].getsockname()[1], options)
        peer.start()
        await net.until(lambda: len(attempts) == 7)
        gaps = [b - a for a, b in pairwise(attempts)]
        for gap, most in zip(gaps, [0.02, 0.04, 0.08, 0.16, 0.16, 0.16], strict=True):
            assert most * 0.45 <= gap <= most + 0.5
        assert not peer.connected


def test_peer_backs_off_if_the_server_drops_it_after_admission(on_net: Any) -> None:
    """To be admitted is not yet success: the pace is kept until a connection has held a while."""

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(
            on_open=lambda connection: asyncio.get_running_loop().call_soon(connection.abort)
        )
        peer = net.peer(listener.port, Options(backoff_first_s=0.02, backoff_most_s=0.2))
        peer.start()
        await asyncio.sleep(0.5)
        assert listener.counts["admitted"] <= 9
        await net.until(lambda: listener.counts["admitted"] >= 2)


def test_pings_measure_liveness_remote_clock_and_round_trip(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        heard: list[float] = []
        peer = net.peer(listener.port, on_heard=heard.append)
        peer.start()
        await net.until(lambda: len(heard) >= 1)
        first = peer.connection.reading_ms
        await net.until(lambda: len(heard) >= 3)
        assert peer.connection.reading_ms > first
        assert heard == sorted(heard) and peer.connection.heard_at == heard[-1]
        assert 0 < peer.round_trip_s < 1
        [served] = listener.connections
        assert served.reading_ms > first, "the other side learns our clock by the same pings"


def test_any_received_message_counts_as_a_sign_of_life(on_net: Any) -> None:
    """A busy server may be late to answer pings, and is heard all the same."""

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        heard: list[float] = []
        peer = net.peer(listener.port, BY_HAND, on_heard=heard.append)
        peer.start()
        await net.until(lambda: peer.round_trip_s is not None)
        [served] = listener.connections
        vars(served)["_on_ping"] = lambda call, fields: None
        heard.clear()
        served.send(ECHO, (b"unasked",))
        await net.until(lambda: peer.connection.arrived_at > peer.connection.heard_at)
        assert heard == []
        beat(peer)
        assert heard == [peer.connection.arrived_at]


def test_peer_reconnects_after_unanswered_pings(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        options = Options(interval_s=0.02, missed_pings=3, backoff_first_s=0.01, connect_s=5.0)
        peer = net.peer(listener.port, options, **listening(log))
        peer.start()
        await net.until(lambda: peer.connected and peer.round_trip_s is not None)
        [served] = listener.connections
        served._transport.pause_reading()
        net.ends.call(peer, ECHO)
        await net.until(lambda: len(log) >= 3)
        assert log == ["up", "down: no response for 3 ping intervals", "up"]
        assert net.ends.all() == [Failure.LOST]


def test_allowed_missed_pings_follow_from_the_ping_interval(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        options = Options(interval_s=0.01, missed_pings=20, backoff_first_s=0.01, connect_s=5.0)
        peer = net.peer(listener.port, options, **listening(log))
        peer.ping_every(0.04)
        assert await peer.wait_connected(5.0)
        await net.until(lambda: peer.round_trip_s is not None and listener.connections)
        [served] = listener.connections
        served._transport.pause_reading()
        await net.until(lambda: len(log) >= 2)
        assert log[1] == "down: no response for 5 ping intervals"
        peer.ping_every(1.0)
        assert peer._most_missed == 3


def test_paused_program_does_not_drop_its_connections(on_net: Any) -> None:
    """Pings are counted, not timed: one late tick is one missed ping at most."""

    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        peer = net.peer(listener.port, Options(interval_s=0.01, missed_pings=2), **listening(log))
        peer.start()
        await net.until(lambda: peer.round_trip_s is not None)
        time.sleep(0.3)
        await asyncio.sleep(0.1)
        assert log == ["up"]


def test_single_missed_pings_do_not_add_up(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        heard: list[float] = []
        listener = await net.listen()
        options = Options(interval_s=0.02, missed_pings=3)
        peer = net.peer(listener.port, options, on_heard=heard.append, **listening(log))
        assert await peer.wait_connected(5.0)
        await net.until(lambda: listener.connections)
        [served] = listener.connections
        for _ in range(5):
            served._transport.pause_reading()
            await net.until(lambda missed=peer._missed: peer._missed > missed)
            served._transport.resume_reading()
            before = len(heard)
            await net.until(lambda before=before: len(heard) > before + 1)
        assert log == ["up"]


def test_connection_with_traffic_is_not_dropped_as_silent(on_net: Any) -> None:
    """Others ping it too (`listen`), so that a ping is always out when the beat comes."""

    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        peer = net.peer(listener.port, BY_HAND, **listening(log))
        assert await peer.wait_connected(5.0)
        await net.until(lambda: peer.round_trip_s is not None)
        peer.connection._pings[1 << 40] = (0.0, lambda at: None)  # one that is never answered
        for _ in range(10):
            net.ends.call(peer, ECHO)
            await net.until(net.ends.complete)
            beat(peer)
        assert log == ["up"]
        for _ in range(3):
            beat(peer)
        assert log == ["up", "down: no response for 3 ping intervals"]


def test_liveness_check_distinguishes_a_paused_server(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        peer = net.peer(listener.port, Options(interval_s=5.0))
        assert peer.listen()(), "who is not connected is not silent: its loss is told otherwise"
        assert await peer.wait_connected(5.0)
        await net.until(lambda: listener.connections and peer.round_trip_s is not None)
        lives = peer.listen()
        await net.until(lives)
        [served] = listener.connections
        served._transport.pause_reading()
        lives = peer.listen()
        await asyncio.sleep(0.05)
        assert not lives()
        served._transport.resume_reading()
        await net.until(lives)


def test_starting_twice_connects_once(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        peer = net.peer(listener.port)
        peer.start()
        peer.start()
        net.ends.call(peer, ECHO)
        assert await peer.wait_connected(5.0)
        peer.start()
        await asyncio.sleep(0.05)
        assert listener.counts["admitted"] == 1


def test_peer_rejects_another_member_at_the_same_address(on_net: Any) -> None:
    """Ports are used again: who listens there now may be another member, with other data."""

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(identity=dataclasses.replace(IDENTITY, server_id=b"another1"))
        peer = net.peer(listener.port, server_id=IDENTITY.server_id)
        peer.start()
        await net.until(lambda: listener.counts["admitted"] >= 2)
        assert not peer.connected and "another member" in str(peer.problem)
        listener.identity = IDENTITY
        assert await peer.wait_connected(5.0)


def test_peer_retries_a_connection_lost_right_after_the_handshake(on_net: Any) -> None:
    """Garbage right behind the welcome: the peer is told of a connection that has ended already."""

    @on_net
    async def _(net: Any) -> None:
        def spoil_the_first(connection: Any) -> None:
            if listener.counts["admitted"] == 1:
                connection._transport.write(b"x" * 12)

        listener = await net.listen(on_open=spoil_the_first)
        peer = net.peer(listener.port)
        peer.start()
        await net.until(lambda: peer.connected)
        net.ends.call(peer, ECHO, 1)
        await net.until(net.ends.complete)
        assert net.ends.all() == [[1]] and listener.counts["admitted"] == 2


def test_peer_reconnects_at_once_to_a_new_address(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        old, new = await net.listen(), await net.listen()
        peer = net.peer(
            old.port, Options(backoff_first_s=5.0, backoff_most_s=5.0), **listening(log)
        )
        peer.start()
        await net.until(lambda: peer.connected)
        net.ends.call(peer, SILENT)
        await asyncio.sleep(0.01)
        peer.set_address(("127.0.0.1", new.port))
        assert not peer.connected and net.ends.all() == [Failure.LOST]
        await net.until(lambda: peer.connected, 4.0)
        assert log == ["up", "down: the member moved to another address", "up"]
        await net.until(lambda: not old.connections and len(new.connections) == 1)
        peer.set_address(("127.0.0.1", new.port))
        assert peer.connected, "the same address changes nothing"


def test_new_address_interrupts_a_connect_attempt_and_a_backoff(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        async def mute(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read()
            writer.close()

        server = await asyncio.start_server(mute, "127.0.0.1", 0)
        net.closing.append(server.close)
        new = await net.listen()
        for start_s in (0.02, 0.3):
            options = Options(connect_s=0.1, backoff_first_s=9.0, backoff_most_s=9.0)
            peer = net.peer(server.sockets[0].getsockname()[1], options)
            peer.start()
            await asyncio.sleep(start_s)
            assert not peer.connected
            peer.set_address(("127.0.0.1", new.port))
            assert await peer.wait_connected(5.0)


def test_idle_peer_does_not_connect_when_its_address_changes(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        old, new = await net.listen(), await net.listen()
        peer = net.peer(old.port)
        peer.set_address(("127.0.0.1", new.port))
        await asyncio.sleep(0.05)
        assert not new.counts
        assert await peer.wait_connected(5.0) and new.counts["admitted"] == 1 and not old.counts


def test_a_closed_peer_stays_closed(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        peer = net.peer(listener.port, **listening(log))
        peer.start()
        await net.until(lambda: peer.connected)
        net.ends.call(peer, SILENT)
        peer.close()
        peer.close()
        assert not peer.connected and log == ["up", "down: closed by this side"]
        net.ends.call(peer, ECHO)
        peer.set_address(("127.0.0.1", 1))
        assert not await peer.wait_connected(0.1)
        await net.until(lambda: not listener.connections)
        assert len(net.ends.all()) == 2 and listener.counts["admitted"] == 1


def test_peer_closed_while_connecting_leaves_no_connection(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        for wait_s in (0, 0.001, 0.003):
            peer = net.peer(listener.port)
            peer.start()
            await asyncio.sleep(wait_s)
            peer.close()
        await net.until(lambda: not listener.connections and not listener.strangers)
        waiting = net.peer(1)
        waiting.start()
        await net.until(lambda: waiting.problem is not None)
        waiting.close()
        await asyncio.sleep(0.05)
        assert not waiting.connected


def test_a_refused_peer_says_why_and_keeps_trying(on_net: Any, secret: bytes) -> None:
    """The secret may be on its way to the server: rotation must not need an order."""

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(secrets=[b"o" * 32])
        peer = net.peer(listener.port)
        assert not await peer.wait_connected(0.1)
        assert isinstance(peer.problem, RefusedError)
        listener.honour([b"o" * 32, secret])
        assert await peer.wait_connected(5.0) and peer.problem is None


def test_calls_made_while_the_connection_is_lost_end_as_unsent(on_net: Any) -> None:
    """A machine above answers a lost call by another one, right inside the callback."""

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        ends: list[Any] = []
        peer = net.peer(listener.port)
        assert await peer.wait_connected(5.0)

        def again(failure: Failure) -> None:
            ends.append(failure)
            if len(ends) < 6:
                peer.call(ECHO, [], lambda *_: None, again)

        for _ in range(3):
            peer.call(SILENT, [], lambda *_: None, again)
        await asyncio.sleep(0.01)
        [served] = listener.connections
        served.abort()
        await net.until(lambda: len(ends) >= 6)
        assert ends.count(Failure.LOST) == 3 and ends.count(Failure.UNSENT) >= 3
        await net.until(lambda: peer.connected)


def test_peer_passes_its_options_to_the_connection(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        peer = net.peer(listener.port, dataclasses.replace(Options(), max_in_flight=2))
        assert await peer.wait_connected(5.0)
        for _ in range(3):
            net.ends.call(peer, ECHO)
        await net.until(net.ends.complete)
        assert net.ends.all().count(Failure.OVERLOADED) == 1


@pytest.mark.parametrize("hook", ["on_up", "on_down"])
def test_a_hook_that_raises_does_not_stop_the_peer(on_net: Any, hook: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        def broken(_: Any) -> None:
            told.append(1)
            if len(told) == 1:
                raise ValueError("a bug in a hook")

        told: list[int] = []
        listener = await net.listen()
        peer = net.peer(listener.port, **{hook: broken})
        peer.start()
        await net.until(lambda: listener.connections)
        await asyncio.sleep(0.02)
        next(iter(listener.connections)).abort()
        await net.until(lambda: listener.counts["admitted"] == 2 and peer.connected)
        assert net.faults
        net.faults.clear()


# Two that watch each other.


class Pair:
    """This side's peer, and the other side's own connection to us, by which it may ask."""

    def __init__(self, net: Any) -> None:
        self.net = net
        self.heard: list[float] = []

    async def meet(self) -> None:
        here, there = await self.net.listen(), await self.net.listen()
        self.peer = self.net.peer(there.port, BY_HAND, on_heard=self.heard.append)
        self.peer.start()
        self.other = await self.net.connect(here)
        await self.net.until(lambda: self.heard and here.connections)
        [visitor] = here.connections
        self.peer.leave_pinging(visitor)

    async def is_asked(self) -> None:
        """The other side asks, and has our answer."""
        answered: list[float] = []
        self.other.ping(answered.append)
        await self.net.until(lambda: answered)

    def asks(self) -> bool:
        """A beat of ours: do we ask?"""
        beat(self.peer)
        return bool(self.peer.connection._pings)


def test_peer_that_receives_pings_need_not_send_its_own(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        pair = Pair(net)
        await pair.meet()
        before, reading_ms = len(pair.heard), pair.peer.connection.reading_ms
        await asyncio.sleep(0.002)
        await pair.is_asked()
        assert len(pair.heard) == before + 1
        assert pair.peer.connection.reading_ms > reading_ms
        assert not pair.asks()
        assert pair.asks(), "nobody has asked since"


def test_peer_still_pings_occasionally_despite_incoming_pings(on_net: Any) -> None:
    """It may have stalled while nothing was said there, and the other side's goes on."""

    @on_net
    async def _(net: Any) -> None:
        pair = Pair(net)
        await pair.meet()
        asked = []
        for _ in range(2 * (UNTRIED + 1)):
            await pair.is_asked()
            asked.append(pair.asks())
            await net.until(lambda: pair.peer.connection.is_idle)
        assert asked == 2 * [*[False] * UNTRIED, True]


def test_incoming_ping_does_not_count_while_a_call_is_unanswered(on_net: Any) -> None:
    """Else whoever can be heard and does not hear us would never be suspected."""

    @on_net
    async def _(net: Any) -> None:
        pair = Pair(net)
        await pair.meet()
        net.ends.call(pair.peer, SILENT)
        before = len(pair.heard)
        pings = pair.peer.connection._pings
        vars(pair.peer.connection)["_on_pong"] = lambda call, fields: None
        await pair.is_asked()
        assert pings, "so we ask ourselves, at once"
        for _ in range(5):
            await pair.is_asked()
        assert len(pair.heard) == before
        for _ in range(4):  # before the first one an answer came that nobody read
            assert pair.peer.connected
            await pair.is_asked()
            beat(pair.peer)
        assert not pair.peer.connected, "silent for three pings"


def test_unsupported_address_family_is_skipped_when_connecting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`localhost` is ::1, too, where there is no IPv6."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        there = server.getsockname()
        kinds = (255, socket.AF_INET)  # nothing has the first one
        found = [(kind, socket.SOCK_STREAM, 0, "", there) for kind in kinds]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        reached = asyncio.run(runtime.connect("localhost", there[1]))
        with reached:
            assert reached.getpeername() == there
