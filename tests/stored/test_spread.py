"""Tests that the files of a cluster that is spread and follows Ray's machines stay readable.

The file MACHINE and the key `spread` of CLUSTER.json are new in commit 5d484eb8. The key
`follow_machines` and a machine's entry among a view's ends are new in commit 2f68fdb2. `spread/`
has these files for the first of four machines, with the view after the removal of n4.
`spread_deleting/` has the record of that cluster during a deletion, with .CLUSTER.json.kept.
"""

import json
import shutil
from pathlib import Path

import pytest

from dynamo_ray.actors import disk_names
from dynamo_ray.cluster.directory import do_here, keep_machines, keep_redis_port, read_stored
from dynamo_ray.cluster.starting.preparing import absent_nodes
from dynamo_ray.core.autoscaling.autoscaler import is_left_empty
from dynamo_ray.core.settings import SettingsError


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return shutil.copytree(Path(__file__).parent / "spread", tmp_path / "data")


def test_saving_the_redis_port_preserves_the_other_stored_settings(folder: Path) -> None:
    before = read_stored(folder)
    assert before and keep_redis_port(folder, before.config.cluster_id, 6380)
    after = read_stored(folder)
    assert after and (after.spread, after.follow_machines, after.redis_port) == (True, 120, 6380)


def test_data_directory_keeps_its_saved_disk_id_when_offered_a_new_one(folder: Path) -> None:
    assert disk_names.inspect(folder, give_name="other").name == "worker-78b67fa9"


def test_cluster_metadata_from_an_older_build_still_tells_which_machine_had_a_node_removed(
    folder: Path,
) -> None:
    stored = read_stored(folder)
    assert stored
    placement = stored.placement([""], do_here)
    assert sorted(one.name for one in placement.ring.members) == ["n1", "n2", "n3"]
    founders = stored.config.members
    assert [one.name for one in founders if is_left_empty(one.machine, placement.view)] == ["n4"]


def test_missing_multi_machine_flag_in_the_cluster_file_is_inferred_or_reported_as_an_error(
    folder: Path,
) -> None:
    content = json.loads((folder / "CLUSTER.json").read_text())
    del content["spread"]
    (folder / "CLUSTER.json").write_text(json.dumps(content))
    stored = read_stored(folder)
    assert stored and stored.spread
    (folder / disk_names.NAME_FILE).unlink()  # as on a head that holds no data
    stored = read_stored(folder)
    assert stored and not stored.spread
    with pytest.raises(SettingsError, match='add "spread": true'):
        absent_nodes(stored.placement([""], do_here), [], "")


def test_golden_file_of_a_partly_deleted_cluster_is_readable() -> None:
    stored = read_stored(Path(__file__).parent / "spread_deleting")
    assert stored and [*stored.deleting.values()] == [None, ["n2"], ["n3"]]


@pytest.mark.parametrize("setting", [120, 60, 0])
def test_second_copy_of_the_settings_is_merged_once_and_then_deleted(tmp_path, setting):
    """Release 0.6 dropped keys from CLUSTER.json, so later ones kept a second copy of them."""
    folder = shutil.copytree(Path(__file__).parent / "spread_deleting", tmp_path / "data")
    content = json.loads((folder / "CLUSTER.json").read_text())
    known = {key: content[key] for key in content.keys() - {"spread", "follow_machines"}}
    (folder / "CLUSTER.json").write_text(json.dumps(known))
    kept = {content["cluster_id"]: {"spread": True, "follow_machines": 90, "max_machines": 7}}
    (folder / ".CLUSTER.json.kept").write_text(json.dumps(kept))
    before = read_stored(folder)
    assert (before.spread, before.follow_machines, before.max_machines) == (True, 90, 7)
    assert keep_machines(folder, before.config.cluster_id, {"follow_machines": setting})
    after = read_stored(folder)
    assert (after.spread, after.follow_machines, after.max_machines) == (True, setting, 7)
    assert not (folder / ".CLUSTER.json.kept").exists()


def test_stored_number_of_machines_is_kept_until_following_is_switched_off(tmp_path: Path) -> None:
    folder = shutil.copytree(Path(__file__).parent / "kept_machines", tmp_path / "data")
    stored = read_stored(folder)
    assert (stored.autoscaling.replace_after_s, stored.autoscaling.limit) == (300, 4)
    assert stored.avoid_spot and keep_machines(
        folder, stored.config.cluster_id, {"kept_machines": 0}
    )
    assert not read_stored(folder).autoscaling.replace_after_s
