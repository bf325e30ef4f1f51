"""Decides when a drained node may say that it is empty, and when it may take copies again.

    OPEN ──it has no weight and no slot──► CLOSED ──it holds nothing, and all nodes confirm──► EMPTY
         ◄──W owners confirm its record───        ◄──it gets a weight or a slot, or restarts──

Tombstones are removed without an EMPTY node that is down (collector.py). So it first gives all
nodes what its answers would have told them: its record of the backups, and a bookmark that exposes
any older copy of its disk. And it takes no copy until W owners have saved that it is no longer
EMPTY, because each of those then refuses a round that leaves it out.

Both steps send a `Confirm` without keys. See the rule empty-when-drained in
docs/internals/invariants.md, and the model specs/tombstones.pml.
"""

from dynamo_ray.core.membership.drained import Phase, phase_in, record_id
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import Effect, Send
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.repair import Confirm, Confirmed
from dynamo_ray.core.tombstones.backed_up import BackedUp

AGAIN_MS = 500
DRAINED = Refused(Code.NOT_READY, "the node is drained, and takes no copies; try another node")


class Emptying:
    """One node's phase. Its server publishes `wanted`, which comes back in `on_placement`."""

    def __init__(self, me: bytes, backed_up: BackedUp, w: int) -> None:
        self._me, self._backed_up, self._w = me, backed_up, w
        self.is_closed = False
        self.wanted = Phase.OPEN
        self._record: MemberRecord | None = None
        self._is_unused = False
        self._start_again()

    def _start_again(self) -> None:
        self._request: Confirm | None = None
        self._asked: set[bytes] = set()
        self._confirmed: set[bytes] = set()
        self._next_ms = 0

    def on_placement(self, placement: Placement) -> None:
        self._placement = placement
        record = placement.view.records.get((NODE_ROLE, self._me))
        is_unused = self._me in placement.unused
        if (record, is_unused) != (self._record, self._is_unused):
            self._record, self._is_unused = record, is_unused
            self._start_again()
            phase = phase_in(record)
            self.is_closed = phase is not Phase.OPEN
            self.wanted = max(phase, Phase.CLOSED) if is_unused else min(phase, Phase.CLOSED)

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes], is_empty: bool) -> list[Effect]:
        """Ask the nodes that have yet to confirm the next phase."""
        if self._record is None or phase_in(self._record) is not Phase.CLOSED:
            return []
        if self._is_unused and not is_empty:
            return []
        if not (awaited := self._before_empty() if self._is_unused else self._before_open()):
            self.wanted = Phase.EMPTY if self._is_unused else Phase.OPEN
        if now_ms < self._next_ms:
            return []
        self._next_ms = now_ms + AGAIN_MS
        if self._request is None:
            backups = self._backed_up.encode() if self._is_unused else b""
            records = [record_id(self._record)]
            self._request = Confirm([], [], [], [], records=records, backups=backups)
        due = sorted(awaited - self._asked - unreachable)
        self._asked.update(due)
        return [Send(node, self._request) for node in due]

    def _before_empty(self) -> set[bytes]:
        # Its own answer shows that its phase and its deletions are on the disk.
        if self._me not in self._confirmed:
            return {self._me}
        nodes = {member.node for member in self._placement.ring.members}
        return nodes - self._placement.empty - self._confirmed

    def _before_open(self) -> set[bytes]:
        records = self._placement.view.nodes()
        owners = records.keys() & set(self._placement.ring.slots) - {self._me}
        return owners - self._confirmed if len(self._confirmed) < self._w else set()

    def has_sent(self, request: object) -> bool:
        return request is self._request

    def on_peer(self, node: bytes, reply: object) -> None:
        self._asked.discard(node)
        if isinstance(reply, Confirmed):
            self._confirmed.add(node)
