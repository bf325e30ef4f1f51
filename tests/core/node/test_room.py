"""Tests of the checks that foresee a node without room, and of the remedies for one."""

import re
import shlex
from dataclasses import replace

import pytest

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.plan import plan
from dynamo_ray.core.membership.ring import Member, claim
from dynamo_ray.core.node.dead_data import Surroundings, how_to_make_room
from dynamo_ray.core.node.memory_limit import MemoryLimit
from dynamo_ray.core.node.new_nodes import Seat, relieving
from dynamo_ray.core.node.room import limit_objection, plan_objection
from dynamo_ray.core.settings import Settings

MB, GB = 10**6, 10**9
FULL_DISK, ROOMY_DISK = {"free": MB, "missing": 5 * MB}, {"free": GB, "missing": 0}


def memory(used_mb, setting="1GB", nodes=1, machine=64 * GB, **more):
    limit, used = MemoryLimit(setting, machine, 100 * MB), used_mb * MB
    figures = {"used": used, "data": used - limit.own, "bound": limit.bound(nodes), "nodes": nodes}
    return limit.status() | figures | more


def advice_for(now, machines, grace_s=0, others=(), zones=""):
    places = zip(zones or [""] * len(machines), machines, strict=True)
    seats = {f"n{at}": Seat(*place) for at, place in enumerate(places, 1)}
    around = Surroundings("shop", min(3, len(seats)), grace_s, seats, (), [now, *others])
    return how_to_make_room("n1", now, around)


def ring_of(*machines):
    members = [Member(bytes([at]) * 8, f"n{at}", machine=m) for at, m in enumerate(machines, 1)]
    return ClusterConfig(bytes(16), "shop", Settings(partitions=32), tuple(members)).ring()


def alike(ring, **status):
    return {one.name: {"state": "up", **status} for one in ring.members}


def adding(ring, machine=""):
    return plan(ring, add=[Member(b"new node", "n9", machine=machine)])


def draining(ring):
    return plan(ring, changed=[replace(ring.members[0], weight=0), *ring.members[1:]])


@pytest.mark.parametrize(
    ("now", "setting", "is_refused"),
    [
        (memory(500), "600MB", False),
        (memory(500), "505MB", True),
        (memory(1200), "1GB", False),
        (memory(1200), "1100MB", True),
        (memory(1200), "2GB", False),
        (memory(900, nodes=4, machine=8 * GB), "40%", True),
        (memory(900, nodes=2, machine=8 * GB), "40%", False),
        (memory(1900, "2GB", nodes=4, machine=8 * GB), "3GB", True),  # a lower limit would apply
    ],
)
def test_limit_is_checked_as_each_node_would_compute_it(now, setting, is_refused):
    statuses = {"n1": {"memory": memory(200)}, "n2": {"memory": now}, "n3": {"state": "down"}}
    assert ("n2 uses" in limit_objection(statuses, setting)) == is_refused


@pytest.mark.parametrize(("earlier", "is_refused"), [("2GB", True), ("500MB", False)])
def test_start_is_refused_only_for_a_limit_that_it_lowers(earlier, is_refused):
    assert bool(limit_objection({"n1": {"memory": memory(1200)}}, "1GB", earlier)) == is_refused


@pytest.mark.parametrize(("used_mb", "is_refused"), [(700, False), (800, True)])
def test_drain_must_fit_the_other_nodes(used_mb, is_refused):
    ring = ring_of(*"abcd")
    assert bool(plan_objection(draining(ring), alike(ring, memory=memory(used_mb)))) == is_refused


def test_drained_node_leaves_its_share_of_the_machine_to_the_others():
    ring = ring_of(*[""] * 4)
    assert not plan_objection(draining(ring), alike(ring, memory=memory(900, "50%", 4, 8 * GB)))


@pytest.mark.parametrize(("machine", "is_refused"), [("a", True), ("d", False)])
@pytest.mark.parametrize(
    "status", [{"memory": memory(600, "50%", machine=2 * GB)}, {"disk": FULL_DISK}]
)
def test_new_node_needs_a_machine_with_room(machine, is_refused, status):
    ring = ring_of(*"abc")
    assert bool(plan_objection(adding(ring, machine), alike(ring, **status))) == is_refused


def test_node_with_a_full_disk_can_be_drained():
    ring = ring_of(*"abcd")
    statuses = alike(ring, disk=ROOMY_DISK) | {ring.members[0].name: {"disk": FULL_DISK}}
    assert not plan_objection(draining(ring), statuses)


@pytest.mark.parametrize("status", [{"state": "read-only"}, {"disk": FULL_DISK | {"free": 0}}])
def test_transfer_that_its_source_could_not_save_is_refused(status):
    ring = ring_of(*"abc")
    why = plan_objection(adding(ring, "d"), alike(ring) | {"n2": status})
    assert why.startswith("n2 cannot write to its disk")


def test_replacement_and_rebalance_are_never_refused_for_room():
    ring = ring_of(*"abc")
    statuses = alike(ring, memory=memory(1200), disk=FULL_DISK)
    replacing = plan(ring, replaced={"n1": Member(b"new node", "n9", machine="b")})
    added = adding(ring, "a").after
    unfinished = replace(plan(added), before=replace(added, slots=ring.slots))
    assert unfinished.moves and not plan_objection(unfinished, statuses)
    assert not plan_objection(replacing, statuses)


