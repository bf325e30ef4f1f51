"""Starts a local Ray cluster that exits with this process (`start_here`) or outlives it (`launch`).

It has its own temporary directory and ports, and is shut down by pid, so other Ray clusters are
unaffected. It listens only on loopback, so it survives a change of the machine's IP address. Other
machines cannot reach it, and it sends nothing to them (offline_ray.py).
"""

import atexit
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from dynamo_ray.actors.ray_cluster import failed_starts, interpreter, ray_processes
from dynamo_ray.actors.ray_cluster.log_filter import protect_stdout
from dynamo_ray.actors.ray_cluster.offline_ray import RAY_COMMAND, offline
from dynamo_ray.actors.ray_cluster.ray_processes import command_of as command_of
from dynamo_ray.errors import StepFailedError
from dynamo_ray.profiles.files import write_private
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.ray_adapter.ray_options import QUIET, with_defaults
from dynamo_ray.server.host import cores

OBJECT_STORE_BYTES = 100 * 1024 * 1024
START_S = 90.0
STOP_S = 8.0
# Not the home directory or TMPDIR: the paths of Ray's sockets must be short, and Ray must start
# when the data's disk is full. Members protect the files there (temporary_files.py).
PARENT = "/tmp"
# Unless it is told these ports, the raylet waits for its agents to choose them, and aborts after
# 15 s. Each has its name in `ray start` and in Python.
AGENT_PORTS = {
    "dashboard-agent-grpc-port": "metrics_agent_port",
    "metrics-export-port": "metrics_export_port",
    "runtime-env-agent-port": "runtime_env_agent_port",
}
# Part of Ray's message when its processes took longer than the 30 s that it allows.
STARTUP_TIMEOUT = "timed out during startup"

# A cluster must survive a long GCS outage. Ray's memory monitor is off because members are often
# the only workers here, so it would kill them when programs outside Ray use up the memory.
RAY_SETTINGS = {
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_gcs_rpc_server_reconnect_timeout_s": "86400",
    "RAY_health_check_timeout_ms": "600000",
    # By default, each of Ray's processes logs kilobytes of statistics a minute, without rotation.
    "RAY_event_stats_print_interval_ms": "86400000",
    "RAY_USAGE_STATS_ENABLED": "0",
    # Members cannot use the workers that Ray would start in advance, one for each core.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
}
# Ray replaces 127.0.0.1 with the machine's own address, except with this setting, which is meant
# for macOS.
LOOPBACK_ONLY = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"
LOCAL = ("127.0.0.1", "localhost")
MAPPED_LOOPBACK = "[::ffff:127.0.0.1]"
# Ray prefers a token from this variable to one from RAY_AUTH_TOKEN_PATH.
TOKEN = "RAY_AUTH_TOKEN"


def _with_retry[**P, T](start: Callable[P, T]) -> Callable[P, T]:
    @wraps(start)
    def start_with_retry(*args: P.args, **options: P.kwargs) -> T:
        try:
            return start(*args, **options)
        except StepFailedError as error:
            if not getattr(error, "has_timed_out", False):
                raise
            return start(*args, **options)  # faster now, as its files are in the page cache

    return start_with_retry


@_with_retry
def start_here(options: Mapping[str, Any] = QUIET) -> None:
    """Start and connect to a local Ray that ends with this process. `options` go to `ray.init`."""
    for name, value in RAY_SETTINGS.items():
        os.environ.setdefault(name, value)
    import ray  # imported late, because Ray reads these variables on import

    if not ray_internals.uses_token():  # Ray may hold older settings, or have another default
        os.environ.setdefault("RAY_AUTH_MODE", "token")
        apply_settings()
    temp_dir = _new_temp_dir(options.get("_temp_dir") or PARENT)
    settings: dict[str, Any] = {
        "num_cpus": cores(),
        "include_dashboard": False,
        "object_store_memory": OBJECT_STORE_BYTES,
        **with_defaults(options),
        "_temp_dir": temp_dir,
    }
    atexit.register(_stop_local, temp_dir, os.getpid())
    keep_token_private(make=True)
    protect_stdout()
    try:
        with (
            preserve_handlers(),
            _loopback_only(),
            offline(bool(settings["include_dashboard"])),
            ExitStack() as block,
        ):
            ports = zip(AGENT_PORTS.values(), _free_ports(len(AGENT_PORTS)), strict=True)
            ray_internals.use_ports(block, dict(ports))
            ray_internals.skip_wait_for_agent(block)
            ray_internals.skip_missing_metrics_agent(block)
            ray_internals.start_workers_directly(block)
            ray.init(address="local", **settings)
    except Exception as error:  # Ray has no specific type for this error
        if STARTUP_TIMEOUT not in str(error) and not failed_starts.cause(temp_dir):
            if logs := failed_starts.keep_logs(temp_dir):
                error.add_note(f"Ray's logs are kept in {logs}")
            raise
        failure = _failure(temp_dir, str(error))
        end({"temp_dir": temp_dir})
        raise failure from error


def _new_temp_dir(parent: str) -> str:
    """Create a folder for Ray's files in `parent`. Only that folder is deleted at Ray's end."""
    try:
        Path(parent).mkdir(parents=True, exist_ok=True)
        return tempfile.mkdtemp(prefix="dr", dir=Path(parent).absolute())
    except OSError as error:
        reason = f"nothing can be written in {parent}: {error.strerror}"
        raise _not_started(reason, "free space there, or get write permission") from error


