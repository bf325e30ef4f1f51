"""Tests of `dynamo-ray clusters`, which lists running and stopped clusters."""

import fcntl
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.cluster import connecting
from dynamo_ray.cluster.finding import in_ray
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.profiles.files import Profile, save_profile
from dynamo_ray.profiles.locks import starting, stopping
from tests.cli.conftest import Command
from tests.cli.test_process import WATCHED
from tests.support.loopback import Threaded

SAID = StartArguments({}, None, (), ())


def test_clusters_command_succeeds_when_there_are_none(dr: Command) -> None:
    done = dr("clusters")
    assert done.code == 0 and done.out == b"" and "dynamo-ray start" in done.err
    assert dr("clusters", "--json").json == {"schema": "dynamo_ray.clusters/1", "clusters": []}


@pytest.mark.extended
def test_running_unresponsive_and_stopped_clusters_are_listed(
    dr: Command, carts: Threaded, at_home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_or_read(at_home / "data" / "two", "two", SAID)
    create_or_read(at_home / "data" / "lost", "lost", SAID)
    save_profile(Profile("lost", "", ["127.0.0.1:1"], carts.cluster.token))
    save_profile(Profile("far", "", ["127.0.0.1:1"], carts.cluster.token))
    # Only the cluster that answers needs time for a busy machine.
    monkeypatch.setattr(in_ray, "ANSWER_S", 5)
    session = connecting.sessions._session

    def impatient(arguments: Any, location: connecting.Location, *more: Any) -> Any:
        is_closed = location.addresses == ["127.0.0.1:1"]
        return session(arguments, replace(location, patience_s=0.1 if is_closed else 5), *more)

    monkeypatch.setattr(connecting.sessions, "_session", impatient)
    done = dr("clusters")
    assert done.code == 0
    assert [line.split() for line in done.out.decode().splitlines()] == [
        ["NAME", "STATE", "ON", "DISK", "NEXT"],
        ["carts", "running", "-", "dynamo-ray", "status", "-c", "carts"],
        ["far", "silent", "-", "dynamo-ray", "status", "-c", "far"],
        ["lost", "stopped", "4.1", "kB", "dynamo-ray", "start", "lost"],
        ["two", "stopped", "4.1", "kB", "dynamo-ray", "start", "two"],
    ]
    rows = {row["name"]: row for row in dr("clusters", "--json").json["clusters"]}
    assert rows["carts"]["addresses"] == carts.address and rows["carts"]["bytes"] is None
    assert rows["two"]["data_dir"] == str(at_home / "data" / "two") and rows["two"]["bytes"] > 0
    assert carts.cluster.token not in done.out.decode()


def test_clusters_being_started_or_stopped_are_listed_as_such(dr: Command, at_home: Path) -> None:
    create_or_read(at_home / "data" / "old", "old", SAID)
    with starting("new", "new"), starting(str(at_home / "data" / "old"), "old"), stopping("two"):
        rows = dr("clusters", "--json").json["clusters"]
        assert [(row["name"], row["state"]) for row in rows] == [
            ("new", "starting"),
            ("old", "starting"),
            ("two", "stopping"),
        ]
        assert "dynamo-ray status -c new" in dr("clusters").out.decode()
    assert [row["state"] for row in dr("clusters", "--json").json["clusters"]] == ["stopped"]


@pytest.mark.parametrize("held", ["", "4711", "4711 a/b"])
def test_lock_file_with_an_invalid_name_is_not_listed_as_a_starting_cluster(
    dr: Command, at_home: Path, held: str
) -> None:
    """A start lock without a valid cluster name is ignored.

    The name is missing briefly during every start.
    """
    create_or_read(at_home / "data" / "old", "old", SAID)
    (at_home / "starting").mkdir()
    with (at_home / "starting" / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(held)
        file.flush()
        done = dr("clusters", "--json")
        assert done.code == 0, done.err
        assert [(row["name"], row["state"]) for row in done.json["clusters"]] == [
            ("old", "stopped")
        ]


@pytest.mark.extended
def test_clusters_command_imports_no_slow_modules(
    dr_in_a_process: Command, carts: Threaded, at_home: Path
) -> None:
    create_or_read(at_home / "data" / "two", "two", SAID)
    done = dr_in_a_process("clusters", code=WATCHED)
    assert done.code == 0 and done.err.endswith("loaded:\n"), done.err
