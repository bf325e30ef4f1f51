"""Enables new features on a storage node once all nodes support them."""

from __future__ import annotations

import sys
from collections.abc import Callable

from dynamo_ray.core.exact.cutoffs import Compactor
from dynamo_ray.core.membership.levels import Level, published_level
from dynamo_ray.core.replica.replica import DELTA_THRESHOLD
from dynamo_ray.server.feature_levels import FeatureNegotiation
from dynamo_ray.server.member import Member
from dynamo_ray.server.node.log_driver import LogDriver


class NodeFeatureNegotiation(FeatureNegotiation):
    """Keeps new features off on a storage node while an upgrade can still be rolled back.

    During that time the node writes only formats that the old release can read, and does not vote
    in Paxos for linearizable keys.
    """

    # The old release does not know of votes, and would lose them when it transfers a slot.

    def __init__(self, server: Member, log: LogDriver, start_voting: Callable[[], None]) -> None:
        super().__init__(server)
        self._log, self._start_voting = log, start_voting
        self._is_gated = log.storage.is_held_back
        self._is_saving = False
        self._checked: object = None  # the placement for which bulk rounds were last decided
        self.is_mixed = False
        """Whether some node runs a release before Level.EARLY_REMOVAL."""
        if self._is_gated:
            log.node.replica.delta_threshold = sys.maxsize  # so that no delta is logged

    def on_view(self) -> None:
        # Earlier releases can read all that removals write, so they simply stop at a rollback.
        levels = map(published_level, self._server.view.nodes().values())
        self.is_mixed = any(level < Level.EARLY_REMOVAL for level in levels)
        is_supported = not self.is_mixed and self.nodes_support(Level.EARLY_REMOVAL)
        self._log.node.reaper.is_enabled = is_supported

    def on_tick(self) -> None:
        """Enable features that old releases lack, once every node's release supports them."""
        if not self._is_gated:
            self._enable_bulk_rounds()
            self._enable_compactions()
            return
        super().on_tick()
        if self.nodes_support(Level.EXACT):
            self._is_gated = False
            self._server.spawn(self._begin())

    async def _begin(self) -> None:
        is_saved = await self._log.run(self._log.storage.begin_level, Level.EXACT)
        if is_saved:
            self._log.node.replica.delta_threshold = DELTA_THRESHOLD
            self._start_voting()
        self._is_gated = not is_saved

    def _enable_bulk_rounds(self) -> None:
        # They change nothing on disk, so they simply stop if a node returns to its old release.
        exact, placement = self._log.node.exact, self._server.placement
        if exact is not None and placement is not self._checked:
            exact.proposer.is_enabled = self.nodes_support(Level.BULK_ROUNDS)
            self._checked = placement

    def _enable_compactions(self) -> None:
        # The level is recorded only on first need, because it rules out a downgrade.
        exact = self._log.node.exact
        if exact is None or not exact.compactor.is_wanted or self._is_saving:
            return
        if self.nodes_support(Level.CUTOFFS) and self.all_support(Level.CUTOFFS):
            self._is_saving = True
            self._server.spawn(self._save_level(exact.compactor))

    async def _save_level(self, compactor: Compactor) -> None:
        save = self._log.storage.begin_level
        compactor.is_enabled = await self._log.run(save, Level.CUTOFFS)
        self._is_saving = False
