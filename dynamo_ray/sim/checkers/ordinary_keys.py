"""Jepsen-style checkers, which examine the history of a simulated run and report violations.

The checkers know exactly which versions each put replaced:

- A put with a context replaces the versions that its client had read.
- A put without a context replaces the versions that it has read first, and its earlier rivals at
  the node that applies it. If a later rival overtakes it, that rival's version stands for it.
- A put that the client flags as concurrent replaces nothing, and only adds a sibling. Such a
  delete may replace other deletes.

The *closure* of a set of versions is that set plus every version that they replace, directly or
indirectly. A state's clock must cover exactly the closure of the state's versions.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import reduce
from typing import NamedTuple

from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.duplicate_puts import (
    hidden_puts,
    marked_puts,
    replaced_puts,
    shown_puts,
)
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import Kind, State, Version, hide_expired, is_expired
from dynamo_ray.sim.checkers.history import (
    FAILED,
    OK,
    History,
    MintEvent,
    Read,
    ReapEvent,
    Write,
    decode,
)
from dynamo_ray.sim.virtual.times import EPOCH_MS, MILLISECOND

FOREVER = 1 << 62
SPREAD_US = 2_000 * MILLISECOND  # the time allowed for a put to spread from one owner to all


class Verdict(NamedTuple):
    checker: str
    evidence: tuple[str, ...]

    @property
    def ok(self) -> bool:
        return not self.evidence


@dataclass(slots=True)
class KeyOracle:
    """The true causal history of one key: all its versions, and the ones that each replaced."""

    mints: dict[Dot, MintEvent]
    by_write: dict[int, list[Dot]]
    by_put_id: dict[bytes, int]
    direct: dict[Dot, frozenset[Dot]]
    partial: bool
    reaped: list[ReapEvent]
    marked: set[bytes]
    """Ids of the retried puts that some vector clock flags as possibly applied twice."""

    def reaped_dots(self, until: int) -> set[Dot]:
        """Return the dots of this key's versions that were garbage-collected by the time `until`.

        Reads may miss these versions. The result includes the versions that they had replaced.
        """
        found: set[Dot] = set()
        for one in self.reaped:
            gone = decode(one.before)
            if one.at <= until and one.after is None:
                found |= self.closure((version.dot for version in gone.versions), whole=True)
        return found

    def pruned_dots(self) -> set[Dot]:
        """Return the dots that a clock of this key may lack because of garbage collection."""
        return {dot for one in self.reaped for dot in self.covered(decode(one.before).clock)}

    def closure(self, dots: Iterable[Dot], whole: bool = False) -> set[Dot]:
        """Return the version ids `dots`, plus those of all versions they transitively overwrote.

        With `whole`, also include their duplicates: versions created by retries of the same put.
        """
        found: set[Dot] = set()
        todo = list(dots)
        while todo:
            dot = todo.pop()
            if dot not in found:
                found.add(dot)
                todo.extend(self.direct.get(dot, ()))
                if whole and dot in self.mints:
                    todo.extend(self.by_write[self.mints[dot].write])
        return found

    def covered(self, clock: Clock) -> set[Dot]:
        """Return the ids (dots) of this key's versions that the vector clock `clock` covers."""
        found = {dot for dot in self.mints if clock.covers(dot)}
        for put_id in marked_puts(clock):
            found.update(self.by_write.get(self.by_put_id.get(put_id, -1), ()))
        return found


