"""Tests of clients of a cluster on several machines, with real servers in virtual time."""

import asyncio
from collections import Counter
from contextlib import contextmanager

import pytest

from benchmarks.questions.throughput_by_machines.cluster import Cluster
from benchmarks.questions.throughput_by_machines.cores import new_model
from benchmarks.questions.throughput_by_machines.load import Load
from dynamo_ray.client.transport.failover import Request
from dynamo_ray.core.client import locality
from dynamo_ray.core.client.call import Call
from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.errors import InvalidContextError
from dynamo_ray.native import module
from dynamo_ray.server.view_replies import ViewReplies
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.keys import CLIENT
from tests.native.inline_servers import counting

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(module() is None, reason="the model needs the fast path"),
]


@contextmanager
def cluster_of(machines, clients=1, own_hosts=False, **network):
    """Yield a cluster whose clients are all in the zone z0."""
    with new_model(**network) as model:
        cluster = Cluster(model, machines)
        cluster.fill(20)
        cluster.connect(cluster.machines[:1] * clients, own_hosts)
        yield cluster


def call(cluster, work):
    """Run `work(client)` in every client, and return the results."""
    return cluster.model.gather((core, work(one)) for core, one in cluster.clients.items())


def connections(cluster):
    """Count the clients' connections by the role and zone of the member."""
    return Counter(
        (server.record.role, server.record.zone)
        for server in cluster.members.values()
        for one in server.listener.connections
        if one.role == CLIENT
    )


def served(cluster, work):
    """Return the records of the coordinators that get requests during `work`."""
    cluster.model.wait(0.1)  # inline serving reports its requests when it ends
    before = {server: server.requests for server in cluster.coordinators.values()}
    call(cluster, work)
    cluster.model.wait(0.1)
    return [server.record for server, count in before.items() if server.requests > count]


def make_busy(cluster):
    call(cluster, lambda client: together(map(client.get, cluster.keys)))
    cluster.model.wait(0.2)


async def together(calls):
    return await asyncio.gather(*calls, return_exceptions=True)


def test_client_connects_to_more_than_four_coordinators_only_while_busy(monkeypatch):
    monkeypatch.setattr(locality, "KEEP_S", 0.5)
    few = {("coordinator", "z0"): 2, ("coordinator", "z1"): 1, ("coordinator", "z2"): 1}
    with cluster_of(12) as cluster:
        cluster.model.wait(0.6)
        assert connections(cluster) == few
        make_busy(cluster)
        assert connections(cluster) == few | {("coordinator", "z0"): 4}
        cluster.model.wait(1.0)
        assert connections(cluster) == few
        assert call(cluster, lambda client: client.get(cluster.keys[0]))[0].found


@pytest.mark.parametrize("timeout_s", [None, 0.5], ids=["fast path", "slow path"])
def test_busy_client_sends_a_key_to_a_coordinator_on_a_machine_that_stores_it(timeout_s):
    with cluster_of(9) as cluster:
        make_busy(cluster)
        ring = cluster.placement.ring
        for key in cluster.keys[:6]:
            [used] = served(cluster, lambda one, key=key: one.put(key, b"", timeout_s=timeout_s))
            owners = ring.owners(partition_of(key, ring.partitions))
            assert ("z0", used.machine) in [ring.places[owner] for owner in owners]


def test_clients_outside_the_cluster_find_the_nearest_zone():
    with cluster_of(6, 6, own_hosts=True, between_zones_s=0.04) as cluster:
        cluster.model.wait(0.3)
        assert {one.zone for one in served(cluster, lambda client: client.get("k"))} == {"z0"}


def test_client_fails_over_to_another_zone_only_after_all_local_coordinators_died():
    with cluster_of(9) as cluster:
        cores = {server.record: core for core, server in cluster.coordinators.items()}
        zones = []
        for _ in range(5):
            [used] = served(cluster, lambda client: client.get("k"))
            zones.append(used.zone)
            cores[used].kill()
            cluster.model.wait(0.7)
        assert [zone == "z0" for zone in zones] == [True, True, True, False, False]


@pytest.mark.parametrize("per_s", [20, 300], ids=["lightly used", "busy"])
def test_latency_stays_below_30_ms_when_one_machine_hangs(per_s):
    with cluster_of(6, 4) as cluster:
        load = Load(cluster, per_s=per_s)
        cluster.model.wait(0.25)
        latencies = load.record()
        for core in cluster.processes_on(cluster.machines[3]):
            core.pause()
        cluster.model.wait(0.8)
        load.stop()
        assert not latencies.failed
        assert 10 <= latencies.percentile_ms(100) < 30


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_client_fails_over_to_another_coordinator_when_all_those_it_uses_go_down(fault):
    with cluster_of(9) as cluster:
        cluster.model.wait(0.1)
        [client] = cluster.clients.values()
        for core, server in cluster.coordinators.items():
            if server.record.name in client.session.channels.named():
                getattr(core, fault)()
        assert call(cluster, lambda one: one.get(cluster.keys[0]))[0].found


