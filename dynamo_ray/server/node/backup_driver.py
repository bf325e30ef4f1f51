"""Keeps a node's record of the backups (core/repair/backed_up.py) complete, and on its disk."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from math import inf
from typing import Any

from dynamo_ray.core.membership.levels import Level, published_level
from dynamo_ray.core.messages.repair import Copied
from dynamo_ray.core.repair.backed_up import NO_BACKUP, ROUNDING_MS, UNKNOWN
from dynamo_ray.core.versions.clock import KEY_EPOCH_BYTES, NODE_BYTES, writer_id
from dynamo_ray.native.columns import highest_writers
from dynamo_ray.process import runtime
from dynamo_ray.server.member import Member, reply_to
from dynamo_ray.server.node.log_driver import LogDriver

SAVE_EVERY_S = 1.0
LAST_KEY_EPOCH = 256**KEY_EPOCH_BYTES - 1


class BackupDriver:
    def __init__(self, member: Member, log: LogDriver) -> None:
        self._member, self._storage = member, log.storage
        self._record, self._dots = log.node.reaper.backed_up, log.node.replica.dots
        self._record.merge(self._storage.backed_up[1])
        earlier = self._storage.store.earlier_incarnation
        # Whether an earlier release may have served a backup that is not in the record.
        self._has_gap = earlier != self._storage.backed_up[0]
        if not earlier and not self._storage.store.doubted:  # a node of a new cluster
            self._record.last_ms = max(self._record.last_ms, NO_BACKUP)
        # On an empty or old disk, the node may have forgotten what it sent to a later backup.
        is_current = self._record.last_ms != UNKNOWN and self._storage.verdict is None
        self._remembers_until_ms = inf if is_current else self._record.last_ms
        self._forgetful: dict[bytes, str] = {}  # the nodes that report that, and their runs
        self._unaware: set[bytes] = set()  # the nodes that have no record either
        self._saving = asyncio.Lock()
        self._next_s = 0.0
        # A tombstone with an earlier date would leave before the grace of that backup has ended.
        backup_s = (self._record.last_ms - ROUNDING_MS) / 1000
        member.time.machine.on_stored(backup_s - runtime.monotonic())

    def report(self) -> dict[str, Any]:
        has_forgotten = self._record.last_ms > self._remembers_until_ms
        run = self._storage.store.identity.incarnation.hex() if has_forgotten else ""
        return {"backups": self._record.encode().hex(), "forgot_backups": run}

    def on_report(self, node: bytes, report: dict[str, Any]) -> None:
        self._record.merge(bytes.fromhex(report.get("backups", "")))
        if self._record.last_ms == UNKNOWN:
            self._unaware.add(node)
        if (run := report.get("forgot_backups")) and self._forgetful.get(node) != run:
            self._forgetful[node], self._record.has_lost_a_part = run, True

    def on_tick(self, now_s: float, is_mixed: bool) -> None:
        """Update and save the record. `is_mixed` says that some node runs an earlier release."""
        is_lost = self._record.last_ms == UNKNOWN and all(
            one.node in self._unaware or one.node == self._member.me
            for one in self._member.ring.members
        )
        if is_mixed or is_lost or self._has_gap:
            self._assume_backup()
            is_dated = self._member.time.machine.is_compared
            self._has_gap = is_mixed or not self._dots.begun or not is_dated
        if self._record.has_lost_a_part:
            self._record.widen(self._writers_so_far())
        if now_s >= self._next_s and not self._has_gap_on_disk():
            self._next_s = now_s + SAVE_EVERY_S
            if (
                self._dots.begun
                and self._content() != self._storage.backed_up
                and not self._saving.locked()
            ):
                self._member.spawn(self._save())

    def send_page(self, connection: Any, call: int, fields: Sequence[Any]) -> None:
        """Send a page of states to a backup, once the record on disk covers them."""
        if self._record.last_ms == UNKNOWN:
            self._assume_backup()
        self._record.on_page(highest_writers(Copied(*fields).states), self._member.time.wall_ms())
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
            self._has_gap and self._storage.backed_up[0] != self._storage.store.identity.incarnation
        )

    def _content(self) -> tuple[bytes, bytes]:
        incarnation = self._storage.store.identity.incarnation
        return b"" if self._has_gap else incarnation, self._record.encode()

    def _assume_backup(self) -> None:
        """Record a backup of everything that this node or an earlier process has written so far."""
        self._record.add(self._writers_so_far(), self._member.time.wall_ms())

    def _writers_so_far(self) -> list[bytes]:
        writers = []
        for node, one in self._member.view.nodes().items():
            is_old = published_level(one) < Level.EARLY_REMOVAL
            writers.append(writer_id(node, one.incarnation, LAST_KEY_EPOCH if is_old else 0))
        if prefix := self._dots.prefix:
            writers.append(writer_id(prefix[:NODE_BYTES], prefix[NODE_BYTES:], self._dots.last[0]))
        return writers


class BackupConnection:
    """Stands for the connection of a backup, so that its pages pass through a BackupDriver."""

    def __init__(self, connection: Any, driver: BackupDriver) -> None:
        self._connection, self._driver = connection, driver

    def reply(self, call: int, kind: int, fields: Sequence[Any]) -> None:
        if kind == Copied.KIND:
            self._driver.send_page(self._connection, call, fields)
        else:
            self._connection.reply(call, kind, fields)
