"""Tests of `dynamo-ray logs`."""

import logging
import os
import re
from pathlib import Path

import pytest

from dynamo_ray import Cluster
from dynamo_ray.actors.member_logs import MAX_BYTES, MAX_PROCESSES, read, record
from dynamo_ray.profiles.files import Profile, save_profile
from tests.cli.conftest import Command


@pytest.fixture
def temp(tmp_path: Path, at_home: Path) -> Path:
    """The directory of a Ray that was started for the cluster `carts`, and has died."""
    ray = {"started_here": True, "temp_dir": str(tmp_path)}
    save_profile(Profile("carts", "", [], "", ray=ray))
    return tmp_path


def ran(temp: Path, member: str, pid: int, text: str, cluster: str = "carts") -> None:
    """Leave the files of a process that started `pid` seconds after 1970."""
    log = temp / f"session_1/logs/worker-{pid:x}-01000000-{pid}.err"
    log.parent.mkdir(parents=True, exist_ok=True)
    log.write_text(f":job_id:01000000\n:actor_name:NodeActor\n{text}")
    record(str(temp), cluster, member, f"{pid:x}")
    os.utime(next(temp.rglob(log.stem)), (pid, pid))


def test_logs_shows_the_successive_processes_of_a_member_in_order(dr: Command, temp: Path) -> None:
    ran(temp, "n2", 20, "second \x1b[2J\n")
    ran(temp, "n2", 9, "first\n")
    ran(temp, "n21", 11, "another member\n")
    ran(temp, "n2", 12, "another cluster\n", "cups")
    head, first, _, second = dr("logs", "n2", "-c", "carts").out.decode().splitlines()
    assert head.endswith("as process 9") and first == "first"
    assert second.startswith("second") and "\x1b" not in second
    unknown = dr("logs", "../cups/n2", "-c", "carts")
    assert unknown.code == 3 and "there are logs of n2, n21" in unknown.err


def test_logs_shows_only_the_latest_processes_and_the_tail_of_a_long_log(
    dr: Command, temp: Path
) -> None:
    for pid in range(1, 30):
        ran(temp, "n2", pid, "")
    ran(temp, "n2", 30, "x" * MAX_BYTES + "end")
    assert len(read("carts", "n2", str(temp)).processes) == MAX_PROCESSES
    last = dr("logs", "n2", "-c", "carts", "--json").json["processes"][-1]
    assert len(last["text"]) == MAX_BYTES and last["text"].endswith("end") and last["omitted_bytes"]


def test_logs_of_all_machines_are_merged_and_an_unresponsive_machine_is_reported(
    dr: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran(tmp_path / "a", "c1", 2, "after the move")
    ran(tmp_path / "b", "c1", 1, "before")
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr("dynamo_ray.actors.ray_cluster.attaching.attach_ray", lambda address: True)
    monkeypatch.setattr("dynamo_ray.actors.ray_cluster.placement.alive_ids", lambda: {*"1234"})
    monkeypatch.setattr(
        "dynamo_ray.actors.ray_cluster.placement.do_on_each",
        lambda act, *args: [act(*args, str(tmp_path / machine)) for machine in "aab"],
    )
    done = dr("logs", "c1", "-c", "carts", "--json")
    assert [one["text"] for one in done.json["processes"]] == ["before", "after the move"]
    assert done.code == 9 and "1 of Ray's nodes" in done.err


def test_logs_refuses_another_cluster_that_has_the_name(dr, at_home, monkeypatch):
    save_profile(Profile("carts", "aa", [], "", ray_address="127.0.0.1:1"))
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr("dynamo_ray.actors.ray_cluster.attaching.attach_ray", lambda address: True)
    monkeypatch.setattr("dynamo_ray.actors.ray_cluster.placement.alive_ids", set)
    monkeypatch.setattr("dynamo_ray.actors.ray_cluster.placement.do_on_each", lambda *_: [])
    for ids, code in (({"aa"}, 3), (set(), 3), ({"bb"}, 8)):
        monkeypatch.setattr("dynamo_ray.actors.fleet.lookup.ids_on_roster", lambda _, ids=ids: ids)
        assert dr("logs", "n1", "-c", "carts").code == code


@pytest.mark.ray
def test_logs_shows_the_warning_of_a_running_member_with_its_timestamp(
    dr: Command, real_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    import ray

    from dynamo_ray.actors import fleet
    from dynamo_ray.actors.ray_cluster import attaching

    call = fleet.registry.find("real", "node", "n2").__ray_call__
    ray.get(call.remote(lambda _: logging.getLogger("dynamo_ray").warning("a drill")), timeout=60)
    monkeypatch.setenv("RAY_ADDRESS", attaching.ray_address())
    assert re.search(rb"\d:\d\d\S* WARNING a drill", dr("logs", "n2", "-c", "real").out)
