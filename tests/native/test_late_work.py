"""Tests that gets and puts stay on the fast path while an owner hangs, is stale or is doubted."""

import asyncio
from functools import partial, wraps
from types import SimpleNamespace

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.messages import ClientGet, ClientPut, Code, Mint, Refused
from dynamo_ray.core.versions.version import decode
from dynamo_ray.server.node.fast_path import NodeFastPath
from dynamo_ray.wire.frames import FrameReader, pack
from tests.native.coordinator_paths import NODES, RING, Cluster, compiled
from tests.native.coordinator_paths import clock as clock
from tests.native.node_paths import SETTINGS

pytestmark = compiled
KEYS = [key for n in range(999) if partition_of(key := b"%16d" % n, RING.partitions) == 0][:20]
VALUES = {key: key * (2000 if key == KEYS[0] else 1) for key in KEYS}
THIRD = RING.owners(0)[2]
[STAND_IN] = set(NODES) - set(RING.owners(0))


def in_loop(test):
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


def deliver_except(cluster, *silent):
    while picked := [at for at, one in enumerate(cluster.waiting) if one[0] not in silent]:
        cluster.pass_on(picked, "")


def pass_s(cluster, seconds):
    cluster.clock.now += seconds
    cluster.tick()


def values_at(cluster, node):
    return {
        key: decode(state).versions[0].payload for key, state in cluster.nodes[node].maps[0].items()
    }


def puts_beside_a_hung_owner(clock):
    cluster = Cluster(clock, with_fast_path=True, batches_late_work=True)
    for number, (key, value) in enumerate(VALUES.items()):
        cluster.ask(number, ClientPut([key], [value], [b""], [key], [0]), 1.0 + number)
        deliver_except(cluster, THIRD)
        if number == 10:
            pass_s(cluster, 0.3)
    assert len(cluster.answers) == 20
    return cluster


@pytest.mark.extended
@in_loop
async def test_puts_end_in_c_if_the_owner_wakes(clock):
    cluster = puts_beside_a_hung_owner(clock)
    deliver_except(cluster)
    assert values_at(cluster, THIRD) == VALUES
    assert cluster.left == cluster.server.in_flight == 0


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["suspected", "lost", "suspected after another change"])
@in_loop
async def test_stand_in_gets_all_copies_in_one_message(clock, fault):
    end_ms = 1000 * (clock.now + 1.0 + 2 * SETTINGS.times.linger_s)  # that of the first put
    cluster = puts_beside_a_hung_owner(clock)
    pass_s(cluster, 1.2)
    if "another" in fault:
        cluster.suspect(frozenset())
    cluster.lose(THIRD) if fault == "lost" else cluster.suspect(frozenset({THIRD}))
    cluster.gather_all()
    [expiry_ms] = [
        ms for said, ms in zip(cluster.said, cluster.expiries, strict=True) if said[0] == STAND_IN
    ]
    assert sum(node == THIRD for node, _ in cluster.said) == 20 + ("another" in fault)
    deliver_except(cluster, THIRD)
    assert values_at(cluster, STAND_IN) == VALUES and expiry_ms <= end_ms
    assert cluster.nodes[STAND_IN].replica.hints.count_for(THIRD) == 20
    assert cluster.left == cluster.server.in_flight == 0 and len(cluster.answers) == 20


@pytest.mark.extended
@in_loop
async def test_owner_that_never_answers_is_reported_as_behind(clock):
    cluster = puts_beside_a_hung_owner(clock)
    clock.now += SETTINGS.times.linger_s + 0.1
    cluster.server._fast_path.on_tick(clock.now)
    assert cluster.server.coordinator.skipped.owners == {THIRD} and not cluster.server.in_flight


@pytest.mark.extended
@pytest.mark.parametrize("is_doubted", [False, True])
@in_loop
async def test_stale_owner_is_repaired_although_few_gets_leave_c(clock, is_doubted):
    cluster = puts_beside_a_hung_owner(clock)
    cluster.waiting.clear()
    cluster.nodes[THIRD].replica.doubted = frozenset({0} if is_doubted else ())
    clock.wall_ms += 1000
    for key in KEYS[1:]:
        cluster.ask(99, ClientGet([key]))
        deliver_except(cluster)
    assert cluster.left == 4
    cluster.ask(99, ClientGet(KEYS[:1]))
    deliver_except(cluster)
    for _ in range(2):
        pass_s(cluster, 0.1)
        deliver_except(cluster)
    assert values_at(cluster, THIRD) == VALUES


@in_loop
async def test_doubted_owner_does_not_count_in_c(clock):
    cluster = Cluster(clock, with_fast_path=True)
    cluster.nodes[RING.owners(0)[0]].replica.doubted = frozenset({0})
    cluster.ask(0, ClientGet(KEYS[:1]))
    deliver_except(cluster, THIRD)
    assert not cluster.answers
    deliver_except(cluster)
    assert len(cluster.answers) == 1 and not cluster.left


def with_large_value(clock, with_fast_path):
    cluster = Cluster(clock, with_fast_path, batches_late_work=True)
    cluster.ask(0, ClientPut(KEYS[:1], [bytes(20_000)], [b""], KEYS[:1], [0]))
    deliver_except(cluster)
    cluster.answers.clear()
    return cluster


@pytest.mark.extended
@pytest.mark.parametrize("with_fast_path", [True, False], ids=["C", "Python"])
@pytest.mark.parametrize("fault", ["no budget", "other epoch"])
@in_loop
async def test_large_get_does_not_depend_on_the_nearest_owner(clock, with_fast_path, fault):
    cluster, nearest = with_large_value(clock, with_fast_path), RING.owners(0)[0]
    cluster.server.coordinator.hedging.budget.left = 0
    cluster.ask(1, ClientGet(KEYS[:1]))
    deliver_except(cluster, nearest)
    if fault == "other epoch":  # and the exchange of views never ends
        refusal = pack((cluster.waiting.pop()[2], Refused.KIND, int(Code.OTHER_EPOCH), ""))
        cluster.server.peers[nearest].connection.data_received(refusal)
    pass_s(cluster, 0.11)
    deliver_except(cluster, nearest)
    [(_, done)] = cluster.answers
    assert done.states[0].endswith(bytes(20_000)) and not done.degraded


@pytest.mark.extended
@in_loop
async def test_lingering_is_limited_in_bytes(clock):
    cluster = with_large_value(clock, with_fast_path=True)
    cluster.server._fast_path._compiled.max_lingering = 50_000
    for number in range(5):
        cluster.ask(number, ClientGet(KEYS[:1]))
    deliver_except(cluster, THIRD)
    pass_s(cluster, 0.2)
    assert cluster.server.in_flight == 2


def test_only_an_expired_request_may_be_overtaken_at_a_node():
    in_order = partial(NodeFastPath.in_order, SimpleNamespace(_began=5.0))
    for expires_ms, is_overtaken in (4999, True), (5000, False), (0, False):
        chunk = pack((1, Mint.KIND, expires_ms)) + pack((3, Mint.KIND, 9000))
        reader = FrameReader()
        assert len(reader.feed(chunk, take=lambda body: body[1] == 3, in_order=in_order)) == 1
        assert reader.at_boundary is is_overtaken
