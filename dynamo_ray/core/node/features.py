"""Decides which features a node uses, while nodes of earlier releases may run or come back.

    feature                       on once                                    off again
    deltas in the log, and votes  all nodes support them, and that is saved  never
    compaction of exact keys      it is needed, all support it, it is saved  never
    bulk rounds, early removal    all nodes support them                     if one goes back
    a `Confirm` without all keys  all nodes support it                       if one goes back

The first two write what an earlier release cannot read, or would lose when it transfers a slot.
"""

from collections.abc import Callable

from dynamo_ray.core.membership.levels import Level, published_level
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.replica import DELTA_THRESHOLD

NO_DELTAS = (1 << 63) - 1  # a threshold that no state reaches
Supports = Callable[[Level], bool]


class NodeFeatures:
    """The features of one node.

    is_held_back  whether it waits for the other nodes before it logs deltas and votes
    is_mixed      whether some node runs a release before Level.EARLY_REMOVAL
    """

    def __init__(self, node: Node, is_held_back: bool) -> None:
        self._node = node
        self.is_held_back = is_held_back
        self.is_mixed = False
        self._is_saving_cutoffs = False
        self._checked: Placement | None = None  # for which bulk rounds were last decided
        if is_held_back:
            node.replica.delta_threshold = NO_DELTAS

    def on_view(self, view: View, nodes_support: Supports) -> None:
        levels = map(published_level, view.nodes().values())
        self.is_mixed = any(level < Level.EARLY_REMOVAL for level in levels)
        is_supported = not self.is_mixed and nodes_support(Level.EARLY_REMOVAL)
        self._node.background.reaper.is_enabled = is_supported
        self._node.background.reaper.may_omit_keys = nodes_support(Level.DRAINED)

    def on_tick(
        self, placement: Placement, nodes_support: Supports, all_support: Supports
    ) -> Level | None:
        """Enable what has become possible. Return a level that the server must save first."""
        if self.is_held_back:
            self.is_held_back = not nodes_support(Level.EXACT)
            return None if self.is_held_back else Level.EXACT
        if (exact := self._node.exact) is None:
            return None
        if placement is not self._checked:
            exact.proposer.is_enabled = nodes_support(Level.BULK_ROUNDS)
            self._checked = placement
        if exact.compactor.is_wanted and not self._is_saving_cutoffs:
            if nodes_support(Level.CUTOFFS) and all_support(Level.CUTOFFS):
                self._is_saving_cutoffs = True
                return Level.CUTOFFS
        return None

    def on_saved(self, level: Level, is_saved: bool) -> None:
        """Use the features of `level`, or if it could not be saved, try again at the next tick."""
        if level is Level.CUTOFFS:
            assert self._node.exact is not None
            self._node.exact.compactor.is_enabled = is_saved
            self._is_saving_cutoffs = False
        elif is_saved:
            self._node.replica.delta_threshold = DELTA_THRESHOLD
        else:
            self.is_held_back = True
