"""Tests of the Ray clusters that `start` launches: their cleanup, sharing and log filtering."""

import socket
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.actors.ray_cluster import local_ray, log_filter
from dynamo_ray.cluster.finding import running
from dynamo_ray.cluster.finding.running import RAYLET, clear_abandoned, end_leftover_ray
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.profiles.files import (
    Profile,
    load_profile,
    load_stopped,
    note_start,
    remove_profile,
    save_profile,
)
from tests.cluster.start_arguments import arguments


@pytest.fixture(autouse=True)
def at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def test_temporary_folder_of_killed_ray_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # socket paths must be short
    temp_dir = Path("ray")
    (temp_dir / RAYLET).parent.mkdir(parents=True)
    save_profile(Profile("mine", "", [], "", "data", ray={"temp_dir": str(temp_dir)}))
    clear_abandoned()
    assert temp_dir.exists(), "Ray may still be starting"
    with socket.socket(socket.AF_UNIX) as raylet:
        raylet.bind(str(temp_dir / RAYLET))
        raylet.listen()
        clear_abandoned()
        assert temp_dir.exists()
    clear_abandoned()
    assert not temp_dir.exists()


def test_ray_instance_is_shut_down_once_and_only_after_its_cluster_has_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended: list[object] = []
    monkeypatch.setattr(local_ray, "end", ended.append)
    ray_info = {"temp_dir": "/tmp/dr-played", "started_here": True}
    save_profile(Profile("carts", "", ["127.0.0.1:1"], "drc1.x", str(tmp_path), ray=ray_info))
    end_leftover_ray("carts")
    assert ended == [], "Ray must be kept while the cluster runs"
    remove_profile("carts", ray_goes_on=True)
    for _ in range(2):
        end_leftover_ray("carts")
    assert ended == [ray_info]
    left = load_stopped("carts")
    assert left is not None and (left.ray, left.token) == ({}, "")


def test_ray_instance_of_a_stopped_cluster_keeps_running_if_another_cluster_uses_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended: list[object] = []
    monkeypatch.setattr(local_ray, "end", ended.append)
    monkeypatch.setattr(running, "has_exited", lambda profile: False)
    ray_info = {"temp_dir": "/tmp/dr-played", "address": "127.0.0.1:6399", "started_here": True}
    save_profile(Profile("carts", "", ["127.0.0.1:1"], "drc1.x", str(tmp_path), ray=ray_info))
    remove_profile("carts", ray_goes_on=True)
    shop = {"temp_dir": "/tmp/dr-played", "address": "127.0.0.1:6399"}
    save_profile(Profile("shop", "", ["127.0.0.1:2"], "drc1.y", str(tmp_path), ray=shop))
    end_leftover_ray("carts")
    assert ended == []
    shop_now = load_profile("shop")
    assert shop_now is not None and shop_now.ray == ray_info, "shop must now be responsible for Ray"


def test_second_cluster_on_a_ray_instance_reuses_the_ray_credentials_saved_for_the_first(
    tmp_path: Path,
) -> None:
    """A second cluster on the same Ray gets its token path, so that other shells can connect."""
    from dynamo_ray.profiles.files import access_to

    ray_info = {"temp_dir": str(tmp_path), "token_path": "token", "address": "127.0.0.1:6399"}
    note_start(Profile("first", "", [], "", "data", ray={**ray_info, "started_here": True}))
    assert access_to("127.0.0.1:6399", "second") == ray_info
    assert access_to("127.0.0.1:6399", "first") == {**ray_info, "started_here": True}
    assert access_to("127.0.0.1:6400", "second") == access_to("", "second") == {}


DIED = (
    "A worker died or was killed while executing a task by an unexpected system error. Lease ID: 01"
    " Worker IP address: 127.0.0.1 Worker port: 43143 Worker PID: {} Worker exit type: SYSTEM_ERROR"
)


def test_misleading_ray_messages_about_members_are_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray's warnings about exited members and about the number of workers are not printed."""
    from ray._private import ray_logging

    def printed(line: str) -> list[str]:
        record: Any = {"lines": [line], "pid": "raylet", "is_err": False}
        batches = ray_logging.stdout_deduplicator.deduplicate(record)
        return [line for batch in batches for line in batch["lines"]]

    monkeypatch.setattr(ray_logging.stdout_deduplicator, "skip_re", None)
    log_filter.expect_members([4711])
    log_filter.expect_members([4712])
    assert printed(DIED.format(4711)) == printed(DIED.format(4712)) == []
    assert printed("WARNING: 8 PYTHON worker processes have been started on node: 1") == []
    assert printed(DIED.format(47)) and printed("n1 is up") == ["n1 is up"]


def test_forked_child_does_not_end_its_parents_ray(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_ray, "end", lambda instance: pytest.fail("Ray was ended"))
    monkeypatch.setattr(running, "parents_ray", lambda: "127.0.0.1:6399")
    ray_info = {"temp_dir": "/tmp/dr-played", "started_here": True}
    save_profile(Profile("carts", "", ["127.0.0.1:1"], "drc1.x", str(tmp_path), ray=ray_info))
    remove_profile("carts", ray_goes_on=True)
    end_leftover_ray("carts")


def test_deletion_removes_the_token_of_a_ray_that_a_reboot_has_ended(tmp_path: Path) -> None:
    create_or_read(tmp_path / "data", "carts", arguments())
    (token := tmp_path / "dynamo_ray-dr1.token").touch()
    ray_info = {"temp_dir": str(tmp_path / "dr1"), "token_path": str(token), "started_here": True}
    save_profile(Profile("carts", "", [], "", str(tmp_path / "data"), ray=ray_info))
    dynamo_ray.delete_cluster("carts")
    assert not token.exists()
