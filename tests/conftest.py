"""Shared test setup: options, Hypothesis profiles, a real Ray cluster and a process leak check."""

from __future__ import annotations

import asyncio
import gc
import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import hypothesis
import pytest

from tests.support import real_time
from tests.support.seeds import first_seed  # noqa: F401 (a fixture)

if TYPE_CHECKING:
    from dynamo_ray import Cluster

# Make failed assertions in shared code show their values, as in test files.
pytest.register_assert_rewrite(
    "tests.admin", "tests.client", "tests.core", "tests.native", "tests.system.chaos.expectations"
)
# The same examples in every run, and no limits on time, so that no test fails by chance.
_patient = hypothesis.settings(
    deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.register_profile("seeded", _patient, derandomize=True, print_blob=True)
hypothesis.settings.register_profile("fresh", _patient, derandomize=False, max_examples=1000)
hypothesis.settings.register_profile("soak", _patient, derandomize=False, max_examples=5000)
hypothesis.settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "seeded"))

MEMORY, MEMORY_BYTES = "/dev/shm", 2 * 2**30


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(real_time)
    if config.getoption("in_memory") and not config.option.basetemp and _memory_has_room():
        config.option.basetemp = tempfile.mkdtemp(prefix="pytest-", dir=MEMORY)
        config.add_cleanup(partial(shutil.rmtree, config.option.basetemp, ignore_errors=True))


def _memory_has_room() -> bool:
    """Return whether MEMORY can hold the tests' files, and run the programs that they compile."""
    if sys.platform != "linux" or not os.access(MEMORY, os.W_OK):
        return False
    found = os.statvfs(MEMORY)
    return found.f_bavail * found.f_frsize > MEMORY_BYTES and not found.f_flag & os.ST_NOEXEC


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("dynamo_ray")
    group.addoption(
        "--rewrite",
        action="store_true",
        help="record the output of scenarios and the failing seeds of guards anew; review the diff",
    )
    group.addoption(
        "--seeds",
        type=int,
        default=int(os.environ.get("DYNAMO_RAY_SEEDS", "40")),
        help="how many seeds the simulator runs (default: DYNAMO_RAY_SEEDS, else 40)",
    )
    group.addoption(
        "--chaos-json",
        metavar="FILE",
        help="write what came out of the drills (tests/system/chaos) to this file, as JSON",
    )
    group.addoption(
        "--in-memory",
        action="store_true",
        help=f"keep temporary folders in {MEMORY} if it has room, which is faster than a disk",
    )


@pytest.fixture
def python_allocator() -> Iterator[None]:
    """Make the C extension use Python's allocator, which a test can trace or cause to fail."""
    from dynamo_ray.native import found

    library = found()[0]
    before = library is not None and library.use_slabs(False)
    yield
    if library is not None:
        library.use_slabs(before)


@pytest.fixture(scope="session")
def rewrite(pytestconfig: pytest.Config) -> bool:
    return bool(pytestconfig.getoption("rewrite"))


@pytest.fixture(scope="session")
def seeds(pytestconfig: pytest.Config) -> range:
    return range(pytestconfig.getoption("seeds"))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the tests that need Ray last, because the faster tests find most mistakes.

    The shared Ray and its cluster take processor time from their start to the end of the session,
    so tests that do not use them come first.
    """

    def turn(item: pytest.Item) -> tuple[bool, bool, bool]:
        used = getattr(item, "fixturenames", ())
        return (
            item.get_closest_marker("ray") is not None,
            "ray_here" in used,
            "real_cluster" in used,
        )

    items.sort(key=turn)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from scanning the collected tests and modules again and again."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)  # as in members


@contextmanager
def _collector_paused() -> Iterator[None]:
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


# --- shared Ray cluster -----------------------------------------------------------------------


@pytest.fixture(scope="session")
def ray_here(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start a local Ray cluster, connect this process to it and yield its temporary directory.

    The session shares it, because startup takes seconds. Teardown always kills its processes by
    pid.
    """
    from dynamo_ray.actors.ray_cluster import local_ray

    before = dict(os.environ)
    os.environ.pop("RAY_ADDRESS", None)
    os.environ.pop("DYNAMO_RAY_TOKEN", None)
    os.environ["DYNAMO_RAY_HOME"] = str(tmp_path_factory.mktemp("home"))
    with pytest.MonkeyPatch.context() as patch:  # users' own Ray has the default settings
        patch.setattr(local_ray, "RAY_SETTINGS", {"RAY_USAGE_STATS_ENABLED": "0"})
        local_ray.start_here()
    import ray

    temp_dir = ray._private.worker.global_worker.node.get_temp_dir_path()
    try:
        yield temp_dir
    finally:
        with suppress(RuntimeError, OSError):
            ray.shutdown()
        local_ray.end({"temp_dir": temp_dir})
        os.environ.clear()
        os.environ.update(before)


