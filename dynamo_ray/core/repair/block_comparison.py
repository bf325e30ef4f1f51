"""The comparison of a partition by fingerprints (replica/fingerprints.py).

The nodes first compare the roots and leaves of their hash trees. For the leaves that differ, the
receiver lists its fingerprints, and gets blocks of the states whose fingerprints it lacks.
"""

from __future__ import annotations

from collections.abc import Iterator

from dynamo_ray.core.messages.repair import (
    CompareLeaves,
    FetchBlock,
    FingerprintList,
    LeafDigests,
    ListFingerprints,
    MergeBlock,
)
from dynamo_ray.core.repair.comparison import (
    Comparison,
    ComparisonError,
    Direction,
    Steps,
    Wait,
    require,
)
from dynamo_ray.core.repair.earlier_releases import MerkleComparison
from dynamo_ray.core.repair.pace import block_keys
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
    def steps(self) -> Steps[None]:
        theirs = yield from self._compare_roots()
        if not theirs.digests:
            return
        width = width_for(theirs.keys)
        require(len(theirs.digests) == width * FINGERPRINT.size)
        fingerprints, partition = self.replica.fingerprints, self.task.partition
        differing = differing_leaves(fingerprints.digests(partition, width), theirs.digests)
        if Direction.PULL in self.direction:
            for leaves in self._groups(differing, theirs.keys):
                yield from self._pull(leaves)
        if self.direction is Direction.BOTH:  # a node that was merely behind has nothing to send
            left = differing_leaves(fingerprints.digests(partition, width), theirs.digests)
            differing = sorted({*differing} & {*left})
        if Direction.PUSH in self.direction:
            for leaves in self._groups(differing, theirs.keys):
                yield from self._push(leaves)
        if self.full:  # it also takes overwrites, but fingerprints do not tell them from new keys
            yield from MerkleComparison(**vars(self)).steps()

    def _groups(self, differing: list[int], keys: int) -> Iterator[bytes]:
        """Yield the flags of groups of leaves whose fingerprints fit into a message."""
        listed = min(LISTED_KEYS, self.block_bytes // FINGERPRINT.size)
        step = max(1, listed * width_for(keys) // max(1, keys))
        for start in range(0, len(differing), step):
            leaves = bytearray(width_for(keys))
            for leaf in differing[start : start + step]:
                leaves[leaf] = 1
            yield bytes(leaves)

    def _compare_roots(self) -> Steps[LeafDigests]:
        """Return the peer's digests. Both nodes hash some of their changed keys per round trip."""
        fingerprints, partition = self.replica.fingerprints, self.task.partition
        for trip in range(MAX_HASHING_TRIPS):
            yield Wait.LIMITER
            steps = 1 + trip // TRIPS_PER_STEP
            is_hashed = any(fingerprints.refresh(partition) for _ in range(steps))
            root = fingerprints.digests(partition, 1) if is_hashed else b""
            request = CompareLeaves(partition, len(self.replica.maps[partition]), root, steps)
            reply = yield from self.ask(request, LeafDigests)
            if root and reply.digests is not None:
                require(type(reply.digests) is bytes and type(reply.keys) is int)
                require(reply.keys >= request.keys)
                self.traffic.spend(len(reply.digests))
                self.is_peer_complete = reply.complete is True
                return reply
        raise ComparisonError

    def _pull(self, leaves: bytes) -> Steps[None]:
        partition, after = self.task.partition, b""
        known = self.replica.fingerprints.listed(partition, leaves)
        while True:
            yield Wait.LIMITER
            self.traffic.spend(len(leaves) + len(known))
            request = FetchBlock(partition, leaves, known, after, self.replica.node in self.full)
            block = yield from self.ask_for_block(request)
            require(not block.keys or position_of(block.keys[-1]) > position_of(after))
            yield from self.receive(block.keys, block.states)
            self.replica.fingerprints.refresh(partition)  # or many blocks are hashed at once
            if len(block.keys) < max(1, block.size):
                return
            after = block.keys[-1]

    def _push(self, leaves: bytes) -> Steps[None]:
        replica, partition, after = self.replica, self.task.partition, b""
        yield Wait.LIMITER
        reply = yield from self.ask(ListFingerprints(partition, leaves), FingerprintList)
        known = reply.fingerprints
        require(type(known) is bytes and not len(known) % FINGERPRINT.size)
        self.traffic.spend(len(leaves) + len(known))
        while True:
            yield Wait.LIMITER
            wanted = Selection(leaves, known, after, self.task.node in self.full)
            most = block_keys(BLOCK_KEYS, self.traffic.limiter.share)
            keys = replica.fingerprints.select(partition, wanted, most, replica.expired_ms)
            consumed = yield from self.send(keys, MergeBlock)
            if consumed == len(keys) < most:
                return
            after = keys[consumed - 1]