class Oracle:
    def __init__(self, history: History) -> None:
        self.history = history
        self.writes = {one.number: one for one in history.writes}
        self.keys: dict[bytes, KeyOracle] = {}
        for minted in history.mints:
            self._add_mint(minted)
        for key, reaped in history.reaped.items():
            self.of(key).reaped.extend(reaped)

    def of(self, key: bytes) -> KeyOracle:
        return self.keys.setdefault(key, KeyOracle({}, {}, {}, {}, False, [], set()))

    def standing_for(self, write: Write) -> list[Dot]:
        """Return a write's own versions, and those of the rivals that have overtaken it."""
        rivals = self.history.overtaken.get(write.key, {}).get(write.number, [])
        return self.of(write.key).by_write.get(write.number, []) + rivals

    def _is_delete(self, minted: MintEvent) -> bool:
        return self.writes[minted.write].value is None

    def _add_mint(self, minted: MintEvent) -> None:
        oracle = self.of(minted.key)
        if minted.dot in oracle.mints:
            return  # `unique_dots` reports this
        oracle.mints[minted.dot] = minted
        oracle.by_write.setdefault(minted.write, []).append(minted.dot)
        oracle.marked |= marked_puts(decode(minted.after).clock) if minted.after else set()
        for version in decode(minted.after).versions if minted.after else ():
            if version.dot == minted.dot:
                oracle.by_put_id[version.put_id] = minted.write
        if minted.context == CONCURRENT and not minted.rivals:
            direct = frozenset(
                dot
                for dot in (minted.replaced if self._is_delete(minted) else ())
                if dot in oracle.mints and self._is_delete(oracle.mints[dot])
            )
            oracle.partial = oracle.partial or direct != oracle.closure(direct)
        else:
            seen = oracle.covered(decode(minted.context).clock).union(minted.rivals)
            if minted.rivals and len(decode(minted.after).versions) == 1:
                seen |= oracle.covered(decode(minted.before).clock)  # what they had replaced
            oracle.partial = oracle.partial or seen != oracle.closure(seen)
            direct = frozenset(seen)
        oracle.direct[minted.dot] = direct


def nothing_lost(oracle: Oracle) -> Iterable[str]:
    """Check that each acknowledged write is still stored at the end of the run, or was replaced."""
    # A write is exempt if power losses or disk faults destroyed all of its copies.
    kept: dict[bytes, set[Dot]] = {}
    for write in oracle.history.writes:
        if write.outcome != OK or write.number in oracle.history.lost:
            continue
        of = oracle.of(write.key)
        if write.key not in kept:
            states = oracle.history.finals.get(write.key, {}).values()
            shown = of.closure((v.dot for v in _merged(states)), whole=True)
            kept[write.key] = shown | of.reaped_dots(FOREVER)
        if not kept[write.key].intersection(oracle.standing_for(write)):
            yield f"write {write.number} of {write.key!r} was acknowledged, but no node holds it"


def nothing_invented(oracle: Oracle) -> Iterable[str]:
    """Check that every version comes from a real write that was not reported as failed."""
    for where, key, state in _observed(oracle.history):
        of, whole = oracle.of(key), decode(state)
        for version in whole.versions:
            minted = of.mints.get(version.dot)
            if minted is None:
                yield f"{where} shows {version.dot} of {key!r}, which no node minted"
                continue
            write = oracle.writes[minted.write]
            if write.outcome == FAILED:
                yield f"{where} shows write {write.number} of {key!r}, which was reported as failed"
            is_purged = version.kind == Kind.PURGED and not version.expiry_ms
            if oracle.history.has_all_mints:
                is_duplicate = is_purged and oracle.history.has_duplicate(key, version.dot)
            else:
                is_duplicate = version.put_id in replaced_puts(whole.clock)
            if is_purged and not is_duplicate:
                yield f"{where} shows write {write.number} of {key!r} as expired, but it has no TTL"
            if not oracle.history.holds(version, write.value):
                yield f"{where} shows write {write.number} of {key!r} with the wrong value"


