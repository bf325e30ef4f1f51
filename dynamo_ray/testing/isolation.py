"""Hides real clusters from a test's process and from the processes that it starts."""

import atexit
import multiprocessing
import os
import posix  # unlike `os`, not replaced by a test's mocks
import shutil
import sys
import tempfile
from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack
from functools import cache, partial, wraps
from subprocess import Popen
from types import FrameType
from typing import Any
from unittest.mock import patch

from dynamo_ray.cluster import connecting
from dynamo_ray.cluster.finding import redirection
from dynamo_ray.cluster.finding.choice import CLUSTER_VARIABLE, TOKEN_VARIABLE
from dynamo_ray.cluster.finding.redirection import VARIABLE, Redirection, set_variables
from dynamo_ray.server import host
from dynamo_ray.wire.keys import client_token, is_read_only, read_only_token
from dynamo_ray.wire.tls import encryption

NAME = "test"
HOME_VARIABLE = "DYNAMO_RAY_HOME"
UNSET = (
    "RAY_ADDRESS",
    encryption.ENVIRONMENT,
    encryption.AUTHORITY,
    encryption.TLS_NAME,
    host.ENVIRONMENT,
)
TEMPORARY = tempfile.gettempdir()
_patch_os = partial(patch.object, os)  # pyfakefs gives the name `os` another meaning


def isolate() -> None:
    """Hide all real clusters until this process ends. Call it before you import the application.

    pytest does that by itself if the tests use the in-process cluster.

    Child processes inherit this. While no in-process cluster runs, `connect` and `connect_async`
    return a client that connects on first use, so an application can connect at import.
    """
    is_starting = getattr(multiprocessing.current_process(), "_inheriting", False)
    if redirection.current and (is_starting or multiprocessing.parent_process()):
        return  # a worker imports the test's modules again, and must keep the test's cluster
    isolate_until(ExitStack())  # never closed, so exit handlers find no real cluster either


def isolate_run() -> None:
    """Hide all real clusters for the rest of a test run, unless they are hidden already."""
    if not redirection.current:
        isolate()


def is_in_unittest() -> bool:
    """Return whether unittest's own runner, which pytest does not use, has led to this call."""
    frame: FrameType | None = sys._getframe()
    while frame and frame.f_globals.get("__name__") not in ("unittest.loader", "unittest.suite"):
        frame = frame.f_back
    return frame is not None


def isolate_until(stack: ExitStack) -> Redirection:
    """Hide all real clusters until `stack` is closed."""
    # This is no generator, because the garbage collector would end that, even in a forked child.
    pid = posix.getpid()
    link, home = f"{_folder_of(pid)}/{pid}", _new_folder(f"{_folder_of(pid)}/home")
    token = client_token(posix.urandom(32))  # an address needs some token
    was_read_only = is_read_only(os.environ.get(TOKEN_VARIABLE))
    variables = {
        VARIABLE: link,
        HOME_VARIABLE: home,
        CLUSTER_VARIABLE: NAME,
        TOKEN_VARIABLE: read_only_token(token) if was_read_only else token,
    }
    stack.callback(set_variables, _present_variables())
    set_variables(dict.fromkeys(UNSET) | variables)
    vars(multiprocessing.current_process())["_config"][VARIABLE] = _WorkersVariables()
    stack.enter_context(_passed_to_subprocesses({VARIABLE: link, HOME_VARIABLE: home}))
    stack.enter_context(_patch_os("unsetenv", _unset_others))
    connecting.redirect_open_clients()
    return Redirection(link)


def _present_variables() -> dict[str, str | None]:
    names = *UNSET, HOME_VARIABLE, CLUSTER_VARIABLE, TOKEN_VARIABLE
    link = redirection.current.link if redirection.current else None
    return {name: os.environ.get(name) for name in names} | {VARIABLE: link}


def _unset_others(name: str | bytes) -> None:
    """Unset a variable, except the one that isolates the children of `os.system` and its like."""
    if name not in (VARIABLE, VARIABLE.encode()):
        posix.unsetenv(name)


class _WorkersVariables:
    """Sets the parent's present variables in a worker of multiprocessing, which unpickles it.

    The workers of a fork server would otherwise have those from the time of the server's start.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return set_variables, (_present_variables(),)


def _passed_to_subprocesses(variables: Mapping[str, str]) -> AbstractContextManager[object]:
    """Add `variables` to the environment of each subprocess that would not be isolated."""
    start = Popen.__init__

    @wraps(start)
    def start_isolated(*args: Any, **options: Any) -> None:
        given = os.environ if options.get("env") is None else options["env"]
        if VARIABLE not in given:
            options["env"] = {**given, **variables}
        start(*args, **options)

    return patch.object(Popen, "__init__", start_isolated)


@cache
def _folder_of(pid: int) -> str:
    """Return a private folder, which lasts until the process `pid` exits, not one of its forks."""
    folder = _new_folder(f"{TEMPORARY}/dynamo_ray-testing")

    @atexit.register
    def remove() -> None:
        if posix.getpid() == pid:
            shutil.rmtree(folder, ignore_errors=True)

    return folder


def _new_folder(prefix: str) -> str:
    posix.mkdir(folder := f"{prefix}-{posix.urandom(8).hex()}", 0o700)
    return folder
