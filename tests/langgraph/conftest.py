"""Clusters in a background thread and in virtual time. The two must never run at once."""

from contextlib import contextmanager

import pytest

import dynamo_ray
from dynamo_ray.langgraph import DynamoRaySaver
from tests.langgraph.harness import CLUSTER, can_vote, new_prefix, serving
from tests.support.loopback import Threaded, run, until


@contextmanager
def in_a_thread(folder):
    with Threaded(folder, **CLUSTER) as threaded:
        threaded.run(until(lambda: can_vote(threaded.cluster)))
        yield {"address": threaded.address, "token": threaded.cluster.token, "timeout_s": 10}


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with in_a_thread(tmp_path_factory.mktemp("nodes")) as found:
        yield found


@pytest.fixture(scope="module")
def client(address):
    with dynamo_ray.connect(**address) as client:
        yield client


@pytest.fixture
def saver(client):
    return DynamoRaySaver(client, prefix=new_prefix())


@pytest.fixture
def in_virtual_time(tmp_path):
    """Return a function that runs `scenario(saver)` with an AsyncClient and a new cluster."""

    def perform(scenario, **options):
        async def with_cluster():
            async with serving(tmp_path) as (_, client):
                await scenario(DynamoRaySaver(client, **options))

        run(with_cluster())

    return perform
