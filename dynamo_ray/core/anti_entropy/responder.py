"""The responding side of an anti-entropy comparison. initiator.py is the initiating side.

`answer_fingerprints` serves block_comparison.py. `answer_comparison` serves `verify` and
merkle_comparison.py, which walk down a partition's Merkle tree with three read-only
requests. `Compare` returns the branches' digests if the roots differ. `CompareSubtrees` returns the
digests of the buckets in given branches. `Enumerate` returns the keys in given buckets, with their
digests.
"""

# Replies wait until the data that they reflect is in the log (rule persist-first). Clients may send
# some of these requests too, so all fields are validated.

from collections.abc import Iterator
from itertools import islice

from dynamo_ray.core.messages.effects import Effect, Reply, ReplyTo
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.repair import (
    Compared,
    CompareLeaves,
    CompareSubtrees,
    Enumerate,
    Enumerated,
    FingerprintList,
    LeafDigests,
    ListFingerprints,
    SubtreeDigests,
)
from dynamo_ray.core.messages.unions import ComparisonRequest, FingerprintRequest
from dynamo_ray.core.pace import block_keys
from dynamo_ray.core.replica.blocks import BLOCK_BYTES, BLOCK_KEYS, read_block
from dynamo_ray.core.replica.fingerprints import FINGERPRINT, MAX_WIDTH, Selection, width_for
from dynamo_ray.core.replica.merkle import BRANCHES, BUCKETS, bucket_of, root_of
from dynamo_ray.core.replica.pages import block_reply
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.versions.self_contained import is_droppable

PAGE_KEYS = 1000
MAX_SORTED_KEYS = 4000  # for one page
MAX_HASHED_BYTES = 1024 * 1024  # bytes of states hashed per page, which takes a millisecond or two
BAD_COMPARISON = Refused(
    Code.BAD_REQUEST, "the request names a partition, Merkle branch or bucket that does not exist"
)
NOT_HASHED = Refused(Code.NOT_READY, "the partition's Merkle tree is being updated; try again soon")


def answer_fingerprints(
    replica: Replica, to: ReplyTo, message: FingerprintRequest, max_bytes: int, share: float
) -> Reply:
    fingerprints, partition = replica.fingerprints, message.partition
    if isinstance(message, CompareLeaves):
        return Reply(to, _leaf_digests(replica, message), replica.queue.last)
    if isinstance(message, ListFingerprints):
        listed = fingerprints.listed(partition, message.leaves)
        return Reply(to, FingerprintList(listed), replica.queue.last)
    wanted = Selection(message.leaves, message.known, message.after, message.only_deleted)
    most = block_keys(BLOCK_KEYS, share)
    keys = fingerprints.select(partition, wanted, most, replica.expired_ms)
    return block_reply(replica, to, partition, keys, most, min(BLOCK_BYTES, max_bytes))


def _leaf_digests(replica: Replica, message: CompareLeaves) -> LeafDigests:
    fingerprints, partition, digests = replica.fingerprints, message.partition, None
    keys = max(message.keys, len(replica.maps[partition]))
    if any(fingerprints.refresh(partition) for _ in range(message.steps)) and message.root:
        is_same = fingerprints.digests(partition, 1) == message.root
        digests = b"" if is_same else fingerprints.digests(partition, width_for(keys))
    complete = partition in replica.owned and partition not in replica.doubted
    return LeafDigests(digests, keys, complete)


def is_valid_fingerprint_request(message: FingerprintRequest, partitions: int) -> bool:
    if not _is_below(message.partition, partitions):
        return False
    if isinstance(message, CompareLeaves):
        return type(message.keys) is type(message.steps) is int and type(message.root) is bytes
    if type(message.leaves) is not bytes or not 0 < len(message.leaves) <= MAX_WIDTH:
        return False
    if isinstance(message, ListFingerprints):
        return True
    are_bytes = type(message.known) is type(message.after) is bytes
    return are_bytes and not len(message.known) % FINGERPRINT.size


def answer_comparison(replica: Replica, to: ReplyTo, message: ComparisonRequest) -> list[Effect]:
    if not is_valid_comparison(message, len(replica.maps)):
        return [Reply(to, BAD_COMPARISON)]
    if isinstance(message, Enumerate):
        return [_page(replica, to, message)]
    forest, partition = replica.forest, message.partition
    if isinstance(message, CompareSubtrees):
        rows = [forest.buckets(partition, branch) for branch in message.branches]
        return [Reply(to, SubtreeDigests(b"".join(rows)), replica.queue.last)]
    if not forest.is_ready(partition):
        return [Reply(to, NOT_HASHED)]
    branches = forest.branches(partition)
    is_same = root_of(branches) == message.root
    complete = partition in replica.owned and partition not in replica.doubted
    return [Reply(to, Compared(b"" if is_same else branches, complete), replica.queue.last)]


def _keys_in_order(replica: Replica, message: Enumerate) -> Iterator[bytes]:
    partition, buckets, after = message.partition, set(message.buckets), message.after
    # Scanning the whole partition for each page pays only if there are few pages.
    if len(replica.maps[partition]) * len(buckets) <= MAX_SORTED_KEYS * BUCKETS:
        yield from sorted(filter(after.__lt__, replica.forest.keys_in(partition, buckets)))
        return
    while keys := replica.key_index.keys_after(partition, after, PAGE_KEYS):
        yield from (key for key in keys if bucket_of(key) in buckets)
        after = keys[-1]


def _page(replica: Replica, to: ReplyTo, message: Enumerate) -> Reply:
    held, in_order = replica.maps[message.partition], _keys_in_order(replica, message)
    # Owners drop expired keys at different moments, which is no difference to repair or report.
    listed = (key for key in in_order if not is_droppable(held[key], replica.expired_ms))
    keys = list(islice(listed, PAGE_KEYS + 1))
    first = keys[:PAGE_KEYS]
    block = read_block(replica.maps, [message.partition] * len(first), first, MAX_HASHED_BYTES)
    digests, sizes = replica.forest.hasher.digests(block.states), list(map(len, block.states))
    page = Enumerated(block.keys, digests, sizes, block.consumed == len(keys))
    return Reply(to, page, replica.queue.pending_at(block.keys))


def is_valid_comparison(message: ComparisonRequest, partitions: int) -> bool:
    if not _is_below(message.partition, partitions):
        return False
    if isinstance(message, CompareSubtrees):
        return _are_below(message.branches, BRANCHES)
    if isinstance(message, Enumerate):
        return _are_below(message.buckets, BUCKETS) and isinstance(message.after, bytes)
    return isinstance(message.root, bytes)


def _are_below(numbers: object, end: int) -> bool:
    if not isinstance(numbers, list | tuple):
        return False
    return len(numbers) <= end and all(_is_below(number, end) for number in numbers)


def _is_below(number: object, end: int) -> bool:
    return type(number) is int and 0 <= number < end
