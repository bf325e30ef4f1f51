"""Serves a request for `usage` between a node's other requests (core/node/usage.py)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dynamo_ray.core.messages.kinds import USED
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.usage import UsageCount
from dynamo_ray.process import runtime
from dynamo_ray.server.member import Member, reply_to
from dynamo_ray.server.node.command_driver import SliceDriver

MAX_STARTS = 64
MAX_COUNT_S = 1.0  # after which the client gets what has been counted, and asks for the rest
MALFORMED = int(Code.BAD_REQUEST), "a request for usage is malformed; fix the client that sent it"


def serve_usage(
    member: Member, node: Node, bulk: SliceDriver, connection: Any, call: int, fields: list[Any]
) -> None:
    if not _is_valid(fields, member):
        reply_to(connection, call, Refused.KIND, MALFORMED)
        return
    prefix, starts, partitions, within_ms = fields[:4]
    count = UsageCount(node, prefix, starts, member.time.wall_ms())
    ends_at = runtime.monotonic() + min(within_ms / 1000, MAX_COUNT_S)

    def slices() -> Iterator[bool]:
        for partition in dict.fromkeys(partitions):
            for _ in count.slices(partition):
                yield True
            if runtime.monotonic() >= ends_at:
                break
        reply_to(connection, call, USED, count.fields())

    def step() -> None:
        if getattr(connection, "connected", True) and next(work, False):
            bulk.add(step)

    work = slices()
    bulk.add(step)


def _is_valid(fields: list[Any], member: Member) -> bool:
    match fields:
        case [bytes(prefix), list(starts), list(partitions), int(), *_]:
            most = member.settings.limits.key_bytes + 100  # a start may begin with a namespace
            are_short = all(type(one) is bytes and len(one) <= most for one in (prefix, *starts))
            known = range(member.ring.partitions)
            are_known = all(type(one) is int and one in known for one in partitions)
            return are_short and are_known and 0 < len(starts) <= MAX_STARTS
    return False
