"""Reads a node's state for its status, its metrics and the check of its disk. Changes nothing."""

from collections.abc import Callable, Set
from typing import Any, NamedTuple

from dynamo_ray.core.node.node import Node


class Partitions(NamedTuple):
    owned: frozenset[int]
    doubted: frozenset[int]
    missed: Set[int]  # those in which the node may have missed writes


def partitions_of(node: Node) -> Partitions:
    return Partitions(node.replica.owned, node.replica.doubted, node.background.rounds.missed)


def is_rebuilt(node: Node) -> bool:
    """Return whether a node has made up for all ordinary keys and votes that it has lost."""
    lacks_votes = node.exact is None or node.exact.acceptor.without_votes
    return not (node.replica.in_doubt or lacks_votes)


def last_acknowledged(node: Node) -> int:
    """Return the log position up to which clients' writes may have been acknowledged."""
    return node.replies.answerable


def status_of(node: Node, name: Callable[[bytes], str]) -> dict[str, Any]:
    """Return the fields of a node's status that describe its ordinary keys and its work."""
    replica = node.replica
    work = node.background
    return {
        "state": "removed" if node.is_removed else "up" if replica.dots.begun else "read-only",
        "keys": sum(map(len, replica.maps)),
        "bytes": replica.queue.held,
        "has_minted": replica.dots.last[0] > 0,
        "garbage": {"removed": replica.removed, "kept_for_backups": work.sweeper.kept_for_backups},
        "doubted": len(replica.in_doubt),
        "owned": len(replica.owned),
        "strays": strays(node),
        "handover": work.source.status(name),
        "hints": {name(owner): replica.hints.count_for(owner) for owner in replica.hints.owners()},
        "repair": repair_status(node),
    }


def strays(node: Node) -> int:
    """Return the number of partitions that a node does not own, but has yet to hand off."""
    with_votes = node.exact.acceptor.retained if node.exact is not None else set()
    return len(node.background.target.strays | with_votes)


def repair_status(node: Node) -> dict[str, Any]:
    status = {**node.background.rounds.status(), **node.background.sync.status()}
    if (repairer := node.exact_keys.repairer) is not None:
        status["demanded"] += repairer.demanded
        status["failed"] += repairer.failed
    return status


def counters_of(node: Node) -> dict[str, list[list[Any]]]:
    """Return the rows of the metrics that the core counts."""
    replica = node.replica
    return {
        "dynamo_hinted_copies_total": [["kept", replica.kept], ["delivered", replica.delivered]],
        "dynamo_recognised_puts_total": [[replica.recognised]],
    }
