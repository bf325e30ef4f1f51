"""Records which versions a simulated node creates, what it logs, and which data it loses."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.effects import Persist
from dynamo_ray.core.messages.messages import Fetch, Fetched, Merge, Merged, Mint, Minted
from dynamo_ray.core.messages.ranges import Range, Ranged
from dynamo_ray.core.messages.repair import (
    Copied,
    Copy,
    FetchBlock,
    MergeBlock,
    RestoreFetch,
    RestoreMerge,
)
from dynamo_ray.core.replica.fast_path import FastChanges
from dynamo_ray.core.versions.clock import EMPTY, Clock, clock, join
from dynamo_ray.core.versions.deltas import apply_record, is_delta, state_in
from dynamo_ray.core.versions.digests import emptied, is_digest
from dynamo_ray.core.versions.duplicate_puts import is_mark
from dynamo_ray.core.versions.mint import PUT_ID_BYTES
from dynamo_ray.core.versions.pruning import entries_of
from dynamo_ray.core.versions.self_contained import is_droppable
from dynamo_ray.core.versions.version import EMPTY_CLOCK, State, Version, encode
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.sim.checkers.history import UNRECORDED, ReapEvent, decode
from dynamo_ray.sim.checkers.mints import SeenMint
from dynamo_ray.sim.checkers.ordinary_keys import ms
from dynamo_ray.sim.hosts import NodeHost
from dynamo_ray.sim.network import mints_in

DURABLE_KINDS = frozenset(
    one.KIND
    for one in (Mint, Merge, MergeBlock, RestoreMerge, Fetch, FetchBlock, RestoreFetch, Copy, Range)
)
"""The kinds of requests that a node may answer only after it has persisted the data involved."""

Change = tuple[bytes | None, bytes | None]  # a key's state before and after


class LogRow(NamedTuple):
    partition: int
    key: bytes
    state: bytes | None  # None if this log entry removes the key
    hints: bytes  # the owners for which the node keeps this copy as a stand-in


class Witness:
    """An independent record of what one simulated node has logged, and what it must not lose.

    `logged` and `synced` follow the node's log appends and fsyncs, and `kept` derives from them the
    data that the durability setting promises to keep. After a restart, `on_start` compares the
    recovered data with this record, and reports a violation if no fault explains a difference.
    """

    def __init__(self, host: NodeHost) -> None:
        self._host = host
        self.logged: dict[bytes, bytes] = {}
        """The state of each key according to the records that were appended to the node's log."""
        self.synced: dict[bytes, bytes] = {}
        """The logged state of each key that the last completed fsync made durable."""
        self.only_cached: dict[bytes, bytes | None] = {}
        """The durable states of keys that were recovered unsynced, until the startup's fsync."""
        self.ever_owned: frozenset[int] = frozenset()
        self.delivered_to: dict[bytes, str] = {}
        """For each key, the node that last acknowledged the delivery of this node's hinted copy."""
        self.inline_input = b""
        """The network input that the C fast path is handling now."""
        self._as_stand_in: dict[bytes, bytes] = {}  # the last state logged for another owner
        self._deleted: dict[bytes, bytes] = {}  # the last copy of a key that the node does not own
        self._hinted: dict[bytes, bytes] = {}
        """For each key with a hint, the owners that the key's latest log record names."""
        self._stopped_at = 0
        self._is_intact = True
        """True if the next startup must recover exactly the states that were logged."""
        self._unlogged: set[tuple[bytes, bytes | None]] = set()
        """The (key, state) pairs that a snapshot saw at durability `memory`, logged or not.

        Incremental log records from later on are applied to them, as a recovery would.
        """
        self._outdated: set[int] = set()  # the partitions in which an old disk lacks writes
        self._notes: list[str] = []  # the last recovery's warnings about the log
        self._submitted: set[tuple[bytes, bytes | None]] = set()
        self._versions: dict[bytes, set[Version]] = {}  # only for keys with deltas in the log

    @property
    def kept(self) -> dict[bytes, bytes]:
        """The data that this node must not lose under its durability setting, as {key: state}."""
        durability = self._host.cluster.durability
        if not durability.survives_process:
            return _in_memory(self._host)
        if not durability.survives_power:
            return self.logged
        # Leave out data that the node deleted on purpose, even if the deletion is not synced yet.
        logged, synced = self.logged, self.synced
        kept = {key: without_reaped(state, logged.get(key)) for key, state in synced.items()}
        return {key: state for key, state in kept.items() if state is not None}

    def on_stop(self, power_loss: bool) -> None:
        self._stopped_at = self._host.now_us
        self._is_intact = self._is_intact and not power_loss
        durable = self.synced | self.only_cached
        self.synced = {key: state for key, state in durable.items() if state is not None}

    def on_start(self, server: NodeServer) -> None:
        host = self._host
        is_first = not host.has_started
        before = {} if is_first else self.kept
        doubted = frozenset() if is_first else host.replica.in_doubt
        host.last = server
        host.is_damaged |= host.has_old_disk or server.storage.verdict is not None
        replica = host.replica
        found = _in_memory(host)
        hints = {key: hint for key in found if (hint := bytes(replica.hints.of(key)))}
        if self._is_intact and not host.was_damaged:
            self._compare(found, hints)
            # On a full disk, even a graceful shutdown may fail to log some records.
            if host.was_closed and not host.was_full:
                self._check_complete(server.storage.recovery, bool(doubted))
        self._notes, host.was_closed = server.storage.recovery["notes"], False
        self.only_cached = {
            key: self.synced.get(key)
            for key, state in found.items()
            if state == self.logged.get(key) != self.synced.get(key) and not host.lost_power
        }
        self.logged, self._hinted = found, hints
        self._check_recovered()
        if host.lost_power:
            host.history.clear_unsynced(host.name, self.synced, found)
        self.synced = dict(found)
        self.ever_owned |= replica.owned
        durability = host.cluster.durability
        may_forget = not (
            durability.survives_power if host.lost_power else durability.survives_process
        )
        if not is_first:
            self._record_losses(before, may_forget or host.is_damaged, host.is_damaged)
        host.lost_power = False
        # A pending fsync failure may still hit the rest of this startup.
        host.has_bad_sync = host.computer.disk.failing
        host.is_damaged = host.has_bad_sync and not durability.survives_power
        host.was_full = host.computer.disk.room is not None
        self._is_intact, self._unlogged = True, set()

    def on_serving(self) -> None:
        """Check that a node that begins to serve has noticed what its old disk lacks."""
        host = self._host
        if unnoticed := sorted(self._outdated - host.replica.doubted):
            host.violation("recovery", f"{host.name} serves {unnoticed} from an old disk")
        host.has_old_disk, self._outdated = False, set()
        self.only_cached = {}

    def _check_complete(self, recovery: dict[str, Any], was_in_doubt: bool) -> None:
        notes = [note for note in recovery["notes"] if note not in self._notes]
        if notes or (recovery["suspect"] and not was_in_doubt):
            text = f"{self._host.name} found log problems after a graceful shutdown: {notes}"
            self._host.violation("storage", text)

    def _owns_alone(self, key: bytes) -> bool:
        """Return whether this node is the only owner of `key`, so hinted handoff has no target."""
        host = self._host
        return host.placement.ring.owners(partition_of(key, host.settings.partitions)) == (host.id,)

    def _compare(self, found: dict[bytes, bytes], hints: dict[bytes, bytes]) -> None:
        changed = {key for key, _ in found.items() ^ self.logged.items()}
        # Compare only which keys have hints, because membership changes may alter their owners.
        changed |= hints.keys() - self._hinted.keys()
        changed |= {key for key in self._hinted.keys() - hints.keys() if not self._owns_alone(key)}
        if differ := sorted(key for key in changed if (key, found.get(key)) not in self._unlogged):
            text = f"{self._host.name} recovered states or hints that differ from its log: {differ}"
            self._host.violation("storage", text)

    def _record_losses(self, before: dict[bytes, bytes], may_forget: bool, disk_lost: bool) -> None:
        """Record the writes that the node lost in a restart, and check that the loss was allowed.

        `before` maps keys to their states before the restart. A loss is allowed only if an injected
        fault explains it (`may_forget`) and the node has marked the partition as incomplete.
        """
        host = self._host
        q, ring, doubted = host.settings.partitions, host.placement.ring, host.replica.doubted
        if doubted:
            host.history.clear_known(host.name)
        for key, state in before.items():
            partition, after = partition_of(key, q), self.logged.get(key)
            if after == state:
                continue
            owners = ring.owners(partition)
            of = _held_unless_moved if disk_lost else _held
            others = {one: peer for one, peer in host.peers.items() if peer.is_member}
            holders = {one: of(peer, partition, key) for one, peer in others.items()}
            at_owners = [held for one, held in holders.items() if one in owners]
            has_lost = host.history.on_lost_writes(
                key, self._stopped_at, (state, after), at_owners, list(holders.values())
            )
            if has_lost and host.has_old_disk:
                self._outdated.add(partition)
            elif has_lost and (partition not in doubted or not may_forget):
                why = "for no valid reason" if partition in doubted else "without noticing it"
                host.violation("recovery", f"{host.name} lost writes of {key!r} {why}")

    def record_lost(self, before: dict[bytes, bytes]) -> None:
        """Record that this node is permanently lost. `before` is its data, as {key: state}."""
        host = self._host
        host.history.clear_known(host.name)
        for key, state in before.items():
            left = host.history.left_behind.setdefault(key, set())
            left.update(one.dot for one in decode(state).versions)
            partition = partition_of(key, host.settings.partitions)
            owners = host.placement.ring.owners(partition)
            others = [one for one in host.cluster.directory.values() if one is not host]
            holders = {
                one.id: _held_unless_moved(one, partition, key) for one in others if one.is_member
            }
            at_owners = [held for one, held in holders.items() if one in owners]
            host.history.on_lost_writes(
                key, host.now_us, (state, None), at_owners, list(holders.values())
            )

    def _check_recovered(self) -> None:
        for key, state in sorted(self.logged.items() - self._submitted):
            if not self._versions.get(key, set()).issuperset(_versions(state)):
                text = f"{self._host.name} recovered a state of {key!r} that it never logged"
                self._host.violation("recovery", text)

    def record_mint(self, mint: Mint, row: int, before: bytes | None, after: bytes | None) -> None:
        """Record the version that this node created for the `row`-th key of a put request."""
        host, key, put_id = self._host, mint.keys[row], mint.put_ids[row]
        context = mint.contexts[row]
        host.history.on_minted(host.name, host.now_us, key, put_id, context, before, after)
        if after != before:  # otherwise the put was recognised, overtaken or refused
            seen = SeenMint(host.name, host.now_us, (key, put_id[:PUT_ID_BYTES]), before)
            host.cluster.mints.seen.append(seen)

    def record_fast_mints(self, mint: Mint, changes: FastChanges) -> None:
        """Record the versions that the C fast path has just created for the put request `mint`."""
        rows = list(zip(changes.before, changes.after, strict=True))[::-1]
        puts = [(mint, row) for row in reversed(range(len(mint.keys)))]
        for put, change in reversed(list(_paired(puts, rows))):
            self.record_mint(*put, *change)

    def record_inline_mints(self, changes: FastChanges) -> None:
        """Record the versions that the C fast path created for the puts in the last socket read."""
        prefix = self._host.replica.dots.prefix
        mints, self.inline_input = mints_in(self.inline_input), b""
        puts = [(mint, row) for mint in mints for row in range(len(mint.keys))]
        rows = zip(changes.before, changes.after, strict=True)
        # The inline server handles the chunk's requests in order, until one needs the slow path.
        for put, change in _paired(puts, [row for row in rows if _has_minted(prefix, *row)]):
            self.record_mint(*put, *change)

    def record_overtaken(self, mint: Mint, minted: Minted) -> None:
        """Record the puts that this node answers with a context that covers no version."""
        host = self._host
        for row, context in enumerate(minted.contexts):
            if context == EMPTY_CLOCK and (state := minted.states[row]):
                put = mint.keys[row], mint.put_ids[row], mint.contexts[row]
                held = emptied(state) if is_digest(state) else state
                host.history.on_overtaken(host.name, host.now_us, *put, held)

    def on_submit(self, batch: Sequence[Persist]) -> list[LogRow]:
        rows = [row for persist in batch for row in _rows(persist)]
        for row in rows:
            self._submitted.add((row.key, row.state))
            if is_delta(row.state) and row.key not in self._versions:
                of_key = [state for key, state in self._submitted if key == row.key and state]
                self._versions[row.key] = {v for state in of_key for v in _versions(state)}
            elif row.state and row.key in self._versions:
                self._versions[row.key].update(_versions(row.state))
        return rows

    def on_append_failed(self, cut_back: bool) -> None:
        """Record a failed log append. `cut_back` is True if it left no partial data in the log."""
        self._is_intact = self._is_intact and cut_back

    def on_snapshot_slice(self, partition: int) -> None:
        """Record a partition's data as it enters a snapshot, because a restart may restore it."""
        # Only durability `memory` keeps a change whose append failed.
        if not self._host.cluster.durability.survives_process:
            states, q = self._host.replica.maps[partition], self._host.settings.partitions
            keys = {*states, *(key for key in self.logged if partition_of(key, q) == partition)}
            self._unlogged |= {(key, states.get(key)) for key in keys}

    def on_logged(self, rows: Iterable[LogRow]) -> None:
        for row in rows:
            self._on_row(row)

    def _on_row(self, row: LogRow) -> None:
        host = self._host
        held, history = self.logged.get(row.key), host.history
        if row.state and is_delta(row.state):
            self._unlogged = {
                (key, apply_record(state, row.state) if key == row.key else state)
                for key, state in self._unlogged
            }
        row = row._replace(state=row.state and apply_record(held, row.state))
        is_owner = row.partition in host.replica.owned
        if is_owner and held is not None and (row.state is None or not has_seen(row.state, held)):
            self.record_removal(row.key, held, row.state)
        elif held and row.state is None and is_droppable(held, host.replica.expired_ms):
            self.record_removal(row.key, held, None)
        was_hinted = self._hinted.pop(row.key, b"")
        if row.state is None:
            self.logged.pop(row.key, None)
            if not is_owner:
                if held is not None:
                    self._deleted[row.key] = held
                if was_hinted or row.partition in self.ever_owned:
                    self._check_delivered(row, held)
            return
        self.logged[row.key] = row.state
        if row.hints:
            self._hinted[row.key] = row.hints
            if not is_owner:
                self._as_stand_in[row.key] = row.state
        history.on_logged(host.name, host.now_us, row.key, row.state, not host.is_zombie)
        is_ours = is_owner or row.partition in self.ever_owned
        if (
            not is_ours
            and not row.hints
            and not host.node.background.target.must_keep(row.partition)
        ):
            text = f"{host.name} logged a copy of {row.key!r} that it does not own, without a hint"
            host.violation("hints", text)

    def record_removal(self, key: bytes, before: bytes, after: bytes | None) -> None:
        """Record that this node removed or ignored a key's state, or entries of its clock."""
        if key.startswith(UNRECORDED):
            return
        host = self._host
        peers = [p for p in host.peers.values() if p.is_member and not p.has_old_disk]
        others = {p.name: p.witness.logged.get(key) for p in peers}
        config = host.history.config
        limit_ms = ms(host.now_us) + config.skew_ms + config.slack_ms + 1
        reaped = ReapEvent(host.now_us, host.name, before, after, limit_ms)
        host.history.on_reaped(key, reaped, {p: one for p, one in others.items() if one})

    def _check_delivered(self, row: LogRow, held: bytes | None) -> None:
        """Check that an owner has fsynced `held`, the copy of a key that this node is deleting."""
        host = self._host
        if held is not None and self._has_accounted_for(row.key, None, held):
            return
        nodes, ids = host.cluster.directory.values(), host.placement.ring.owners(row.partition)
        owners = [one for one in nodes if one is not host and one.id in ids]
        # The owner may have been replaced between its acknowledgement and this log record.
        target = self.delivered_to.pop(row.key, "")
        owners += [one for one in nodes if one.name == target and one.is_zombie]
        for owner in owners:
            kept = owner.witness.synced.get(row.key)
            if held is None or kept == held:
                return
            if kept is not None and self._has_accounted_for(row.key, kept, held):
                return
        text = f"{host.name} deleted its copy of {row.key!r} before an owner fsynced it"
        host.violation("let go", text)

    def _has_accounted_for(self, key: bytes, held: bytes | None, state: bytes) -> bool:
        """Return whether all writes in `state` are covered by `held`, or were garbage-collected."""
        known = decode(held).clock if held else EMPTY
        for one in self._host.history.reaped.get(key, ()):
            gone, left = decode(one.before).clock, decode(one.after).clock if one.after else EMPTY
            known = join(known, entries_of(gone, _writers(gone) - _writers(left)))
        return has_seen(encode(State(known)), state)

    def hinted_copy(self, key: bytes) -> bytes | None:
        """Return the hinted-handoff copy of `key` that this node stored before it became an owner.

        Returns None if the node does not own the key, or has already handed the copy off.
        """
        host = self._host
        partition = partition_of(key, host.settings.partitions)
        if key in self._hinted and partition in host.replica.owned:
            return self._as_stand_in.get(key)
        return None

    def check_reply(self, request: Any, message: Any) -> None:
        """Check that a node's reply returns or acknowledges only data already in its commit log."""
        host = self._host
        level = host.cluster.durability
        durable = level.survives_power or (isinstance(request, Merge) and request.durable)
        if host.is_zombie and isinstance(request, Fetch | Range):
            keys = request.keys if isinstance(request, Fetch) else host.history.keys
            host.history.on_zombie_read(keys, host.now_us)
        if not level.survives_process and not durable:
            return
        states: Sequence[bytes | None]
        if isinstance(message, Minted | Fetched):
            keys = request.keys
            states = [emptied(x) if x and is_digest(x) else x for x in message.states]
        elif isinstance(message, Merged) and isinstance(request, Merge):
            keys, states = request.keys, request.states
        elif isinstance(message, Copied) or (isinstance(message, Ranged) and not request.exact):
            keys, states = message.keys, message.states
        else:
            return
        held = self.synced if durable else self.logged
        for key, state in zip(keys, states, strict=True):
            known = held.get(key)
            if not state or known == state or key.startswith(UNRECORDED):
                continue
            # The node may have removed a tombstone or a delivered copy after it prepared the reply.
            reaped = [x.before for x in host.history.reaped.get(key, ()) if x.node == host.name]
            logged = known, self._deleted.get(key), *reaped
            if not any(self._has_accounted_for(key, one, state) for one in logged if one):
                text = f"{host.name} answered {type(request).__name__} of {key!r} before logging it"
                host.violation("persist", text)


