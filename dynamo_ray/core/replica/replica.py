"""The state machine that holds a storage node's keys, and handles writes, merges and reads.

A write changes the data in memory at once and is then queued for the log. Any message that contains
the change waits until the change is logged. If an append fails, its changes and all later ones are
rolled back. At durability `memory`, nothing is rolled back and few replies wait
(core/node/held_replies.py). See the rule persist-first in docs/internals/invariants.md.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import compress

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
from dynamo_ray.core.replica.mint_results import (
    INVALID_CONTEXT,
    TOO_MANY_SIBLINGS,
    FullKey,
    MintedRow,
    has_too_many_siblings,
    lacks_room,
    minted_reply,
    with_few_rivals,
)
from dynamo_ray.core.replica.pruned_entries import PrunedEntries
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.replica.retried_puts import (
    Corrections,
    marked,
    outdated_puts,
    result_of_retry,
)
from dynamo_ray.core.replica.unpersisted import Changes, WriteQueue
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.dates import has_old_date
from dynamo_ray.core.versions.digests import with_digests, without_value
from dynamo_ray.core.versions.duplicate_puts import (
    has_hidden_more,
    mark_in,
    mark_of,
    with_outdated_covered,
)
from dynamo_ray.core.versions.merge import merge_into, replaced
from dynamo_ray.core.versions.mint import (
    CONCURRENT,
    PUT_ID_BYTES,
    VersionBody,
    is_long,
    mint,
    shortened,
    stored_put_id,
)
from dynamo_ray.core.versions.self_contained import is_droppable, lifetime_of_write
from dynamo_ray.core.versions.state_editing import RemovedVersion
from dynamo_ray.core.versions.tickets import with_rivals
from dynamo_ray.core.versions.version import (
    EMPTY_CLOCK,
    EXPIRY_AT,
    SIMPLE_HEAD,
    WALL_AT,
    Kind,
    MalformedStateError,
    clock_of,
    decode_dot,
    dot_of,
    put_ids_of,
)

# States up to this size are logged whole, which is faster to replay. Larger ones may log a delta.
DELTA_THRESHOLD = 1024
NOT_READY = Refused(Code.NOT_READY, "the node cannot accept writes yet; try another node")
TOO_LONG = Refused(Code.TOO_LONG, "the states are too large for one answer; request fewer keys")
CORRUPT = Refused(
    Code.BAD_REQUEST,
    "a key's state is corrupt, so nothing was stored; check the sending node's files with"
    " `dynamo-ray data verify`",
)
HINTS_FULL = Refused(Code.HINTS_FULL, "the node has reached its limit on hints; try another node")


class Replica:
    """The ordinary keys of one storage node. `maps` has one dict from key to state per partition.

    A put reaches one node as `on_mint` and the others as `on_merge`; a get is `on_fetch`. The
    changes of one message go this way together:

        in `maps` ──record──► also in `queue` ──on_persisted──► logged
                                     └──on_append_failed──► undone, with their hints and put ids

    A reply names the log position that it must wait for; the replica itself holds none back.
    Every change of `maps`, and every rollback, is reported to the indexes by `_on_changed`.
    A stand-in keeps its copies in `maps` too, so a partition with keys need not be `owned`.
    """

    def __init__(
        self, node: bytes, settings: Settings, maps: list[dict[bytes, bytes]], owned: frozenset[int]
    ) -> None:
        self.node = node
        self.maps = maps
        self._limits = settings.limits

        # The node's place in the ring.
        self.owned = owned
        self.doubted: frozenset[int] = frozenset()
        """The partitions, owned or not, in which this node may lack acknowledged writes."""
        self.unconfirmed: set[int] = set()
        """The partitions given away whose target has yet to confirm it (rule synced-transfer)."""
        self.transferred_to: dict[int, bytes] = {}
        """The other partitions that were given away, each with its target."""
        self._ring: Ring | None = None
        self._placed_at = 0  # the last log position when the hints were updated for `_ring`

        # What the node knows of the cluster's time.
        self.knows_time = True
        """False while a starting node has not yet compared its clock, and so dates no expiry."""
        self.has_compared_time = True
        """False while the node goes by its own clock alone, and so calls no other's date old."""
        self.expired_ms = 0
        """Self-contained keys that expired by this wall time count as absent."""

        # The parts that a write uses.
        self.dots = DotAllocator(node)
        self.hints = Hints(settings.limits.hint_bytes)
        keep_ms = int(settings.times.remember_s * 1000)
        self.puts = RecentPuts(keep_ms, settings.limits.remembered_puts)
        self.pruned = PrunedEntries(int(settings.times.max_message_lifetime_s * 1000))
        self.importer = Importer()
        self.queue = WriteQueue()
        self.delta_threshold = DELTA_THRESHOLD
        self._full: dict[bytes, FullKey] = {}  # the keys that puts have found full in this tick
        self._corrections = Corrections(node, maps, self.queue)

        # The indexes of `maps`, for comparisons and for ranges of keys.
        self.fingerprints = Fingerprints(maps)
        self.forest = MerkleForest(maps)
        self.key_index = KeyIndex(maps)

        # Counters since startup.
        self.kept = 0  # copies kept with hints
        self.delivered = 0  # copies delivered to their owners
        self.recognised = 0  # puts recognised as retries
        self.removed = 0  # dead keys removed

    def on_limits(self, limits: Limits) -> None:
        self._limits = limits
        self.hints.on_limit(limits.hint_bytes)

    # Requests

    def on_mint(self, to: ReplyTo, message: Mint, now_ms: int) -> list[Effect]:
        """Create a version for each key in `message` at wall time `now_ms`, and reply to `to`.

        Some keys may fail while the others succeed.
        """
        if not self.dots.begun or (not self.knows_time and any(message.ttls_ms)):
            return [Reply(to, NOT_READY)]
        if message.hint_for and not self.hints.has_room(_size(message.values)):
            return [Reply(to, HINTS_FULL)]
        changes = Changes()
        recognised_before = self.recognised
        rows = range(len(message.keys))
        results = [self._mint_one(message, row, now_ms, changes) for row in rows]
        minted = minted_reply(with_few_rivals(message.keys, results, self._limits.batch_bytes))
        if message.hint_for:
            stored = [row for row in rows if minted.states[row] is not None]
            self._add_hints(message.hint_for, message, stored, changes)
        # Only a retried put can have been dated by another node.
        is_dated_elsewhere = self.recognised > recognised_before and any(message.ttls_ms)
        if is_dated_elsewhere and self._finds_old(minted.states, now_ms):
            minted = replace(minted, now_ms=now_ms)
        if above := message.digest_above:
            pairs = zip(minted.states, message.values, strict=True)
            minted = replace(minted, states=[without_value(*pair, above) for pair in pairs])
        return self._persist(to, minted, changes, message.keys)

    def on_merge(self, to: ReplyTo, message: Merge, now_ms: int = 0) -> list[Effect]:
        """Merge `message` into this node's data at wall time `now_ms`, and reply to `to`."""
        if not self.importer.are_canonical(message.states):
            return [Reply(to, CORRUPT)]
        # The limits on the size and the siblings of a put do not apply to merges.
        fits = self.hints.has_room if message.is_needed else self.hints.admit_beyond_w
        if message.hint_for and not fits(_size(message.states)):
            return [Reply(to, HINTS_FULL)]
        changes = Changes()
        for row in self.importer.merge(message, changes):  # the rows that the C code leaves
            key = message.keys[row]
            partition = message.partitions[row]
            state = message.states[row]
            if message.hint_for or not self._ignores(key, partition, state):
                self._merge_one(key, partition, self.pruned.filter(key, state), changes)
        if message.hint_for:
            self._add_hints(message.hint_for, message, range(len(message.keys)), changes)
        is_old = message.has_ttl and self._finds_old(message.states, now_ms)
        merged = Merged(now_ms if is_old else 0)
        return self._persist(to, merged, changes, message.keys, message.durable)

    def on_fetch(self, to: ReplyTo, message: Fetch) -> list[Effect]:
        """Reply to `to` with the states of the requested keys, once those states are in the log."""
        maps = self.maps
        states = [
            maps[partition].get(key)
            for partition, key in zip(message.partitions, message.keys, strict=True)
        ]
        ticket = b""
        if message.only_clocks:
            states = [state and clock_of(state) for state in states]
            ticket = self.dots.next_tickets(len(states))
        if len(states) > 1 and _size(states) > self._limits.batch_bytes:
            return [Reply(to, TOO_LONG)]
        if message.digest_above:
            states = with_digests(states, message.digest_above)
        complete = self._has_all_data(message.partitions)
        return [Reply(to, Fetched(states, complete, ticket), self.queue.pending_at(message.keys))]

    def _has_all_data(self, partitions: Sequence[int]) -> bool:
        return self.owned.issuperset(partitions) and self.doubted.isdisjoint(partitions)

    def _finds_old(self, states: Sequence[bytes | None], now_ms: int) -> bool:
        """Return whether an expiry seems to count from too early a time (versions/dates.py)."""
        return self.has_compared_time and has_old_date(states, now_ms)

    # Minting and merging one key

    def _mint_one(self, message: Mint, row: int, now_ms: int, changes: Changes) -> MintedRow:
        """Create and store the version of one put, unless it is a retry or exceeds a limit."""
        key = message.keys[row]
        partition = message.partitions[row]
        value = message.values[row]
        context = message.contexts[row]
        put_id = message.put_ids[row]
        ttl_ms = message.ttls_ms[row]
        held = self.maps[partition].get(key)
        stored_id, has_ticket = (
            stored_put_id(put_id, value, context, ttl_ms),
            len(put_id) > PUT_ID_BYTES,
        )
        if held is not None and not has_ticket and lacks_room(held, value, self._limits):
            if key not in self._full or self._full[key].state != held:
                self._full[key] = FullKey(held)
            if self._full[key].only_adds(stored_id, context) and self.puts.get(stored_id) is None:
                return TOO_MANY_SIBLINGS
        try:
            if (earlier := self._minted_before(held, stored_id)) is not None:
                self.recognised += 1
                return result_of_retry(held, earlier, context)
            covered = self._effective_context(key, held, context)
            if held is not None and has_ticket:
                if (raced := with_rivals(held, covered, stored_id)) is None:
                    # The rival that has overtaken the put needs W copies in its place.
                    return MintedRow(Code.OK, held, EMPTY_CLOCK)
                covered = raced
            lifetime = lifetime_of_write(held, covered, value, ttl_ms, now_ms)
            dot = self.dots.next_dot(key, held, lifetime)
            kind = Kind.TOMBSTONE if value is None else Kind.VALUE
            body = VersionBody(kind, now_ms, lifetime.expiry_ms, stored_id, value or b"")
            minted = mint(held, dot, covered, body)
        except MalformedStateError:
            return INVALID_CONTEXT
        if message.again or message.hint_for:  # another node may mint this put too
            minted = marked(minted, mark_of(put_id, stored_id))
        if has_too_many_siblings(held, minted.state, self._limits):
            return TOO_MANY_SIBLINGS

        if held is not None and has_hidden_more(minted.state, held, minted.delta):
            self._corrections.add(key, partition, self.queue.next)
        self._store(key, partition, held, minted.state, changes, minted.gone, minted.delta)
        self.dots.on_minted(key, dot, minted.state)
        if is_long(context):
            minted = shortened(minted, dot)
        return MintedRow(Code.OK, minted.delta, minted.context)

    def _minted_before(self, held: bytes | None, stored_id: bytes) -> Dot | None:
        """Return the dot or the mark by which this node already knows a put, or None."""
        dot = self.puts.get(stored_id)
        if dot is not None:
            return decode_dot(dot)
        if held is None:
            return None
        return dot_of(held, stored_id) or mark_in(held, stored_id)

    def _effective_context(self, key: bytes, held: bytes | None, context: bytes) -> bytes:
        """Return `context` without pruned entries, and with the hidden duplicates of its puts."""
        filtered = self.pruned.filter(key, context)
        if filtered != CONCURRENT:  # which has another meaning
            context = filtered
        return context if held is None else with_outdated_covered(context, held)

    def _merge_one(self, key: bytes, partition: int, state: bytes, changes: Changes) -> None:
        held = self.maps[partition].get(key)
        if held is None:
            self._store(key, partition, None, state, changes, removed=(), delta=state)
            self.dots.watch(key, None, state)
            return
        if state == held:
            return
        replaced_here = self._already_replaced(held, state)
        merged, removed = merge_into(held, state, replaced_here)
        if merged == held:
            return
        # A replay of `state` alone would not know which puts were replaced here.
        delta = merged if replaced_here else state
        if has_hidden_more(merged, held, state):
            self._corrections.add(key, partition, self.queue.next)
        self._store(key, partition, held, merged, changes, removed, delta)
        self.dots.watch(key, held, merged)

    def _ignores(self, key: bytes, partition: int, state: bytes) -> bool:
        """Return whether `state` would only bring back a key that has expired."""
        # Owners drop a key at different moments, so read repair could pass it around for ever.
        return key not in self.maps[partition] and is_droppable(state, self.expired_ms)

    def _already_replaced(self, held: bytes, state: bytes) -> set[bytes]:
        """Return the ids of the puts in the incoming `state` that were already overwritten here."""
        remembered = {
            put_id: decode_dot(dot)
            for put_id in put_ids_of(state)
            if (dot := self.puts.get(put_id)) is not None
        }
        return outdated_puts(held, state, remembered) if remembered else set()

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
        """Replace the state `held` by `state` in memory, and add that to `changes` for the log."""
        logs_whole_state = len(state) <= self.delta_threshold or 2 * len(delta) > len(state)
        logged = None if logs_whole_state else delta
        owners = self.hints.of(key)
        changes.merge(partition, key, held, state, owners, logged, keeps_all=not removed)
        self.maps[partition][key] = state
        if removed:
            self.puts.remember(removed)

    # The log

    def _persist(
        self,
        to: ReplyTo,
        message: Minted | Merged,
        changes: Changes,
        keys: Sequence[bytes],
        durable: bool = False,
    ) -> list[Effect]:
        """Log `changes`, and reply once all changes of `keys` are logged."""
        if not changes:
            # A durable reply promises an fsync even of states that this request did not change.
            after = self.queue.last if durable else self.queue.pending_at(keys)
            return [Reply(to, message, after, durable)]
        record = self.record(changes)
        return [record, Reply(to, message, record.position, durable)]

    def record(self, changes: Changes) -> Persist:
        """Queue changes that have been made in `maps`, and return the effect that logs them."""
        self._on_changed(changes.partitions, changes.keys)
        position = self.queue.add(changes)
        hints = [self.hints.of(key) for key in changes.keys] if len(self.hints) else ()
        return Persist(position, changes.partitions, changes.keys, changes.records, hints)

    def _on_changed(self, partitions: Sequence[int], keys: Sequence[bytes]) -> None:
        self.fingerprints.on_changed(partitions, keys)
        self.forest.on_changed(partitions, keys)
        self.key_index.on_changed(partitions, keys)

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

    def on_incarnation(self, incarnation: bytes) -> None:
        self.dots.begin(incarnation)

    # Hinted handoff (Dynamo §4.6)

    def on_recovered(
        self, puts: RecentPuts, doubted: frozenset[int], hints: dict[bytes, bytes]
    ) -> None:
        """Take what the node has read from its disk beside the states."""
        self.puts = puts
        self.doubted = doubted
        self.load_hints(hints)

    def load_hints(self, hints: dict[bytes, bytes]) -> None:
        self.hints.load(hints, self.maps)

    def _add_hints(
        self, owner: bytes, message: Mint | Merge, rows: Sequence[int], changes: Changes
    ) -> None:
        """Note that the keys in `rows` are kept for `owner` (rule copy-with-hint)."""
        for row in rows:
            key = message.keys[row]
            partition = message.partitions[row]
            state = self.maps[partition][key]
            is_new = self.hints.partition_of(owner, key) is None
            has_changed = changes.has_merged(key)
            if is_new and not has_changed:  # otherwise the record of that change gets the hint
                changes.add(partition, key, state, state, self.hints.of(key))
            if is_new or has_changed:
                self.hints.add(owner, key, partition, len(state))
            self.kept += is_new

    def deliver(self, owner: bytes) -> list[Effect]:
        """Send `owner` its next block of hinted copies, unless one is on its way."""
        assert owner != self.node
        logged = self.queue.logged_states()
        hinted_merge = self.hints.delivery(owner, self.maps, logged, self._limits.batch_bytes)
        if hinted_merge is None:
            return []
        self.hints.sent(owner, dict(zip(hinted_merge.keys, hinted_merge.states, strict=True)))
        return [Send(owner, hinted_merge)]

    def on_delivered(self, owner: bytes, must_keep: Callable[[int], bool]) -> list[Effect]:
        """Remove the hints of the block that `owner` has fsynced.

        A copy goes with its last hint, unless `must_keep` is true of its partition.
        """
        changes = Changes()
        for key, sent in self.hints.settled(owner).items():
            partition = self.hints.partition_of(owner, key)
            if partition is None:
                continue
            if self.maps[partition].get(key) != sent:  # the key changed during the delivery
                self.hints.postpone(owner, key)
                continue
            owners = self.hints.of(key)
            self.hints.remove(owner, key)
            self.delivered += 1
            if must_keep(partition) or self.hints.of(key):
                changes.add(partition, key, sent, sent, owners)  # logs that the hint is gone
            else:
                self.delete(partition, key, owners, changes)
        return [self.record(changes)] if changes else []

    def on_not_delivered(self, owner: bytes) -> None:
        self.hints.settled(owner)

    # The ring and background work

    @property
    def in_doubt(self) -> frozenset[int]:
        """The partitions that this node owns, but in which it may lack acknowledged writes."""
        return self.doubted & self.owned

    def held_among(self, partitions: Iterable[int]) -> list[int]:
        """Return those of `partitions` that this node owns, or of which it has any key."""
        return [one for one in partitions if one in self.owned or self.maps[one]]

    def on_placement(self, placement: Placement) -> None:
        """Update the owned partitions and the hints for a new ring. No data is deleted here."""
        before = self.owned
        self.owned = placement.owned(self.node)
        self.transferred_to = {
            partition: target
            for partition, target in self.transferred_to.items()
            if partition not in self.owned
        }
        self.doubted |= before - self.owned  # former partitions will miss new writes
        self.hints.on_ring(placement.ring, self.node, self.maps)
        self._ring = placement.ring
        self._placed_at = self.queue.last

    @property
    def is_idle(self) -> bool:
        has_work = self._corrections.waiting or self.in_doubt
        return self.hints.is_idle and self.forest.is_idle and not has_work

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        """Age the caches, and send the copies kept for other nodes to those that are reachable."""
        self._full.clear()
        self.hints.on_tick()
        self.puts.on_tick(now_ms)
        self.pruned.on_tick(now_ms)
        self.key_index.on_tick(now_ms)
        self.fingerprints.on_tick(now_ms)
        effects: list[Effect] = []
        for owner in self.hints.owners():
            if owner not in unreachable and owner != self.node:
                effects += self.deliver(owner)
        return effects

    def correct_others(self, key: bytes, partition: int) -> None:
        """Send a key to its other owners, once all changes that are queued so far are logged."""
        self._corrections.add(key, partition, self.queue.last)

    @property
    def has_corrections(self) -> bool:
        return bool(self._corrections.waiting)

    def corrections(self, ring: Ring, unreachable: frozenset[bytes]) -> list[Effect]:
        """Tell the other owners about the duplicates and items that were hidden or erased here."""
        return self._corrections.send(ring, self.owned, unreachable)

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
            state
            for state in states
            if state[WALL_AT:EXPIRY_AT] > since or not state.startswith(SIMPLE_HEAD)
        )
        self.puts.remember([version for state in recent for version in replaced(state, None)])

    # Requests that the C code has served

    def on_fast_path(self, to: ReplyTo, done: FastResults) -> list[Effect]:
        """Log the changes that the C code has made in `maps`, and send its replies."""
        effects: list[Effect] = []
        if (changed := done.changes) is not None:
            self._on_fast_changes(changed)
            record = fast_record(self.queue.add(Changes.of(changed)), changed)
            effects += [record, Reply(to, Frames(done.writes, done.write_calls), record.position)]
        if done.reads:
            effects += self._send_reads(to, done)
        return effects

    def on_logged(self, changed: FastChanges, position: int) -> None:
        """Take note of changes that the C code has both made and logged, up to `position`."""
        self._on_fast_changes(changed)
        self.queue.on_fast_logged(position, changed.growth)

    def _on_fast_changes(self, changed: FastChanges) -> None:
        self.puts.enforce_limit()
        self._on_changed(changed.partitions, changed.keys)
        for owner, key, partition, size in changed.hinted:
            self.kept += self.hints.partition_of(owner, key) is None
            self.hints.add(owner, key, partition, size)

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


def _size(payloads: Sequence[bytes | None]) -> int:
    return sum(map(len, filter(None, payloads)))
