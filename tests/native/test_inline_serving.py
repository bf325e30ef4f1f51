"""Tests of requests that C code serves while a member's event loop waits, most on real sockets."""

import asyncio
import errno
import os
import random
import socket
import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from itertools import count

import pytest
import uvloop

from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.coordination.exact_requests import ExactRequests
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Mint, Minted, Refused
from dynamo_ray.core.node.fast_path import FastPathHooks
from dynamo_ray.core.replica.forest import MerkleForest
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.tickets import tickets_from
from dynamo_ray.core.versions.version import decode
from dynamo_ray.native import has_poller
from dynamo_ray.server.coordinator.late_requests import LateRequests
from dynamo_ray.server.node import server as nodes
from dynamo_ray.server.node.fast_path import NodeFastPath
from dynamo_ray.storage.frames import SEGMENT_BYTES
from dynamo_ray.storage.log import Log
from dynamo_ray.wire import connections
from dynamo_ray.wire.event_loop import InlineLoop, new_event_loop
from dynamo_ray.wire.frames import PING, FrameReader, pack
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import peer_credentials
from tests.core.histories import ticket
from tests.native.inline_servers import _plain_disks as _plain_disks  # a fixture
from tests.native.inline_servers import counting, file_size_limit
from tests.support.loopback import HOST, Loopback, until
from tests.support.loopback import run as run_in_virtual_time
from tests.support.loopback import run_for_real as run

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not has_poller(), reason="needs epoll and C code"),
]
WRITTEN = Settings(durability="written")  # the C code appends only if no fsync must follow
SINGLE = replace(WRITTEN, n=1, r=1, w=1, partitions=4)
MINT_MS = 2000
TICKETS = count(1)


def inline_server():
    return asyncio.get_running_loop().inline_server


def states_of(node):
    return {key: state for states in node.node.replica.maps for key, state in states.items()}


class Peer:
    """A connection to one node, on which a test sends mints and fetches."""

    @classmethod
    async def of(cls, cluster):
        peer = cls()
        peer.node = cluster.nodes["n1"]
        credentials = peer_credentials(cluster.secrets[0], cluster.config.cluster_id)
        peer.connection = await connect(HOST, peer.node.record.port, credentials)
        await peer.mint(b"first", b"creates the log's segment")
        return peer

    async def ask(self, message):
        epoch = self.node.ring.epochs[message.partitions[0]]
        fields = self.connection.remote_expiry(MINT_MS), epoch, *to_fields(message)
        return from_fields(*await self.connection.request(message.KIND, fields, 20))

    async def mint(self, key, value):
        return await self.ask(mint_of(key, value))

    async def fetch(self, key):
        return await self.ask(Fetch([key], [partition_of(key, 4)]))


def put_id():
    return int(time.time() * 1000).to_bytes(6, "big") + os.urandom(10)


def mint_of(key, value):
    """Return a put whose ticket lets it replace all earlier ones."""
    ids = [put_id() + ticket(next(TICKETS))]
    return Mint([key], [partition_of(key, 4)], [value], [CONCURRENT], ids, [0])


def test_event_loop_is_uvloop_when_the_c_extension_is_disabled(monkeypatch):
    loops = [new_event_loop()]
    monkeypatch.setenv("DYNAMO_RAY_NATIVE", "0")
    loops.append(new_event_loop())
    assert [type(loop) for loop in loops] == [InlineLoop, uvloop.Loop]
    for loop in loops:
        loop.close()


def test_linearizable_writes_use_the_c_fast_path_until_their_concurrency_limit_is_reached(
    tmp_path, monkeypatch
):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client, coordinator = await cluster.connect(), cluster.coordinators["c1"]
            limit = coordinator.exact_requests._limit
            with counting(monkeypatch, ExactRequests, "_count_begun") as in_python:
                assert [await client.exact.add("sum") for _ in range(40)] == [*range(1, 41)]
                assert len(in_python) < 20
                in_python.clear()
                limit.in_progress += limit.size
                assert [await client.exact.add("sum") for _ in range(5)] == [*range(41, 46)]
                assert len(in_python) >= 5

    run(scenario())


