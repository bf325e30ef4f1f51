"""Counts a cluster's members and its live keys."""

from collections import Counter
from itertools import chain
from typing import NamedTuple

from dynamo_ray.monitor.samples import UP, Sample
from dynamo_ray.monitor.states import States


class Totals(NamedTuple):
    """The numbers of members and keys. Those of keys are None if no node can tell them."""

    nodes_up: int
    nodes: int
    coordinators_up: int
    coordinators: int
    keys: int | None = None  # of both kinds, each counted once
    exact_keys: int | None = None
    is_estimate: bool = False


def totals_of(sample: Sample, states: States) -> Totals:
    status, roles = sample.status, sample.roles
    up = Counter(role for name, role in roles.items() if states[name] in UP)
    members = up["node"], len(status.nodes), up["coordinator"], len(status.coordinators)
    # Keys are spread by hash, so the nodes that answer are a fair sample of all copies.
    held = Counter(chain.from_iterable(sample.owners))
    nodes = [one for one in status.nodes if one.pid and held[one.name] and not one.doubted]
    if not nodes:
        return Totals(*members)
    copies = sum(held[one.name] for one in nodes) / len(sample.owners)
    ordinary = round(sum(max(0, one.live_keys - sum(one.hints.values())) for one in nodes) / copies)
    exact = round(sum(one.exact.get("live_keys", 0) for one in nodes) / copies)
    is_sampled = any(
        one.live_keys_estimated or one.exact.get("live_keys_estimated") for one in nodes
    )
    return Totals(*members, ordinary + exact, exact, is_sampled or not status.healthy)
