"""Checks that no part of a member sleeps through its work (server/ticks.py).

A tick that comes although a part has not asked for it must find nothing to do there. In some runs
no tick is left out, so that each of those moments is checked.
"""

from typing import Any

from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.coordination.exact_requests import ExactRequests
from dynamo_ray.core.coordination.watches import CoordinatorWatches
from dynamo_ray.core.node.node import Node
from dynamo_ray.server.ticks import Ticks
from dynamo_ray.sim.hosts import Hosts
from dynamo_ray.sim.virtual.patching import Patches


def check_ticks(patches: Patches, cluster: Hosts) -> None:
    def report(part: object, work: object) -> None:
        text = f"{type(part).__name__} has asked for no tick, but had work: {work}"
        cluster.history.violation("ticks", cluster.now_us, text)

    if cluster.plan.all_ticks:
        patches.set(Ticks, is_needed=lambda *_: True)

    @patches.wrap(Node, "on_tick")
    def on_node_tick(original: Any, self: Node, now_ms: int, wall_ms: int, away: Any) -> Any:
        is_needless = not away and now_ms < self.wake_ms
        effects = original(self, now_ms, wall_ms, away)
        if is_needless and (effects or self.wake_ms <= now_ms):
            report(self, effects or "it now wants the next one")
        return effects

    def on_tick(original: Any, self: Any, *times: float) -> Any:
        is_needless, effects = self.is_idle, original(self, *times)
        if is_needless and effects:
            report(self, effects)
        return effects

    for part in Coordinator, ExactRequests, CoordinatorWatches:
        patches.wrap(part, "on_tick")(on_tick)
