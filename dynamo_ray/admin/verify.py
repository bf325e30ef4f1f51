"""Read-only check that all owners of each partition hold the same data. Needs no Ray.

Writes in progress also make copies differ, so a difference is reported only if it outlasts a pause,
and at least one copy does not change during that pause.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, field
from typing import Any

from dynamo_ray.admin.node_connections import NodeConnections, is_epoch_mismatch
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.repair import (
    Compare,
    Compared,
    CompareSubtrees,
    Enumerate,
    Enumerated,
    SubtreeDigests,
)
from dynamo_ray.core.replica.merkle import BUCKETS_PER_BRANCH, WIDTH, bucket_of, differing
from dynamo_ray.core.scan.retries import StaleRingRetries
from dynamo_ray.core.transfer.source import MAX_RETRY_CLOSED_MS
from dynamo_ray.wire.keys import Credentials

CONCURRENCY = 4
SETTLE_S = 1.0
RECHECKS_IF_MOVING = 2 + MAX_RETRY_CLOSED_MS // 1000
POLL_S = 0.1
TIMEOUT_S = 60.0
MAX_EXAMPLES = 20

Digests = dict[bytes, bytes]
OnVerifyProgress = Callable[[int, int], None]


@dataclass(frozen=True, slots=True)
class Difference:
    partition: int
    owners: list[str]
    keys: int
    lacking: dict[str, int]  # by owner, how many of these keys it does not have at all
    examples: list[bytes] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class VerifyResult:
    partitions: int
    differences: list[Difference]
    unread: dict[int, list[str]]  # by partition, the owners that did not answer
    doubted: dict[int, list[str]]  # by partition, the owners that may have lost acknowledged writes

    @property
    def are_equal(self) -> bool:
        return not self.differences and not self.unread

    def to_dict(self) -> dict[str, Any]:
        return {"equal": self.are_equal, **asdict(self)}


class _Comparison:
    def __init__(self, nodes: NodeConnections, placement: Placement, partition: int) -> None:
        ring = placement.ring
        self.owners = ring.owners(partition)
        self.epoch = ring.epoch_of(partition)
        self.parted: set[bytes] = set()  # owners with another epoch, which voids the result
        self.unread: list[str] = []
        self.doubted: list[str] = []
        self.difference: Difference | None = None
        self._names = {member.node: member.name for member in ring.members}
        self._nodes, self._partition = nodes, partition
        slots = range(partition * ring.copies, (partition + 1) * ring.copies)
        is_moving = not placement.under_way.keys().isdisjoint(slots)
        self._rechecks = RECHECKS_IF_MOVING if is_moving else 1

    async def run(self) -> None:
        await self._nodes.reach(self.owners)
        replies = await asyncio.gather(*(self._branches(node) for node in self.owners))
        trees = {n: one for n, one in zip(self.owners, replies, strict=True) if one is not None}
        self._add_names(self.unread, [node for node in self.owners if node not in trees])
        self._add_names(self.doubted, [node for node, one in trees.items() if not one.complete])
        nodes, differing = list(trees), dict[bytes, dict[bytes, bytes]]()
        if branches := _differing_rows([one.branches for one in trees.values()]):
            buckets = await self._buckets(nodes, branches)
            differing = await self._differing_keys(nodes, buckets)
        for _ in range(self._rechecks):
            if differing and not self.parted:
                await asyncio.sleep(SETTLE_S)
                again = await self._differing_keys(nodes, set(map(bucket_of, differing)))
                differing = {
                    key: again[key]
                    for key, held in differing.items()
                    if key in again and any(held.get(n) == again[key].get(n) for n in nodes)
                }
        if differing:
            lacking = {
                self._names[node]: sum(node not in held for held in differing.values())
                for node in nodes
            }
            examples = sorted(differing)[:MAX_EXAMPLES]
            self.difference = Difference(
                self._partition, [*lacking], len(differing), lacking, examples
            )

    def _add_names(self, names: list[str], nodes: Iterable[bytes]) -> None:
        names += [name for node in nodes if (name := self._names[node]) not in names]

    async def _ask(self, node: bytes, message: Compare | CompareSubtrees | Enumerate) -> Any:
        answer = await self._nodes.ask_owner(node, self.epoch, message)
        if is_epoch_mismatch(answer):
            self.parted.add(node)
        return answer

    async def _branches(self, node: bytes) -> Compared | None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TIMEOUT_S
        while True:
            reply = await self._ask(node, Compare(self._partition, b""))
            if isinstance(reply, Compared) and len(reply.branches) == WIDTH:
                return reply
            is_hashing = isinstance(reply, Refused) and reply.code == Code.NOT_READY
            if not is_hashing or loop.time() > deadline:
                return None
            await asyncio.sleep(POLL_S)

    async def _buckets(self, nodes: Sequence[bytes], branches: Sequence[int]) -> set[int]:
        message = CompareSubtrees(self._partition, branches)
        replies = await asyncio.gather(*(self._ask(node, message) for node in nodes))
        size, digests = len(branches) * WIDTH, []
        for node, reply in zip(nodes, replies, strict=True):
            if isinstance(reply, SubtreeDigests) and len(reply.buckets) == size:
                digests.append(reply.buckets)
            else:
                self._add_names(self.unread, [node])
        step = BUCKETS_PER_BRANCH
        return {branches[row // step] * step + row % step for row in _differing_rows(digests)}

    async def _differing_keys(
        self, nodes: Sequence[bytes], buckets: Iterable[int]
    ) -> dict[bytes, dict[bytes, bytes]]:
        """Return {key: {node: digest}} for keys in these Merkle `buckets` whose copies differ."""
        wanted = sorted(buckets)
        listed = await asyncio.gather(*(self._keys(node, wanted) for node in nodes))
        digests = {node: of for node, of in zip(nodes, listed, strict=True) if of is not None}
        self._add_names(self.unread, [node for node in nodes if node not in digests])
        found: dict[bytes, dict[bytes, bytes]] = {}
        for node, of in digests.items():
            for key, digest in of.items():
                found.setdefault(key, {})[node] = digest
        return {
            key: held
            for key, held in found.items()
            if len(held) < len(digests) or len(set(held.values())) > 1
        }

    async def _keys(self, node: bytes, buckets: Sequence[int]) -> Digests | None:
        held: Digests = {}
        after = b""
        while True:
            page = await self._ask(node, Enumerate(self._partition, buckets, after))
            if not isinstance(page, Enumerated) or (not page.last and not page.keys):
                return None
            if page.keys and page.keys[0] <= after:
                return None
            held.update(zip(page.keys, page.digests, strict=False))
            if page.last:
                return held
            after = page.keys[-1]


async def verify(
    session: Session,
    credentials: Credentials,
    partitions: Sequence[int] | None = None,
    moved: OnVerifyProgress = lambda done, total: None,
) -> VerifyResult:
    semaphore = asyncio.Semaphore(CONCURRENCY)
    results: dict[int, _Comparison] = {}

    async def compare(partition: int) -> None:
        async with semaphore:
            results[partition] = await _compare(nodes, partition)
        moved(len(results), len(wanted))

    with closing(NodeConnections.of(session, credentials)) as nodes:
        await nodes.discover()
        wanted = range(nodes.ring.partitions) if partitions is None else partitions
        await asyncio.gather(*map(compare, wanted))
    in_order = sorted(results.items())
    return VerifyResult(
        len(wanted),
        [one.difference for _, one in in_order if one.difference is not None],
        {partition: one.unread for partition, one in in_order if one.unread},
        {partition: one.doubted for partition, one in in_order if one.doubted},
    )


async def _compare(nodes: NodeConnections, partition: int) -> _Comparison:
    retries = StaleRingRetries()
    while True:
        comparison = _Comparison(nodes, nodes.placement, partition)
        await comparison.run()
        pause_s = retries.pause_s(comparison.epoch) if comparison.parted else None
        if pause_s is None:
            return comparison
        await asyncio.sleep(pause_s)
        await nodes.learn(sorted(comparison.parted))


def _differing_rows(rows: Sequence[bytes]) -> list[int]:
    return sorted({at for row in rows[1:] for at in differing(rows[0], row)})