def test_requests_served_in_c_are_counted_logged_and_recovered(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=WRITTEN) as cluster:
            client, coordinator = await cluster.connect(), cluster.coordinators["c1"]
            await client.put("warm-up", b"", w=3)
            before = coordinator.requests
            with (
                counting(monkeypatch, Log, "append") as appends,
                counting(monkeypatch, Coordinator, "on_begun") as reported,
            ):
                for number in range(300):
                    written = await client.put(b"%d" % (number % 100), b"%d" % number, w=3)
                    found = await client.get(b"%d" % (number % 100), r=3)
                    assert (found.value, found.context) == (b"%d" % number, written.context)
            assert len(appends) < 450 and len(reported) < 300, "most need no Python"
            assert coordinator.requests - before == 900
            assert coordinator.coordinator.missed.reads == 300
            assert coordinator.in_flight == coordinator.coordinator._limit.in_progress == 0
            assert coordinator._fast_path.stats()[0][0] == 300
            held = {name: states_of(node) for name, node in cluster.nodes.items()}
            for name, node in cluster.nodes.items():
                size = sum(len(key) + len(state) for key, state in held[name].items())
                assert node.status()["bytes"] == size
                await until(lambda node=node: not node.log.wants_sync)
                assert node.storage.store._ready._synced == node.storage.store.position
            await cluster.kill_all()
            await cluster.start_all()
            assert {name: states_of(node) for name, node in cluster.nodes.items()} == held
            assert not any(node.storage.recovery["notes"] for node in cluster.nodes.values())

    run(scenario())


