"""Tests of a blocking client that coordinates its requests in its caller's thread."""

import asyncio
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from types import SimpleNamespace

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.blocking.client import Client
from dynamo_ray.client.results import CONCURRENT, ExactFound
from dynamo_ray.client.transport import single_requests
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.lateness import MAX_LATE_S, Lateness
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.native import has_poller
from dynamo_ray.server.coordinator.embedded import embedded_channel
from tests.client.blocking.scripted import make_callers_patient, wait
from tests.support.loopback import Threaded

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not has_poller(), reason="needs epoll and C code"),
]


class Setup:
    def __init__(self, threaded):
        self.threaded, self.cluster = threaded, threaded.cluster
        self.client = Client(self._open, coordinates=True)
        self.inner = self.client._process_client()
        self.requests = self.inner.direct.requests
        wait(lambda: self.client.put("warm-up", b"") and self.adopted(self.client.get, "key") == 0)

    async def _open(self):
        cluster = self.cluster
        channel = await embedded_channel(cluster.config, cluster.secrets, cluster.view())
        self.server = channel._server
        session = Session([], None, {"here": channel})
        await session.open(5.0)
        return AsyncClient(session)

    def adopted(self, call, *args):
        """Make a call, and return how often it waited for the background loop."""
        background, waits = self.inner.background, []
        background.result_of = lambda one: (
            waits.append(one) or type(background).result_of(background, one)
        )
        try:
            call(*args)
        finally:
            del background.result_of
        return len(waits)

    def requests_counted(self):
        async def counted():  # in the loop, as inline serving reports its requests when it ends
            return self.server.requests

        return self.inner.run(counted())

    def in_cluster(self, function, *args):
        async def call():
            result = function(*args)
            return await result if asyncio.iscoroutine(result) else result

        return self.threaded.run(call())

    def owners(self, key):
        ring = self.server.ring
        return [self.server._name(node) for node in ring.owners(partition_of(key, ring.partitions))]

    def state(self, name, key):
        return self.cluster.nodes[name].node.replica.maps[partition_of(key, 256)].get(key)


@contextmanager
def opened(folder):
    with Threaded(folder, nodes=4, coordinators=0) as threaded:
        made = Setup(threaded)
        with made.client:
            yield made


@pytest.fixture
def setup(tmp_path):
    with opened(tmp_path) as made:
        yield made


def test_most_blocking_calls_bypass_the_event_loop_and_all_appear_in_request_counts(setup):
    before, numbers = setup.requests_counted(), count()

    def waits_in_a_round():
        waits = 0
        for key in (b"%d" % number for number in range(20)):
            value, found = b"%d" % next(numbers), []
            waits += setup.adopted(setup.client.put, key, value)
            waits += setup.adopted(lambda key=key, found=found: found.append(setup.client.get(key)))
            assert found[0].value == value
        return waits

    # On a busy machine, the loop takes over many calls of some rounds.
    assert any(waits_in_a_round() < 20 for _ in range(100))
    assert setup.requests_counted() == before + 3 * next(numbers)
    wait(lambda: setup.server.in_flight == 0)
    assert all(setup.state(name, b"19") for name in setup.owners(b"19"))


def test_client_that_is_its_own_coordinator_handles_siblings_and_large_values_and_deletes(setup):
    client, large = setup.client, os.urandom(100_000)
    for number in range(20):
        key = b"%d" % number
        client.put(key, b"first")
        client.put(key, b"second", CONCURRENT)
        assert set(client.get(key).values) == {b"first", b"second"}
        client.put(key, large[: 16_300 + 10 * number])
        assert client.get(key).value == large[: 16_300 + 10 * number]
        client.put(key, large)
        assert client.get(key).value == large
        client.delete(key)
        assert client.get(key).value is None


def test_read_repair_reaches_the_third_replica_after_the_call_has_returned(setup):
    setup.client.put("key", b"value", w=3)
    for name in setup.owners(b"key"):
        states = setup.cluster.nodes[name].node.replica.maps[partition_of(b"key", 256)]
        setup.in_cluster(states.pop, b"key")
        assert setup.client.get("key").value == b"value"
        wait(lambda name=name: setup.state(name, b"key"))
    assert setup.server.coordinator.repaired == 3


@pytest.mark.parametrize("fault", ["hang", "kill_node"])
def test_operations_continue_if_an_owner_fails(setup, fault):
    first = setup.owners(b"key")[0]
    setup.in_cluster(getattr(setup.cluster, fault), first)
    for number in range(50):
        setup.client.put("key", b"%d" % number, setup.client.get("key").context)
        setup.client.put(b"%d" % number, b"value")
        assert setup.client.get(b"%d" % number).value == b"value"
    assert setup.client.get("key").value == b"49"


def test_interrupted_get_does_not_disturb_later_ones(setup):
    setup.client.put("a", b"a")
    setup.client.put("b", b"b")
    wait(lambda: setup.adopted(setup.client.get, "a") == 0)
    is_blocked, may_run = threading.Event(), threading.Event()
    setup.threaded.loop.call_soon_threadsafe(lambda: is_blocked.set() or may_run.wait(20))
    assert is_blocked.wait(20)  # otherwise the get could finish, and the signal would stop pytest
    interrupt = threading.main_thread().ident, signal.SIGINT
    with pytest.raises(KeyboardInterrupt):
        threading.Timer(0.01, signal.pthread_kill, interrupt).start()
        setup.client.get("a")
    may_run.set()
    assert {setup.client.get("b").value for _ in range(50)} == {b"b"}


