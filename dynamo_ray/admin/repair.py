"""On-demand anti-entropy: makes the nodes compare and repair all copies, and waits for them."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from typing import Any

from dynamo_ray.admin.node_connections import NodeConnections, json_in
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.messages.kinds import REPAIR, REPAIRED
from dynamo_ray.wire.keys import Credentials

POLL_S = 0.2
GOSSIP_S = 1.0  # by then, gossip has reached every node (core/membership/gossip.py)
COUNTS = ("comparisons", "keys_received", "keys_sent", "bytes", "failed")

OnRepairProgress = Callable[[int, int, int], None]


@dataclass(frozen=True, slots=True)
class NodeRepair:
    name: str
    comparisons: int = 0
    keys_received: int = 0
    keys_sent: int = 0
    bytes: int = 0
    failed: int = 0
    left_out: tuple[str, ...] = ()  # the owners that the node could not reach
    silent: bool = False  # the node did not answer, or stopped answering


@dataclass(frozen=True, slots=True)
class RepairResult:
    nodes: list[NodeRepair]

    @property
    def is_whole(self) -> bool:
        return not any(node.silent or node.failed or node.left_out for node in self.nodes)

    def to_dict(self) -> dict[str, Any]:
        return {"whole": self.is_whole, **asdict(self)}


async def repair(
    session: Session,
    credentials: Credentials,
    partition: int | None = None,
    moved: OnRepairProgress = lambda left, total, keys: None,
) -> RepairResult:
    """Run anti-entropy now on all partitions, or only on `partition`, and wait until it is done.

    `moved` is a progress callback: it gets the comparisons left, their total, and the keys copied.
    """
    with closing(NodeConnections.of(session, credentials)) as nodes:
        work = _Comparisons(nodes, moved)
        await nodes.discover()
        wanted = [p for p in range(nodes.ring.partitions) if partition in (None, p)]
        requested = [-1 if partition is None else partition]
        while requested:
            ring = nodes.ring
            await work.run(requested)
            await nodes.discover()
            requested = [p for p in wanted if nodes.ring.owners(p) != ring.owners(p)]
            await asyncio.sleep(GOSSIP_S if requested else 0)
    return RepairResult(work.results())


class _Comparisons:
    def __init__(self, nodes: NodeConnections, moved: OnRepairProgress) -> None:
        self._nodes = nodes
        self._moved = moved
        self._names: dict[bytes, str] = {}
        # Each node's counters at the start and now. `_after` omits nodes that stop answering.
        self._before: dict[bytes, dict[str, Any]] = {}
        self._after: dict[bytes, dict[str, Any]] = {}
        self._left_out: dict[bytes, set[str]] = {}

    async def run(self, partitions: Sequence[int]) -> None:
        self._names = {member.node: member.name for member in self._nodes.ring.members}
        await self._nodes.reach([*self._names])
        self._after = {}
        for partition in partitions:
            replies = await self._nodes.ask_all(self._names, REPAIR, (partition,))
            for node, counts in json_in(replies, REPAIRED).items():
                if counts is not None:
                    self._before.setdefault(node, counts)
                    self._after[node] = counts
                    self._left_out.setdefault(node, set()).update(counts["left_out"])
                else:
                    self._after.pop(node, None)
        total = sum(counts["demanded"] for counts in self._after.values())
        while True:
            left = sum(counts["demanded"] for counts in self._after.values())
            keys = sum(
                counts[what] - self._before[node][what]
                for node, counts in self._after.items()
                for what in ("keys_received", "keys_sent")
            )
            self._moved(left, total, keys)
            if not left:
                return
            await asyncio.sleep(POLL_S)
            statuses = await self._nodes.statuses(self._after)
            self._after = {
                node: status["repair"]
                for node, status in statuses.items()
                if status and status["repair"]["comparisons"] >= self._before[node]["comparisons"]
            }

    def results(self) -> list[NodeRepair]:
        found = []
        for node, name in sorted(self._names.items(), key=lambda item: item[1]):
            if node in self._after:
                before, after = self._before[node], self._after[node]
                counts = {what: after[what] - before[what] for what in COUNTS}
                left_out = tuple(sorted(self._left_out[node]))
                found.append(NodeRepair(name, **counts, left_out=left_out))
            else:
                found.append(NodeRepair(name, silent=True))
        return found
