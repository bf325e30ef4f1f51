"""The comparisons with a node of a release before Level.BLOCKS, which has no fingerprints."""

from dynamo_ray.core.anti_entropy.base import Comparison, Direction, Steps, Wait, require
from dynamo_ray.core.anti_entropy.merkle_comparison import MerkleComparison
from dynamo_ray.core.messages.repair import Copy
from dynamo_ray.core.replica.pages import is_ascending


def comparison_without_fingerprints(direction: Direction) -> type[Comparison]:
    return WholeCopy if direction is Direction.PULL else MerkleComparison


class WholeCopy(Comparison):
    """Pulls all keys, for a rebuild. The peer's Merkle tree may lack its latest writes."""

    def steps(self) -> Steps[None]:
        after = b""
        while True:
            yield Wait.LIMITER
            page = yield from self.ask_for_block(Copy(self.task.partition, after))
            if self.task.only_if_complete and not self.is_peer_complete:
                return
            require(is_ascending(after, page.keys))
            yield from self.receive(page.keys, page.states)
            if len(page.keys) < max(1, page.size):
                return
            after = page.keys[-1]
