"""Tests that an actor whose code cannot be imported recovers once the installation is fixed."""

from __future__ import annotations

import ast
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from ray import cloudpickle

from dynamo_ray.actors.fleet import NODE
from dynamo_ray.actors.fleet.creating import CLASSES
from dynamo_ray.actors.hosting.actor_stub import Stub, restartable
from dynamo_ray.actors.members import CoordinatorActor, NodeActor

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
HALF = "class Tried:\n    def __init__(self, *args):\n        self.args = ("
WHOLE = """
class Tried:
    def __init__(self, *args):
        self.args = args

    def describe(self, wait_s=0.0):
        return {"state": "up", "args": self.args}
"""
PAUSE_S = 1.0
LOADED = """
import sys
sys.modules["dynamo_ray"] = None  # an import of it fails
from ray import cloudpickle
kept = cloudpickle.loads(sys.stdin.buffer.read())
one = kept(1, 2)
print(kept.__name__, one.describe()["state"], one.describe(5.0)["problem"], one.stop())
"""


def test_wrapped_actor_keeps_class_name_and_public_methods() -> None:
    for member, kept in zip((NodeActor, CoordinatorActor), CLASSES.values(), strict=True):
        assert kept.__name__ == member.__name__
        public = {name for name in dir(member) if not name.startswith("_")}
        assert {name for name in dir(kept) if not name.startswith("_")} == public


@pytest.mark.extended
def test_actor_stub_unpickles_and_reports_the_error_if_dynamo_ray_is_not_installed() -> None:
    done = subprocess.run(
        [sys.executable, "-c", LOADED],
        input=cloudpickle.dumps(CLASSES[NODE]),
        capture_output=True,
        timeout=60,
        check=True,
    )
    reply = done.stdout.decode()
    assert reply.startswith("NodeActor failed ModuleNotFoundError: No module named"), reply
    assert reply.endswith("True\n")


@pytest.mark.slow
@pytest.mark.ray
def test_actor_recovers_once_broken_installation_is_completed(
    ray_here: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The actor reports the import error, restarts at intervals, and starts once it is fixed."""
    import ray

    # Use the method's globals, not the module's: loading the class from Ray replaces them.
    names = Stub.__init__.__globals__
    monkeypatch.setitem(names["_exit_later"].__globals__, "PAUSE_S", PAUSE_S)
    installed = tmp_path / "installed_just_now.py"
    installed.write_text(HALF)
    found = {"PYTHONPATH": str(tmp_path)}
    options: dict[str, Any] = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": 0}
    kept = ray.remote(restartable("Tried", module="installed_just_now")).options(
        runtime_env={"env_vars": found}, **options
    )
    actor = kept.remote("one", 2)
    pids = set()

    def ask() -> dict[str, Any]:
        try:
            reply: dict[str, Any] = ray.get(actor.describe.remote(), timeout=20)
        except ray.exceptions.ActorUnavailableError:
            return {"state": "none"}
        return reply

    started_at = time.monotonic()
    while len(pids) < 3:
        assert time.monotonic() < started_at + 60
        if (reply := ask())["state"] == "failed":
            assert "SyntaxError: '(' was never closed" in reply["problem"]
            pids.add(reply["pid"])
        time.sleep(0.05)
    assert time.monotonic() - started_at > 2 * PAUSE_S
    installed.write_text(WHOLE)
    while (reply := ask())["state"] != "up":
        assert time.monotonic() < started_at + 90
        time.sleep(0.1)
    assert reply["args"] == ("one", 2)
    ray.kill(actor)
