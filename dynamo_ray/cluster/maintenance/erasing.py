"""Makes the nodes of a running cluster rewrite their files (core/node/erasure_steps.py)."""

import time
from collections.abc import Sequence, Set
from typing import Any

from dynamo_ray import actors
from dynamo_ray.cluster.connecting import ConnectArguments, open_async, run_in_thread
from dynamo_ray.core.node.erasure_steps import Answers, Step, erase
from dynamo_ray.errors import DynamoError

PREPARING_SHARE = 0.75  # of the time-out; the rest is left for the snapshots in any case
LEAST_S = 0.1


def erase_all(
    cluster: str, nodes: Sequence[str], timeout_s: float, arguments: ConnectArguments
) -> dict[str, dict[str, Any]]:
    """Erase all deleted and expired values from the disks of `nodes`, which must be all nodes."""
    began = time.monotonic()

    def left_s(share: float) -> float:
        return round(max(LEAST_S, began + share * timeout_s - time.monotonic()), 1)

    def ask(step: Step) -> Answers:
        share = 1.0 if step is Step.FILES else PREPARING_SHARE
        return actors.fleet.node_calls.snapshot(cluster, nodes, left_s(share), int(step))

    async def compact(checksums: Set[int]) -> str:
        try:
            async with await open_async(arguments) as client:
                return await client._erase_removed(
                    client.keys(), checksums, left_s(PREPARING_SHARE)
                )
        except DynamoError as error:
            return f"the shared values cannot be compacted ({error})"

    return erase(ask, lambda checksums: run_in_thread(compact(checksums)))
