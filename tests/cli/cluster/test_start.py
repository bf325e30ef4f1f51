"""Tests of `start`, without Ray."""

import json
import logging
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cli import render
from dynamo_ray.cluster.finding import running
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.errors import (
    DataDirectoryError,
)
from dynamo_ray.profiles.files import (
    Profile,
    list_profiles,
    load_profile,
    save_profile,
)
from tests.cli.conftest import Command
from tests.cli.fake_ray import BEGUN, FakeRay, kept, runs
from tests.support.loopback import Threaded

# ---- start


def test_start_records_the_ray_instance_it_launched_in_the_cluster_profile(
    dr: Command, fake: FakeRay
) -> None:
    done = dr("start", "carts", "--nodes", "7", "--r", "1", "--zones", "a,b")
    assert done.code == 0 and b"127.0.0.1:7400" in done.out
    [(name, options)] = fake.started
    assert name == "carts" and options["ray_address"] == BEGUN["address"]
    assert (options["nodes"], options["r"]) == (7, 1)
    assert not options.keys() & {"n", "w"}, "omitted options must not be passed on"
    assert options["zones"] == ["a", "b"]
    profile = load_profile("carts")
    assert profile is not None and profile.ray == {**BEGUN, "started_here": True}
    assert "SECRET" not in done.out.decode() + done.err
    assert str(Path("clusters") / "carts.json") in done.err


