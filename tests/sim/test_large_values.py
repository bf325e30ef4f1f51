"""Scripted simulations of large values: who sends them, also if that owner hangs or is stale."""

from collections import Counter

import pytest

from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.sim.virtual import network
from tests.sim.old_disks import KEY, story

VALUE = bytes(range(250)) * 400
lanes = pytest.mark.parametrize(
    "lane", [{}, {"native": True, "inline_serving": True}], ids=["Python", "C"]
)


@pytest.fixture
def sent(monkeypatch):
    """Count the bytes that each process writes to its connections."""
    counts, write = Counter(), network.Stream.write

    def counted(transport, chunk):
        counts[transport.process.name.partition("#")[0]] += len(chunk)
        write(transport, chunk)

    monkeypatch.setattr(network.Stream, "write", counted)
    return counts


def copies(s, sent, call):
    sent.clear()
    s.call(call)
    s.wait(0.05)
    return +Counter({name: size // len(VALUE) for name, size in sent.items()})


def get(s):
    return s.call(lambda client: client.get(KEY, strict=True)).values


@lanes
def test_put_sends_its_value_four_times_and_a_get_twice(lane, sent):
    with story(**lane) as s:
        assert copies(s, sent, lambda client: client.put(KEY, VALUE)) == {"client": 1, "c1": 3}
        assert copies(s, sent, lambda client: client.get(KEY)) == {s.nodes[0].name: 1, "c1": 1}
        assert all(node.replica.maps[0][KEY].endswith(VALUE) for node in s.nodes)


@lanes
def test_value_comes_from_the_zone_of_the_coordinator(lane, sent):
    with story(zones=3, spread=True, coordinators=3, partitions=8, **lane) as s:
        for key in "abcdef":
            s.call(lambda client, key=key: client.put(key, VALUE))
            senders = copies(s, sent, lambda client, key=key: client.get(key))
            zones = [s.cluster.members[name].server.record.zone for name in senders]
            assert len(zones) == 2 and zones[0] == zones[1]


@lanes
def test_gets_go_around_a_hung_owner_and_then_avoid_it(lane):
    with story(**lane) as s:
        s.call(lambda client: client.put(KEY, VALUE))
        s.wait(0.5)
        s.nodes[0].process.pause()
        took_s = []
        for _ in range(4):
            began = s.world.now
            assert get(s) == (VALUE,)
            took_s.append(s.world.now - began)
        assert took_s[-1] < 0.01 < took_s[0] < 0.05


@pytest.mark.extended
@lanes
def test_get_sees_and_repairs_what_the_nearest_owner_has_missed(lane, monkeypatch):
    monkeypatch.setattr(RepairSchedule, "next", lambda schedule: None)
    with story(**lane) as s:
        for value in VALUE, VALUE[::-1], VALUE[1:] + b"!":  # the last two differ only in counters
            s.nodes[0].stop()
            s.wait(0.2)
            s.call(lambda client, value=value: client.put(KEY, value))
            s.nodes[0].start_again()
            s.wait(2)
            assert get(s) == (value,)
            s.wait(0.5)
            assert s.nodes[0].replica.maps[0][KEY].endswith(value)


@lanes
def test_size_of_a_value_does_not_lengthen_the_wait_for_a_silent_owner(lane):
    with story(**lane) as s:
        s.call(lambda client: client.put(KEY, VALUE * 10))
        s.wait(0.5)
        s.nodes[0].process.pause()
        began = s.world.now
        assert get(s) == (VALUE * 10,) and s.world.now - began < 0.03
