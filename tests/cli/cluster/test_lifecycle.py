"""Tests of `start`, `stop`, `node kill`, `node snapshot` and `coordinator scale`, without Ray."""

from __future__ import annotations

import json
import logging
import os
import socket
import time
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from cli import render
from dynamo_ray.actors.ray_cluster import local_ray
from dynamo_ray.actors.ray_cluster.attaching import RayMismatchError
from dynamo_ray.cluster import launch, running
from dynamo_ray.cluster.preparing import create_or_read
from dynamo_ray.cluster.start_arguments import StartArguments
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.pool import Scaling, scaling
from dynamo_ray.errors import (
    BadRequestError,
    ClusterNotFoundError,
    DataDirectoryError,
    UnavailableError,
)
from dynamo_ray.profiles.files import (
    Profile,
    list_profiles,
    load_profile,
    load_stopped,
    note_start,
    save_profile,
)
from tests.cli.conftest import Command
from tests.support.loopback import Threaded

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

            def stop(self) -> None:
                fake.stopped.append(name)

            def snapshot(self, timeout_s: float, *, nodes: list[str] | None) -> Any:
                fake.asked.append((name, ray_address, timeout_s, nodes))
                return fake.taken

            def scale_coordinators(self, count: int, *, dry_run: bool = False) -> Scaling:
                if fake.failure is not None:
                    raise fake.failure
                plan = scaling(count, fake.pool)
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
    monkeypatch.setattr(launch, "machines", lambda ray_address: ray.machines)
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


# ---- start


def test_start_saves_profile_with_ray_it_launched(dr: Command, fake: FakeRay) -> None:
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


def test_start_passes_node_memory_limit(dr: Command, fake: FakeRay, alive: None) -> None:
    dr("start", "carts", "--node-memory", "2GB")
    dr("start", "cups")
    assert [options["node_memory"] for _, options in fake.started] == ["2GB", ""]
    done = dr("start", "cups", "--exist-ok", "--node-memory", "3GB")
    assert done.code == 2 and "runs with node_memory=its default, not 3GB; stop it" in done.err


def test_start_validates_and_passes_encryption_option(
    dr: Command, fake: FakeRay, alive: None, tmp_path: Path
) -> None:
    done = dr("start", "carts", "--encrypt", "yes")
    assert done.code == 2 and 'give "secret", "ray", "off", or the path of a folder' in done.err
    done = dr("start", "carts", "--encrypt", str(tmp_path))
    assert done.code == 2 and "tls.crt cannot be read (No such file" in done.err
    assert fake.started == []
    dr("start", "carts", "--encrypt", "off")
    assert [options["encrypt"] for _, options in fake.started] == ["off"]
    done = dr("start", "carts", "--exist-ok", "--encrypt", "ray")
    assert done.code == 2 and "runs with encrypt=off, not ray; stop it" in done.err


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


def test_start_as_json_has_no_token(dr: Command, fake: FakeRay) -> None:
    done = dr("start", "carts", "--json")
    assert done.json["addresses"] == ["127.0.0.1:7400"]
    assert "SECRET" not in done.out.decode()


def test_a_dry_run_starts_nothing(dr: Command, fake: FakeRay) -> None:
    done = dr("start", "carts", "--dry-run")
    assert done.code == 0 and "5 nodes, N=3 R=2 W=2" in done.err
    assert json.loads(dr("start", "carts", "--dry-run", "--json").out)["name"] == "carts"
    assert fake.started == [] and list_profiles() == []


def test_start_plan_checks_existing_data_directory(
    dr: Command, fake: FakeRay, carts: Threaded, tmp_path: Path
) -> None:
    given = {**carts.cluster.config.to_dict(), "secrets": []}
    (tmp_path / "CLUSTER.json").write_text(json.dumps(given))
    assert dr("start", "other", "--data-dir", str(tmp_path), "--dry-run").code == 8
    (tmp_path / "CLUSTER.json").write_text(json.dumps({**given, "name": "other"}))
    done = dr("start", "other", "--nodes", "9", "--data-dir", str(tmp_path), "--dry-run")
    assert done.code == 2 and "nodes=5, not 9" in done.err
    done = dr("start", "other", "--data-dir", str(tmp_path), "--dry-run")
    assert "N=3" in done.err and "again" in done.err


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


