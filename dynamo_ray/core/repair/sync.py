"""Anti-entropy: two owners compare their copies of a partition and exchange what differs.

The initiating node descends the Merkle trees to find the keys that differ. It fetches the peer's
states of those keys and sends its own. Both sides merge, so either copy may be the newer one.

A node runs one comparison at a time, rate-limited and in the order that repair/rounds.py chooses.
Moving a replica to another node uses the same protocol, except that data flows only one way.
"""

# An old state that arrives after the key's tombstone was removed would resurrect the key. To
# prevent that, states are read only at the moment they are sent, and repair/reap.py waits for
# messages in flight to expire before it removes a tombstone.

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol

from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.messages.effects import Effect, Send
from dynamo_ray.core.messages.messages import (
    NO_SPACE_CODES,
    Code,
    Fetch,
    Fetched,
    Merge,
    Merged,
    Refused,
)
from dynamo_ray.core.messages.repair import (
    Compare,
    Compared,
    CompareSubtrees,
    Enumerate,
    Enumerated,
    SubtreeDigests,
)
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult
from dynamo_ray.core.repair.pace import NEVER, RateLimiter
from dynamo_ray.core.repair.rounds import ComparisonTask
from dynamo_ray.core.replica.merkle import BUCKETS_PER_BRANCH, WIDTH, differing, root_of
from dynamo_ray.core.replica.pages import is_ascending
from dynamo_ray.core.replica.replica import Replica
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


@dataclass(slots=True)
class Comparison:
    task: ComparisonTask
    began_ms: int
    is_compared: bool = False
    is_complete: bool = True
    full: set[bytes] = field(default_factory=set)  # the nodes that have refused keys
    waits: int = 0  # how often the peer was still hashing
    branches: list[int] = field(default_factory=list)
    buckets: list[int] = field(default_factory=list)
    after: bytes = b""
    # Keys to fetch, with the size of the peer's state, and keys to send, with the peer's digest.
    pull: list[tuple[bytes, int]] = field(default_factory=list)
    push: list[tuple[bytes, bytes]] = field(default_factory=list)


class Schedule(Protocol):
    @property
    def is_urgent(self) -> bool:
        """Whether anti-entropy should run without pauses, e.g. because an operator asked for it."""

    def next(self) -> ComparisonTask | None: ...

    def on_end(self, task: ComparisonTask, began_ms: int, is_done: bool) -> None: ...


PAGE_KEYS = 500  # merging this many takes a few milliseconds
PAGE_BYTES = 512 * 1024
MAX_WAITS = 300  # ticks for which a peer that is still hashing may hold up the other comparisons
MAX_DEMANDED_WAITS = 20 * MAX_WAITS  # an operator's repair is not retried, so it waits longer
# The sizes of a deleted key's state, if it has few writers and few concurrent deletions. With
# higher limits, a full node would fetch ever more values that merely have such a size.
TOMBSTONE_SIZES = frozenset(
    HEAD.size + writers * WRITER.size + deletions * VERSION.size
    for writers in range(1, 9)
    for deletions in range(1, 9)
)


