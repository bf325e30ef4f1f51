"""Makes the nodes of a running cluster rewrite their files (core/node/erasure_steps.py)."""

import time
from collections.abc import Sequence
from typing import Any

from dynamo_ray import actors
from dynamo_ray.core.node.erasure_steps import Answers, Step, erase

PREPARING_SHARE = 0.75  # of the time-out; the rest is left for the snapshots in any case
LEAST_S = 0.1


def erase_all(cluster: str, nodes: Sequence[str], timeout_s: float) -> dict[str, dict[str, Any]]:
    """Erase all deleted and expired values from the disks of `nodes`, which must be all nodes."""
    began = time.monotonic()

    def ask(step: Step) -> Answers:
        share = 1.0 if step is Step.FILES else PREPARING_SHARE
        left_s = round(max(LEAST_S, began + share * timeout_s - time.monotonic()), 1)
        return actors.fleet.node_calls.snapshot(cluster, nodes, left_s, int(step))

    return erase(ask)