def _paired(
    puts: Iterable[tuple[Mint, int]], changes: Iterable[Change]
) -> Iterator[tuple[tuple[Mint, int], Change]]:
    """Pair the rows of requests with their changes in order. An overtaken put has none."""
    puts = iter(puts)
    for change in changes:
        for mint, row in puts:
            if mint.put_ids[row][PUT_ID_BYTES:] in (change[1] or b""):
                yield (mint, row), change
                break


def _rows(persist: Persist) -> list[LogRow]:
    hints = persist.hints or [b""] * len(persist.keys)
    columns = persist.partitions, persist.keys, persist.states, hints
    return [LogRow(*row) for row in zip(*columns, strict=True) if not row[1].startswith(UNRECORDED)]


def _in_memory(host: NodeHost) -> dict[bytes, bytes]:
    rows = (row for of in host.replica.maps for row in of.items())
    return {key: state for key, state in rows if not key.startswith(UNRECORDED)}


def _versions(record: bytes) -> tuple[Version, ...]:
    return decode(state_in(record)).versions


def witness_of(host: NodeHost) -> Witness:
    assert isinstance(host.witness, Witness)
    return host.witness


def _held(peer: NodeHost, partition: int, key: bytes) -> bytes | None:
    return peer.witness.kept.get(key)


