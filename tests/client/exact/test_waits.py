"""Tests of `exact.wait` against real servers: its results, its cost, and its wake-up in faults."""

import asyncio
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest

from dynamo_ray import (
    BadRequestError,
    Client,
    ClosedError,
    KeyTooLargeError,
    OperationTimeoutError,
    UnavailableError,
)
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.exact.gc import GarbageCollector
from dynamo_ray.core.messages import long_polls
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.watches import ClientPoll
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator import server as coordinator
from dynamo_ray.server.coordinator.embedded import embedded_channel
from tests.server.joining import balanced, join
from tests.support.loopback import Loopback, Threaded, run, until

SETTINGS = Settings(partitions=2)
PROMPT_S = 0.05


@asynccontextmanager
async def serving(folder, settings=SETTINGS):
    """Yield a cluster, and the exact keys of two clients that have their own sessions."""
    async with Loopback(folder, nodes=3, settings=settings) as cluster:
        yield cluster, (await cluster.connect()).exact, (await cluster.connect()).exact


async def waiting(exact, key="k", after=0, **options):
    """Start a wait, and return its task after it has had time to end too early."""
    task = asyncio.create_task(exact.wait(key, after=after, **options))
    await asyncio.sleep(0.5)
    assert not task.done()
    return task


def requests(cluster):
    return sum(server.requests for server in cluster.coordinators.values())


async def requests_in(cluster, seconds):
    before = requests(cluster)
    await asyncio.sleep(seconds)
    return requests(cluster) - before


def watched(cluster):
    rows = [server.metrics()["dynamo_watched_keys"] for server in cluster.coordinators.values()]
    return sum(row[0][0] for row in rows)


def watched_at_nodes(cluster):
    registers = [server.node.exact.registers for server in cluster.nodes.values()]
    return sum(len(keys) for one in registers for keys in one.awaited.values())


def coordinator_in_use(cluster):
    return next(name for name, one in cluster.coordinators.items() if one.watches.machine.count)


