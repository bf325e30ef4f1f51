"""Tests that members leave out needless ticks and ping in C, and notice everything as quickly."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from math import inf

import pytest

from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.messages.conditions import HINTS_FULL
from dynamo_ray.native import has_poller
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.wire.connections import Connection
from tests.support.loopback import Loopback, in_both_ways, rest, run, until

pytestmark = pytest.mark.skipif(not has_poller(), reason="needs the C extension, on Linux")


@pytest.fixture
def calls(monkeypatch):
    """The number of ticks, and of the pings and pongs that Python has handled."""
    counts = Counter()

    def count(owner, name):
        usual = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: counts.update([name]) or usual(*args))

    for owner, name in (
        (MemberServer, "_run_tick"),
        (Connection, "_on_ping"),
        (Connection, "_on_pong"),
    ):
        count(owner, name)
    return counts


@asynccontextmanager
async def resting(folder):
    """Yield a cluster of four members, whose first comparisons are over."""
    async with Loopback(folder, nodes=3, coordinators=1) as cluster:
        await cluster.settled()
        await cluster.compared()
        await asyncio.sleep(3)
        yield cluster


def suspicions_in(cluster, monkeypatch):
    """Return a list that gets the time of each suspicion, without waking the event loop."""
    times = []
    for server in (*cluster.nodes.values(), *cluster.coordinators.values()):

        def note(new, usual=server.on_suspicion):
            times.extend(runtime.monotonic() for _ in new)
            usual(new)

        monkeypatch.setattr(server, "on_suspicion", note)
    return times


@in_both_ways
def test_idle_members_tick_about_once_a_second_and_ping_without_python(tmp_path, calls, run):
    async def scenario():
        async with resting(tmp_path):
            calls.clear()
            await asyncio.sleep(5)
            # Each of the four could tick 50 times, and six pairs exchange 50 heartbeats each.
            assert 4 * 4 <= calls["_run_tick"] <= 4 * 20
            assert calls["_on_ping"] + calls["_on_pong"] <= 150

    run(scenario())


@pytest.mark.parametrize("after_s", [0, 0.25, 0.5, 0.75])
def test_resting_members_suspect_a_hung_node_after_half_a_second(tmp_path, monkeypatch, after_s):
    async def scenario():
        async with resting(tmp_path) as cluster:
            await asyncio.sleep(after_s)
            vars(cluster.nodes["n2"].detector)["on_tick"] = lambda now: frozenset()
            times, began = suspicions_in(cluster, monkeypatch), runtime.monotonic()
            cluster.hang("n2")
            await asyncio.sleep(2)
            # The node still sends one ping, the time-out follows, and then a tick.
            assert len(times) == 3 and all(0.5 < at - began < 0.81 for at in times)
            cluster.wake("n2")

    run(scenario())


@pytest.mark.parametrize("after_s", [0, 0.25, 0.5, 0.75])
def test_resting_members_do_not_blame_their_own_stall_on_others(tmp_path, monkeypatch, after_s):
    async def scenario():
        async with resting(tmp_path) as cluster:
            await asyncio.sleep(after_s)
            times = suspicions_in(cluster, monkeypatch)
            rest(0.7)
            await asyncio.sleep(2)
            assert not times

    run(scenario())


def test_rest_is_not_taken_for_a_stall_in_which_writes_were_missed(tmp_path):
    async def scenario():
        async with resting(tmp_path) as cluster:
            work = [one.node.background.sync for one in cluster.nodes.values()]
            before = [one.status()["comparisons"] for one in work]
            await asyncio.sleep(10)
            assert [one.status()["comparisons"] for one in work] == before

    run(scenario())


@pytest.mark.parametrize("is_in_tick", [False, True])
@pytest.mark.parametrize("stall_s", [0.6, 1.0])
def test_resting_node_notices_its_stall_in_which_it_may_have_missed_writes(
    tmp_path, monkeypatch, is_in_tick, stall_s
):
    async def scenario():
        async with resting(tmp_path) as cluster:
            noticed, node = set(), cluster.nodes["n1"]
            # Or the comparisons of the others, which share the stall, would wake it.
            monkeypatch.setattr(RepairSchedule, "on_absent", lambda self, _: noticed.add(self))
            for one in cluster.nodes.values():
                monkeypatch.setattr(type(one.detector), "wake_at", inf)
            stalls = [stall_s]

            def check_usage(now_s, usual=node.housekeeping.check_usage):
                usual(now_s)
                if stalls:
                    rest(stalls.pop())

            if is_in_tick:
                monkeypatch.setattr(node.housekeeping, "check_usage", check_usage)
            else:
                rest(stall_s)
            await asyncio.sleep(3)
            assert node.node.background.rounds in noticed

    run(scenario())


@in_both_ways
def test_error_in_the_question_for_a_tick_is_logged_and_ticks_go_on(tmp_path, caplog, run):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            vars(cluster.nodes["n1"])["wake_at"] = lambda: 1 / 0
            await until(lambda: caplog.text.count("ZeroDivisionError") > 3)

    run(scenario())


@pytest.mark.parametrize("news", ["condition", "clock ahead", "clock behind"])
def test_pong_with_news_goes_to_python_at_once(tmp_path, monkeypatch, news):
    async def scenario():
        async with resting(tmp_path) as cluster:
            connection = cluster.coordinators["c1"].peers[cluster.nodes["n1"].me].connection
            times, usual, began = [], connection._on_pong, runtime.monotonic()
            vars(connection)["_on_pong"] = lambda *args: (
                times.append(runtime.monotonic()) or usual(*args)
            )
            if news == "condition":
                connection.condition = HINTS_FULL
            else:
                connection.remote_ms += -600 if news == "clock ahead" else 20
            await asyncio.sleep(0.16)
            assert times and times[0] - began < 0.16 and connection.condition == 0
            # The estimate lags by a link's delay of up to 1.7 ms, and is rounded down twice.
            assert 0 <= runtime.monotonic() * 1000 - connection.remote_expiry(0) < 1.7 + 2

    run(scenario())


def test_first_write_after_a_rest_is_fsynced_at_the_next_tick(tmp_path):
    async def scenario():
        async with resting(tmp_path) as cluster:
            client = await cluster.connect()
            for _ in range(5):
                await asyncio.sleep(2.3)
                await client.put("cart", b"milk", w=3)
                await asyncio.sleep(0.16)
                assert not any(one.log.wants_sync for one in cluster.nodes.values())

    run(scenario())
