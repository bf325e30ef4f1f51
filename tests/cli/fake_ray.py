"""A fake Ray for the tests of the commands that start and stop members."""

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.actors.ray_cluster import local_ray, ray_selection
from dynamo_ray.cluster.finding import running
from dynamo_ray.cluster.starting import launch
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.pool import Scaling, pool_names, scaling_to
from dynamo_ray.profiles.files import Profile, load_stopped, save_profile

BEGUN = {
    "temp_dir": "/tmp/dr-played",
    "token_path": "/tmp/dr-played/token",
    "pids": [1 << 30],
    "address": "127.0.0.1:6399",
}


class FakeRay:
    """A fake of Ray and `dynamo_ray.start` that records what the commands do."""

    def __init__(self) -> None:
        self.started: list[tuple[str, dict[str, Any]]] = []
        self.ended: list[str] = []
        self.stopped: list[str] = []
        self.asked: list[tuple[Any, ...]] = []
        self.taken: dict[str, dict[str, Any]] = {}
        self.pool = {"c1": "up", "c2": "up"}
        self.scaled: list[int] = []
        self.failure: Exception | None = None
        self.machines: list[Machine] = []
        self.cluster_id = "ab" * 16
        self.neighbours: list[str] = []
        self.noted: Profile | None = None

    def launch(self) -> dict[str, Any]:
        return dict(BEGUN)

    def start(self, name: str, **options: Any) -> None:
        self.started.append((name, options))
        self.noted = load_stopped(name)
        logging.getLogger("dynamo_ray.start").info("n1 reads its data back")
        if self.failure is not None:
            raise self.failure
        save_profile(
            Profile(name, self.cluster_id, ["127.0.0.1:7400"], "SECRET", str(options["data_dir"]))
        )

    def attach(self, name: str, ray_address: str | None = None) -> Any:
        fake = self

        class Attached:
            def __init__(self) -> None:
                self.name = name

            class config:
                cluster_id = bytes.fromhex(fake.cluster_id)

            def stop(self, *, force: bool = False) -> None:
                fake.stopped.append(name)

            def snapshot(self, timeout_s: float, *, nodes: list[str] | None) -> Any:
                fake.asked.append((name, ray_address, timeout_s, nodes))
                return fake.taken

            def scale_coordinators(self, count: int, *, dry_run: bool = False) -> Scaling:
                if fake.failure is not None:
                    raise fake.failure
                plan = scaling_to(pool_names(count), fake.pool)
                if not dry_run:
                    fake.scaled.append(count)
                    logging.getLogger("dynamo_ray.pool").info("c3 is up")
                return plan

        return Attached()


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeRay:
    ray = FakeRay()
    monkeypatch.setattr(running, "launch", ray.launch)
    monkeypatch.setattr(running, "use", lambda ray_info: None)
    monkeypatch.setattr(ray_selection, "ensure", lambda *_: False)
    monkeypatch.setattr(launch.fleet.registry, "member_names", lambda *_: [])
    monkeypatch.setattr(
        launch, "with_machines", lambda one, *_: replace(one, machines=ray.machines)
    )
    monkeypatch.setattr(launch, "find_on_disks", lambda *_: None)
    monkeypatch.setattr(launch, "default_host", lambda *_: None)
    monkeypatch.setattr(running, "leave", lambda ray_info: None)
    monkeypatch.setattr(running, "neighbours", lambda name: ray.neighbours)
    monkeypatch.setattr(running, "end", lambda ray_info: ray.ended.append(ray_info["temp_dir"]))
    monkeypatch.setattr(dynamo_ray, "start", ray.start)
    monkeypatch.setattr(dynamo_ray, "attach", ray.attach)
    return ray


@pytest.fixture
def alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the fake Ray's raylet appear to be running."""
    runs(monkeypatch, b"/my python/ray/raylet\0--session-dir=/tmp/dr-played/session\0")


def runs(monkeypatch: pytest.MonkeyPatch, command: bytes) -> None:
    """Make every pid appear to run this command line."""
    monkeypatch.setattr(local_ray, "command_of", lambda pid: command)


def kept(at_home: Path, *names: str) -> None:
    """Create the data directories of stopped clusters with these names."""
    for name in names:
        create_or_read(at_home / "data" / name, name, StartArguments({}, None, (), ()))
