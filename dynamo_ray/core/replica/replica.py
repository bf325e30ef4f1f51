"""The state machine that holds a storage node's keys, and handles writes, merges and reads.

A write changes the data in memory at once and is then queued for the log. Any message that contains
the change waits until the change is logged. If an append fails, its changes and all later ones are
rolled back. See the rule persist-first in docs/internals/invariants.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import compress

from dynamo_ray.core.membership.levels import Level, published_level
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import Effect, Persist, Renew, Reply, ReplyTo, Send
from dynamo_ray.core.messages.messages import (
    Code,
    Fetch,
    Fetched,
    Frames,
    Merge,
    Merged,
    Mint,
    Minted,
    Refused,
)
from dynamo_ray.core.replica.dot_allocator import DotAllocator
from dynamo_ray.core.replica.fast_path import FastChanges, FastResults, fast_record
from dynamo_ray.core.replica.fingerprints import Fingerprints
from dynamo_ray.core.replica.forest import MerkleForest
from dynamo_ray.core.replica.hints import Hints
from dynamo_ray.core.replica.importer import Importer
from dynamo_ray.core.replica.key_index import KeyIndex
from dynamo_ray.core.replica.pruned_entries import PrunedEntries
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.replica.unpersisted import Changes, WriteQueue
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.dates import has_old_date
from dynamo_ray.core.versions.duplicate_puts import (
    mark_in,
    mark_of,
    normalize_marks,
    replaced_puts,
    with_mark,
    with_outdated_covered,
)
from dynamo_ray.core.versions.expiry import expiry_of
from dynamo_ray.core.versions.merge import merge_into, replaced
from dynamo_ray.core.versions.mint import (
    CONCURRENT,
    VersionBody,
    mint,
    retry_context,
    stored_put_id,
)
from dynamo_ray.core.versions.self_contained import is_droppable, replaced_expiry_ms
from dynamo_ray.core.versions.state_editing import RemovedVersion
from dynamo_ray.core.versions.survivors import has_seen_more
from dynamo_ray.core.versions.version import (
    EXPIRY_AT,
    SIMPLE_HEAD,
    WALL_AT,
    Kind,
    MalformedStateError,
    clock_of,
    decode,
    decode_dot,
    dot_of,
    put_ids_of,
    siblings,
)

# States up to this size are logged whole, which is faster to replay. Larger ones may log a delta.
DELTA_THRESHOLD = 1024
MAX_CORRECTIONS = 1_000  # limit on keys queued for `corrections`; anti-entropy repairs the rest
NOT_READY = Refused(Code.NOT_READY, "the node cannot accept writes yet; try another node")
TOO_LONG = Refused(Code.TOO_LONG, "the states are too large for one answer; request fewer keys")
CORRUPT = Refused(
    Code.BAD_REQUEST,
    "a key's state is corrupt, so nothing was stored; check the sending node's files with"
    " `dynamo-ray data verify`",
)
HINTS_FULL = Refused(Code.HINTS_FULL, "the node has reached its limit on hints; try another node")

# The result of minting one key: the result code, the delta, and the context for the client.
MintedRow = tuple[int, bytes | None, bytes | None]
UNKNOWN: MintedRow = int(Code.UNKNOWN), None, None
TOO_MANY_SIBLINGS: MintedRow = Code.TOO_MANY_SIBLINGS, None, None
INVALID_CONTEXT: MintedRow = Code.INVALID_CONTEXT, None, None


class Replica:
    """The data of one storage node. `maps` has one dict from key to state per partition."""

    def __init__(
        self, node: bytes, settings: Settings, maps: list[dict[bytes, bytes]], owned: frozenset[int]
    ) -> None:
        self.node = node
        self.maps = maps
        self.owned = owned
        self.doubted: frozenset[int] = frozenset()
        # The partitions that were given away: those whose target has yet to confirm the transfer,
        # and the others with their targets (rule synced-transfer).
        self.unconfirmed: set[int] = set()
        self.transferred_to: dict[int, bytes] = {}
        self.hints = Hints(settings.limits.hint_bytes)
        keep_ms = int(settings.times.remember_s * 1000)
        self.puts = RecentPuts(keep_ms, settings.limits.remembered_puts)
        self.dots = DotAllocator(node)
        self.pruned = PrunedEntries(int(settings.times.max_message_lifetime_s * 1000))
        self.knows_time = True
        """False while a starting node has not yet compared its clock, and so dates no expiry."""
        self.has_compared_time = True
        """False while the node goes by its own clock alone, and so calls no other's date old."""
        self.expired_ms = 0
        """Self-contained keys that expired by this wall time count as absent."""
        self.removed = 0
        """The number of dead keys that were removed since startup."""
        self.queue = WriteQueue()
        self.importer = Importer()
        self.fingerprints = Fingerprints(maps)
        self.forest = MerkleForest(maps)
        self.without_blocks: frozenset[bytes] = frozenset()
        """The nodes whose release is from before Level.BLOCKS."""
        self.key_index = KeyIndex(maps)
        self.delta_threshold = DELTA_THRESHOLD
        self._corrected: dict[bytes, tuple[int, int]] = {}  # key -> partition and log position
        # Counters since startup: copies kept with hints, copies delivered to their owners, and
        # puts recognised as retries.
        self.kept = self.delivered = self.recognised = 0
        self._limits = settings.limits
        self._ring: Ring | None = None
        self._placed_at = 0  # the last log position when the hints were updated for `_ring`

    @property
    def in_doubt(self) -> frozenset[int]:
        """The partitions that this node owns, but in which it may lack acknowledged writes."""
        return self.doubted & self.owned

    def load_hints(self, hints: dict[bytes, bytes]) -> None:
        self.hints.load(hints, self.maps)

    def on_incarnation(self, incarnation: bytes) -> None:
        self.dots.begin(incarnation)

    def on_mint(self, to: ReplyTo, message: Mint, now_ms: int) -> list[Effect]:
        """Create a version for each key in `message` at wall time `now_ms`, and reply to `to`.

        Some keys may fail while the others succeed.
        """
        if not self.dots.begun or (not self.knows_time and any(message.ttls_ms)):
            return [Reply(to, NOT_READY)]
        if message.hint_for and not self.hints.has_room(_size(message.values)):
            return [Reply(to, HINTS_FULL)]
        changes, recognised = Changes(), self.recognised
        minted = self._mint_all(message, now_ms, changes)
        if message.hint_for:
            held = [i for i, state in enumerate(minted.states) if state is not None]
            self._add_hints(message.hint_for, message, held, changes)
        if message.overwrites and self._doubts(message):
            minted = replace(minted, doubted=True)
        is_resent = self.recognised > recognised  # only then can another node have dated a put
        if message.overwrites and is_resent and self._finds_old(minted.states, now_ms):
            minted = replace(minted, now_ms=now_ms)
        return self._persist(to, minted, changes, message.keys)

    def on_merge(self, to: ReplyTo, message: Merge, now_ms: int = 0) -> list[Effect]:
        """Merge `message` into this node's data at wall time `now_ms`, and reply to `to`."""
        if not self.importer.are_canonical(message.states):
            return [Reply(to, CORRUPT)]
        # The limits on the size and the siblings of a put do not apply to merges.
        if message.hint_for and not self.hints.has_room(_size(message.states)):
            return [Reply(to, HINTS_FULL)]
        changes, to_report = Changes(), self._rows_to_report(message)
        for row in self.importer.merge(message, changes):
            key, partition, state = message.keys[row], message.partitions[row], message.states[row]
            if message.hint_for or not self._ignores(key, partition, state):
                self._merge_one(key, partition, self.pruned.filter(key, state), changes)
        if message.hint_for:
            self._add_hints(message.hint_for, message, range(len(message.keys)), changes)
        is_doubted = bool(message.overwrites) and self._doubts(message)
        merged = Merged(is_doubted, self._reports(message, to_report) if to_report else ())
        if message.overwrites and self._finds_old(message.states, now_ms):
            merged = replace(merged, now_ms=now_ms)
        return self._persist(to, merged, changes, message.keys, message.durable)

    def _finds_old(self, states: Sequence[bytes | None], now_ms: int) -> bool:
        return self.has_compared_time and has_old_date(states, now_ms)

    def _doubts(self, message: Mint | Merge) -> bool:
        return not message.hint_for and not self._has_all_data(message.partitions)

    def _has_all_data(self, partitions: Sequence[int]) -> bool:
        return self.owned.issuperset(partitions) and self.doubted.isdisjoint(partitions)

    def _rows_to_report(self, message: Merge) -> list[int]:
        """Return the rows of the puts without a context whose minter lacked a write seen here."""
        rows = []
        for row in compress(range(len(message.keys)), message.overwrites):
            held = self.maps[message.partitions[row]].get(message.keys[row])
            # Owners drop an expired key at different moments, and nothing of it can be read.
            if held and has_seen_more(held, message.states[row]):
                rows += [] if is_droppable(held, self.expired_ms) else [row]
        return rows

    def _reports(self, message: Merge, rows: Sequence[int]) -> list[tuple[int, bytes]]:
        reports, room = [], self._limits.batch_bytes
        for row in rows:
            state = self.maps[message.partitions[row]][message.keys[row]]
            reports.append((row, state if len(state) <= room else clock_of(state)))
            room -= len(reports[-1][1])
        return reports

    def _ignores(self, key: bytes, partition: int, state: bytes) -> bool:
        # Owners drop a key at different moments, so read repair could pass it around for ever.
        return key not in self.maps[partition] and is_droppable(state, self.expired_ms)

    def on_fetch(self, to: ReplyTo, message: Fetch) -> list[Effect]:
        """Reply to `to` with the states of the requested keys, once those states are in the log."""
        maps = self.maps
        states = [
            maps[partition].get(key)
            for partition, key in zip(message.partitions, message.keys, strict=True)
        ]
        if len(states) > 1 and _size(states) > self._limits.batch_bytes:
            return [Reply(to, TOO_LONG)]
        complete = self._has_all_data(message.partitions)
        return [Reply(to, Fetched(states, complete), self.queue.pending_at(message.keys))]

    def on_fast_path(self, to: ReplyTo, done: FastResults) -> list[Effect]:
        effects: list[Effect] = []
        if (changed := done.changes) is not None:
            self._on_fast_changes(changed)
            record = fast_record(self.queue.add(Changes.of(changed)), changed)
            effects += [record, Reply(to, Frames(done.writes, done.write_calls), record.position)]
        if done.reads:
            effects += self._send_reads(to, done)
        return effects

    def on_logged(self, changed: FastChanges, position: int) -> None:
        self._on_fast_changes(changed)
        self.queue.on_fast_logged(position, changed.growth)

    def _on_fast_changes(self, changed: FastChanges) -> None:
        self.puts.enforce_limit()
        self._on_changed(changed.partitions, changed.keys)
        for owner, key, partition, size in changed.hinted:
            self.kept += self.hints.partition_of(owner, key) is None
            self.hints.add(owner, key, partition, size)

    def on_placement(self, placement: Placement) -> None:
        """Update the owned partitions and the hints for a new ring. No data is deleted here."""
        before, self.owned = self.owned, placement.owned(self.node)
        self.transferred_to = {
            p: to for p, to in self.transferred_to.items() if p not in self.owned
        }
        self.doubted |= before - self.owned  # former partitions will miss new writes
        self.hints.on_ring(placement.ring, self.node, self.maps)
        self._ring, self._placed_at = placement.ring, self.queue.last
        records = placement.view.nodes().items()
        self.without_blocks = frozenset(n for n, x in records if published_level(x) < Level.BLOCKS)

    def on_persisted(self, position: int) -> None:
        self.queue.on_persisted(position)

    def on_append_failed(self, appended: int = 0) -> list[Effect]:
        """Roll back the changes after log position `appended`, because logging them failed.

        Also requests a new incarnation id, so that the ids of the undone versions are never reused.
        """
        may_name_former_owners = not self.queue.is_persisted(self._placed_at)
        for changes in self.queue.undo(self.maps, self.puts, self.hints, appended):
            self._on_changed(changes.partitions, changes.keys)
        if may_name_former_owners and self._ring is not None:
            self.hints.on_ring(self._ring, self.node, self.maps)
        self.dots.end()
        return [Renew()]

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        """Run hinted handoff: send the copies kept for other nodes to those that are reachable."""
        self.puts.on_tick(now_ms)
        self.pruned.on_tick(now_ms)
        self.key_index.on_tick(now_ms)
        self.fingerprints.on_tick(now_ms)
        effects: list[Effect] = []
        for owner in self.hints.owners():
            if owner not in unreachable and owner != self.node:
                effects += self.deliver(owner)
        return effects

    def on_delivered(self, owner: bytes, must_keep: Callable[[int], bool]) -> list[Effect]:
        changes = Changes()
        for key, sent in self.hints.settled(owner).items():
            partition = self.hints.partition_of(owner, key)
            if partition is None:
                continue
            if self.maps[partition].get(key) != sent:
                self.hints.postpone(owner, key)
                continue
            owners = self.hints.of(key)
            self.hints.remove(owner, key)
            self.delivered += 1
            if must_keep(partition) or self.hints.of(key):
                changes.add(partition, key, sent, sent, owners)
            else:
                self.delete(partition, key, owners, changes)
        return [self.record(changes)] if changes else []

    def delete(self, partition: int, key: bytes, owners: bytes, changes: Changes) -> None:
        """Delete this node's copy of a key, and add the deletion to `changes` for the log.

        If logging fails, the rollback restores the key's handoff hints for the nodes in `owners`.
        """
        assert not self.hints.of(key), "a copy stays until its hints are delivered"
        state = self.maps[partition][key]
        changes.add(partition, key, state, None, owners)
        self.puts.remember(replaced(state, None))
        self.dots.forget(key)
        del self.maps[partition][key]

    def remove_block(
        self, partition: int, keys: Sequence[bytes], retried_ms: int, changes: Changes
    ) -> None:
        """Remove keys and their hints, and add that to `changes` for the log.

        The node remembers their puts from the wall time `retried_ms` on, to recognise retries.
        """
        # This works on whole columns, because it must keep up with writes that run in C.
        states = list(map(self.maps[partition].pop, keys))
        owners = list(map(self.hints.of, keys)) if len(self.hints) else [b""] * len(keys)
        changes.add_removals(partition, keys, states, owners)
        for key in compress(keys, owners):
            self.hints.restore(key, partition, b"", 0)
        self.dots.ended.difference_update(keys if self.dots.ended else ())
        since = max(0, retried_ms).to_bytes(8, "big")
        recent = (
            x for x in states if x[WALL_AT:EXPIRY_AT] > since or not x.startswith(SIMPLE_HEAD)
        )
        self.puts.remember([one for state in recent for one in replaced(state, None)])

    def on_not_delivered(self, owner: bytes) -> None:
        self.hints.settled(owner)

    def _send_reads(self, to: ReplyTo, done: FastResults) -> list[Effect]:
        waits = [self.queue.pending_at(keys) for _, _, keys in done.read_keys]
        if not any(waits):
            return [Reply(to, Frames(done.reads))]
        effects: list[Effect] = []
        start = 0
        for (call, end, _), after in zip(done.read_keys, waits, strict=True):
            effects.append(Reply(to, Frames(done.reads[start:end], (call,)), after))
            start = end
        return effects

    def _mint_all(self, message: Mint, now_ms: int, changes: Changes) -> Minted:
        rows = [self._mint_one(message, i, now_ms, changes) for i in range(len(message.keys))]
        codes = [code for code, _, _ in rows]
        states = [state for _, state, _ in rows]
        contexts = [context for _, _, context in rows]
        if any(codes):
            return Minted(states, contexts, codes)
        are_clocks = contexts == [clock_of(state or b"") for state in states]
        return Minted(states, () if are_clocks else contexts)

    def _mint_one(self, message: Mint, row: int, now_ms: int, changes: Changes) -> MintedRow:
        key, partition = message.keys[row], message.partitions[row]
        value, context = message.values[row], message.contexts[row]
        put_id, ttl_ms = message.put_ids[row], message.ttls_ms[row]
        operation = stored_put_id(put_id, value, context, ttl_ms)
        held = self.maps[partition].get(key)
        earlier = self._minted_before(held, operation)
        if earlier is not None:
            return self._result_of_retry(held, earlier, context)
        if held is not None and context == CONCURRENT and siblings(held) >= self._limits.siblings:
            return TOO_MANY_SIBLINGS  # checked early, since clients may keep sending such puts
        kind = Kind.TOMBSTONE if value is None else Kind.VALUE
        expiry_ms = expiry_of(ttl_ms, now_ms)
        try:
            context = context and self.pruned.filter(key, context)
            if held is not None and context:
                context = with_outdated_covered(context, held)
            others_ms = replaced_expiry_ms(held, context) if expiry_ms or value is None else None
            if value is None:  # a tombstone is needed only until all that it replaces has expired
                expiry_ms = others_ms or 0
            is_last = others_ms is not None and others_ms <= expiry_ms
            dot = self.dots.next_dot(key, held, is_last if expiry_ms else None)
            body = VersionBody(kind, now_ms, expiry_ms, operation, value or b"")
            minted = mint(held, dot, context, body)
        except MalformedStateError:
            return INVALID_CONTEXT
        # A stand-in's version may be overwritten before any owner sees it. Only the mark can then
        # tell the owners that a retry of this put is outdated.
        if message.again or message.hint_for:
            mark = mark_of(put_id, operation, context is not None)
            # Without the cleanup, a chain of puts would add one mark to its context with each put.
            state = normalize_marks(with_mark(minted.state, mark))
            delta = normalize_marks(with_mark(minted.delta, mark))
            minted = minted._replace(state=state, delta=delta)
        state, delta, removed = minted
        if self._has_too_many_siblings(held, state):
            return TOO_MANY_SIBLINGS
        self._store(key, partition, held, state, changes, removed, delta)
        self.dots.on_minted(key, dot, state, context is not None)
        return Code.OK, delta, minted.context

    def _result_of_retry(
        self, held: bytes | None, earlier: Dot, context: bytes | None
    ) -> MintedRow:
        self.recognised += 1
        # This node may have deleted the key since, and then received it again without the put.
        if held is None or not decode(clock_of(held)).clock.covers(earlier):
            return UNKNOWN
        return Code.OK, held, retry_context(held, earlier, context)

    def _has_too_many_siblings(self, held: bytes | None, state: bytes) -> bool:
        count, limits = siblings(state), self._limits
        if count == 1:
            return False
        is_large = len(state) > max(limits.sibling_bytes, len(held or b""))
        return is_large or count > max(limits.siblings, siblings(held) if held else 0)

    def _minted_before(self, held: bytes | None, operation: bytes) -> Dot | None:
        dot = self.puts.get(operation)
        if dot is not None:
            return decode_dot(dot)
        if held is None:
            return None
        return dot_of(held, operation) or mark_in(held, operation)

    def _merge_one(self, key: bytes, partition: int, state: bytes, changes: Changes) -> None:
        held = self.maps[partition].get(key)
        merged, removed, replaced_here = state, list[RemovedVersion](), set[bytes]()
        if held is not None and held != state:
            replaced_here = self._already_replaced(held, state)
            merged, removed = merge_into(held, state, replaced_here)
        if merged != held:
            # Log the whole state: a replay of the delta would not know which puts were replaced.
            delta = merged if replaced_here else state
            if replaced_here and len(self._corrected) < MAX_CORRECTIONS:
                self._corrected[key] = partition, self.queue.next
            self._store(key, partition, held, merged, changes, removed, delta)
            self.dots.watch(key, held, merged)

    @property
    def has_corrections(self) -> bool:
        return bool(self._corrected)

    def corrections(self, ring: Ring, unreachable: frozenset[bytes]) -> list[Effect]:
        """Return effects that tell the other owners about outdated duplicates found here.

        A retried put can be applied at two nodes, which gives it two versions. Once one of them is
        overwritten, the other is an outdated duplicate, which every owner must hide from reads.
        """
        # Failed sends are not retried, because anti-entropy repairs these keys as well.
        effects: list[Effect] = []
        logged = self.queue.logged_states() if self._corrected else {}
        for key, (partition, position) in list(self._corrected.items()):
            if not self.queue.is_persisted(position):
                continue  # sent once it is persisted
            del self._corrected[key]
            state = logged.get(key, self.maps[partition].get(key))
            if state is not None and partition in self.owned:
                merge = Merge([key], [partition], [state])
                others = [one for one in ring.owners(partition) if one != self.node]
                effects += [Send(one, merge) for one in others if one not in unreachable]
        return effects

    def _already_replaced(self, held: bytes, state: bytes) -> set[bytes]:
        """Return the ids of the puts in the incoming `state` that were already overwritten here."""
        dots = {one: dot for one in put_ids_of(state) if (dot := self.puts.get(one)) is not None}
        if not dots:
            return set()
        here = decode(held)
        # A put in `self.puts` was not always overwritten: its copy may have left and come back.
        alive = {version.put_id for version in here.versions} | replaced_puts(here.clock)
        incoming = decode(state)
        there = {version.dot for version in incoming.versions}
        gone = {one: decode_dot(dot) for one, dot in dots.items() if one not in alive}
        outdated = {one for one, dot in gone.items() if dot not in there and here.clock.covers(dot)}
        # If only such puts arrive, and they overwrite a value, hiding them would lose both.
        arriving = {version.put_id for version in incoming.versions}
        removed = (one for one in here.versions if one.put_id not in arriving)
        if arriving - alive <= outdated and any(incoming.clock.covers(one.dot) for one in removed):
            return set()
        return outdated

    def _store(
        self,
        key: bytes,
        partition: int,
        held: bytes | None,
        state: bytes,
        changes: Changes,
        removed: Sequence[RemovedVersion],
        delta: bytes,
    ) -> None:
        is_short = len(state) <= self.delta_threshold or 2 * len(delta) > len(state)
        logged = None if is_short else delta
        owners = self.hints.of(key)
        changes.merge(partition, key, held, state, owners, logged, keeps_all=not removed)
        self.maps[partition][key] = state
        if removed:
            self.puts.remember(removed)

    def _add_hints(
        self, owner: bytes, message: Mint | Merge, rows: Sequence[int], changes: Changes
    ) -> None:
        for i in rows:
            key, partition = message.keys[i], message.partitions[i]
            state = self.maps[partition][key]
            is_new = self.hints.partition_of(owner, key) is None
            has_changed = changes.has_merged(key)
            if is_new and not has_changed:  # otherwise the record of that change gets the hint
                changes.add(partition, key, state, state, self.hints.of(key))
            if is_new or has_changed:
                self.hints.add(owner, key, partition, len(state))
            self.kept += is_new

    def _persist(
        self,
        to: ReplyTo,
        message: Minted | Merged,
        changes: Changes,
        keys: Sequence[bytes],
        durable: bool = False,
    ) -> list[Effect]:
        if not changes:
            # A durable reply promises an fsync even of states that this request did not change.
            after = self.queue.last if durable else self.queue.pending_at(keys)
            return [Reply(to, message, after, durable)]
        record = self.record(changes)
        return [record, Reply(to, message, record.position, durable)]

    def record(self, changes: Changes) -> Persist:
        self._on_changed(changes.partitions, changes.keys)
        position = self.queue.add(changes)
        hints = [self.hints.of(key) for key in changes.keys] if len(self.hints) else ()
        return Persist(position, changes.partitions, changes.keys, changes.records, hints)

    def _on_changed(self, partitions: Sequence[int], keys: Sequence[bytes]) -> None:
        self.fingerprints.on_changed(partitions, keys)
        self.forest.on_changed(partitions, keys)
        self.key_index.on_changed(partitions, keys)

    def deliver(self, owner: bytes) -> list[Effect]:
        """Send `owner` its next block of hinted copies, unless one is on its way."""
        assert owner != self.node
        logged = self.queue.logged_states()
        hinted_merge = self.hints.delivery(owner, self.maps, logged, self._limits.batch_bytes)
        if hinted_merge is None:
            return []
        self.hints.sent(owner, dict(zip(hinted_merge.keys, hinted_merge.states, strict=True)))
        return [Send(owner, hinted_merge)]


def _size(payloads: Sequence[bytes | None]) -> int:
    return sum(map(len, filter(None, payloads)))
