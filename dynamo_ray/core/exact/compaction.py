"""Garbage-collects tombstones of linearizable keys while a minority of their owners is down.

Tombstones normally stay while an owner is down, because it may still hold the deleted values. A
compaction replaces all of a partition's tombstones with one Paxos ballot, the *cutoff*: an owner
that does not store a key then answers as if it had accepted a tombstone under that ballot.

    1. Each reachable owner promises the cutoff for all keys, and lists its accepted ballots.
    2. Every key on which the lists differ is written to all of these owners again (removal.py).
    3. They store the cutoff. Each now has every value that was agreed under a lower ballot.
    4. Once all of them have confirmed that, they delete the old tombstones that all had listed.

When all owners are back, one more compaction overwrites the outdated values, and clears the cutoff.
See the rule whole-removal in docs/internals/invariants.md.
"""

from collections.abc import Sequence
from enum import Enum

from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.metadata import EMPTY_WATERMARK, decode_watermark
from dynamo_ray.core.exact.removal import Remover
from dynamo_ray.core.messages.effects import Effect, Send
from dynamo_ray.core.messages.paxos import Ballots, CutoffSet, Forget, ListBallots, SetCutoff
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult

REPAIR_KEYS, FORGET_KEYS = 128, 1024  # in one request
MAX_REPAIR_FAILURES = 3  # in a row; a client's write to the same key makes a repair fail


class Step(Enum):
    LISTING = 1
    REPAIRING = 2
    SETTING = 3
    ENDED = 4


class Compaction:
    """The state machine of one round of tombstone garbage collection in a partition."""

    def __init__(
        self,
        me: bytes,
        acceptor: Acceptor,
        remover: Remover,
        partition: int,
        cutoff: bytes,
        nodes: Sequence[bytes],
        copies: int,
        page_bytes: int,
    ) -> None:
        self.step = Step.LISTING
        self._me = me
        self._acceptor = acceptor
        self._remover = remover
        self._partition = partition
        self._cutoff = cutoff
        self._copies = copies
        self._page_bytes = page_bytes
        self._ids = acceptor.meta(partition).acceptor_ids
        self._listed: dict[bytes, dict[bytes, bytes]] = {node: {} for node in nodes}
        self._watermark = EMPTY_WATERMARK
        self._open_requests: dict[bytes, ListBallots | SetCutoff] = {}
        self._disputed: list[bytes] = []
        self._repairing = self._failures = 0
        self._has_failed = False

    def begin(self) -> list[Effect]:
        return [self._list(node, b"") for node in self._listed]

    def on_peer(self, node: bytes, request: NodeRequest, reply: PeerResult) -> list[Effect]:
        if self._open_requests.get(node) is not request:
            return []
        del self._open_requests[node]
        if isinstance(request, ListBallots):
            return self._on_page(node, reply)
        if not isinstance(reply, CutoffSet):
            return self._end()
        return [] if self._open_requests else self._forget() + self._end()

    def on_repaired(self, key: bytes, is_done: bool) -> list[Effect]:
        assert self.step is Step.REPAIRING and self._repairing > 0
        self._repairing -= 1
        if not is_done:
            self._has_failed = True
            self._disputed.append(key)
        if self._repairing:
            return []
        self._failures = self._failures + 1 if self._has_failed else 0
        return self._end() if self._failures > MAX_REPAIR_FAILURES else self._repair()

    def _list(self, node: bytes, after: bytes) -> Effect:
        return self._ask(node, ListBallots(self._partition, self._ids, self._cutoff, after))

    def _ask(self, node: bytes, request: ListBallots | SetCutoff) -> Effect:
        assert node not in self._open_requests
        self._open_requests[node] = request
        return Send(node, request)

    def _on_page(self, node: bytes, page: PeerResult) -> list[Effect]:
        assert self.step is Step.LISTING
        if isinstance(page, Ballots):
            self._listed[node].update(zip(page.keys, page.ballots, strict=True))
            self._watermark = self._watermark.merged(decode_watermark(page.watermark))
            if not page.last:
                return [self._list(node, page.keys[-1])]
        else:
            del self._listed[node]
            if node == self._me or not self._has_majority():
                return self._end()
        if self._open_requests:
            return []
        self._disputed = self._differences()
        return self._repair()

    def _has_majority(self) -> bool:
        return len(self._listed) > self._copies // 2

    def _differences(self) -> list[bytes]:
        own = self._listed[self._me].items()
        return sorted({key for other in self._listed.values() for key, _ in own ^ other.items()})

    def _repair(self) -> list[Effect]:
        if not self._disputed:
            return self._set_cutoff()
        keys = self._disputed[-REPAIR_KEYS:]
        del self._disputed[-REPAIR_KEYS:]
        self.step, self._repairing, self._has_failed = Step.REPAIRING, len(keys), False
        nodes = list(self._listed)
        return self._remover.repair(self._partition, self._ids, self._cutoff, nodes, keys)

    def _set_cutoff(self) -> list[Effect]:
        assert self._has_majority() and not self._disputed and not self._repairing
        self.step = Step.SETTING
        has_all = len(self._listed) == self._copies
        watermark = self._watermark.to_bytes()
        request = SetCutoff(self._partition, self._ids, self._cutoff, watermark, has_all)
        return [self._ask(node, request) for node in self._listed]

    def _forget(self) -> list[Effect]:
        assert self.step is Step.SETTING and not self._open_requests, "all have the cutoff"
        partition, lists = self._partition, self._listed.values()
        rows = []
        for key, ballot in self._listed[self._me].items():
            _, accepted, content = self._acceptor.register(partition, key)
            is_covered = accepted == ballot < self._cutoff and self._remover.is_old(content)
            if is_covered and all(other.get(key) == ballot for other in lists):
                rows.append(((key, ballot), len(key) + len(ballot)))
        out: list[Effect] = []
        for batch in batches_of(rows, FORGET_KEYS, self._page_bytes):
            keys, ballots = map(list, zip(*batch, strict=True))
            request = Forget(keys, [partition] * len(keys), ballots)
            out += [Send(node, request) for node in self._listed]
        return out

    def _end(self) -> list[Effect]:
        self.step = Step.ENDED
        self._open_requests.clear()
        return []
