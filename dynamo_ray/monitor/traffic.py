"""Reads a cluster's requests from its history.

Coordinators count *attempts*, one for each key: they cannot tell a client's retry from a new call.
Clients that coordinate their own requests report to nobody, so only the nodes see those.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from dynamo_ray.monitor.history import History, mean
from dynamo_ray.monitor.samples import CLUSTER

RECENT_S, MINUTE_S = 10.0, 60.0
OPERATIONS, NODE_REQUESTS = "dynamo_operations_total", "dynamo_node_request_seconds"
SERVING = ("mint", "merge", "fetch", "operate")  # node requests made on behalf of clients
# Outcomes that count as failures. Refusals are retried, and invalid requests are client errors.
FAILED = ("failed", "unknown")


class Attempts(NamedTuple):
    ended: int
    failed: int
    refused: int


def attempts(history: History, since: float) -> Attempts:
    failed = sum(history.total(OPERATIONS, since, outcome=outcome) for outcome in FAILED)
    refused = history.total(OPERATIONS, since, outcome="refused")
    return Attempts(round(history.total(OPERATIONS, since)), round(failed), round(refused))


def node_rates(history: History, since: float, member: str = CLUSTER) -> list[float | None]:
    """Return the requests per second that one node or all have served for clients, at each poll."""
    return summed(history.rate(NODE_REQUESTS, since, member, kind=kind) for kind in SERVING)


def uncounted_rate(history: History) -> float | None:
    """Return the nodes' recent requests per second, if the coordinators do not account for them."""
    since = history.now.at - RECENT_S
    rates = node_rates(history, since)
    served = sum(history.total(NODE_REQUESTS, since, kind=kind) for kind in SERVING)
    open_ = max(filter(None, history.gauge("dynamo_in_flight", since)), default=0.0)
    most_each = 2 * history.now.status.n + 1  # a put reads and writes N copies, and may be hedged
    is_explained = served <= most_each * (history.total(OPERATIONS, since) + open_)
    return None if is_explained or rates[-1] is None else mean(rates)


def is_served_without_coordinators(history: History) -> bool:
    """Return whether the nodes got requests of late, between polls that no coordinator answered."""
    since = history.now.at - RECENT_S
    counted = pairwise(history.rate(OPERATIONS, since))
    polls = zip(counted, node_rates(history, since)[1:], strict=True)
    return any(rate for both, rate in polls if both == (None, None))


def is_idle(history: History) -> bool:
    since = history.now.at - RECENT_S
    is_counted = {0.0} == {*history.rate(OPERATIONS, since)} - {None}
    return is_counted and not any(node_rates(history, since))


def summed(columns: Iterable[Sequence[float | None]]) -> list[float | None]:
    return [
        None if None in numbers else sum(filter(None, numbers))
        for numbers in zip(*columns, strict=True)
    ]
