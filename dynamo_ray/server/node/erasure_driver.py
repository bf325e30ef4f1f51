"""Erases old values from a node's disk on command, when it is drained, and from its quarantine.

core/node/erasure_steps.py has the command's steps. A node also takes the step SHARED by itself, and
the logs keep their own deadlines (core/node/erasure.py).
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Any

from dynamo_ray.core.node.erasure import SEARCH_S, quarantine_s
from dynamo_ray.core.node.erasure_steps import Preparation, Step, has_others_keys
from dynamo_ray.core.node.status import is_rebuilt
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer, monotonic_ms, wall_ms
from dynamo_ray.server.node.add_ons import without_removed_items
from dynamo_ray.server.node.disk_check import DiskCheckDriver
from dynamo_ray.server.node.durable_log import DurableLog
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.server.node.log_driver import LogDriver
from dynamo_ray.server.node.register_store import RegisterStore
from dynamo_ray.storage import quarantine
from dynamo_ray.storage.errors import StorageError

SWEEP_S, POLL_S, RETRY_S = 10.0, 0.2, 60.0
# After each slice of a search, a node rests this many times as long, since all search at once.
REST = 4


class ErasureDriver:
    """`unreachable` returns the ids of the nodes that are away, and `name` the name of one."""

    def __init__(
        self,
        member: MemberServer,
        log: LogDriver,
        registers: RegisterStore,
        housekeeping: Housekeeping,
        disk_check: DiskCheckDriver,
        unreachable: Callable[[], frozenset[bytes]],
        name: Callable[[bytes], str],
    ) -> None:
        self._member, self._node, self._storage = member, log.node, log.storage
        self._registers, self._housekeeping = registers, housekeeping
        self._disk_check, self._unreachable, self._name = disk_check, unreachable, name
        self._perform = log.perform
        self._swept_s = runtime.monotonic()
        self._search_s = self._swept_s  # when the next search for removed items is due
        self._sweeping = asyncio.Lock()

    def on_tick(self) -> None:
        is_empty, now_s = self._is_drained and not has_others_keys(self._node), runtime.monotonic()
        for log in self._logs():
            log.erasure.on_emptied(is_empty)
        if now_s - self._swept_s >= SWEEP_S:
            self._swept_s = now_s
            if any(log.disk.exists(quarantine.FOLDER) for log in self._logs()):
                self._member.spawn(self._sweep(is_urgent=is_empty))
        if now_s >= self._search_s and self._disk_check.may_serve:
            self._search_s = inf
            self._member.spawn(self._search())

    @property
    def is_erasing(self) -> bool:
        """Whether the node is drained, and has yet to erase the values that it has handed over."""
        if not self._is_drained:
            return False
        has_quarantine = self._member.settings.n > 1 and self._quarantine()
        has_files = any(log.may_hold_old_values and not log.store.loss for log in self._logs())
        return bool(has_others_keys(self._node) or has_files or has_quarantine)

    async def run(self, step: Step, timeout_s: float) -> dict[str, Any]:
        """Carry out a step. Return a failure, or else what SHARED leaves or FILES writes."""
        if not self._disk_check.may_serve:
            return {"problem": "it is still checking whether its disk is an old copy"}
        if step is Step.FILES:
            return await self._rewrite_files()
        member, ends_s = self._member, runtime.monotonic() + timeout_s
        times_ms = monotonic_ms(), member.time.wall_ms()
        work = Preparation(self._node, step, *times_ms, without_removed_items)
        while True:
            began_s = runtime.monotonic()
            awaited = work.advance(monotonic_ms(), self._unreachable() - member.placement.empty)
            self._perform(work.take_effects())
            if work.absent:
                return {"absent": sorted(map(self._name, work.absent))}
            if awaited is None:
                return {"unsearched": sorted(work.unsearched)} if work.unsearched else {}
            if runtime.monotonic() >= ends_s:
                return {"problem": awaited or "it has not searched all keys for old values yet"}
            rest_s = REST * (runtime.monotonic() - began_s)  # long if the process was paused
            await runtime.sleep(POLL_S if awaited else min(POLL_S, rest_s))

    async def _search(self) -> None:
        began_s, pause_s = runtime.monotonic(), RETRY_S
        try:
            if (await self.run(Step.SHARED, inf)).keys() <= {"unsearched"}:
                pause_s = SEARCH_S
        finally:
            self._search_s = began_s + pause_s

    async def _rewrite_files(self) -> dict[str, Any]:
        try:
            written = await self._housekeeping.erase()
            exact = await self._registers.erase()
        except StorageError as error:
            return {"problem": str(error)}
        if "problem" in exact:
            return {**written, "problem": f"exact keys: {exact['problem']}"}
        await self._sweep(is_urgent=True)
        if folder := self._quarantine():
            problem = f"{folder} may have the only copy of some data; delete it if you need none"
            return {"problem": problem, **written}
        return written

    async def _sweep(self, is_urgent: bool) -> None:
        async with self._sweeping:
            is_whole = self._disk_check.may_serve and is_rebuilt(self._node)
            keep_ms = int(1000 * quarantine_s(self._member.settings.n, is_urgent))
            for log in self._logs():
                await asyncio.to_thread(log.sweep_quarantine, wall_ms(), is_whole, keep_ms)

    def _quarantine(self) -> str:
        """Return the path of a quarantine folder that has files, or ""."""
        disks = (log.disk for log in self._logs() if quarantine.has_files(log.disk))
        return next((f"{disk.name}/{quarantine.FOLDER}" for disk in disks), "")

    @property
    def _is_drained(self) -> bool:
        return self._member.me in self._member.placement.unused

    def _logs(self) -> list[DurableLog]:
        return [log for log in (self._storage, self._registers.log) if log is not None]
