"""Starts Ray without the requests that it would send beyond this machine.

Ray has no setting that stops them, so this module replaces the two functions that lead to them, in
the process that starts a Ray node. Run as a script, it is the `ray` command with those changes.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

# -P keeps this folder, whose modules could hide others, out of sys.path.
RAY_COMMAND = (sys.executable, "-P", __file__)
"""Use this command in place of `ray`."""


@contextmanager
def offline(has_dashboard: bool = False) -> Iterator[None]:
    """Keep a Ray node that is started in the block from contacting other machines.

    The node has no labels for the type and topology of TPUs. With `has_dashboard`, Ray's API server
    runs, and sends its requests.
    """
    from ray._private.accelerators import tpu
    from ray._private.node import Node

    # With the dashboard off, Ray still starts its API server, only to run the usage statistics.
    # Even if those are disabled, it queries the metadata servers of three clouds, and after
    # `ray start` it reports to Ray's makers that they are disabled.
    server = Node.start_api_server if has_dashboard else _skip
    with replaced(Node, "start_api_server", server), replaced(tpu, "_get_tpu_metadata", _skip):
        yield


@contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Set an existing attribute for the duration of the block."""
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def _skip(*args: object, **options: object) -> None:
    pass


if __name__ == "__main__":
    from ray.scripts.scripts import cli

    with offline():
        cli(prog_name="ray")
