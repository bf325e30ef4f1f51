"""Tests that files in a stored quarantine are deleted a week after they were first found there.

In `quarantine/`, the file `first` was found at FOUND_MS, and `second` a day later.
"""

import shutil
from pathlib import Path

from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.quarantine import sweep

FOUND_MS, DAY_MS = 1_800_000_000_000, 86_400_000


def test_stored_dates_decide_when_each_file_goes(tmp_path):
    disk = RealDisk(shutil.copytree(Path(__file__).parent / "quarantine", tmp_path / "n1"))
    deleted = [sweep(disk, FOUND_MS + days * DAY_MS, None, True) for days in (6, 7, 8)]
    assert deleted == [[], ["first"], ["second"]]
