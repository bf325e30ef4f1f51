"""Tests of the files from which the readiness probe answers."""

import os
from types import SimpleNamespace

import pytest

from dynamo_ray.core.following.readiness import Readiness
from dynamo_ray.monitor import ready
from dynamo_ray.profiles import pod as pods

READY = Readiness(True)


@pytest.fixture
def pod(tmp_path, monkeypatch):
    monkeypatch.setattr(pods, "PROCESSES", tmp_path)
    monkeypatch.setattr(ready, "WAIT_S", 0)
    assert ready.check() == (False, "Ray does not run here")
    (tmp_path / "7").mkdir()
    flags = f"/ray/raylet --node_id=ab --session_dir={tmp_path} --gcs-address=head:1"
    (tmp_path / "7/cmdline").write_text(flags.replace(" ", "\0"))
    return pods.pods_here()[0]


@pytest.fixture
def locks(monkeypatch):
    """The lock that each started checking process holds."""
    held = []
    start = lambda *_, pass_fds, **__: held.append(os.dup(pass_fds[0]))  # noqa: E731
    monkeypatch.setattr(ready, "subprocess", SimpleNamespace(Popen=start, DEVNULL=None))
    yield held
    for one in held:
        os.close(one)


def test_probes_share_one_checking_process_and_need_none_once_the_cluster_is_healthy(pod, locks):
    assert not ready.check().is_ready and not ready.check().is_ready and len(locks) == 1
    pod.save(Readiness(False, "n1 is down"))
    assert ready.check() == (False, "n1 is down")
    pod.save(READY, [os.getpid()])
    os.close(locks.pop())
    assert ready.check() == READY and not locks


def test_pod_without_a_node_is_ready_only_while_it_is_checked(pod, locks, monkeypatch):
    pod.folder.mkdir(parents=True)
    pod.save(READY)
    assert ready.check() == READY
    monkeypatch.setattr(pods, "STALE_S", 0)
    assert not ready.check().is_ready and locks


@pytest.mark.parametrize("change", ["hangs", "loses data", "restarts"])
def test_cluster_is_checked_again_if_the_node_of_a_ready_pod_changes(pod, locks, change):
    pod.folder.mkdir(parents=True)
    pod.save(READY, {"restarts": [1]}.get(change, [os.getpid()]))
    pod.beat(change != "loses data")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pods, "STALE_S", 0 if change == "hangs" else 1000)
        assert not ready.check().is_ready and locks
    pod.beat(True)
    assert not ready.check().is_ready
    pod.save(READY, [os.getpid()])
    assert ready.check() == READY
