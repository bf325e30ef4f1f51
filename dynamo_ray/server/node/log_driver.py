"""Performs the disk writes of a node's state machine, and reports their results to it.

All records of one loop iteration are appended in one write (group commit). Small appends run on the
event loop, because handing them to a thread costs more than the write. Fsyncs have their own
thread, so that appends continue meanwhile.
"""

import asyncio
from collections.abc import Callable, Sequence

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.messages.effects import Grant, NodeEffect, Persist
from dynamo_ray.core.node.node import Node
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer, monotonic_ms
from dynamo_ray.server.node.durable_log import size_of
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.server.node.writer import Writer
from dynamo_ray.storage.errors import AppendFailedError
from dynamo_ray.storage.log import PACKED_BYTES_MAX

INLINE_BYTES = PACKED_BYTES_MAX  # larger appends are encoded and written in a thread


class LogDriver(Writer[Persist]):
    def __init__(
        self,
        member: MemberServer,
        node: Node,
        storage: NodeStorage,
        perform: Callable[[Sequence[NodeEffect]], None],
    ) -> None:
        soon = member.before_flush
        super().__init__(
            storage.append, self.on_append, size_of, is_inline=self.may_append_now, soon=soon
        )
        self.node, self.storage, self.perform = node, storage, perform
        self.on_logged: Callable[[int], None] = lambda size: None
        """Called with the size in bytes of each append."""
        self.synced_at = 0.0
        self.sync_thread = runtime.Executor("fsync")
        self._spawn = member.spawn
        self._syncing: asyncio.Task[None] | None = None
        self._sync_due = False
        self._grants: list[Grant] = []

    def may_append_now(self, size: int) -> bool:
        return size <= INLINE_BYTES and not self.is_busy and not self.storage.store.starts_segment

    def on_append(self, batch: list[Persist], size: int, problem: AppendFailedError | None) -> None:
        if problem is None:
            self.perform(self.node.on_appended(batch[-1].position, monotonic_ms()))
            self.on_logged(size)
        else:
            self.perform(self.node.on_append_failed(problem.cut_back))

    @property
    def wants_sync(self) -> bool:
        """True if the log has records that are not yet known to be fsynced."""
        return self.node.synced < self.storage.appended

    @property
    def is_syncing(self) -> bool:
        return self._syncing is not None

    def sync(self) -> None:
        self._sync_due = True
        if self._syncing is None:
            self._syncing = self._spawn(self._sync_in_thread())

    async def _sync_in_thread(self) -> None:
        try:
            while self._sync_due:
                position = self.storage.appended
                await self.sync_thread.run(self.storage.sync)
                self.synced_at = asyncio.get_running_loop().time()
                self._sync_due = False  # a request for a later position sets it again
                self.perform(self.node.on_synced(position))
        finally:
            self._syncing = None

    async def drain(self) -> None:
        """Stop the node's state machine, and wait until its last log appends and fsyncs finish."""
        self.perform(self.node.on_stop())
        await self.written()
        while self._syncing is not None:
            await asyncio.wait([self._syncing])

    async def save_view(self, view: View) -> bool:
        """Merge `view` into the view on disk. Return False if it could not be written."""
        is_saved = await asyncio.to_thread(self.storage.persist_view, view)
        self.node.on_view_saved(self.storage.saved_view)
        return is_saved

    def grant(self, grant: Grant) -> None:
        self._grants.append(grant)
        if len(self._grants) == 1:
            self._spawn(self._grant())

    async def _grant(self) -> None:
        # A promise to keep received slots is written only after their data is in the log.
        grants: list[Grant] = []

        def still_valid() -> list[Grant]:
            nonlocal grants
            grants, self._grants = self._grants, []
            return [one for one in grants if self.node.is_current(one)]

        def save(standing: list[Grant]) -> bool:
            return bool(standing) and self.storage.grant(standing)

        standing, is_durable = await self.run_prepared(still_valid, save)
        for one in grants:
            self.perform(self.node.on_granted(one, is_durable and one in standing))
