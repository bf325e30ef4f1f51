"""Selection of the Ray cluster in which `start` and `attach` operate.

Ray is imported only to connect.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from dynamo_ray.errors import BadRequestError, ClusterNotFoundError, WrongTypeError
from dynamo_ray.process import forks, green
from dynamo_ray.profiles.files import LOCAL_ADDRESS, load_profile
from dynamo_ray.profiles.lookup import is_kept, missing, mount_missing, similar
from dynamo_ray.ray_compat.ray_options import IMPLICIT, StartOptions

# The options with which `start` or `attach` last joined Ray, as text, by the id of that driver.
_applied: dict[str, dict[str, str]] = {}


class _Forked:
    """The Ray address that a forked process has inherited from its parent, if any.

    Such a process must not call Ray: Ray's threads do not survive a fork, so calls would hang.
    """

    address = ""
    at_fork = ""


def is_connected() -> bool:
    ray = sys.modules.get("ray")
    return bool(not _inherited_address() and ray is not None and ray.is_initialized())


def parents_ray() -> str:
    """Return the Ray address that this process's parent was connected to at the fork, or ""."""
    if not _inherited_address():
        return ""
    from dynamo_ray.actors.ray_cluster.local_ray import reachable

    return reachable(_Forked.address)


def check_process() -> None:
    """Raise if Ray would hang in this process, because of a fork or of patched threads."""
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


os.register_at_fork(before=_before_fork, after_in_child=_after_fork)


def is_chosen(ray_address: str | None) -> bool:
    return is_connected() or bool(ray_address) or "RAY_ADDRESS" in os.environ


def wanted_address(ray_address: str | None) -> str:
    """Return `ray_address`, or else RAY_ADDRESS, or else ""."""
    return (ray_address or os.environ.get("RAY_ADDRESS") or "").strip()


def needs_new_ray(ray_address: str | None) -> bool:
    """Return whether `ensure` would start a local Ray cluster."""
    is_local = wanted_address(ray_address) == LOCAL_ADDRESS and not is_connected()
    return is_local or not is_chosen(ray_address)


def check_options(function: Callable[..., Any], options: Mapping[str, Any]) -> None:
    """Raise WrongTypeError for an option that neither `function` nor `ray.init` has."""
    known = [*StartOptions.__annotations__]
    if options.keys() <= {*known}:
        return
    import ray  # a later release may have more options

    for one in (function, ray.init):
        parameters = inspect.signature(one).parameters.values()
        known += [each.name for each in parameters if each.kind is each.KEYWORD_ONLY]
    for name in options:
        if name not in known:
            hint = similar(name, known) or "see its documentation and that of ray.init"
            raise WrongTypeError(
                f"{function.__name__}() got an unexpected keyword argument {name!r}; {hint}"
            )


@contextmanager
def _applying(options: Mapping[str, Any]) -> Iterator[None]:
    """Remember the options with which the block joins Ray, or refuse those that come too late."""
    if options is IMPLICIT or not options:
        yield
        return
    given = {name: repr(value) for name, value in options.items() if value is not None}
    given.pop("ignore_reinit_error", None)
    if not is_connected():
        yield
        _applied.clear()
        _applied[sys.modules["ray"].get_runtime_context().get_worker_id()] = given
        return
    context = sys.modules["ray"].get_runtime_context()
    applied = {**_applied.get(context.get_worker_id(), {}), "namespace": repr(context.namespace)}
    late = [name for name in given if given[name] != applied.get(name)]
    if late and not options.get("ignore_reinit_error"):
        raise BadRequestError(
            f"this process is connected to Ray already, so {', '.join(late)} cannot take effect;"
            " give Ray's options to the call that connects first, or pass ignore_reinit_error=True"
        )
    yield


def ensure(ray_address: str | None, options: Mapping[str, Any] = IMPLICIT) -> bool:
    """Connect to the Ray cluster at `ray_address` or RAY_ADDRESS, or else start a local one.

    As in Ray, the address "local" starts a local one, too. An existing connection is kept. Returns
    True if a local Ray cluster was started.
    """
    check_process()
    if needs_new_ray(ray_address):
        from dynamo_ray.actors.ray_cluster.local_ray import start_here

        with _applying(options):
            start_here(options)
        return True
    from dynamo_ray.actors.ray_cluster import attaching

    with _applying(options):
        attaching.attach_ray(ray_address, options)
    return False


def attach_to_ray_of(
    cluster: str, ray_address: str | None, options: Mapping[str, Any] = IMPLICIT
) -> None:
    """Connect to the Ray cluster in which `cluster` runs, unless already connected to Ray."""
    check_process()
    if not is_chosen(ray_address):
        profile = load_profile(cluster)
        if profile is None and (is_kept(cluster) or mount_missing(cluster)):
            raise ClusterNotFoundError(missing(cluster))
        if profile and "token_path" in profile.ray:
            from dynamo_ray.actors.ray_cluster.local_ray import use

            use(profile.ray)  # before Ray is imported and reads its token
        ray_address = profile.ray_address if profile else None
    from dynamo_ray.actors.ray_cluster import attaching

    with _applying(options):
        attaching.attach_ray(ray_address, options)
