"""The in-process cluster does what docs/using/testing.md says."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo_ray
from dynamo_ray import BadRequestError, UnavailableError, connect
from dynamo_ray.process import runtime
from dynamo_ray.storage import disk
from dynamo_ray.testing import InProcessCluster
from dynamo_ray.wire.connections import Connection

pytestmark = pytest.mark.extended

KEYS = [f"key:{number}" for number in range(40)]


@pytest.fixture
def cluster(dynamo_ray_cluster):
    return dynamo_ray_cluster


def test_usual_options_of_connect_work(cluster):
    ways = [{}, {"coordination": "client"}, {"transport": "ray"}, {"r": 3, "strict": True}]
    with ThreadPoolExecutor(4) as threads:
        sums = threads.map(lambda way: connect("shop", **way).exact.add("n"), ways)
        assert sorted(sums) == [1, 2, 3, 4]
    assert connect(codec=int).exact.get("n").value == 4
    with pytest.raises(dynamo_ray.ReadOnlyTokenError):
        connect("shop", token=cluster.read_only_token).put("a", b"")


def test_split_gives_every_key_two_siblings_in_the_tests_own_loop(cluster):
    async def story():
        async with await dynamo_ray.connect_async("shop", coordination="client") as client:
            await client.put_many(dict.fromkeys(KEYS, b"old"))
            cluster.split()
            await client.exact.add_many(dict.fromkeys(KEYS, 1))
            await client.put_many(dict.fromkeys(KEYS, b"left"), strict=True)
            cluster.switch_side()
            for key in KEYS:
                found = await client.get(key)
                assert (found.value, found.degraded) == (b"old", True)
                with pytest.raises(UnavailableError):
                    await client.exact.add(key)
            await client.put_many(dict.fromkeys(KEYS, b"right"))
            cluster.heal()
            for found in (await client.get_many(KEYS, r=1)).values():
                assert sorted(found.values) == [b"left", b"right"]

    asyncio.run(story())


def test_node_that_restarts_in_a_split_stays_on_its_side(cluster):
    client = connect("shop")
    client.put("a", b"old")
    cluster.split()
    client.put("a", b"new")
    cluster.restart("n1")
    cluster.switch_side()
    assert client.get("a").value == b"old"


def test_data_and_lifetimes_survive_the_kill_of_all_nodes(cluster):
    client = connect("shop")
    client.put("a", b"1", ttl_s=600)
    client.exact.put("a", b"1", ttl_s=600)
    for node in "n1", "n2", "n3", "n4":
        cluster.kill(node)
    with pytest.raises(UnavailableError):
        client.put("a", b"2")
    cluster.advance(300)
    for node in "n1", "n2", "n3", "n4":
        cluster.restart(node)
    assert client.get("a").value == client.exact.get("a").value == b"1"
    cluster.advance(320)
    assert client.get("a").value is client.exact.get("a").value is None


def test_lifetimes_end_when_the_time_has_passed_and_no_node_is_suspected(cluster):
    client = connect("shop", r=3, w=3, strict=True)
    for ttl_s in 100, 86_400, 400 * 86_400:
        client.put("a", b"1", ttl_s=ttl_s)
        client.exact.put("a", b"1", ttl_s=ttl_s)
        cluster.advance(ttl_s - 50)
        assert client.get("a").value == client.exact.get("a").value == b"1"
        cluster.advance(51)
        assert not client.get("a").found
        cluster.advance(ttl_s * 0.021)
        assert client.exact.get("a").value is None


def test_ping_from_before_a_jump_expires_no_request(cluster):
    for peer in cluster._members().coordinators["c1"].peers.values():
        peer.connection.remote_ms -= 3_600_000
        assert peer.remote_expiry(60_000) > runtime.monotonic() * 1000


def test_traced_put_does_not_expire_after_a_jump(cluster):
    traces = []
    client = connect("shop").with_options(trace=traces.append)
    cluster.advance(3600)
    client.put("a", b"1")
    assert client.get("a").value == b"1" and traces


def test_jump_uses_up_no_time_out(cluster, monkeypatch):
    members, client = cluster._members(), connect("shop")
    coordinator = members.coordinators["c1"]
    handle = coordinator.on_message

    def jump_on_the_way(*request):
        monkeypatch.undo()
        members._clock.ahead_s += 3600
        handle(*request)

    for call in lambda: client.put("a", b"1"), lambda: client.exact.add("n", timeout_s=10):
        monkeypatch.setattr(coordinator, "on_message", jump_on_the_way)
        call()
        cluster.advance(0)
    assert client.exact.get("n").value == b"1"


def test_holder_loses_its_lock_to_a_waiter(cluster):
    exact = connect("shop").exact

    def take():
        with exact.lock("job", ttl_s=3000, wait_s=3000) as lock:
            return lock.version

    with ThreadPoolExecutor(1) as threads, pytest.raises(dynamo_ray.LockLostError):
        with exact.lock("job", ttl_s=600) as lock:
            waiter = threads.submit(take)
            cluster.advance(620)
            assert not lock.is_held
            assert waiter.result(60) > lock.version


def test_side_without_an_owner_deletes_only_what_a_context_names(cluster):
    client = connect("shop")
    client.put_many(dict.fromkeys(KEYS, b"old"))
    for _ in range(2):  # the second time, n5 and n6 have already joined
        context = client.put("read", b"old").context
        cluster.split(owners=False)
        with pytest.raises(UnavailableError):
            client.get(KEYS[0])
        with pytest.raises(UnavailableError):
            client.delete(KEYS[0], strict=True)
        assert all(client.delete(key).degraded for key in KEYS)
        client.delete("read", context=context)
        cluster.restart("n5")
        cluster.switch_side()
        assert client.get("read", r=3).value == b"old"
        cluster.heal()
        assert {found.value for found in client.get_many(KEYS).values()} == {b"old"}
        assert not client.get("read").found
    cluster.split()
    assert client.exact.add("n") == 1


def test_heal_reaches_an_owner_that_got_no_hint(cluster, monkeypatch):
    monkeypatch.setattr("dynamo_ray.core.anti_entropy.schedule.RepairSchedule.next", lambda _: None)
    client = connect("shop", timeout_s=30)
    cluster.advance(60)
    cluster.split(owners=False)
    client.put_many(dict.fromkeys(KEYS, b"new"))
    client.delete("never written")
    cluster.heal()
    for node in "n1", "n2":
        cluster.kill(node)
    assert all(client.get(key, r=1, strict=True).value == b"new" for key in KEYS)


def test_mistakes_are_explained(cluster):
    with pytest.raises(BadRequestError, match="n1, n2, n3, n4"):
        cluster.kill("n5")
    with pytest.raises(BadRequestError, match=r"split\(\) first"):
        cluster.switch_side()
    for seconds in -1, float("nan"), "60":
        with pytest.raises(BadRequestError, match="number of seconds"):
            cluster.advance(seconds)
    with pytest.raises(dynamo_ray.ClusterExistsError, match="only one"), InProcessCluster():
        pass
    with pytest.raises(dynamo_ray.ClosedError, match="`with` block"):
        InProcessCluster().split()


def test_nothing_is_left_behind():
    def use():
        with InProcessCluster() as cluster:
            unclosed = connect("shop")
            assert unclosed.exact.add("n") == 1
            cluster.kill("n3")
            cluster.advance(86_400)
            cluster.split()
        return cluster, unclosed

    def patchable():
        return [dict(one) for one in (vars(runtime), vars(disk), vars(Connection), os.environ)]

    before = patchable()
    kept = [use()]  # uvloop keeps a pipe from its first use
    threads, descriptors = set(threading.enumerate()), len(os.listdir("/dev/fd"))
    kept.append(use())
    for thread in set(threading.enumerate()) - threads:
        thread.join(30)
        assert not thread.is_alive()
    assert len(os.listdir("/dev/fd")) <= descriptors
    assert patchable() == before
