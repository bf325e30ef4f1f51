"""Tests that a node serves small requests between the slices of another sender's bulk work."""

import asyncio

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.messages import Fetch, Mint
from dynamo_ray.core.messages.ranges import Range
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.native import has_poller
from dynamo_ray.wire.frames import pack
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import peer_credentials
from tests.native.inline_servers import _plain_disks as _plain_disks  # a fixture
from tests.native.test_inline_serving import put_id, states_of
from tests.support.loopback import HOST, Loopback, run_for_real, until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not has_poller(), reason="needs epoll and C code"),
]
SINGLE = Settings(n=1, r=1, w=1, partitions=4)
BATCHES, KEYS = 6, 200  # together they fit into one read of the socket
SMALL = Fetch([b"k"], [partition_of(b"k", 4)])


def batch(number):
    keys = [b"%d/%d" % (number, at) for at in range(KEYS)]
    partitions, ids = [partition_of(key, 4) for key in keys], [put_id() for _ in keys]
    return Mint(keys, partitions, [b"v"] * KEYS, [CONCURRENT] * KEYS, ids, [0] * KEYS)


async def peer_of(cluster):
    credentials = peer_credentials(cluster.secrets[0], cluster.config.cluster_id)
    return await connect(HOST, cluster.nodes["n1"].record.port, credentials)


def fields_of(cluster, connection, message):
    epoch = cluster.nodes["n1"].ring.epochs[0]
    return connection.remote_expiry(10_000), epoch, *to_fields(message)


async def order_of_replies(cluster, connection, messages):
    """Send the messages in one write, and return their numbers in the order of the replies."""
    order = []

    async def ask(number, message):
        await connection.request(message.KIND, fields_of(cluster, connection, message), 20)
        order.append(number)

    await asyncio.gather(*(ask(*one) for one in enumerate(messages)))
    return order


def test_small_request_passes_the_batches_that_wait(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            connection = await peer_of(cluster)
            messages = [SMALL, *map(batch, range(BATCHES)), SMALL]
            order = await order_of_replies(cluster, connection, messages)
            assert order.index(BATCHES + 1) < order.index(BATCHES - 1)
            assert [one for one in order if 0 < one <= BATCHES] == [*range(1, BATCHES + 1)]
            assert len(states_of(cluster.nodes["n1"])) == BATCHES * KEYS

    run_for_real(scenario())


def test_small_request_passes_the_pages_of_listings(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            connection = await peer_of(cluster)
            await order_of_replies(cluster, connection, [batch(0)])
            messages = [*[Range(b"", b"", KEYS, False)] * BATCHES, SMALL]
            order = await order_of_replies(cluster, connection, messages)
            assert order.index(BATCHES) < order.index(BATCHES - 1)

    run_for_real(scenario())


def test_postponed_batches_are_applied_although_their_sender_has_gone(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, nodes=1, coordinators=0, settings=SINGLE) as cluster:
            connection = await peer_of(cluster)
            messages = [SMALL, *map(batch, range(BATCHES))]
            connection._transport.write(
                b"".join(
                    pack(
                        (
                            2 * call + connection._parity,
                            one.KIND,
                            *fields_of(cluster, connection, one),
                        )
                    )
                    for call, one in enumerate(messages, 1)
                )
            )
            connection._transport.write_eof()
            await until(lambda: len(states_of(cluster.nodes["n1"])) == BATCHES * KEYS)

    run_for_real(scenario())
