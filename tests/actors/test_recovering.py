"""Tests of the progress that recovering nodes report and of how long startup waits, without Ray."""

import logging
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from ray import exceptions

from dynamo_ray.actors import fleet
from dynamo_ray.actors.members import NodeActor
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.release import OWN
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import UnavailableError
from dynamo_ray.process import runtime
from dynamo_ray.server.node import server
from dynamo_ray.server.node.recovery_progress import RecoveryProgress, describe_recovery

UP = {"state": "up", "release": [*OWN]}


def reading(size: int) -> dict[str, Any]:
    """Return the description of a recovering node that has read `size` bytes."""
    reported = {"bytes": size, "bytes_in_all": 9000, "records": size // 10, "records_per_s": 7}
    return {"state": "recovering", "recovery": reported}


class FakeRay:
    """A fake Ray that returns scripted answers in order. Each `wait` advances time by a second."""

    exceptions = exceptions

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def wait(self, asked: Sequence[Any], timeout: float) -> Any:
        self.now += 1.0
        return [asked[0]], asked[1:]

    def get(self, answer: Callable[[], Any]) -> Any:
        return answer()


class FakeNode:
    """A fake actor handle that returns the given descriptions in order, repeating the last."""

    def __init__(self, *reported: dict[str, Any]) -> None:
        self.replies = list(reported)
        self.describe = self

    def remote(self, wait_s: float) -> Callable[[], Any]:
        return lambda: self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> FakeRay:
    played = FakeRay()
    monkeypatch.setattr(fleet.polling, "ray", played)
    monkeypatch.setattr(fleet.polling, "time", played)
    return played


def test_start_waits_while_recovery_makes_progress(
    ray: FakeRay, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "dynamo_ray.start")
    steps = [reading(10 * i) for i in range(200)]
    described = fleet.polling.wait_until_up({"n1": FakeNode(*steps, UP), "n2": FakeNode(UP)}, 5.0)
    assert described == {"n1": UP, "n2": UP} and ray.now > 200, "progress must extend the timeout"
    assert (
        caplog.messages[0].startswith("n1 is recovering its data") and len(caplog.messages) == 199
    )


def test_start_gives_up_on_nodes_without_progress(ray: FakeRay) -> None:
    stuck, silent = FakeNode(reading(10), reading(20)), FakeNode({"state": "starting"})
    with pytest.raises(UnavailableError, match="n1: recovering; n2: starting") as raised:
        fleet.polling.wait_until_up({"n1": stuck, "n2": silent, "n3": FakeNode(UP)}, 5.0)
    assert (raised.value.required, raised.value.alive) == (3, 1) and ray.now < 30


def test_start_waits_for_nodes_that_come_up_one_by_one(ray: FakeRay) -> None:
    """The timeout restarts whenever a node comes up, so many slow nodes can start on few cores."""
    waits = {f"n{i}": FakeNode(*[{"state": "starting"}] * i, UP) for i in range(30)}
    assert fleet.polling.wait_until_up(waits, 40.0) == dict.fromkeys(waits, UP) and ray.now > 400


def test_node_with_full_disk_counts_as_started(
    ray: FakeRay, caplog: pytest.LogCaptureFixture
) -> None:
    full = FakeNode({**UP, "state": "read-only"})
    described = fleet.polling.wait_until_up({"n2": full, "n1": full, "n3": FakeNode(UP)}, 5.0)
    assert described["n1"] == {**UP, "state": "read-only"}
    assert caplog.messages == ["n1, n2: the disk is full, so only reads are served"]


def test_start_does_not_wait_for_failed_node(ray: FakeRay) -> None:
    failed = FakeNode({"state": "failed", "problem": "the disk is full"})
    with pytest.raises(UnavailableError, match="n1: the disk is full"):
        fleet.polling.wait_until_up({"n1": failed}, 5.0)
    assert ray.now < 5


@pytest.mark.extended
def test_recovering_actor_reports_its_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    go_on, started = threading.Event(), threading.Event()

    async def open_slowly(*given: Any) -> Any:
        progress: RecoveryProgress = given[7]
        progress.begin()
        progress.on_progress(30, 1_000_000, 3_000_000)
        started.set()
        go_on.wait(5)
        raise OSError("enough")

    monkeypatch.setattr(server, "open_node", open_slowly)
    config = ClusterConfig(bytes(16), "c", Settings(n=1, r=1, w=1), (Member(bytes(8), "n1", ""),))
    spec = {**fleet.ClusterInfo(config, View(), [bytes(32)]).member_spec(), "first_start": True}
    actor = NodeActor(
        spec, fleet.cluster_info.row_of(config.members[0]), str(tmp_path), "127.0.0.1"
    )
    assert started.wait(5)
    reported = actor.describe()
    assert reported["state"] == "recovering" and reported["recovery"]["records"] == 30
    assert describe_recovery("n1", reported["recovery"]).startswith(
        "n1 is recovering its data: 1 of 3 MB, 30"
    )
    assert actor.snapshot(0.1) == {"problem": "it has not started yet"}
    go_on.set()
    assert actor.describe(5)["problem"] == "OSError: enough"
    actor.hosted.close()


def test_recovery_progress_is_logged_at_intervals(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = FakeRay()
    monkeypatch.setattr(runtime, "monotonic", clock.monotonic)
    progress = RecoveryProgress("n1")
    progress.begin()
    for step in range(1, 51):
        clock.now += 0.5
        progress.on_progress(100 * step, step, 50)
    assert len(caplog.messages) == 5 and "1,000 records, 200 a second" in caplog.messages[0]
    progress.end(5100, 51)
    clock.now += 100
    assert progress.to_dict() == {
        "records": 5100,
        "bytes": 51,
        "bytes_in_all": 51,
        "seconds": 25.0,
        "records_per_s": 204,
    }


def test_start_fails_if_a_machine_still_has_the_last_release(ray):
    nodes = {"n1": FakeNode(UP), "n2": FakeNode({"state": "up"})}
    with pytest.raises(UnavailableError, match=f"n2: .* 0.11 .* install {OWN.version} there"):
        fleet.polling.wait_until_up(nodes, 5.0)
