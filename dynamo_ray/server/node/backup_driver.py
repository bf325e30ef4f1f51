"""Keeps a node's record of the backups (core/node/backup_record.py) on its disk."""

import asyncio
from collections.abc import Sequence
from typing import Any

from dynamo_ray.core.messages.repair import Copied
from dynamo_ray.core.node.backup_record import BackupRecord
from dynamo_ray.native.columns import highest_writers
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer, reply_to
from dynamo_ray.server.node.log_driver import LogDriver

SAVE_EVERY_S = 1.0


class BackupDriver:
    def __init__(self, member: MemberServer, log: LogDriver) -> None:
        self._member, self._storage = member, log.storage
        earlier = self._storage.store.earlier_incarnation
        saved_by, saved = self._storage.backed_up
        self._record = BackupRecord(
            log.node,
            saved,
            has_gap=earlier != saved_by,
            is_new=not earlier and not self._storage.store.doubted,
            is_old_disk=self._storage.verdict is not None,
        )
        self.on_report = self._record.on_report
        self._saving = asyncio.Lock()
        self._next_s = 0.0
        # A tombstone with an earlier date would leave before the grace of that backup has ended.
        member.time.machine.on_stored(self._record.last_backup_s - runtime.monotonic())

    def report(self) -> dict[str, str]:
        return self._record.report(self._storage.store.identity.incarnation)

    @property
    def is_idle(self) -> bool:
        return not self._record.has_gap

    def on_tick(self, now_s: float) -> None:
        """Update and save the record."""
        time = self._member.time
        self._record.on_tick(self._member.placement, time.wall_ms(), time.machine.is_compared)
        if now_s >= self._next_s and not self._has_gap_on_disk():
            self._next_s = now_s + SAVE_EVERY_S
            if (
                self._record.can_be_saved
                and self._content() != self._storage.backed_up
                and not self._saving.locked()
            ):
                self._member.spawn(self._save())

    def send_page(self, connection: Any, call: int, fields: Sequence[Any]) -> None:
        """Send a page of states to a backup, once the record on disk covers them."""
        writers = highest_writers(Copied(*fields).states)
        self._record.on_page(self._member.view, writers, self._member.time.wall_ms())
        self._member.spawn(self._save_and_send(connection, call, fields))

    async def _save_and_send(self, connection: Any, call: int, fields: Sequence[Any]) -> None:
        # A full disk must not prevent a backup. The other nodes learn the record all the same.
        await self._save()
        reply_to(connection, call, Copied.KIND, fields)

    async def _save(self) -> None:
        async with self._saving:
            content = self._content()
            if content != self._storage.backed_up and not self._has_gap_on_disk():
                await asyncio.to_thread(self._storage.persist_backed_up, *content)

    def _has_gap_on_disk(self) -> bool:
        """Return whether saving is useless, because a restart will assume a backup anyway."""
        return (
            self._record.has_gap
            and self._storage.backed_up[0] != self._storage.store.identity.incarnation
        )

    def _content(self) -> tuple[bytes, bytes]:
        incarnation = self._storage.store.identity.incarnation
        return b"" if self._record.has_gap else incarnation, self._record.encode()


class BackupConnection:
    """Stands for the connection of a backup, so that its pages pass through a BackupDriver."""

    def __init__(self, connection: Any, driver: BackupDriver) -> None:
        self._connection, self._driver = connection, driver

    def reply(self, call: int, kind: int, fields: Sequence[Any]) -> None:
        if kind == Copied.KIND:
            self._driver.send_page(self._connection, call, fields)
        else:
            self._connection.reply(call, kind, fields)
