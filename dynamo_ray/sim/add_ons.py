"""Registers the workloads of the add-ons (Redis, CRDTs, `first_seen`) with the simulator."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from dynamo_ray.add_ons.crdt.sim import plan as shared_plan
from dynamo_ray.add_ons.crdt.sim.checks import is_edit_of
from dynamo_ray.add_ons.crdt.sim.clients import SharedWorkload
from dynamo_ray.add_ons.crdt.sim.history import NO_CALLS as NO_CALLS
from dynamo_ray.add_ons.crdt.sim.history import SharedCounts as SharedCounts
from dynamo_ray.add_ons.crdt.sim.history import counts_of
from dynamo_ray.add_ons.first_seen.sim.clients import FirstSeenWorkload, draw_first_seen_plan
from dynamo_ray.add_ons.redis.sim.clients import RedisWorkload
from dynamo_ray.sim.checkers.ordinary_keys import Verdict
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.sim.workloads.exact import ExactWorkload

# By the workload's name. Redis clients are part of the mixed workload.
PLANS: dict[str, Callable[[World], Plan]] = {
    "shared": shared_plan.draw_shared_plan,
    "first_seen": draw_first_seen_plan,
}


class AddOnWorkload(Protocol):
    """The interface of the simulated clients and checkers of an add-on, such as the Redis port."""

    @property
    def clients(self) -> Sequence[Worker]: ...
    def begin(self) -> None: ...
    def final_check(self) -> None: ...
    def verdicts(self) -> tuple[Verdict, ...]: ...


class AddOns:
    def __init__(self, cluster: SimCluster, exact: ExactWorkload) -> None:
        self._cluster = cluster
        self.shared = SharedWorkload(cluster)
        cluster.history.is_edit_of = is_edit_of
        self.ordinary_keys = self.shared.keys
        self.on_ordinary_keys: list[AddOnWorkload] = [self.shared]
        self.on_exact_keys: list[AddOnWorkload] = [
            RedisWorkload(cluster, exact),
            FirstSeenWorkload(cluster, exact.history),
        ]
        self.all = self.on_exact_keys + self.on_ordinary_keys

    def configured(self) -> AbstractContextManager[None]:
        """Return a context manager that applies this run's CRDT compaction thresholds."""
        return shared_plan.planned_policy(self._cluster.plan)

    def counts(self) -> SharedCounts:
        return counts_of(self._cluster.history, self.shared.calls)
