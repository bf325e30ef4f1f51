"""Tests that a node knows whether it has lost votes, wherever its first start here is cut short.

tests/stored/test_format1.py describes the directories.
"""

import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.server.node.register_store import open_registers
from dynamo_ray.server.node.storage import open_storage
from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.errors import WriteFailedError
from tests.storage.disks import Stopped
from tests.support.loopback import run

pytestmark = pytest.mark.extended
STORED = Path(__file__).parents[2] / "stored"
GROWING = "write", "append", "make_dir"


class Machine:
    """Opens disks that crash, or are full, from the change with the number `step` on."""

    def __init__(self, step=-1, is_full=False):
        self.left, self.is_full, self.disks = step, is_full, []

    def disk_at(self, folder):
        disk = RealDisk(folder)
        disk.sync = disk.sync_dir = lambda path: None
        for name in GROWING if self.is_full else (*GROWING, "rename", "remove", "truncate"):
            setattr(disk, name, self.counted(getattr(disk, name)))
        self.disks.append(disk)
        return disk

    def counted(self, change):
        def call(path, *more):
            if self.left == 0:
                raise WriteFailedError(path, 0, "No space left") if self.is_full else Stopped
            self.left -= 1
            return change(path, *more)

        return call


def start(machine, config, name, folder, monkeypatch):
    """Start a node's stores as its server does. Return its keys, and whether it may vote anew."""
    monkeypatch.setattr(disks, "disk_at", machine.disk_at)
    member = config.member(name)
    try:
        storage = open_storage(config, member, str(folder), False, RecoveryProgress(name))
        registers = open_registers(str(folder), config, member)
        storage.new_incarnation(1_000)
        return [dict(one) for one in storage.maps], registers.is_new, registers.doubted
    finally:
        for disk in machine.disks:
            disk.close()


def lose_votes(folder):
    """Make the directory one in which 0.11 has found the folder `exact/` gone."""
    shutil.rmtree(folder / "exact")
    shutil.copy(STORED / "held_back/data/n2/VOTED", folder)


@pytest.mark.parametrize("is_full", [False, True], ids=["crash", "full disk"])
@pytest.mark.parametrize(
    "sample, name, damage, has_lost_votes",
    [
        ("format1", "n1", None, False),
        ("held_back", "n1", None, False),
        ("held_back", "n2", None, True),
        ("held_back", "n1", lose_votes, True),
    ],
)
def test_interrupted_start(tmp_path, monkeypatch, sample, name, damage, has_lost_votes, is_full):
    shutil.copytree(STORED / "format1/data", tmp_path / "data")
    config = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ())).config

    def copy(step):
        folder = shutil.copytree(STORED / sample / "data" / name, tmp_path / str(step))
        if damage:
            damage(folder)
        return folder

    async def scenario():
        keys, *_ = start(Machine(), config, name, copy("whole"), monkeypatch)
        assert sum(map(len, keys)) > 40
        expected = keys, not has_lost_votes, frozenset(range(4) if has_lost_votes else ())
        for step in count():
            machine, folder = Machine(step, is_full), copy(step)
            with suppress(Stopped):
                assert start(machine, config, name, folder, monkeypatch) == expected
            assert start(Machine(), config, name, folder, monkeypatch) == expected
            assert not (folder / "EARLIER").exists()
            if machine.left:
                assert step > 2
                return

    run(scenario())
