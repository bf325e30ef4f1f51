"""Tests of Peer, the connection that reconnects with backoff and checks liveness with pings."""

import asyncio
import dataclasses
import socket
import time
from itertools import pairwise
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import pytest

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.process import runtime
from dynamo_ray.wire.errors import BusyError, Failure, RefusalCode, RefusedError, UnreachableError
from dynamo_ray.wire.keys import peer_credentials
from dynamo_ray.wire.options import Options
from dynamo_ray.wire.peers import JITTER, MAX_SKIPPED_PINGS, Peer
from tests.support.loopback import run as run_virtually
from tests.wire.conftest import IDENTITY, SECRET

ECHO, SILENT = 7, 8
# The ping timer never fires with these options. Tests call `beat` instead.
MANUAL_PINGS = Options(interval_s=10_000, missed_pings=3)


def beat(peer: Peer) -> None:
    peer._cancel_timer()
    peer._heartbeat()


def log_hooks(peer_log: list[Any]) -> dict[str, Any]:
    return {
        "on_up": lambda connection: peer_log.append("up"),
        "on_down": lambda reason: peer_log.append(f"down: {reason}"),
    }


def test_backoff_doubles_up_to_its_maximum_and_can_be_reset() -> None:
    backoff = Backoff(0.05, 1.0, Random(3), JITTER)
    steps = [0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0]
    for most in steps:
        assert most / 2 <= backoff.next_s() <= most
    backoff.reset()
    assert backoff.next_s() <= 0.05


def test_backoff_differs_between_peers() -> None:
    """The peers of a restarted node must not all reconnect at the same moment."""
    firsts = {Backoff(0.05, 1.0, Random(seed), JITTER).next_s() for seed in range(100)}
    assert len(firsts) == 100


@pytest.mark.extended
def test_call_on_an_unstarted_peer_fails_at_once_and_starts_connecting(on_net: Any) -> None:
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


