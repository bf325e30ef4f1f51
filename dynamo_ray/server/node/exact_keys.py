"""Connects a node's Paxos state machine for linearizable keys to the network and the disk.

Paxos is safe only if a node remembers its votes, or knows that it has lost them. So a vote is sent
only after it has been fsynced. Before its first vote, the node also creates the marker file VOTED.
If that file exists at startup but the registers do not, the node knows that it lost votes.
"""

# Votes also count as lost if the file with the node's saved view is missing. Without that file, the
# node could vote for a slot that it has already given to another node (rule one-vote-history).

import logging
from typing import Any

from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.messages.effects import PersistVotes, Reply
from dynamo_ray.core.messages.repair import Copy
from dynamo_ray.core.node.census import Census, scan_registers
from dynamo_ray.core.node.voting import Voting
from dynamo_ray.server.member_server import MemberServer, monotonic_ms
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.register_store import RegisterStore
from dynamo_ray.storage.errors import StorageError

WARN_EVERY_MS = 60_000
DAY_MS = 86_400_000
IDS_AHEAD = (
    "a wrong clock has dated some exact keys up to {days} days ahead, so their writes take longer"
    " until the time has caught up; nothing is lost, and you need do nothing"
)
_log = logging.getLogger("dynamo_ray.server")


class ExactKeyDriver:
    def __init__(self, member: MemberServer, log: LogDriver, registers: RegisterStore) -> None:
        self._member, self._log = member, log
        self._registers = registers
        self._census = Census(registers.maps, scan_registers)
        registers.on_synced, registers.on_failed = self._on_synced, self._on_failed
        self._has_marker = not registers.is_new
        self._is_marking = self._has_begun = False
        self._waiting: list[PersistVotes] = []
        """Log records with Paxos votes, held back until the marker file VOTED has been written."""
        self._synced = self._next_warning_ms = 0
        self._has_lost_view = not registers.is_new and not log.storage.had_view
        self._voting = Voting(log.node)
        self.blocks_view_save = False
        """True if the membership view may not be saved until a loss of Paxos votes is on disk."""

    def begin(self) -> None:
        member, registers = self._member, self._registers
        placement, doubted_partitions = member.placement, registers.doubted
        if self._has_lost_view:
            doubted_partitions = frozenset(range(placement.ring.partitions))
        begun = self._voting.begin(
            member.settings, placement, registers.maps, doubted_partitions, registers.is_new
        )
        self.blocks_view_save = self._has_lost_view and bool(begun)
        member.time.on_update()
        self._log.perform(begun)

    @property
    def may_log_directly(self) -> bool:
        """Whether the node is initialised and running, so that C code may log its Paxos votes."""
        is_open = self._has_marker and not self._registers.is_closed
        return is_open and self._voting.can_log and not self.blocks_view_save

    def persist(self, record: PersistVotes) -> None:
        # Per-partition records hold no votes, so they can be logged before the marker exists.
        has_votes = any(key != META_KEY for key in record.keys)
        if self._has_marker or not (has_votes or self._waiting):
            self._has_begun = True
            self._registers.persist([record])
            return
        self._waiting.append(record)
        if not self._has_begun:
            self._ensure_marker()

    def page(self, requester: Any, request: Copy, keys: list[bytes] | None = None) -> list[Reply]:
        """Answer a request for a partition's linearizable keys with one page of their Paxos state.

        Returns the reply, addressed to `requester`, for the caller to send. With `keys`, the page
        has the values of those.
        """
        return self._voting.page(requester, request, keys, monotonic_ms())

    def on_tick(self) -> None:
        if self._has_marker:
            self._registers.on_tick()
        if monotonic_ms() >= self._next_warning_ms and (prolonged := self._voting.take_prolonged()):
            _log.warning(
                "%d exact keys may expire late, by up to their whole lifetime, because no two"
                " clocks confirm their age after a restart or transfer; delete any that must end"
                " sooner",
                prolonged,
            )
            self._next_warning_ms = monotonic_ms() + WARN_EVERY_MS

    def advice(self) -> list[str]:
        ahead_ms = self._voting.ids_ahead_ms()
        return [IDS_AHEAD.format(days=round(ahead_ms / DAY_MS))] if ahead_ms > DAY_MS else []

    def status(self) -> dict[str, Any]:
        live = self._census.count(self._member.time.wall_ms()).status()
        return {"exact": {**self._registers.status(), **live, **self._voting.status()}}

    def _on_synced(self, position: int) -> None:
        self.blocks_view_save, self._synced = False, position
        if self._has_marker:
            self._log.perform(self._log.node.on_votes_synced(position))
        else:
            self._ensure_marker()

    def _ensure_marker(self) -> None:
        if not self._is_marking:
            self._is_marking = True
            self._member.spawn(self._write_marker())

    async def _write_marker(self) -> None:
        registers = self._registers
        try:
            is_saved = await self._log.save_view(self._member.view)
            self._has_marker = is_saved and await registers.begin_queued()
        except StorageError as error:
            _log.error("cannot start voting on exact keys, will retry: %s", error)
        finally:
            self._is_marking = False
        if not self._has_marker:
            self._on_failed(cut_back=True)
            return
        registers.persist(self._waiting)
        self._waiting = []
        if self._synced:
            self._log.perform(self._log.node.on_votes_synced(self._synced))

    def _on_failed(self, cut_back: bool) -> None:
        self._waiting, self._synced, self._has_begun = [], 0, False
        self._log.perform(self._log.node.on_votes_failed(cut_back))
