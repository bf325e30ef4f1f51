"""Tests of the warnings about disks and zones that come before a start."""

from pathlib import Path

import pytest

from dynamo_ray.actors.pods import risks
from dynamo_ray.cluster.starting import site_warnings
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.sites import SPILLING, UNKNOWN_ZONE
from dynamo_ray.process import mounts
from dynamo_ray.server import ray_worker


@pytest.mark.parametrize("kind", ["nfs4", "lustre", "gpfs", "fuse.sshfs"])
def test_network_file_system_is_named(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    mounts.MOUNTS.write_text(f"1 0 0:1 / / rw - xfs a rw\n2 1 0:2 / /a\\040b rw - {kind} b rw\n")
    assert f"network file system ({kind})" in site_warnings.in_new_ray(Path("/a b/new"))[0]
    assert not site_warnings.in_new_ray(Path("/a bc"))


@pytest.mark.parametrize(
    ("place", "warns"),
    [("ray/session_1", True), ("spill", True), ("/dev", False), ("drab_12345/session_1", False)],
)
def test_spilling_counts_on_the_same_disk_of_a_shared_ray(tmp_path, monkeypatch, place, warns):
    monkeypatch.setattr(ray_worker, "PROCESSES", tmp_path)
    (tmp_path / "7").mkdir()
    (tmp_path / "7/cmdline").write_text(f"raylet\0--fallback_directory={tmp_path / place}\0")
    assert (SPILLING in ray_worker.warnings_for_disk(tmp_path / "new/data", "7")) == warns


def test_each_warning_names_its_machines(tmp_path, monkeypatch):
    found = {"a": [SPILLING], "unused": [SPILLING]}
    monkeypatch.setattr(risks, "disk_warnings_by_ray_node", lambda _: found)
    machines = [Machine(one, "", one, ray_nodes=(one,)) for one in "abc"]
    said = site_warnings.on_machines(tmp_path, machines, {"b", "c"})
    assert said == [f"a: {SPILLING}", f"b, c: {UNKNOWN_ZONE}"]