def siblings_sound(oracle: Oracle) -> Iterable[str]:
    """Check that each state's clock covers exactly its versions and the versions they replaced.

    Also check that no state contains both a version and the version that replaced it.
    """
    for where, key, state in _observed(oracle.history):
        of, decoded = oracle.of(key), decode(state)
        dots = {version.dot for version in decoded.versions}
        closure, covered = of.closure(dots), of.covered(decoded.clock)
        if dropped := covered - of.closure(dots, whole=True):
            writes = sorted(of.mints[dot].write for dot in dropped)
            yield f"{where} dropped writes {writes} of {key!r}, though no version replaced them"
        if of.partial:
            continue
        missed = closure - covered - (dots - covered) - of.pruned_dots()
        marked = {of.by_put_id.get(one) for one in of.marked}
        if writes := sorted({of.mints[dot].write for dot in missed} - marked):
            yield f"{where} has a clock that omits the replaced writes {writes} of {key!r}"
        replaced = replaced_puts(decoded.clock)
        for dot in {one.dot for one in decoded.versions if one.put_id not in replaced}:
            if dot in of.closure(dots - {dot}):
                yield f"{where} shows {dot} of {key!r} together with the version that replaced it"


def contexts_sound(oracle: Oracle) -> Iterable[str]:
    """Check that each context returned to a client covers only versions that the client has seen.

    Otherwise, the client could overwrite a version that it never read (rule minimal-contexts).
    """
    # A client has seen the versions that it read or wrote, and the ones that they replaced.
    for read in oracle.history.reads:
        if read.outcome == OK and read.state is not None:
            of = oracle.of(read.key)
            seen = of.closure((v.dot for v in decode(read.state).versions), whole=True)
            if of.covered(decode(read.token[CLOCK_AT:]).clock) - seen:
                yield f"{_reader(read)} got a context that covers unseen versions of {read.key!r}"
    for write in oracle.history.writes:
        if write.outcome == OK and write.token is not None:
            yield from _check_write_context(oracle, write, decode(write.token[CLOCK_AT:]).clock)


def _check_write_context(oracle: Oracle, write: Write, clock: Clock) -> Iterable[str]:
    of = oracle.of(write.key)
    own = of.covered(clock).intersection(of.by_write.get(write.number, []))
    if not own and write.number not in oracle.history.overtaken.get(write.key, {}):
        yield f"the context of write {write.number} does not cover its own dot"
    seen = of.closure(own, whole=True)
    if context := write.sent_context:
        seen |= of.closure(of.covered(decode(context[CLOCK_AT:]).clock), whole=True)
    if covered := of.covered(clock) - seen:
        writes = sorted(of.mints[dot].write for dot in covered)
        yield f"the context of write {write.number} covers writes {writes} that it never saw"


def unique_dots(oracle: Oracle) -> Iterable[str]:
    """Check that no version id (dot) is assigned twice, and no writer id is used for two keys."""
    dots: dict[tuple[bytes, Dot], int] = {}
    writers: dict[bytes, bytes] = {}
    for minted in oracle.history.mints:
        first = dots.setdefault((minted.key, minted.dot), minted.write)
        if first != minted.write or oracle.of(minted.key).mints[minted.dot] is not minted:
            yield f"{minted.dot} of {minted.key!r} was minted for writes {first} and {minted.write}"
        if writers.setdefault(minted.dot.writer, minted.key) != minted.key:
            yield f"the writer id of {minted.dot} was used for two different keys"


def copies_equal(oracle: Oracle) -> Iterable[str]:
    """Check that, at the end of the run, only owners hold each key, and their states are equal."""
    # The final reads of a run trigger read repair. If the run uses anti-entropy, the states must be
    # equal even before those reads.
    history = oracle.history
    if not history.has_settled:
        yield "the cluster did not recover in time: work was still pending, or a final read failed"
    moments = ("before the final reads", history.before_reads), ("after the run", history.finals)
    for when, held in moments:
        for key, copies in held.items():
            owners = history.owners[key]
            if not are_equal(copies, owners):
                holders = [owner for owner in owners if owner in copies]
                yield f"owners {owners} disagree on {key!r} {when} ({holders} have a copy)"
            if non_owners := sorted(set(copies) - set(owners)):
                yield f"nodes {non_owners} still hold {key!r} {when}, although they do not own it"


