"""Tests of the warnings about a node's disk and machine."""

import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dynamo_ray.actors.pods import node, risks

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


@pytest.fixture
def warnings(monkeypatch):
    """A function that runs a node's checks, and returns what `start` and `status` say."""
    for name in ("KUBERNETES_SERVICE_HOST", *risks.AUTOSCALER_VARIABLES):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(risks, "RETRY_S", 0)

    def run(market="on-demand", zone="a", machine="m1", answers=()):
        context = Mock(get_node_labels=lambda: {"ray.io/market-type": market} if market else {})
        ray = Mock(exceptions=risks.ray.exceptions, get=Mock(side_effect=answers))
        monkeypatch.setattr(risks, "ray", ray)
        monkeypatch.setattr(node, "ray", Mock(get_runtime_context=lambda: context))
        monkeypatch.setattr(node, "follow_changes", Mock())
        monkeypatch.setattr(node, "show_in_home", Mock())
        member = SimpleNamespace(name="n1", machine=machine, zone=zone)
        pod, hosted = node.NodeInPod(member, Path("/volume")), Mock(server=Mock(risks=[]))
        pod.run(hosted, threading.Event())
        for thread in threading.enumerate():
            if thread.name.endswith("(_look)"):
                thread.join(30)
        return "\n".join(pod.risks()), "\n".join(hosted.server.risks)

    return run


def test_spot_workers_are_named(warnings):
    start, status = warnings(market="spot")
    assert start == status and "n1: the data is on a spot worker" in status


@pytest.mark.parametrize("has_autoscaler", [False, True])
def test_slow_head_is_asked_again_for_its_autoscaler(has_autoscaler, warnings, monkeypatch):
    monkeypatch.setenv("RAY_NODE_TYPE_NAME", "m1")
    monkeypatch.setattr(risks, "scheduling", Mock())
    _, status = warnings(answers=[TimeoutError, TimeoutError, has_autoscaler])
    assert ("autoscaler" in status) == has_autoscaler


def test_start_says_what_the_platform_does_not_tell(warnings, monkeypatch):
    assert warnings() == warnings(market="", zone="", machine="") == ("", "")
    assert "ray.io/market-type=spot" in warnings(market="")[0]
    assert "ray.io/market-type=spot" in warnings(market="REPLACE")[0]
    assert "ray.io/availability-zone" in warnings(zone="")[0]
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "192.0.2.1")
    assert "`ephemeral` volume" in warnings()[0]
    assert warnings(market="", zone="")[1] == ""
