"""Tests of a client's choice of coordinators, and of its table for routing by key."""

from collections import Counter
from dataclasses import replace

import pytest

from dynamo_ray.core.client.key_routing import routing_table
from dynamo_ray.core.client.locality import AVOID_S, BUSY_RATE, KEEP_S, Locality, are_spread
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member, claim
from tests.core.membership.test_pool import record


def coordinators(count, zones=3):
    return [
        replace(record(f"c{i}"), host=f"h{i}", zone=f"z{i % zones}", machine=f"m{i}")
        for i in range(count)
    ]


def client_of(records, host="elsewhere", seed=0):
    client = Locality(b"%d" % seed)
    client.on_view(View().with_records(records))
    client.on_connected("", host)
    return client


def test_clients_spread_evenly_over_the_coordinators():
    records, used = coordinators(30), Counter()
    for seed in range(1500):
        near, far, extra = client_of(records, seed=seed).choose(0)
        assert (len(near), len(far), extra) == (2, 2, [])
        used.update(near + far)
    assert len(used) == 30 and max(used.values()) < 1.2 * 1500 * 4 / 30


def test_client_selects_the_zone_whose_coordinator_has_the_shortest_round_trip():
    client = client_of(coordinators(10, zones=10))
    for now in range(6):
        near, far, _ = client.choose(now)
        for name in near + far:
            client.on_round_trip(name, 0.001 if name == "c7" else 0.04)
    assert client.zone == "z7"


def test_zone_of_a_client_follows_its_address_rather_than_ping_times():
    client = client_of(coordinators(6), "h1")
    client.on_round_trip("c0", 0.0001)
    client.on_round_trip("c1", 0.01)
    assert sorted(client.choose(0).near) == ["c1", "c4"]


@pytest.mark.parametrize("zones", [1, 3, 10])
def test_client_tries_every_coordinator_in_an_outage_and_later_returns_to_the_first(zones):
    client, tried = client_of(coordinators(30, zones), "h0"), set()
    first = client.choose(0)
    for now in range(20):
        near, far, _ = client.choose(now)
        assert len(near + far) == 4
        tried.update(near + far)
        for name in near + far:
            client.on_unreachable(name, now)
    assert len(tried) == 30
    assert client.choose(20 + AVOID_S) == first


def test_client_connects_to_more_coordinators_only_while_its_request_rate_is_high():
    client = client_of(coordinators(30), "h0")
    client.choose(0)
    assert not any(client.on_operations(BUSY_RATE * 4, now) for now in range(1000))
    assert client.on_operations(BUSY_RATE * 10, 2000)
    assert len(client.choose(2000).extra) == 10
    assert client.choose(2000 + KEEP_S).extra == []


def test_locality_routing_is_off_if_all_coordinators_share_a_host_or_one_reports_no_host():
    records = coordinators(3)
    assert are_spread(records)
    assert not are_spread([*records, record("c9")])
    assert not are_spread([replace(one, machine="m0") for one in records])


@pytest.mark.parametrize(("nodes_each", "coordinators_each"), [(1, 1), (2, 2), (1, 3), (4, 2)])
def test_routing_table_spreads_partitions_over_coordinators_on_their_owners_machines(
    nodes_each, coordinators_each
):
    count = 4 * nodes_each
    ring = claim([Member(b"%08d" % i, f"n{i}", "", 1, f"m{i % 4}") for i in range(count)], 384)
    machines = {f"c{i}": f"m{i % 4}" for i in range(4 * coordinators_each)}
    table = routing_table(ring, [replace(record(c), machine=m) for c, m in machines.items()])
    assert all(machines[c] == ring.places[ring.owners(p)[0]][1] for p, c in enumerate(table))
    assert max(Counter(table).values()) < 1.1 * 384 / len(machines)


def test_partitions_without_a_colocated_coordinator_are_spread_over_all_coordinators():
    ring = claim([Member(b"%08d" % i, f"n{i}", "", 1, f"other{i}") for i in range(3)])
    assert set(routing_table(ring, coordinators(5))) == {f"c{i}" for i in range(5)}
