"""Tests of encrypted connections that C code uses: in the event loop and in caller threads."""

import asyncio
import os
import socket
import time

import pytest

from dynamo_ray.client.transport import single_requests
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.messages import Fetch, PutDone
from dynamo_ray.native import has_poller
from dynamo_ray.wire.frames import pack
from dynamo_ray.wire.tls import ciphers
from dynamo_ray.wire.tls.encryption import ENVIRONMENT
from tests.client.blocking import test_caller_io as caller_io
from tests.client.blocking import test_direct as direct
from tests.client.blocking import test_threads as in_threads
from tests.client.blocking.scripted import Setup, wait
from tests.client.transport.scripted import PUT_DONE
from tests.native import test_inline_serving as inline_serving
from tests.native.inline_servers import _plain_disks  # noqa: F401  # a fixture
from tests.support.loopback import Loopback, Threaded, until
from tests.support.loopback import run_for_real as run
from tests.wire.tls.test_ciphers import damaged, needs_native

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not has_poller(), reason="needs epoll and C code"),
]


@pytest.fixture
def encrypted(folder, monkeypatch):
    monkeypatch.setenv(ENVIRONMENT, str(folder))


@pytest.fixture
def python_cipher(monkeypatch):
    monkeypatch.setattr(ciphers, "native_cipher", lambda tls: None)


def records_of(connection, plain):
    return connection._transport.cipher.encrypt(plain)


@pytest.mark.usefixtures("encrypted")
class TestInlineServing:
    @pytest.fixture(autouse=True, params=[pytest.param("native", marks=needs_native), "Python"])
    def _cipher(self, request):
        if request.param == "Python":
            request.getfixturevalue("python_cipher")

    @pytest.fixture
    def with_peer(self, tmp_path):
        """Return a decorator that runs an async test body with a connection to one node."""

        async def scenario(test):
            async with Loopback(
                tmp_path, nodes=1, coordinators=0, settings=inline_serving.SINGLE
            ) as one:
                peer = await inline_serving.Peer.of(one)
                (there,) = peer.node.listener.connections
                await asyncio.wait_for(test(peer, there), 20)

        return lambda test: run(scenario(test))

    def test_coordinator_and_nodes_serve_encrypted_requests_in_c(self, tmp_path):
        async def scenario():
            async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
                client, chunks = await cluster.connect(), inline_serving.inline_server().chunks
                for number in range(30):
                    await client.put(b"key", b"%d" % number, w=3)
                    assert (await client.get(b"key", r=3)).value == b"%d" % number
                assert inline_serving.inline_server().chunks > chunks + 200

        run(scenario())

    def test_c_fast_path_handles_causal_contexts_siblings_and_large_values_over_tls(self, tmp_path):
        async def scenario():
            async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
                client = await cluster.connect(w=3, r=3)
                for size in (10, 40_000, 900_000, 900_000):
                    context = (await client.get(b"key")).context
                    values = {os.urandom(size), os.urandom(size)}
                    for value in values:
                        await client.put(b"key", value, context)
                    assert set((await client.get(b"key")).values) == values
                metrics = cluster.coordinators["c1"].metrics()
                assert dict(metrics["dynamo_fast_path_operations_total"])["put"] > 4, "a large one"

        run(scenario())

    def test_replies_survive_a_short_write_inside_a_tls_record(self, with_peer, monkeypatch):
        @with_peer
        async def _(peer, there):
            (state,) = (await peer.mint(b"key", os.urandom(15_000))).states
            there._transport.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16
            )
            peer.connection._transport.pause_reading()
            fetches = []
            with inline_serving.counting(monkeypatch, there, "_write_unsent") as rests:
                while not rests or len(fetches) % 10:
                    fetches.append(asyncio.create_task(peer.fetch(b"key")))
                    await asyncio.sleep(0.001)
            peer.connection._transport.resume_reading()
            assert {one.states[0] for one in await asyncio.gather(*fetches)} == {state}

    def test_request_may_arrive_in_pieces(self, with_peer):
        @with_peer
        async def _(peer, there):
            held, connection = [], peer.connection
            connection._write = lambda frame: held.append(records_of(connection, frame))
            fetch = asyncio.create_task(peer.fetch(b"first"))
            await until(lambda: held)
            chunks, (record,) = inline_serving.inline_server().chunks, held
            for piece in (record[:3], record[3:20], record[20:-1], record[-1:]):
                connection._transport.write_records(piece)
                await asyncio.sleep(0.005)
            assert (await fetch).states == [inline_serving.states_of(peer.node)[b"first"]]
            assert inline_serving.inline_server().chunks == chunks + 1

    @pytest.mark.parametrize("follows_a_request", [False, True])
    def test_damaged_record_closes_the_connection(self, with_peer, follows_a_request):
        @with_peer
        async def _(peer, there):
            connection, partition = peer.connection, partition_of(b"first", 4)
            head = connection.remote_expiry(2000), peer.node.ring.epochs[partition]
            frame = pack((99, Fetch.KIND, *head, *to_fields(Fetch([b"first"], [partition]))))
            if follows_a_request:  # Python handles this one, and sends no reply
                valid = records_of(connection, pack((0, 100)))
                there._handler = lambda *_: None
            else:
                valid = b""
            connection._transport.write_records(valid + damaged(records_of(connection, frame)))
            await until(lambda: not connection.connected)
            assert "TLS failed" in there.closed_by and connection.late_replies == 0


