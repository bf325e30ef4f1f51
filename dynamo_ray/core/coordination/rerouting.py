"""Redirects a put's or get's messages if the ring has changed since the operation started.

A message for the previous owner of a slot (one replica of a partition) goes to the current owner,
whose reply counts instead. That is safe, because a node takes over a slot only once it has all of
the previous owner's writes. See the rule synced-transfer in docs/internals/invariants.md.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from dynamo_ray.core.membership.ring import NodeId, Ring
from dynamo_ray.core.messages.messages import COLUMNS, Merge, Mint, with_rows
from dynamo_ray.core.messages.unions import DataRequest

TRIES = 6


class Part(NamedTuple):
    """The part of a batched message that goes to one node.

    `rows` are the indexes of its keys in the original message, or None if it has all of them.
    """

    rows: Sequence[int] | None
    node: NodeId
    message: DataRequest
    epoch: bytes


def reroute(
    ring: Ring,
    owners: tuple[NodeId, ...],
    meant_for: NodeId,
    message: DataRequest,
    rows: Sequence[int] | None = None,
) -> list[Part] | None:
    """Redirect a request for node `meant_for` to the nodes that replace it in the new `ring`.

    `owners` are the keys' previous owners, and `rows` optionally selects keys by index. Returns the
    request split by recipient, or None if a node could then count twice towards the quorum.
    """
    if type(message) not in COLUMNS:
        return None
    rows_by_owners: dict[tuple[NodeId, ...], list[int]] = {}
    for row in range(len(message.partitions)) if rows is None else rows:
        rows_by_owners.setdefault(ring.owners(message.partitions[row]), []).append(row)
    is_whole = rows is None and len(rows_by_owners) == 1
    parts = []
    for present, some in rows_by_owners.items():
        part = message if is_whole else with_rows(message, COLUMNS[type(message)], some)
        found = _redirect(present, owners, meant_for, part)
        if found is None:
            return None
        epoch = ring.epoch_of(part.partitions[0])
        parts.append(Part(None if is_whole else some, *found, epoch))
    return parts


def _redirect(
    present: tuple[NodeId, ...], owners: tuple[NodeId, ...], meant_for: NodeId, message: DataRequest
) -> tuple[NodeId, DataRequest] | None:
    if meant_for in owners:
        node = present[owners.index(meant_for)]
        # A node that owned another slot gets its own message, and must not count twice.
        return None if node != meant_for and node in owners else (node, message)
    if meant_for in present:
        return None  # this stand-in has become an owner
    if isinstance(message, Mint | Merge) and message.hint_for in owners:
        owner = present[owners.index(message.hint_for)]
        return meant_for, replace(message, hint_for=owner)
    return meant_for, message
