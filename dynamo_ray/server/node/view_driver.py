"""Saves a node's view on its disk."""

from dynamo_ray.core.membership.membership import View
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.server.node.exact_keys import ExactKeyDriver
from dynamo_ray.server.node.log_driver import LogDriver

SAVE_EVERY_S = 1.0


class ViewDriver:
    """Saves a changed view at most once a second, but the removal of a node at once.

    _ticked_at    the time of the last tick, or None while the node starts and may not save
    _next_save_s  the time from which a tick may save again
    """

    def __init__(self, member: MemberServer, log: LogDriver, exact_keys: ExactKeyDriver) -> None:
        self._member = member
        self._log = log
        self._exact_keys = exact_keys
        self._is_saving = False
        self._ticked_at: float | None = None
        self._next_save_s = 0.0

    async def save(self, view: View) -> bool:
        """Merge `view` into the view on disk. Return False if that is not possible now."""
        return not self._exact_keys.blocks_view_save and await self._log.save_view(view)

    def on_view(self) -> None:
        # A removed node is soon gone, and only its disk may yet say who took its partitions.
        is_saved = self._member.view.removals == self._log.storage.saved_view.removals
        if not is_saved and self._ticked_at is not None:
            self._next_save_s = self._ticked_at
            self.on_tick(self._ticked_at)

    def on_tick(self, now_s: float) -> None:
        self._ticked_at = now_s
        may_save = not self._is_saving and not self._exact_keys.blocks_view_save
        if now_s >= self._next_save_s and may_save and not self._log.node.is_view_saved:
            self._is_saving = True
            self._next_save_s = now_s + SAVE_EVERY_S
            self._member.spawn(self._save_latest())

    async def _save_latest(self) -> None:
        # A failure is harmless: after a restart, the node gets the view from other members.
        await self._log.save_view(self._member.view)
        self._is_saving = False