def _not_started(reason: str, advice: str) -> StepFailedError:
    return StepFailedError(f"could not start a local Ray cluster ({reason}); {advice}")


def _failure(temp_dir: str, output: str, is_slow: bool = False) -> StepFailedError:
    """Keep the logs of a Ray that has failed with `output`, and return the error for the user."""
    reason = (output.strip().splitlines() or ["no reason"])[-1]
    if STARTUP_TIMEOUT in output:  # the rest of that message is a guess
        reason, is_slow = f"it {STARTUP_TIMEOUT}", True
    advice = "fix that and try again"
    if cause := failed_starts.cause(temp_dir):
        reason = f"it {STARTUP_TIMEOUT}, after {cause}" if STARTUP_TIMEOUT in output else cause
    elif is_slow:
        advice = "check whether this machine is overloaded"
    if logs := failed_starts.keep_logs(temp_dir):
        advice += f", or read Ray's logs in {logs}"
    error = _not_started(reason, advice)
    vars(error)["has_timed_out"] = STARTUP_TIMEOUT in output
    return error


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
    return f"{MAPPED_LOOPBACK}:{port}" if host in LOCAL and sys.platform == "linux" else address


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
    interpreter.check_packages_last()
    temp_dir = Path(_new_temp_dir(PARENT))
    ports = [
        "port",
        "dashboard-agent-listen-port",
        *AGENT_PORTS,
        "node-manager-port",
        "object-manager-port",
    ]
    if find_spec("grpc") is not None:
        # If `ray[client]` is installed, Ray starts its server, by default on a fixed port.
        ports.append("ray-client-server-port")
    arguments = [
        "start",
        "--head",
        f"--temp-dir={temp_dir}",
        "--node-ip-address=127.0.0.1",
        *(f"--{name}={port}" for name, port in zip(ports, _free_ports(len(ports)), strict=True)),
        "--include-dashboard=false",
        "--no-monitor",  # no autoscaler, as this is one machine
        f"--num-cpus={cores()}",
        f"--object-store-memory={OBJECT_STORE_BYTES}",
        "--disable-usage-stats",
    ]
    instance = {"temp_dir": str(temp_dir)}
    try:
        instance["token_path"] = str(_new_token(temp_dir))
        python = interpreter.lasting_copy(temp_dir) or RAY_COMMAND[0]
        _run([python, *RAY_COMMAND[1:], *arguments], instance)
        address = reachable((temp_dir / "ray_current_cluster").read_text().strip())
        return {**instance, "address": address, "pids": sorted(_pids_of(instance["temp_dir"]))}
    except BaseException:
        end(instance)
        raise


def _new_token(temp_dir: Path) -> Path:
    """Write a token for the Ray in `temp_dir`, if possible where the system deletes nothing."""
    name, token = _token_name(temp_dir), secrets.token_hex(32)
    try:
        write_private(path := Path.home().absolute() / ".ray" / name, token)
    except OSError, RuntimeError:  # the home directory is full, read-only or unknown
        write_private(path := temp_dir / name, token)
    return path


def _token_name(temp_dir: Path) -> str:
    return f"dynamo_ray-{temp_dir.name}.token"


def _run(command: list[str], instance: dict[str, Any]) -> None:
    """Run `ray start` in a new session, so that Ctrl-C in this process does not reach Ray."""
    try:
        done = subprocess.run(
            command,
            env={**_environment(instance), LOOPBACK_ONLY: "0"},
            capture_output=True,
            text=True,
            timeout=START_S,
            check=False,
            start_new_session=True,
        )
    except subprocess.TimeoutExpired as error:
        reason = f"it did not start within {START_S:g} s"
        raise _failure(instance["temp_dir"], reason, is_slow=True) from error
    if done.returncode:
        raise _failure(instance["temp_dir"], done.stderr or done.stdout)


def use(instance: dict[str, Any]) -> None:
    """Set the environment variables that connect this process to the local Ray cluster `instance`.

    Call this before `import ray` if possible, because Ray reads the variables on import.
    """
    os.environ.pop(TOKEN, None)
    os.environ.update(_settings_of(instance))
    os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")
    apply_settings()


def apply_settings() -> None:
    """Make Ray reread its variables, if it is imported and not connected."""
    ray = sys.modules.get("ray")
    if ray is not None and not ray.is_initialized():
        ray_internals.reread_token_settings()


def end(instance: dict[str, Any]) -> None:
    """Kill the processes of a local Ray cluster, and delete its temporary directory and token."""
    temp_dir, left = instance["temp_dir"], set[ray_processes.Process]()
    leave(instance)
    for signum in (signal.SIGTERM, signal.SIGKILL):
        if not (left := ray_processes.find(temp_dir, left)):
            break
        for pid, _ in left:
            with suppress(ProcessLookupError, PermissionError):  # a task may have used sudo
                os.kill(pid, signum)
        deadline = time.monotonic() + STOP_S / 2
        while (left := ray_processes.find(temp_dir, left)) and time.monotonic() < deadline:
            time.sleep(0.05)
    shutil.rmtree(temp_dir, ignore_errors=True)
    token = Path(instance.get("token_path", ""))
    if token.name == _token_name(Path(temp_dir)):
        with suppress(OSError):
            token.unlink()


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


def _pids_of(temp_dir: str) -> set[int]:
    return {one.pid for one in ray_processes.find(temp_dir)}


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
