"""Tests that other programs' files in a node's directory or a backup disturb nothing."""

from contextlib import closing
from pathlib import Path

import pytest

from dynamo_ray.storage import quarantine, snapshot
from dynamo_ray.storage.archive import backup_names
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.empty_folders import remove_if_empty
from dynamo_ray.storage.examine import quarantined_files
from dynamo_ray.storage.locations import LocalFolder
from dynamo_ray.storage.markers import has_ended, mark_ended, sync_log
from tests.storage.stores import record, started
from tests.support.leftovers import litter


def littered(folder: Path, *names: str) -> Path:
    folder.mkdir()
    for name in names:
        (folder / name).touch()
    litter(folder.parent)
    return folder


def test_files_of_an_old_snapshot_are_deleted_whatever_lies_beside_them(tmp_path: Path) -> None:
    old = littered(tmp_path / "snap-0000000000000001", "MANIFEST", "MANIFEST copy", "p00000.arrow")
    (old / "Notes" / "mine").mkdir(parents=True)
    snapshot.remove_others(RealDisk(tmp_path), 2)
    assert not (old / "MANIFEST").exists() and not (old / "p00000.arrow").exists()


@pytest.mark.parametrize("name", ["{}~", "{}.bak", "log-notes.txt"])
def test_watchdog_takes_no_other_file_for_the_end_of_the_log(tmp_path: Path, name: str) -> None:
    with closing(RealDisk(tmp_path)) as disk:
        store = started(disk)
        store.append([record(1)])
        (tmp_path / name.format(max(tmp_path.glob("log-*")).name)).touch()
        mark_ended(disk, sync_log(disk))
        assert has_ended(disk)
        store.append([record(2)])
        assert not has_ended(disk)


def test_leftovers_do_not_count_as_quarantined(tmp_path: Path) -> None:
    littered(tmp_path / "quarantine")
    littered(tmp_path / "snap-0000000000000001", "MANIFEST")
    quarantine.move_snapshot(disk := RealDisk(tmp_path), 1)
    assert quarantined_files(disk) == [("snap-0000000000000001-MANIFEST", 0)]


def test_unfinished_backup_with_leftovers_is_listed(tmp_path: Path) -> None:
    backup = littered(tmp_path / "carts-20260101T000000Z", "p00000.arrow")
    assert backup_names(LocalFolder(tmp_path)) == [backup.name]


@pytest.mark.parametrize("name", ["notes.txt", ".env", ".nfsrc", "#draft#"])
def test_folder_with_a_users_file_or_behind_a_link_loses_nothing(tmp_path: Path, name: str) -> None:
    folder = littered(tmp_path / "carts", name)
    (tmp_path / "link").symlink_to(littered(tmp_path / "elsewhere"))
    before = {*tmp_path.rglob("*")}
    for one in (folder, tmp_path / "link"):
        with pytest.raises(OSError):
            remove_if_empty(one)
    assert {*tmp_path.rglob("*")} == before


def test_folder_of_an_old_snapshot_goes_with_its_leftovers(tmp_path: Path) -> None:
    old = littered(tmp_path / "snap-0000000000000001", "MANIFEST", "p00000.arrow")
    snapshot.remove_others(RealDisk(tmp_path), 2)
    assert not old.exists()
