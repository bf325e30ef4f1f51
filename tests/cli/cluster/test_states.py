"""Runs each command in each state of the manual's table (cli.md). Ray is a fake."""

import os
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

import dynamo_ray
from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import address_lookup
from dynamo_ray.cluster import directory
from dynamo_ray.core.cluster_state import InRay, State
from dynamo_ray.errors import AuthenticationError, ClusterNotFoundError
from dynamo_ray.profiles import locks, stop_marks
from dynamo_ray.profiles.files import Profile, load_profile, save_profile
from dynamo_ray.storage.disk import RealDisk
from tests.cli.fake_ray import kept
from tests.cluster.start_arguments import identity_of
from tests.support.other_machine import other_machine  # noqa: F401

pytestmark = pytest.mark.extended

RAY = "127.0.0.1:2"
PAGE = (Path(__file__).parents[3] / "docs/reference/cli.md").read_text()
ACT = r" (runs|refuses|succeeds) \|"
MANUAL = {state: acts for state, *acts in re.findall(rf"^\| (\w+) \|[^|]+\|{ACT * 3}$", PAGE, re.M)}


@pytest.fixture
def arrange(at_home, fake, far, monkeypatch, request):
    """A function that brings the cluster `carts` into a state, and returns its directory."""
    folder, in_ray = at_home / "data/carts", {"ray_address": RAY}

    def ask_ray(*_):
        if not in_ray:
            raise ClusterNotFoundError("it did not answer")
        return in_ray

    def hold(lock):
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", lambda: 1)
            lock.__enter__()
        request.addfinalizer(lambda: lock.__exit__(None, None, None))

    def arrange(state):
        if state == "absent":
            return folder
        kept(at_home, "carts")
        if state == "founding":
            return folder
        fake.cluster_id = directory.note_founded(
            directory.read_stored(folder)
        ).config.cluster_id.hex()
        if state in ("running", "restarting", "abandoned", "unknown", "head down"):
            save_profile(Profile("carts", fake.cluster_id, ["127.0.0.1:1"], "", str(folder), RAY))
        match state:
            case "starting":
                hold(locks.starting("carts", "carts"))
            case "stopping":
                hold(locks.stopping("carts"))
            case "running":
                (disk := RealDisk(folder / "n1")).lock("LOCK")
                request.addfinalizer(disk.close)
            case "restarting":
                in_ray.update(has_actors=True)
            case "abandoned":
                in_ray.update(has_actors=True, has_remains=True)
                monkeypatch.setattr(fleet.lookup, "presence", lambda _: InRay.REMAINS)
                monkeypatch.setattr(fleet.lookup, "ids_on_roster", lambda _: {fake.cluster_id})
            case "elsewhere":
                identity_of(folder, "n1")
                far.hold(folder / "n1")
            case "unknown":
                in_ray.clear()
            case "head down":
                monkeypatch.setattr(address_lookup, "_is_closed", lambda _: True)
        return folder

    monkeypatch.setattr(address_lookup, "_call", ask_ray)
    monkeypatch.setattr(address_lookup, "_is_closed", lambda _: False)
    monkeypatch.setattr("dynamo_ray.cluster.finding.in_ray.is_answering", lambda _: False)
    return arrange


def test_manual_has_every_state():
    assert MANUAL.keys() == {state.name.lower() for state in State}


@pytest.mark.parametrize("state", MANUAL)
@pytest.mark.parametrize("column, command", [*enumerate(["start", "stop", "delete-cluster"])])
def test_command_does_what_the_manual_says(dr, fake, arrange, state, column, command):
    folder, expected = arrange(state), MANUAL[state][column]
    existed, done = folder.exists(), dr(command, "carts", "--yes")
    has_run = bool(fake.started or fake.stopped or folder.exists() != existed)
    assert (done.code != 0, has_run) == (expected == "refuses", expected == "runs"), done.err
    if expected == "refuses" and state != "absent":
        advised = re.findall(r"`dynamo-ray (start|stop|clusters)", " ".join(done.err.split()))[-1]
        works = advised == "clusters" or MANUAL[state][advised == "stop"] != "refuses"
        assert works or state == "elsewhere"


def test_stop_while_rays_head_is_down_ends_the_members_that_began_before(dr, arrange):
    folder = arrange("head down")
    assert dr("stop", "carts").code == 0 and load_profile("carts") is None
    now_ms = int((folder / ".CLUSTER.json.stopped").read_text())
    started_ms = [now_ms - 1, now_ms + 1, 0]  # the last is that of an earlier release's member
    assert [stop_marks.is_stopped_since(folder, one) for one in started_ms] == [True, False, False]
    assert dr("delete-cluster", "carts", "--yes").code == 0 and not folder.exists()


def test_start_from_other_data_leaves_the_remains_of_a_cluster_alone(dr, fake, arrange, tmp_path):
    arrange("abandoned")
    done = dr("start", "carts", "--data-dir", str(tmp_path / "other"))
    assert done.code == 8 and "dynamo-ray stop carts" in done.err and not fake.started


def test_cluster_can_be_stopped_and_deleted_if_another_ray_has_its_address(
    dr, arrange, monkeypatch
):
    folder = arrange("unknown")
    monkeypatch.setattr(dynamo_ray, "attach", Mock(side_effect=AuthenticationError("wrong token")))
    assert dr("stop", "carts", "--yes").code == 0 and (folder / stop_marks.FILE).exists()
    assert dr("delete-cluster", "carts", "--yes").code == 0
