"""Tests that no Ray cluster that this project starts contacts another machine.

Every Python process of the cluster runs with a hook that records and blocks such attempts, so these
tests send nothing even if they fail.
"""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from dynamo_ray.cluster.starting.preparing import check_same_ray
from dynamo_ray.errors import ClusterExistsError
from dynamo_ray.profiles.files import Profile, save_profile
from tests.system.upgrade.releases import COMMAND, sources

pytestmark = pytest.mark.extended

ROOT = Path(__file__).resolve().parents[3]
# A second safeguard: with this file in HOME, Ray's API server would ask no metadata server.
BOOTSTRAP = "ray_bootstrap_config.yaml"

HOOK = """
import ipaddress, os, socket, sys

def note(name, text):
    with open(os.path.join(os.environ["NOTES"], name), "a") as file:
        print(text, file=file)

def is_this_machine(host):
    try:
        family = socket.AF_INET if ipaddress.ip_address(host).version == 4 else socket.AF_INET6
        with socket.socket(family) as probe:
            probe.bind((host, 0))
    except (ValueError, OSError):
        return host in (None, "localhost", "::1")
    return True

def block(event, arguments):
    if event in ("socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"):
        host = arguments[0]
    elif event in ("socket.connect", "socket.sendto") and isinstance(arguments[1], tuple):
        host = arguments[1][0]
    else:
        return
    if not is_this_machine(host):
        if host != socket.gethostname():  # blocked too, because the lookup may use DNS
            note("blocked", host)
        raise socket.gaierror(f"the test blocks {host}")

sys.addaudithook(block)
note("processes", " ".join(sys.orig_argv[:4]))
"""
# The last line shows that the hook works. If it does not, the numeric address still sends nothing.
PROGRAM = """
import contextlib, os, socket
from dynamo_ray.actors.ray_cluster import local_ray

with contextlib.ExitStack() as stack:
    {start}
    import ray
    assert ray.get(ray.remote(lambda: os.environ["HOME"]).remote(), timeout=100) == {home!r}
with contextlib.suppress(socket.gaierror):
    socket.getaddrinfo("192.0.2.1", 80, flags=socket.AI_NUMERICHOST)
"""
LAUNCH = (
    "head = local_ray.launch(); stack.callback(local_ray.end, head); local_ray.use(head);"
    " from dynamo_ray.actors.ray_cluster.attaching import attach_ray; attach_ray()"
)
BENCHMARK = "from benchmarks.harness.ray_cluster import own_ray; stack.enter_context(own_ray())"
STARTS = [
    pytest.param("local_ray.start_here()", id="in this process"),
    pytest.param(LAUNCH, id="in the background"),
    pytest.param(BENCHMARK, id="benchmark", marks=pytest.mark.slow),
]


def run(program: str, folder: Path, *paths: Path, more_hook: str = "") -> list[str]:
    """Run a program that starts Ray, with `folder`/home as HOME. Return the hosts it asked for."""
    (folder / "home").mkdir()
    (folder / "home" / BOOTSTRAP).write_text("max_workers: 0\n")
    (folder / "sitecustomize.py").write_text(HOOK + more_hook)
    (folder / "blocked").touch()
    # A proxy on this machine would carry a request past the hook.
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("RAY_") and not name.lower().endswith("_proxy")
    }
    own = {
        "HOME": str(folder / "home"),
        "NOTES": str(folder),
        "PYTHONPATH": os.pathsep.join(map(str, (folder, *paths))),
        "RAY_OVERRIDE_RESOURCES": '{"TPU": 4}',  # makes Ray look for the TPUs' metadata
    }
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=folder,
        env=inherited | own,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=250,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    processes = (folder / "processes").read_text()
    assert "log_monitor.py" in processes, "Ray's own processes must have the hook"
    # This process sends its requests in the background, possibly after the program has ended.
    assert "dashboard.py" not in processes
    return (folder / "blocked").read_text().split()


@pytest.mark.ray
@pytest.mark.parametrize("start", STARTS)
def test_local_ray_contacts_no_other_machine_and_leaves_the_home_directory_unchanged(
    start: str, tmp_path: Path
) -> None:
    home = tmp_path / "home"
    assert run(PROGRAM.format(start=start, home=str(home)), tmp_path, ROOT) == ["192.0.2.1"]
    assert {one.name for one in home.iterdir()} <= {BOOTSTRAP, ".ray"}  # .ray holds Ray's token


# No Ray starts: this stand-in for ray.init prints whether `offline` is in effect, and exits.
STAND_IN = """
import os, tempfile, ray
from ray._private.node import Node

def init(**options):
    print(options["address"], Node.start_api_server.__name__, flush=True)
    os._exit(0)

ray.init, tempfile.mkdtemp = init, lambda **_: os.environ["HOME"]
"""


def output_of(program: str, folder: Path, *arguments: str, **variables: str) -> str:
    """Run a program in `folder`, which is also its HOME. Return its stdout and stderr."""
    (folder / BOOTSTRAP).write_text("max_workers: 0\n")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    return subprocess.run(
        [sys.executable, "-c", program, *arguments],
        cwd=folder,
        env=inherited | {"HOME": str(folder), "DYNAMO_RAY_HOME": str(folder)} | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=100,
        check=False,
    ).stdout


@pytest.mark.parametrize(
    ("call", "variables"),
    [
        ("start('a', ray_address='local')", {}),
        ("start('a')", {"RAY_ADDRESS": " local"}),
    ],
)
def test_ray_address_local_starts_a_ray_that_contacts_no_other_machine(
    call: str, variables: dict[str, str], tmp_path: Path
) -> None:
    program = f"{STAND_IN}import dynamo_ray; dynamo_ray.{call}"
    assert output_of(program, tmp_path, **variables) == "local _skip\n"


