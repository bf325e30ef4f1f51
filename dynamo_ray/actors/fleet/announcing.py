"""Sends a new view or a changed setting to the members through Ray, faster than gossip would."""

from collections.abc import Mapping
from typing import Any

import ray

from dynamo_ray.actors.calls import briefing
from dynamo_ray.actors.calls.replies import replies
from dynamo_ray.actors.fleet import polling, registry, timeouts
from dynamo_ray.actors.fleet.polling import SERVING
from dynamo_ray.actors.fleet.registry import NODE
from dynamo_ray.core.membership.membership import View


def publish(cluster: str, view: View) -> None:
    """Send a membership view to all members of a cluster."""
    send_view(list(registry.members(cluster).values()), view)


def send_view(handles: list[Any], view: View) -> None:
    """Send a membership view to these actors, and wait until they have it or the time is up."""
    rows = view.to_rows()
    calls = [handle.learn.remote(rows) for handle in handles]
    ray.wait(calls, num_returns=len(calls), timeout=timeouts.CALL_S)


def publish_within(
    cluster: str, view: View, statuses: Mapping[str, Mapping[str, Any]], within_s: float
) -> None:
    """Send a membership view to the serving nodes, which ignore it if it arrives too late.

    Each node's deadline is `within_s` seconds after the timestamp of its status in `statuses`.
    """
    rows, calls = view.to_rows(), {}
    for name, status in statuses.items():
        if status["state"] in SERVING:
            call = registry.find(cluster, NODE, name).__ray_call__
            calls[name] = call.remote(briefing.learn_before, rows, status["time"] + within_s)
    replies(calls, timeouts.CALL_S)


def announce_settings(cluster: str) -> None:
    """Tell the members that a setting in Ray's key-value store has changed."""
    actors = registry.members(cluster).items()
    polling.gather(
        {name: actor.__ray_call__.remote(briefing.reread_settings) for name, actor in actors},
        timeouts.HEDGE_S,
    )