def _held_unless_moved(peer: NodeHost, partition: int, key: bytes) -> bytes | None:
    """Return the node `peer`'s copy of `key`, or None if it has transferred the partition."""
    return None if partition in peer.replica.transferred_to else _held(peer, partition, key)


def has_seen(state: bytes, other: bytes) -> bool:
    """Return whether the vector clock of `state` dominates or equals the clock of `other`."""
    known = decode(other).clock
    nodes = {writer for writer in _writers(known) if not is_mark(writer)}
    return decode(state).clock.includes(entries_of(known, nodes))


def _writers(of: Clock) -> set[bytes]:
    return {*of.vector, *(dot.writer for dot in of.beyond)}


def _has_minted(prefix: bytes, before: bytes | None, after: bytes | None) -> bool:
    """Return whether a node added a version to a key between the states `before` and `after`.

    `prefix` identifies the node: its ids in vector clocks begin with these bytes.
    """
    seen = decode(before).clock if before else EMPTY
    dots = [version.dot for version in decode(after).versions] if after else []
    return any(dot.writer.startswith(prefix) and not seen.covers(dot) for dot in dots)


def without_reaped(synced: bytes, logged: bytes | None) -> bytes | None:
    """Return a key's last fsynced state without the versions garbage-collected since the fsync.

    `logged` is the key's latest state in the log. Returns None if everything was collected.
    """
    # A node deletes either a whole key or some writer ids from its clock. Writer ids are never
    # reused, so a writer id that is missing from `logged` must have been deleted.
    if logged is None or synced == logged:
        return logged
    before, now = decode(synced), decode(logged).clock
    if now.includes(before.clock):
        return synced
    writers = _writers(now)
    vector = {writer: n for writer, n in before.clock.vector.items() if writer in writers}
    beyond = [dot for dot in before.clock.beyond if dot.writer in writers]
    versions = tuple(one for one in before.versions if one.dot.writer in writers)
    return encode(State(clock(vector, beyond), versions)) if vector or beyond else None
