"""Tests that the record of a cluster that has begun to spread from one machine stays readable."""

import json
import shutil
from pathlib import Path

import pytest

from dynamo_ray.cluster.directory import read_stored


@pytest.mark.parametrize("dropped", [(), ("first_machine", "spreading", "spread")])
def test_unfinished_change_is_known_even_if_the_file_lost_its_new_keys(
    tmp_path: Path, dropped: tuple[str, ...]
) -> None:
    path = shutil.copytree(Path(__file__).parent / "spreading", tmp_path / "data") / "CLUSTER.json"
    content = json.loads(path.read_text())
    path.write_text(json.dumps({key: content[key] for key in content.keys() - dropped}))
    stored = read_stored(path.parent)
    assert stored and stored.spread and stored.spreading and stored.machines == ["head-7c5beef6"]


def test_cluster_stays_on_several_machines_if_only_spread_is_kept(tmp_path: Path) -> None:
    content = json.loads((Path(__file__).parent / "spreading/CLUSTER.json").read_text())
    del content["first_machine"], content["spreading"]
    (tmp_path / "CLUSTER.json").write_text(json.dumps(content))
    stored = read_stored(tmp_path)
    assert stored and stored.machines
