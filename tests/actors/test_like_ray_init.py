"""Tests that `start` and `attach` behave like `ray.init` for a user's program."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest
import ray

import dynamo_ray
from dynamo_ray.actors.ray_cluster import local_ray, ray_selection
from dynamo_ray.core.settings import Durability
from dynamo_ray.process import memory
from dynamo_ray.server import host
from tests.system.upgrade.releases import COMMAND

Run = Callable[..., str]


@pytest.mark.parametrize(
    ("call", "wrong", "right"),
    [
        ("attach", "namespce", "namespace"),
        ("attach", "address", "ray_address"),
        ("start", "durabilty", "durability"),
    ],
)
def test_error_for_a_misspelt_option_suggests_a_fix(call: str, wrong: str, right: str) -> None:
    with pytest.raises(TypeError, match=f"argument '{wrong}'; did you mean '{right}'"):
        getattr(dynamo_ray, call)("a", **{wrong: "x"})


def test_option_added_by_a_newer_ray_version_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray, "init", lambda *, novelty=None: None)
    ray_selection.check_options(dynamo_ray.attach, {"novelty": 1})


def test_type_hint_of_the_durability_option_lists_all_levels() -> None:
    levels, _ = get_args(get_type_hints(dynamo_ray.start)["durability"])
    assert get_args(levels) == tuple(Durability.__members__)


def test_users_ray_options_override_the_defaults_when_a_local_ray_is_started(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    given: dict[str, Any] = {}
    monkeypatch.setattr(ray, "init", given.update)
    monkeypatch.setattr(local_ray.atexit, "register", lambda *_: None)
    monkeypatch.setattr(local_ray, "keep_token_private", lambda make: None)
    local_ray.start_here({"num_cpus": 77, "_temp_dir": str(tmp_path)})
    assert given["num_cpus"] == 77 and "namespace" not in given
    assert Path(given["_temp_dir"]).parent == tmp_path, "the user's folder must not be deleted"


@pytest.mark.parametrize(
    ("quota", "gib", "cpus"), [("max", 64, 64), ("300000", 64, 3), ("50000", 64, 1), ("max", 2, 4)]
)
def test_local_ray_has_the_cpus_that_its_container_has_room_for(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, quota: str, gib: int, cpus: int
) -> None:
    (tmp_path / "own").write_text("0::/\n")
    (tmp_path / "cpu.max").write_text(f"{quota} 100000\n")
    monkeypatch.setattr(memory, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(memory, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(host, "memory", lambda: gib * 2**30)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)), raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    given: dict[str, Any] = {}
    monkeypatch.setattr(ray, "init", given.update)
    monkeypatch.setattr(local_ray.atexit, "register", lambda *_: None)
    local_ray.start_here({"_temp_dir": str(tmp_path)})
    assert given["num_cpus"] == cpus

    def refuse(command: list[str], instance: dict[str, Any]) -> None:
        raise ValueError(command)

    monkeypatch.setattr(local_ray, "_run", refuse)
    with pytest.raises(ValueError, match=f"'--num-cpus={cpus}'"):
        local_ray.launch()


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    """A function that runs a program beside the cluster `shop`, and returns all its output."""
    folder = tmp_path_factory.mktemp("user")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}

    def output_of(program: str, *arguments: str) -> str:
        with (folder / "output").open("w") as output:
            done = subprocess.run(
                [sys.executable, "-u", "-c", program, *arguments],
                cwd=folder,
                env=inherited | {"DYNAMO_RAY_HOME": str(folder)},
                stdout=output,
                stderr=output,
                timeout=200,
                check=False,
            )
        text = (folder / "output").read_text()
        assert done.returncode == 0, text
        return text

    started = output_of(COMMAND, "start", "shop", "--nodes", "1", "--coordinators", "1")
    yield output_of
    stopped = output_of(COMMAND, "stop", "shop", "--yes")
    assert not re.search(r"INFO|Warning", started + stopped), started + stopped


DRIVER = """
import os, pathlib, sys, time
import pytest, ray, dynamo_ray

options = {"namespace": "mine", "runtime_env": {"env_vars": {"WORD": "of a task"}}}
dynamo_ray.attach("shop", **options)
cluster = dynamo_ray.start("shop", exist_ok=True, **options)
assert ray.get_runtime_context().namespace == "mine"
with pytest.raises(dynamo_ray.BadRequestError, match="namespace cannot take effect"):
    dynamo_ray.attach("shop", namespace="other")
