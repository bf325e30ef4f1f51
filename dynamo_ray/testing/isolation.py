"""Hides real clusters from a test's process, and leads its clients to the test's cluster."""

from __future__ import annotations

import atexit
import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from tempfile import TemporaryDirectory
from typing import NoReturn
from unittest.mock import patch

from dynamo_ray.cluster import connecting, deleting, lifecycle
from dynamo_ray.cluster.choice import CLUSTER_VARIABLE, TOKEN_VARIABLE
from dynamo_ray.cluster.connecting import ConnectArguments, Location
from dynamo_ray.errors import BadRequestError, ClusterNotFoundError
from dynamo_ray.server import host
from dynamo_ray.wire.keys import client_token, is_read_only, read_only_token
from dynamo_ray.wire.tls import encryption

NAME = "test"
UNSET = (
    "RAY_ADDRESS",
    encryption.ENVIRONMENT,
    encryption.AUTHORITY,
    host.ENVIRONMENT,
)


class Lookup:
    """Finds the in-process cluster for any name or address. `location` is None without one."""

    def __init__(self) -> None:
        self.location: Location | None = None

    @property
    def has_cluster(self) -> bool:
        return self.location is not None

    def locate(self, arguments: ConnectArguments) -> Location:
        if (location := self.location) is None:
            raise ClusterNotFoundError(
                "no in-process cluster is running, and dynamo_ray.testing hides all others; give"
                " the test the fixture dynamo_ray_cluster, or use `with InProcessCluster():`"
            )
        # An application may be configured with a real token, of which only the kind counts here.
        if is_read_only(arguments.token):
            return replace(location, token=read_only_token(location.token))
        return location


LOOKUP = Lookup()


def isolate() -> None:
    """Hide all real clusters until this process ends. Call it at the top of conftest.py.

    While no in-process cluster runs, `connect` then returns a client that connects on first use,
    so an application that connects at import can be imported.
    """
    stack = ExitStack()
    stack.enter_context(isolated())
    atexit.register(stack.close)


@contextmanager
def isolated() -> Iterator[None]:
    """Hide all real clusters during a `with` block."""
    with ExitStack() as stack:
        # A subprocess inherits only the variables, and finds no profile in this empty folder.
        home = stack.enter_context(TemporaryDirectory(prefix="dynamo_ray-testing-"))
        variables = {**dict.fromkeys(UNSET), "DYNAMO_RAY_HOME": home, CLUSTER_VARIABLE: NAME}
        token = client_token(os.urandom(32))  # an address needs some token
        was_read_only = is_read_only(os.environ.get(TOKEN_VARIABLE))
        variables[TOKEN_VARIABLE] = read_only_token(token) if was_read_only else token
        stack.callback(_set_variables, {name: os.environ.get(name) for name in variables})
        _set_variables(variables)
        stack.enter_context(patch.object(connecting, "redirection", LOOKUP))
        for module in lifecycle, deleting:
            stack.enter_context(patch.object(module, "choose", _refuse))
        connecting.disconnect_blocking_clients()
        yield


def _set_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _refuse(*_: object, **__: object) -> NoReturn:
    raise BadRequestError(
        "start, attach and delete_cluster act on real clusters, which dynamo_ray.testing hides;"
        " let the code under test call only connect or connect_async"
    )
