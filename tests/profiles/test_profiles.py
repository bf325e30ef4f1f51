"""Tests of the profiles of running and stopped clusters, and of the start lock."""

import json
import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

import dynamo_ray
from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import ray_selection
from dynamo_ray.cluster import lifecycle as cluster
from dynamo_ray.cluster.starting import launch
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.cluster_state import InRay
from dynamo_ray.errors import BadRequestError, ClusterExistsError, DataDirectoryError
from dynamo_ray.profiles import files as config
from dynamo_ray.profiles import locks
from dynamo_ray.profiles.files import (
    Profile,
    check_name,
    list_profiles,
    load_profile,
    remove_profile,
    save_profile,
)
from dynamo_ray.profiles.locks import starting
from dynamo_ray.profiles.lookup import (
    SilentClusterError,
    check_mounted,
    data_dir_of,
    data_dir_to_start,
    known_clusters,
    missing,
    similar,
)
from tests.support.fsyncs import Fsyncs

SAID = StartArguments({}, None, (), ())
OF_BEFORE = """{
 "name": "carts",
 "cluster_id": "0011",
 "addresses": ["127.0.0.1:7400"],
 "token": "drc1.x",
 "data_dir": "/data/carts",
 "ray_address": "127.0.0.1:6379",
 "ray": {"temp_dir": "/tmp/dr0", "pids": [7], "started_here": true}
}"""


@pytest.fixture(autouse=True)
def at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.mark.parametrize("name", ["", "n7\n", "a b", "a/b", "..", "-a", "x" * 64, "ä", None, 7])
def test_invalid_cluster_name_is_refused(name: str) -> None:
    with pytest.raises(BadRequestError, match="cannot be a name"):
        check_name(name)


def test_profiles_of_earlier_and_later_versions_are_read(at_home: Path) -> None:
    (at_home / "clusters").mkdir(parents=True)
    path = at_home / "clusters" / "carts.json"
    for extra in ({}, {"from a later version": 1}):
        path.write_text(json.dumps({**json.loads(OF_BEFORE), **extra}))
        profile = load_profile("carts")
        assert profile is not None and profile.ray["pids"] == [7]
        assert (profile.token, profile.data_dir) == ("drc1.x", "/data/carts")


def test_stopped_cluster_is_still_listed_after_its_connection_details_are_deleted(
    tmp_path: Path, at_home: Path
) -> None:
    """The profile file exists only while the cluster runs, because scripts test for it."""
    create_or_read(tmp_path / "elsewhere", "carts", SAID)
    data_dir = str(tmp_path / "elsewhere")
    path = save_profile(Profile("carts", "00", ["127.0.0.1:1"], "drc1.secret", data_dir))
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert list_profiles() == known_clusters() == ["carts"]
    for _ in range(2):  # both the library and the command remove it
        remove_profile("carts")
    assert not path.exists() and load_profile("carts") is None and list_profiles() == []
    assert known_clusters() == ["carts"] and data_dir_of("carts") == tmp_path / "elsewhere"
    left = [one.read_text() for one in at_home.rglob("*") if one.is_file()]
    assert left and not any("secret" in text for text in left), "no token may stay in home"


def test_data_directory_falls_back_to_the_last_used_one(tmp_path: Path, at_home: Path) -> None:
    usual = at_home / "data" / "carts"
    assert data_dir_of("carts") == usual
    create_or_read(tmp_path / "elsewhere", "carts", SAID)
    save_profile(Profile("carts", "00", [], "", str(tmp_path / "elsewhere")))
    assert data_dir_of("carts") == tmp_path / "elsewhere", "the last used directory applies"
    create_or_read(usual, "carts", SAID)
    assert data_dir_of("carts") == tmp_path / "elsewhere", "also if the default holds a cluster"


