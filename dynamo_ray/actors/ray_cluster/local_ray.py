"""Starts a local Ray cluster that exits with this process (`start_here`) or outlives it (`launch`).

It has its own temporary directory and ports, and is shut down by pid, so other Ray clusters are
unaffected. It listens only on loopback, so it survives a change of the machine's IP address. Other
machines cannot reach it, and it sends nothing to them (offline_ray.py).
"""

from __future__ import annotations

import atexit
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from dynamo_ray.actors.ray_cluster.log_filter import protect_stdout
from dynamo_ray.actors.ray_cluster.offline_ray import RAY_COMMAND, offline
from dynamo_ray.errors import UnavailableError
from dynamo_ray.profiles.files import write_private
from dynamo_ray.ray_compat import ray_internals
from dynamo_ray.ray_compat.ray_options import QUIET, with_defaults

OBJECT_STORE_BYTES = 100 * 1024 * 1024
START_S = 90.0
STOP_S = 8.0
# The `ray[client]` server, the only Ray process without the temporary directory in its arguments.
CLIENT_SERVER = b"ray.util.client.server"
# Part of Ray's message when its processes took longer than the 30 s that it allows.
STARTUP_TIMEOUT = "timed out during startup"

# A cluster must survive a long GCS outage, and must notice a dead process quickly. Ray's memory
# monitor is off because it would kill members even when other programs use up the memory.
RAY_SETTINGS = {
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_gcs_rpc_server_reconnect_timeout_s": "86400",
    "RAY_health_check_timeout_ms": "600000",
    "RAY_timeout_ms_task_wait_for_death_info": "100",
    "RAY_core_worker_internal_heartbeat_ms": "100",
    # By default, each of Ray's processes logs kilobytes of statistics a minute, without rotation.
    "RAY_event_stats_print_interval_ms": "86400000",
    "RAY_USAGE_STATS_ENABLED": "0",
}
# At Ray's default of 15, requests wait whenever Ray's agent collects its statistics.
PRIORITY = {"RAY_worker_niceness": "0"}
# Ray replaces 127.0.0.1 with the machine's own address, except with this setting, which is meant
# for macOS.
LOOPBACK_ONLY = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"
LOCAL = ("127.0.0.1", "localhost")
# Ray prefers a token from this variable to one from RAY_AUTH_TOKEN_PATH.
TOKEN = "RAY_AUTH_TOKEN"
PROC = Path("/proc")
P = ParamSpec("P")
T = TypeVar("T")


def _with_retry(start: Callable[P, T]) -> Callable[P, T]:
    @wraps(start)
    def start_with_retry(*args: P.args, **options: P.kwargs) -> T:
        try:
            return start(*args, **options)
        except UnavailableError as error:
            if STARTUP_TIMEOUT not in str(error):
                raise
            return start(*args, **options)  # faster now, as its files are in the page cache

    return start_with_retry


@_with_retry
def start_here(options: Mapping[str, Any] = QUIET) -> None:
    """Start and connect to a local Ray that ends with this process. `options` go to `ray.init`."""
    for name, value in (RAY_SETTINGS | PRIORITY).items():
        os.environ.setdefault(name, value)
    import ray  # imported late, because Ray reads these variables on import

    if not ray_internals.uses_token():  # Ray's own default only since 2.61
        os.environ.setdefault("RAY_AUTH_MODE", "token")
        _apply_settings()
    parent = Path(options.get("_temp_dir") or "/tmp").absolute()
    parent.mkdir(parents=True, exist_ok=True)
    temp_dir = tempfile.mkdtemp(prefix="dr", dir=parent)  # only this folder is deleted at exit
    settings: dict[str, Any] = {
        "num_cpus": os.cpu_count() or 1,
        "include_dashboard": False,
        "object_store_memory": OBJECT_STORE_BYTES,
        **with_defaults(options),
        "_temp_dir": temp_dir,
    }
    atexit.register(_stop_local, temp_dir, os.getpid())
    keep_token_private(make=True)
    protect_stdout()
    try:
        with preserve_handlers(), _loopback_only(), offline(bool(settings["include_dashboard"])):
            ray.init(address="local", **settings)
    except Exception as error:  # Ray has no specific type for this error
        if STARTUP_TIMEOUT not in str(error):
            raise
        end({"temp_dir": temp_dir})
        why = f"Ray did not start in time ({error}); check whether this machine is overloaded"
        raise UnavailableError(1, 0, why) from error


