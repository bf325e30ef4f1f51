"""The comparison of a partition by fingerprints (replica/fingerprints.py).

The nodes first compare the roots and leaves of their hash trees. For the leaves that differ, the
receiver lists its fingerprints, and gets blocks of the states whose fingerprints it lacks.

    this node                                the peer (responder.py)
    CompareLeaves: my root               ──► its leaves, unless its root is the same
    pull  FetchBlock: my fingerprints    ──► a block of its other states; repeated until the last
    push  ListFingerprints               ──► its fingerprints
          MergeBlock: my other states    ──► merged; repeated until the last
"""

from collections.abc import Iterator

from dynamo_ray.core.anti_entropy.base import (
    Comparison,
    ComparisonError,
    Direction,
    Steps,
    Wait,
    require,
)
from dynamo_ray.core.anti_entropy.merkle_comparison import MerkleComparison
from dynamo_ray.core.messages.repair import (
    CompareLeaves,
    FetchBlock,
    FingerprintList,
    LeafDigests,
    ListFingerprints,
    MergeBlock,
)
from dynamo_ray.core.pace import block_keys
from dynamo_ray.core.replica.blocks import BLOCK_KEYS
from dynamo_ray.core.replica.fingerprints import (
    FINGERPRINT,
    Selection,
    differing_leaves,
    position_of,
    width_for,
)

LISTED_KEYS = 3800  # about so many fingerprints go into one message
MAX_HASHING_TRIPS = 2000  # a later comparison continues where this one gave up
TRIPS_PER_STEP = 32  # each trip hashes ever more, in case writes outrun the hashing


class BlockComparison(Comparison):
    """The usual comparison, for anti-entropy, rebuilds and transfers."""

    def steps(self) -> Steps[None]:
        theirs = yield from self._compare_roots()
        if not theirs.digests:  # the roots are equal
            return
        require(len(theirs.digests) == width_for(theirs.keys) * FINGERPRINT.size)
        differing = self._differing_leaves(theirs.digests)
        if Direction.PULL in self.direction:
            for leaves in self._groups(differing, theirs.keys):
                yield from self._pull(leaves)
        if self.direction is Direction.BOTH:  # a node that was merely behind has nothing to send
            differing = sorted({*differing} & {*self._differing_leaves(theirs.digests)})
        if Direction.PUSH in self.direction:
            for leaves in self._groups(differing, theirs.keys):
                yield from self._push(leaves)
        if self.full:
            yield from self._exchange_overwrites()

    def _differing_leaves(self, theirs: bytes) -> list[int]:
        ours = self.replica.fingerprints.digests(
            self.task.partition, len(theirs) // FINGERPRINT.size
        )
        return differing_leaves(ours, theirs)

    def _groups(self, differing: list[int], key_count: int) -> Iterator[bytes]:
        """Yield groups of leaves whose fingerprints fit into a message, as one flag per leaf."""
        width = width_for(key_count)
        keys_per_group = min(LISTED_KEYS, self.block_bytes // FINGERPRINT.size)
        leaves_per_group = max(1, keys_per_group * width // max(1, key_count))
        for start in range(0, len(differing), leaves_per_group):
            leaves = bytearray(width)
            for leaf in differing[start : start + leaves_per_group]:
                leaves[leaf] = 1
            yield bytes(leaves)

    def _compare_roots(self) -> Steps[LeafDigests]:
        """Return the peer's digests. Both nodes hash some of their changed keys per round trip."""
        fingerprints = self.replica.fingerprints
        partition = self.task.partition
        for trip in range(MAX_HASHING_TRIPS):
            yield Wait.LIMITER
            steps = 1 + trip // TRIPS_PER_STEP
            is_hashed = any(fingerprints.refresh(partition) for _ in range(steps))
            root = fingerprints.digests(partition, 1) if is_hashed else b""
            request = CompareLeaves(partition, len(self.replica.maps[partition]), root, steps)
            reply = yield from self.ask(request, LeafDigests)
            if root and reply.digests is not None:  # both have hashed all their keys
                require(type(reply.digests) is bytes and type(reply.keys) is int)
                require(reply.keys >= request.keys)
                self.traffic.spend(len(reply.digests))
                self.is_peer_complete = reply.complete is True
                return reply
        raise ComparisonError

    def _pull(self, leaves: bytes) -> Steps[None]:
        """Fetch and merge the peer's states in `leaves` whose fingerprints this node lacks."""
        partition = self.task.partition
        after = b""  # the last key received
        known = self.replica.fingerprints.listed(partition, leaves)
        while True:
            yield Wait.LIMITER
            self.traffic.spend(len(leaves) + len(known))
            only_deleted = self.replica.node in self.full
            request = FetchBlock(partition, leaves, known, after, only_deleted)
            block = yield from self.ask_for_block(request)
            require(not block.keys or position_of(block.keys[-1]) > position_of(after))
            yield from self.receive(block.keys, block.states)
            self.replica.fingerprints.refresh(partition)  # or many blocks are hashed at once
            if len(block.keys) < max(1, block.size):  # a short block is the last
                return
            after = block.keys[-1]

    def _push(self, leaves: bytes) -> Steps[None]:
        """Send this node's states in `leaves` whose fingerprints the peer lacks."""
        replica = self.replica
        partition = self.task.partition
        after = b""  # the last key sent
        yield Wait.LIMITER
        reply = yield from self.ask(ListFingerprints(partition, leaves), FingerprintList)
        known = reply.fingerprints
        require(type(known) is bytes and not len(known) % FINGERPRINT.size)
        self.traffic.spend(len(leaves) + len(known))
        while True:
            yield Wait.LIMITER
            only_deleted = self.task.node in self.full
            wanted = Selection(leaves, known, after, only_deleted)
            most = block_keys(BLOCK_KEYS, self.traffic.limiter.share)
            keys = replica.fingerprints.select(partition, wanted, most, replica.expired_ms)
            consumed = yield from self.send(keys, MergeBlock)
            if consumed == len(keys) < most:
                return
            after = keys[consumed - 1]

    def _exchange_overwrites(self) -> Steps[None]:
        """Update the keys that a full node holds, which fingerprints do not tell from new keys."""
        by_key = MerkleComparison(
            self.replica,
            self.task,
            self.direction,
            self.block_bytes,
            self.traffic,
            self.began_ms,
            full=self.full,
        )
        return by_key.steps()