def are_equal(copies: Mapping[str, bytes], owners: Iterable[str]) -> bool:
    """Return whether all `owners` hold the same state of a key. `copies` maps nodes to states.

    States count as equal if they differ only in whether an expired value's bytes were purged.
    """
    return len({_normalized(copies.get(owner)) for owner in owners}) <= 1


def reads_see_writes(oracle: Oracle) -> Iterable[str]:
    """Check that, if R + W > N, a read sees all previously acknowledged strict-quorum writes."""
    # A read is exempt if stand-ins made up its quorum (`degraded`), if its only reply may have come
    # from a replaced node, or if copies of the write were lost (`is_excused_miss`).
    # The check holds even after power losses and disk damage, because R counts neither empty
    # replies from stand-ins nor replies from owners that may have lost writes (rule proven-copies).
    config = oracle.history.config
    acked = [w for w in oracle.history.writes if w.outcome == OK and w.strict]
    for read in oracle.history.reads:
        if read.outcome != OK or read.degraded:
            continue
        of = oracle.of(read.key)
        shown = decode(read.state).versions if read.state is not None else ()
        dots = (version.dot for version in shown)
        seen = of.closure(dots, whole=True) | of.reaped_dots(read.ended)
        for write in acked:
            due = write.key == read.key and write.ended < read.invoked
            if due and write.w + read.r > config.n:
                is_seen = seen.intersection(oracle.standing_for(write))
                if is_seen or is_zombie_read(oracle.history, read):
                    continue
                if not is_excused_miss(oracle.history, write, read):
                    yield f"{_reader(read)} missed the earlier write {write.number} of {read.key!r}"


def nothing_revived(oracle: Oracle) -> Iterable[str]:
    """Check rule joint-removal: a deleted value must not return after its tombstone is purged."""
    degraded = {(read.key, read.invoked) for read in oracle.history.reads if read.degraded}
    for where, key, state, at in _observed_at(oracle.history):
        of = oracle.of(key)
        for reaped in of.reaped:
            if at <= reaped.at:
                continue
            gone = decode(reaped.before)
            old = of.covered(gone.clock) - {version.dot for version in gone.versions}
            # A stale copy of an expired version is harmless, unless a read shows its value.
            versions = [
                one
                for one in decode(state).versions
                if not is_expired(one, reaped.limit_ms) or (at < FOREVER and one.kind == Kind.VALUE)
            ]
            if reaped.after is not None:  # the entries that are left still do their work
                old -= of.covered(decode(reaped.after).clock)
            # A node that was replaced while cut off answers the coordinators on its side.
            if (key, at) in degraded:
                old -= oracle.history.left_behind.get(key, set())
            if back := old.intersection(version.dot for version in versions):
                writes = sorted(of.mints[dot].write for dot in back)
                yield f"{where} shows replaced writes {writes} of {key!r} after tombstone removal"


def backups_harmless(oracle: Oracle) -> Iterable[str]:
    """Check rule backup-grace: merging a backup younger than `grace_s` would revive no value."""
    config = oracle.history.config
    young_us = config.grace_us - (2 * config.skew_ms + config.slack_ms + 1) * MILLISECOND
    for began, *_, saved in oracle.history.backups:
        for key, state in saved.items():
            of = oracle.of(key)
            for reaped in of.reaped:
                # The grace period counts from the key's last write, even if the backup missed it.
                written = max(of.mints[one.dot].at for one in decode(reaped.before).versions)
                is_young = reaped.at - min(began, written) < young_us
                if is_young and any(one.kind == Kind.VALUE for one in reaped.exposed(state)):
                    yield f"{reaped.node} forgot that a backup's value of {key!r} was replaced"


