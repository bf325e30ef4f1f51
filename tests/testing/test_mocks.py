"""The in-process cluster and a test's mocks leave each other alone, whichever comes first."""

import asyncio
import os
import socket
from contextlib import ExitStack, contextmanager
from unittest.mock import mock_open, patch

import pytest
import pytest_socket
import time_machine
from freezegun import freeze_time
from pyfakefs.fake_filesystem_unittest import Patcher

from dynamo_ray import DynamoError, LockBusyError, connect, connect_async
from dynamo_ray.testing import InProcessCluster

pytestmark = pytest.mark.extended


@contextmanager
def plain_mocks():
    names = """time.time time.time_ns time.monotonic time.perf_counter time.sleep asyncio.sleep
        socket.socket.connect socket.socket socket.getaddrinfo socket.create_connection
        socket.gethostname
        os.path.exists os.listdir os.makedirs os.mkdir os.remove os.open shutil.rmtree"""
    with ExitStack() as stack:
        mocks = {name: stack.enter_context(patch(name)) for name in names.split()}
        for name in "builtins.open", "io.open":
            mocks[name] = stack.enter_context(patch(name, mock_open()))
        yield
    assert not {name: mock.mock_calls for name, mock in mocks.items() if mock.called}


@contextmanager
def libraries():
    fake_files = Patcher()  # it imports pandas, which corrupts memory if done under freezegun
    with freeze_time("2020-01-01"), fake_files, ExitStack() as stack:
        pytest_socket.disable_socket()
        stack.callback(pytest_socket.enable_socket)
        files = [*os.walk("/")]
        yield
        assert [*os.walk("/")] == files
        with (
            pytest.raises(pytest_socket.SocketBlockedError),
            pytest.warns(UserWarning, match="socket"),
        ):
            socket.socket()


def use(cluster):
    with connect("shop", timeout_s=30) as client:
        client.put("a", b"1", ttl_s=600)
        with client.exact.lock("job") as lock:
            lock.check()
            assert client.exact.add("n") == 1
        client.shared_set("s").add("a")
        assert client.exact.first_seen(["a"]) == [True] and len([*client.keys()]) == 2
        cluster.restart("n1")
        assert client.get("a", r=3).value == b"1"
        cluster.advance(601)
        assert not client.get("a").found


@pytest.mark.parametrize("mocks", [plain_mocks, libraries])
def test_cluster_neither_needs_nor_calls_what_is_mocked(mocks):
    with InProcessCluster() as cluster, mocks():
        use(cluster)
    with mocks(), InProcessCluster() as cluster:
        use(cluster)


@pytest.mark.parametrize("travel", [freeze_time, time_machine.travel])
def test_mocks_of_the_time_end_no_lifetime(travel):
    with travel("2001-01-01") as clock, InProcessCluster() as cluster:
        client = connect("shop")
        for keys in client, client.exact:
            keys.put("a", b"1", ttl_s=600)
        for day in "2002-01-01", "2090-01-01", "1999-01-01":
            clock.move_to(day)
            cluster.advance(0)
            assert client.get("a").found and client.exact.get("a").found
        cluster.advance(620)
        assert not client.get("a").found and not client.exact.get("a").found


@pytest.mark.timeout(60)
def test_only_the_stores_timers_run_in_a_frozen_loop(dynamo_ray_cluster):
    async def story(clock):
        own = asyncio.create_task(asyncio.sleep(0.01))
        async with await connect_async("shop") as client:
            async with client.exact.lock("job"):
                with pytest.raises(LockBusyError):
                    async with client.exact.lock("job", wait_s=0.05):
                        pass
            with pytest.raises(DynamoError):
                await client.exact.wait("a", after=0, timeout_s=0.05)
            put = asyncio.create_task(client.put("a", b"1", timeout_s=30))
            await asyncio.sleep(0)
            assert not own.done()
            clock.tick(3600)
            await asyncio.gather(own, put)

    with freeze_time("2020-01-01") as clock:
        asyncio.run(story(clock))
