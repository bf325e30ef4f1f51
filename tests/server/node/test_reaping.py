"""Tests that deleted and expired keys are removed from memory and disk once all nodes are up."""

import asyncio
from pathlib import Path

import pytest

from dynamo_ray.core.messages.repair import Confirm, Confirmed
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.core.versions.version import Kind, decode
from dynamo_ray.server.node.server import NodeServer
from tests.support.loopback import Loopback, run, until

# A copy that is still missing after `linger_s` gets no hint, so anti-entropy must run often.
# Reaping stops while a node is suspected, so `suspect_s` is long enough for a busy machine.
TIMES = Times(
    timeout_s=1.0,
    timeout_max_s=1.0,
    linger_s=0.3,
    suspect_s=2.0,
    tick_s=0.02,
    purge_s=0.2,
    grace_s=0.2,
    repair_s=2.0,
)
SETTINGS = Settings(partitions=4, times=TIMES)
KEYS = [f"key:{i}" for i in range(60)]


def held(cluster: Loopback, key: str) -> list[bytes]:
    """Return the key's state from each node that has one."""
    of = (found for node in cluster.nodes.values() for found in node.node.replica.maps)
    return [found[key.encode()] for found in of if key.encode() in found]


def what_is_left(cluster: Loopback) -> str:
    """Describe each node's remaining keys, hints, doubts and reaper, for a failure message."""
    lines = []
    for name, server in cluster.nodes.items():
        replica, reaper = server.node.replica, server.node.background.reaper
        left = sorted(key for found in replica.maps for key in found)
        doubts, suspects = sorted(replica.doubted), len(server.detector.suspected)
        asking = reaper._round is not None, reaper.is_busy, len(reaper._queue.waiting)
        lines.append(f"{name}: {left} hints {len(replica.hints)} {doubts=} {suspects=} {asking=}")
    return "\n".join(lines)


def is_logged(server: NodeServer) -> bool:
    return server.storage.appended == server.node.replica.queue.last


@pytest.mark.extended
def test_deleted_and_expired_keys_are_removed_from_all_nodes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            await client.put_many(dict.fromkeys(KEYS, b"x" * 100))
            await client.put("expiring", b"x" * 100, ttl_s=0.3)
            await client.put("stays", b"x", w=3)
            await client.delete_many(KEYS)
            try:
                await until(lambda: not any(held(cluster, key) for key in [*KEYS, "expiring"]), 60)
            except TimeoutError:
                pytest.fail(what_is_left(cluster))
            assert held(cluster, "stays")
            # Writing the reaped key again starts a new key epoch (rule new-dots).
            await client.put(KEYS[0], b"again", w=3)
            assert (await client.get(KEYS[0], r=3, strict=True)).value == b"again"
            # Wait for the logs to catch up with the maps, or the kill could roll back a removal.
            await until(lambda: all(map(is_logged, cluster.nodes.values())))
            await cluster.kill_all()
            for name in ("n1", "n2", "n3", "n4", "n5"):
                await cluster.start_node(name, first_start=False)
            assert not any(held(cluster, key) for key in [*KEYS[1:], "expiring"])
            assert all(len(held(cluster, key)) == 3 for key in ("stays", KEYS[0]))

    run(scenario(), 80)


@pytest.mark.extended
def test_expired_values_are_purged_but_tombstones_are_kept_while_a_node_is_down(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            await client.put_many(dict.fromkeys([*KEYS, "expiring"], b"x"), w=3)
            await cluster.kill_node("n5")
            await client.delete_many(KEYS)
            await client.put("expiring", b"x" * 100, ttl_s=0.1)

            def is_purged() -> bool:
                kinds = [decode(state).versions[0].kind for state in held(cluster, "expiring")]
                return bool(kinds) and set(kinds) == {Kind.PURGED}

            await until(is_purged, 10)
            await asyncio.sleep(
                2 * (TIMES.max_message_lifetime_s + 0.2)
            )  # twice the time that reaping takes when all nodes are up
            assert all(held(cluster, key) for key in KEYS)
            await cluster.start_node("n5", first_start=False)
            await until(lambda: not any(held(cluster, key) for key in KEYS), 20)

    run(scenario(), 40)


def test_node_gets_a_bookmark_until_it_has_saved_it_and_again_on_a_new_connection(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=Settings(partitions=1)) as cluster:
            client = await cluster.connect()
            drivers = [one.disk_check for one in cluster.nodes.values()]
            leader, other = cluster.nodes["n1"].disk_check, cluster.nodes["n2"].me
            await until(lambda: all(one.check.has_passed for one in drivers))

            async def sent(answer: Confirmed | None) -> int:
                calls = []
                request = Confirm([], [], [], [], unlisted=[0])
                leader.send_confirm(request, other, lambda *call: calls.append(call), id)
                await until(lambda: calls)
                [(request, on_answer)] = calls
                on_answer(answer)
                return len(request.bookmarks)

            leader.check.require(one._bookmark() for one in drivers)
            assert [await sent(one) for one in (None, Confirmed([]), None)] == [3, 3, 0]
            before = leader._bookmark()
            await client.put("k", b"v", w=3)
            await until(lambda: leader._bookmark() != before)
            leader.check.require([leader._bookmark()])
            assert await sent(Confirmed([])) == 1
            await cluster.kill_node("n2")
            await until(lambda: not leader._is_current(other))
            await cluster.start_node("n2", first_start=False)
            await until(lambda: leader._is_current(other))
            assert await sent(None) == 3

    run(scenario())