@pytest.fixture(scope="session")
def real_cluster(ray_here: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A running five-node cluster named `real`, shared by tests that do no permanent damage."""
    import dynamo_ray
    from tests.client.contract import LIMITS

    folder = tmp_path_factory.mktemp("nodes") / "real"
    with dynamo_ray.start("real", nodes=5, data_dir=folder, limits=LIMITS) as started:
        yield started


# --- hanging tests ----------------------------------------------------------------------------

UNWIND_S = 30  # time allowed for the cleanup of a test that has timed out


class TimeIsUp(pytest.fail.Exception, SystemExit):
    """A timeout failure that propagates out of an event loop.

    pytest-timeout raises its failure from a signal handler. asyncio logs and ignores any exception
    in a callback except SystemExit, and uvloop does so even when idle. The test would hang forever.
    """


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer(settings: Any) -> Generator[None, Any, Any]:
    result = yield
    if settings.method == "signal":
        raises = signal.getsignal(signal.SIGALRM)

        def on_alarm(number: int, frame: Any) -> None:
            signal.setitimer(signal.ITIMER_REAL, UNWIND_S)
            try:
                raises(number, frame)
            except pytest.fail.Exception as failure:
                raise TimeIsUp(failure.msg) from None

        signal.signal(signal.SIGALRM, on_alarm)
    return result


# --- leaked processes ------------------------------------------------------------------------

# Processes that tests start inherit this variable, which identifies even detached daemons. A nested
# run, such as a pytest-xdist worker, appends to the value. It then finds only its own processes,
# while the outer run also finds those of a nested run that crashed.
MARK = "DYNAMO_RAY_TEST_RUN"
GRACE_S = 10.0  # Ray takes a few seconds to exit after ray.shutdown()
PYTHON_OWNS = ("multiprocessing.resource_tracker", "multiprocessing.forkserver")
LEFT_IN_WORKERS = pytest.StashKey[list[str]]()


def pytest_sessionstart(session: pytest.Session) -> None:
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        # A shell makes background jobs ignore SIGINT, and their children inherit that.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    os.environ[MARK] = f"{os.environ.get(MARK, '')}.{secrets.token_hex(8)}"


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Kill processes that the tests left running, and fail the run if there are any. Linux only."""
    if lua := sys.modules.get("dynamo_ray.add_ons.redis.lua.workers"):
        lua.close_processes()  # they would last as long as this process
    left = _wait_for_leaked_processes(os.environ.pop(MARK), GRACE_S) if MARK in os.environ else {}
    for pid in left:
        with suppress(ProcessLookupError):  # it exited with its parent
            os.kill(pid, signal.SIGKILL)
    lines = [f"{pid}: {command}" for pid, command in sorted(left.items())]
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["left behind"] = lines
    elif lines := session.config.stash.get(LEFT_IN_WORKERS, []) + lines:
        _report(session, lines)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Collect the leaked processes that a pytest-xdist worker found, for the final report."""
    lines = getattr(node, "workeroutput", {}).get("left behind", [])  # a crashed worker has none
    node.config.stash.setdefault(LEFT_IN_WORKERS, []).extend(lines)


def _wait_for_leaked_processes(mark: str, patience_s: float) -> dict[int, str]:
    until = time.monotonic() + patience_s
    while (left := _leaked_processes(mark)) and time.monotonic() < until:
        time.sleep(0.1)
    return left


def _leaked_processes(mark: str) -> dict[int, str]:
    """Return the command lines, by pid, of processes that this test run left running.

    These are the descendants of this process, and processes with `mark` in their environment.
    Zombies are omitted, because they have no command line.
    """
    parents = dict(_parents())
    ours = {os.getpid()}
    while more := {pid for pid, parent in parents.items() if parent in ours} - ours:
        ours |= more
    ours |= {pid for pid in parents if f"\0{MARK}={mark}" in "\0" + _read(pid, "environ")}
    commands = {pid: _read(pid, "cmdline").replace("\0", " ").strip() for pid in ours}
    return {
        pid: command
        for pid, command in commands.items()
        if command and pid != os.getpid() and not any(name in command for name in PYTHON_OWNS)
    }


def _parents() -> Iterator[tuple[int, int]]:
    for entry in Path("/proc").glob("[0-9]*"):
        _, _, fields = _read(int(entry.name), "stat").rpartition(")")  # the name may contain ")"
        if fields:
            yield int(entry.name), int(fields.split()[1])


def _read(pid: int, name: str) -> str:
    try:
        return Path(f"/proc/{pid}/{name}").read_text("utf-8", "replace")
    except OSError:  # the process has just exited, or belongs to another user
        return ""


def _report(session: pytest.Session, lines: list[str]) -> None:
    text = "these were still running after the last test, and have been killed:\n"
    report = pytest.TestReport(
        nodeid="nothing is left behind",
        location=("tests/conftest.py", None, "nothing is left behind"),
        keywords={},
        outcome="failed",
        longrepr=text + "\n".join(lines),
        when="teardown",
    )
    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    if terminal is not None:
        terminal.stats.setdefault("error", []).append(report)
    if session.exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.fixture(autouse=True)
def _same_cluster_afterwards() -> Iterator[None]:
    """Restore the variables that choose a cluster, which would fail unrelated tests much later."""
    before = {name: os.environ.get(name) for name in ("DYNAMO_RAY_CLUSTER", "DYNAMO_RAY_TOKEN")}
    yield
    for name, value in before.items():
        os.environ.pop(name, None)
        if value is not None:
            os.environ[name] = value


@pytest.fixture(autouse=True)
def _patient_in_real_time(request: pytest.FixtureRequest) -> Iterator[None]:
    """Keep a busy test machine from causing hedges, except in simulations and on Ray."""
    from dynamo_ray.core.lateness import Lateness
    from dynamo_ray.process import runtime

    usual, clocks = Lateness.usual_s, (time.time, runtime.monotonic)

    def usual_s(self: Lateness[Any]) -> float:
        has_real_clocks = (runtime.wall_s, runtime.monotonic) == clocks
        is_real = has_real_clocks and asyncio._get_running_loop() is not None
        return max(usual.fget(self), 0.2 * is_real)

    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("ray") is None:
            patch.setattr(Lateness, "usual_s", property(usual_s))
        yield