@pytest.mark.extended
def test_peer_reconnects_when_the_server_is_back(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        peer = net.peer(listener.port, **log_hooks(log))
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


def test_reconnect_attempts_back_off(in_virtual_time: Any) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        attempts: list[float] = []
        loop = asyncio.get_running_loop()

        async def close_at_once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            attempts.append(loop.time())
            writer.close()

        server = await asyncio.start_server(close_at_once, "127.0.0.1", 0)
        net.closing.append(server.close)
        options = Options(backoff_first_s=0.02, backoff_max_s=0.16)
        peer = net.peer(server.sockets[0].getsockname()[1], options)
        peer.start()
        await net.until(lambda: len(attempts) == 7)
        gaps = [b - a for a, b in pairwise(attempts)]
        for gap, most in zip(gaps, [0.02, 0.04, 0.08, 0.16, 0.16, 0.16], strict=True):
            assert most * 0.45 <= gap <= most + 0.01
        assert not peer.connected


@pytest.mark.parametrize(
    ("error", "is_paused", "attempts"),
    [
        (UnreachableError("gone"), False, range(90, 105)),
        (UnreachableError("gone"), True, range(2)),
        (BusyError("slow"), False, range(10, 25)),
        (RefusedError(RefusalCode.BUSY, "full"), False, range(10, 25)),
    ],
)
def test_hurried_peer_tries_ten_times_a_second_but_spares_a_busy_server(
    monkeypatch, error, is_paused, attempts
):
    connect = AsyncMock(side_effect=error)
    monkeypatch.setattr("dynamo_ray.wire.peers.connect", connect)

    async def scenario():
        peer = Peer(("127.0.0.1", 1), peer_credentials(SECRET), rng=Random(1))
        peer.start()
        for step in range(1000):
            await asyncio.sleep(0.01)
            if is_paused and step % 50 == 0:
                peer.pause()
            peer.hurry()
        peer.close()

    run_virtually(scenario())
    assert connect.call_count in attempts


def test_peer_backs_off_if_the_server_drops_it_after_admission(in_virtual_time: Any) -> None:
    """The backoff is reset only after a connection has lasted a while, not on admission."""

    @in_virtual_time
    async def _(net: Any) -> None:
        listener = await net.listen(
            on_open=lambda connection: asyncio.get_running_loop().call_soon(connection.abort)
        )
        peer = net.peer(listener.port, Options(backoff_first_s=0.02, backoff_max_s=0.2))
        peer.start()
        await asyncio.sleep(0.5)
        assert listener.counts["admitted"] <= 9
        await net.until(lambda: listener.counts["admitted"] >= 2)


def test_ping_reply_updates_the_last_contact_time_the_remote_clock_and_the_rtt(
    in_virtual_time: Any,
) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        listener = await net.listen()
        heard: list[float] = []
        peer = net.peer(listener.port, on_heard=heard.append)
        peer.start()
        await net.until(lambda: len(heard) >= 1)
        first = peer.connection.remote_ms
        await net.until(lambda: len(heard) >= 3)
        assert peer.connection.remote_ms > first
        assert heard == sorted(heard) and peer.connection.heard_at == heard[-1]
        assert 0 < peer.round_trip_s < 1
        [served] = listener.connections
        assert served.remote_ms > first, "the same pings must give the server our time"


@pytest.mark.extended
def test_any_received_message_counts_as_a_sign_of_life(on_net: Any) -> None:

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        heard: list[float] = []
        peer = net.peer(listener.port, MANUAL_PINGS, on_heard=heard.append)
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


def test_peer_reconnects_after_unanswered_pings(in_virtual_time: Any) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        options = Options(interval_s=0.02, missed_pings=3, backoff_first_s=0.01, connect_s=5.0)
        peer = net.peer(listener.port, options, **log_hooks(log))
        peer.start()
        await net.until(lambda: peer.connected and peer.round_trip_s is not None)
        [served] = listener.connections
        served._transport.pause_reading()
        net.ends.call(peer, ECHO)
        await net.until(lambda: len(log) >= 3)
        assert log == ["up", "down: no response for 3 ping intervals", "up"]
        assert net.ends.all() == [Failure.LOST]


def test_longer_ping_interval_lowers_the_number_of_pings_that_a_peer_may_miss(
    in_virtual_time: Any,
) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        options = Options(interval_s=0.01, missed_pings=20, backoff_first_s=0.01, connect_s=5.0)
        peer = net.peer(listener.port, options, **log_hooks(log))
        peer.ping_every(0.04)
        assert await peer.wait_connected(5.0)
        await net.until(lambda: peer.round_trip_s is not None and listener.connections)
        [served] = listener.connections
        served._transport.pause_reading()
        await net.until(lambda: len(log) >= 2)
        assert log[1] == "down: no response for 5 ping intervals"
        peer.ping_every(1.0)
        assert peer._max_missed == 3


@pytest.mark.extended
def test_pause_of_the_local_process_does_not_make_its_connections_time_out(on_net: Any) -> None:
    """Missed pings are counted, not timed, so a long local pause counts as at most one miss."""

    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        peer = net.peer(listener.port, Options(interval_s=0.01, missed_pings=2), **log_hooks(log))
        peer.start()
        await net.until(lambda: peer.round_trip_s is not None)
        time.sleep(0.3)
        await asyncio.sleep(0.1)
        assert log == ["up"]


def test_nonconsecutive_missed_pings_do_not_close_the_connection(in_virtual_time: Any) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        log: list[Any] = []
        heard: list[float] = []
        listener = await net.listen()
        options = Options(interval_s=0.02, missed_pings=3)
        peer = net.peer(listener.port, options, on_heard=heard.append, **log_hooks(log))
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


@pytest.mark.extended
def test_connection_with_traffic_is_not_dropped_as_unresponsive(on_net: Any) -> None:
    """Replies keep a connection alive even if some ping is unanswered at every liveness check."""

    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        peer = net.peer(listener.port, MANUAL_PINGS, **log_hooks(log))
        assert await peer.wait_connected(5.0)
        await net.until(lambda: peer.round_trip_s is not None)
        peer.connection._pings[1 << 40] = (0.0, lambda at: None)  # a ping that is never answered
        for _ in range(10):
            net.ends.call(peer, ECHO)
            await net.until(net.ends.complete)
            beat(peer)
        assert log == ["up"]
        for _ in range(3):
            beat(peer)
        assert log == ["up", "down: no response for 3 ping intervals"]


@pytest.mark.extended
def test_liveness_check_fails_while_the_server_does_not_read(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        peer = net.peer(listener.port, Options(interval_s=5.0))
        assert peer.listen()(), "a disconnected peer must not be reported as unresponsive"
        assert await peer.wait_connected(5.0)
        await net.until(lambda: listener.connections and peer.round_trip_s is not None)
        is_alive = peer.listen()
        await net.until(is_alive)
        [served] = listener.connections
        served._transport.pause_reading()
        is_alive = peer.listen()
        await asyncio.sleep(0.05)
        assert not is_alive()
        served._transport.resume_reading()
        await net.until(is_alive)


@pytest.mark.extended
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


@pytest.mark.extended
def test_peer_rejects_another_member_at_the_same_address(on_net: Any) -> None:
    """Ports are reused, so a different member with different data may now listen at the address."""

    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen(identity=dataclasses.replace(IDENTITY, server_id=b"another1"))
        peer = net.peer(listener.port, server_id=IDENTITY.server_id)
        peer.start()
        await net.until(lambda: listener.counts["admitted"] >= 2)
        assert not peer.connected and "another member" in str(peer.problem)
        listener.identity = IDENTITY
        assert await peer.wait_connected(5.0)


@pytest.mark.extended
def test_peer_retries_a_connection_lost_right_after_the_handshake(on_net: Any) -> None:
    """Garbage follows the WELCOME, so the connection is already closed when the peer gets it."""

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


def test_peer_reconnects_at_once_to_a_new_address(in_virtual_time: Any) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        log: list[Any] = []
        old, new = await net.listen(), await net.listen()
        peer = net.peer(old.port, Options(backoff_first_s=5.0, backoff_max_s=5.0), **log_hooks(log))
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


@pytest.mark.extended
def test_new_address_interrupts_a_connect_attempt_and_a_backoff(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        async def never_answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read()
            writer.close()

        new = await net.listen()
        options = Options(connect_s=60.0, backoff_first_s=60.0, backoff_max_s=60.0)
        for on_connection in (never_answer, lambda reader, writer: writer.close()):
            server = await asyncio.start_server(on_connection, "127.0.0.1", 0)
            net.closing.append(server.close)
            peer = net.peer(server.sockets[0].getsockname()[1], options)
            peer.start()
            await asyncio.sleep(0.1)
            assert not peer.connected
            peer.set_address(("127.0.0.1", new.port))
            assert await peer.wait_connected(5.0)


@pytest.mark.extended
def test_idle_peer_does_not_connect_when_its_address_changes(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        old, new = await net.listen(), await net.listen()
        peer = net.peer(old.port)
        peer.set_address(("127.0.0.1", new.port))
        await asyncio.sleep(0.05)
        assert not new.counts
        assert await peer.wait_connected(5.0) and new.counts["admitted"] == 1 and not old.counts


@pytest.mark.extended
def test_a_closed_peer_stays_closed(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        log: list[Any] = []
        listener = await net.listen()
        peer = net.peer(listener.port, **log_hooks(log))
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


@pytest.mark.extended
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


def test_refused_peer_reports_the_reason_and_keeps_trying(
    in_virtual_time: Any, secret: bytes
) -> None:
    """The server may get the new secret later, since members can rotate secrets in any order."""

    @in_virtual_time
    async def _(net: Any) -> None:
        listener = await net.listen(secrets=[b"o" * 32])
        peer = net.peer(listener.port)
        assert not await peer.wait_connected(0.1)
        assert isinstance(peer.problem, RefusedError)
        listener.set_keys([b"o" * 32, secret])
        assert await peer.wait_connected(5.0) and peer.problem is None


@pytest.mark.extended
def test_calls_made_while_the_connection_is_lost_end_as_unsent(on_net: Any) -> None:
    """The failure callback of a lost call makes a new call at once, as a state machine may do."""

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


@pytest.mark.extended
def test_peer_enforces_the_configured_limit_on_calls_in_flight(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        listener = await net.listen()
        peer = net.peer(listener.port, dataclasses.replace(Options(), max_in_flight=2))
        assert await peer.wait_connected(5.0)
        for _ in range(3):
            net.ends.call(peer, ECHO)
        await net.until(net.ends.complete)
        assert net.ends.all().count(Failure.OVERLOADED) == 1


@pytest.mark.extended
@pytest.mark.parametrize("hook", ["on_up", "on_down"])
def test_peer_reconnects_even_if_a_status_callback_raises(on_net: Any, hook: str) -> None:
    @on_net
    async def _(net: Any) -> None:
        def broken(_: Any) -> None:
            hook_calls.append(1)
            if len(hook_calls) == 1:
                raise ValueError("a bug in a hook")

        hook_calls: list[int] = []
        listener = await net.listen()
        peer = net.peer(listener.port, **{hook: broken})
        peer.start()
        await net.until(lambda: listener.connections)
        await asyncio.sleep(0.02)
        next(iter(listener.connections)).abort()
        await net.until(lambda: listener.counts["admitted"] == 2 and peer.connected)
        assert net.faults
        net.faults.clear()


# ---- two members that ping each other


class Pair:
    """A local Peer for a remote member, and that member's own connection back to the local side."""

    def __init__(self, net: Any) -> None:
        self.net = net
        self.heard: list[float] = []

    async def connect_both(self) -> None:
        here, there = await self.net.listen(), await self.net.listen()
        self.peer = self.net.peer(there.port, MANUAL_PINGS, on_heard=self.heard.append)
        self.peer.start()
        self.other = await self.net.connect(here)
        await self.net.until(lambda: self.heard and here.connections)
        [visitor] = here.connections
        self.peer.delegate_pings(visitor)

    async def receive_ping(self) -> None:
        """Send a ping from the remote side and wait until the local side has answered it."""
        answered: list[float] = []
        self.other.ping(answered.append)
        await self.net.until(lambda: answered)

    def sends_ping(self) -> bool:
        """Fire the local peer's ping timer, and return whether it then has a ping in flight."""
        beat(self.peer)
        return bool(self.peer.connection._pings)


@pytest.mark.extended
def test_peer_that_receives_pings_need_not_send_its_own(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        pair = Pair(net)
        await pair.connect_both()
        before, remote_ms = len(pair.heard), pair.peer.connection.remote_ms
        await asyncio.sleep(0.002)
        await pair.receive_ping()
        assert len(pair.heard) == before + 1
        assert pair.peer.connection.remote_ms > remote_ms
        assert not pair.sends_ping()
        assert pair.sends_ping(), "no ping has arrived since the last check"


@pytest.mark.extended
def test_peer_still_pings_occasionally_despite_incoming_pings(on_net: Any) -> None:
    """The outgoing connection may have stalled while idle, even though the incoming one works."""

    @on_net
    async def _(net: Any) -> None:
        pair = Pair(net)
        await pair.connect_both()
        pinged = []
        for _ in range(2 * (MAX_SKIPPED_PINGS + 1)):
            await pair.receive_ping()
            pinged.append(pair.sends_ping())
            await net.until(lambda: pair.peer.connection.is_idle)
        assert pinged == 2 * [*[False] * MAX_SKIPPED_PINGS, True]


@pytest.mark.extended
def test_peer_that_sends_pings_but_answers_nothing_is_disconnected(on_net: Any) -> None:
    """Otherwise a member that can send to us, but not receive from us, would never be suspected."""

    @on_net
    async def _(net: Any) -> None:
        pair = Pair(net)
        await pair.connect_both()
        net.ends.call(pair.peer, SILENT)
        before = len(pair.heard)
        pings = pair.peer.connection._pings
        vars(pair.peer.connection)["_on_pong"] = lambda call, fields: None
        await pair.receive_ping()
        assert pings, "the peer must send its own ping at once"
        for _ in range(5):
            await pair.receive_ping()
        assert len(pair.heard) == before
        for _ in range(4):  # the first check still sees the ignored pong as activity
            assert pair.peer.connected
            await pair.receive_ping()
            beat(pair.peer)
        assert not pair.peer.connected, "three missed pings must close the connection"


def test_unsupported_address_family_is_skipped_when_connecting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """For example, `localhost` may resolve to ::1 on a machine without IPv6."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        there = server.getsockname()
        kinds = (255, socket.AF_INET)  # no system supports family 255
        found = [(kind, socket.SOCK_STREAM, 0, "", there) for kind in kinds]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        reached = asyncio.run(runtime.connect("localhost", there[1]))
        with reached:
            assert reached.getpeername() == there
