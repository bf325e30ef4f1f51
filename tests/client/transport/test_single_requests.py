"""Tests that single operations behave alike on a client's fast path (`Sender`) and slow path."""

import asyncio
import contextlib
import json
import random
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport import failover, single_requests
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.session import Session
from dynamo_ray.client.transport.single_requests import POLL_S
from dynamo_ray.core.client.attempts import MAX_PATIENCE_S, Attempt
from dynamo_ray.core.client.timeouts import DefaultTimeout
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.exact import ExactDone
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Code,
    Failure,
    GetDone,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.errors import KeyTooLargeError, OperationTimeoutError, ValueTooLargeError
from dynamo_ray.native import module
from dynamo_ray.server.coordinator import embedded_restarts
from dynamo_ray.server.coordinator.embedded import EmbeddedChannel, embedded_channel
from dynamo_ray.server.coordinator.embedded_restarts import EmbeddedCoordinator
from dynamo_ray.wire.frames import HEADER_BYTES, pack
from dynamo_ray.wire.handshake import Identity
from dynamo_ray.wire.keys import client_credentials, client_token
from dynamo_ray.wire.listener import ListenerConfig, serve
from dynamo_ray.wire.options import ignore
from dynamo_ray.wire.peers import Hooks, Peer
from tests.client.scripted import READ_CONTEXT, TICKET
from tests.client.transport.scripted import CONFIG, PUT_DONE, SECRET, Coordinator
from tests.core.client.test_coordinators import client_at
from tests.server.coordinator.test_embedded_restarts import start_at_new_ports
from tests.support.loopback import Loopback, until
from tests.support.loopback import run_for_real as run

pytestmark = pytest.mark.extended

needs_fast_path = pytest.mark.skipif(module() is None, reason="the fast path is not built")
ways = pytest.mark.parametrize("is_fast", [True, False], ids=["fast path", "slow path"])


@contextlib.asynccontextmanager
async def connected(is_fast: bool) -> AsyncIterator[tuple[Coordinator, AsyncClient]]:
    """Yield a fake coordinator and a client, which uses the fast path if `is_fast`."""
    one = Coordinator()
    identity = Identity(CONFIG.cluster_id, b"c" * 8, bytes(14))
    listener = await serve("127.0.0.1", 0, one.handle, config=ListenerConfig(identity, [SECRET]))
    session: Session
    peer = Peer(
        ("127.0.0.1", listener.port),
        client_credentials(client_token(SECRET)),
        rng=random.Random(),
        hooks=Hooks(on_down=lambda reason: session._on_down(reason)),
    )
    session = Session([], None, {"c1": peer}, opens=lambda record: peer)
    session._learn_config(json.dumps(CONFIG.to_dict()))
    assert await peer.wait_connected(5)
    client = AsyncClient(session)
    if not is_fast:
        client._shared.traffic.on_busy = ignore
    await client.put("before", b"value")
    assert (client._shared.single_requests.sender is not None) == is_fast
    one.asked.clear()
    try:
        yield one, client
    finally:
        await client.close(0)
        await listener.close()


def one_connection(client: AsyncClient) -> Any:
    (channel,) = client.session.channels.values()
    return channel.connection


