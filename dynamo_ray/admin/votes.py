"""Inspection of the replicas' Paxos state ("votes") for linearizable keys, and loss recovery.

If a majority of a partition's owners have lost their votes, acknowledged writes may be gone. The
owners then stop voting until an operator accepts the loss. After that, they continue with the
latest version that any of them has. Accepting a loss needs all nodes up, because a node that is
down may hold a later version.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from dynamo_ray.admin.node_connections import NodeConnections, is_epoch_mismatch, message_in
from dynamo_ray.admin.restore import ClusterInternals, peer_connections
from dynamo_ray.admin.scan import key_before, open_reader
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.ring import by_name, partition_of
from dynamo_ray.core.messages.kinds import LIST, REPAIR, REPAIRED
from dynamo_ray.core.messages.repair import Copied
from dynamo_ray.core.messages.summaries import KeySummary, summary_from
from dynamo_ray.core.scan.listing import Listed, TooFewOwners
from dynamo_ray.core.scan.retries import StaleRingRetries
from dynamo_ray.errors import BadRequestError
from dynamo_ray.wire.keys import Credentials

MAX_EXAMPLES = 20
POLL_S = 0.3
WAIT_S = 60.0


@dataclass(frozen=True, slots=True)
class Vote:
    name: str
    version: int | None = None  # None if the owner did not answer, 0 if it has no value
    votes: bool = False  # the owner has its slot's complete voting history, so it may vote
    latest: bool = False  # no other owner has accepted a higher ballot


@dataclass(slots=True)
class VoteComparison:
    keys: int = 0
    split: int = 0  # keys on which no majority agrees; the next read settles each
    examples: list[bytes] = field(default_factory=list)
    # By partition, the owners that did not answer or have lost votes.
    lacking: dict[int, list[str]] = field(default_factory=dict)
    short: list[int] = field(default_factory=list)  # partitions where no majority answered

    @property
    def is_whole(self) -> bool:
        return not self.lacking

    def count(self, page: Listed, needed: int) -> None:
        for row, key in enumerate(page.keys):
            accepted = page.summaries_at(row)
            if any(summary.version for summary in accepted):
                self.keys += 1
                if max(Counter(summary.ballot for summary in accepted).values()) < needed:
                    self.split += 1
                    self.examples += [key] if len(self.examples) < MAX_EXAMPLES else []

    def to_dict(self) -> dict[str, Any]:
        return {"whole": self.is_whole, **asdict(self)}


async def votes_on(
    session: Session, credentials: Credentials, key: bytes
) -> tuple[int, list[Vote]]:
    """Return a linearizable key's partition, and the version that each replica has accepted."""
    retries = StaleRingRetries()
    with closing(NodeConnections.of(session, credentials)) as nodes:
        while True:
            ring = nodes.ring
            partition = partition_of(key, ring.partitions)
            owners, epoch = ring.owners(partition), ring.epoch_of(partition)
            await nodes.reach(owners)
            await nodes.raise_if_outside()
            fields = partition, key_before(key, session.settings.limits.key_bytes), epoch
            replies = await nodes.ask_all(owners, LIST, fields)
            answers = {node: message_in(reply) for node, reply in replies.items()}
            refusing = [node for node, answer in answers.items() if is_epoch_mismatch(answer)]
            if not refusing or retries.pause_s(epoch) is None:
                names = {member.node: member.name for member in ring.members}
                return partition, _votes([names[node] for node in owners], answers.values(), key)
            await nodes.learn(refusing)


def _votes(names: Sequence[str], answers: Iterable[Any], key: bytes) -> list[Vote]:
    votes: list[tuple[bytes | None, Vote]] = []
    for name, answer in zip(names, answers, strict=True):
        if isinstance(answer, Copied):
            is_there = [*answer.keys[:1]] == [key]
            summary = summary_from(answer.states[0]) if is_there else KeySummary(b"", 0, 0)
            votes.append((summary.ballot, Vote(name, summary.version, bool(answer.complete))))
        else:
            votes.append((None, Vote(name)))
    latest = max((ballot for ballot, _ in votes if ballot is not None), default=b"")
    return [replace(vote, latest=ballot == latest) for ballot, vote in votes]


async def compare(
    session: Session, credentials: Credentials, partitions: Sequence[int] | None = None
) -> VoteComparison:
    found = VoteComparison()
    async with open_reader(session, credentials) as reader:
        settings = reader.config.settings
        for partition in range(settings.partitions) if partitions is None else partitions:
            async for page in reader.exact(partition, may_wait=False):
                if page.incomplete:
                    names = {member.node: member.name for member in reader.members}
                    found.lacking[partition] = [names[node] for node in page.incomplete]
                if isinstance(page, TooFewOwners):
                    found.short.append(partition)
                else:
                    found.count(page, settings.n // 2 + 1)
    return found


@dataclass(frozen=True, slots=True)
class Losses:
    lacking: dict[str, int]  # the number of affected partitions, by node name
    away: tuple[str, ...] = ()

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)


async def losses(cluster: ClusterInternals) -> Losses:
    with closing(peer_connections(cluster)) as nodes:
        await nodes.discover()
        return await _losses(nodes)


async def accept_losses(cluster: ClusterInternals, wait_s: float = WAIT_S) -> Losses:
    """Tell the nodes to accept that Paxos state was lost, and to resume voting without it.

    Waits up to `wait_s` for them to resume, and returns those that have not or are down. Changes
    nothing if any node is down. Raises BadRequestError if a node refuses.
    """
    with closing(peer_connections(cluster)) as nodes:
        await nodes.discover()
        found = await _losses(nodes)
        if found.away or not found.lacking:
            return found
        deadline = asyncio.get_running_loop().time() + wait_s
        names = {member.node: member.name for member in nodes.ring.members}
        replies = await nodes.ask_all(names, REPAIR, (-1, True))
        if refusing := [names[n] for n, reply in replies.items() if reply and reply[0] != REPAIRED]:
            raise BadRequestError(
                f"nodes {', '.join(sorted(refusing))} refused `repair accept-loss`; check"
                " `dynamo-ray status`, and repeat the command"
            )
        while found.lacking and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(POLL_S)
            await nodes.reach([*names])
            found = await _losses(nodes)
        return found


async def _losses(nodes: NodeConnections) -> Losses:
    names = {member.node: member.name for member in sorted(nodes.ring.members, key=by_name)}
    lacking, away = {}, []
    for node, status in (await nodes.statuses(names)).items():
        if status is None:
            away.append(names[node])
        elif count := status.get("exact", {}).get("without_votes", 0):
            lacking[names[node]] = int(count)
    return Losses(lacking, tuple(away))
