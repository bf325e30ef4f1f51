"""Tests of calls, replies, batching, limits and pings on a connection, mostly without sockets."""

import asyncio
from typing import Any

import pytest

from dynamo_ray.wire.errors import Failure, FrameError, FrameFault
from dynamo_ray.wire.frames import PING, pack
from dynamo_ray.wire.options import Options, ignore

ECHO, SILENT = 7, 8


def test_reply_to_a_call_reaches_its_callback_and_ends_the_call(
    on_one_loop: Any, new_pair: Any
) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        replies: list[Any] = []
        call = pair.near.call(
            ECHO, [b"v", [1, None]], lambda *reply: replies.append(reply), replies.append
        )
        pair.near.flush()
        pair.carry()
        assert replies == [(ECHO, [b"v", [1, None]])]
        assert call > 0 and pair.near.in_flight == 0


def test_both_sides_may_call_and_call_ids_do_not_collide(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        pair.near._handler = pair.far._handler
        for sender in (pair.near, pair.far):
            for n in range(5):
                net.ends.call(sender, ECHO, n)
        pair.near.flush()
        pair.far.flush()
        pair.carry()
        assert net.ends.all() == [[n] for n in (0, 1, 2, 3, 4)] * 2


def test_one_way_message_has_no_call_id_and_gets_no_reply(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        received: list[Any] = []

        def handler(connection: Any, call: int, kind: int, fields: list[Any]) -> None:
            received.append((call, kind, fields))
            connection.reply(call, kind, fields)

        pair = new_pair(handler)
        assert pair.near.send(3, [b"x"]) is None
        pair.near.flush()
        pair.far.data_received(pair.near_wire.writes.pop())
        assert received == [(0, 3, [b"x"])]
        assert pair.far_wire.writes == []


def test_messages_of_one_loop_iteration_are_sent_in_one_write(
    on_one_loop: Any, new_pair: Any
) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        for n in range(50):
            net.ends.call(pair.near, ECHO, n)
        pair.near.send(3, [])
        assert pair.near_wire.writes == []
        await asyncio.sleep(0)
        assert len(pair.near_wire.writes) == 1
        pair.far.data_received(pair.near_wire.writes.pop())
        assert len(pair.far_wire.writes) == 1, (
            "all 50 replies must be sent in one write after the chunk is handled"
        )
        pair.near.data_received(pair.far_wire.writes.pop())
        assert net.ends.all() == [[n] for n in range(50)]


def test_messages_sent_by_handlers_are_flushed_right_after_the_socket_read(
    on_one_loop: Any, new_pair: Any
) -> None:
    """A coordinator forwards a client's requests to three nodes at once, in one write per node."""

    @on_one_loop
    async def _(net: Any) -> None:
        nodes = [new_pair() for _ in range(3)]

        def ask_nodes(connection: Any, call: int, kind: int, fields: list[Any]) -> None:
            for node in nodes:
                net.ends.call(node.near, ECHO, *fields)

        client = new_pair(ask_nodes)
        for n in range(4):
            client.near.send(3, [n])
        client.near.flush()
        client.far.data_received(client.near_wire.writes.pop())
        assert [len(node.near_wire.writes) for node in nodes] == [1, 1, 1]
        for node in nodes:
            node.carry()


def test_idle_connection_sends_in_the_next_loop_iteration(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        for _ in range(3):
            net.ends.call(pair.near, ECHO)
            await asyncio.sleep(0)
            assert len(pair.near_wire.writes) == 1
            pair.carry()


@pytest.mark.extended
def test_a_late_reply_is_counted_and_ignored(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        net.ends.call(pair.near, ECHO, timeout_s=0.01)
        pair.near.flush()
        pair.now += 1
        await net.until(lambda: net.ends.complete())
        assert net.ends.all() == [Failure.TIMED_OUT]
        pair.carry()
        assert pair.near.late_replies == 1
        assert net.ends.all() == [Failure.TIMED_OUT]


@pytest.mark.extended
def test_calls_time_out_each_at_its_own_time(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        slow = net.ends.call(pair.near, SILENT, timeout_s=3.0)
        quick = net.ends.call(pair.near, SILENT, timeout_s=0.01)
        never = net.ends.call(pair.near, SILENT)
        pair.now += 0.01
        await net.until(lambda: net.ends.of[quick])
        assert not net.ends.of[slow]
        pair.now += 3.0
        pair.near._expire_calls()
        assert net.ends.of[slow] == [Failure.TIMED_OUT] and not net.ends.of[never]
        pair.near.abort()


def test_closing_a_connection_fails_each_pending_call_exactly_once(
    on_one_loop: Any, new_pair: Any
) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        for n in range(5):
            net.ends.call(pair.near, ECHO, n)
        pair.near.flush()
        pair.near.connection_lost(None)
        pair.near.connection_lost(ConnectionResetError("again"))
        pair.near.abort()
        pair.near.close()
        assert net.ends.all() == [Failure.LOST] * 5
        assert pair.closed == ["closed by the other side"]
        pair.carry()
        assert net.ends.all() == [Failure.LOST] * 5


def test_call_that_was_never_sent_ends_as_unsent(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        left = net.ends.call(pair.near, ECHO)
        pair.near.flush()
        stayed = net.ends.call(pair.near, ECHO)
        pair.near.connection_lost(ConnectionResetError("reset"))
        after = net.ends.call(pair.near, ECHO)
        assert [net.ends.of[n] for n in (left, stayed, after)] == [
            [Failure.LOST],
            [Failure.UNSENT],
            [Failure.UNSENT],
        ]
        assert pair.near.send(3, []) is Failure.UNSENT
        assert not pair.near.ping()


@pytest.mark.extended
def test_close_sends_pending_messages_first(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        pair.near.pause_writing()
        pair.near.send(3, [b"last words"])
        net.ends.call(pair.near, ECHO)
        pair.near.close()
        assert b"last words" in b"".join(pair.near_wire.writes)
        assert net.ends.all() == [Failure.LOST], "the call was sent, so it may have been received"
        assert pair.near_wire.closed and not pair.near_wire.aborted


def test_calls_in_flight_are_bounded(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(max_in_flight=3)
        for n in range(5):
            net.ends.call(pair.near, ECHO, n)
        assert net.ends.all() == [Failure.OVERLOADED] * 2
        assert pair.near.ping(), "pings do not count towards the limit"
        pair.near.flush()
        pair.carry()
        assert pair.near.round_trip_s is not None
        net.ends.call(pair.near, ECHO, 9)
        pair.near.flush()
        pair.carry()
        assert sorted(net.ends.all()[-1]) == [9]


def test_unsent_bytes_are_bounded(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(max_out_bytes=10_000)
        pair.near.pause_writing()
        pair.near_wire.stuck = 4_000
        for _ in range(3):
            net.ends.call(pair.near, ECHO, b"x" * 5_000)
        assert net.ends.all() == [Failure.OVERLOADED] * 2, "the transport's buffer must count too"
        assert pair.near.send(3, [b"x" * 5_000]) is Failure.OVERLOADED
        assert pair.near.ping()
        pair.near.resume_writing()
        pair.carry()
        assert pair.near.round_trip_s is not None


def test_send_queue_limit_applies_even_before_the_first_socket_write(
    on_one_loop: Any, new_pair: Any
) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(max_out_bytes=10_000)
        for _ in range(30):
            net.ends.call(pair.near, ECHO, b"x" * 1_000)
        assert net.ends.all() == [Failure.OVERLOADED] * 21
        pair.near.flush()
        pair.carry()


def test_empty_send_queue_accepts_one_frame_above_its_size_limit(
    on_one_loop: Any, new_pair: Any
) -> None:
    """A merged state of any size must be sendable, even if the send-buffer limit is low."""

    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(max_out_bytes=100)
        net.ends.call(pair.near, ECHO, b"x" * 5_000)
        net.ends.call(pair.near, ECHO, b"y")
        pair.near.flush()
        pair.carry()
        assert net.ends.of == {0: [[b"x" * 5_000]], 1: [Failure.OVERLOADED]}


def test_frame_over_the_receivers_limit_is_not_sent(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(max_frame_bytes=5_000)
        net.ends.call(pair.near, ECHO, b"x" * 5_000)
        assert net.ends.all() == [Failure.TOO_LONG]
        assert pair.near.send(3, [b"x" * 5_000]) is Failure.TOO_LONG
        with pytest.raises(FrameError) as caught:
            pair.far.reply(1, ECHO, [b"x" * 5_000])
        assert caught.value.fault is FrameFault.TOO_LONG
        assert pair.near.connected and pair.far.connected


def test_messages_are_held_while_the_transport_is_paused(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        pair.near.pause_writing()
        for n in range(3):
            net.ends.call(pair.near, ECHO, n)
        await asyncio.sleep(0)
        assert pair.near_wire.writes == []
        pair.near.resume_writing()
        assert len(pair.near_wire.writes) == 1
        pair.carry()


def test_message_stays_queued_if_writing_is_paused_before_the_flush(
    on_one_loop: Any, new_pair: Any
) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        net.ends.call(pair.near, ECHO)
        pair.near.pause_writing()
        await asyncio.sleep(0)
        assert pair.near_wire.writes == []
        pair.near.resume_writing()
        pair.carry()


def test_ping_overtakes_queued_messages(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        pair.near.pause_writing()
        net.ends.call(pair.near, ECHO, b"x" * 1_000)
        pair.near.ping()
        pair.near.resume_writing()
        assert pair.near_wire.writes[0].startswith(pack([3, PING, int(pair.now * 1000)]))
        pair.carry()


def test_server_stops_reading_requests_while_its_send_buffer_is_full(
    on_one_loop: Any, new_pair: Any
) -> None:
    """Replies are never dropped, so the server limits its buffer by not reading more requests."""

    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(max_out_bytes=3_000)
        pair.far.pause_writing()
        for n in range(5):
            assert pair.far_wire.reading is (n < 3)
            pair.far.reply(2 * n + 1, ECHO, [b"x" * 1_000])
        pair.far.resume_writing()
        assert pair.far_wire.reading and len(pair.far_wire.writes) == 1


def test_immediate_reply_does_not_overtake_queued_replies(on_one_loop: Any, new_pair: Any) -> None:
    """Replies sent with `reply_now` keep their order, and pause reading if the buffer is full."""

    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(max_out_bytes=3_000)
        first, second, large = b"first", b"second", bytes(2_000)
        pair.far.reply_now(first)
        assert pair.far_wire.writes == [first]
        pair.far.reply_frames(first)
        pair.far.reply_now(second)
        assert pair.far_wire.writes == [first]
        pair.far.flush()
        assert pair.far_wire.writes == [first, first + second]
        pair.far.pause_writing()
        pair.far.reply_now(large)
        assert pair.far_wire.reading
        pair.far.reply_now(large)
        assert not pair.far_wire.reading and len(pair.far_wire.writes) == 2
        pair.far.resume_writing()
        assert pair.far_wire.reading and pair.far_wire.writes[2] == large + large


def test_only_the_server_side_stops_reading_under_backpressure(
    on_one_loop: Any, new_pair: Any
) -> None:
    """If both sides stopped reading when their send buffers were full, they could deadlock."""

    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(max_out_bytes=1_000)
        pair.near.pause_writing()
        for n in range(5):
            pair.near.reply(2 * n + 2, ECHO, [b"x" * 1_000])
        assert pair.near_wire.reading


def test_stalled_connection_is_closed(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(stall_s=10_000)
        net.ends.call(pair.near, ECHO)
        pair.near.flush()
        pair.near_wire.stuck = 3
        pair.near.pause_writing()
        pair.near_wire.stuck = 2  # slow progress is not a stall
        pair.near._stall._run()  # fire the stall timer
        assert pair.near.connected
        pair.near._stall._run()
        assert not pair.near.connected
        assert "accepted no data" in pair.closed[0] and pair.near_wire.aborted
        assert net.ends.all() == [Failure.LOST]


def test_connection_whose_buffer_drains_and_refills_is_not_closed_as_stalled(
    on_one_loop: Any, new_pair: Any
) -> None:
    """The transport does not count acknowledged bytes, as on systems other than Linux."""

    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair(stall_s=10_000)
        pair.near_wire.stuck = 3
        pair.near.pause_writing()
        timer = pair.near._stall
        pair.near.resume_writing()
        pair.near.pause_writing()
        if not timer.cancelled():
            timer._run()
        assert pair.near.connected


def test_invalid_bytes_close_only_the_receiving_connection(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair, other = new_pair(), new_pair()
        net.ends.call(pair.near, SILENT)
        pair.near.flush()
        pair.near.data_received(b"HTTP/1.1 400 Bad Request")
        assert net.ends.all() == [Failure.LOST]
        assert pair.near.fault is not None and pair.near.fault.fault is FrameFault.BAD_MAGIC
        assert pair.near_wire.aborted and "invalid data" in pair.closed[0]
        assert other.near.connected


def test_error_in_a_callback_is_reported_and_other_calls_continue(
    on_one_loop: Any, new_pair: Any
) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        def handler(connection: Any, call: int, kind: int, fields: list[Any]) -> None:
            if fields[0] == 1:
                raise ValueError("a bug in the handler")
            connection.reply(call, kind, fields)

        def bad_reply(*_: Any) -> None:
            raise KeyError("a bug in a callback")

        pair = new_pair(handler)
        for n in range(3):
            net.ends.call(pair.near, ECHO, n)
        pair.near.call(ECHO, [3], bad_reply, bad_reply)
        net.ends.call(pair.near, ECHO, 4)
        pair.near.call(ECHO, [1], bad_reply, bad_reply)
        pair.near.flush()
        pair.carry()
        assert net.ends.all() == [[0], [2], [4]]
        pair.near.abort()
        assert (pair.near.callback_faults, pair.far.callback_faults) == (2, 2)
        assert [type(fault["exception"]) for fault in net.faults] == [
            ValueError,
            ValueError,
            KeyError,
            KeyError,
        ]
        net.faults.clear()


@pytest.mark.extended
def test_callback_may_send_a_request_and_close_the_connection(
    on_one_loop: Any, new_pair: Any
) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        replies: list[Any] = []

        def again(kind: int, fields: list[Any]) -> None:
            replies.append(fields)
            if fields[0] < 3:
                pair.near.call(ECHO, [fields[0] + 1], again, replies.append)
            else:
                pair.near.close()

        pair.near.call(ECHO, [0], again, replies.append)
        pair.near.call(SILENT, [0], again, replies.append)
        pair.near.flush()
        pair.carry()
        assert replies == [[0], [1], [2], [3], Failure.LOST]


@pytest.mark.extended
def test_handler_gets_no_more_messages_once_it_calls_close(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        received: list[int] = []

        def handler(connection: Any, call: int, kind: int, fields: list[Any]) -> None:
            received.append(fields[0])
            connection.close()

        pair = new_pair(handler)
        for n in range(3):
            pair.near.send(3, [n])
        pair.near.flush()
        pair.far.data_received(pair.near_wire.writes.pop())
        assert received == [0]


def test_remote_clock_is_estimated_from_pings(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        assert pair.near.remote_ms == 5_000 and pair.near.remote_expiry(300) == 5_300
        pair.now += 1.5
        assert pair.near.remote_expiry(300) == 6_800
        received: list[float] = []
        assert pair.near.ping(received.append)
        assert not pair.near.ping(received.append), "only one ping may be in flight"
        pair.near.flush()
        chunk = pair.near_wire.writes.pop()
        pair.now += 0.25
        pair.far.data_received(chunk)
        answer = pair.far_wire.writes.pop()
        pair.now += 0.25
        pair.near.data_received(answer)
        assert received == [1002.0] == [pair.near.heard_at]
        assert pair.near.round_trip_s == 0.5
        assert pair.near.remote_ms == 1_001_750, "the remote time at which the pong was sent"
        assert pair.near.remote_expiry(300) == 1_002_050 <= pair.now * 1000 + 300
        assert pair.far.remote_ms == 1_001_500, "a ping carries the sender's time"


def test_pongs_that_are_read_late_keep_a_short_deadline_in_the_future(on_one_loop, new_pair):
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        for delay_s in (0, 0.02, 0.02, 0.02):
            pair.now += 1
            pair.near.ping()
            pair.near.flush()
            pair.far.data_received(pair.near_wire.writes.pop())
            pair.now += delay_s
            pair.near.data_received(pair.far_wire.writes.pop())
            assert 0 < pair.near.remote_expiry(10) - pair.now * 1000 <= 10


def test_late_ping_reply_does_not_cause_an_overestimate_of_the_remote_clock(
    on_one_loop: Any, new_pair: Any
) -> None:
    """A pong that arrives a minute late makes the estimate of the remote time too low."""

    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        pair.near.ping()
        pair.near.flush()
        pair.far.data_received(pair.near_wire.writes.pop())
        pair.now += 60
        pair.near.data_received(pair.far_wire.writes.pop())
        assert pair.near.remote_expiry(500) < pair.now * 1000


@pytest.mark.parametrize("body", [[], [b"no number"], [True], [None]])
def test_ping_without_a_timestamp_keeps_the_remote_clock_estimate(
    on_one_loop: Any, new_pair: Any, body: list[Any]
) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        pair.far.data_received(pack([1, PING, *body]) + pack([0, PING, *body]))
        assert pair.far.remote_ms == 5_000
        assert len(pair.far_wire.writes) == 1
        pair.near.ping()
        pair.near.data_received(pack([1, PING, *body]))
        assert pair.near.remote_ms == 5_000


def test_unexpected_replies_are_counted_and_ignored(on_one_loop: Any, new_pair: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        pair = new_pair()
        pair.near.data_received(b"".join(pack([call, 5, b"x"]) for call in (1, 3, 99, 2**63 + 1)))
        assert pair.near.late_replies == 4 and pair.near.connected


def test_request_returns_the_reply_or_raises_an_error(in_virtual_time: Any) -> None:
    @in_virtual_time
    async def _(net: Any) -> None:
        connection = await net.connect(await net.listen())
        assert await connection.request(ECHO, [b"x"], 2.0) == (ECHO, [b"x"])
        with pytest.raises(Exception, match="timed out"):
            await connection.request(SILENT, [], 0.01)
        waiting = asyncio.create_task(connection.request(SILENT, []))
        await asyncio.sleep(0)
        waiting.cancel()
        lost = asyncio.create_task(connection.request(SILENT, []))
        await asyncio.sleep(0.01)
        connection.abort()
        with pytest.raises(Exception, match="lost"):
            await lost


@pytest.mark.extended
def test_large_values_and_batches_are_transferred(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        connection = await net.connect(await net.listen())
        value = bytes(range(256)) * 4096
        for n in range(8):
            net.ends.call(connection, ECHO, n, value)
        net.ends.call(connection, ECHO, [value] * 20)
        await net.until(net.ends.complete)
        assert net.ends.all() == [[n, value] for n in range(8)] + [[[value] * 20]]


@pytest.mark.extended
def test_many_calls_in_flight_each_get_their_own_reply(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        connection = await net.connect(await net.listen())
        for n in range(1000):
            net.ends.call(connection, ECHO, n, b"x" * (n % 300), timeout_s=5.0)
        await net.until(net.ends.complete)
        assert net.ends.all() == [[n, b"x" * (n % 300)] for n in range(1000)]


@pytest.mark.extended
def test_server_buffers_little_for_a_client_that_does_not_read(on_net: Any) -> None:

    @on_net
    async def _(net: Any) -> None:
        value = b"x" * 100_000
        listener = await net.listen(
            lambda connection, call, kind, _: connection.reply(call, kind, [value]),
            options=Options(max_out_bytes=1_000_000),
        )
        blocked = await net.connect(listener, max_in_flight=10_000)
        blocked._transport.pause_reading()
        for _ in range(12):
            for _ in range(50):
                blocked.call(ECHO, [], ignore, ignore)
            await asyncio.sleep(0.002)
        [served] = listener.connections
        assert served.unsent_bytes < 1_000_000 + 2 * len(value) + (2 << 20)
        healthy = await net.connect(listener)
        assert (await healthy.request(ECHO, [], 8.0))[1] == [value]
        blocked._transport.resume_reading()
        await net.until(lambda: blocked.in_flight == 0)


@pytest.mark.extended
def test_each_pending_call_fails_exactly_once_when_the_peer_aborts_the_connection(
    on_net: Any,
) -> None:
    @on_net
    async def _(net: Any) -> None:
        closed: list[Any] = []
        listener = await net.listen(on_close=lambda _, reason: closed.append(reason))
        connection = await net.connect(listener)
        for _ in range(10):
            net.ends.call(connection, SILENT)
        await net.until(lambda: listener.connections)
        await asyncio.sleep(0.02)
        next(iter(listener.connections)).abort("for the test")
        await net.until(net.ends.complete)
        assert net.ends.all() == [Failure.LOST] * 10
        assert closed == ["for the test"] and not connection.connected


@pytest.mark.extended
def test_writes_on_real_sockets_are_batched(on_net: Any) -> None:
    @on_net
    async def _(net: Any) -> None:
        connection = await net.connect(await net.listen())
        writes = count_writes(connection)
        for n in range(100):
            net.ends.call(connection, ECHO, n)
        await net.until(net.ends.complete)
        assert writes == [1]


def count_writes(connection: Any) -> list[int]:
    """Start counting the connection's writes. Return a one-element list that holds the count."""
    counted = [0]
    write = connection._write

    def counting(chunk: bytes) -> None:
        counted[0] += 1
        write(chunk)

    connection._write = counting
    return counted


class EchoesOnly:
    """A fast path that takes only ECHO. As in C, its work takes effect at `end`."""

    in_order = True

    def __init__(self, served):
        self.served, self.batch = served, []

    def begin(self, size):
        return True

    def take_frames(self, chunk):
        return 0

    def take(self, payload):
        self.batch += [("fast", payload[1])] * (payload[2] == ECHO)
        return payload[2] == ECHO

    def end(self, connection):
        self.served += self.batch
        self.batch = []


@pytest.mark.parametrize("closes", [False, True])
def test_fast_path_goes_on_in_order_after_a_declined_message(on_one_loop, new_pair, closes):
    kinds = ECHO, SILENT, ECHO, PING, ECHO, SILENT, SILENT, ECHO
    stream = b"".join(pack((2 * at + 1, kind)) for at, kind in enumerate(kinds))
    paths = "fast", "slow", "fast", "fast", "slow", "slow", "fast"
    expected = list(zip(paths, (1, 3, 5, 9, 11, 13, 15), strict=True))
    served = []

    def handler(connection, call, kind, fields):
        served.append(("slow", call))
        if closes:
            connection.abort()

    @on_one_loop
    async def _(net):
        for cut in range(len(stream)):
            served.clear()
            far = new_pair(handler).far
            far.interceptor = EchoesOnly(served)
            for chunk in stream[:cut], stream[cut:]:
                if far.connected:
                    far.data_received(chunk)
            assert served == (expected[:2] if closes else expected)
