"""Replaces all lookups of clusters in an application's tests, and in their child processes.

dynamo_ray.testing publishes the address and token of the test's cluster as the target of a symbolic
link. Children inherit only the link's path, so one that outlives a test finds the next cluster.
"""

import os
import posix  # unlike `os`, not replaced by a test's mocks
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache

from dynamo_ray.errors import BadRequestError, ClusterNotFoundError
from dynamo_ray.process.import_hooks import when_imported
from dynamo_ray.ray_adapter.ray_internals import pass_to_workers

VARIABLE = "DYNAMO_RAY_TESTING"
ON_PURPOSE = "for tests of a real cluster, run `pytest --dynamo-ray-real-clusters`"


@dataclass(frozen=True)
class Redirection:
    """The way to a test's cluster. `link` exists while one runs, and is named after its pid."""

    link: str

    @property
    def is_own(self) -> bool:
        """Whether this is the test's process, and not a child."""
        return self.link.endswith(f"/{posix.getpid()}")

    @property
    def has_cluster(self) -> bool:
        try:
            return bool(self.read())
        except ClusterNotFoundError:
            return False

    def publish(self, address: str, token: str) -> None:
        posix.symlink(f"{address} {token}", self.link)

    def withdraw(self) -> None:
        posix.unlink(self.link)

    def read(self) -> tuple[str, str]:
        """Return the running cluster's address and token, or raise ClusterNotFoundError."""
        try:
            address, token = posix.readlink(self.link).split()
        except OSError:
            raise ClusterNotFoundError(
                "no in-process cluster is running, and dynamo_ray.testing hides all others; make"
                " this call in a test that has the fixture dynamo_ray_cluster, which starts after"
                " fixtures of a wider scope and ends before them, or in `with InProcessCluster():`;"
                f" {ON_PURPOSE}"
            ) from None
        return address, token


# Kept here as well, because a test may clear the environment.
current = Redirection(os.environ[VARIABLE]) if os.environ.get(VARIABLE) else None


def set_variables(values: Mapping[str, str | None]) -> None:
    """Set or unset environment variables, and follow the link that `values` names, if any."""
    global current
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    current = Redirection(link) if (link := values[VARIABLE]) else None
    if current:
        redirect_ray_workers()


@cache
def redirect_ray_workers() -> None:
    """Pass the link to new tasks and actors, since a running Ray has an environment of its own."""

    def variables() -> dict[str, str]:
        return {VARIABLE: current.link} if current else {}

    when_imported("ray", lambda: pass_to_workers(variables))


def check_may_manage() -> None:
    """Raise BadRequestError in a test, because the caller needs a cluster's Ray or its files."""
    if current:
        raise BadRequestError(
            "start, attach, delete_cluster and the methods and commands that manage a cluster act"
            " on real clusters, which dynamo_ray.testing hides; let the code under test only"
            f" connect; {ON_PURPOSE}"
        )