def test_every_kind_of_write_wakes_a_client_that_waits_on_the_key(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (_, exact, writer):
            seen = []
            for change in (
                lambda: writer.put("k", b"1"),
                lambda: writer.add("k"),
                lambda: writer.renew("k", 100),
                lambda: writer.delete("k"),
                lambda: writer.put("k", b"again"),
            ):
                task = await waiting(exact, after=seen[-1].version if seen else 0)
                await change()
                seen.append(await asyncio.wait_for(task, PROMPT_S))
            assert [one.value for one in seen] == [b"1", b"2", b"2", None, b"again"]
            # A caller that missed the delete gets the latest state at once.
            assert await exact.wait("k", after=seen[0].version) == seen[-1]

    run(scenario())


@pytest.mark.extended
def test_wait_for_a_key_change_is_not_ended_by_writes_that_change_nothing(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (_, exact, writer):
            task = await waiting(exact, timeout_s=15)  # longer than times.timeout_max_s
            began = runtime.monotonic()
            await writer.delete("k")
            await asyncio.gather(writer.put("k", b"", if_version=7), return_exceptions=True)
            with pytest.raises(OperationTimeoutError, match="after version 0 in 15 s") as late:
                await task
            assert not late.value.maybe_applied
            assert runtime.monotonic() - began == pytest.approx(14.5, abs=0.01)

    run(scenario())


@pytest.mark.extended
def test_expiry_ends_a_wait_on_time_without_polling(tmp_path, monkeypatch):
    monkeypatch.setattr(GarbageCollector, "_step", lambda *_: [])  # it may lag behind

    async def scenario():
        async with serving(tmp_path) as (cluster, exact, writer):
            began = runtime.monotonic()
            task = await waiting(exact, after=(await writer.put("k", b"", ttl_s=8)).version)
            before = requests(cluster)
            assert not (await asyncio.wait_for(task, 10)).found
            assert 8.16 < runtime.monotonic() - began < 8.16 + PROMPT_S
            assert requests(cluster) - before <= 2

    run(scenario())


def test_wait_refuses_an_invalid_version_timeout_or_key(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (_, exact, _):
            for after, timeout_s in ((None, 1), (-1, 1), (0, 0), (0, float("nan")), (0, "1")):
                with pytest.raises(BadRequestError, match=r"after|timeout_s"):
                    await exact.wait("k", after=after, timeout_s=timeout_s)
            with pytest.raises(KeyTooLargeError):
                await exact.wait("k" * 2000, after=0)

    run(scenario())


@pytest.mark.extended
def test_waiting_on_unchanged_keys_sends_no_requests_and_cancelling_removes_the_watches(tmp_path):
    async def scenario():
        few = Settings(partitions=2, limits=Limits(in_flight=16))
        async with serving(tmp_path, few) as (cluster, exact, writer):
            keys = [f"k{i % 1200}" for i in range(2400)]
            tasks = [asyncio.create_task(exact.wait(key, after=0)) for key in keys]
            await until(lambda: watched_at_nodes(cluster) == 3 * 1200)
            assert watched(cluster) == 1200
            assert await requests_in(cluster, 12) == 0
            servers = cluster.coordinators.values()
            assert not any(server.in_flight for server in servers)
            peers = [peer for server in servers for peer in server.peers.values()]
            await until(lambda: all(peer.connection.is_idle for peer in peers), 0.5)
            await writer.put("k7", b"v")
            await asyncio.sleep(PROMPT_S)
            assert [i for i, task in enumerate(tasks) if task.done()] == [7, 1207]
            for task in tasks:
                task.cancel()
            await asyncio.sleep(0.1)
            assert watched(cluster) == watched_at_nodes(cluster) == 0

    run(scenario())


@pytest.mark.extended
def test_watches_of_a_client_that_vanished_are_dropped(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (cluster, _, _):
            client = await cluster.connect()
            task = await waiting(client.exact)
            client.session.close()
            await until(lambda: not watched(cluster) and not watched_at_nodes(cluster), 13)
            task.cancel()

    run(scenario())


async def owner_is_killed(cluster):
    await cluster.kill_node(cluster.owners_of(b"k")[0])


async def owners_restart_in_turn(cluster):
    for name in tuple(cluster.nodes):
        await cluster.kill_node(name)
        await cluster.start_all()


async def everything_restarts(cluster):
    await cluster.kill_all()
    await asyncio.sleep(3)
    for name in ("n1", "n2", "n3"):
        await cluster.start_node(name)
    await cluster.start_all()
    await asyncio.sleep(6)  # the clients look for the new addresses


async def coordinator_is_killed(cluster):
    await cluster.kill_coordinator(coordinator_in_use(cluster))


async def coordinator_stops(cluster):
    began = runtime.monotonic()
    await cluster.end_coordinator(coordinator_in_use(cluster))
    assert runtime.monotonic() - began < 2 * coordinator.GRACE_S


async def coordinator_hangs(cluster):
    cluster.hang(coordinator_in_use(cluster))
    await asyncio.sleep(long_polls.POLL_TIMEOUT_S)


async def all_slots_move(cluster):
    for name in ("n1", "n2", "n3"):
        await join(cluster, f"new-{name}")
        cluster.nodes[name].weigh(0.0)
    await asyncio.sleep(1)
    await balanced(cluster)


@pytest.mark.extended
@pytest.mark.parametrize(
    "fault",
    [
        owner_is_killed,
        owners_restart_in_turn,
        everything_restarts,
        coordinator_is_killed,
        coordinator_stops,
        coordinator_hangs,
        all_slots_move,
    ],
)
def test_wait_for_a_key_change_recovers_from_a_fault_without_continuous_polling(tmp_path, fault):
    async def scenario():
        async with serving(tmp_path) as (cluster, exact, writer):
            task = await waiting(exact, after=(await writer.put("k", b"old")).version)
            await fault(cluster)
            await asyncio.sleep(2.5)
            assert await requests_in(cluster, 3) == 0
            await writer.put("k", b"new")
            assert (await asyncio.wait_for(task, PROMPT_S)).value == b"new"

    run(scenario())


@pytest.mark.extended
def test_wait_for_an_absent_key_survives_the_transfer_of_its_partition(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (cluster, exact, writer):
            task = await waiting(exact)
            await all_slots_move(cluster)
            await writer.put("k", b"v")
            assert (await asyncio.wait_for(task, 1.1)).found

    run(scenario())


def test_change_between_the_read_and_the_watch_is_not_missed(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (cluster, _, writer):
            client = await cluster.connect()
            client._shared.waits._machine._retry_at = runtime.monotonic() + 1
            task = await waiting(client.exact)
            await writer.put("k", b"v")
            assert not watched(cluster) and not task.done()
            assert (await asyncio.wait_for(task, 0.5 + PROMPT_S)).found

    run(scenario())


def test_long_poll_does_not_block_if_it_arrives_as_a_ray_actor_call(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (cluster, _, _):
            poll, replies = ClientPoll(bytes(16), 1, True, [b"k"], [0]), []
            cluster.coordinators["c1"].submit(poll.KIND, [0, *to_fields(poll)], replies.append)
            assert [reply.pause_ms for reply in replies] == [200] and watched(cluster) == 1

    run(scenario())


def test_wait_for_a_key_change_returns_even_if_just_one_replica_reports_the_write(tmp_path):
    """The coordinator hears of the write from one owner only, because the other one then hangs."""

    async def scenario():
        async with serving(tmp_path) as (cluster, exact, writer):
            task = await waiting(exact)
            _, second, third = (cluster.nodes[name] for name in cluster.owners_of(b"k"))
            second.node.exact.registers.awaited.clear()  # its notice does not get out
            third.node.exact.registers.awaited.clear()  # it misses the write
            await writer.put("k", b"v")
            cluster.hang(second.record.name)
            assert (await asyncio.wait_for(task, SETTINGS.times.suspect_s + 0.5)).found

    run(scenario())


@pytest.mark.extended
def test_wait_for_a_key_change_does_not_poll_even_if_a_replica_is_stale(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (cluster, exact, writer):
            stale = cluster.owners_of(b"k")[2]
            await writer.put("k", b"old")
            await cluster.kill_node(stale)
            written = await writer.put("k", b"newer")
            await cluster.start_all()
            task = await waiting(exact, after=written.version)
            assert await requests_in(cluster, 3) == 0
            await writer.put("k", b"newest")
            assert (await asyncio.wait_for(task, PROMPT_S)).value == b"newest"

    run(scenario())


def test_wait_with_a_tiny_timeout_raises_a_timeout_error_not_unavailable(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (_, exact, _):
            with pytest.raises(OperationTimeoutError, match="not seen to change after version 0"):
                await exact.wait("k", after=0, timeout_s=1e-6)

    run(scenario())


def test_wait_raises_unavailable_at_its_timeout_if_most_replicas_are_down(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (cluster, exact, _):
            task = await waiting(exact, timeout_s=6)
            for name in ("n1", "n2"):
                await cluster.kill_node(name)
            assert await requests_in(cluster, 5) < 40
            with pytest.raises(UnavailableError):
                await task

    run(scenario())


@pytest.mark.extended
def test_wait_polls_slowly_if_the_cluster_has_no_memory_for_its_watch(tmp_path, monkeypatch):
    monkeypatch.setattr(long_polls, "MAX_BYTES", long_polls.ENTRY_BYTES + 1)

    async def scenario():
        async with serving(tmp_path) as (cluster, exact, writer):
            task = await waiting(exact)
            await asyncio.sleep(3)
            assert 3 <= await requests_in(cluster, 5) <= 6 and not watched(cluster)
            await writer.put("k", b"v")
            assert (await asyncio.wait_for(task, 1.1)).found

    run(scenario())


def test_client_with_an_embedded_coordinator_can_wait_for_a_key_change(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (cluster, _, writer):
            channel = await embedded_channel(cluster.config, cluster.secrets, cluster.view())
            session = Session([], None, {"here": channel})
            await session.open(1)
            async with AsyncClient(session) as client:
                task = await waiting(client.with_options(trace=print).exact)
                await writer.put("k", b"v")
                assert (await asyncio.wait_for(task, PROMPT_S)).found

    run(scenario())


def test_closing_a_client_promptly_ends_its_key_watches_but_not_other_clients_watches(tmp_path):
    async def scenario():
        async with serving(tmp_path) as (cluster, _, writer):
            one, other = [(await cluster.connect())._share() for _ in range(2)]
            closed, kept = await waiting(one.exact), await waiting(other.exact)
            await asyncio.wait_for(one.close(), PROMPT_S)
            with pytest.raises(ClosedError):
                await asyncio.wait_for(closed, PROMPT_S)
            await writer.put("k", b"v")
            assert (await asyncio.wait_for(kept, PROMPT_S)).found

    run(scenario())


# ---- the blocking client, in real time


@pytest.fixture
def blocking(tmp_path):
    with Threaded(tmp_path, nodes=3, coordinators=1, settings=SETTINGS) as threaded:

        async def opened():
            session = Session(threaded.cluster.addresses, threaded.cluster.credentials)
            await session.open(10)
            return AsyncClient(session).with_options(timeout_s=10)

        with ThreadPoolExecutor(1) as threads, Client(opened) as client:
            yield threaded.cluster, client, threads


def eventually(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.extended
def test_other_threads_still_use_the_fast_path_during_a_blocking_wait(blocking):
    cluster, client, threads = blocking
    waited = threads.submit(client.exact.wait, "k", after=0, timeout_s=7200)
    eventually(lambda: watched(cluster))

    def has_socket():
        client.get("other")
        sender = client._direct().requests.sender
        return sender is not None and sender.has_socket

    if module() is not None:
        eventually(has_socket)
    client.exact.put("k", b"v")
    assert waited.result(30).value == b"v"
    assert client.exact.renew("k", 5).version > waited.result().version


@pytest.mark.extended
def test_blocking_wait_is_ended_by_ctrl_c_or_by_closing_the_client(blocking):
    cluster, client, threads = blocking

    def interrupt():
        eventually(lambda: watched(cluster))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        threads.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.exact.wait("k", after=0, timeout_s=60)
    finally:
        signal.signal(signal.SIGUSR1, before)
    eventually(lambda: not watched(cluster))
    waited = threads.submit(client.exact.wait, "k", after=0)
    eventually(lambda: watched(cluster))
    eventually(lambda: not client._process_client().background.has_calls)  # or close would wait
    client.close(wait_s=120)
    assert isinstance(waited.exception(30), ClosedError)