@contextmanager
def _loopback_only() -> Iterator[None]:
    before = os.environ.get(LOOPBACK_ONLY)
    os.environ[LOOPBACK_ONLY] = "0"
    try:
        with ExitStack() as block:
            ray_internals.stay_on_loopback(block)
            ray_internals.skip_uv_upload(block)
            yield
    finally:
        os.environ.pop(LOOPBACK_ONLY)
        if before is not None:
            os.environ[LOOPBACK_ONLY] = before


def reachable(address: str) -> str:
    """Return a Ray address in a form that also works if Ray listens only on loopback.

    The only change is on Linux: the hosts `127.0.0.1` and `localhost` become `[::ffff:127.0.0.1]`.
    """
    # Ray replaces a plain 127.0.0.1 with the machine's external address, but not the IPv6 form.
    host, _, port = address.rpartition(":")
    return f"[::ffff:127.0.0.1]:{port}" if host in LOCAL and sys.platform == "linux" else address


def keep_token_private(make: bool = False) -> None:
    """Make ~/.ray/auth_token readable only by its owner. With `make`, create it if missing."""
    if os.environ.get("RAY_AUTH_TOKEN_PATH") or os.environ.get(TOKEN):
        return
    path = Path.home() / ".ray" / "auth_token"
    with suppress(OSError):  # a read-only home directory, or another user's file
        if make and os.environ.get("RAY_AUTH_MODE", "token").lower() == "token":
            # If Ray created the file, it would be world-readable.
            write_private(path, secrets.token_hex(32), overwrite=False)
        if path.stat().st_mode & 0o077:
            path.chmod(0o600)


@contextmanager
def preserve_handlers() -> Iterator[None]:
    """Restore the SIGTERM and SIGHUP handlers after the block, in case Ray has replaced them."""
    is_main = threading.current_thread() is threading.main_thread()
    before = {one: signal.getsignal(one) for one in (signal.SIGTERM, signal.SIGHUP) if is_main}
    try:
        yield
    finally:
        for signum, handler in before.items():
            if callable(handler):
                signal.signal(signum, handler)


def _stop_local(temp_dir: str, owner: int) -> None:
    if os.getpid() != owner:
        return
    import ray

    ray.shutdown()
    end({"temp_dir": temp_dir})  # Ray does not wait for its processes, and one may hang


@_with_retry
def launch() -> dict[str, Any]:
    """Start a Ray head node that outlives this process, and return a dict that describes it.

    The dict has `address`, `temp_dir`, `token_path` and `pids`. Raises UnavailableError with Ray's
    own message if Ray does not start.
    """
    temp_dir = Path(tempfile.mkdtemp(prefix="dr", dir="/tmp"))
    token_path = temp_dir / "token"
    write_private(token_path, secrets.token_hex(32))
    ports = [
        "port",
        "dashboard-agent-listen-port",
        "dashboard-agent-grpc-port",
        "runtime-env-agent-port",
        "node-manager-port",
        "object-manager-port",
    ]
    if find_spec("grpc") is not None:
        # If `ray[client]` is installed, Ray starts its server, by default on a fixed port.
        ports.append("ray-client-server-port")
    command = [
        *RAY_COMMAND,
        "start",
        "--head",
        f"--temp-dir={temp_dir}",
        "--node-ip-address=127.0.0.1",
        *(f"--{name}={port}" for name, port in zip(ports, _free_ports(len(ports)), strict=True)),
        "--include-dashboard=false",
        "--no-monitor",  # no autoscaler, as this is one machine
        f"--object-store-memory={OBJECT_STORE_BYTES}",
        "--disable-usage-stats",
    ]
    instance = {"temp_dir": str(temp_dir), "token_path": str(token_path)}
    try:
        _run(command, instance)
        address = reachable((temp_dir / "ray_current_cluster").read_text().strip())
        return {**instance, "address": address, "pids": sorted(_pids_of(instance["temp_dir"]))}
    except BaseException:
        end(instance)
        raise


def _run(command: list[str], instance: dict[str, Any]) -> None:
    """Run `ray start` in a new session, so that Ctrl-C in this process does not reach Ray."""
    try:
        done = subprocess.run(
            command,
            env={**PRIORITY, **_environment(instance), LOOPBACK_ONLY: "0"},
            capture_output=True,
            text=True,
            timeout=START_S,
            check=False,
            start_new_session=True,
        )
    except subprocess.TimeoutExpired as error:
        raise UnavailableError(
            1,
            0,
            f"the local Ray cluster did not start within {START_S:g} s; check whether this machine"
            " is overloaded",
        ) from error
    if done.returncode:
        lines = (done.stderr or done.stdout).strip().splitlines() or ["no reason"]
        raise UnavailableError(
            1,
            0,
            f"could not start a local Ray cluster, because `ray start` failed ({lines[-1]});"
            " fix the problem that Ray reports and try again",
        )