def test_start_ends_leftover_ray_of_dead_cluster(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    assert dr("start", "carts").code == 0
    assert fake.ended == [BEGUN["temp_dir"]]


def test_start_uses_ray_from_environment_and_stop_keeps_it(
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


def test_start_plans_and_passes_nodes_per_machine(dr: Command, fake: FakeRay) -> None:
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
    assert done.code == 0 and "cluster small: 1 node, N=1 R=1 W=1, written; new" in done.err
    assert "each key is on one node only, and this cannot change" in done.err
    assert "cannot change" not in dr("start", "usual", "--dry-run").err


# ---- start without a name


def kept(at_home: Path, *names: str) -> None:
    """Create the data directories of stopped clusters with these names."""
    for name in names:
        create_or_read(at_home / "data" / name, name, StartArguments({}, None, (), ()))


def test_start_without_name_uses_only_stopped_cluster(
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


def test_stop_of_a_stopped_cluster_succeeds(dr: Command, fake: FakeRay, at_home: Path) -> None:
    kept(at_home, "carts")
    for given in (["carts"], []):
        done = dr("stop", *given)
        assert done.code == 0 and "carts is stopped already; its data stays in" in done.err
    kept(at_home, "cups")
    done = dr("stop")
    assert done.code == 0 and "no cluster runs here; stopped: carts, cups" in done.err
    assert dr("stop", "--json").json["ray_ended"] is False
    assert dr("stop", "saucers").code == 7 and fake.stopped == []


def test_stale_profile_is_ignored_and_can_be_stopped(
    dr: Command, fake: FakeRay, alive: None, at_home: Path
) -> None:
    """A dead cluster's profile is ignored when choosing the default, and `stop` removes it."""
    kept(at_home, "mine")
    save_profile(Profile("mine", "", ["127.0.0.1:1"], "SECRET", str(at_home / "data" / "mine")))
    dr("start", "carts")
    assert "stop cluster carts" in dr("stop", "--dry-run").err
    assert dr("stop", "mine").code == 0 and list_profiles() == ["carts"]


def test_stop_cleans_up_after_killed_start(
    dr: Command, fake: FakeRay, alive: None, at_home: Path
) -> None:
    """`stop` ends the nodes and the Ray processes that a killed `start` left running."""
    kept(at_home, "carts")
    dr("start", "carts")
    assert fake.noted is not None and fake.noted.ray == {**BEGUN, "started_here": True}
    (at_home / "clusters" / "carts.json").unlink()
    note_start(fake.noted)  # restore the record of an unfinished start
    done = dr("stop", "--yes")
    assert done.code == 0 and "stop cluster carts, and the Ray that was started" in done.err
    assert fake.stopped == ["carts"] and fake.ended == [BEGUN["temp_dir"]]
    assert "is stopped already" in dr("stop", "carts").err


def test_stop_removes_remote_cluster_only_if_no_member_answers(
    dr: Command, fake: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`stop` removes the profile of a cluster whose Ray is gone, unless a member still answers."""

    def no_ray(*args: Any, **options: Any) -> None:
        raise ClusterNotFoundError("no Ray cluster answers")

    save_profile(Profile("far", "", ["127.0.0.1:1"], "SECRET", "", "192.0.2.9:6379"))
    monkeypatch.setattr(dynamo_ray, "attach", no_ray)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        there = f"127.0.0.1:{listening.getsockname()[1]}"
        save_profile(Profile("alive", "", [there], "SECRET", "", "192.0.2.9:6379"))
        assert dr("stop", "alive", "--yes").code == 7
    done = dr("stop", "far", "--yes")
    assert (
        done.code == 0 and "the cluster does not run any more (no Ray cluster answers)" in done.err
    )
    assert list_profiles() == ["alive"]


def test_stop_never_ends_ray_used_by_other_clusters(
    dr: Command, fake: FakeRay, alive: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ray keeps running while another cluster uses it, even if it was launched for this one."""
    dr("start", "first")
    shared = {what: one for what, one in BEGUN.items() if what != "pids"}
    monkeypatch.setattr(running, "has_exited", lambda profile: False)
    save_profile(Profile("second", "", ["127.0.0.1:1"], "SECRET", ray=shared))
    fake.neighbours = ["second", "third"]
    done = dr("stop", "first", "--yes")
    assert done.code == 8 and "other clusters on its Ray instance; stop third first" in done.err
    assert fake.stopped == [] and fake.ended == []
    fake.neighbours = ["second"]
    done = dr("stop", "first", "--yes", "--json")
    assert "stop cluster first; its Ray goes on for second" in done.err
    assert done.json["ray_ended"] is False and fake.stopped == ["first"] and fake.ended == []
    fake.neighbours = []
    done = dr("stop", "second", "--yes")
    assert "stop cluster second, and the Ray that was started for it" in done.err
    assert fake.stopped == ["first", "second"] and fake.ended == [BEGUN["temp_dir"]]


def test_stop_ends_cluster_and_its_ray(dr: Command, fake: FakeRay, alive: None) -> None:
    dr("start", "carts")
    done = dr("stop", "carts", "--yes")
    assert done.code == 0 and "data stays" in done.err
    assert fake.stopped == ["carts"] and fake.ended == [BEGUN["temp_dir"]]
    assert list_profiles() == []


def test_stop_without_terminal_requires_yes_option(dr: Command, fake: FakeRay, alive: None) -> None:
    dr("start", "carts")
    done = dr("stop")
    assert done.code == 2 and "--yes" in done.err
    assert dr("stop", "--dry-run").code == 0
    assert fake.stopped == [] and list_profiles() == ["carts"]


def test_stop_refuses_other_cluster_with_same_name(dr: Command, fake: FakeRay, alive: None) -> None:
    dr("start", "carts")
    fake.cluster_id = "cd" * 16
    assert dr("stop", "carts", "--yes").code == 8
    assert fake.stopped == [] and fake.ended == [] and list_profiles() == ["carts"]


def test_a_cluster_that_died_can_be_stopped(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    assert dr("stop", "carts", "--yes").code == 0
    assert fake.stopped == [] and fake.ended == [BEGUN["temp_dir"]]


def test_stop_of_unknown_cluster_exits_7_and_suggests_ray_address(
    dr: Command, fake: FakeRay
) -> None:
    done = dr("stop", "carts", "--yes")
    assert done.code == 7 and "set RAY_ADDRESS to the address of its Ray" in done.err


@pytest.mark.parametrize(
    ("problem", "code", "ended"),
    [
        (RayMismatchError("Ray 2.61 there"), 7, []),
        (ClusterNotFoundError("?"), 0, ["/tmp/dr-played"]),
    ],
)
def test_stop_ends_unresponsive_ray_but_not_one_of_other_version(
    dr: Command,
    fake: FakeRay,
    alive: None,
    monkeypatch: pytest.MonkeyPatch,
    problem: Exception,
    code: int,
    ended: list[str],
) -> None:
    def refuse(*args: Any, **options: Any) -> None:
        raise problem

    dr("start", "carts")
    monkeypatch.setattr(dynamo_ray, "attach", refuse)
    done = dr("stop", "carts", "--yes")
    assert (done.code, fake.ended) == (code, ended)


# ---- node kill


@pytest.fixture
def killed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the pids passed to os.kill instead of killing: the servers run in the test process."""
    pids: list[int] = []
    monkeypatch.setattr(os, "kill", lambda pid, sign: pids.append(pid))
    return pids


def test_node_kill_refuses_process_that_is_not_a_node(
    dr: Command, carts: Threaded, killed: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    done = dr("node", "kill", "n1", "--yes")
    assert done.code == 8 and killed == []
    monkeypatch.setattr(local_ray, "command_of", lambda pid: b"ray::NodeActor")
    assert dr("node", "kill", "n1").code == 2
    assert dr("node", "kill", "n1", "--dry-run").code == 0
    assert killed == []
    assert dr("node", "kill", "n1", "--yes", "--json").json["node"] == "n1"
    assert killed == [os.getpid()]


def test_node_kill_refuses_node_on_other_machine(
    dr: Command, carts: Threaded, killed: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`node kill` refuses a remote node, because its pid may belong to another process here."""
    monkeypatch.setattr(local_ray, "command_of", lambda pid: b"ray::NodeActor")
    monkeypatch.setattr(running, "is_local", lambda host: False)
    assert dr("node", "kill", "n1", "--yes").code == 8
    assert killed == []


def test_local_host_names_and_addresses_are_recognized(monkeypatch: pytest.MonkeyPatch) -> None:
    assert running.is_local("127.0.0.1") and running.is_local(socket.gethostname())
    assert not running.is_local("198.51.100.1")
    assert not running.is_local("no-such-host.invalid")


def test_node_kill_of_unknown_node_exits_2(dr: Command, carts: Threaded) -> None:
    done = dr("node", "kill", "n9", "--yes")
    assert done.code == 2 and "n1, n2" in done.err


# ---- node snapshot

WRITTEN = {"generation": 1, "records": 1200, "bytes": 250_000, "seconds": 0.41}
FAILED = {"problem": "the disk is full"}


def test_node_snapshot_requests_and_reports_snapshots(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    fake.taken = {"n2": WRITTEN, "n1": WRITTEN}
    done = dr("node", "snapshot")
    assert done.code == 0
    assert done.out.decode().splitlines() == [
        f"{name}: 1,200 records, 250.0 kB, in 0.4 s" for name in ("n1", "n2")
    ]
    assert dr("node", "snapshot", "n2", "--wait", "5", "--json").json == {
        "schema": "dynamo_ray.snapshot/1",
        "nodes": fake.taken,
    }
    address = BEGUN["address"]
    assert fake.asked == [("carts", address, 600.0, None), ("carts", address, 5.0, ["n2"])]


@pytest.mark.parametrize(
    ("taken", "code"), [({"n1": WRITTEN, "n2": FAILED}, 9), ({"n1": FAILED}, 1)]
)
def test_failed_snapshot_makes_command_exit_nonzero(
    dr: Command, fake: FakeRay, taken: dict[str, Any], code: int
) -> None:
    dr("start", "carts")
    fake.taken = taken
    done = dr("node", "snapshot")
    assert done.code == code and "the disk is full" in done.err
    assert done.out.count(b"records") == len(taken) - 1


def test_node_snapshot_refuses_other_cluster_with_same_name(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    fake.cluster_id = "cd" * 16
    assert dr("node", "snapshot").code == 8 and fake.asked == []


# ---- coordinator scale


def test_coordinator_scale_requires_confirmation(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    done = dr("coordinator", "scale", "4", "--dry-run")
    assert done.code == 0 and done.out == b"" and fake.scaled == []
    assert "scale cluster carts to 4 coordinators: start c3, c4\n" in done.err
    assert dr("coordinator", "scale", "4").code == 2, "without a terminal, --yes is required"
    assert fake.scaled == []
    done = dr("coordinator", "scale", "4", "--yes", "--json")
    assert done.json == {
        "schema": "dynamo_ray.coordinators/1",
        "name": "carts",
        "coordinators": ["c1", "c2", "c3", "c4"],
        "started": ["c3", "c4"],
        "ended": [],
    }
    assert fake.scaled == [4] and "c3 is up\n" in done.err


def test_coordinator_scale_shrinks_pool_or_changes_nothing(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    done = dr("coordinator", "scale", "1", "--yes")
    assert done.code == 0 and done.out == b"" and "end c2\n" in done.err
    done = dr("coordinator", "scale", "2", "--json")
    assert done.json["started"] == done.json["ended"] == []
    assert "has c1, c2 already" in done.err
    assert fake.scaled == [1, 2], "the number must become fixed, even if it is the present one"


@pytest.mark.parametrize(
    ("failure", "code"), [(BadRequestError("not 0"), 2), (UnavailableError(1, 0, "c3: no"), 4)]
)
def test_failed_coordinator_scale_exits_with_error_code(
    dr: Command, fake: FakeRay, failure: Exception, code: int
) -> None:
    dr("start", "carts")
    fake.failure = failure
    done = dr("coordinator", "scale", "3", "--yes", "--json")
    assert done.code == code == done.json["exit_code"] and done.err.startswith("error: ")


def test_coordinator_scale_refuses_other_cluster_with_same_name(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    fake.cluster_id = "cd" * 16
    assert dr("coordinator", "scale", "1", "--yes").code == 8 and fake.scaled == []


def test_start_prints_elapsed_time(
    dr: Command, fake: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slow() -> dict[str, Any]:
        time.sleep(0.5)
        return fake.launch()

    monkeypatch.setattr(running, "launch", slow)
    monkeypatch.setattr(render, "TICK_S", 0.02)
    monkeypatch.setattr(render, "LINE_EVERY_S", 0.1)
    assert "starting Ray: for 0 s\n" in dr("start", "carts").err


def test_start_says_how_to_connect(dr: Command, fake: FakeRay) -> None:
    stderr = dr("start", "carts").err
    assert 'dynamo_ray.connect("carts")' in stderr and "Ray task" in stderr
    assert 'dynamo_ray.connect(address="127.0.0.1:7400", token=' in stderr
