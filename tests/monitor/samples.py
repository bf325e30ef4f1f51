"""Builders of synthetic monitoring samples for a cluster of three nodes and a coordinator."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from dynamo_ray.add_ons.redis.admin.status import redis_status
from dynamo_ray.admin.status import NodeStatus, Status
from dynamo_ray.core.membership.absence import Absence
from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.samples import Sample

OWNERS = (("n1", "n2", "n3"),) * 8


def node(name: str, **overrides: Any) -> NodeStatus:
    """Return the status of a healthy node, with optional field overrides."""
    given = {"pid": 100 + int(name[1:]), "incarnation": f"{name}#1", "keys": 10, "bytes": 1000}
    given["live_keys"] = 7
    return NodeStatus(name, **{"state": "up", **given, **overrides})


def coordinator(name: str = "c1", **overrides: Any) -> dict[str, Any]:
    """Return the status of a healthy coordinator, with optional field overrides."""
    return {"name": name, "state": "up", "pid": 200, "uptime_s": 50.0, "address": "", **overrides}


def with_redis(name: str = "c1", host: str = "10.0.0.1", **overrides: Any) -> dict[str, Any]:
    """Return the status of a coordinator that listens on the Redis port 6379, with overrides."""
    redis = {"port": 6379, "listening": True, "problem": "", "is_taken": False, "tls": False}
    redis |= {"scripts": True, "connections": 0, "commands": 0}
    if overrides.get("is_taken"):
        redis |= {"listening": False, "problem": "the port is in use"}
    return coordinator(name, address=f"{host}:7000", redis=redis | overrides)


def counts(puts: int = 0, seconds: float = 0.003, **more: Any) -> dict[str, Any]:
    """Return the metrics of a coordinator that has served `puts` puts of `seconds` each."""
    taken = Histogram()
    for _ in range(puts):
        taken.observe(seconds)
    return {
        "dynamo_operations_total": [["put", "ok", puts]] if puts else [],
        "dynamo_request_seconds": [["put", taken.to_row()]] if puts else [],
        **more,
    }


def served_by_nodes(fetches: int) -> dict[str, Any]:
    """Return the metrics of n1 to n3, which have each served `fetches` reads."""
    taken = Histogram()
    for _ in range(fetches):
        taken.observe(0.002)
    own = {"dynamo_node_request_seconds": [["fetch", taken.to_row()]]}
    return dict.fromkeys(("n1", "n2", "n3"), own)


def sample(at: float, *nodes: NodeStatus, **given: Any) -> Sample:
    """Return a sample at time `at` of coordinator c1 and the given nodes (default: n1 to n3)."""
    found = list(nodes) or [node("n1"), node("n2"), node("n3")]
    pool = given.pop("coordinators", [coordinator(uptime_s=at)])
    status = Status("shop", "ab" * 16, 3, 2, 2, 8, "written", found, pool, redis=redis_status(pool))
    down = [one.name for one in found if not one.pid]
    status = replace(status, absent=Absence(down, "COMMAND", "RISK"))
    default = Sample(at, 0.01, status, OWNERS, {"c1": counts()})
    return replace(default, **given)


UP = [node("n1"), node("n2"), node("n3")]


def down(name: str) -> NodeStatus:
    return NodeStatus(name, "down")


def silent(name: str) -> NodeStatus:
    return NodeStatus(name, "silent")


def again(name: str, **overrides: Any) -> NodeStatus:
    """Return the status of a node after a restart, with a new pid and incarnation."""
    return node(name, pid=900, incarnation=f"{name}#2", **overrides)


def watched(*nodes: Sequence[NodeStatus], puts: int = 100, **given: Any) -> History:
    """Return a history with one sample per second from time 1000, at `puts` puts per second."""
    history = History()
    for second, these in enumerate(nodes):
        metrics = {"c1": counts(puts * second)}
        history.add(sample(1000.0 + second, *these, **{"metrics": metrics, **given}))
    return history