dynamo_ray.attach("shop", namespace="other", ignore_reinit_error=True)
with pytest.raises(dynamo_ray.ClusterExistsError, match="exist_ok=True"):
    dynamo_ray.start("shop")

def say(text):
    print("out", text, flush=True)
    print("err", text, file=sys.stderr, flush=True)

from dynamo_ray.actors import fleet
cluster.scale_coordinators(2)  # c2 belongs to this driver's job
member = fleet.registry.find("shop", "coordinator", "c2")
ray.get(member.__ray_call__.remote(lambda _: say("of a member")))
for turn in ("first", "second"):  # by the second, Ray has read the member's log too
    ray.get(ray.remote(lambda: say(f"{os.environ['WORD']}, {turn}")).remote())
    while pathlib.Path("output").read_text().count(f"of a task, {turn}") < 2:
        time.sleep(0.05)
"""


@pytest.mark.slow
@pytest.mark.ray
def test_ray_init_options_take_effect_and_the_driver_prints_task_output_but_not_server_output(
    run: Run,
) -> None:
    output = run(DRIVER)
    assert "err of a task" in output and "of a member" not in output


JOB = """
import os, pathlib, dynamo_ray

needed = pathlib.Path("app/needed").absolute()
needed.parent.mkdir()
needed.touch()
environment = {"working_dir": "app", "worker_process_setup_hook": lambda: needed.stat()}
for _ in range(2):  # as when a notebook's cell is run again
    cluster = dynamo_ray.attach("shop", runtime_env=environment)
print(cluster)
cluster.add_node()
print(cluster)
needed.unlink()
"""
LATER = """
import os, time, ray, dynamo_ray
from dynamo_ray.actors import fleet

cluster = dynamo_ray.attach("shop")
old, deadline = cluster.kill_node("n2"), time.monotonic() + 60
describe, members = fleet.polling.describe, fleet.registry.members
while describe(members("shop"), 5).get("n2", {}).get("pid", old) == old:
    assert time.monotonic() < deadline
    time.sleep(0.1)
print(ray.get(fleet.registry.find("shop", "node", "n2").__ray_call__.remote(lambda _: os.getcwd())))
"""


@pytest.mark.ray
@pytest.mark.slow
def test_node_added_by_a_ray_job_restarts_without_the_runtime_env_of_that_job(run: Run) -> None:
    output = run(JOB)
    assert "Cluster('shop', 1 node)" in output and "Cluster('shop', 2 nodes)" in output
    assert "members will need" not in output
    assert "runtime_resources" not in run(LATER)


HOOKED = """
import pathlib, time, dynamo_ray

needed = pathlib.Path("hooked/needed").absolute()
needed.parent.mkdir()
needed.touch()
environment = {"working_dir": "hooked", "worker_process_setup_hook": lambda: needed.stat()}
dynamo_ray.attach("shop", runtime_env=environment)
with dynamo_ray.start("hooked", nodes=1, coordinators=1) as cluster:
    needed.unlink()
    old, deadline = cluster.kill_node("n1"), time.monotonic() + 60
    while cluster.status().nodes[0].pid in (0, old):
        assert time.monotonic() < deadline, "the node stays down"
        time.sleep(0.1)
"""


@pytest.mark.ray
@pytest.mark.slow
def test_cluster_started_by_a_ray_job_restarts_a_node_without_that_jobs_setup_hook(
    run: Run,
) -> None:
    assert "members will need" not in run(HOOKED)


OTHER_RELEASE = """
import os, pathlib, ray, dynamo_ray
from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import job_environment

pathlib.Path("release").mkdir()
pathlib.Path("release/mark").touch()
job_environment.VERSION = "99.0"
dynamo_ray.attach("shop", runtime_env={"working_dir": "release"}).scale_coordinators(3)
member = fleet.registry.find("shop", "coordinator", "c3")
assert ray.get(member.__ray_call__.remote(lambda _: os.path.exists("mark")))
"""


@pytest.mark.ray
@pytest.mark.slow
def test_members_inherit_the_runtime_env_if_the_package_is_not_installed_on_the_machines(
    run: Run,
) -> None:
    assert "members will need this job's runtime_env (working_dir)" in run(OTHER_RELEASE)


@pytest.mark.slow
@pytest.mark.ray
def test_client_with_embedded_coordinator_finds_the_ray_started_by_the_cli(run: Run) -> None:
    program = (
        "import dynamo_ray\n"
        "with dynamo_ray.connect('shop', coordination='client', timeout_s=30) as client:\n"
        "    client.put('a', b'1'); print(client.get('a').value)"
    )
    assert run(program).splitlines()[-1] == "b'1'"