def test_no_request_is_hedged_while_all_coordinators_stall(monkeypatch):
    with cluster_of(3) as cluster:
        make_busy(cluster)
        Load(cluster, callers=90)
        with counting(monkeypatch, Call, "_resend") as resent:
            for core in cluster.coordinators:
                core.pause()
            cluster.model.wait(0.19)
        assert not resent


@pytest.mark.parametrize("trip_s", [0.005, 0.04])
def test_concurrent_calls_use_the_fast_paths_of_clients_and_coordinators(monkeypatch, trip_s):
    with cluster_of(6, 2, between_zones_s=trip_s) as cluster:
        make_busy(cluster)
        load = Load(cluster, callers=12)
        with (
            counting(monkeypatch, Request, "_perform") as at_clients,
            counting(monkeypatch, Coordinator, "on_begun") as at_coordinators,
        ):
            latencies = load.record()
            cluster.model.wait(70 * trip_s)  # several ticks, each of which ends inline serving
        load.stop()
        assert latencies.count > 1000 and not latencies.failed
        assert len(at_clients) + len(at_coordinators) < latencies.count / 20


@pytest.mark.parametrize("fault", ["none", "refusal", "kill", "pause", "cancel"])
@pytest.mark.parametrize("count", [20, 100], ids=["within the pipeline", "beyond it"])
def test_pipelined_operations_each_get_their_own_result(fault, count):
    async def work(client):
        contexts = {key: (await client.get(key)).context for key in keys}
        contexts[keys[5]] = contexts[keys[6 if fault == "refusal" else 5]]
        puts = [asyncio.create_task(client.put(key, key, contexts[key])) for key in keys]
        await asyncio.sleep(0.0001)
        assert sum(put.done() for put in puts) <= 1
        if fault in ("kill", "pause"):
            cluster.model.soon(None, getattr(next(iter(cluster.coordinators)), fault))
        if fault == "cancel":
            puts[5].cancel()
        return await together(puts), await together(map(client.get, keys))

    with cluster_of(3) as cluster:
        make_busy(cluster)
        keys = [b"key %d" % number for number in range(count)]
        [(puts, gets)] = call(cluster, work)
        failed = {at: type(one) for at, one in enumerate(puts) if isinstance(one, BaseException)}
        expected = {"refusal": {5: InvalidContextError}, "cancel": {5: asyncio.CancelledError}}
        assert failed == expected.get(fault, {})
        assert all(gets[at].value == key for at, key in enumerate(keys) if at not in failed)


def test_all_clients_choose_the_same_coordinator_for_one_deduplication_set():
    with cluster_of(9, 6) as cluster:
        firsts = call(cluster, lambda client: client.exact.first_seen(["a", "b"], name="set"))
        assert sum(map(sum, firsts)) == 2
        assert (
            sum(bool(one.add_ons.first_seen.cache.size) for one in cluster.coordinators.values())
            == 1
        )


def test_membership_is_resent_to_a_client_only_after_it_changed(monkeypatch):
    replies, reply = [], ViewReplies.reply
    with cluster_of(3) as cluster:
        monkeypatch.setattr(ViewReplies, "reply", lambda *a: replies.append(reply(*a)) or reply(*a))
        cluster.model.wait(1.7)
        assert replies == [(), ()]
        cluster.add_machines(1)
        cluster.model.wait(2.5)
        [client] = cluster.clients.values()
        assert client.session.view == cluster.placement.view


def test_coordinator_computes_one_allowance_for_all_its_light_clients(monkeypatch):
    with cluster_of(3, 12) as cluster:
        make_busy(cluster)
        with counting(monkeypatch, Coordinator, "allowance") as computed:
            call(cluster, lambda client: client.get(cluster.keys[0]))
        assert 0 < len(computed) <= 4


def test_busy_coordinator_answers_pings_with_its_time_and_goes_on_serving_inline():
    async def ping(client):
        peer = client.session.channels.for_key(cluster.keys[0])
        await client.get(cluster.keys[0])
        pongs, ends, peer.connection.remote_ms = [], core.inline_server.ends, 0
        assert peer.connection.ping(pongs.append)
        await asyncio.sleep(0.001)
        assert pongs and core.inline_server.ends == ends
        assert peer.connection.remote_ms == pytest.approx(1000 * core.uptime_s(), abs=3)

    with cluster_of(3) as cluster:
        make_busy(cluster)
        core = next(iter(cluster.coordinators))
        call(cluster, ping)


def test_member_pings_at_most_twelve_nodes_at_once(monkeypatch):
    with new_model() as model:
        cluster, moments, usual = (
            Cluster(model, 15, pool=1),
            Counter(),
            Connection.set_clock_reading,
        )
        model.wait(0.5)

        def counted(connection, remote_ms, at, pinged_at=None):  # also for the pings of the C code
            if pinged_at is not None:
                moments[round(pinged_at, 3)] += model.current in cluster.coordinators
            usual(connection, remote_ms, at, pinged_at)

        monkeypatch.setattr(Connection, "set_clock_reading", counted)
        model.wait(1.6)
        assert set(moments.values()) == {0, 3, 12}