@pytest.mark.parametrize("threads", [1, 3])
def test_blocking_calls_get_correct_results_while_the_event_loop_wakes_at_random(
    setup, threads, monkeypatch
):
    """Another thread wakes the loop at random moments, about once per operation."""
    # On a busy machine a put would be hedged, and its duplicate would change the key's context.
    monkeypatch.setattr(Lateness, "usual_s", MAX_LATE_S)
    time.sleep(0.3)  # the C code gets the new time at a tick
    is_done, rng = threading.Event(), random.Random(1)

    def disturb():
        while not is_done.is_set():
            time.sleep(rng.random() * 0.002)
            setup.inner.background.soon(int)

    def work(key):
        for number in range(900 // threads):
            written = setup.client.put(key, b"%d" % number)
            found = setup.client.get(key)
            assert found.values == (b"%d" % number,) and found.context == written.context

    with ThreadPoolExecutor(threads + 1) as pool:
        pool.submit(disturb)
        try:
            list(pool.map(work, [b"%d" % number for number in range(threads)]))
        finally:
            is_done.set()
    wait(lambda: setup.server.in_flight == 0)
    assert setup.server.coordinator._limit.in_progress == 0


def test_thread_gets_its_reply_while_the_thread_that_reads_waits_for_other_nodes(tmp_path):
    for attempt in range(5):  # one proves nothing if some other event has woken the loop
        with opened(tmp_path / str(attempt)) as setup, pytest.MonkeyPatch.context() as patch:
            if get_beside_a_stuck_thread(setup, patch):
                return
    pytest.fail("the loop took the socket back in every attempt")


def get_beside_a_stuck_thread(setup, monkeypatch):
    """Check the reply while the loop waits endlessly. Return whether the loop stayed out."""
    client, hung = setup.client.with_options(r=1), setup.owners(b"stuck")
    other = next(b"%d" % n for n in range(100) if {*setup.owners(b"%d" % n)} - {*hung})
    waits, waits_endlessly = setup.inner.background.loop._waits, threading.Event()

    def poll(timeout_ms, real=waits._has_events.poll):
        is_idle = all(peer.connection.is_idle for peer in setup.server.peers.values())
        if is_idle and not setup.server.in_flight and not waits_endlessly.is_set():
            waits_endlessly.set()
            timeout_ms = 30_000
        return real(timeout_ms)

    make_callers_patient(monkeypatch)
    monkeypatch.setattr(single_requests, "UNUSED_S", 1000)
    client.put_many({other: b"value"}, w=3)
    setup.requests.wants_socket = True
    monkeypatch.setattr(waits, "_has_events", SimpleNamespace(poll=poll))
    client.get_many([other])
    assert waits_endlessly.wait(20)
    for name in hung:
        setup.in_cluster(setup.cluster.hang, name)
    with ThreadPoolExecutor(2) as pool:
        try:
            stuck = pool.submit(client.get, b"stuck")
            wait(lambda: setup.requests.sender.waiting)
            assert pool.submit(client.get, other).result(10).value == b"value"
            assert not stuck.done()
            return setup.requests.sender.has_socket
        finally:
            for name in hung:
                setup.in_cluster(setup.cluster.wake, name)


def test_idle_blocking_client_hands_its_socket_io_back_to_the_event_loop(setup):
    wait(lambda: setup.inner.background.loop._waits.on_wait is None)
    assert not setup.requests.sender or not setup.requests.sender.has_socket


def test_blocking_client_notices_a_dead_node_while_no_call_is_using_its_socket(setup, monkeypatch):
    """The loop's wait is made endless, so that only the closed socket can wake it."""
    waits, first = setup.inner.background.loop._waits, setup.owners(b"key")[0]
    endless, real, wakings = threading.Event(), waits._has_events, []

    def poll(timeout_ms):
        connection = setup.server.peers[setup.cluster.config.member(first).node].connection
        if connection is not None and connection.is_idle and not endless.is_set():
            endless.set()
            wakings.append(real.poll(15_000))
            return wakings[-1]
        return real.poll(timeout_ms)

    monkeypatch.setattr(single_requests, "UNUSED_S", 1000)
    for _ in range(50):
        endless.clear()
        monkeypatch.setattr(waits, "_has_events", SimpleNamespace(poll=poll))
        wait(lambda: endless.is_set() or not setup.client.get("key"))
        if setup.adopted(setup.client.get, "key") == 0:
            break
    setup.in_cluster(setup.cluster.kill_node, first)
    wait(lambda: setup.server.detector.suspected)
    assert all(wakings), "the wait ended without an event"


def test_linearizable_get_runs_in_the_calling_thread(setup):
    exact = setup.client.exact
    written = exact.put("key", b"exact")
    wait(lambda: setup.adopted(exact.get, "key") == 0)
    assert exact.get("key") == ExactFound(b"exact", written.version, None)
    assert not exact.get("other").found
