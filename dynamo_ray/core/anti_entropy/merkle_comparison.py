"""The comparison of a partition by Merkle trees (replica/merkle.py; Dynamo §4.7).

It descends from the root through branches and buckets to the keys that differ. It follows the usual
comparison by fingerprints (block_comparison.py) if one of the nodes is full, and takes only
tombstones and keys that it already holds. Fingerprints do not show which those are, but this
comparison lists the keys and their sizes.
"""

from dynamo_ray.core.anti_entropy.base import (
    Comparison,
    ComparisonError,
    Direction,
    Steps,
    Wait,
    require,
)
from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Merge, Refused
from dynamo_ray.core.messages.repair import (
    Compare,
    Compared,
    CompareSubtrees,
    Enumerate,
    Enumerated,
    SubtreeDigests,
)
from dynamo_ray.core.replica.merkle import BUCKETS_PER_BRANCH, WIDTH, differing, root_of
from dynamo_ray.core.replica.pages import is_ascending
from dynamo_ray.core.versions.self_contained import is_droppable
from dynamo_ray.core.versions.version import (
    HASH_BYTES,
    HEAD,
    PAYLOAD_AT,
    VERSION,
    WRITER,
    digest,
    has_value,
)

PAGE_KEYS = 500  # a node merges this many in a few milliseconds
ABSENT = b""  # in place of the digest of a key that the peer lacks
MAX_WAITS = 300  # ticks for which a peer that is still hashing may hold up the other comparisons
MAX_DEMANDED_WAITS = 20 * MAX_WAITS  # an operator's repair is not retried, so it waits longer
# The sizes of a deleted key's state, if it has few writers and few concurrent deletions. With
# higher limits, a full node would fetch ever more values that merely have such a size.
TOMBSTONE_SIZES = frozenset(
    HEAD.size + writers * WRITER.size + deletions * VERSION.size
    for writers in range(1, 9)
    for deletions in range(1, 9)
)


class MerkleComparison(Comparison):
    """Descends the Merkle trees of replica/merkle.py, and exchanges the keys that differ."""

    def steps(self) -> Steps[None]:
        forest = self.replica.forest
        partition = self.task.partition
        theirs = yield from self._compare_roots()
        if theirs and not any(theirs):  # the peer's partition is empty
            yield from self._push([(key, ABSENT) for key in self.replica.maps[partition]])
        elif theirs and (branches := differing(forest.branches(partition), theirs)):
            if buckets := (yield from self._compare_branches(branches)):
                yield from self._compare_buckets(buckets)

    def _compare_roots(self) -> Steps[bytes]:
        """Return the digests of the peer's branches, or nothing if the roots are equal."""
        forest = self.replica.forest
        partition = self.task.partition
        is_patient = self.task.demanded or self.direction is Direction.PUSH
        for _ in range(MAX_DEMANDED_WAITS if is_patient else MAX_WAITS):
            yield Wait.LIMITER
            while not forest.is_ready(partition):
                yield Wait.TICK
            root = root_of(forest.branches(partition))
            reply = yield Send(self.task.node, Compare(partition, root))
            if isinstance(reply, Compared):
                require(len(reply.branches) in (0, WIDTH))
                self.traffic.spend(len(reply.branches))
                self.is_peer_complete = reply.complete
                return reply.branches
            require(isinstance(reply, Refused) and reply.code == Code.NOT_READY)
            yield Wait.TICK
        raise ComparisonError

    def _compare_branches(self, branches: list[int]) -> Steps[list[int]]:
        """Return the buckets that differ in these branches."""
        forest = self.replica.forest
        partition = self.task.partition
        yield Wait.LIMITER
        reply = yield from self.ask(CompareSubtrees(partition, branches), SubtreeDigests)
        require(len(reply.buckets) == len(branches) * WIDTH)
        self.traffic.spend(len(reply.buckets))
        return [
            branch * BUCKETS_PER_BRANCH + bucket
            for row, branch in enumerate(branches)
            for bucket in differing(forest.buckets(partition, branch), reply.buckets[row * WIDTH :])
        ]

    def _compare_buckets(self, buckets: list[int]) -> Steps[None]:
        """List the peer's keys in these buckets page by page, and exchange those that differ."""
        partition = self.task.partition
        after = b""
        held = self.replica.maps[partition]
        ours = sorted(self.replica.forest.keys_in(partition, buckets), reverse=True)
        while True:
            yield Wait.LIMITER
            page = yield from self.ask(Enumerate(partition, buckets, after), Enumerated)
            require(_is_valid_page(after, page))
            self.traffic.spend(sum(map(len, page.keys)) + len(page.keys) * HASH_BYTES)
            pull = []
            push = []
            theirs = set(page.keys)
            while ours and (page.last or ours[-1] <= page.keys[-1]):
                if (key := ours.pop()) not in theirs:
                    push.append((key, ABSENT))
            for key, their_digest, size in zip(page.keys, page.digests, page.sizes, strict=True):
                if key not in held or digest(held[key]) != their_digest:
                    pull.append((key, size))
                    push.append((key, their_digest))
            if Direction.PULL in self.direction:
                yield from self._pull(pull)
            yield from self._push(push)
            if page.last:
                return
            after = page.keys[-1]

    def _pull(self, sized: list[tuple[bytes, int]]) -> Steps[None]:
        """Fetch and merge keys, each given with the size of the peer's state."""
        held = self.replica.maps[self.task.partition]
        sizes = dict(sized)
        for keys in batches_of(sized, PAGE_KEYS, self.block_bytes):
            if self.replica.node in self.full:  # only its size shows that a state is a tombstone
                keys[:] = [key for key in keys if key in held or _may_be_tombstone(sizes[key])]
            if keys:
                yield Wait.LIMITER
                reply = yield from self.ask(Fetch(keys, [self.task.partition] * len(keys)), Fetched)
                require(len(reply.states) == len(keys))
                found = {key: state for key, state in zip(keys, reply.states, strict=True) if state}
                yield from self.receive([*found], [*found.values()])

    def _push(self, digests: list[tuple[bytes, bytes]]) -> Steps[None]:
        """Send the keys that still differ, each given with the digest of the peer's state."""
        for start in range(0, len(digests), PAGE_KEYS):
            page = digests[start : start + PAGE_KEYS]
            keys = [key for key, theirs in page if self._is_wanted(key, theirs)]
            while keys:
                yield Wait.LIMITER
                consumed = yield from self.send(keys, Merge)
                del keys[:consumed]

    def _is_wanted(self, key: bytes, their_digest: bytes) -> bool:
        state = self.replica.maps[self.task.partition].get(key)
        if state is None:
            return False
        if their_digest:
            return digest(state) != their_digest
        is_refused = self.task.node in self.full and has_value(state)
        return not is_refused and not is_droppable(state, self.replica.expired_ms)


def _is_valid_page(after: bytes, page: Enumerated) -> bool:
    columns = page.keys, page.digests, page.sizes
    leads_on = page.last or len(page.keys) > 0
    return is_ascending(after, page.keys) and leads_on and len(set(map(len, columns))) == 1


def _may_be_tombstone(size: int) -> bool:
    return size <= PAYLOAD_AT or size in TOMBSTONE_SIZES