def test_start_passes_node_memory_limit(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts", "--node-memory", "2GB")
    dr("start", "cups")
    assert [options["node_memory"] for _, options in fake.started] == ["2GB", ""]


def test_start_validates_and_passes_encryption_option(
    dr: Command, fake: FakeRay, tmp_path: Path
) -> None:
    done = dr("start", "carts", "--encrypt", "yes")
    assert done.code == 2 and 'give "secret", "ray", "off", or the path of a folder' in done.err
    done = dr("start", "carts", "--encrypt", str(tmp_path))
    assert done.code == 2 and "tls.crt cannot be read (No such file" in done.err
    assert fake.started == []
    dr("start", "carts", "--encrypt", "off")
    assert [options["encrypt"] for _, options in fake.started] == ["off"]


@pytest.mark.parametrize(
    ("command", "is_up"),
    [
        (b"/ray/gcs/gcs_server\0--log_dir=/tmp/dr-played/raylet\0", False),
        (b"/ray/gcs/gcs_server --log_dir=/tmp/dr-played/raylet ", False),
        (b"/ray/raylet/raylet --session-dir=/tmp/dr-played/session", True),
        (b"/ray/raylet/raylet\0--session-dir=/tmp/another/session\0", False),
        (b"", False),
    ],
)
def test_start_replaces_ray_only_if_its_raylet_is_dead(
    dr: Command, fake: FakeRay, monkeypatch: pytest.MonkeyPatch, command: bytes, is_up: bool
) -> None:
    """If the raylet has died, `start` cleans up the old Ray and starts the cluster again."""
    dr("start", "carts")
    runs(monkeypatch, command)
    assert dr("start", "carts", "--exist-ok").code == 0
    assert len(fake.started) == (1 if is_up else 2)
    assert fake.ended == ([] if is_up else [BEGUN["temp_dir"]])


def test_start_prints_data_recovery_progress(dr: Command, fake: FakeRay) -> None:
    done = dr("start", "carts")
    assert "n1 reads its data back\n" in done.err
    log = logging.getLogger("dynamo_ray.start")
    assert log.handlers == [] and log.propagate, "the logger must be restored"


def test_json_output_of_start_omits_the_auth_token(dr: Command, fake: FakeRay) -> None:
    done = dr("start", "carts", "--json")
    assert done.json["addresses"] == ["127.0.0.1:7400"]
    assert "SECRET" not in done.out.decode()


def test_a_dry_run_starts_nothing(dr: Command, fake: FakeRay) -> None:
    done = dr("start", "carts", "--dry-run")
    assert done.code == 0 and "5 nodes, N=3 R=2 W=2" in done.err
    assert json.loads(dr("start", "carts", "--dry-run", "--json").out)["name"] == "carts"
    assert fake.started == [] and list_profiles() == []


@pytest.mark.extended
def test_dry_run_of_start_refuses_a_data_directory_with_another_cluster_name_or_node_count(
    dr: Command, fake: FakeRay, carts: Threaded, tmp_path: Path
) -> None:
    given = {**carts.cluster.config.to_dict(), "secrets": ["ab" * 32]}
    (tmp_path / "CLUSTER.json").write_text(json.dumps(given))
    assert dr("start", "other", "--data-dir", str(tmp_path), "--dry-run").code == 8
    (tmp_path / "CLUSTER.json").write_text(json.dumps({**given, "name": "other"}))
    done = dr("start", "other", "--nodes", "9", "--data-dir", str(tmp_path), "--dry-run")
    assert done.code == 2 and "nodes=5, not 9" in done.err
    done = dr("start", "other", "--data-dir", str(tmp_path), "--dry-run")
    assert done.code == 0 and "N=3" in done.err and "again" in done.err


def test_start_is_refused_while_data_disk_is_not_mounted(
    dr: Command, fake: FakeRay, tmp_path: Path
) -> None:
    save_profile(Profile("carts", "", [], "", str(tmp_path / "carts"), mount=str(tmp_path)))
    refused = dr("start", "carts", "--dry-run")
    assert refused.code == 8 and f"no disk is mounted at {tmp_path}" in refused.err
    for given in ([], ["--dry-run"]):
        assert dr("start", "carts", "--data-dir", str(tmp_path / "carts"), *given) == refused
    assert fake.started == []


def test_a_start_that_fails_leaves_no_ray_behind(dr: Command, fake: FakeRay) -> None:
    fake.failure = DataDirectoryError("another cluster's")
    done = dr("start", "carts")
    assert done.code == 8 and "another cluster's" in done.err
    assert fake.ended == [BEGUN["temp_dir"]] and list_profiles() == []


def test_a_running_cluster_is_not_started_again(dr: Command, fake: FakeRay, alive: None) -> None:
    dr("start", "carts")
    assert dr("start", "carts").code == 8
    assert dr("start", "carts", "--exist-ok").code == 0
    assert len(fake.started) == 1 and fake.ended == []


def test_start_stops_the_ray_instance_left_behind_by_a_dead_cluster(
    dr: Command, fake: FakeRay
) -> None:
    dr("start", "carts")
    assert dr("start", "carts").code == 0
    assert fake.ended == [BEGUN["temp_dir"]]


@pytest.mark.extended
def test_start_uses_the_ray_cluster_at_ray_address_and_stop_leaves_ray_running(
    dr: Command, fake: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "10.0.0.1:6379")
    assert dr("start", "carts").code == 0
    assert fake.started[0][1]["ray_address"] == "10.0.0.1:6379"
    profile = load_profile("carts")
    assert profile is not None and profile.ray == {}
    assert dr("stop", "carts", "--yes").code == 0
    assert fake.stopped == ["carts"] and fake.ended == []


def test_start_plan_lists_machines_of_given_ray_cluster(dr: Command, fake: FakeRay) -> None:
    fake.machines = [Machine(f"m{i}", "", f"192.0.2.{i}") for i in range(4)]
    done = dr("start", "carts", "--ray-address", "192.0.2.9:6379", "--dry-run")
    assert done.code == 0 and "4 nodes" in done.err and "on m0, m1, m2, m3" in done.err
    done = dr("start", "carts", "--ray-address", "192.0.2.9:6379", "--n", "5", "--dry-run")
    assert done.code != 0 and "4 machines of the Ray cluster have the label" in done.err


def test_start_shows_and_applies_the_nodes_per_machine_option(dr: Command, fake: FakeRay) -> None:
    fake.machines = [Machine(f"m{i}", "", f"192.0.2.{i}", cores=i + 2) for i in range(3)]
    there = "--ray-address", "192.0.2.9:6379", "--nodes-per-machine"
    done = dr("start", "carts", *there, "cores", "--dry-run")
    assert done.code == 0 and "9 nodes" in done.err and "on m0 (2), m1 (3), m2 (4)" in done.err
    assert dr("start", "carts", *there, "4").code == 0
    assert dr("start", "cups", *there, "cores").code == 0
    given = [(o["nodes_per_machine"], o["nodes"], o["coordinators"]) for _, o in fake.started]
    assert given == [(4, None, None), ("cores", None, None)]


@pytest.mark.parametrize(
    "given",
    [
        ["--nodes-per-machine", "0"],
        ["--nodes-per-machine", "many"],
        ["--nodes-per-machine", "4", "--nodes", "4"],
        ["--nodes", "0"],
        ["--n", "x"],
        ["bad/name"],
        ["--nodes", "2", "--n", "3"],
        ["--r", "4"],
        ["--durability", "wished"],
        ["--node-memory", "plenty"],
    ],
)
def test_invalid_start_option_exits_2_and_starts_nothing(
    dr: Command, fake: FakeRay, monkeypatch: pytest.MonkeyPatch, given: list[str]
) -> None:
    """Options are validated before Ray is launched, which takes seconds."""
    monkeypatch.setattr(running, "launch", lambda: pytest.fail("Ray was started"))
    assert dr("start", *given).code == 2
    assert dr("start", *given, "--dry-run").code == 2
    assert fake.started == []


def test_start_with_one_node_sets_n_r_w_to_1_and_warns(dr: Command, fake: FakeRay) -> None:
    done = dr("start", "small", "--nodes", "1", "--dry-run")
    assert done.code == 0 and "cluster small: 1 node, N=1 R=1 W=1, synced; new" in done.err
    assert "each key is on one node only, and this cannot change" in done.err
    assert "cannot change" not in dr("start", "usual", "--dry-run").err


# ---- start without a name


def test_start_without_a_name_picks_the_single_stopped_cluster(
    dr: Command, fake: FakeRay, alive: None, at_home: Path
) -> None:
    """`start` without a name restarts the only stopped cluster instead of creating a new one."""
    kept(at_home, "carts")
    assert dr("start").code == 0
    done = dr("start")
    assert done.code == 8 and "cluster 'carts' is running already" in done.err
    assert [name for name, _ in fake.started] == ["carts"]
    kept(at_home, "cups")
    assert dr("start").code == 0 and fake.started[-1][0] == "cups", "only cups is stopped"


def test_start_without_name_announces_new_default_cluster(
    dr: Command, fake: FakeRay, at_home: Path, tmp_path: Path
) -> None:
    kept(at_home, "carts", "cups")
    done = dr("start", "--dry-run")
    assert (
        "no cluster was named, and you have carts, cups; starting a new one, 'default'" in done.err
    )
    kept(at_home, "default")
    done = dr("start", "--dry-run")
    assert "cluster default: " in done.err and "starts again, from its data in" in done.err
    assert "cluster carts: " in dr("start", "--data-dir", f"{at_home}/data/carts", "--dry-run").err
    assert "cluster default: " in dr("start", "--data-dir", f"{tmp_path}/new", "--dry-run").err


# ---- stop


# ---- node kill


# ---- node snapshot


# ---- coordinator scale


def test_start_prints_elapsed_time(
    dr: Command, fake: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, is_shown, log = [0.0], threading.Event(), render.log

    def logged(text: str = "", style: str = "") -> None:
        log(text, style)
        if text.startswith("starting Ray: for"):
            is_shown.set()

    def slow() -> dict[str, Any]:
        now[0] = 0.2
        assert is_shown.wait(30)
        return fake.launch()

    monkeypatch.setattr(running, "launch", slow)
    monkeypatch.setattr(render, "log", logged)
    monkeypatch.setattr(render, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(render, "TICK_S", 0.02)
    monkeypatch.setattr(render, "LINE_EVERY_S", 0.1)
    assert "starting Ray: for 0 s\n" in dr("start", "carts").err


def test_start_says_how_to_connect(dr: Command, fake: FakeRay) -> None:
    stderr = dr("start", "carts").err
    assert 'dynamo_ray.connect("carts")' in stderr and "Ray task" in stderr
    assert 'dynamo_ray.connect(address="127.0.0.1:7400", token=' in stderr


@pytest.mark.parametrize("parent", ["/tmp", "/var/tmp", "/dev/shm", "/tmp-disk", "/srv/tmp"])
def test_start_warns_of_data_in_a_temporary_folder(
    parent: str, dr: Command, fake: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo_ray.cluster.starting.preparing.check_writable", lambda folder: None)
    done = dr("start", "carts", "--data-dir", f"{parent}/never-created")
    assert done.code == 0
    assert ("may delete the data" in done.err) == (parent not in ("/tmp-disk", "/srv/tmp"))
