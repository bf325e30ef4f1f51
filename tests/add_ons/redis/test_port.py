"""Opening and closing the Redis port: stand-by, take-over and draining."""

import asyncio

import pytest

from tests.add_ons.redis.harness import RedisCluster, free_port, request, serving
from tests.support.loopback import in_both_ways, run, until

LOST = (asyncio.IncompleteReadError, ConnectionError)


def status(cluster, name):
    return cluster.coordinators[name].status().get("redis")


@in_both_ways
@pytest.mark.parametrize("end", [RedisCluster.kill_coordinator, RedisCluster.end_coordinator])
def test_a_second_coordinator_of_the_machine_takes_the_port_over(tmp_path, run, end):
    async def scenario():
        async with serving(tmp_path) as cluster:
            cluster.coordinators["c2"].add_ons.redis.serve(cluster.ports["c1"])
            await until(lambda: status(cluster, "c2")["is_taken"])
            assert not status(cluster, "c2")["listening"]
            assert "another process uses it" in status(cluster, "c2")["problem"]
            client = await cluster.redis()
            assert await client("SET k v") == "OK"
            await end(cluster, "c1")
            with pytest.raises(LOST):
                await client("PING")
            await until(lambda: status(cluster, "c2")["listening"], 5)
            assert status(cluster, "c2")["problem"] == ""
            assert await (await cluster.redis())("GET k") == b"v"

    run(scenario())


@pytest.mark.extended
@in_both_ways
def test_a_coordinator_that_leaves_answers_every_command_that_it_has_run(tmp_path, run):
    async def count(client, key, depth):
        """Keep `depth` increments in flight until the connection ends. Return the last reply."""
        last = 0
        client.writer.write(request("INCR", key) * depth)
        try:
            while True:
                assert await client.read() == last + 1
                last += 1
                if depth == 1:
                    client.writer.write(request("INCR", key))
        except LOST:
            return last

    async def scenario():
        async with serving(tmp_path) as cluster:
            depths = {"a": 1, "b": 1, "c": 200_000, "d": 200_000}
            counting = [count(await cluster.redis(), *one) for one in depths.items()]
            counts = asyncio.gather(*counting)
            await cluster.redis()  # an idle connection must not delay the end
            await until(lambda: cluster.server().commands["incr"] > 2000)
            await asyncio.wait_for(cluster.end_coordinator("c1", 60), 20)
            stored = await (await cluster.redis("c2"))("MGET a b c d")
            assert await counts == [int(value) for value in stored]
            assert max(await counts) < 200_000

    run(scenario())


def test_a_coordinator_that_leaves_finishes_a_pipeline_that_has_begun(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            client, server = await cluster.redis(), cluster.server()
            data = request("INCR", "k") * 200
            client.writer.write(data[:-7])
            await until(lambda: server.commands["incr"])
            ending = asyncio.create_task(cluster.coordinators["c1"].add_ons.redis.drain(10))
            await asyncio.sleep(0.1)
            client.writer.write(data[-7:])
            assert [await client.read() for _ in range(200)] == list(range(1, 201))
            await asyncio.wait_for(ending, 0.3)

    run(scenario())


@pytest.mark.extended
def test_a_client_that_does_not_read_delays_shutdown_only_until_the_timeout(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            client, server = await cluster.redis(), cluster.server()
            client.writer.write(request("ECHO", b"x" * 100_000) * 20)
            await asyncio.sleep(0.1)
            await asyncio.wait_for(cluster.end_coordinator("c1", 4), 4)
            assert not server.connections

    run(scenario())


@in_both_ways
def test_the_port_can_be_switched_off_and_moved(tmp_path, run):
    async def scenario():
        async with serving(tmp_path) as cluster:
            coordinator, client = cluster.coordinators["c1"], await cluster.redis()
            coordinator.add_ons.redis.serve(cluster.ports["c1"])
            assert await client("SET k v") == "OK"
            coordinator.add_ons.redis.serve(None)
            assert status(cluster, "c1") is None
            with pytest.raises(LOST):
                await client("PING")
            with pytest.raises(ConnectionRefusedError):
                await cluster.redis()
            cluster.ports["c1"] = free_port(*cluster.ports.values())
            coordinator.add_ons.redis.serve(cluster.ports["c1"])
            await until(lambda: status(cluster, "c1")["listening"])
            assert await (await cluster.redis())("GET k") == b"v"

    run(scenario())


def test_coordinator_waiting_for_a_busy_port_stops_trying_once_redis_is_switched_off(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            cluster.coordinators["c2"].add_ons.redis.serve(cluster.ports["c1"])
            await until(lambda: status(cluster, "c2")["is_taken"])
            for coordinator in cluster.coordinators.values():
                coordinator.add_ons.redis.serve(None)
            await asyncio.sleep(2)
            with pytest.raises(ConnectionRefusedError):
                await cluster.redis()

    run(scenario())
