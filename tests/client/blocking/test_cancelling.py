"""Tests that a blocked call ends at an interrupt that wakes no thread, as that of `ray.cancel`."""

import _thread
import asyncio
import threading
from queue import Empty

import pytest

import dynamo_ray
from dynamo_ray.cluster.connecting import run_in_thread
from dynamo_ray.core.settings import Settings
from dynamo_ray.langgraph.connection import connection_to
from dynamo_ray.process import green, runtime
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended
HANG_S = 30


@pytest.fixture
def cluster(tmp_path):
    settings = Settings(n=1, r=1, w=1, partitions=2)
    with Threaded(tmp_path, nodes=1, coordinators=1, settings=settings) as threaded:
        yield threaded


def wait_for_key(client, cluster):
    client.exact.wait("never", after=0, timeout_s=HANG_S)


def wait_for_lock(client, cluster):
    with client.exact.lock("report"), client.exact.lock("report", wait_s=HANG_S):
        pass


def wait_for_loss(client, cluster):
    with client.exact.lock("report") as lock:
        lock.wait_lost(HANG_S)


def wait_for_cluster(client, cluster):
    async def hang():
        cluster.cluster.hang("c1")

    cluster.run(hang())
    dynamo_ray.connect(address=cluster.address, token=cluster.cluster.token, timeout_s=HANG_S)


def wait_for_other_loop(client, cluster):
    async def running_loop():
        return asyncio.get_running_loop()

    runtime.call_in_loop(asyncio.sleep(HANG_S), cluster.run(running_loop()))


def wait_for_graph(client, cluster):
    connection = connection_to(client)
    lock = connection.new_lock()
    connection.run(lock.__aenter__())
    releasing = threading.Timer(HANG_S, connection.run, [lock.__aexit__()])
    releasing.start()
    try:
        connection.run(lock.__aenter__())
    finally:
        releasing.cancel()
        releasing.args[0].close()


@pytest.mark.parametrize(
    "wait",
    [
        wait_for_key,
        wait_for_lock,
        wait_for_loss,
        wait_for_cluster,
        wait_for_other_loop,
        wait_for_graph,
    ],
)
def test_interrupt_ends_a_wait(cluster, wait):
    hang, interrupt = threading.Timer(HANG_S / 2, int), threading.Timer(0.5, _thread.interrupt_main)
    with dynamo_ray.connect(address=cluster.address, token=cluster.cluster.token) as client:
        hang.start()
        try:
            with pytest.raises(KeyboardInterrupt):
                interrupt.start()
                wait(client, cluster)
            assert hang.is_alive(), "the wait has run to its end"
        finally:
            interrupt.cancel()
            hang.cancel()


def test_only_the_main_thread_waits_in_slices():
    class NeverSet(list):
        def get(self, timeout):
            self.append(round(timeout, 3))
            raise Empty

    def waits():
        completion = green.Completion()
        completion._done = NeverSet()
        assert not completion.wait(0.5)
        return completion._done

    async def in_other_thread():
        return waits()

    assert waits() == [0.2, 0.2, 0.1]
    assert run_in_thread(in_other_thread()) == [0.2, 0.3]