def nothing_reappears(oracle: Oracle) -> Iterable[str]:
    """Check that an overwritten value does not reappear when the put that wrote it is retried."""
    # A duplicate can only be hidden once one node has seen all mints of the put and the overwrite.
    # Reads before that, or within SPREAD_US after it, are exempt. So are reads so late that nodes
    # have discarded the put's id.
    keep_us = oracle.history.config.keep_us
    over = max((read.ended for read in oracle.history.reads), default=0)
    for where, key, state, at in _observed_at(oracle.history):
        of = oracle.of(key)
        whole = decode(state)
        # Two puts that replaced each other may both be visible (docs/internals/resends.md).
        exempt = hidden_puts(whole) | shown_puts(whole.clock)
        shown = [one.dot for one in whole.versions if one.put_id not in exempt]
        dots = [dot for dot in shown if dot in of.mints]
        for dot in dots if len(dots) > 1 else ():
            write = oracle.writes[of.mints[dot].write]
            own = set(of.by_write[write.number])
            later = of.closure(one for one in dots if of.mints[one].write != write.number)
            by = [of.mints[one] for one in later - own if own & of.direct[one]]
            by.sort(key=lambda minted: minted.at)
            by = [minted for minted in by if min(at, over) <= minted.at + keep_us]
            by = [minted for minted in by if _took_effect(oracle, minted, whole)]
            if at < FOREVER:
                by = [
                    minted
                    for minted in by
                    if write.outcome == OK
                    and write.ended <= oracle.writes[minted.write].invoked
                    and _could_hide_at(oracle, dot, minted) + SPREAD_US <= at
                ]
            if by:
                text = f"together with write {by[0].write}, which replaced it"
                yield f"{where} shows write {write.number} of {key!r} {text}"


def _took_effect(oracle: Oracle, minted: MintEvent, observed: State) -> bool:
    """Return whether the write `minted` is reflected in a logged state or in the state `observed`.

    A key's state reflects a write if its vector clock covers the write's version. The logs of all
    nodes count. `observed` is the state being checked, such as a read's result.
    """
    # A version that a crash destroyed before it was logged has replaced nothing. If its put has a
    # ticket, the retry replaces only the rivals that the next node holds (rule overwrites).
    logged = (event.state for event in oracle.history.states.get(minted.key, ()))
    return any(state.clock.covers(minted.dot) for state in (observed, *logged))


def _could_hide_at(oracle: Oracle, dot: Dot, overwrite: MintEvent) -> int:
    """Return the earliest time (µs) at which a node could drop version `dot` as overwritten."""
    # A context names dots, not puts. If it names only another dot of the put, a node must learn
    # whose dot that was: from that dot's version, or from a mark.
    of = oracle.of(overwrite.key)
    write = of.mints[dot].write
    own = of.by_write[write]
    replaced = of.direct[overwrite.dot].intersection(own)
    informed: set[str] = set()
    for at, node, state in oracle.history.states[overwrite.key]:
        held = {version.put_id for version in state.versions}
        gone = replaced_puts(state.clock) | (marked_puts(state.clock) - held)
        has_version = any(version.dot in replaced for version in state.versions)
        if dot in replaced or has_version or write in map(of.by_put_id.get, gone):
            informed.add(node)
        if node in informed and all(map(state.clock.covers, (*own, overwrite.dot))):
            return at
    return FOREVER


def elements_kept(oracle: Oracle) -> Iterable[str]:
    """Check that every element added to a set or cart survives, unless a write removed it."""
    history = oracle.history
    for key, style in history.styles.items():
        if style not in ("set", "cart"):
            continue
        final = set()
        for version in _merged(history.finals.get(key, {}).values()):
            final |= elements(version.payload)
        writes = [write for write in history.writes if write.key == key]
        removed = {one for w in writes if w.outcome != FAILED for one in elements(w.value, b"-")}
        for write in writes:
            missing = elements(write.value, b"+") - final - removed
            if write.outcome == OK and missing and write.number not in history.lost:
                yield f"{style} {key!r} lacks {sorted(missing)}, which write {write.number} added"