class AntiEntropy:
    """The state machine that runs a node's anti-entropy comparisons, as chosen by `schedule`."""

    def __init__(
        self,
        replica: Replica,
        schedule: Schedule,
        limiter: RateLimiter,
        page_bytes: int = PAGE_BYTES,
        push_only: bool = False,
    ) -> None:
        self._schedule = schedule
        self._push_only = push_only
        self._replica = replica
        self._limiter = limiter
        self._page_bytes = min(PAGE_BYTES, page_bytes)
        self._current: Comparison | None = None
        self._request: NodeRequest | None = None
        self._is_local = False  # whether `_request` went to this node itself
        self._now_ms = self._sent_ms = NEVER
        self._comparisons = self._received = self.keys_sent = self.bytes_moved = 0

    @property
    def delay_ms(self) -> int:
        is_free = self._request is None and self._current is not None
        may_send = self._limiter.allows(self._schedule.is_urgent)
        return self._limiter.delay_ms if is_free and not may_send else 0

    def on_tick(self, now_ms: int) -> list[Effect]:
        self._limiter.on_tick(now_ms)
        return self.advance(now_ms)

    def stop(self) -> None:
        self._current = self._request = None

    def has_sent(self, request: NodeRequest) -> bool:
        return self._request is not None and request is self._request

    def on_end(self, reply: PeerResult, now_ms: int = NEVER) -> list[Effect]:
        request, self._request = self._request, None
        self._now_ms = max(self._now_ms, now_ms)
        self._limiter.on_tick(self._now_ms)
        if not self._schedule.is_urgent:
            self._limiter.spend(0, self._now_ms - self._sent_ms)
        current = self._current
        if current is None or request is None:
            return []
        max_waits = MAX_DEMANDED_WAITS if current.task.demanded else MAX_WAITS
        if _is_still_hashing(request, reply) and (self._push_only or current.waits < max_waits):
            current.waits += 1
            return []
        if isinstance(request, Fetch) and isinstance(reply, Fetched):
            return self._on_fetched(current, request, reply)
        if isinstance(request, Merge) and _is_full(reply) and not self._push_only:
            return self._on_full(current, request)
        if not self._on_reply(current, request, reply):
            self._finish(current, False)
            return []  # continue at the next tick, so that requests cannot loop
        return self.advance()

    def status(self) -> dict[str, Any]:
        current = self._current
        return {
            "running": None if current is None else current.task.partition,
            "comparisons": self._comparisons,
            "keys_received": self._received,
            "keys_sent": self.keys_sent,
            "bytes": self.bytes_moved,
        }

    def advance(self, now_ms: int = NEVER) -> list[Effect]:
        self._now_ms = max(self._now_ms, now_ms)
        while self._request is None:
            current = self._current = self._current or self._next_task()
            if current is None or not self._limiter.allows(self._schedule.is_urgent):
                break
            partition = current.task.partition
            if partition in self._replica.doubted:
                self._finish(current, False)  # repair/rebuild.py must restore it first
            elif current.pull:
                return self._send(current.task.node, self._fetch(current))
            elif current.push:
                merge = self._merge(current)
                if merge.keys:
                    return self._send(current.task.node, merge)
            elif current.buckets:
                message = Enumerate(partition, current.buckets, current.after)
                return self._send(current.task.node, message)
            elif current.branches:
                return self._send(current.task.node, CompareSubtrees(partition, current.branches))
            elif current.is_compared:
                self._finish(current, current.is_complete)
            elif self._replica.forest.is_ready(partition):
                root = root_of(self._replica.forest.branches(partition))
                return self._send(current.task.node, Compare(partition, root))
            else:
                break
        return []

    def _next_task(self) -> Comparison | None:
        task = self._schedule.next()
        return None if task is None else Comparison(task, self._now_ms)

    def _finish(self, current: Comparison, is_done: bool) -> None:
        assert current is self._current
        self._schedule.on_end(current.task, current.began_ms, is_done)
        self._comparisons += 1
        self._current = None

    def _send(self, node: bytes, message: NodeRequest) -> list[Effect]:
        assert self._request is None, "one request is open at a time"
        self._request, self._sent_ms = message, self._now_ms
        self._is_local = node == self._replica.node
        return [Send(node, message)]

    def _fetch(self, current: Comparison) -> Fetch:
        assert not self._push_only
        keys = next(batches_of(current.pull, PAGE_KEYS, self._page_bytes))
        return Fetch(keys, [current.task.partition] * len(keys))

    def _merge(self, current: Comparison) -> Merge:
        # Unlogged changes are not acknowledged yet, so a later comparison may send them. A
        # transfer's last comparison begins only once all writes are logged.
        held = self._replica.maps[current.task.partition]
        logged = self._replica.queue.logged_states()
        keys: list[bytes] = []
        states: list[bytes] = []
        size = count = 0
        for key, their_digest in current.push[:PAGE_KEYS]:
            state = logged.get(key, held[key]) if key in held else None
            if state is not None and self._is_wanted(state, their_digest):
                size += len(state)
                if keys and size > self._page_bytes:
                    break
                keys.append(key)
                states.append(state)
            count += 1
        current.push[:count] = []
        self.keys_sent += len(keys)
        self._spend(sum(map(len, states)))
        return Merge(keys, [current.task.partition] * len(keys), states)

    def _is_wanted(self, state: bytes, their_digest: bytes) -> bool:
        if their_digest:
            return digest(state) != their_digest
        return not is_droppable(state, self._replica.expired_ms)

    def _on_reply(self, current: Comparison, request: NodeRequest, reply: PeerResult) -> bool:
        if isinstance(request, Compare) and isinstance(reply, Compared):
            return self._on_compared(current, reply)
        if isinstance(request, CompareSubtrees) and isinstance(reply, SubtreeDigests):
            return self._on_subtree_digests(current, reply)
        if isinstance(request, Enumerate) and isinstance(reply, Enumerated):
            return self._on_page(current, reply)
        return isinstance(request, Merge) and isinstance(reply, Merged)

    def _on_full(self, current: Comparison, refused: Merge) -> list[Effect]:
        """Continue a comparison with a full node, which can still send keys and take tombstones."""
        receiver = self._replica.node if self._is_local else current.task.node
        current.is_complete = False
        current.full.add(receiver)
        self._skip_new_keys(current)
        rows = zip(refused.keys, refused.states, strict=True)
        deleted = {key: state for key, state in rows if not has_value(state)}
        if len(deleted) == len(refused.keys):
            (current.pull if self._is_local else current.push).clear()
        elif deleted:
            merge = Merge([*deleted], refused.partitions[: len(deleted)], [*deleted.values()])
            return self._send(receiver, merge)
        return self.advance()

    def _skip_new_keys(self, current: Comparison) -> None:
        """Drop the values that a full node lacks. A pull recognises tombstones only by size."""
        held = self._replica.maps[current.task.partition]
        if self._replica.node in current.full:
            current.pull = [
                (key, size) for key, size in current.pull if key in held or _may_be_tombstone(size)
            ]
        if current.task.node in current.full:
            current.push = [
                (key, theirs)
                for key, theirs in current.push
                if theirs or not has_value(held.get(key, b""))
            ]

    def _on_compared(self, current: Comparison, reply: Compared) -> bool:
        if len(reply.branches) not in (0, WIDTH):
            return False
        self._spend(len(reply.branches))
        current.is_compared, current.is_complete = True, reply.complete or self._push_only
        partition = current.task.partition
        if reply.branches and not any(reply.branches):  # the peer's partition is empty
            current.push = [(key, b"") for key in self._replica.maps[partition]]
        elif reply.branches:
            ours = self._replica.forest.branches(partition)
            current.branches = differing(ours, reply.branches)
        return True

    def _on_subtree_digests(self, current: Comparison, reply: SubtreeDigests) -> bool:
        forest, partition = self._replica.forest, current.task.partition
        if len(reply.buckets) != len(current.branches) * WIDTH:
            return False
        self._spend(len(reply.buckets))
        for row, branch in enumerate(current.branches):
            theirs = reply.buckets[row * WIDTH : (row + 1) * WIDTH]
            first = branch * BUCKETS_PER_BRANCH
            current.buckets += [
                first + i for i in differing(forest.buckets(partition, branch), theirs)
            ]
        current.branches = []
        return True

    def _on_page(self, current: Comparison, reply: Enumerated) -> bool:
        keys, partition = reply.keys, current.task.partition
        if not _is_valid_page(current.after, reply):
            return False
        self._spend(sum(map(len, keys)) + len(keys) * HASH_BYTES)
        held = self._replica.maps[partition]
        theirs, ours = set(keys), self._replica.forest.keys_in(partition, current.buckets)
        ours_only = [
            key for key in ours if key not in theirs and _is_in_page(key, current.after, reply)
        ]
        current.push = [(key, b"") for key in ours_only]
        for key, their_digest, size in zip(keys, reply.digests, reply.sizes, strict=True):
            state = held.get(key)
            if state is None or digest(state) != their_digest:
                if not self._push_only:
                    current.pull.append((key, size))
                if state is not None:
                    current.push.append((key, their_digest))
        self._skip_new_keys(current)
        current.after = keys[-1] if keys else current.after
        if reply.last:
            current.buckets = []
        return True

    def _on_fetched(self, current: Comparison, request: Fetch, reply: Fetched) -> list[Effect]:
        if len(reply.states) != len(request.keys):
            self._finish(current, False)
            return []
        del current.pull[: len(request.keys)]
        rows = zip(request.keys, reply.states, strict=True)
        found = [(key, state) for key, state in rows if state is not None]
        self._received += len(found)
        self._spend(sum(len(state) for _, state in found))
        if not found:
            return self.advance()
        keys, states = [key for key, _ in found], [state for _, state in found]
        return self._send(self._replica.node, Merge(keys, request.partitions[: len(keys)], states))

    def _spend(self, count: int) -> None:
        self._limiter.spend(count)
        self.bytes_moved += count


def _is_full(reply: PeerResult) -> bool:
    return isinstance(reply, Refused) and reply.code in NO_SPACE_CODES


def _is_still_hashing(request: NodeRequest, reply: PeerResult) -> bool:
    is_refused = isinstance(reply, Refused) and reply.code == Code.NOT_READY
    return is_refused and isinstance(request, Compare)


def _is_in_page(key: bytes, after: bytes, page: Enumerated) -> bool:
    return key > after and (page.last or key <= page.keys[-1])


def _is_valid_page(after: bytes, page: Enumerated) -> bool:
    columns = page.keys, page.digests, page.sizes
    leads_on = page.last or len(page.keys) > 0
    return is_ascending(after, page.keys) and leads_on and len(set(map(len, columns))) == 1


def _may_be_tombstone(size: int) -> bool:
    return size <= PAYLOAD_AT or size in TOMBSTONE_SIZES
