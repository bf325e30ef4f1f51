"""Tests that the promises hold through a large cluster's day, and that it notices if not.

The clients route by key, and read, write and delete skewed keys with many callers each.
"""

import asyncio
import gc
import multiprocessing

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.core.membership import rolling
from dynamo_ray.sim.black_box.calls import OK
from dynamo_ray.storage import archive
from tests.sim.bad_disks import FORKS
from tests.sim.day import EVENTS, Day

pytestmark = [pytest.mark.extended, pytest.mark.timeout(0)]


def simulate(machines, events=EVENTS):
    with Day(1, machines, events) as day:
        day.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(200_000, 50, 1000)  # the collector would walk all machines' objects
        day.begin()
        day.work()
        day.heal()
        return day, day.result()


def failed_calls(day):
    return [
        f"{one}: {one.error}" for one in day.calls().puts + day.calls().gets if one.outcome != OK
    ]


@FORKS
@pytest.mark.parametrize("machines", [4, pytest.param(91, marks=pytest.mark.slow)])
def test_promises_hold_through_a_day(machines):
    # A large day leaves its process with 2 GB, which would slow down every fork of later tests.
    child = multiprocessing.get_context("fork").Process(target=check, args=[machines], daemon=True)
    child.start()
    child.join()
    assert child.exitcode == 0, "the captured output says what has failed"


def check(machines):
    day, result = simulate(machines)
    print(result.report(), f"{len(day.calls().gets)} reads", dict(day.counts), sep="\n")
    assert result.ok
    # The checkers excuse failures while several machines are down, but each key kept two owners.
    assert not failed_calls(day)
    assert all(day.counts.values())
    assert day.counts["nodes restarting together"] == max(1, machines // 10)
    assert day.counts["waves routed by key"] > 0.9 * day.counts["waves"]


@pytest.mark.slow
def test_day_notices_reads_that_join_one_in_flight(monkeypatch):
    get, in_flight = AsyncClient.get, {}

    async def joining(client, key):
        if (at := (client.session, key)) not in in_flight or in_flight[at].done():
            in_flight[at] = asyncio.ensure_future(get(client, key))
        return await in_flight[at]

    monkeypatch.setattr(AsyncClient, "get", joining)
    assert any("get of b'hot" in text for text in simulate(4)[1].wrong)


@pytest.mark.slow
def test_day_notices_a_backup_without_a_partition(monkeypatch):
    counting = archive._counting
    monkeypatch.setattr(
        archive, "_counting", lambda at, *rest: (page for page in counting(at, *rest) if at)
    )
    wrong = simulate(4, ["restart", "back_up"])[1].wrong
    assert any(text.startswith("values_kept: the backup's") for text in wrong)


@pytest.mark.slow
def test_day_notices_groups_that_share_a_partition(monkeypatch):
    monkeypatch.setattr(rolling, "group_limit", lambda _: 3)
    monkeypatch.setattr(rolling, "_unrelated_nodes", lambda names, _: names)
    assert failed_calls(simulate(4, ["restart"])[0])
