"""Admission control: which writes a node accepts when its log has failed or it is low on space.

- After a failed log append, the node refuses client writes, as it cannot create versions. It still
  accepts copies from other nodes, and tries to log them. Paxos writes go on, in a separate log.
- At the memory limit, it accepts client, hinted and Paxos writes only if they add no data.
- When disk space is low, it accepts client and hinted writes only if they are deletes, and Paxos
  writes only if they add no data. Low means less than the *reserve* that snapshots need.

Replication of keys that the node owns continues for longer, as do merging restores: up to
1.25 × the memory limit, or until half of the disk reserve is used.

Reads are never refused here. See the rule bounded-resources in docs/internals/invariants.md.
"""

from collections.abc import Sequence
from dataclasses import replace

from dynamo_ray.core.messages.effects import Effect, Reply, ReplyTo
from dynamo_ray.core.messages.exact import READS, Kind, Operate
from dynamo_ray.core.messages.messages import (
    COLUMNS,
    NO_SPACE_CODES,
    Code,
    Merge,
    Mint,
    Minted,
    Refused,
    with_rows,
)
from dynamo_ray.core.messages.paxos import Accept
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult
from dynamo_ray.core.node.memory import MemoryUsage
from dynamo_ray.core.node.space import DiskMonitor
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import size_of
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import PAYLOAD_AT, has_value

READ_ONLY = Refused(Code.READ_ONLY, "the node cannot write to its log now; try another node")
COMPACTING = Refused(
    Code.OVERLOADED, "the node is low on disk space until it has compacted its log; try again later"
)
PAUSE_MS = 1000
# Check the free space again after logging this fraction of it, but at least MIN_RECHECK_BYTES.
RECHECK_DIVISOR = 4
MIN_RECHECK_BYTES = 64 * 1024


class WriteAdmission:
    def __init__(self, replica: Replica) -> None:
        self.memory = MemoryUsage()
        self.disk = DiskMonitor()
        self._replica = replica
        replica.queue.held = size_of(replica.maps)
        self._paused: dict[bytes, int] = {}
        self.has_lost_vote_log = False
        """Whether the log of exact keys was deleted or moved (rule named-files)."""
        self.is_log_stuck = self.is_vote_log_stuck = False
        """Whether writes have waited for each log for longer than any time-out (log_wait.py)."""

    @property
    def log_failed(self) -> bool:
        """Whether the node has yet to recover from a failed append to its write-ahead log."""
        return not self._replica.dots.begun

    @property
    def shortage(self) -> str:
        if self.log_failed or (self.disk.is_low and not self.disk.is_temporary):
            return "disk"
        return "memory" if self.memory.is_full else ""

    @property
    def has_capacity(self) -> bool:
        return not self.disk.is_low and not self.memory.is_full and self._replica.dots.begun

    @property
    def recheck_bytes(self) -> int:
        """The number of bytes that the node may log before rechecking its free memory and disk."""
        left = [self.memory.bound - self.memory.used] if self.memory.bound else []
        if (space := self.disk.space) is not None:
            left.append(space.free - space.reserve)
        return max(MIN_RECHECK_BYTES, min(left, default=1 << 40) // RECHECK_DIVISOR)

    def on_mint(self, to: ReplyTo, message: Mint, wall_ms: int) -> Sequence[Effect]:
        if self.has_capacity:
            return self._replica.on_mint(to, message, wall_ms)
        rows = [] if self.log_failed else self._rows(message)
        if not rows:
            return [Reply(to, self._refusal())]
        if len(rows) == len(message.keys):
            return self._replica.on_mint(to, message, wall_ms)
        # The reply must list the contexts, which cannot be cut from digests.
        admitted = replace(with_rows(message, COLUMNS[Mint], rows), digest_above=0)
        effects = self._replica.on_mint(to, admitted, wall_ms)
        code, count = self._refusal().code, len(message.keys)
        return [_expanded(effect, rows, count, code) for effect in effects]

    def merge_refusal(self, message: NodeRequest) -> Refused | None:
        if not isinstance(message, Merge):
            return None
        if self.is_log_stuck:
            return READ_ONLY
        is_for_other, memory, disk = bool(message.hint_for), self.memory, self.disk
        is_low = disk.is_critical or (is_for_other and disk.is_low)
        if not is_low and not memory.is_critical and not (is_for_other and memory.is_full):
            return None
        rows = zip(message.keys, message.partitions, message.states, strict=True)
        for key, partition, state in rows:
            held = self._replica.maps[partition].get(key, b"")
            if (is_low or len(state) > len(held)) and held != state and has_value(state):
                return self._refusal()
        return None

    def cannot_log(self, message: NodeRequest) -> bool:
        """Return whether `message` needs the log of exact keys although that is lost or stuck."""
        if self.is_vote_log_stuck:  # reads wait for it too
            return True
        if not self.has_lost_vote_log:
            return False
        is_write = isinstance(message, Operate) and not READS.issuperset(message.kinds)
        return is_write or isinstance(message, Accept)

    def exact_refusal(self, message: NodeRequest) -> Refused | None:
        memory, disk = self.memory, self.disk
        is_low = memory.is_critical or disk.is_critical
        # A restore's buffers count as used memory, so it needs more room than its keys take.
        if not is_low and isinstance(message, Operate) and (memory.is_full or disk.is_low):
            is_low = set(message.kinds) != {Kind.RESTORE}
        return self._refusal() if is_low else None

    def on_not_delivered(self, node: bytes, reply: PeerResult, now_ms: int) -> None:
        self._replica.on_not_delivered(node)
        if isinstance(reply, Refused) and reply.code in NO_SPACE_CODES:
            self._paused[node] = now_ms + PAUSE_MS

    def paused_peers(self, now_ms: int) -> frozenset[bytes]:
        if self._paused:
            self._paused = {n: until for n, until in self._paused.items() if until > now_ms}
        return frozenset(self._paused)

    def _refusal(self) -> Refused:
        if self.log_failed or self.disk.is_low:
            return COMPACTING if self.disk.is_temporary and not self.log_failed else READ_ONLY
        used, bound = self.memory.used / 1e6, self.memory.bound / 1e6
        text = f"a node is at its memory limit ({used:,.0f} MB used, limit {bound:,.0f} MB)"
        return Refused(Code.NO_MEMORY, "; ".join(filter(None, [text, self.memory.advice])))

    def _rows(self, message: Mint) -> list[int]:
        if self.disk.is_low:
            return [row for row, value in enumerate(message.values) if value is None]
        maps, rows = self._replica.maps, []
        columns = message.keys, message.partitions, message.values, message.contexts
        for row, (key, partition, value, context) in enumerate(zip(*columns, strict=True)):
            room = len(maps[partition].get(key, b"")) - PAYLOAD_AT
            if value is None or (context != CONCURRENT and len(value) <= room):
                rows.append(row)
        return rows


def _expanded(effect: Effect, rows: Sequence[int], count: int, code: int) -> Effect:
    assert 0 < len(rows) < count
    if not isinstance(effect, Reply) or not isinstance(effect.message, Minted):
        return effect
    minted = effect.message
    states: list[bytes | None] = [None] * count
    contexts: list[bytes | None] = [None] * count
    codes = [int(code)] * count
    known_codes = minted.codes or [int(Code.OK)] * len(rows)
    columns = rows, minted.states, minted.clocks, known_codes
    for row, state, context, own in zip(*columns, strict=True):
        states[row], contexts[row], codes[row] = state, context, own
    whole = replace(minted, states=states, contexts=contexts, codes=codes)
    return Reply(effect.to, whole, effect.after, effect.durable)
