"""Selects the Ray cluster for `start` and `attach`. Ray is imported only to connect."""

import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

from dynamo_ray.actors.calls import identity
from dynamo_ray.actors.ray_cluster import joining, local_ray
from dynamo_ray.actors.ray_cluster.process_state import check_process, is_connected, wanted_address
from dynamo_ray.errors import BadRequestError, ClusterNotFoundError, WrongTypeError
from dynamo_ray.profiles.files import LOCAL_ADDRESS, load_profile
from dynamo_ray.profiles.lookup import OtherClusterError, is_kept, missing, mount_missing, similar
from dynamo_ray.profiles.other_machines import is_out_of_reach, other_machine
from dynamo_ray.ray_adapter.ray_options import IMPLICIT, StartOptions

# The options with which `start` or `attach` last joined Ray, as text, by the id of that driver.
_applied: dict[str, dict[str, str]] = {}


def is_chosen(ray_address: str | None) -> bool:
    return is_connected() or bool(ray_address) or "RAY_ADDRESS" in os.environ


def needs_new_ray(ray_address: str | None) -> bool:
    """Return whether Ray must be started locally, because no existing Ray cluster is selected."""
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
    """A context manager around `ray.init` that records the `options` used to connect.

    Raises BadRequestError if this process is already connected to Ray with other options.
    """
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
        with _applying(options):
            local_ray.start_here(options)
        return True
    from dynamo_ray.actors.ray_cluster import attaching

    with _applying(options):
        attaching.attach_ray(ray_address, options)
    return False


def attach_to_ray_of(
    cluster: str, ray_address: str | None, options: Mapping[str, Any] = IMPLICIT
) -> None:
    """Connect to the Ray cluster in which `cluster` runs, unless already connected to Ray.

    A profile leads only to its own cluster, so this raises OtherClusterError for a successor.
    """
    check_process()
    profile = None
    if not is_chosen(ray_address):
        profile = load_profile(cluster)
        is_stopped = profile is None and (is_kept(cluster) or mount_missing(cluster))
        if is_stopped or (is_out_of_reach(cluster) and other_machine(cluster)):
            raise ClusterNotFoundError(missing(cluster))
        identity.check(cluster, [profile.cluster_id] if profile else [])
        ray_address = profile.ray_address if profile else None
    instance = profile.ray if profile else {}
    with joining.launched(instance) if "token_path" in instance else nullcontext():
        from dynamo_ray.actors import fleet  # only now, because Ray reads its token on import
        from dynamo_ray.actors.ray_cluster import attaching

        with _applying(options):
            attaching.attach_ray(ray_address, options)
        if (
            profile
            and profile.cluster_id
            and fleet.lookup.ids_on_roster(cluster) - {profile.cluster_id}
        ):
            attaching.detach_ray()  # or the next call would take this Ray for the user's choice
            raise OtherClusterError(
                f"your cluster {cluster!r} has stopped, and another has its name on Ray at"
                f" {ray_address}; to use that one, give this address as ray_address or RAY_ADDRESS"
            )
