"""Reads a whole cluster, partition by partition, from the nodes that hold each."""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from typing import Any

from dynamo_ray.admin.clock import Clock, cluster_clock
from dynamo_ray.admin.node_connections import NodeConnections, is_epoch_mismatch, message_in
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.exact.peeking import latest_value
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.ring import Member, by_name
from dynamo_ray.core.membership.rolling import may_be_a_group
from dynamo_ray.core.messages.kinds import HELD, HOLDINGS, LIST, PEEK
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.read_replies import AgreedValue
from dynamo_ray.core.messages.repair import Copied, Copy, Scan, Scanned
from dynamo_ray.core.replica.pages import is_ascending
from dynamo_ray.core.scan.holdings import Holdings, nodes_to_ask
from dynamo_ray.core.scan.listing import ExactListing, Listed, TooFewOwners
from dynamo_ray.core.scan.partition_scan import (
    Coverage,
    EpochMismatch,
    FetchView,
    Page,
    PartitionScan,
    RequestPage,
    Rows,
    ScanDone,
    lacking_writes,
)
from dynamo_ray.errors import UnavailableError
from dynamo_ray.wire.keys import Credentials

ROLLBACK_TRIES, ROLLBACK_PAUSE_S = 50, 0.01
RESTART_S, RESTART_POLL_S = 30.0, 0.5  # the wait for nodes that may be restarting as a group
_log = logging.getLogger("dynamo_ray.client")


