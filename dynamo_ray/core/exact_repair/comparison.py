"""Finds the exact keys of a partition for which another owner has accepted other ballots."""

from collections.abc import Callable, Sequence

from dynamo_ray.core.anti_entropy.block_comparison import MAX_HASHING_TRIPS
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.exact_repair.fingerprints import digests_of
from dynamo_ray.core.exact_repair.steps import Ask, Pause, RepairError, Steps, require
from dynamo_ray.core.messages.paxos import Ballots, CompareRegisters, ListRegisters, RegisterDigests
from dynamo_ray.core.replica.fingerprints import (
    FINGERPRINT,
    Fingerprints,
    differing_leaves,
    position_of,
    width_for,
)

LISTED_KEYS = 2000  # about so many fingerprints go into one message
OnBlock = Callable[[dict[KeyRef, bytes]], Steps[None]]  # gets keys, and the other owner's ballots


class RegisterComparison:
    def __init__(self, acceptor: Acceptor, fingerprints: Fingerprints, page_bytes: int) -> None:
        self._acceptor, self._fingerprints = acceptor, fingerprints
        self._listed_keys = min(LISTED_KEYS, page_bytes // FINGERPRINT.size)

    def digests(
        self, node: bytes, partitions: Sequence[int], width: int
    ) -> Steps[list[tuple[bytes | None, bytes | None, int]]]:
        """Return (own digests, those of `node`, its keys) for at least the first partition."""
        for _ in range(MAX_HASHING_TRIPS):
            reply = (yield Ask([node], CompareRegisters(partitions, width))).get(node)
            if not isinstance(reply, RegisterDigests):
                break
            require(all(x is None or len(x) == width * FINGERPRINT.size for x in reply.digests))
            answered = partitions[: max(1, len(reply.digests))]
            ours = digests_of(self._acceptor, self._fingerprints, answered, width)
            if rows := list(zip(ours.digests, reply.digests, reply.keys, strict=False)):
                return rows
            yield Pause()
        raise RepairError

    def run(self, node: bytes, partition: int, keys: int, on_block: OnBlock) -> Steps[None]:
        """Compare a partition in which `node` has so many `keys`."""
        keys = max(1, keys, self._acceptor.registers.count(partition))
        width = width_for(keys)
        ((ours, theirs, _),) = yield from self.digests(node, [partition], width)
        if ours is None or theirs is None:
            raise RepairError
        differing = differing_leaves(ours, theirs)
        step = max(1, self._listed_keys * width // keys)
        for start in range(0, len(differing), step):
            leaves = bytearray(width)
            for leaf in differing[start : start + step]:
                leaves[leaf] = 1
            yield from self._list(node, partition, bytes(leaves), on_block)

    def _list(self, node: bytes, partition: int, leaves: bytes, on_block: OnBlock) -> Steps[None]:
        known, after = self._fingerprints.listed(partition, leaves), b""
        while True:
            yield Pause()
            page = (yield Ask([node], ListRegisters(partition, leaves, known, after))).get(node)
            if not isinstance(page, Ballots):
                raise RepairError
            require(len(page.keys) == len(page.ballots) and all(page.keys))
            rows = zip(page.keys, page.ballots, strict=True)
            yield from on_block({(partition, key): ballot for key, ballot in rows})
            if page.last:
                return
            require(page.keys and position_of(page.keys[-1]) > position_of(after))
            after = page.keys[-1]
