"""Runs a function in a new Python process. Works after a fork, in greenlets and under uWSGI."""

import json
import os
import posix  # unlike `os`, not patched by gevent
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from tempfile import TemporaryFile

from dynamo_ray.process import green

# Use this process's import paths, so that the subprocess finds the same dynamo_ray.
_CHILD = (
    "import json, sys; sys.path[:] = json.loads(sys.argv[1]); from {0} import {1};"
    " {1}(*sys.argv[2:])"
)


def call(
    module: str, function: str, arguments: list[str], limit_s: float
) -> subprocess.CompletedProcess[bytes]:
    """Call a function in a subprocess. May raise OSError, such as TimeoutError after `limit_s`."""
    return run(command_for(module, function, arguments), limit_s)


def command_for(module: str, function: str, arguments: list[str]) -> list[str]:
    paths = json.dumps(list(map(str, sys.path)))
    return [_python(), "-c", _CHILD.format(module, function), paths, *arguments]


def _python() -> str:
    """Return the Python interpreter's path, even if `sys.executable` is a web server like uWSGI."""
    name = "python{}.{}".format(*sys.version_info)
    installed = shutil.which(name, path=os.path.join(sys.exec_prefix, "bin"))
    is_python = os.path.basename(sys.executable or "").lower().startswith("python")
    return sys.executable if is_python else installed or sys.executable


def run(command: list[str], limit_s: float) -> subprocess.CompletedProcess[bytes]:
    """Run a command and capture its output. Unlike `subprocess.run`, thread-safe under gevent."""
    # Under `uv run` Ray would needlessly upload the current folder, however large.
    environment = {**os.environ, "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0"}
    with TemporaryFile() as output, TemporaryFile() as errors:
        files = [
            (os.POSIX_SPAWN_DUP2, output.fileno(), 1),
            (os.POSIX_SPAWN_DUP2, errors.fileno(), 2),
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
        ]
        pid = posix.posix_spawnp(command[0], command, environment, file_actions=files)
        code = _wait(pid, limit_s)
        output.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(command, code, output.read(), errors.read())


def _wait(pid: int, limit_s: float) -> int:
    """Return the exit code of a child. Kills it and raises TimeoutError after `limit_s`."""
    deadline = time.monotonic() + limit_s
    with suppress(ChildProcessError):  # a server's own handler of SIGCHLD was faster
        while not (ended := posix.waitpid(pid, os.WNOHANG))[0]:
            if time.monotonic() > deadline:
                os.kill(pid, signal.SIGKILL)
                posix.waitpid(pid, 0)
                raise TimeoutError
            green.sleep(0.01)
        return os.waitstatus_to_exitcode(ended[1])
    return 0
