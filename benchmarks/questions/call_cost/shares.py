"""Reads from the members' metrics which share of a case's requests took the fast path."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Any

from benchmarks.harness.member_metrics import metrics_of
from benchmarks.harness.workloads import SETTLE_S
from benchmarks.questions.call_cost.loads import prepare_chunk, run_chunk
from benchmarks.questions.call_cost.sections import Case

NODE_KINDS = ("mint", "merge", "fetch", "operate", "vote")
# The metric that counts the fast path's work, and the one that counts all.
OF_COORDINATORS = "dynamo_fast_path_operations_total", "dynamo_operations_total"
OF_NODES = "dynamo_node_fast_path_requests_total", "dynamo_node_request_seconds"


async def fast_shares(case: Case, client: Any, members: Sequence[str], token: str) -> list[float]:
    """Make one chunk of calls. Return the shares of coordinators' keys and of nodes' requests.

    `members` has the addresses of the members that are up.
    """
    prepared = await prepare_chunk(case, client)
    before = await _counts(members, token)
    await run_chunk(case.load, *prepared, Counter())
    during = await _counts(members, token) - before
    return [during[fast] / max(1, during[total]) for fast, total in (OF_COORDINATORS, OF_NODES)]


async def _counts(members: Sequence[str], token: str) -> Counter[str]:
    await asyncio.sleep(SETTLE_S)
    counts = Counter[str]()
    for address in members:
        metrics = await metrics_of(address, token)
        for name in (*OF_COORDINATORS, OF_NODES[0]):
            counts[name] += sum(row[-1] for row in metrics.get(name, ()))
        for kind, (_, *buckets) in metrics.get(OF_NODES[1], ()):
            counts[OF_NODES[1]] += sum(buckets) if kind in NODE_KINDS else 0
    return counts
