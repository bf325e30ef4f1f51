"""Tests of delete_cluster: it removes all files of a stopped cluster, and no others."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.cluster import deleting
from dynamo_ray.cluster.finding import running
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.profiles import files
from dynamo_ray.profiles.files import Profile, remove_profile, save_profile
from dynamo_ray.profiles.locks import starting
from dynamo_ray.profiles.lookup import known_clusters
from dynamo_ray.storage.disk import RealDisk
from tests.cluster.start_arguments import identity_of
from tests.support.leftovers import litter


@pytest.fixture(autouse=True)
def at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(running, "is_connected", lambda: False)
    return tmp_path / "home"


@pytest.fixture
def carts(at_home: Path) -> Path:
    """The data directory of a stopped cluster named `carts`."""
    folder = at_home / "data" / "carts"
    for node in ("n1", "n2"):
        identity_of(folder, node)
    save_profile(Profile("carts", "", [], "", str(folder)))
    remove_profile("carts")
    (at_home / "restarts" / "carts").mkdir(parents=True)
    return folder


def test_deleted_cluster_leaves_no_files(
    at_home: Path, carts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cleared: list[int] = []
    monkeypatch.setattr(
        deleting, "clear_abandoned", lambda: cleared.append(len(known_clusters()))
    )  # its Ray directory must still be known then
    dynamo_ray.delete_cluster("carts")
    assert known_clusters() == [] and not carts.exists() and cleared
    assert not [one for one in at_home.rglob("*carts*")]
    with pytest.raises(dynamo_ray.ClusterNotFoundError, match="no cluster 'carts'"):
        dynamo_ray.delete_cluster("carts")


def test_deletion_keeps_files_not_owned_by_cluster(carts: Path, tmp_path: Path) -> None:
    identity_of(carts, "n3", cluster_id=bytes(16))
    (carts / "backup").mkdir()
    dynamo_ray.delete_cluster("carts")
    assert sorted(path.name for path in carts.iterdir()) == ["backup", "n3"]


@pytest.mark.extended
def test_running_cluster_cannot_be_deleted(carts: Path) -> None:
    """One locked node directory prevents the whole deletion, even if the profile is gone."""
    before = sorted(carts.rglob("*"))
    disk = RealDisk(carts / "n2")
    disk.lock("LOCK")
    before = sorted(carts.rglob("*"))
    for _ in range(2):
        with pytest.raises(dynamo_ray.ClusterExistsError, match="stop"):
            dynamo_ray.delete_cluster("carts")
        (files.home() / "stopped" / "carts.json").unlink(missing_ok=True)
    assert sorted(carts.rglob("*")) == before
    disk.close()
    with starting("carts", "carts"), pytest.raises(dynamo_ray.ClusterExistsError, match="is being"):
        dynamo_ray.delete_cluster("carts")
    assert (carts / "n1").exists()


def test_deletion_refuses_folder_of_other_cluster(carts: Path) -> None:
    with pytest.raises(dynamo_ray.DataDirectoryError, match="belongs to cluster 'carts'"):
        dynamo_ray.delete_cluster("cups", data_dir=carts)
    assert (carts / "n1").exists()


def test_delete_cluster_checks_every_machine_before_it_deletes_anything(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from dynamo_ray.actors.ray_cluster import address_lookup, attaching, placement

    machines = [Machine(name, "", f"192.0.2.{i}") for i, name in enumerate("xyz")]
    folder, asked = tmp_path / "far", []
    create_or_read(folder, "far", StartArguments({}, None, (), (), machines))
    with pytest.raises(dynamo_ray.BadRequestError, match=r"machines x, y, z .*; give the address"):
        dynamo_ray.delete_cluster("far", data_dir=folder)

    def do_on(machine: str, act: Any, *args: Any) -> list[Path]:
        asked.append((machine, act))
        if machine == away:
            raise dynamo_ray.UnavailableError(1, 0, "away")
        return []

    monkeypatch.setattr(attaching, "attach_ray", lambda *_: None)
    monkeypatch.setattr(address_lookup, "_is_closed", lambda address: True)
    monkeypatch.setattr(placement, "do_on", do_on)
    monkeypatch.setattr(placement, "machines", list)
    away = "z"
    with pytest.raises(dynamo_ray.UnavailableError):
        dynamo_ray.delete_cluster("far", data_dir=folder, ray_address="192.0.2.9:6379")
    assert {act for _, act in asked} == {deleting.check_free} and folder.exists()
    away, asked[:] = "", []
    dynamo_ray.delete_cluster("far", data_dir=folder, ray_address="192.0.2.9:6379")
    assert [one for one, act in asked if act is deleting.delete_nodes] == ["x", "y", "z"]
    assert not folder.exists()


def test_deletion_removes_the_copy_of_the_secret_that_a_killed_write_has_left(carts, monkeypatch):
    with monkeypatch.context() as patch:  # as if the process ended before either
        patch.setattr("os.replace", lambda *_: None)
        patch.setattr(Path, "unlink", lambda *_, **__: None)
        files.write_private(carts / "CLUSTER.json", "secret")
    dynamo_ray.delete_cluster("carts")
    assert not carts.exists()


def test_deletion_that_is_interrupted_inside_a_directory_can_be_repeated(
    carts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(path: Path) -> None:
        (path / "IDENTITY").unlink(missing_ok=True)  # the file system chooses the order
        raise KeyboardInterrupt

    (carts / "n1" / "log").mkdir()
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("shutil.rmtree", interrupted)
        dynamo_ray.delete_cluster("carts")
    dynamo_ray.delete_cluster("carts")
    assert not carts.exists()


@pytest.mark.parametrize("step", ["remove_if_empty", "end_leftover_ray", "forget"])
def test_deletion_that_is_interrupted_after_the_last_file_can_be_repeated(
    at_home, carts, monkeypatch, step
):
    def interrupted(*_):
        if not (carts / "CLUSTER.json").exists():
            raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(deleting, step, interrupted)
        dynamo_ray.delete_cluster("carts")
    dynamo_ray.delete_cluster("carts")
    assert not [*at_home.rglob("*carts*")]


@pytest.mark.parametrize("is_cut", [False, True])
def test_deletion_of_one_directory_does_not_stand_for_another_of_that_name(
    carts, tmp_path, monkeypatch, is_cut
):
    identity_of(other := tmp_path / "other", "n1")
    save_profile(Profile("carts", "", [], "", str(other)))
    remove_profile("carts")
    with monkeypatch.context() as patch, suppress(ZeroDivisionError):
        patch.setattr(deleting, "end_leftover_ray", lambda _: 1 / (not is_cut))
        dynamo_ray.delete_cluster("carts", data_dir=other)
    assert carts.exists() and not other.exists()
    dynamo_ray.delete_cluster("carts")
    assert not carts.exists()


def test_cluster_whose_folder_was_moved_is_not_reported_as_deleted(carts, tmp_path):
    carts.rename(tmp_path / "moved")
    with pytest.raises(dynamo_ray.ClusterNotFoundError):
        dynamo_ray.delete_cluster("carts")


def test_leftovers_among_profiles_and_data_do_not_keep_a_cluster(
    at_home: Path, carts: Path
) -> None:
    litter(at_home)
    litter(carts)
    for file in carts.glob("*[~#p]"):  # editors' files would keep the folder
        file.unlink()
    assert known_clusters() == ["carts"]
    dynamo_ray.delete_cluster("carts")
    assert known_clusters() == [] and not carts.exists()
