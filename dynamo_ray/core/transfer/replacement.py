"""Makes a replacement node the owner of a dead node's slots (its replicas of partitions).

Another node may also believe that it owns such a slot, for example because the slot was moved to it
just before the old node died. To be sure that it is the only owner, the replacement takes two
steps:

    1. It waits until the partition's other owners know that the old node was replaced. Unless one
       of them reports that the slot had moved, it then publishes itself as the owner in the view.
    2. It waits until the other owners have that view entry. From then on they refuse requests that
       assume an earlier owner.

During both steps, the replacement refuses writes to the partition. Afterwards it copies the
partition's data from the other owners (anti_entropy/rebuild.py).
"""

# The steps are not recorded on disk: after a restart, the node repeats them if the partition is
# still doubted (rule synced-transfer).

from collections.abc import Mapping

from dynamo_ray.core.membership.membership import Slot, View
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import ExchangeViews


class SlotReplacement:
    def __init__(self, me: bytes) -> None:
        self._me = me
        self._copies = 1
        self._removals: Mapping[bytes, bytes] = {}
        self._published: Mapping[int, Slot] = {}
        self._others: dict[int, frozenset[bytes]] = {}
        self._aware: dict[tuple[int, Slot, bool], set[bytes]] = {}
        self._unclaimed: frozenset[int] = frozenset()
        self.slots: dict[int, Slot] = {}
        """The replicas inherited from a dead node, until all other owners know of the change."""

    @property
    def partitions(self) -> frozenset[int]:
        """The partitions that this node has not finished taking over from the dead node."""
        return frozenset(slot // self._copies for slot in self.slots) | self._unclaimed

    def on_placement(self, placement: Placement, doubted: frozenset[int]) -> None:
        ring, self._copies = placement.ring, placement.ring.copies
        self._removals, self._published = placement.view.removals, placement.view.slots
        self._unclaimed = placement.unclaimed(self._me)
        self.slots, before = {}, self._aware
        self._others, self._aware = {}, {}
        for slot, own_slot in placement.inherited(self._me).items():
            partition = slot // ring.copies
            if self._is_published(slot, own_slot) and partition not in doubted:
                continue
            self.slots[slot] = own_slot
            self._others[slot] = frozenset(ring.owners(partition)) - {self._me}
            step = self._step(slot)
            self._aware[step] = before.get(step, set())
        self._drop_confirmed()

    def on_peer_view(self, node: bytes, view: View) -> None:
        knows_removals = self._removals.items() <= view.removals.items()
        for slot, own_slot in self.slots.items():
            if self._is_published(slot, own_slot):
                is_aware = view.slots.get(slot) == own_slot
            else:
                is_aware = knows_removals
            if is_aware:
                self._aware[self._step(slot)].add(node)
        self._drop_confirmed()

    def exchanges_due(self, unreachable: frozenset[bytes]) -> list[ExchangeViews]:
        unaware: set[bytes] = set().union(*map(self._unaware, self.slots))
        return [ExchangeViews(node) for node in sorted(unaware - unreachable)]

    def to_publish(self) -> dict[int, Slot]:
        return {
            slot: own_slot
            for slot, own_slot in self.slots.items()
            if not self._is_published(slot, own_slot) and not self._unaware(slot)
        }

    def _drop_confirmed(self) -> None:
        for slot, own_slot in list(self.slots.items()):
            if self._is_published(slot, own_slot) and not self._unaware(slot):
                del self.slots[slot]

    def _unaware(self, slot: int) -> frozenset[bytes]:
        return self._others[slot] - self._aware[self._step(slot)]

    def _step(self, slot: int) -> tuple[int, Slot, bool]:
        own_slot = self.slots[slot]
        return slot, own_slot, self._is_published(slot, own_slot)

    def _is_published(self, slot: int, own_slot: Slot) -> bool:
        return self._published.get(slot) == own_slot
