"""The history of a simulated run: client operations, and the versions that nodes create and log."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.duplicate_puts import hidden_puts, without_marks
from dynamo_ray.core.versions.mint import CONCURRENT, PUT_ID_BYTES
from dynamo_ray.core.versions.self_contained import last_expiry_ms
from dynamo_ray.core.versions.tickets import ISSUER_BYTES
from dynamo_ray.core.versions.version import (
    Kind,
    State,
    Version,
    is_expired,
    purged,
    value_hash,
)
from dynamo_ray.core.versions.version import decode as _decode
from dynamo_ray.sim.black_box.calls import FAILED as FAILED
from dynamo_ray.sim.black_box.calls import OK as OK
from dynamo_ray.sim.black_box.calls import UNKNOWN as UNKNOWN

OPEN = "open"
# The history leaves out keys with this prefix. They are many, and only the public client knows the
# ids of their puts, so sim/black_box/ alone judges them.
UNRECORDED = b"user:"


@lru_cache(maxsize=8192)
def decode(state: bytes) -> State:
    return _decode(state)


def _clock(state: bytes | None) -> Clock:
    return decode(state).clock if state is not None else Clock()


def _covers_any(clocks: list[Clock], dots: list[Dot]) -> bool:
    return any(clock.covers(dot) for clock in clocks for dot in dots)


def _has_replaced(state: State, context: bytes) -> bool:
    """Return whether all that `context` covers is already replaced in `state`."""
    clock = decode(context).clock
    is_left = hidden_puts(state) or any(clock.covers(version.dot) for version in state.versions)
    return state.clock.includes(without_marks(clock)) and not is_left


class ClockRead(NamedTuple):
    """The read with which a write without a context has begun. `ticket` may be empty."""

    ended: int
    context: bytes
    ticket: bytes = b""
    degraded: bool = False


@dataclass(slots=True)
class Write:
    number: int
    client: str
    key: bytes
    value: bytes | None
    context: bytes | None
    put_id: bytes
    ttl_ms: int
    w: int
    strict: bool
    invoked: int
    ended: int = 0
    outcome: str = OPEN
    token: bytes | None = None
    attempts: int = 1
    read: ClockRead | None = None
    degraded: bool | None = None
    error: str = ""

    @property
    def sent_context(self) -> bytes | None:
        return self.read.context if self.read else self.context

    @property
    def ticket(self) -> bytes:
        return self.read.ticket if self.read else b""


@dataclass(slots=True)
class Read:
    """The record of one get. `state` and `token` are the state and context that the client got."""

    client: str
    key: bytes
    r: int
    strict: bool
    invoked: int
    ended: int = 0
    outcome: str = OPEN
    state: bytes | None = None
    token: bytes = b""
    degraded: bool = False
    values: tuple[bytes, ...] = ()
    is_final: bool = False


class MintEvent(NamedTuple):
    dot: Dot
    write: int
    key: bytes
    node: str
    at: int
    context: bytes
    before: bytes | None
    after: bytes
    rivals: tuple[Dot, ...] = ()
    """The versions that the put must replace although it has not read them (rule overwrites)."""

    @property
    def replaced(self) -> tuple[Dot, ...]:
        if self.before is None:
            return ()
        kept = {version.dot for version in decode(self.after).versions}
        return tuple(v.dot for v in decode(self.before).versions if v.dot not in kept)


class LogEvent(NamedTuple):
    at: int
    node: str
    state: State


class ReapEvent(NamedTuple):
    """The record of one garbage collection, in which a node removed a key or pruned its clock.

    `before` and `after` are the key's states; `after` is None if the key was removed. `limit_ms` is
    the latest wall time that a node could rightly take for the present.
    """

    at: int
    node: str
    before: bytes
    after: bytes | None
    limit_ms: int

    def exposed(self, state: bytes) -> list[Version]:
        """Return the unexpired versions in `state` that only the collected data had replaced."""
        gone, left = decode(self.before), _clock(self.after)
        own = {version.dot for version in gone.versions}
        old = (v for v in decode(state).versions if v.dot not in own and gone.clock.covers(v.dot))
        return [v for v in old if not left.covers(v.dot) and not is_expired(v, self.limit_ms)]


class Backup(NamedTuple):
    """A finished backup. `missing` counts the nodes that it has reported as unreadable."""

    began: int
    ended: int
    missing: int
    states: dict[bytes, bytes]


class Violation(NamedTuple):
    rule: str
    at: int
    text: str


@dataclass(slots=True)
class RunConfig:
    n: int = 3
    r: int = 2
    w: int = 2
    skew_ms: int = 0
    keep_us: int = 0  # nodes remember the put ids of replaced versions at least this long
    grace_us: int = 0
    slack_ms: int = 0  # how far a member whose clock a fault has set may be from the true time


def _is_never_edited(payload: bytes, value: bytes) -> bool:
    return False  # no lambda, because the drills pickle a history


@dataclass(slots=True)
class History:
    """Everything that was recorded during a simulated run, as input for the checkers."""

    config: RunConfig = field(default_factory=RunConfig)
    writes: list[Write] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    mints: list[MintEvent] = field(default_factory=list)
    violations: list[Violation] = field(default_factory=list)
    logged: dict[tuple[bytes, Dot], Version] = field(default_factory=dict)
    owners: dict[bytes, tuple[str, ...]] = field(default_factory=dict)
    before_reads: dict[bytes, dict[str, bytes]] = field(default_factory=dict)
    finals: dict[bytes, dict[str, bytes]] = field(default_factory=dict)
    styles: dict[bytes, str] = field(default_factory=dict)
    reaped: dict[bytes, list[ReapEvent]] = field(default_factory=dict)
    left_behind: dict[bytes, set[Dot]] = field(default_factory=dict)
    """For each key, the versions on nodes that were removed without a transfer."""
    backups: list[Backup] = field(default_factory=list)
    has_settled: bool = True
    has_all_mints: bool = True
    """False if the mints are inferred from replies, which may have shown only one duplicate."""
    by_put_id: dict[tuple[bytes, bytes], Write] = field(default_factory=dict)
    by_number: dict[int, Write] = field(default_factory=dict)
    by_dot: dict[tuple[bytes, Dot], int] = field(default_factory=dict)
    overtaken: dict[bytes, dict[int, list[Dot]]] = field(default_factory=dict)
    """For each key and write, the versions of the rivals that a node has let stand for it."""
    states: dict[bytes, list[LogEvent]] = field(default_factory=dict)
    known_at: dict[tuple[str, bytes], set[int]] = field(default_factory=dict)
    forgotten: dict[int, list[int]] = field(default_factory=dict)
    unowned: dict[int, int] = field(default_factory=dict)
    lost: set[int] = field(default_factory=set)
    zombie_reads: dict[bytes, list[int]] = field(default_factory=dict)
    is_edit_of: Callable[[bytes, bytes], bool] = _is_never_edited
    """Whether a payload is a value from which a node has erased removed items."""
    edits: dict[bytes, bytes] = field(default_factory=dict)  # those seen so far, by their hashes

    @property
    def keys(self) -> set[bytes]:
        return {write.key for write in self.writes}

    def violation(self, rule: str, at: int, text: str) -> None:
        self.violations.append(Violation(rule, at, text))

    def add_write(self, write: Write) -> None:
        self.writes.append(write)
        self.by_put_id[write.key, write.put_id] = self.by_number[write.number] = write

    def on_clock_read(self, key: bytes, put_id: bytes, read: ClockRead) -> None:
        """Record what a write without a context has read, which fixes what it may replace."""
        write = self.by_put_id.get((key, put_id))
        if write is not None and write.context is None:
            if write.read is not None:
                self.violation("replaces", read.ended, f"write {write.number} has read twice")
            write.read = read

    def on_minted(
        self,
        node: str,
        at: int,
        key: bytes,
        put_id: bytes,
        context: bytes,
        before: bytes | None,
        after: bytes | None,
    ) -> MintEvent | None:
        """Record the version that `node` created for a put at time `at`, and return the record.

        `before` and `after` are the node's states of `key` before and after the put. Returns None
        if the put created no version, or an invalid one.
        """
        if after is None or after == before or key.startswith(UNRECORDED):
            return None
        seen = decode(before) if before is not None else State()
        old = {version.dot for version in seen.versions}
        new = [v for v in decode(after).versions if v.dot not in old]
        write = self.by_put_id.get((key, put_id[:PUT_ID_BYTES]))
        if write is None:
            self.violation("mint", at, f"{node} minted a put of {key!r} that no client sent")
            return None
        if len(new) != 1:
            self.violation("mint", at, f"{node} minted {len(new)} dots for {key!r}, expected 1")
            return None
        earlier, later = self._rivals(write, context, seen)
        if later and _has_replaced(seen, context):
            text = f"{node} minted write {write.number}, though it held a rival that read later"
            self.violation("rivals", at, text)
        rivals = () if later else tuple(earlier)
        for dot in rivals:
            self._check_order(at, self.by_number[self.by_dot[key, dot]], write)
        minted = MintEvent(new[0].dot, write.number, key, node, at, context, before, after, rivals)
        self.mints.append(minted)
        self.by_dot.setdefault((key, minted.dot), write.number)
        if write.number in self.known_at.get((node, key), ()):
            self.violation(
                "retry", at, f"{node} minted write {write.number} again after logging it"
            )
        self._check_replaced(minted, seen)
        self._check_self_contained(minted)
        return minted

    def on_overtaken(
        self, node: str, at: int, key: bytes, put_id: bytes, context: bytes, held: bytes
    ) -> None:
        """Record that `node` has answered a put with the state `held`, and given it no version."""
        if (write := self.by_put_id.get((key, put_id[:PUT_ID_BYTES]))) is None:
            return
        state, clock = decode(held), decode(context).clock
        _, later = self._rivals(write, context, state)
        if not later:
            text = f"{node} dropped write {write.number}, though it held no rival that read later"
            self.violation("rivals", at, text)
        if any(clock.covers(version.dot) for version in state.versions):
            text = f"{node} dropped write {write.number}, but kept a version that it had read"
            self.violation("rivals", at, text)
        for dot in later:
            self._check_order(at, write, self.by_number[self.by_dot[key, dot]])
        self.overtaken.setdefault(key, {}).setdefault(write.number, []).extend(later)

    def _rivals(self, write: Write, context: bytes, held: State) -> tuple[list[Dot], list[Dot]]:
        """Return the unread versions in `held` whose writes have a ticket from `write`'s issuer.

        The first list has those with an earlier ticket, the second those with a later one.
        """
        earlier: list[Dot] = []
        later: list[Dot] = []
        for dot in (version.dot for version in held.versions) if write.ticket else ():
            other = self.by_number.get(self.by_dot.get((write.key, dot), 0), write)
            is_rival = other is not write and other.ticket.startswith(write.ticket[:ISSUER_BYTES])
            if is_rival and not decode(context).clock.covers(dot):
                (later if other.ticket > write.ticket else earlier).append(dot)
        return earlier, later

    def _check_order(self, at: int, loser: Write, winner: Write) -> None:
        """Check that the tickets of two rivals agree with the order of their calls."""
        assert winner.read is not None
        if winner.read.ended < loser.invoked:
            text = f"write {winner.number} beat write {loser.number}, which began after it had read"
            self.violation("rivals", at, text)

    def on_logged(
        self, node: str, at: int, key: bytes, state: bytes, recovers: bool = True
    ) -> None:
        """Record that `node` logged a key's state; check that no two versions share an id (dot).

        If `recovers` is True, writes found in `state` no longer count as lost. Pass False if `node`
        has been removed from the cluster, since the cluster cannot rely on its data.
        """
        if self.lost and recovers:
            # A write that counted as lost may still have been in flight to this node.
            dots, clocks = self._standing_for(key), self._accounted_for(key, [state])
            self.lost -= {
                number for number in self.lost if _covers_any(clocks, dots.get(number, []))
            }
        self.states.setdefault(key, []).append(LogEvent(at, node, decode(state)))
        for version in decode(state).versions:
            known = self.logged.setdefault((key, version.dot), version)
            write = self.by_dot.get((key, version.dot))
            if write is not None:
                self.known_at.setdefault((node, key), set()).add(write)
            if known != version and not self._are_alike(known, version, write):
                self.violation(
                    "dots", at, f"{node} logged a second, different version for {version.dot}"
                )

    def _are_alike(self, a: Version, b: Version, number: int | None) -> bool:
        if purged(a) == purged(b):
            return True
        value = next((one.value for one in self.writes if one.number == number), None)
        has_same_fields = purged(a)._replace(payload=b"") == purged(b)._replace(payload=b"")
        return has_same_fields and self.holds(a, value) and self.holds(b, value)

    def holds(self, version: Version, value: bytes | None) -> bool:
        """Return whether `version` has `value`, its hash, or what an erasure has left of it."""
        if value is None or version.kind == Kind.TOMBSTONE:
            return value is None and version.kind == Kind.TOMBSTONE
        if version.kind == Kind.PURGED:
            edit = self.edits.get(version.payload)
            return version.payload == value_hash(value) or bool(
                edit and self.is_edit_of(edit, value)
            )
        if version.payload != value and self.is_edit_of(version.payload, value):
            self.edits[value_hash(version.payload)] = version.payload
            return True
        return version.payload == value

    def on_reaped(self, key: bytes, reaped: ReapEvent, others: Mapping[str, bytes]) -> None:
        """Record that a node garbage-collected data of `key`, and check that this was safe.

        `others` maps each of the other nodes to its state of the key.
        """
        # No other node may still hold a version that the collected data had replaced, because that
        # version could then reappear (rule joint-removal).
        self.reaped.setdefault(key, []).append(reaped)
        gone = decode(reaped.before).versions if reaped.after is None else ()
        live = [
            one for one in gone if one.kind == Kind.VALUE and not is_expired(one, reaped.limit_ms)
        ]
        if not all(self.has_duplicate(key, one.dot) for one in live):
            self.violation("reap", reaped.at, f"{reaped.node} removed {key!r} while it was live")
        for name, state in others.items():
            if reaped.exposed(state):
                text = f"{reaped.node} removed {key!r} while {name} still held an older version"
                self.violation("reap", reaped.at, text)

    def has_duplicate(self, key: bytes, dot: Dot) -> bool:
        """Return whether a version's put was minted twice, so that it may be hidden as replaced."""
        return len(self._dots_of(key).get(self.by_dot.get((key, dot), 0), ())) > 1

    def on_lost_writes(
        self,
        key: bytes,
        at: int,
        states: tuple[bytes, bytes | None],
        at_owners: Iterable[bytes | None],
        at_others: Iterable[bytes | None],
    ) -> bool:
        """Record the writes of `key` that a node lost in a restart. Return whether it lost any.

        - `at` is the time at which the node stopped.
        - `states` holds the key's state on that node before and after the restart.
        - `at_others` holds the key's state on every other node, `at_owners` on other owners only.
        """
        before, after = [decode(states[0]).clock], _clock(states[1])
        copies = [states[1], *at_others]
        owners, all_copies = self._accounted_for(key, at_owners), self._accounted_for(key, copies)
        # If no copy is left, the writes that were pruned from the clock earlier are gone too.
        if copies.count(None) == len(copies):
            before += [decode(one.before).clock for one in self.reaped.get(key, ())]
        has_forgotten = False
        for number, dots in self._standing_for(key).items():
            if not _covers_any(before, dots) or _covers_any([after], dots):
                continue
            has_forgotten = True
            self.forgotten.setdefault(number, []).append(at)
            if not _covers_any(owners, dots):
                self.unowned.setdefault(number, at)
            if not _covers_any(all_copies, dots):
                self.lost.add(number)
        return has_forgotten

    def _accounted_for(self, key: bytes, states: Iterable[bytes | None]) -> list[Clock]:
        """Return vector clocks that cover the writes of `key` that are stored or properly removed.

        These are the writes covered by the nodes' `states`, plus those that garbage collection
        removed on purpose. The checker uses the clocks to tell such writes from data loss.
        """
        clocks = list(map(_clock, states))
        for one in reversed(self.reaped.get(key, ())):
            left = decode(one.after).versions if one.after else ()
            # A garbage collection counts only if none of the versions that it kept was lost later.
            if all(_covers_any(clocks, [version.dot]) for version in left):
                clocks.append(_clock(one.before))
        return clocks

    def on_zombie_ack(self, write: Write, at: int, states: Iterable[bytes | None]) -> None:
        """Record an acknowledged write as lost if only nodes that were replaced hold it.

        This can happen with W = 1, if a node acknowledges a write before it learns that it was
        replaced. `states` are the key's states on the nodes that were not replaced.
        """
        dots = self._standing_for(write.key).get(write.number, [])
        if write.w == 1 and not _covers_any(self._accounted_for(write.key, states), dots):
            self.forgotten.setdefault(write.number, []).append(at)
            self.unowned.setdefault(write.number, at)
            self.lost.add(write.number)

    def on_zombie_read(self, keys: Iterable[bytes], at: int) -> None:
        for key in keys:
            self.zombie_reads.setdefault(key, []).append(at)

    def loss_times(self, write: Write) -> list[int]:
        return [at for at in self.forgotten.get(write.number, ()) if at >= write.invoked]

    def _dots_of(self, key: bytes) -> dict[int, list[Dot]]:
        found: dict[int, list[Dot]] = {}
        for (of, dot), number in self.by_dot.items():
            if of == key:
                found.setdefault(number, []).append(dot)
        return found

    def _standing_for(self, key: bytes) -> dict[int, list[Dot]]:
        """Return each write's own versions, and those of the rivals that have overtaken it."""
        found = self._dots_of(key)
        for number, dots in self.overtaken.get(key, {}).items():
            found.setdefault(number, []).extend(dots)
        return found

    def clear_known(self, node: str) -> None:
        """Clear the record of which writes `node` has logged, because the node has lost data."""
        # Minting a logged write again is normally a violation. A node that lost data cannot
        # recognise the retry of such a write, so it is allowed to mint it again.
        for where in [where for where in self.known_at if where[0] == node]:
            del self.known_at[where]

    def clear_unsynced(self, node: str, *kept: Mapping[bytes, bytes]) -> None:
        """Stop expecting `node` to hold the writes that it lost because they were not fsynced.

        A write counts as lost if none of the {key: state} maps in `kept` includes it.
        """
        for (name, key), numbers in self.known_at.items():
            if name == node:
                clocks, dots = [_clock(states.get(key)) for states in kept], self._dots_of(key)
                numbers -= {one for one in numbers if not _covers_any(clocks, dots.get(one, []))}

    def on_acknowledged(self, write: Write, at: int, states: Iterable[bytes | None]) -> None:
        """Check that a write acknowledged at time `at` is in at least W of the nodes' `states`."""
        # A delete is exempt if its tombstone was removed before a late acknowledgement arrived,
        # because removal requires that all owners held the tombstone (rule joint-removal).
        clocks = [decode(state).clock for state in states if state is not None]
        dots = self._standing_for(write.key).get(write.number, [])
        copies = max((sum(c.covers(dot) for c in clocks) for dot in dots), default=0)
        gone = [decode(one.before) for one in self.reaped.get(write.key, ()) if one.after is None]
        is_reaped = any(v.dot in dots for state in gone for v in state.versions)
        if copies < write.w and not is_reaped:
            text = f"write {write.number} was acknowledged with {copies} copies, but W={write.w}"
            self.violation("quorum", at, text)

    def _check_self_contained(self, minted: MintEvent) -> None:
        """Check that a self-contained state outlives all that it covers (rule expired-alone)."""
        if not (last_ms := last_expiry_ms(minted.after)):
            return
        gone = [_clock(one.before) for one in self.reaped.get(minted.key, ())]
        for (key, dot), version in self.logged.items():
            is_covered = key == minted.key and _clock(minted.after).covers(dot)
            if is_covered and not is_expired(version, last_ms) and not _covers_any(gone, [dot]):
                text = f"write {minted.write} needs no tombstone, but expires before {dot}"
                self.violation("reap", minted.at, text)

    def _check_replaced(self, minted: MintEvent, seen: State) -> None:
        """Check that a put replaced exactly the versions that its context demands (rule put-modes).

        `minted` is the record of the put. `seen` is the key's state before the put.
        """
        known: set[Dot] = set()
        if minted.context == CONCURRENT and not minted.rivals:
            tombstones = {
                version.dot
                for version in (*seen.versions, *decode(minted.after).versions)
                if version.kind == Kind.TOMBSTONE
            }
            due = tombstones - {minted.dot} if minted.dot in tombstones else set()
        else:
            clock = decode(minted.context).clock
            due = {v.dot for v in seen.versions if clock.covers(v.dot)}.union(minted.rivals)
            # Replacing a put that was minted more than once replaces all its dots.
            dots = self._dots_of(minted.key)
            known = {one for of in dots.values() if any(map(clock.covers, of)) for one in of}
        if not due <= set(minted.replaced) <= due | known:
            counts = f"{len(minted.replaced)} versions instead of {len(due)}"
            text = f"{minted.node} replaced {counts} when it minted write {minted.write}"
            self.violation("replaces", minted.at, text)
