"""Stops members permanently: each leaves the roster, so that no keeper restarts it."""

import contextlib
import time
from collections.abc import Callable, Collection
from typing import Any

import ray

from dynamo_ray.actors.calls import identity
from dynamo_ray.actors.fleet import lookup, registry, timeouts
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.core.keeper.restarts import STOP_ROUNDS
from dynamo_ray.errors import ClusterNotFoundError


def end(cluster: str, *names: str) -> None:
    """Stop the named members permanently. Those that answer get to close their servers first."""
    identity.check(cluster, lookup.ids_on_roster(cluster))
    roster.remove(cluster, names)
    stop([handle for name, handle in registry.members(cluster).items() if name in names])
    roster.remove(cluster, names)  # a starting member may have added itself meanwhile
    if not roster.entries(cluster):
        _end_keeper_actor(cluster)


def end_all(cluster: str, but: str = "") -> None:
    """Empty the roster, and stop the keeper actor and all members except the caller, `but`."""
    for _ in range(STOP_ROUNDS):
        handles = [handle for name, handle in registry.members(cluster).items() if name != but]
        # The members are told to stop before the roster is emptied. Otherwise an interruption could
        # leave members that still serve, but that no keeper would restart.
        stop(handles, lambda: roster.forget(f"{cluster}/"))
        _end_keeper_actor(cluster)  # it may be the leading keeper, and restart members


def end_remains(cluster: str) -> None:
    """Stop what is left of a cluster, and wait until the names of its actors are free."""
    end_all(cluster)
    deadline = time.monotonic() + timeouts.GONE_S
    while registry.actor_names(cluster) and time.monotonic() < deadline:
        time.sleep(timeouts.GONE_POLL_S)


def remove(cluster: str, role: str, names: Collection[str]) -> None:
    """Kill the named members permanently and at once, and wait until their names are free."""
    roster.remove(cluster, names)
    deadline = time.monotonic() + timeouts.GONE_S
    while (left := {*names} & {*registry.actor_names(cluster)}) and time.monotonic() < deadline:
        for name in left:
            with contextlib.suppress(ClusterNotFoundError):  # it is gone already
                ray.kill(registry.find(cluster, role, name), no_restart=True)
        time.sleep(timeouts.GONE_POLL_S)


def stop(handles: list[Any], meanwhile: Callable[[], object] = lambda: None) -> None:
    """Stop these members gracefully, then kill their actors, including any that hang.

    `meanwhile` is called once the members have been told to stop. The roster is left unchanged.
    """
    closing = [handle.stop.remote() for handle in handles]
    meanwhile()
    while closing:
        closed, closing = ray.wait(closing, timeout=timeouts.CALL_S)
        if not closed:
            break
    for handle in handles:
        ray.kill(handle, no_restart=True)


def end_own_actor() -> None:
    """Kill the actor in which this code runs."""
    ray.kill(ray.get_runtime_context().current_actor)


def _end_keeper_actor(cluster: str) -> None:
    with contextlib.suppress(ValueError):
        ray.kill(scheduling.named_actor(registry.keeper_name(cluster)))
