"""Tests that a log written by the first code with deltas (commit 0474d44) is fully recovered."""

import json
import shutil
from pathlib import Path

from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.frames import DELTAS, Frame, scan
from dynamo_ray.storage.store import Store
from tests.storage.stores import OWNER, opening

FIXTURES = Path(__file__).parent / "deltas"


def test_golden_log_file_with_incremental_records_is_recovered(tmp_path: Path) -> None:
    shutil.copytree(FIXTURES, tmp_path / "n1")
    log = (tmp_path / "n1/log-0000000000000001.dynr").read_bytes()
    assert any(one.kind == DELTAS for one in scan(log, OWNER.seed, 1) if isinstance(one, Frame))
    found = Store.open(RealDisk(tmp_path / "n1"), opening()).recover()
    states = json.loads((FIXTURES / "states.json").read_text("utf-8"))
    assert not found.damages
    assert {key.decode(): state.hex() for of in found.maps for key, state in of.items()} == states
