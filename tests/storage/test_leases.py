"""Tests of the rule one-holder, where machines do not see each other's file locks."""

import errno
import os
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from dynamo_ray.core import leases as rules
from dynamo_ray.core.leases import EXPIRY_S
from dynamo_ray.process import leases
from dynamo_ray.process.mounts import Mount
from dynamo_ray.server.node.log_sync_watchdog import finalize_log
from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import DirectoryInUseError, SyncFailedError, WriteFailedError
from dynamo_ray.storage.examine import unknown_files
from tests.support.other_machine import other_machine, remove_leases  # noqa: F401


@pytest.fixture
def node(tmp_path):
    return tmp_path / "n1"


@pytest.fixture
def disk(node):
    with closing(RealDisk(node)) as opened:
        opened.write("log", [b"old"])
        yield opened


@pytest.mark.parametrize("take", [RealDisk.lock, RealDisk.share])
def test_directory_of_a_running_machine_is_refused_whatever_its_clock(far, node, disk, take):
    far.hold(node, renewed_s=0)
    before = (node / "LOCK").read_text()
    with pytest.raises(DirectoryInUseError, match="on machine far"):
        take(disk, "LOCK")
    assert leases.holders(node) == [*far.held.values()] and (node / "LOCK").read_text() == before


def test_directories_of_a_silent_machine_are_taken_after_one_wait(far, node):
    far.is_running, nodes = False, [node, node.with_name("n2")]
    for one in nodes:
        far.hold(one, id=one.name, renewed_s=1 << 40)
        far.hold(one, id=one.name, renewals=7)  # as rsync leaves them
    for one in nodes:
        with closing(RealDisk(one)) as disk:
            disk.lock("LOCK")
            assert far.now_s == 1 + EXPIRY_S and not unknown_files(disk)
        assert os.listdir(one) == ["LOCK"]


@pytest.mark.parametrize(
    ("kind", "boot", "waits"), [("nfs", "1", False), ("ext4", "2", False), ("nfs", "2", True)]
)
def test_restart_waits_only_if_the_file_lock_proves_nothing(
    far, node, disk, monkeypatch, kind, boot, waits
):
    monkeypatch.setattr(leases, "mount_of", lambda _: Mount(kind))
    monkeypatch.setattr(leases, "_boot", lambda: "1")
    far.hold(node, locks=leases.locks_of(node))
    far.is_running = False
    monkeypatch.setattr(leases, "_boot", lambda: boot)
    disk.lock("LOCK")
    assert (far.now_s > 1) == waits


def test_machine_that_begins_at_the_same_moment_is_noticed(far, node, disk, monkeypatch):
    create = leases.Lease._create
    monkeypatch.setattr(leases.Lease, "_create", lambda self: (far.hold(node), create(self)))
    with pytest.raises(DirectoryInUseError):
        disk.lock("LOCK")
    assert len(leases.holders(node)) == 1


@pytest.mark.parametrize("rival", ["runs", "has stopped", "has not signed yet"])
def test_paused_holder_changes_nothing_after_a_takeover(far, node, disk, rival):
    disk.lock("LOCK")
    exact, signature = RealDisk(node / "exact"), (node / "LOCK").read_text()
    exact.lock("LOCK")
    far.now_s += EXPIRY_S
    far.take_over(node)
    if rival == "has stopped":
        remove_leases(node)
    elif rival == "has not signed yet":
        (node / "LOCK").write_text(signature)
    before = sorted(node.rglob("*"))
    for change, *arguments in (
        (disk.append, "log", b"new"),
        (disk.write, "log", []),
        (disk.truncate, "log", 0),
        (disk.rename, "log", "other"),
        (disk.remove, "log"),
        (disk.make_dir, "snapshot"),
        (exact.write, "log", []),
    ):
        with pytest.raises(WriteFailedError, match="over the directory"):
            change(*arguments)
    assert not disk.lease_end_s
    disk.close()
    assert disk.read("log") == b"old" and sorted(node.rglob("*")) == before


@pytest.mark.parametrize("step", ["_write_all", "_sync"])
def test_write_that_stalls_until_after_a_takeover_fails(far, node, disk, monkeypatch, step):
    def stall(*_):
        far.now_s += EXPIRY_S
        far.take_over(node)
        return 3, None

    disk.lock("LOCK")
    monkeypatch.setattr(disks, step, stall)
    with pytest.raises((WriteFailedError, SyncFailedError), match="machine far"):
        disk.sync("log") if step == "_sync" else disk.append("log", b"new")


@pytest.mark.parametrize("is_removed", [False, True])
def test_paused_holder_goes_on_if_nobody_had_the_directory(far, node, disk, is_removed):
    disk.lock("LOCK")
    far.now_s += 3600
    if is_removed:
        remove_leases(node)
    disk.append("log", b"new")
    assert disk.lease_end_s and len(leases.holders(node)) == 1


def test_disk_too_full_for_a_lease_can_be_read_and_cleared(far, node, disk, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(leases.Lease, "_create", Mock(side_effect=OSError(errno.ENOSPC, "")))
        disk.lock("LOCK")
        with pytest.raises(WriteFailedError, match="No space"):
            disk.append("log", b"new")
        disk.sync("log")
        disk.remove("log")
    disk.write("log", [b"new"])
    assert leases.holders(node)


def test_watchdog_does_not_vouch_for_the_log_of_another_machine(far, node):
    far.hold(node)
    far.is_running = False
    assert not finalize_log(str(node), "LOCK")


def test_idle_holder_renews_its_lease(disk, monkeypatch):
    renewed = threading.Event()
    monkeypatch.setattr(rules, "RENEW_S", 0.001)
    monkeypatch.setattr(leases.Lease, "renew", lambda _: renewed.set())
    disk.lock("LOCK")
    assert renewed.wait(60)
