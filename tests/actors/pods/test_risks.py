"""Tests of the warnings about a node's disk and machine."""

from pathlib import Path

import pytest

from dynamo_ray.actors.pods import risks

MOUNTS = r"""1 0 0:1 / / rw - overlay overlay rw
2 1 8:1 /pods/1/volumes/kubernetes.io~empty-dir/data /scratch rw shared:1 - ext4 /dev/sda1 rw
3 2 8:2 / /scratch/my\040disk rw - xfs /dev/sdb rw
4 1 0:2 / /volume rw - tmpfs tmpfs rw
5 4 8:3 / /volume rw - ext4 /dev/sdc rw
"""


@pytest.fixture(autouse=True)
def mounts(tmp_path, monkeypatch):
    monkeypatch.setattr(risks, "MOUNTS", tmp_path / "mounts")
    risks.MOUNTS.write_text(MOUNTS)


def test_only_disks_that_end_with_their_pod_are_ephemeral():
    paths = "/volume2/n1", "/scratch/n1", "/scratch/my disk/n1", "/volume/n1"
    assert [risks.is_ephemeral(Path(one)) for one in paths] == [True, True, False, False]


@pytest.mark.parametrize("has_autoscaler", [False, True])
def test_spot_workers_are_named_and_pods_of_kuberay_only_with_an_autoscaler(
    has_autoscaler, monkeypatch
):
    monkeypatch.setenv("RAY_NODE_TYPE_NAME", "m1")
    monkeypatch.setattr(risks, "has_autoscaler", lambda: has_autoscaler)
    found = risks.risks_of(Path("/volume"), {"ray.io/market-type": "spot"})
    assert found == [risks.SPOT, risks.AUTOSCALED][: 1 + has_autoscaler]
