"""Tests of the names by which processes of another release reach the installed code."""

from __future__ import annotations

import os
import pickle
import pickletools
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest
from ray import cloudpickle

import dynamo_ray
from dynamo_ray._compat import ray_internals
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.actors.upgrading import release_check
from tests.support.loopback import Threaded
from tests.system.upgrade.releases import BASELINE, COMMITS, HERE, release, sources

PREVIOUS = COMMITS["0.7.0.dev0"]
# What earlier releases name in Ray tasks, in the results of those, and in subprocesses.
CALLED_BY_NAME = {
    "actors.disk_names": "inspect name_in delete_name",
    "actors.driver_notice": "main",
    "actors.inquiry": "answer",
    "actors.member_logs": "read MachineLogs ProcessLog",
    "actors.members": "NodeActor CoordinatorActor",
    "actors.ports": "bind_error",
    "actors.tls_preflight": "answer",
    "client.first_seen": "Call",
    "cluster.datasets": "Reading Writing tables write_tables",
    "cluster.deduplicating": "unseen_rows",
    "cluster.deleting": "own_views check_free delete_nodes",
    "cluster.directory": "views_in are_kept remove keep_encryption keep_following keep_redis_port"
    " node_folders saved_after update_copy keep_all Saved",
    "cluster.finding.on_disks": "report DiskReport",
    "cluster.node_changes": "names_in",
    "core.membership.machines": "Disk",
    "profiles.copies": "Copy",
    "server.host": "cores",
}
WITHOUT_NODE_SERVER = """
import sys

def refuse(event, arguments):
    if event == "exec" and arguments[0].co_filename.endswith(("server/node.py", "node/server.py")):
        raise ImportError("half installed")

sys.addaudithook(refuse)
"""


@pytest.mark.parametrize("module", CALLED_BY_NAME)
def test_functions_that_other_releases_call_keep_their_names(module: str) -> None:
    assert {*CALLED_BY_NAME[module].split()} <= {*dir(import_module(f"dynamo_ray.{module}"))}


def test_tasks_of_a_ray_client_and_their_results_name_a_module_that_release_0_10_has(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old_path = "dynamo_ray.ray_compat.ray_internals"
    monkeypatch.delitem(sys.modules, old_path, raising=False)
    monkeypatch.setattr(ray_internals, "is_client", lambda: True)
    monkeypatch.setattr(scheduling, "task", lambda one, _: SimpleNamespace(remote=lambda: one))
    monkeypatch.setattr(scheduling.ray, "get", lambda one, timeout: cloudpickle.dumps(one))
    names = "ActorRecord actor_process actor_record create_in drain_deadlines has_job_ended"
    for name in names.split():
        sent = scheduling.in_ray(getattr(ray_internals, name))
        texts = [text for _, text, _ in pickletools.genops(sent) if isinstance(text, str)]
        assert texts == [old_path, name] and pickle.loads(sent) is getattr(ray_internals, name)


def test_log_sync_watchdog_starts_under_the_module_name_that_older_releases_use(
    tmp_path: Path,
) -> None:
    command = [sys.executable, "-S", "-m", "dynamo_ray.server.log_sync_watchdog", "data", "LOCK"]
    environment = release(sources(None, tmp_path / "new"))
    (tmp_path / "input").write_bytes(b"closed")
    with (tmp_path / "input").open("rb") as node:
        subprocess.run(command, stdin=node, env=environment, cwd=tmp_path, timeout=60, check=True)
        assert os.lseek(node.fileno(), 0, os.SEEK_CUR), "the watchdog has listened to its node"


@pytest.mark.extended
@pytest.mark.parametrize("commit", [PREVIOUS, None], ids=["previous", "current"])
def test_upgrade_notices_an_installation_whose_node_server_does_not_load(
    commit: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_NODE_SERVER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.syspath_prepend(sources(commit, tmp_path / "release"))
    found = release_check.installed(None)
    assert found == {"installed": "", "problem": "ImportError: half installed"}


@pytest.mark.extended
def test_objects_that_the_previous_release_pickled_still_work(tmp_path: Path) -> None:
    old, config = sources(PREVIOUS, tmp_path / "old"), SimpleNamespace(name="carts")
    with Threaded(tmp_path / "data") as served:
        environment = release(old, ADDRESSES=served.address[0], TOKEN=served.cluster.token)
        command = [sys.executable, str(HERE / "pickling.py")]
        objects = pickle.loads(
            subprocess.check_output(
                command, input=pickle.dumps(config), env=environment, timeout=60
            )
        )
        with objects["client"] as client, objects["coded"] as coded:
            assert client.get("key").value == objects["found"].value == b"[1]"
            assert coded.get("key").value == objects["decoded"].value == [1]
            assert objects["exact"].get("key").value == objects["exact found"].value == b"exact"
            client.exact.delete("key", if_version=objects["exact written"].version)
            client.put("key", b"[2]", objects["written"].context)
            client.put("key", b"[3]", objects["found"].context)
            assert sorted(client.get("key").values) == [b"[2]", b"[3]"]
    assert objects["cluster"].charter == config and objects["status"].nodes[0].name == "n1"
    assert [str(error) == text for error, text in objects["errors"]] == [True] * 4
    assert all(getattr(dynamo_ray, name) == one for name, one in objects["public"].items())


@pytest.mark.extended
def test_last_release_can_unpickle_the_public_names_of_this_one(tmp_path: Path) -> None:
    import dynamo_ray.langgraph
    from dynamo_ray.add_ons.first_seen.ray_task import TaskRun
    from dynamo_ray.add_ons.langgraph.chains import WATCHER
    from dynamo_ray.admin.autoscaling_status import FollowingStatus

    environment = release(sources(BASELINE, tmp_path / "old"))
    listing = "import dynamo_ray as a, dynamo_ray.langgraph as b; print(*a.__all__, *b.__all__)"
    options = {"env": environment, "cwd": tmp_path, "timeout": 60}
    names = subprocess.check_output([sys.executable, "-c", listing], text=True, **options).split()
    public = [
        getattr(dynamo_ray.langgraph, name, None) or getattr(dynamo_ray, name) for name in names
    ]
    # These are parts of a status, of a graph's config, and of a call of `first_seen` in a task.
    parts = [FollowingStatus(), WATCHER, TaskRun(b"id", 0, b""), dynamo_ray.ExactKeys.first_seen]
    sent = cloudpickle.dumps([*filter(callable, public), *parts])
    loading = "import pickle, sys; pickle.load(sys.stdin.buffer)"
    subprocess.run([sys.executable, "-c", loading], input=sent, check=True, **options)


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.parametrize(
    "program, workers", [(None, BASELINE), (BASELINE, None)], ids=["old workers", "old program"]
)
def test_add_ons_work_in_tasks_of_another_release(
    program: str | None, workers: str | None, tmp_path: Path
) -> None:
    with Threaded(tmp_path / "data") as served:
        environment = release(
            sources(program, tmp_path / "program"),
            ADDRESSES=served.address[0],
            TOKEN=served.cluster.token,
            WORKERS_PATH=str(sources(workers, tmp_path / "workers")),
        )
        command = [sys.executable, str(HERE / "using_tasks.py")]
        subprocess.run(command, env=environment, cwd=tmp_path, timeout=400, check=True)
