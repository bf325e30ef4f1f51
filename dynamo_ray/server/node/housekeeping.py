"""Monitors a storage node's memory and disk usage, returns freed memory, and takes snapshots."""

import asyncio
import logging
from typing import Any

from dynamo_ray.core.node.capacity import Capacity, nodes_on_host
from dynamo_ray.core.node.contents import Contents
from dynamo_ray.core.node.snapshot_pace import Turn
from dynamo_ray.core.node.space import for_admission
from dynamo_ray.native import module
from dynamo_ray.server.host import MemoryBudget, resident
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.reclaiming import Defragmenter, HeapTrimmer
from dynamo_ray.server.node.register_store import RegisterStore
from dynamo_ray.server.node.snapshots import SnapshotScheduler

# Interval between usage checks. Even an idle node checks, since other processes may fill the disk.
CHECK_EVERY_S = 1.0
_log = logging.getLogger("dynamo_ray.server")


class Housekeeping:
    def __init__(
        self, member: MemberServer, log: LogDriver, registers: RegisterStore, budget: MemoryBudget
    ) -> None:
        self._member, self._storage, self._writer = member, log.storage, log
        self._registers, self._budget = registers, budget
        self._capacity = Capacity(log.node)
        self._contents = Contents(log.node)
        library = module()
        self._defragmenter = Defragmenter(library, self._contents.tables) if library else None
        self._trimmer = HeapTrimmer()
        self._next_check_s = 0.0
        self._trusted_bytes = 0
        self._logged_shortage = ""
        self._snapshots = SnapshotScheduler(self._contents, log, self.truncate_log)
        self._schedulers = self._snapshots, registers.snapshots
        for one in self._schedulers:
            one.spawn, one.on_end = member.spawn, self._on_snapshot_end
            one.idle_time = self._contents.idle_time

    @property
    def trusted_bytes(self) -> int:
        """How many more bytes may be logged before free memory and disk space must be rechecked."""
        return max(0, self._trusted_bytes)

    def set_memory_limit(self, text: str) -> None:
        self._budget.set(text)

    def on_logged(self, size: int) -> None:
        self._trusted_bytes -= size
        if self._trusted_bytes < 0:
            self._next_check_s = 0.0
            self._check_if_due(asyncio.get_running_loop().time())

    @property
    def is_idle(self) -> bool:
        is_compact = self._defragmenter is None or self._defragmenter.is_idle
        is_checked = bool(self._next_check_s) and self._capacity.has_room
        return is_compact and is_checked and not any(one.running for one in self._schedulers)

    def on_tick(self, now_s: float) -> None:
        if self._defragmenter is not None:
            self._defragmenter.on_tick(now_s)
        self._check_if_due(now_s)
        self._capacity.update_advice(now_s, self._member.placement, self._member.summary)

    def _check_if_due(self, now_s: float) -> None:
        if now_s >= self._next_check_s or not self._capacity.has_room:
            self.check_usage(now_s)
        self._snapshots.start_if_due(self._storage, self._storage.needs_truncation)

    def check_usage(self, now_s: float) -> None:
        self._next_check_s = now_s + CHECK_EVERY_S
        nodes, shares = nodes_on_host(self._member.view, self._member.record)
        self._contents.idle_time.on_nodes_on_host(nodes)
        for one in self._schedulers:
            one.turn = Turn.of(self._member.me, self._member.ring)
        taken = resident()
        count = self._capacity.on_memory(now_s, taken, self._budget, shares)
        self._trimmer.on_sample(now_s, count, taken)
        held = self._contents.snapshot_bytes()
        exact = self._registers.measure(nodes, held)
        is_running = self._snapshots.running is not None
        space = self._storage.space(held, nodes, is_running, exact.held if exact else 0)
        self._snapshots.space = space
        unfinished = sum(one.running.pace.written_bytes for one in self._schedulers if one.running)
        self._trusted_bytes = self._capacity.on_disk(for_admission((space, exact), unfinished))
        if (shortage := self._capacity.shortage) != self._logged_shortage:
            self._logged_shortage = shortage
            _log.warning("%s", self._shortage_message(shortage))

    def snapshot(self) -> asyncio.Future[dict[str, Any]]:
        return self._snapshots.take(self._storage)

    async def erase(self) -> dict[str, Any]:
        """Replace all files of the ordinary keys by a new snapshot, and return its statistics."""
        return await self._snapshots.erase(self._storage, self._release_log)

    async def truncate_log(self) -> None:
        """Delete the log segments whose data is already in the last snapshot."""
        if self._snapshots.is_tight() or self._storage.is_release_overdue:
            await self._release_log()
        else:
            await self._writer.run(self._storage.cut_log)

    async def _release_log(self) -> None:
        await self._writer.run(self._storage.release_log, self._storage.puts.all())

    async def close(self) -> None:
        await self._snapshots.close()

    def status(self) -> dict[str, Any]:
        return {**self._capacity.status(), "snapshot": self._snapshots.last}

    def advice(self) -> list[str]:
        return self._budget.advice(nodes_on_host(self._member.view, self._member.record)[1])

    def _shortage_message(self, resource: str) -> str:
        if not resource:
            return "the node accepts new data again"
        if loss := self._storage.store.loss:
            return f"the node refuses new data because {loss}"
        space = self._snapshots.space
        missing = space.missing if resource == "disk" and space is not None else 0
        if not missing:
            cause = "its memory is full (`dynamo-ray usage` shows what takes it)"
            cause = "its disk is full or failing" if resource == "disk" else cause
            return f"the node refuses new data because {cause}"
        advice = f"free {missing / 1e6:,.1f} MB, and it resumes automatically"
        return f"the node refuses new data because its disk is full; {advice}"

    def _on_snapshot_end(self, stall_s: float) -> None:
        self._member.longest_stall_s = max(self._member.longest_stall_s, stall_s)
        self._next_check_s = 0.0  # the measurement that caused this snapshot would cause another