class Reader:
    """Reads partitions directly from all reachable storage nodes, and merges their copies.

    The result includes every write that W nodes acknowledged before the reader was opened. If W or
    more nodes fail to answer, such a write could be missing, so the result `is_partial`. Fewer
    cause a warning too, because a lost disk or `w=1` may have left a write with only one copy.

    Raises UnavailableError if even a strict write could be missing, or if the result is partial
    and `must_be_whole`.
    """

    # The guarantee holds even if slots move meanwhile. An owner and its stand-in count as one node.
    # Later writes may or may not be included; there is no snapshot across keys.

    def __init__(
        self,
        config: ClusterConfig,
        nodes: NodeConnections,
        is_backup: bool = False,
        must_be_whole: bool = False,
    ) -> None:
        self.config = config
        self.is_partial = False
        self._must_be_whole = must_be_whole
        self._is_backup = is_backup
        self.missing: set[bytes] = set()  # nodes that failed to return some partition in full
        self._warned: set[bytes] = set()
        self._nodes = nodes
        self._members: dict[bytes, Member] = {}
        self._exact: dict[bytes, dict[str, Any]] | None = None  # see `_exact_statuses`
        self._first_holders: set[bytes] = set()  # the nodes that may hold some of partition 0
        self._awaits_restarts = True  # until one such wait was in vain
        self._holdings: Holdings | None = None
        self._asking_for_holdings = asyncio.Lock()

    @property
    def members(self) -> list[Member]:
        return sorted(self._members.values(), key=by_name)

    @property
    def missing_names(self) -> list[str]:
        return [one.name for one in self.members if one.node in self.missing]

    def states(self, partition: int, prefix: bytes = b"") -> AsyncGenerator[Rows]:
        """Yield pages of a partition's keys that begin with `prefix`, with their merged states."""
        return self._read(Copy.KIND, partition, prefix)

    async def keys(self, partition: int) -> AsyncGenerator[Sequence[bytes]]:
        """Yield the keys of a partition in pages, including deleted keys."""
        async for rows in self._read(Scan.KIND, partition):
            yield rows.keys

    async def exact(
        self, partition: int, may_wait: bool = True
    ) -> AsyncGenerator[Listed | TooFewOwners]:
        """Yield pages of a partition's linearizable keys, as listed by a majority of replicas.

        Yields TooFewOwners if no majority can list them. With `may_wait`, it first waits for
        owners that are still recovering their Paxos state.
        """
        _, owners, epoch = await self._owners_of(partition)
        machine = ExactListing(owners, epoch, may_wait)
        async for effect in self._run(machine, LIST, partition):
            yield effect

    async def clock(self) -> Clock:
        return await cluster_clock(self._nodes)

    async def exact_watermark(self) -> int:
        """Return the highest version in the GC watermarks of the nodes that answer."""
        found = [one.get("watermark", 0) for one in (await self._exact_statuses()).values()]
        return int(max(found, default=0))

    async def has_lost_logs(self, partition: int) -> bool:
        """Return whether lost files leave a partition without a majority that can log votes."""
        known, owners = self._exact or await self._exact_statuses(), self._nodes.ring.owners
        lost = [bool(known[one].get("has_lost_log")) for one in owners(partition) if one in known]
        return any(lost) and lost.count(False) <= self._nodes.ring.copies // 2

    async def peek(self, partition: int, keys: Sequence[bytes]) -> list[AgreedValue]:
        """Read exact keys from a majority of their owners, without a vote."""
        found: list[AgreedValue] = []
        while left := keys[len(found) :]:
            _, owners, epoch = await self._owners_of(partition)
            fields, needed = (partition, left, epoch), len(owners) // 2 + 1
            answers = await asyncio.gather(*(self._ask(one, PEEK, fields) for one in owners))
            pages = [one.states for one in answers if isinstance(one, Copied) and one.states]
            if len(pages) < needed:
                text = f"only {len(pages)} owners sent the exact keys of partition {partition}"
                raise UnavailableError(needed, len(pages), text)
            found += map(latest_value, zip(*pages, strict=False))  # up to the shortest page
        return found

    async def _exact_statuses(self) -> dict[bytes, dict[str, Any]]:
        """Fetch and remember the part `exact` of the status of each node that answers."""
        statuses = await self._nodes.statuses([one.node for one in self._nodes.ring.members])
        self._exact = {node: one.get("exact", {}) for node, one in statuses.items() if one}
        return self._exact

    async def _ask(self, node: bytes, kind: int, fields: Sequence[Any]) -> Any:
        # A node that cannot write refuses a page if a change in it has just been rolled back.
        answer = None
        for _ in range(ROLLBACK_TRIES):
            answer = message_in(await self._nodes.ask(node, kind, fields))
            if not isinstance(answer, Refused) or answer.code != Code.READ_ONLY:
                break
            await asyncio.sleep(ROLLBACK_PAUSE_S)
        return answer

    async def exact_keys(self) -> int:
        """Estimate the cluster's number of linearizable keys. Adds silent nodes to `missing`."""
        ring = self._nodes.ring
        statuses = await self._nodes.statuses(
            [one.node for one in ring.members if one.node not in self._nodes.placement.empty]
        )
        self.missing.update(node for node, status in statuses.items() if status is None)
        held = sum(one.get("exact", {}).get("keys", 0) for one in statuses.values() if one)
        return -(-int(held) // ring.copies)

    async def _read(self, kind: int, partition: int, prefix: bytes = b"") -> AsyncGenerator[Rows]:
        machine = PartitionScan(*await self._holders_of(partition))
        async for effect in self._run(machine, kind, partition, prefix):
            if isinstance(effect, ScanDone):
                self._check_complete(partition, effect)
            else:
                yield effect

    async def _run(
        self, machine: PartitionScan | ExactListing, kind: int, partition: int, prefix: bytes = b""
    ) -> AsyncGenerator[Any]:
        nodes_of = self._holders_of if isinstance(machine, PartitionScan) else self._owners_of
        effects: Sequence[Any] = machine.start()
        while True:
            asks = []
            for effect in effects:
                if isinstance(effect, RequestPage):
                    asks.append(effect)
                elif isinstance(effect, FetchView):
                    await asyncio.sleep(effect.after_s)
                    await self._nodes.learn(effect.nodes)
                    effects = machine.on_ring(*await nodes_of(partition))
                    break
                else:
                    yield effect
            else:
                if not asks:
                    return
                pages = await asyncio.gather(
                    *(self._page(kind, partition, ask, prefix) for ask in asks)
                )
                by_node: Any = {ask.node: page for ask, page in zip(asks, pages, strict=True)}
                if isinstance(machine, PartitionScan) and self._has_removed(machine.nodes):
                    effects = machine.on_ring(*await nodes_of(partition))
                else:
                    effects = machine.on_pages(by_node)

    def _has_removed(self, nodes: Sequence[bytes]) -> bool:
        # A replaced stand-in changes no epoch, and may hold deleted values (rule joint-removal).
        return not self._nodes.placement.view.removals.keys().isdisjoint(nodes)

    async def _owners_of(self, partition: int) -> tuple[Sequence[bytes], Sequence[bytes], bytes]:
        """Connect to a partition's nodes; return (fallback replicas, owners, ownership epoch)."""
        ring = self._nodes.ring
        self._members |= {member.node: member for member in ring.members}
        empty = self._nodes.placement.empty
        nodes = tuple(node for node in ring.preference(partition) if node not in empty)
        await self._nodes.reach(nodes)
        return nodes[ring.copies :], nodes[: ring.copies], ring.epoch_of(partition)

    async def _holders_of(self, partition: int) -> tuple[Sequence[bytes], Sequence[bytes], bytes]:
        """Return `_owners_of`, without the other nodes that hold nothing of the partition."""
        async with self._asking_for_holdings:
            until = asyncio.get_running_loop().time() + RESTART_S
            while True:
                placement = self._nodes.placement
                others, owners, epoch = await self._owners_of(partition)
                if self._holdings is None or not self._holdings.covers(placement, partition):
                    self._holdings = Holdings(placement, nodes_to_ask(placement))
                replies = (await self._nodes.ask_all(self._holdings.unanswered, HOLDINGS)).items()
                self._holdings.add({at: one[1][0] for at, one in replies if one and one[0] == HELD})
                holders = self._holdings.to_read(others, partition)
                # A node that starts or stops takes connections, but refuses requests.
                down = {*self._nodes.unconnected([*holders, *owners]), *self._holdings.unanswered}
                if not (self._awaits_restarts and may_be_a_group(down, placement.ring)):
                    break
                await asyncio.sleep(RESTART_POLL_S)
                self._awaits_restarts = asyncio.get_running_loop().time() < until
        # Every node records that there is a backup, because those that it reads may be replaced.
        if self._is_backup and partition == 0:
            self._first_holders.update(holders, owners)
            return others, owners, epoch
        return holders, owners, epoch

    def _check_complete(self, partition: int, done: ScanDone) -> None:
        if self._is_backup and partition == 0:
            done = ScanDone(done.missing & self._first_holders, done.missing_owners)
        self.missing |= done.missing
        nodes, w = len(self._members), self.config.settings.w
        coverage = done.coverage(w)
        if coverage is not Coverage.ALL and self._must_be_whole:
            self.is_partial = coverage is Coverage.STRICT  # a partial result could have been had
            answered, needed = nodes - len(done.missing), nodes - w + 1
            text = (
                f"{answered} of {nodes} nodes returned all their data for partition {partition};"
                f" with fewer than {needed}, a write acknowledged by {w} may be missing"
            )
            raise UnavailableError(needed, answered, text)
        if coverage is Coverage.TOO_LITTLE:
            copies = self.config.settings.n
            answered, needed = copies - done.missing_owners, copies - w + 1
            text = (
                f"{answered} of {copies} owners returned all their data for partition {partition};"
                f" with fewer than {needed}, even a strict write may be missing"
            )
            raise UnavailableError(needed, answered, text)
        new = done.missing - self._warned
        self._warned |= new
        if coverage is Coverage.STRICT:
            if new or not self.is_partial:
                warn_of_partial_result(self.missing_names)
            self.is_partial = True
        elif new:
            _log.warning(
                "not all data of %s was read, so the result may lack writes that were made with a"
                " lower w or have lost a copy; repeat this when the cluster is healthy",
                ", ".join(one.name for one in self.members if one.node in new),
            )

    async def _page(
        self, kind: int, partition: int, ask: RequestPage, prefix: bytes
    ) -> Page | EpochMismatch | None:
        more: Sequence[Any] = () if ask.epoch is None else (ask.epoch,)
        # Nodes take a request without a prefix for a backup's, and keep tombstones for it.
        if kind == Copy.KIND and (prefix or not self._is_backup):
            more = ask.epoch, prefix
        answer = await self._ask(ask.node, kind, (partition, ask.after, *more))
        return EpochMismatch() if is_epoch_mismatch(answer) else _page_of(answer, ask.after)


def warn_of_partial_result(missing: Sequence[str]) -> None:
    _log.warning("the result %s; repeat this when the cluster is healthy", lacking_writes(missing))


@asynccontextmanager
async def open_reader(
    session: Session, credentials: Credentials, is_backup: bool = False, must_be_whole: bool = False
) -> AsyncIterator[Reader]:
    credentials = session.current(credentials)
    with closing(NodeConnections.of(session, credentials)) as nodes:
        await nodes.discover(session.view_request)
        try:
            yield Reader(session.config, nodes, is_backup, must_be_whole)
        except UnavailableError:
            await nodes.raise_if_own_fault()
            raise


async def scan(session: Session, credentials: Credentials) -> AsyncGenerator[list[bytes]]:
    """Yield each key of the cluster once, in pages. Raises UnavailableError if W nodes fail."""
    async with open_reader(session, credentials, must_be_whole=True) as reader:
        for partition in range(reader.config.settings.partitions):
            async for keys in reader.keys(partition):
                yield list(keys)


def key_before(prefix: bytes, max_len: int) -> bytes:
    """Return the last possible key that sorts before `prefix` (b"" if none), as a scan cursor."""
    if not prefix or not prefix[-1]:
        return prefix[:-1]
    return (prefix[:-1] + bytes((prefix[-1] - 1,))).ljust(max_len, b"\xff")


def _page_of(answer: Any, after: bytes) -> Page | None:
    if not isinstance(answer, Copied | Scanned):
        return None
    keys = answer.keys
    states = answer.states if isinstance(answer, Copied) else [b""] * len(keys)
    last = len(keys) < answer.size
    fits = len(states) == len(keys) and is_ascending(after, keys) and (keys or last)
    return Page(keys, states, last, bool(answer.complete)) if fits else None