def test_tickets_keep_growing_while_c_and_python_take_turns(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer, tickets = await Peer.of(cluster), []
            fetch = Fetch([b"first"], [partition_of(b"first", 4)], only_clocks=True)
            with counting(monkeypatch, Replica, "on_fetch") as in_python:
                for _ in range(50):
                    tickets.append((await peer.ask(fetch)).ticket)
                    tickets.append(peer.node.node.replica.dots.next_tickets(1))
            assert tickets == tickets_from(tickets[0], 100) and len(in_python) < 25

    run(scenario())


def test_c_code_writes_the_same_log_as_python(tmp_path, monkeypatch):
    """Python encodes the records of the returned states again, at the same place in a new log."""

    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer, rng = await Peer.of(cluster), random.Random(1)
            log = peer.node.storage.store._ready
            file, size, position = tmp_path / "n1" / log._path, log._size, log.position
            with counting(monkeypatch, Log, "append") as appends:
                keys = [b"%d" % rng.randrange(30) for _ in range(200)]
                minted = [await peer.mint(key, rng.randbytes(rng.randrange(300))) for key in keys]
            # The node's first tick writes to the log of the exact keys, at any time.
            assert [record for to, record, *_ in appends if to is log] == []
            written = file.read_bytes()
            os.truncate(file, size)
            log._size, log.position, log._native = size, position, None
            for key, one in zip(keys, minted, strict=True):
                log.append(nodes.Persist(0, [partition_of(key, 4)], [key], one.states, ()))
            assert file.read_bytes() == written

    run(scenario())


def test_put_is_refused_and_rolled_back_after_a_partial_log_write(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer = await Peer.of(cluster)
            (state,) = (await peer.mint(b"key", b"kept")).states
            file = tmp_path / "n1" / peer.node.storage.store._ready._path
            size = file.stat().st_size
            with file_size_limit(size + 100):
                refused = await peer.mint(b"key", b"lost")
            assert isinstance(refused, Refused) and refused.code == Code.READ_ONLY
            assert file.stat().st_size == size
            assert (await peer.fetch(b"key")).states == [state]
            await until(lambda: peer.node.node.replica.dots.begun)
            assert isinstance(await peer.mint(b"other", b"later"), Minted)
            held = states_of(peer.node)
            await cluster.kill_node("n1")
            restarted = await cluster.start_node("n1", first_start=False)
            assert states_of(restarted) == held and not restarted.storage.recovery["notes"]

    run(scenario())


def test_replies_from_c_reveal_no_write_before_it_is_durable(tmp_path, monkeypatch):
    """At durability `synced`, a mint and a read of its key both wait for the fsync."""

    async def scenario():
        settings = replace(SINGLE, durability="synced")
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=settings) as cluster:
            peer = await Peer.of(cluster)
            with peer.node.storage._sync_lock:
                mint = asyncio.create_task(peer.mint(b"key", b"value"))
                await until(lambda: b"key" in states_of(peer.node))
                fetch = asyncio.create_task(peer.fetch(b"key"))
                assert isinstance(await peer.fetch(b"first"), Fetched)
                await asyncio.sleep(0.05)
                assert not mint.done() and not fetch.done()
            assert (await mint).states == (await fetch).states

    run(scenario())


@pytest.mark.parametrize("limit", ["segment", "put ids", "memory check"])
def test_c_server_loop_returns_control_to_python_when_the_node_reaches_a_storage_limit(
    tmp_path, monkeypatch, limit
):
    """Ten connections each send a mint, and the node reads all of them after one wait."""

    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peers = [await Peer.of(cluster) for _ in range(10)]
            node = peers[0].node
            await asyncio.sleep(0.05)
            monkeypatch.setattr(node, "on_tick", lambda: None)
            if limit == "segment":
                node.storage.store._ready._segment_bytes = SEGMENT_BYTES + 1
            elif limit == "put ids":
                node.node.replica.puts.limit(4)
            else:
                node.housekeeping._trusted_bytes = 1
            with counting(monkeypatch, FastPathHooks, "on_inline_logged") as logged:
                await asyncio.gather(*(peer.mint(b"first", b"value") for peer in peers))
            assert len(logged[0][1].keys) <= 2

    run(scenario())


def test_replies_arrive_whole_and_in_order_despite_a_full_socket_buffer(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer = await Peer.of(cluster)
            (state,) = (await peer.mint(b"key", os.urandom(15_000))).states
            peer.connection._transport.pause_reading()
            (there,) = peer.node.listener.connections
            fetches = []
            while not there._transport.get_write_buffer_size() or len(fetches) % 50:
                fetches.append(asyncio.create_task(peer.fetch(b"key")))
                await asyncio.sleep(0)
            peer.connection._transport.resume_reading()
            assert {one.states[0] for one in await asyncio.gather(*fetches)} == {state}

    run(scenario())


def test_requests_beyond_the_fast_paths_limit_wait_in_the_queue(tmp_path):
    """Time is virtual, because Python takes over a request that has waited for MAX_BACKLOG_S."""

    async def scenario():
        settings = Settings(limits=Limits(in_flight=4))
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=settings) as cluster:
            clients = [await cluster.connect() for _ in range(12)]
            for client in clients:
                await client.get("key")
            path, most = cluster.coordinators["c1"]._fast_path, []
            for name in cluster.nodes:
                cluster.hang(name)
            gets = [asyncio.create_task(client.get("key")) for client in clients]
            for _ in range(20):
                await asyncio.sleep(0.001)
                most.append(path._compiled.unanswered)
            assert (max(most), path._compiled.waiting) == (4, 8)
            for get in gets:
                get.cancel()

    run_in_virtual_time(scenario())


def test_error_while_serving_in_c_closes_only_its_connection(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            failing, other = await Peer.of(cluster), await Peer.of(cluster)
            errors = []
            asyncio.get_running_loop().set_exception_handler(lambda _, one: errors.append(one))
            with monkeypatch.context() as patch:
                patch.setattr(NodeFastPath, "lend", lambda self: 1 / 0)
                with pytest.raises(Exception, match=r"lost|closed"):
                    await failing.fetch(b"first")
            assert [type(one["exception"]) for one in errors] == [ZeroDivisionError]
            assert isinstance(await other.fetch(b"first"), Fetched)

    run(scenario())


def test_timers_fire_under_a_continuous_stream_of_requests(tmp_path):
    """A process sends fetches without pause, and none of them needs Python."""

    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer = await Peer.of(cluster)
            transport = peer.connection._transport
            transport.pause_reading()
            epoch, partition = peer.node.ring.epochs[0], 0
            frame = pack((1001, Fetch.KIND, 0, epoch, [b"key"], [partition]))
            fd = transport.get_extra_info("socket").fileno()
            flood = await asyncio.create_subprocess_exec(
                sys.executable, "-c", FLOOD, str(fd), frame.hex(), pass_fds=[fd]
            )
            try:
                before = inline_server().chunks, inline_server().ends
                await until(lambda: inline_server().chunks > before[0] + 5000, 30)
                assert inline_server().ends - before[1] < 2500
                assert flood.returncode is None
            finally:
                flood.kill()
                await flood.wait()

    run(scenario())


FLOOD = """
import os, select, sys
fd, frame = int(sys.argv[1]), bytes.fromhex(sys.argv[2])
while os.write(fd, frame) and select.select([fd], [], [], 30)[0] and os.read(fd, 4096):
    pass
"""


def test_event_loop_keeps_no_reference_to_closed_connections(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            for _ in range(20):
                (await Peer.of(cluster)).connection.abort()
            await until(lambda: not asyncio.get_running_loop()._connections, 20)

    run(scenario())


def test_node_out_of_file_descriptors_defers_new_connections_without_errors(tmp_path, monkeypatch):
    refused = []

    def refuse(listening):
        # A real limit would also hit the files that the node writes in the background.
        refused.append(listening)
        raise OSError(errno.EMFILE, "Too many open files")

    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer, errors = await Peer.of(cluster), []
            asyncio.get_running_loop().set_exception_handler(lambda _, one: errors.append(one))
            with socket.create_connection((HOST, peer.node.record.port)):
                with monkeypatch.context() as patch:
                    patch.setattr(socket.socket, "accept", refuse)
                    await until(lambda: refused, 20)
                    for _ in range(50):
                        assert isinstance(await peer.fetch(b"first"), Fetched)
                assert errors == [] and len(refused) < 25
                await until(lambda: peer.node.listener.strangers, 20)

    run(scenario())


def test_closing_a_connection_with_unsent_data_causes_no_later_error(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "_LINGER_S", 0.5)

    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer, errors = await Peer.of(cluster), []
            asyncio.get_running_loop().set_exception_handler(lambda _, one: errors.append(one))
            while not peer.connection._transport.get_write_buffer_size():
                peer.connection.send(PING, [bytes(100_000)])
                peer.connection.flush()
            peer.connection.close()
            await asyncio.sleep(0.6)
            assert errors == []

    run(scenario())


def test_log_append_retried_after_a_partial_write_survives_a_kill(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer = await Peer.of(cluster)
            file = tmp_path / "n1" / peer.node.storage.store._ready._path
            with ExitStack() as full:
                full.enter_context(file_size_limit(file.stat().st_size + 100))
                take_back = Log.take_back
                monkeypatch.setattr(
                    Log, "take_back", lambda *args: full.close() or take_back(*args)
                )
                (state,) = (await peer.mint(b"key", b"value")).states
            await cluster.kill_node("n1")
            restarted = await cluster.start_node("n1", first_start=False)
            assert states_of(restarted)[b"key"] == state and not restarted.storage.recovery["notes"]

    run(scenario())


def test_writes_served_in_c_reach_the_merkle_trees(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peers = [await Peer.of(cluster) for _ in range(5)]
            replica = peers[0].node.node.replica

            async def branches(forest):
                for partition in range(4):
                    while not forest.is_ready(partition):
                        forest.on_tick()
                return [forest.branches(partition) for partition in range(4)]

            for number in range(
                8
            ):  # several connections, so that the inline server logs several frames
                keys = [b"%d" % (number * at) for at in range(5)]
                await asyncio.gather(*map(Peer.mint, peers, keys, keys, strict=False))
                assert await branches(replica.forest) == await branches(MerkleForest(replica.maps))

    run(scenario())


def test_only_large_requests_update_the_adaptive_concurrency_limit(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=SINGLE) as cluster:
            client, limit = await cluster.connect(), cluster.coordinators["c1"].coordinator._limit
            for keys, adapts in ((100, False), (200, True)):
                await client.get_many([b"%d" % number for number in range(keys)])
                assert bool(limit._throughput) == adapts

    run(scenario())


@pytest.mark.parametrize("size", [1000, 5000])
def test_continuously_overlapping_requests_stay_on_the_fast_path(tmp_path, size):
    """Their gets are batched, so replies are large although no single value is."""

    async def scenario():
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client, rng = await cluster.connect(), random.Random(size)

            async def caller(key):
                for _ in range(20):
                    await asyncio.sleep(rng.random() * 0.002)
                    await client.put(key, bytes(size), (await client.get(key)).context)

            await asyncio.gather(*(caller(b"%d" % number) for number in range(32)))
            fast = dict(cluster.coordinators["c1"].metrics()["dynamo_fast_path_operations_total"])
            assert min(fast["get"], fast["put"]) > 20 * 32 / 2

    run(scenario())


def exchange_in_pieces(peer, key, values, pause_s):
    """Mint each value with a blocking socket, in writes that end inside frames. Return the replies.

    This runs in a thread, because the event loop would end inline serving for each write.
    """
    reader, replies = FrameReader(), []
    epoch = peer.node.ring.epochs[partition_of(key, 4)]
    frames = []
    for number, value in enumerate(values):
        mint = mint_of(key, value)
        expires_ms = peer.connection.remote_expiry(10_000)
        frames.append(pack((1001 + 2 * number, Mint.KIND, expires_ms, epoch, *to_fields(mint))))
    with socket.socket(fileno=os.dup(peer.connection._fd)) as plain:
        plain.settimeout(20)
        for small, large in zip(frames[::2], frames[1::2], strict=True):
            for piece in (small + large[:50], large[50:60], large[60:-1], large[-1:]):
                plain.sendall(piece)
                time.sleep(pause_s)
        while len(replies) < len(values):
            replies += [one for one in reader.feed(plain.recv(1 << 20)) if one[1] != PING]
    return replies


@pytest.mark.parametrize("pause_s", [0.001, 0.05], ids=["within a tick", "across ticks"])
def test_frames_that_take_several_reads_arrive_whole_and_in_order(tmp_path, monkeypatch, pause_s):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer = await Peer.of(cluster)
            peer.connection._transport.pause_reading()
            (there,) = peer.node.listener.connections
            values = [os.urandom(size) for size in (5, 300_000, 70, SINGLE.limits.value_bytes) * 5]
            with counting(monkeypatch, there, "data_received") as in_python:
                replies = await asyncio.to_thread(exchange_in_pieces, peer, b"key", values, pause_s)
            versions = [decode(reply[2][0]).versions[0] for reply in replies]
            assert [one.payload for one in versions] == values
            assert [one.dot.counter for one in versions] == list(range(1, len(values) + 1))
            if pause_s > 0.01:
                assert in_python, "a tick ends inline serving in the middle of a frame"

    run(scenario())


def test_frame_that_takes_several_reads_is_put_together_in_c(tmp_path, monkeypatch):
    """A tick passes an incomplete frame to Python, so the test retries until one sees no tick."""

    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer = await Peer.of(cluster)
            peer.connection._transport.pause_reading()
            (there,) = peer.node.listener.connections
            for attempt in range(200):
                key, values = b"%d" % attempt, [b"small", os.urandom(300_000)]
                with counting(monkeypatch, there, "data_received") as in_python:
                    replies = await asyncio.to_thread(exchange_in_pieces, peer, key, values, 0.001)
                assert [decode(reply[2][0]).versions[0].payload for reply in replies] == values
                if not in_python:
                    return
            pytest.fail("every large frame was passed to Python")

    run(scenario())


def test_damaged_frame_that_takes_several_reads_closes_its_connection(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            peer = await Peer.of(cluster)
            (there,) = peer.node.listener.connections
            frame = pack((1001, Mint.KIND, bytes(1_000_000)))
            peer.connection._transport.write(frame[:-1] + b"!")
            await until(lambda: there.fault is not None)
            assert list(states_of(peer.node)) == [b"first"]

    run(scenario())


def test_postponed_timer_does_not_end_inline_serving_or_delay_other_timers():
    async def scenario():
        loop, events, selects = asyncio.get_running_loop(), [], []
        usual, fired = loop._waits.select, loop.create_future()
        loop._waits.select = lambda timeout: selects.append(timeout) or usual(timeout)

        def postponed():
            events.append("postponed")
            return None if len(events) > 30 else loop.time() + 0.002

        loop.call_unless_postponed(loop.time(), postponed, lambda: fired.set_result(None))
        loop.call_unless_postponed(loop.time(), lambda: None, events.clear).cancel()
        loop.call_later(0.01, events.append, "other")
        await fired
        assert len(events) == 31 and events.index("other") < 10
        assert len(selects) < 10 and not loop._waits.timers

    with asyncio.Runner(loop_factory=InlineLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 30))


def test_timer_that_steady_puts_have_postponed_still_finds_a_late_one(tmp_path, monkeypatch):
    settings = replace(Settings(), times=replace(Settings().times, suspect_s=30.0))

    async def scenario():
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=settings) as cluster:
            client = await cluster.connect()
            hedging = cluster.coordinators["c1"].coordinator.hedging
            with counting(monkeypatch, LateRequests, "_postponed") as calls:
                while len(calls) < 3:
                    await client.put(b"key", b"old")
            await until(lambda: not hedging.slow)
            before = hedging.hedged_writes
            cluster.hang(cluster.owners_of(b"key")[0])
            with counting(monkeypatch, LateRequests, "_fall_back") as found:
                await client.put(b"key", b"new", timeout_s=10)
            assert found and hedging.hedged_writes > before

    run(scenario())