@needs_native
class TestBlockingClient:
    @pytest.fixture
    def setup(self, request, folder):
        made = Setup(getattr(request, "param", 1000), str(folder))
        made.borrow()
        yield made
        made.close()

    test_no_event_loop = staticmethod(direct.test_single_blocking_operations_bypass_the_event_loop)
    test_close_notify = staticmethod(
        direct.test_caller_thread_sends_nothing_on_a_connection_that_has_closed
    )
    test_signal = staticmethod(direct.test_signal_handler_may_use_the_client_while_the_caller_waits)
    test_fork = staticmethod(direct.test_forked_child_does_not_use_the_connection_of_its_parent)
    test_takeovers = staticmethod(
        direct.test_each_thread_gets_its_own_replies_when_threads_compete_for_one_connection
    )

    @pytest.mark.parametrize("cut", [3, -1])
    @pytest.mark.parametrize("is_reclaimed", [False, True])
    def test_put_succeeds_if_the_tls_record_of_its_reply_arrives_in_pieces(
        self, setup, cut, is_reclaimed
    ):
        one, sender = setup.coordinator, setup.requests.sender

        def answer(message):
            frame = pack((one.call, PUT_DONE.KIND, *to_fields(PUT_DONE)))
            record = records_of(one.connection, frame)
            one.connection._transport.write_records(record[:cut])
            time.sleep(0.02)
            if is_reclaimed:
                setup.inner.background.soon(setup.requests.reclaim)
                wait(lambda: not sender.has_socket)
            one.connection._transport.write_records(record[cut:])

        one.answer = answer
        assert setup.client.put("key", b"value").context == b"context"
        assert len(one.asked) == 1

    def test_large_reply_is_read_intact_if_a_tls_record_spans_two_socket_reads(self, setup):
        one, context, size = setup.coordinator, os.urandom(60_000), ciphers.RECORD_BYTES

        def answer(message):
            frame = pack((one.call, PutDone.KIND, *to_fields(PutDone([context]))))
            first = records_of(one.connection, frame[:size])
            pieces = (frame[at : at + 1000] for at in range(size, len(frame), 1000))
            rest = b"".join(records_of(one.connection, piece) for piece in pieces)
            one.connection._transport.write_records(first[:-1])
            time.sleep(0.02)
            one.connection._transport.write_records(first[-1:] + rest)

        one.answer = answer
        assert setup.client.put("key", b"value").context == context

    def test_put_is_retried_at_once_after_a_damaged_reply(self, setup, monkeypatch):
        monkeypatch.setattr(single_requests, "MAX_PATIENCE_S", 1000)
        one = setup.coordinator

        def damage(message):
            one.answer = lambda message: PUT_DONE
            frame = pack((one.call, PUT_DONE.KIND, *to_fields(PUT_DONE)))
            one.connection._transport.write_records(damaged(records_of(one.connection, frame)))

        one.answer = damage
        assert setup.client.put("key", b"value").context == b"context"
        first, second = one.asked
        assert first.put_ids == second.put_ids and second.options.again


@needs_native
class TestSeveralThreads:
    @pytest.fixture
    def threads(self, folder, monkeypatch):
        with in_threads.patient_threads(monkeypatch, str(folder)) as made:
            yield made

    test_own_replies = staticmethod(
        in_threads.test_each_thread_returns_when_its_own_reply_arrives_without_the_event_loop
    )
    test_pieces = staticmethod(
        in_threads.test_replies_may_arrive_together_and_end_in_a_part_of_the_next
    )
    test_unusual_reply = staticmethod(
        in_threads.test_unusual_reply_for_one_thread_loses_and_repeats_no_other_operation
    )


@needs_native
class TestCallerThreads:
    @pytest.fixture
    def setup(self, tmp_path, encrypted):
        with Threaded(tmp_path, nodes=3, coordinators=0) as threaded:
            made = caller_io.Setup(threaded)
            with made.client:
                yield made

    test_no_event_loop = staticmethod(
        caller_io.test_most_blocking_calls_bypass_the_event_loop_and_all_appear_in_request_counts
    )

    def test_blocking_calls_succeed_if_the_event_loop_takes_over_the_socket_midway(self, setup):
        for number in range(200):
            written = setup.client.put("key", b"%d" % number)
            loop = setup.inner.background.loop
            loop.call_soon_threadsafe(
                loop.call_later, 0.001, int
            )  # ends a later call's inline serving
            assert setup.client.get("key").context == written.context


@pytest.mark.usefixtures("python_cipher")
class TestPythonCipher:
    """PythonCipher releases the GIL, so the loop could reclaim the connection during a call."""

    def test_blocking_call_does_no_socket_io_itself_if_tls_runs_in_python(self, folder):
        setup = Setup(1000, str(folder))
        try:
            setup.coordinator.answer = lambda message: PUT_DONE
            for _ in range(30):
                assert setup.client.put("key", b"").context and not setup.has_socket
        finally:
            setup.close()

    def test_event_loop_handles_blocking_calls_if_tls_runs_in_python(
        self, tmp_path, encrypted, monkeypatch
    ):
        monkeypatch.setattr(caller_io, "wait", lambda condition: None)
        with Threaded(tmp_path, nodes=3, coordinators=0) as threaded:
            setup = caller_io.Setup(threaded)
            with setup.client:
                assert all(setup.adopted(setup.client.get, "key") for _ in range(20))
