"""Child processes reach only the test's cluster. A second local cluster plays the real one."""

import asyncio
import multiprocessing
import os
import pickle
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from unittest.mock import patch

import pytest

from dynamo_ray import BadRequestError, ClusterNotFoundError, connect, connect_async
from dynamo_ray.testing import InProcessCluster, isolate
from tests.support.loopback import Threaded
from tests.testing.pages import ROOT

pytestmark = pytest.mark.extended
kept = []


@pytest.fixture
def real(tmp_path):
    """The arguments that connect to a cluster, which the test must leave empty."""
    with Threaded(tmp_path, nodes=3, coordinators=1) as one:
        way = {"address": ",".join(one.address), "token": one.cluster.token, "timeout_s": 30}
        yield way
        with connect(**way) as client:
            assert not [*client.keys(), *client.exact.keys()]


def count(given, way):
    if not kept:
        kept.append(connect(**way))
        isolate()  # as if the worker imported conftest.py
        kept.append(connect("shop", timeout_s=30))
    return [client.exact.add("n") for client in (given, *kept)]


def pool_of(method):
    return ProcessPoolExecutor(1, multiprocessing.get_context(method))


@pytest.mark.parametrize(
    "method", ["fork", "forkserver", pytest.param("spawn", marks=pytest.mark.slow)]
)
def test_worker_follows_from_test_to_test(real, method, request):
    if method == "forkserver":  # which keeps the environment from before the isolation
        from multiprocessing import forkserver

        forkserver.ensure_running()
        request.addfinalizer(forkserver._forkserver._stop)
    with connect(**real) as client, pool_of(method) as pool:
        for _ in range(2):
            with InProcessCluster() as cluster:
                assert pool.submit(count, client, real).result(100) == [1, 2, 3]
                cluster.restart("n1")  # whose sockets a forked worker still holds
                cluster.advance(86_400)
                assert pool.submit(count, client, real).result(100) == [4, 5, 6]
            with pytest.raises(ClusterNotFoundError, match="hides"):
                pool.submit(count, client, real).result(100)


def test_pickle_stays_isolated_in_a_process_that_is_not(real):
    with connect(**real) as client, pool_of("fork") as pool:
        pool.submit(int).result(100)
        with InProcessCluster():
            assert pool.submit(client.exact.add, "n").result(100) == 1
            assert client.exact.add("n") == 2
        with pytest.raises(ClusterNotFoundError, match="hides"):
            pickle.loads(pickle.dumps(client)).exact.add("n")


def test_async_client_of_a_real_cluster_leaves_it(real):
    async def story():
        async with await connect_async(**real) as client:
            with InProcessCluster():
                assert await client.exact.add("n") == 1
            with pytest.raises(ClusterNotFoundError, match="hides"):
                await client.exact.add("n")

    asyncio.run(story())


def test_commands_with_an_environment_of_their_own(real, tmp_path):
    def run(*words):
        command = [sys.executable, "-c", "from cli.entry import run; run()", *words]
        env = {"HOME": str(tmp_path)}
        return subprocess.run(command, env=env, cwd=ROOT, capture_output=True, timeout=100)

    with InProcessCluster():
        run("put", "a", "1", "--address", real["address"], "--token", real["token"])
        assert connect().get("a").value == b"1"
        # No such node or cluster exists, in case a guard is broken.
        for words in "node kill n9 -c none", "stop none", "delete-cluster none":
            assert b"dynamo_ray.testing" in run(*words.split()).stderr


@pytest.mark.timeout(60)
def test_forked_child_can_neither_control_nor_end_the_cluster(dynamo_ray_cluster):
    def child():
        with pytest.raises(BadRequestError, match="forked"):
            dynamo_ray_cluster.split()
        dynamo_ray_cluster.__exit__()  # as after sys.exit

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join(30)
    process.kill()
    assert process.exitcode == 0
    assert connect().exact.add("n") == 1 and os.path.isdir(os.environ["DYNAMO_RAY_HOME"])


def test_shell_stays_isolated_if_the_test_clears_its_environment():
    with InProcessCluster(), patch.dict(os.environ, clear=True):
        assert os.system('test -L "$DYNAMO_RAY_TESTING" && test -z "$DYNAMO_RAY_TOKEN"') == 0
    assert os.system('test -z "$DYNAMO_RAY_TESTING"') == 0
