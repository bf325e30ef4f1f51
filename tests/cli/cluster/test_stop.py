"""Tests of `stop`, without Ray."""

import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster.attaching import RayMismatchError
from dynamo_ray.cluster.directory import read_stored
from dynamo_ray.cluster.finding import running
from dynamo_ray.core.cluster_state import InRay
from dynamo_ray.errors import ClusterNotFoundError, DataDirectoryError
from dynamo_ray.profiles.files import Profile, list_profiles, load_profile, note_start, save_profile
from dynamo_ray.wire.keys import client_token, read_only_token
from tests.cli.conftest import Command
from tests.cli.fake_ray import BEGUN, FakeRay, kept, runs
from tests.support.named_clusters import CONFIG, answer_as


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


def test_saved_profile_of_a_dead_cluster_is_ignored_and_stop_still_succeeds(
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


def test_stop_deletes_the_profile_of_a_remote_cluster_only_if_no_member_responds(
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
def test_stop_shuts_down_a_ray_instance_it_cannot_attach_to_except_on_a_ray_version_mismatch(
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


@pytest.mark.extended
def test_stop_and_kill_warn_if_memory_is_the_last_copy(dr, fragile, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr(running, "kill_error", lambda _: "")
    assert "restart would lose" not in dr("stop", "--dry-run").err
    (fragile.cluster.folder / "n1/IDENTITY").unlink()
    for words in (["stop"], ["node", "kill", "n1"]):
        assert "n1 has data that a restart would lose" in dr(*words, "--dry-run").err


@pytest.mark.extended
def test_stop_that_would_lose_data_needs_force(dr, fragile, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    for node in ("n1", "n2"):
        (fragile.cluster.folder / node / "IDENTITY").unlink()
    for words in (["--yes"], ["--dry-run"]):
        done = dr("stop", *words)
        assert done.code == 8 and "n1, n2" in done.err and "--force" in done.err
    assert dr("stop", "--force", "--dry-run").code == 0
    handle = dynamo_ray.Cluster(fragile.cluster.config, fragile.address, fragile.cluster.token)
    monkeypatch.setattr("dynamo_ray.cluster.handle.acting_on", lambda _: 1 / 0)  # it needs Ray
    with pytest.raises(DataDirectoryError, match="force=True"):
        handle.stop()
    with pytest.raises(ZeroDivisionError):
        handle.stop(force=True)


@pytest.fixture
def shared_ray(fake, monkeypatch):
    """A Ray at RAY_ADDRESS, in which the fake's cluster runs without a profile here."""
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr("cli.cluster.stop._lost_files", lambda *_: [])
    return fake


def test_stop_leaves_a_cluster_alone_that_another_user_has_started(dr, shared_ray, at_home):
    for _ in ("without a cluster of that name", "with a stopped one"):
        done = dr("stop", "carts", "--yes")
        assert done.code == 8 and "you did not start" in done.err and not shared_ray.stopped
        kept(at_home, "carts")
    shared_ray.cluster_id = read_stored(at_home / "data/carts").config.cluster_id.hex()
    assert dr("stop", "carts", "--yes").code == 0 and shared_ray.stopped == ["carts"]


def test_token_lets_another_machine_stop_a_cluster(dr, shared_ray, monkeypatch):
    monkeypatch.setattr("cli.attach._check_token", lambda _: None)
    token = client_token(b"s" * 32)
    assert dr("stop", "carts", "--yes", "--token", read_only_token(token)).code == 2
    assert dr("stop", "carts", "--yes", "--token", token).code == 0
    assert shared_ray.stopped == ["carts"]


def test_start_does_not_advise_to_stop_another_users_cluster(dr, shared_ray, at_home, monkeypatch):
    monkeypatch.setattr(fleet.lookup, "presence", lambda _: InRay.SERVING)
    monkeypatch.setattr(running, "roster_ids", lambda _: {shared_ray.cluster_id})
    for options in ((), ("--coordinators", "1")):
        done = dr("start", "carts", *options)
        assert done.code == 8 and "another name" in done.err and "dynamo-ray stop" not in done.err
    kept(at_home, "carts")
    done = dr("start", "carts", "--exist-ok")
    assert done.code == 8 and "yours is in" in done.err and list_profiles() == []


def test_stop_leaves_a_cluster_alone_that_starts_during_the_question(dr, fake, alive, monkeypatch):
    def answer_late(*_):
        save_profile(replace(load_profile("carts"), cluster_id="cd" * 16))
        runs(monkeypatch, b"")  # the first cluster's Ray has ended
        return True

    dr("start", "carts")
    monkeypatch.setattr("cli.cluster.stop.confirmed", answer_late)
    assert dr("stop", "carts").code == 8 and load_profile("carts").cluster_id == "cd" * 16


@pytest.mark.parametrize(
    "line", ["restart", "upgrade", "settings r=1", "node add", "node replace n1"]
)
def test_command_refuses_a_cluster_that_takes_the_name_after_it_has_attached(
    dr, shared_ray, monkeypatch, line
):
    answer_as(monkeypatch, replace(CONFIG, cluster_id=b"o" * 16))
    done = dr(*line.split(), "-c", "carts", "--yes")
    assert done.code == 8 and "belongs to another cluster" in done.err
