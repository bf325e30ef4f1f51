"""Enables new features on a storage node once all nodes support them."""

from collections.abc import Callable

from dynamo_ray.core.membership.levels import Level
from dynamo_ray.core.node.features import NodeFeatures
from dynamo_ray.server.feature_levels import FeatureNegotiation
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.server.node.log_driver import LogDriver


class NodeFeatureNegotiation(FeatureNegotiation):
    """Tells core/node/features.py what the other nodes support, and saves the levels it begins."""

    def __init__(
        self, server: MemberServer, log: LogDriver, start_voting: Callable[[], None]
    ) -> None:
        super().__init__(server)
        self._log, self._start_voting = log, start_voting
        self._features = NodeFeatures(log.node, log.storage.is_held_back)

    @property
    def is_mixed(self) -> bool:
        return self._features.is_mixed

    def on_view(self) -> None:
        self._features.on_view(self._server.view, self.nodes_support)

    @property
    def is_idle(self) -> bool:
        return not (self._features.is_held_back or self.is_mixed)

    def on_tick(self) -> None:
        if self._features.is_held_back:
            super().on_tick()
        level = self._features.on_tick(self._server.placement, self.nodes_support, self.all_support)
        if level is not None:
            self._server.spawn(self._begin(level))

    async def _begin(self, level: Level) -> None:
        is_saved = await self._log.run(self._log.storage.begin_level, level)
        self._features.on_saved(level, is_saved)
        if is_saved and level is Level.EXACT:
            self._start_voting()