def run_scenario(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    asyncio.run(asyncio.wait_for(scenario(), 20))


@needs_fast_path
def test_client_sends_the_first_of_20_concurrent_increments_alone_and_batches_the_rest() -> None:
    def done(message: Any) -> ExactDone:
        zeros = [0] * len(message.keys)
        return ExactDone(zeros, zeros, message.values, zeros)

    async def scenario() -> None:
        async with connected(True) as (one, client):
            one.answer, sender = done, client._shared.single_requests.sender
            adding = asyncio.gather(*(client.exact.add("key", n) for n in range(20)))
            await asyncio.sleep(0)
            assert sender.waiting == 1
            assert await adding == [*range(20)]
            assert [len(message.keys) for message in one.asked] == [1, 19]

    run_scenario(scenario)


@ways
def test_put_and_get_send_expected_requests(is_fast: bool) -> None:
    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            assert (await client.put("clé", b"value")).context == b"context"
            assert (await client.with_options(w=3, strict=True).put(b"key", b"")).context
            one.answer = lambda message: GetDone([None], [b"seal"], True)
            found = await client.get("key", r=1)
            assert (await client.get("key")).degraded and found.degraded
            puts, gets = one.asked[:2], one.asked[2:]
            assert [(put.keys, put.values, put.options) for put in puts] == [
                (["clé".encode()], [b"value"], RequestOptions(0, False)),
                ([b"key"], [b""], RequestOptions(3, True)),
            ]
            assert puts[0].put_ids != puts[1].put_ids
            assert one.reads[-2:] == [ClientClocks(put.keys, put.options) for put in puts]
            assert {(*put.contexts, put.put_ids[0][16:]) for put in puts} == {
                (READ_CONTEXT, TICKET)
            }
            assert gets == [ClientGet([b"key"], RequestOptions(1, False)), ClientGet([b"key"])]

    run_scenario(scenario)


@needs_fast_path
@ways
def test_put_is_retried_with_the_same_put_id_after_an_overload_error(is_fast: bool) -> None:
    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            replies = [Refused(Code.OVERLOADED, "busy"), Refused(Code.OVERLOADED, "busy"), PUT_DONE]
            one.answer = lambda message: replies.pop(0)
            assert (await client.put("key", b"value")).context == b"context"
            assert len({put.put_ids[0] for put in one.asked}) == 1 and not replies

    run_scenario(scenario)


@needs_fast_path
@ways
def test_failure_in_reply_raises_matching_error(is_fast: bool) -> None:
    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            one.answer = lambda message: PutDone([None], [Failure(0, Code.KEY_SIZE, 8, 9)])
            with pytest.raises(KeyTooLargeError):
                await client.put("key", b"value")

    run_scenario(scenario)


@needs_fast_path
@ways
def test_operation_above_the_frame_limit_is_refused_and_keeps_the_connection(is_fast: bool) -> None:
    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            connection = one_connection(client)
            too_long = bytes(connection.max_frame_bytes)
            with pytest.raises(ValueTooLargeError):
                await client.put("key", too_long)
            with pytest.raises(KeyTooLargeError):
                await client.get(too_long)
            assert connection.connected and not one.asked

    run_scenario(scenario)


@needs_fast_path
@ways
def test_put_is_retried_with_same_id_after_connection_loss(
    is_fast: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The retry happens at once, without waiting for the periodic check for late replies."""
    monkeypatch.setattr(single_requests, "POLL_S", 1000)

    async def scenario() -> None:
        async with connected(is_fast) as (one, client):

            def lose(message: Any) -> None:
                one.answer = lambda message: PUT_DONE
                one.connection.abort()

            one.answer = lose
            assert (await client.put("key", b"value")).context == b"context"
            first, *again = one.asked
            assert again and {put.put_ids[0] for put in again} == {first.put_ids[0]}
            one.answer = lambda message: one.connection.abort()
            with pytest.raises(OperationTimeoutError) as caught:
                await client.put("key", b"value")
            assert caught.value.maybe_applied

    run_scenario(scenario)


@needs_fast_path
@ways
def test_put_waits_for_a_slow_reply_but_times_out_if_none_comes(is_fast: bool) -> None:
    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            one.answer = lambda message: None
            slow = asyncio.create_task(client.put("key", b"value"))
            await asyncio.sleep(MAX_PATIENCE_S + 4 * POLL_S)
            assert not slow.done() and len(one.asked) == 1
            one.connection.reply(one.call, PUT_DONE.KIND, to_fields(PUT_DONE))
            assert (await slow).context == b"context"
            with pytest.raises(OperationTimeoutError):
                await client.put("key", b"value")

    run_scenario(scenario)


@needs_fast_path
@ways
def test_timeout_is_extended_while_replies_are_slow(
    is_fast: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "LATE_REPLY_S", 0.0)

    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            client._shared.traffic._window._patience_s = 3 * client.timeout_s
            one.answer = lambda message: None
            put = asyncio.create_task(client.put("key", b"value"))
            await asyncio.sleep(client.timeout_s + MAX_PATIENCE_S + 4 * POLL_S)
            assert len(one.asked) == 1
            one.connection.reply(one.call, PUT_DONE.KIND, to_fields(PUT_DONE))
            assert (await put).context == b"context"

    run_scenario(scenario)


@needs_fast_path
def test_c_request_sender_uses_the_adaptive_timeout_unless_the_caller_sets_a_timeout() -> None:
    async def scenario() -> None:
        async with connected(is_fast=True) as (one, client):
            line, named = client._shared, client.with_options(timeout_s=client.timeout_s)
            connection = one_connection(client)
            vars(connection)["open_now"] = lambda: (connection._calls.last, 1000)
            line.traffic.timeouts.default_s = lambda now: 7.0
            line.single_requests._on_busy(False)
            one.expires_ms.clear()
            # With a context, a put is one request. After a read, less of its timeout is left.
            await client.put("key", b"value", b"seen")
            await named.put("key", b"value", b"seen")
            assert one.expires_ms == [8000, 3000]

    run_scenario(scenario)


@needs_fast_path
def test_fast_path_closes_when_idle_and_reopens_even_if_overload_raised_request_timeouts() -> None:
    async def scenario() -> None:
        async with connected(is_fast=True) as (_, client):
            line = client._shared
            line.traffic._window._patience_s = 1000.0
            line.single_requests._on_busy(False)
            assert line.single_requests.sender.default_s > 2.0
            await client.put("key", b"value")
            await until(lambda: line.single_requests.sender is None)
            await client.put("key", b"value")
            assert line.single_requests.sender is not None

    run_scenario(scenario)


@needs_fast_path
@ways
def test_departing_coordinator_still_answers_pending_put(is_fast: bool) -> None:
    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            (channel,) = client.session.channels.values()
            one.answer = lambda message: None
            put = asyncio.create_task(client.put("key", b"value"))
            await until(lambda: one.asked)
            client.session.channels.follow(View())
            one.connection.reply(one.call, PUT_DONE.KIND, to_fields(PUT_DONE))
            assert (await put).context == b"context" and len(one.asked) == 1
            await until(lambda: not channel.connected)

    run_scenario(scenario)


@needs_fast_path
@ways
def test_cancelled_put_does_not_disturb_next_one(is_fast: bool) -> None:
    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            one.answer = lambda message: None
            before = len(one.asked)
            gone = asyncio.create_task(client.put("key", b"value"))
            await until(lambda: len(one.asked) > before)
            gone.cancel()
            one.answer = lambda message: PUT_DONE
            assert (await client.put("key", b"value")).context == b"context"

    run_scenario(scenario)


WRITES: dict[str, Callable[[AsyncClient], Coroutine[Any, Any, Any]]] = {
    "put": lambda client: client.put("key", b"old"),
    "delete": lambda client: client.delete("key"),
    "put_many": lambda client: client.put_many({"key": b"old", "other": b"old"}),
    "traced put": lambda client: client.with_options(trace=ignore).put("key", b"old"),
    "exact put": lambda client: client.exact.put("key", b"old"),
    "exact delete": lambda client: client.exact.delete("key"),
}


@needs_fast_path
@ways
@pytest.mark.parametrize("name", WRITES)
def test_cancelled_write_is_not_resent(is_fast: bool, name: str) -> None:
    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            one.answer = lambda message: None
            gone = asyncio.create_task(WRITES[name](client))
            await until(lambda: bool(one.asked))
            call, one.answer = one.call, lambda message: PUT_DONE
            gone.cancel()
            await client.put("key", b"new")
            one.connection.reply(call, Refused.KIND, to_fields(Refused(Code.NOT_READY, "leaving")))
            await client.put("after", b"the refusal has arrived")
            await client._shared.session.drain(5)
            assert len(one.asked) == 3

    run_scenario(scenario)


@needs_fast_path
def test_fast_path_put_is_retried_even_if_the_clock_of_the_event_loop_is_ahead() -> None:
    """An event loop's clock may count the time in suspend, which `time.monotonic` omits."""

    class Ahead(asyncio.SelectorEventLoop):
        def time(self) -> float:
            return super().time() + 3600

    async def scenario() -> None:
        async with connected(is_fast=True) as (one, client):
            answers = [Refused(Code.OVERLOADED, "busy"), PUT_DONE]
            one.answer = lambda message: answers.pop(0)
            assert (await client.put("key", b"value", timeout_s=10)).context == b"context"

    with asyncio.Runner(loop_factory=Ahead) as runner:
        runner.run(scenario())


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_cancelled_close_still_closes_the_connections(is_abandoned: bool) -> None:
    """`close` waits for a put, or for its request if the put's caller has gone."""

    async def scenario() -> None:
        async with connected(is_fast=False) as (one, client):
            one.answer = lambda message: None
            put = asyncio.create_task(client.put("key", b"value"))
            await until(lambda: one.asked)
            if is_abandoned:
                put.cancel()
            closing = asyncio.create_task(client.close(60))
            await until(lambda: client._in_flight.closed)
            closing.cancel()
            await asyncio.wait([closing])
            assert closing.cancelled() and not client.session.is_connected
            await asyncio.gather(put, return_exceptions=True)

    run_scenario(scenario)


@needs_fast_path
def test_first_of_many_concurrent_puts_is_sent_alone_and_the_rest_in_one_batch() -> None:
    async def scenario() -> None:
        async with connected(is_fast=True) as (one, client):
            one.answer = lambda message: PutDone([b"context"] * len(message.keys))
            for _ in range(20):
                await asyncio.gather(*(client.put(b"%d" % i, b"value") for i in range(50)))
            assert [len(message.keys) for message in one.reads[1:]] == [1, 49] * 20
            assert {len(message.keys) for message in one.asked} <= {1, 49, 50}
            assert len(one.asked) <= 40, "the writes of two reads may share a request"

    run_scenario(scenario)


@needs_fast_path
@ways
def test_puts_of_concurrent_tasks_stay_batched_when_each_task_puts_repeatedly(
    is_fast: bool,
) -> None:
    async def scenario() -> None:
        async with connected(is_fast) as (one, client):
            one.answer = lambda message: PutDone([b"context"] * len(message.keys))

            async def keep_putting(key: bytes) -> None:
                for _ in range(5):
                    await client.put(key, b"value")

            callers = [keep_putting(b"%d" % i) for i in range(10)]
            await asyncio.gather(client.put(b"first", b"value"), *callers)
            assert [len(message.keys) for message in one.reads[1:]] == [1] + [10] * 5
            assert [len(message.keys) for message in one.asked] in ([1] + [10] * 5, [11] + [10] * 4)
            assert (client._shared.single_requests.sender is not None) == is_fast

    run_scenario(scenario)


@needs_fast_path
def test_fast_path_put_from_another_event_loop_raises_and_sends_nothing() -> None:
    async def scenario() -> None:
        async with connected(is_fast=True) as (one, client):

            async def strange() -> None:
                await client.put("key", b"value")

            with pytest.raises(Exception, match="another event loop"):
                await asyncio.to_thread(asyncio.run, strange())
            assert not one.asked

    run_scenario(scenario)


class FakeConnection:
    """A fake connection that records the last frame sent by the fast path."""

    def __init__(self) -> None:
        self.frame = b""

    def open_now(self) -> tuple[int, int]:
        return 7, 1000

    def send_now(self, frame: bytes, call: int) -> None:
        self.frame = frame
        assert call == 9


@needs_fast_path
def test_fast_path_encodes_and_decodes_exactly_like_python() -> None:
    """Truncated and corrupted replies are either skipped or decoded as Python decodes them."""

    async def scenario() -> None:
        rng, line, odd = random.Random(3), FakeConnection(), []
        loop, compiled = asyncio.get_running_loop(), module()
        on_odd = lambda: odd.append(sender.detach())  # noqa: E731
        sender = compiled.Sender(line, loop, time.monotonic, ignore, on_odd)
        sender.default_s, sender.is_open, sender.life_s = 3.0, True, 10.0
        good = 0
        for _ in range(20_000):
            timeout_s = rng.choice((DefaultTimeout(2.0), 1.0))
            request = RequestOptions(rng.choice((0, 3, 200)), rng.random() < 0.5)
            options = BatchOptions(timeout_s, request)
            key, is_put = rng.randbytes(rng.choice((1, 16, 300))), rng.random() < 0.5
            value, context = rng.choice((b"", b"value", None)), rng.choice((b"", b"c"))
            row: Any = (key, value, context, b"i" * rng.choice((16, 32)), rng.choice((0, 70_000)))
            read, kind_of_read = rng.choice((((key,), ClientGet), ((key, None), ClientClocks)))
            message: Any = kind_of_read((key,), request)
            reply: Any = GetDone([rng.choice((None, b"state"))], [b"seal"], rng.random() < 0.5)
            if is_put:
                columns = tuple((item,) for item in row)
                message, reply = ClientPut(*columns, request), PutDone([b"context"])
            future = sender.submit(row if is_put else read, options)
            assert line.frame == pack(
                (9, message.KIND, 4000 if timeout_s == 2.0 else 2000, *to_fields(message))
            )
            payload = bytearray(pack((9, reply.KIND, *to_fields(reply)))[HEADER_BYTES:])
            if rng.random() < 0.2:
                del payload[rng.randint(0, len(payload)) :]
            for _ in range(rng.choice((0, 0, 1, 3)) if payload else 0):
                payload[rng.randrange(len(payload))] = rng.randrange(256)
            if sender.take(payload):
                good += 1
                call, kind, *fields = msgpack.unpackb(payload)
                read = from_fields(kind, fields)
                assert (call, kind, list(read.failures)) == (9, reply.KIND, [])
                wanted = (
                    read.contexts[0] if is_put else (read.states[0], read.macs[0], read.degraded)
                )
                assert future.result() == wanted
            else:
                assert not future.done()
                sender.end(line)
                assert sender.detach() or odd.pop()
        assert 5000 < good < 15_000

    run_scenario(scenario)


@needs_fast_path
def test_client_sends_requests_through_the_c_extension_to_a_coordinator_in_its_own_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(single_requests, "POLL_S", 1000)  # a poll resets the latencies

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            channel = await embedded_channel(cluster.config, cluster.secrets, cluster.view())
            client = AsyncClient(Session([], None, {"here": channel}))
            await client.session.open(5.0)
            await client.put("key", b"first")
            sender = client._shared.single_requests.sender
            written = await client.put("key", b"second")
            with pytest.raises(KeyTooLargeError):
                await client.put(b"k" * 5000, b"value")
            found = await client.get("key")
            assert (found.value, found.context) == (b"second", written.context)
            assert sender.latencies()[0] == 4, "expected all but the first read on the fast path"
            fairness = channel._server.coordinator._fairness
            assert not fairness.is_shared(channel.connection, time.monotonic()), "not one client"
            await client.close()

    run(scenario())


@needs_fast_path
def test_embedded_coordinator_reconnects_after_cluster_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(embedded_restarts, "POLL_S", 0.05)

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=0) as cluster:

            async def here() -> EmbeddedChannel:
                return await embedded_channel(cluster.config, cluster.secrets, cluster.view())

            is_back = asyncio.Event()

            async def found() -> EmbeddedChannel:
                await is_back.wait()
                return await here()

            place = EmbeddedCoordinator(await here(), found)
            client = AsyncClient(Session([], None, {"here": place}))
            await client.session.open(5.0)
            await client.put("key", b"value")
            before = place.connection
            assert client._shared.single_requests.sender is before.interceptor
            await cluster.stop_all()
            await until(lambda: place._looking)
            await start_at_new_ports(cluster, place._server.view)
            is_back.set()
            await until(lambda: place.connection is not before)
            assert (await client.get("key")).value == b"value"
            assert place.connection._server.requests == 1
            await client.close()

    run(scenario())


@needs_fast_path
def test_fast_path_keeps_an_operation_pending_if_resolving_its_future_raises() -> None:

    def fail() -> None:
        raise MemoryError

    future = SimpleNamespace(done=fail)
    connection = SimpleNamespace(open_now=lambda: (0, 5), send_now=ignore)
    loop = SimpleNamespace(create_future=lambda: future)
    sender = module().Sender(connection, loop, time.monotonic, ignore, ignore)
    sender.is_open = True
    assert sender.submit((b"key", b"value", b"", bytes(16), 0), BatchOptions(1.0)) is future
    with pytest.raises(MemoryError):
        sender.take(pack((2, PUT_DONE.KIND, *to_fields(PUT_DONE)))[HEADER_BYTES:])
    assert sender.detach()[3] is future


@needs_fast_path
@pytest.mark.parametrize("later", RequestOptions._field_defaults)
def test_unknown_request_option_bypasses_fast_path(later: str) -> None:
    """The C code skips options that it does not know, so adding one needs no change there."""
    connection = SimpleNamespace(open_now=lambda: (0, 5), send_now=ignore)
    loop = SimpleNamespace(create_future=SimpleNamespace)
    sender = module().Sender(connection, loop, time.monotonic, ignore, ignore)
    sender.is_open = True
    options = RequestOptions(0, False)
    assert sender.submit((b"key",), BatchOptions(1.0, options._replace(**{later: 1}))) is None
    assert sender.submit((b"key",), BatchOptions(1.0, options)) is not None


@needs_fast_path
@pytest.mark.parametrize("timeout_s", [0.005, 0.2, 0.79, DefaultTimeout(2), 9.0])
@pytest.mark.parametrize("answer_s", [0.001, 0.06, 0.5])
@pytest.mark.parametrize("size", [None, 10, 500_000])
def test_fast_path_takes_any_timeout_and_hands_over_just_when_python_would_ping(
    timeout_s, answer_s, size
):
    record, one, _ = client_at(0.002, 0.002, answer_s=answer_s)
    row = (b"key",) if size is None else (b"key", bytes(size), b"", bytes(16), 0)
    message = (ClientGet if size is None else ClientPut)(*zip(row))
    attempt = Attempt(record, one, message, 100.0, timeout_s, [0], is_first=True)
    while not attempt.pinged:
        attempt.on_wake((), now := attempt.wake_at)
    connection = SimpleNamespace(open_now=lambda: (0, 5), send_now=ignore)
    loop = SimpleNamespace(create_future=SimpleNamespace)
    sender = module().Sender(connection, loop, lambda: 100.0, ignore, ignore)
    sender.is_open, sender.default_s, sender.late_s = True, 2.0, record.ping_after_s(one)
    assert sender.submit(row, BatchOptions(timeout_s)) is not None
    assert sender.late_at == pytest.approx(now, abs=1e-9)