@pytest.mark.parametrize("way", ["disk", "link"])
def test_start_is_refused_while_disk_of_cluster_is_not_mounted(
    tmp_path: Path, at_home: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """If the data disk is not mounted, `start` fails instead of creating an empty cluster."""
    disk, is_mount, mounts = tmp_path / "disk", os.path.ismount, [str(tmp_path / "disk")]
    monkeypatch.setattr(os.path, "ismount", lambda path: str(path) in mounts or is_mount(path))
    create_or_read(disk / "carts", "carts", SAID)
    (tmp_path / "link").symlink_to(disk)
    save_profile(Profile("carts", "00", [], "", str(tmp_path / way / "carts")))
    for _ in range(2):  # first as after a reboot, then as after a stop
        shutil.move(disk / "carts", tmp_path / "aside")
        mounts.clear()
        with pytest.raises(DataDirectoryError, match=f"no disk is mounted at {disk}"):
            data_dir_to_start("carts")
        assert known_clusters() == ["carts"] and f"not mounted at {disk}" in missing("carts")
        mounts.append(str(disk))
        assert data_dir_to_start("carts") == at_home / "data" / "carts", "the data was deleted"
        shutil.move(tmp_path / "aside", disk / "carts")
        assert data_dir_to_start("carts") == tmp_path / way / "carts"
        remove_profile("carts")


def test_data_directory_on_an_unmounted_disk_is_refused(tmp_path: Path) -> None:
    """An explicit data directory on an unmounted disk is refused too."""
    disk = tmp_path / "disk"
    stopped_on(disk, "carts")
    (tmp_path / "link").symlink_to(disk)
    with pytest.raises(DataDirectoryError) as refused:
        data_dir_to_start("carts")
    for place in (disk / "carts", disk, disk / "other", tmp_path / "link" / "carts"):
        with pytest.raises(DataDirectoryError) as refused_there:
            check_mounted("carts", place)
        assert str(refused_there.value) == str(refused.value)
    check_mounted("carts", tmp_path / "disk2")  # a directory outside the mount point is accepted
    check_mounted("other", disk / "other")
    create_or_read(disk / "copy", "carts", SAID)
    check_mounted("carts", disk / "copy")  # so is a directory that holds the data


@pytest.mark.parametrize("is_chosen", [False, True])
def test_starting_a_cluster_from_python_is_refused_if_the_data_disk_is_not_mounted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_chosen: bool
) -> None:
    """`start` refuses an unmounted disk without launching Ray.

    It may still attach to the cluster if that already runs on a given Ray cluster.
    """
    disk, running = tmp_path / "disk", [InRay.SERVING]
    stopped_on(disk, "carts")
    monkeypatch.setattr(ray_selection, "is_chosen", lambda _: is_chosen)
    monkeypatch.setattr(
        ray_selection, "ensure", lambda *_: not is_chosen and pytest.fail("Ray was started")
    )
    monkeypatch.setattr(fleet.lookup, "presence", lambda _: running[0])
    monkeypatch.setattr(
        launch, "_machines", lambda *_, **__: pytest.fail("a new cluster was created")
    )
    handle = Mock(addresses=[])
    monkeypatch.setattr(cluster, "attach", lambda *_: handle)
    monkeypatch.setattr(launch.attaching, "ray_address", lambda: "127.0.0.1:1")
    monkeypatch.setattr("dynamo_ray.cluster.finding.running.data_dirs_in_ray", lambda _: [])
    if is_chosen:
        assert dynamo_ray.start("carts", data_dir=disk / "carts", exist_ok=True) is handle
        running[0] = InRay.NOTHING
    with pytest.raises(DataDirectoryError, match=f"no disk is mounted at {disk}"):
        dynamo_ray.start("carts", data_dir=disk / "carts", exist_ok=True)
    assert list(disk.iterdir()) == []


def stopped_on(disk: Path, name: str) -> None:
    """Record a stopped cluster whose data was on `disk`, which is no longer mounted."""
    disk.mkdir(exist_ok=True)
    save_profile(Profile(name, "00", [], "", str(disk / name), mount=str(disk)))
    remove_profile(name)


def test_clusters_with_deleted_data_are_not_listed(tmp_path: Path) -> None:
    save_profile(Profile("carts", "00", [], "", str(tmp_path / "gone")))
    remove_profile("carts")
    assert known_clusters() == []
    assert "no cluster 'carts' is known here" in missing("carts")


