"""Turns measurements of a node's memory and disk into limits on its writes (write_admission.py)."""

from collections.abc import Callable, Mapping
from typing import Any

from dynamo_ray.core.membership.absence import absence_of
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.node.dead_data import Surroundings, how_to_make_room, split_of
from dynamo_ray.core.node.memory import estimate_memory
from dynamo_ray.core.node.memory_limit import MemoryLimit
from dynamo_ray.core.node.new_nodes import Seat
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.node.trend import Trend

ADVICE_EVERY_S = 1.0


def nodes_on_host(view: View, own: MemberRecord | None) -> tuple[int, int]:
    """Return how many nodes share a node's disk, and among how many its memory is divided.

    A node that stays gets the memory of those that are being emptied, as it may get their data.
    """
    if own is None:
        return 1, 1
    weights = [one.weight for one in view.nodes().values() if one.host == own.host]
    return len(weights), sum(weight > 0 or own.weight == 0 for weight in weights)


class Capacity:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._admission = node.admission
        self._trend = Trend()
        self._sampled_s = 0.0
        self._figures: dict[str, Any] = {}  # from which others foresee the effect of a change
        self._next_advice_s = 0.0

    @property
    def has_room(self) -> bool:
        return self._admission.has_capacity

    @property
    def shortage(self) -> str:
        """The resource that the node lacks: "disk", "memory" or ""."""
        return self._admission.shortage

    def on_memory(self, now_s: float, resident: int, limit: MemoryLimit, nodes: int) -> int:
        """Take the process's size, and the limit that `nodes` nodes share. Return its estimate."""
        memory = self._admission.memory
        data = estimate_memory(self._node.replica, self._node.exact)
        self._figures = {**limit.status(), "nodes": nodes, "data": data}
        estimate = data + limit.own
        hints = self._node.replica.hints
        memory.on_sample(estimate, resident, limit.bound(nodes), hints.memory)
        hints.limit_memory(memory.max_hinted)
        self._node.replica.puts.limit(memory.max_put_ids)
        self._sampled_s = now_s
        self._trend.on_sample(now_s, memory.used)
        return estimate

    def on_disk(self, space: DiskSpace | None) -> int:
        """Take the free space. Return how many bytes may be logged before the next measurement."""
        self._admission.disk.on_sample(space)
        return self._admission.recheck_bytes

    def update_advice(
        self, now_s: float, placement: Placement, get_status: Callable[[], Mapping[str, Any]]
    ) -> None:
        """Work out what the refusals of a full node advise."""
        memory = self._admission.memory
        if not memory.is_full:
            memory.advice = ""
        elif now_s >= self._next_advice_s:
            self._next_advice_s = now_s + ADVICE_EVERY_S
            status = get_status()
            config, down = placement.config, absence_of(placement, status["suspected"]).nodes
            ring, figures = placement.ring, status["memory"] | split_of(status)
            seats = {one.name: Seat(one.zone, one.machine, one.weight) for one in ring.members}
            name = next(
                (one.name for one in ring.members if one.node == self._node.replica.node), ""
            )
            grace_s = config.settings.times.grace_s
            around = Surroundings(config.name, ring.copies, grace_s, seats, down)
            memory.advice = how_to_make_room(name, figures, around)

    def status(self) -> dict[str, Any]:
        memory = self._admission.memory
        time_left_s = self._trend.time_left_s(self._sampled_s, memory.used, memory.bound)
        disk = {}
        if (space := self._admission.disk.space) is not None:
            disk = {"free": space.free, "total": space.total, "reserve": space.reserve}
            disk["missing"] = space.missing
        return {
            "lacks": self.shortage,
            "memory": {
                "used": memory.used,
                "bound": memory.bound,
                "is_nearly_full": memory.is_nearly_full,
                "lasts_s": None if time_left_s is None or not memory.bound else round(time_left_s),
                **self._figures,
            },
            "disk": disk,
        }