def test_read_dataset_starts_ray_if_the_ray_address_is_local(tmp_path: Path) -> None:
    pytest.importorskip("ray.data")
    program = (
        f"{STAND_IN}from dynamo_ray.actors.ray_data.datasets import dataset_of\n"
        "dataset_of(None, 1, None, None, False)"
    )
    assert output_of(program, tmp_path, RAY_ADDRESS="local") == "local _skip\n"


@pytest.mark.parametrize("call", ["attach('a')", "connect('a')", "connect('a', transport='ray')"])
def test_connect_and_attach_do_not_start_ray_if_the_ray_address_variable_equals_local(
    call: str, tmp_path: Path
) -> None:
    (tmp_path / "sitecustomize.py").write_text(STAND_IN)  # `connect` asks Ray in a subprocess
    program = f"import dynamo_ray; dynamo_ray.{call}"
    output = output_of(program, tmp_path, RAY_ADDRESS=" local", PYTHONPATH=str(tmp_path))
    assert "ClusterNotFoundError" in output.splitlines()[-1]


def test_client_uses_saved_connection_details_even_if_the_environment_asks_for_a_new_local_ray(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    save_profile(Profile("a", "", ["127.0.0.1:1"], "token", ray_address="127.0.0.1:2"))
    program = (
        f"{STAND_IN}from dynamo_ray.cluster.connecting import ConnectArguments, locations_of\n"
        "print(next(locations_of(ConnectArguments('a'))).token)"
    )
    output = output_of(program, tmp_path, RAY_ADDRESS="local", DYNAMO_RAY_HOME=str(tmp_path))
    assert output == "token\n"


@pytest.mark.parametrize(
    ("arguments", "error"),
    [("nodes=2, n=3", "SettingsError"), ("host='192.0.2.1'", "members cannot listen at")],
)
def test_arguments_are_checked_before_a_local_ray_starts(
    arguments: str, error: str, tmp_path: Path
) -> None:
    program = f"{STAND_IN}import dynamo_ray; dynamo_ray.start('a', {arguments})"
    assert error in output_of(program, tmp_path, RAY_ADDRESS="local").splitlines()[-1]


def test_start_with_ray_address_local_fails_if_the_cluster_is_already_running(
    tmp_path: Path,
) -> None:
    program = (
        f"{STAND_IN}from dynamo_ray.cluster import lifecycle\n"
        "from dynamo_ray.cluster.starting import preparing\n"
        "preparing.is_running = lambda _: True; lifecycle.start('a', exist_ok=True)"
    )
    output = output_of(program, tmp_path, RAY_ADDRESS="local")
    assert "ClusterExistsError" in output.splitlines()[-1]


def test_start_command_with_ray_address_local_launches_ray_in_the_background(
    tmp_path: Path,
) -> None:
    program = (
        f"{STAND_IN}from dynamo_ray.cluster.finding import running\n"
        "running.launch = lambda: (os.write(1, b'launched'), os._exit(0))\n"
        f"{COMMAND}"
    )
    assert output_of(program, tmp_path, "start", "a", "--ray-address", "local").endswith("launched")


def test_start_refuses_to_use_a_local_ray_if_the_cluster_already_runs_on_an_external_one() -> None:
    profile = Profile("a", "", [], "", ray_address="127.0.0.1:1")
    check_same_ray(replace(profile, ray={"started_here": True}), "local")
    with pytest.raises(ClusterExistsError, match="not local"):
        check_same_ray(profile, "local")


def test_ray_address_local_starts_a_ray_instance_owned_by_the_calling_program(
    tmp_path: Path,
) -> None:
    program = (
        f"{STAND_IN}ray.init = lambda **_: None\n"
        "import atexit; atexit.register = lambda *_: None\n"
        "from dynamo_ray.actors.ray_cluster.ray_selection import ensure; print(ensure(None))"
    )
    assert output_of(program, tmp_path, RAY_ADDRESS="local") == "True\n"


def test_benchmark_starts_ray_in_offline_mode(
    tmp_path: Path,
) -> None:
    old = sources(None, tmp_path / "old")
    (old / "benchmarks").symlink_to(ROOT / "benchmarks")
    program = f"{STAND_IN}from benchmarks.harness.ray_cluster import own_ray; own_ray().__enter__()"
    assert output_of(program, old) == "local _skip\n"


def test_benchmark_disables_ray_usage_stats_before_it_imports_ray(tmp_path: Path) -> None:
    (tmp_path / "ray.py").write_text(
        "import os; print(os.environ.get('RAY_USAGE_STATS_ENABLED'), flush=True); os._exit(0)"
    )
    program = (
        "import tempfile; tempfile.mkdtemp = lambda **_: '.'\n"
        "from benchmarks.harness.ray_cluster import own_ray; own_ray().__enter__()"
    )
    assert output_of(program, tmp_path, PYTHONPATH=str(ROOT)) == "0\n"


HANGING_AGENT = """
import sys, time
if any(word.endswith("dashboard/agent.py") for word in sys.orig_argv[:4]):
    time.sleep(200)
"""


@pytest.mark.ray
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "start", [STARTS[0], pytest.param(LAUNCH, marks=pytest.mark.slow, id="launch")]
)
def test_local_ray_runs_tasks_before_its_agent_has_started(start: str, tmp_path: Path) -> None:
    program = PROGRAM.format(start=start, home=str(tmp_path / "home"))
    run(program, tmp_path, ROOT, more_hook=HANGING_AGENT)