@pytest.mark.parametrize("gb", [1, 2, 4, 7, 64])
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("setting", ["200MB", "1GB", "9GB", "10%", "50%", "100%"])
@pytest.mark.parametrize("fill", [0.8, 1.0, 1.25, 3])
def test_advised_limit_is_accepted_safe_and_enough(gb, nodes, setting, fill):
    now = memory(0, setting, nodes, gb * GB)
    now["used"] = int(fill * now["bound"])
    text = advice_for(now, [""] * nodes)
    if found := re.search(r"node_memory=(\S+)`", text):
        limit = MemoryLimit(found[1], gb * GB, now["own"])
        assert not limit_objection({"n1": {"memory": now}}, found[1]) and not limit.advice(nodes)
        assert limit.bound(nodes) > max(now["used"], now["bound"])
    assert bool(found) != ("give the machine more memory" in text)


@pytest.mark.parametrize(
    ("now", "machines", "told"),
    [
        (memory(1000, nodes=3), [""] * 3, "add a node with"),
        (memory(1400, nodes=3), [""] * 3, "add 2 nodes, each with"),
        (memory(1000, nodes=3, machine=5 * GB), [""] * 3, ""),
        (memory(1000, "50%", 3, 6 * GB), [""] * 3, ""),
        (memory(1000, "50%", 1, 2 * GB), "abc", "add a node on a further machine with"),
        (memory(1000), [f"m{at}" for at in range(40)], "add 3 nodes on further machines with"),
        (memory(1000, data=MB), "abc", ""),
    ],
)
def test_nodes_are_advised_only_where_and_as_many_as_help(now, machines, told):
    text = advice_for(now, machines)
    assert told in text and ("node add" in text) == bool(told)


@pytest.mark.parametrize(
    ("zones", "machines", "told"),
    [
        ("abc", "123", "a node on a further machine in each of the zones 'a', 'b', 'c' with"),
        ("aabbcc", "123456", "a node on a further machine in each of the zones 'a', 'b', 'c' with"),
        ("abbcc", "12345", "a node on a further machine in zone 'a' with"),
        ("abcde", "12345", "a node on a further machine in zone 'a' with"),
        ("aaa", "112", "2 nodes on further machines with"),
    ],
)
def test_advised_nodes_are_where_they_relieve(zones, machines, told):
    assert told in advice_for(memory(1000), machines, zones=zones)


@pytest.mark.parametrize("zone", ["eu-1", "a b", "it's $HOME", "-x"])
def test_zone_is_one_word_of_the_advised_command(zone):
    text = advice_for(memory(1000), [""] * 5, zones=[zone, *"ccdd"])
    [command] = re.findall(r"`dynamo-ray node add -c shop (.*?)`", text)
    assert shlex.split(command) == [f"--zone={zone}"]


@pytest.mark.parametrize("has_machines", [False, True])
@pytest.mark.parametrize("kept", [0.95, 0.6])
@pytest.mark.parametrize(
    "places",
    ["a1 b2 c3", "a1 a2 b3 b4 c5 c6", "a1 a1 a2", "a1 a2 b3", "a1 b2 b3 c4 c5", "a1 b2 c3 d4"],
)
def test_advised_nodes_take_enough_in_the_real_plan(places, kept, has_machines):
    def member(at, zone, machine):
        return Member(bytes([at]) * 8, f"n{at}", zone, machine=machine * has_machines)

    ring = claim([member(at, *one) for at, one in enumerate(places.split())], partitions=64)
    seats = [Seat(one.zone, one.machine) for one in ring.members]
    for own, seat in zip(ring.members, seats, strict=True):
        count, zones = relieving(seat, seats, 3, kept)
        new = [member(at, zone, f"m{at}") for at, zone in enumerate(zones * count, 10)]
        before, after = plan(ring, add=new).copies()[own.node]
        assert count and after < kept * before + 1


def test_limit_that_gives_one_node_room_is_accepted_although_another_stays_full():
    first, second = (memory(used, "50%", machine=4 * 2**30) for used in (2147, 2577))
    [setting] = re.findall(r"node_memory=(\S+)`", advice_for(first, "abc", others=[second]))
    statuses = {"n1": {"memory": first}, "n2": {"memory": second}}
    assert setting == "59%" and not limit_objection(statuses, setting)
    assert limit_objection(statuses, "50.5%").endswith("give a higher limit")


@pytest.mark.parametrize(
    ("setting", "small_gib", "used_mb", "told"),
    [
        ("2GB", 3, 1900, "give the smaller machines more memory"),
        ("2GB", 3, 500, "node_memory=3815MiB"),
        ("2GB", 4, 1900, "node_memory=2457MiB"),
        ("50%", 4, 1900, "node_memory=59%"),
        ("50%", 2, 1000, "give the smaller machines more memory"),
    ],
)
def test_advised_limit_suits_a_smaller_machine(setting, small_gib, used_mb, told):
    large, small = memory(0, setting), memory(used_mb, setting, machine=small_gib * 2**30)
    large["used"] = large["bound"]
    text = advice_for(large, "abc", others=[small])
    assert told in text
    for one in re.findall(r"node_memory=(\S+)`", text):
        assert not limit_objection({"n1": {"memory": large}, "n2": {"memory": small}}, one)


def test_refusal_names_a_machine_that_caps_the_limit():
    large, small = memory(2000, "2GB"), memory(1900, "2GB", machine=3 * GB)
    why = limit_objection({"n1": {"memory": large}, "n2": {"memory": small}}, "3815MiB")
    assert "as its machine has only 3,000.0 MB" in why and "higher limit" not in why


def test_weaker_backups_are_the_last_remedy():
    now = memory(1000, live=83, dead=17, kept_for_backups=17)
    text = advice_for(now, "abc", 864_000)
    commands = re.findall(r"`dynamo-ray (.*?)`", text)
    assert commands == [
        "settings -c shop node_memory=1908MiB",
        "node add -c shop",
        "usage -c shop",
        "settings -c shop times.grace_s=3600 --force",
    ]
