"""Scripted simulations in which a member stalls or has a slow disk, and the status names it."""

from collections.abc import Callable
from typing import Any

import pytest

from dynamo_ray.admin.status import Status, status_from
from tests.sim.old_disks import KEY, Story, story

pytestmark = pytest.mark.extended
PATIENT: dict[str, Any] = dict(timeout_ms=10_000, timeout_max_s=10.0, sync_s=1.0)


def status_of(s: Story) -> Status:
    known = {name: one.call_inside(one.server.summary) for name, one in s.cluster.members.items()}
    return status_from(s.nodes[0].server.placement, known)[0]


def causes(s: Story) -> dict[str, str]:
    return {one.member: one.cause for one in status_of(s).slow_members}


def write_for(s: Story, seconds: float, write: Callable[[], object]) -> None:
    until = s.world.now + seconds
    while s.world.now < until:
        write()
        s.wait(0.2)


@pytest.mark.parametrize(
    ("durability", "is_exact"),
    [("memory", False), ("written", False), ("synced", False), ("written", True)],
)
def test_slow_disk_is_named_until_it_is_idle(durability: str, is_exact: bool) -> None:
    with story(durability=durability, native=True, inline_serving=True, **PATIENT) as s:
        s.nodes[0].computer.sync_s = 0.75
        write_for(s, 12, (lambda: s.call(lambda c: c.exact.put(KEY, b"v"))) if is_exact else s.put)
        assert causes(s) == {s.nodes[0].name: "disk"}
        s.wait(15)
        assert causes(s) == {}


@pytest.mark.parametrize("is_exact", [False, True])
def test_disk_is_named_while_its_fsync_still_runs(is_exact: bool) -> None:
    with story(native=True, inline_serving=True, **PATIENT) as s:
        write = s.add if is_exact else s.put
        write()
        s.wait(2)
        s.nodes[2].computer.sync_s = 600
        write_for(s, 8, write)
        assert causes(s) == {s.nodes[2].name: "disk"}


def test_equally_slow_disks_name_nobody() -> None:
    with story(**PATIENT) as s:
        for node in s.nodes:
            node.computer.sync_s = 0.75
        write_for(s, 15, s.put)
        status = status_of(s)
        assert all((node.fsync_ms or 0) > 100 for node in status.nodes) and not status.slow_members


# The pauses begin just after a multiple of 100 ms, and would never delay a tick at such a multiple
# by more than 5 ms.
@pytest.mark.parametrize(("pause_s", "period_s"), [(0.1, 1.0), (0.04, 0.05)])
@pytest.mark.parametrize("name", ["n2", "c1"])
def test_stalling_member_is_named_until_it_stops(
    name: str, pause_s: float, period_s: float
) -> None:
    with story(**PATIENT) as s:
        process = s.cluster.members[name].process
        s.wait(5.005 - process.time() % 1)
        for _ in range(round(8 / period_s)):
            process.pause()
            s.wait(pause_s)
            process.resume()
            s.wait(period_s - pause_s)
        assert causes(s) == {name: "stalls"} and status_of(s).healthy
        s.wait(10)
        assert causes(s) == {}