def no_breach(oracle: Oracle) -> Iterable[str]:
    for violation in oracle.history.violations:
        yield f"{violation.rule}, at {violation.at / 1e6:.6f} s: {violation.text}"


CHECKERS: tuple[Callable[[Oracle], Iterable[str]], ...] = (
    nothing_lost,
    nothing_invented,
    siblings_sound,
    contexts_sound,
    unique_dots,
    copies_equal,
    reads_see_writes,
    nothing_revived,
    backups_harmless,
    nothing_reappears,
    elements_kept,
    no_breach,
)


def check(history: History) -> tuple[Verdict, ...]:
    oracle = Oracle(history)
    return tuple(Verdict(one.__name__, tuple(one(oracle))[:20]) for one in CHECKERS)


def elements(value: bytes | None, mark: bytes = b"") -> set[bytes]:
    """Return the elements of a value that a set or shopping-cart workload wrote.

    If `mark` is b"+", return only the elements that this write added. If it is b"-", return those
    that it removed. sim/workloads/ordinary_keys.py describes the format of the values.
    """
    if value is None or b"|" not in value:
        return set()
    parts = value.split(b"|")
    if not mark:
        return set(filter(None, parts[1].split(b",")))
    changed = filter(None, parts[2].split(b",")) if len(parts) > 2 else ()
    return {one[1:] for one in changed if one[:1] == mark}


def is_excused_miss(history: History, write: Write, read: Read) -> bool:
    """Return whether `read` may miss `write`, because a node lost its copy of the write."""
    # The loss must precede the end of the read, and one of these conditions must hold: no owner
    # holds the write any more; the copy was lost before the acknowledgement, but counted towards W;
    # or the write used a lower W than the cluster's, so a recovering node may fail to find it.
    loss_times = [at for at in history.loss_times(write) if at <= read.ended]
    if not loss_times:
        return False
    is_gone = history.unowned.get(write.number, read.ended + 1) <= read.ended
    return is_gone or min(loss_times) <= write.ended or write.w < history.config.w


def is_zombie_read(history: History, read: Read) -> bool:
    """True if the only reply to `read` (R = 1) may have come from a replaced node."""
    # With R > 1 another owner must reply too, and owners that know of the replacement refuse
    # requests that are based on the old ring.
    answers = history.zombie_reads.get(read.key, ())
    return read.r == 1 and any(read.invoked <= at <= read.ended for at in answers)


def _merged(states: Collection[bytes]) -> Iterable[Version]:
    return decode(reduce(merge, states)).versions if states else ()


def _observed(history: History) -> Iterable[tuple[str, bytes, bytes]]:
    seen: set[tuple[bytes, bytes]] = set()
    for read in history.reads:
        if read.state is not None and (read.key, read.state) not in seen:
            seen.add((read.key, read.state))
            yield _reader(read), read.key, read.state
    for key, copies in history.finals.items():
        for node, state in copies.items():
            if (key, state) not in seen:
                seen.add((key, state))
                yield f"{node}'s final state", key, state


def _observed_at(history: History) -> Iterable[tuple[str, bytes, bytes, int]]:
    """Yield the observed key states that must reflect every previously acknowledged write.

    These are the results of reads with R + W > N, and the nodes' states at the end of the run. Each
    item is (description, key, state, time of observation).
    """
    for read in history.reads:
        if read.state is not None and read.r + history.config.w > history.config.n:
            yield _reader(read), read.key, read.state, read.invoked
    for key, copies in history.finals.items():
        for node, state in copies.items():
            yield f"{node}'s final state", key, state, FOREVER


def _normalized(state: bytes | None) -> bytes | None:
    return None if state is None else hide_expired(state, FOREVER)


def ms(at_us: int) -> int:
    """Convert microseconds since the start of the run to wall-clock milliseconds, without skew."""
    return EPOCH_MS + at_us // MILLISECOND


def _reader(read: Read) -> str:
    return f"{read.client}'s read at {read.ended / 1e6:.6f} s"
