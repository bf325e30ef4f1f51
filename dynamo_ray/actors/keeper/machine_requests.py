"""Asks Ray's autoscaler for machines, by tasks that only a new machine can run.

`request_resources` would overwrite the user's own request. A placement group would compete with
the tasks for a resource; one that names an implicit resource instead crashes the raylet.
"""

import os
from typing import Any

import ray

from dynamo_ray.actors.ray_cluster import placement, scheduling
from dynamo_ray.core.membership.machines import RAY_MARKET
from dynamo_ray.ray_adapter import ray_internals

NO_SPOT = {RAY_MARKET: "!in(spot,preemptible)"}


class MachineRequests:
    """The waiting tasks of one keeper. Ray drops them if that keeper dies."""

    def __init__(self) -> None:
        self._tasks: list[Any] = []

    def request(self, count: int, avoid_spot: bool) -> None:
        while self._tasks:
            ray.cancel(self._tasks.pop())
        if count:
            present = placement.alive_ids()
            if not ray_internals.autoscaler_reads_labels():
                count += len(present)  # it believes that each of these can run one
            where = scheduling.on_new_machine(present, NO_SPOT if avoid_spot else {})
            task = scheduling.task(os.getpid, where)
            self._tasks = [task.remote() for _ in range(count)]
