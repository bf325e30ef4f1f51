"""Tests of the files from which the readiness probe answers."""

import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from dynamo_ray.actors.pods import checking
from dynamo_ray.core.autoscaling.verdict import Readiness
from dynamo_ray.errors import AuthenticationError
from dynamo_ray.monitor import ready, ready_parent
from dynamo_ray.profiles import pod as pods
from dynamo_ray.profiles.files import Profile, save_profile

READY = Readiness(True)
PROBE = """
import pathlib, sys
from dynamo_ray.profiles import pod
pod.PROCESSES, pod.STALE_S = pathlib.Path(sys.argv.pop(1)), 1000
from cli.entry import run
run()
"""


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
    """The lock that each started parent of checks holds."""
    held = []
    monkeypatch.setattr(ready_parent, "start", lambda _, __, lock: held.append(os.dup(lock)))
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


def probe(*words):
    command = [sys.executable, "-X", "importtime", "-c", PROBE, pods.PROCESSES, *words]
    root = Path(__file__).parents[2]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=root)


@pytest.mark.parametrize(
    "verdict, code, said", [(READY, 0, "ready\n"), (Readiness(False, "x"), 9, "not ready: x\n")]
)
def test_probe_imports_neither_the_commands_nor_the_store(pod, verdict, code, said):
    pod.folder.mkdir(parents=True)
    pod.save(verdict)
    done = probe("ready")
    assert (done.returncode, done.stdout) == (code, said)
    imported = {line.split()[-1] for line in done.stderr.splitlines()}
    assert "dynamo_ray.monitor.ready" in imported
    assert not imported & {"typer", "subprocess", "dynamo_ray.core.membership"}


@pytest.mark.extended
def test_probe_does_not_ignore_options(pod):
    pod.folder.mkdir(parents=True)
    pod.save(READY)
    assert probe("ready", "--cluster", "other").returncode == 2


@pytest.mark.extended
@pytest.mark.parametrize("end", ["Ray stops", "files deleted", "other variables"])
def test_one_parent_runs_and_reaps_every_check(pod, locks, monkeypatch, end):
    pids, code = pod.folder / "pids", 0
    monkeypatch.setattr(ready_parent, "POLL_S", 0.005)
    monkeypatch.setattr(
        ready_parent, "command_for", lambda *_: ["sh", "-c", f"echo $$ >>'{pids}'; exit {code}"]
    )
    ready.check()
    parent = threading.Thread(target=ready_parent.main, args=("7", "", locks[0]), daemon=True)
    parent.start()
    for turn in range(2):
        if turn:
            ready.check()
        deadline = time.monotonic() + 30
        while pod.request():
            assert time.monotonic() < deadline
            time.sleep(0.005)
    assert [Path("/proc", pid).exists() for pid in pids.read_text().split()] == [False, False]
    assert parent.is_alive() and len(locks) == 1
    if end == "other variables":
        code = pods.OTHER_VARIABLES
        ready.check()
    else:
        (pods.PROCESSES / "7/cmdline" if end == "Ray stops" else pod.folder / "parent").unlink()
    parent.join(30)
    assert not parent.is_alive()


def test_refused_check_gives_way_only_to_a_probe_with_other_variables(pod, locks, monkeypatch):
    tokens = ["right", "wrong"]

    def probe_again(_):
        monkeypatch.setenv("RAY_AUTH_TOKEN", tokens.pop())
        assert ready.check() == (False, "refused")

    monkeypatch.setattr(checking, "_join", Mock(side_effect=AuthenticationError("refused")))
    monkeypatch.setattr(checking, "_end_with", Mock())
    monkeypatch.setattr(checking, "attaching", Mock(is_attached=lambda: False))
    monkeypatch.setattr(checking, "os", Mock(_exit=sys.exit))
    monkeypatch.setattr(checking, "time", Mock(monotonic=time.monotonic, sleep=probe_again))
    monkeypatch.setenv("RAY_AUTH_TOKEN", "wrong")
    ready.check()
    with pytest.raises(SystemExit) as ended:
        checking.main("7", pod.request())
    assert ended.value.code == pods.OTHER_VARIABLES and not tokens


def test_check_uses_the_token_of_the_profile_whose_ray_it_is(pod, tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    own = {"temp_dir": str(tmp_path), "token_path": "own", "address": "here:1"}
    other = {"temp_dir": str(tmp_path / "7"), "token_path": "other", "address": "here:2"}
    for name, ray in {"a": own, "b": other}.items():
        save_profile(Profile(name, "", [], "", "", ray["address"], ray))
    for name in ("local_ray", "attaching", "ray_internals"):
        monkeypatch.setattr(checking, name, Mock())
    checking._join(pod)
    checking.local_ray.use.assert_called_once_with(own)
    assert checking.attaching.attach_ray.call_args.args[0] == "here:1"
    monkeypatch.setattr(checking, "load_all", Mock(side_effect=PermissionError))
    checking._join(pod)
    assert checking.attaching.attach_ray.call_args.args[0] == "head:1"