def use(instance: dict[str, Any]) -> None:
    """Set the environment variables that connect this process to the local Ray cluster `instance`.

    Call this before `import ray` if possible, because Ray reads the variables on import.
    """
    os.environ.pop(TOKEN, None)
    os.environ.update(_settings_of(instance))
    os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")
    _apply_settings()


def _apply_settings() -> None:
    ray = sys.modules.get("ray")
    if ray is not None and not ray.is_initialized():
        ray_internals.reread_token_settings()


def end(instance: dict[str, Any]) -> None:
    """Kill the processes of a local Ray cluster, and delete its temporary directory."""
    temp_dir, left = instance["temp_dir"], set[int]()
    leave(instance)
    for signum in (signal.SIGTERM, signal.SIGKILL):
        if not (left := _pids_of(temp_dir, left)):
            break
        for pid in left:
            with suppress(ProcessLookupError):
                os.kill(pid, signum)
        deadline = time.monotonic() + STOP_S / 2
        while (left := _pids_of(temp_dir, left)) and time.monotonic() < deadline:
            time.sleep(0.05)
    shutil.rmtree(temp_dir, ignore_errors=True)


def leave(instance: dict[str, Any]) -> None:
    # Ray's own disconnect at exit takes half a second, and Ray prints errors if it is killed first.
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized() or "address" not in instance:
        return
    if instance["address"] == reachable(ray.get_runtime_context().gcs_address):
        ray.shutdown()


def _settings_of(instance: dict[str, Any]) -> dict[str, str]:
    settings = {
        **RAY_SETTINGS,
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": instance["token_path"],
    }
    if "address" in instance:
        settings["RAY_ADDRESS"] = instance["address"]
    return settings


def _environment(instance: dict[str, Any]) -> dict[str, str]:
    clean = {k: v for k, v in os.environ.items() if k not in ("RAY_ADDRESS", TOKEN)}
    return {**clean, **_settings_of(instance), "RAY_TMPDIR": instance["temp_dir"]}


def _pids_of(temp_dir: str, known: Set[int] = frozenset()) -> set[int]:
    """Return the pids of all processes of the Ray cluster that uses this temporary directory."""
    inside = re.compile(re.escape(temp_dir.encode()) + rb"(/|\0|\s|$)")
    setting = f"RAY_TMPDIR={temp_dir}".encode()
    parents: dict[int, int] = {}
    found: set[int] = set()
    for pid, parent, state, command in _in_proc() if PROC.is_dir() else _by_ps():
        if pid == os.getpid() or state.startswith("Z"):
            continue
        parents[pid] = parent
        is_server = CLIENT_SERVER in command and setting in _read_process(pid, "environ", "-E")
        if pid in known or inside.search(command) or is_server:
            found.add(pid)
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found


def _in_proc() -> Iterator[tuple[int, int, str, bytes]]:
    for entry in PROC.iterdir():
        if entry.name.isdigit():
            with suppress(OSError):  # the process has just exited
                command = (entry / "cmdline").read_bytes()
                state, parent = (entry / "stat").read_text().rpartition(")")[2].split()[:2]
                yield int(entry.name), int(parent), state, command


def _by_ps() -> Iterator[tuple[int, int, str, bytes]]:
    for line in _ps("-A", "-o", "pid=,ppid=,stat=,command=").splitlines():
        pid, parent, state, *command = line.split(None, 3)
        yield int(pid), int(parent), state.decode(), b"".join(command)


def command_of(pid: int) -> bytes:
    """Return a process's command line, with arguments separated by NUL bytes (spaces on macOS)."""
    return _read_process(pid, "cmdline")


def _read_process(pid: int, file: str, *ps_options: str) -> bytes:
    if not PROC.is_dir():
        return _ps(*ps_options, "-o", "command=", "-p", str(pid))
    try:
        return (PROC / str(pid) / file).read_bytes()
    except OSError:
        return b""


def _ps(*options: str) -> bytes:
    return subprocess.run(["ps", "-ww", *options], capture_output=True, check=False).stdout


def _free_ports(count: int) -> list[int]:
    """Return `count` free ports outside the range that Ray's workers use (10002 to 19999)."""
    ports: list[int] = []
    with ExitStack() as stack:
        while len(ports) < count:
            one = stack.enter_context(socket.socket())
            one.bind(("127.0.0.1", 0))
            if not 10_000 <= (port := one.getsockname()[1]) < 20_000:
                ports.append(port)
    return ports