def test_cluster_not_found_message_suggests_a_restart_or_a_similar_name(at_home: Path) -> None:
    create_or_read(at_home / "data" / "carts", "carts", SAID)
    assert missing("carts") == (
        "cluster 'carts' is stopped; restart it with `dynamo-ray start carts`"
    )
    for typed in ("cart", "CARTS", "catrs"):
        assert "did you mean 'carts'?" in missing(typed)
    assert "did you mean" not in missing("sessions")
    assert missing("sessions", "Ray does not know it") == "Ray does not know it"
    assert missing("cart", "no Ray answers") == "no Ray answers; did you mean 'carts'?"
    assert similar("nowhere", ["other"]) == "" and "'two'" in similar("tow", ["two"])


IN_ANOTHER_PROCESS = """
import sys
from dynamo_ray.profiles.locks import starting
with starting("carts", "carts"):
    print("started", flush=True)
    sys.stdin.readline()
"""


@pytest.mark.extended
def test_cluster_cannot_be_started_while_another_process_is_starting_it() -> None:
    command = [sys.executable, "-c", IN_ANOTHER_PROCESS]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout and other.stdin and other.stdout.readline() == "started\n"
        with pytest.raises(ClusterExistsError, match=f"by process {other.pid}"):
            with starting("carts", "carts"):
                pass
        assert f"by process {other.pid}" in missing("carts")
        with starting("other", "other"):
            pass
        other.kill()  # this releases its lock
        with starting("carts", "carts", wait=True):
            assert f"by process {os.getpid()}" in missing("carts")
    assert "started right now" not in missing("carts")


ONE_AT_A_TIME = """
import sys
from pathlib import Path
from dynamo_ray.profiles.locks import starting
inside = Path(sys.argv[1])
for _ in range(50):
    with starting("carts", "carts", wait=True):
        inside.touch(exist_ok=False)
        inside.unlink()
"""


@pytest.mark.extended
def test_start_lock_is_exclusive_and_leaves_no_file(tmp_path: Path) -> None:
    """The start lock stays exclusive although its file is removed while other processes wait."""
    command = [sys.executable, "-c", ONE_AT_A_TIME, str(tmp_path / "inside")]
    several = [subprocess.Popen(command) for _ in range(4)]
    assert [one.wait(200) for one in several] == [0] * 4
    with starting("carts", "carts"), starting("other", "other"):
        assert len(list((config.home() / "starting").iterdir())) == 4  # with their leases
    assert list((config.home() / "starting").iterdir()) == []


@pytest.mark.extended
def test_clusters_that_are_being_started_or_stopped_can_be_listed() -> None:
    assert locks.under_way() == {}
    with starting("carts", "carts"), locks.stopping("two"):
        known = locks.under_way()
        assert {name: one.is_stop for name, one in known.items()} == {"carts": False, "two": True}
        assert "right now" not in missing("two"), "the stopping process must not wait for itself"
        with pytest.raises(ClusterExistsError, match="being stopped right now"):
            with starting("two", "two"):
                pass
        with locks.stopping("carts"), locks.stopping("two"):
            assert locks.under_way() == known, "a hanging start must be stoppable"
    assert locks.under_way() == {}


def test_unwritable_home_is_reported_at_start(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "file"))
    with pytest.raises(DataDirectoryError, match="set DYNAMO_RAY_HOME"):
        with starting("carts", "carts"):
            pass
    config.remember_found(Profile("carts", "", [], "", "", "ray"))  # cached in memory only
    assert config.found_before("carts", "ray") is not None
    config._found.clear()


def test_private_file_and_its_new_folders_are_on_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := tmp_path / "user").mkdir()
    fsyncs = Fsyncs(monkeypatch)
    assert config.write_private(folder / "new" / "clusters" / "carts.json", "{}")
    assert not fsyncs.at_risk(folder)


def test_start_says_why_members_are_silent_instead_of_waiting_for_itself():
    with starting("carts", "carts"):
        assert missing("carts", SilentClusterError("n1: no disk")) == "n1: no disk"
