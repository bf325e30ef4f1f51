"""Maps the name of each simulator workload to the function that runs it for one seed."""

from collections.abc import Callable, Mapping
from dataclasses import replace

from dynamo_ray.sim.run import MIXED, Result, run_first_seen_seed, run_seed, run_shared_seed
from dynamo_ray.sim.workloads.autoscaling import run_autoscaling
from dynamo_ray.sim.workloads.dense import run_dense
from dynamo_ray.sim.workloads.exact_only import run_exact
from dynamo_ray.sim.workloads.long import run_long
from dynamo_ray.sim.workloads.waits import run_waiting

WORKLOADS: Mapping[str, Callable[[int], Result]] = {
    MIXED: run_seed,
    "shared": run_shared_seed,
    "waits": run_waiting,
    "first_seen": run_first_seen_seed,
    "following": run_autoscaling,
    "exact": run_exact,
    "long": run_long,
    "dense": run_dense,
}


def run_workload(workload: str, seed: int) -> Result:
    return replace(WORKLOADS[workload](seed), workload=workload)
