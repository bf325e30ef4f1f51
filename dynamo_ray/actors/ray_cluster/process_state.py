"""Whether this process is connected to Ray, and whether it may connect. Does not load Ray."""

import os
import sys
from contextlib import suppress

from dynamo_ray.actors.ray_cluster import joining
from dynamo_ray.actors.ray_cluster.local_ray import reachable
from dynamo_ray.errors import BadRequestError, ClusterNotFoundError
from dynamo_ray.process import forks, green
from dynamo_ray.ray_adapter import ray_internals


class _Forked:
    """The Ray address that a forked process has inherited from its parent, if any.

    Such a process must not call Ray: Ray's threads do not survive a fork, so calls would hang.
    """

    address = ""
    at_fork = ""


def is_connected() -> bool:
    ray = sys.modules.get("ray")
    is_joined = not _inherited_address() and ray is not None and ray.is_initialized()
    return bool(is_joined and not joining.has_ended())


def session_name() -> str:
    """Return a name for the Ray that this process is connected to, or "" if that takes a call."""
    if not is_connected() or ray_internals.is_client():
        return ""
    return ray_internals.session_name(sys.modules["ray"].get_runtime_context())


def is_worker() -> bool:
    """Return whether Ray has started this process to run tasks or an actor."""
    return is_connected() and ray_internals.task_worker() is not None


def parents_ray() -> str:
    """Return the Ray address that this process's parent was connected to at the fork, or ""."""
    return reachable(_inherited_address())


def check_process() -> None:
    """Raise an error if Ray calls would hang: after a fork, or under gevent or eventlet.

    Also disconnects from a launched Ray that has been stopped.
    """
    if green.has_green_threads() and not is_connected():  # `ray.init` would never return
        raise BadRequestError(
            "Ray cannot be joined once gevent or eventlet has patched threads; use"
            " `dynamo_ray.connect` without transport='ray' here, and manage the cluster with the"
            " `dynamo-ray` command"
        )
    if _inherited_address():
        raise ClusterNotFoundError(
            "this process cannot use Ray, because it was forked from a process that is connected"
            " to Ray; start it with multiprocessing.get_context('spawn') instead"
        )
    joining.leave_ended()


def _inherited_address() -> str:
    # The hooks below miss a fork before the import of this module, and a fork by uWSGI.
    if not _Forked.address and forks.has_inherited_ray():
        _Forked.address = _ray_address()
    return _Forked.address


def _ray_address() -> str:
    return str(sys.modules["ray"].get_runtime_context().gcs_address)


def _before_fork() -> None:
    _Forked.at_fork = ""
    with suppress(AttributeError):  # Ray is still being imported
        if is_connected():
            _Forked.at_fork = _ray_address()


def _after_fork() -> None:
    _Forked.address = _Forked.address or _Forked.at_fork


def wanted_address(ray_address: str | None) -> str:
    """Return `ray_address`, or else RAY_ADDRESS, or else ""."""
    return (ray_address or os.environ.get("RAY_ADDRESS") or "").strip()


os.register_at_fork(before=_before_fork, after_in_child=_after_fork)
