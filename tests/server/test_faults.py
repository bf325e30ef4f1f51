"""Tests of clusters under load while members crash, hang and restart (Dynamo §4.6, §4.8).

All members run in one process, with real log files. To its peers, a killed or hung server looks
like a process after SIGKILL or SIGSTOP.
"""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.settings import Settings, Times, settings_from
from dynamo_ray.errors import BatchError
from tests.support.load import Load
from tests.support.loopback import Loopback, run, until

GAP_S = 1.5  # longest pause in all traffic that a dead or hung node may cause


def all_keys(load: Load) -> list[bytes]:
    return [key.encode() for keys in load.keys for key in keys]


def are_connected(client: Any) -> bool:
    """Return whether the client is connected to every coordinator that it knows."""
    return all(channel.connected for channel in client.session.channels.values())


@pytest.mark.extended
def test_owner_killed_under_load_causes_no_error_or_data_loss(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            async with Load(client) as load:
                await load.more(200)
                await cluster.kill_node("n1")
                await load.more(400)
                owned = [key for key in all_keys(load) if "n1" in cluster.owners_of(key)]
                assert owned
                await until(lambda: cluster.hints() > 0)
            assert load.errors == []
            assert load.longest_gap_s < GAP_S
            back = await cluster.start_node("n1")
            assert back.storage.recovery["records"] > 0, "no records were recovered from the log"
            await cluster.settled()
            await until(lambda: cluster.hints() == 0, 10)
            assert cluster.differing(all_keys(load)) == []
            await load.check(client)

    run(scenario())


@pytest.mark.extended
def test_put_and_get_work_with_two_of_three_owners_down_unless_strict(tmp_path: Path) -> None:
    """A sloppy quorum uses stand-ins, whereas a strict request raises UnavailableError."""

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            first, second, _ = cluster.owners_of(b"key")
            await client.put("key", b"before", w=3, strict=True)
            await cluster.kill_node(first)
            await cluster.kill_node(second)
            await until(
                lambda: all(len(c.detector.suspected) == 2 for c in cluster.coordinators.values())
            )
            found = await client.get("key")
            assert found.value == b"before" and found.degraded
            await client.put("key", b"after", found.context)
            found = await client.get("key")
            assert found.value == b"after" and found.degraded
            assert not (await client.get("key", r=1)).degraded
            lost, keys = {first, second}, [b"%d" % i for i in range(100)]
            other = next(key for key in keys if len(lost.intersection(cluster.owners_of(key))) < 2)
            await client.put(other, b"well")
            many = await client.get_many([b"key", other])
            assert (many[b"key"].degraded, many[other].degraded) == (True, False)
            with pytest.raises(BatchError) as raised:
                await client.get_many([b"key", other], strict=True)
            assert [*raised.value.failures] == [b"key"]
            assert not raised.value.results[other].degraded
            (refused,) = await asyncio.gather(
                client.put("key", b"x", strict=True), return_exceptions=True
            )
            assert type(refused).__name__ == "UnavailableError"
            assert (refused.required, refused.alive) == (2, 1) and refused.retryable
            (refused,) = await asyncio.gather(
                client.get("key", strict=True), return_exceptions=True
            )
            assert type(refused).__name__ == "UnavailableError"
            await cluster.start_node(first)
            await cluster.start_node(second)
            await cluster.settled()
            await until(lambda: cluster.hints() == 0, 10)
            assert cluster.differing([b"key"]) == []
            found = await client.get("key", r=3, strict=True)
            assert found.values == (b"after",) and not found.degraded

    run(scenario())


@pytest.mark.extended
def test_get_of_absent_key_is_unavailable_with_two_owners_down(tmp_path: Path) -> None:
    """A stand-in that lacks the key does not count towards R, so absence cannot be confirmed."""

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            for owner in cluster.owners_of(b"absent")[:2]:
                await cluster.kill_node(owner)
            (refused,) = await asyncio.gather(client.get("absent"), return_exceptions=True)
            assert type(refused).__name__ == "UnavailableError"
            assert (await client.get("absent", r=1)).found is False

    run(scenario())


@pytest.mark.extended
def test_killed_coordinators_cause_no_failed_or_duplicate_put(tmp_path: Path) -> None:
    """The client retries at another coordinator with the same put ids.

    A put that both coordinators applied would show up as a sibling with the same value.
    """

    async def scenario() -> None:
        async with Loopback(tmp_path, coordinators=3) as cluster:
            client = await cluster.connect(nodes_too=True)
            await until(lambda: len(client.session.channels) == 3)
            async with Load(client, workers=32) as load:
                for name in ("c1", "c2"):
                    await load.more(100)
                    busy = cluster.coordinators[name]
                    await until(lambda busy=busy: busy.in_flight > 0)
                    await cluster.kill_coordinator(name)
                    await load.more(100)
                    await cluster.start_coordinator(name)
                    await until(lambda: are_connected(client))
            assert load.errors == []
            assert load.doubled == []
            await load.check(client)

    run(scenario())


@pytest.mark.extended
def test_client_finds_new_coordinators_after_all_were_replaced(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await client.put("key", b"x")
            before = set(cluster.addresses)
            for name in ("c1", "c2"):
                await cluster.kill_coordinator(name)
            (refused,) = await asyncio.gather(client.get("key"), return_exceptions=True)
            assert type(refused).__name__ == "UnavailableError"
            for name in ("c1", "c2"):
                await cluster.start_coordinator(name)
            assert not before & set(cluster.addresses)

            async def again() -> bool:
                ends = await asyncio.gather(client.get("key"), return_exceptions=True)
                return not isinstance(ends[0], Exception)

            deadline = asyncio.get_running_loop().time() + 5
            while not await again():
                assert asyncio.get_running_loop().time() < deadline
                await asyncio.sleep(0.02)

    run(scenario())


@pytest.mark.extended
def test_node_gets_a_new_incarnation_at_each_start(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            seen = [cluster.nodes["n1"].incarnation]
            for end in ("kill", "close"):
                await client.put("key", end.encode(), w=3)
                if end == "kill":
                    await cluster.kill_node("n1")
                else:
                    await cluster.nodes.pop("n1").close()
                await cluster.start_node("n1")
                await cluster.settled()
                seen.append(cluster.nodes["n1"].incarnation)
            assert len(set(seen)) == 3 and sorted(seen) == seen

            def known_incarnations() -> set[bytes]:
                me, pool = cluster.nodes["n1"].me, cluster.coordinators.values()
                return {one.view.nodes()[me].incarnation for one in pool}

            # The port is unchanged, so peers reconnect before they learn the new incarnation.
            await until(lambda: known_incarnations() == {seen[-1]})
            assert (await client.get("key", r=3, strict=True)).value == b"close"

    run(scenario())


@pytest.mark.extended
def test_hung_node_causes_no_failed_request_before_it_is_suspected(tmp_path: Path) -> None:
    """Another owner mints in place of a hung node without waiting for the failure detector.

    The suspicion timeout is so long that a request that waited for it would fail. The test sends
    far more requests than the in-flight limit, so answered requests must not keep their capacity.
    """
    times = {"heartbeat_s": 100.0, "suspect_s": 1000.0}
    settings = settings_from({"times": times, "limits": {"in_flight": 32}})

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=settings) as cluster:
            client = await cluster.connect()
            coordinators = cluster.coordinators.values()
            async with Load(client) as load:
                await load.more(200)
                cluster.hang("n2")
                hung = cluster.config.member("n2").node
                await until(lambda: any(hung in c.coordinator.hedging.slow for c in coordinators))
                await load.more(200)
                assert not any(hung in c.detector.suspected for c in coordinators)
                cluster.wake("n2")
                await load.more(100)
            assert load.errors == []
            await until(lambda: cluster.hints() == 0, 10)
            await load.check(client)

    run(scenario())


def test_resumed_node_does_not_reapply_puts_that_other_nodes_completed_while_it_hung(
    tmp_path: Path,
) -> None:
    """A mint that waited in a hung node's socket must not return as a sibling of newer values."""
    settings = settings_from({"times": {"suspect_s": 3.0}})

    async def scenario() -> None:
        async with Loopback(tmp_path, coordinators=1, settings=settings) as cluster:
            client = await cluster.connect()
            hedging = cluster.coordinators["c1"].coordinator.hedging
            cluster.hang(cluster.owners_of(b"key")[0])
            for i in range(5):
                await client.put("key", b"%d" % i)
            assert len(hedging.slow) == 1
            cluster.wake(cluster.owners_of(b"key")[0])
            await until(lambda: not hedging.slow)
            assert (await client.get("key", r=3, strict=True)).values == (b"4",)

    run(scenario())


@pytest.mark.extended
def test_hung_coordinator_causes_no_error_and_only_a_short_delay(tmp_path: Path) -> None:
    """Once one request has detected the hung coordinator, later requests avoid it."""

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await until(lambda: len(client.session.channels) == 2 and are_connected(client))
            async with Load(client) as load:
                await load.more(200)
                cluster.hang("c1")
                await load.more(400)
                assert load.errors == []
                assert load.longest_gap_s < 1.0
            alone = await cluster.connect()
            loop, slow = asyncio.get_running_loop(), 0
            for i in range(20):
                begun = loop.time()
                await alone.put("single", b"%d" % i)
                slow += loop.time() - begun > 0.2
            assert slow <= 2, f"{slow} of 20 requests waited for the hung coordinator"
            cluster.wake("c1")
            await cluster.settled()
            await load.check(client, siblings=True)

    run(scenario())


@pytest.mark.extended
def test_coordinator_cut_off_from_nodes_causes_no_failed_request(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await until(lambda: len(client.session.channels) == 2 and are_connected(client))
            await client.put_many({f"key:{i}": b"0" for i in range(100)})
            cut = cluster.coordinators["c1"]
            for peer in cut.peers.values():
                peer.connection._transport.pause_reading()
            await until(lambda: len(cut.detector.suspected) == 5, 10)
            # Keep the nodes suspected even after the coordinator reconnects, about five seconds
            # later.
            vars(cut.detector)["on_heard"] = lambda node, at: False
            async with Load(client) as load:
                await load.more(300)
                assert load.errors == []
            assert len(cut.detector.suspected) == 5
            found = await client.get_many([f"key:{i}" for i in range(100)], strict=True)
            assert {one.value for one in found.values()} == {b"0"}
            await load.check(client)

    run(scenario())


@pytest.mark.extended
def test_resumed_coordinator_does_not_apply_expired_puts(tmp_path: Path) -> None:
    """A put that waited in a hung coordinator's socket must not overwrite newer values.

    Another coordinator has applied the put, and the nodes have since forgotten its put id. Only a
    deadline that counts from when the client sent the put can stop it.
    """
    settings = settings_from({"limits": {"remembered_puts": 2}})

    async def scenario() -> None:
        async with Loopback(tmp_path, settings=settings) as cluster:
            client = await cluster.connect(timeout_s=0.8)
            await until(lambda: len(client.session.channels) == 2 and are_connected(client))
            cluster.hang("c1")
            for i in range(4):  # the first or the second put goes to the hung coordinator
                await client.put("key", b"old %d" % i)
            for i in range(20):
                await client.put("key", b"new %d" % i)
            await asyncio.sleep(1.0)
            cluster.wake("c1")
            await cluster.settled()
            await asyncio.sleep(0.2)
            assert cluster.coordinators["c1"].requests > 0, "the queued requests were not read"
            assert (await client.get("key")).values == (b"new 19",)

    run(scenario())


def test_late_replies_are_counted_and_ignored(tmp_path: Path) -> None:
    settings = settings_from({"times": {"linger_s": 0.1, "suspect_s": 2.0}})

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=settings) as cluster:
            client = await cluster.connect()
            await client.put("key", b"x", w=3)
            coordinator = cluster.coordinators["c1"]
            last = cluster.owners_of(b"key")[-1]
            cluster.hang(last)
            for i in range(5):
                await client.get("key", r=1, timeout_s=0.2)
                await client.put("key", b"%d" % i, w=1, timeout_s=0.2)
            await until(lambda: coordinator.status()["in_flight"] == 0)
            assert coordinator.status()["late_replies"] == 0
            cluster.wake(last)
            await until(lambda: coordinator.status()["late_replies"] > 0)
            assert (await client.get("key")).values == (b"4",)

    run(scenario())


def test_put_that_reaches_nodes_after_its_timeout_is_not_applied(tmp_path: Path) -> None:
    """A node refuses a mint whose deadline passed while the node was hung."""
    settings = Settings(n=3, r=1, w=1, times=Times(suspect_s=5.0))  # slow, not suspected

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=settings) as cluster:
            client = await cluster.connect()
            owners = cluster.owners_of(b"late")
            for owner in owners:
                cluster.hang(owner)
            ends = await asyncio.gather(
                client.put("late", b"late", CONCURRENT, timeout_s=0.3), return_exceptions=True
            )
            assert type(ends[0]).__name__ == "OperationTimeoutError"
            assert ends[0].maybe_applied and ends[0].required == 1
            await asyncio.sleep(0.3)
            for owner in owners:
                cluster.wake(owner)
            await cluster.settled()
            await client.put("after", b"x", w=3)
            found = await client.get("late", r=3, strict=True)
            assert not found.found

    run(scenario())


@pytest.mark.extended
def test_cluster_keeps_all_data_after_orderly_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            async with Load(client) as load:
                await load.more(400)
            await client.put("gone", b"x")
            await client.delete("gone")
            await client.close()
            await cluster.stop_all()
            await cluster.start_all()
            client = await cluster.connect()
            await load.check(client)
            assert not (await client.get("gone")).found
            recovered = [node.storage.recovery for node in cluster.nodes.values()]
            assert all(one["torn_bytes"] == 0 and not one["suspect"] for one in recovered)
            assert not any(node.node.replica.in_doubt for node in cluster.nodes.values())
            async with Load(client, name="again") as load:
                await load.more(100)

    run(scenario())


@pytest.mark.extended
def test_acknowledged_writes_survive_if_all_members_are_killed(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            async with Load(client) as load:
                await load.more(400)
                await cluster.kill_all()
                load._going = False
            acknowledged = dict(load.acknowledged)
            await client.close()
            await cluster.start_all()
            client = await cluster.connect()
            assert acknowledged
            await load.check(client, siblings=True)
            async with Load(client, name="again") as load:
                await load.more(100)

    run(scenario())


def test_cluster_of_one_node_serves_and_recovers(tmp_path: Path) -> None:
    async def scenario() -> None:
        settings = Settings(n=1, r=1, w=1)
        async with Loopback(tmp_path, nodes=1, coordinators=1, settings=settings) as cluster:
            client = await cluster.connect()
            async with Load(client) as load:
                await load.more(100)
            found = await client.get_many(load.acknowledged)
            assert all(one.found for one in found.values())
            await cluster.kill_node("n1")
            (coordinator,) = cluster.coordinators.values()
            await until(lambda: coordinator.detector.suspected)  # or the put may be applied
            (refused,) = await asyncio.gather(client.put("key", b"x"), return_exceptions=True)
            assert type(refused).__name__ == "UnavailableError"
            await cluster.start_node("n1")
            await cluster.settled()
            await client.put("key", b"x")

    run(scenario())


def test_coordinator_connects_to_live_nodes_before_it_serves_clients(tmp_path: Path) -> None:
    """Serving earlier would send puts to stand-ins. The wait for a dead node is short."""

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            server = await cluster.start_coordinator("c3")
            assert all(peer.connected for peer in server.peers.values())
            await cluster.kill_node("n1")
            server = await asyncio.wait_for(cluster.start_coordinator("c4"), 2)
            assert sum(peer.connected for peer in server.peers.values()) == 2

    run(scenario())
