"""Starts a node's voting on exact keys, and reads their state for listings and the status."""

from collections.abc import Iterable

from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import (
    PersistVotes,
    Reply,
    ReplyTo,
)
from dynamo_ray.core.messages.repair import (
    Copy,
)
from dynamo_ray.core.node.exact_pages import page, peeked_page
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.settings import Settings


class Voting:
    def __init__(self, node: Node) -> None:
        self._node = node

    def begin(
        self,
        settings: Settings,
        placement: Placement,
        maps: list[dict[bytes, bytes]],
        doubted: Iterable[int],
        is_new: bool,
    ) -> list[PersistVotes]:
        """Begin with the recovered `maps`, whose `doubted` partitions may have lost votes."""
        owner = ExactOwner(self._node.replica.node, settings, placement, maps)
        records = owner.begin(placement, doubted, is_new)
        self._node.begin_exact(owner)
        return records

    def on_log_checked(self, is_lost: bool) -> None:
        self._node.admission.has_lost_vote_log = is_lost

    @property
    def can_log(self) -> bool:
        """Whether the node has recorded that it votes, and still has the log of its votes."""
        owner = self._node.exact
        is_founded = owner is not None and not owner.acceptor.founding
        admission = self._node.admission
        return is_founded and not (admission.has_lost_vote_log or admission.is_vote_log_stuck)

    def page(
        self, to: ReplyTo, request: Copy, keys: list[bytes] | None, now_ms: int
    ) -> list[Reply]:
        """Answer with a page of a partition's exact keys, or with the values of `keys`."""
        owner = self._node.exact
        assert owner is not None, "a node votes before it listens"
        if keys is not None:
            return peeked_page(owner, to, request.partition, keys, now_ms)
        return page(owner, to, request)

    def take_prolonged(self) -> int:
        """Return how many lifetimes have had to begin again since the last call."""
        if (owner := self._node.exact) is None:
            return 0
        prolonged = owner.acceptor.prolonged
        owner.acceptor.prolonged = 0
        return prolonged

    def ids_ahead_ms(self) -> int:
        return self._node.exact.ids_ahead_ms() if self._node.exact else 0

    def status(self) -> dict[str, int]:
        owner = self._node.exact
        repairer = self._node.exact_keys.repairer
        if owner is None or repairer is None:
            return {"unhealed": 0, "healed": 0, "without_votes": 0, "watermark": 0}
        watermarks = [meta.watermark for meta in owner.acceptor.metadata.values()]
        return {
            **repairer.status(),
            "without_votes": len(owner.acceptor.without_votes),
            "watermark": max((one.version for one in watermarks), default=0),
            "has_collected": any(any(one.id) for one in watermarks),
        }
