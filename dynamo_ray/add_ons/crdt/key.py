"""Reads and edits a CRDT set, dict or flag with ordinary gets and puts of its key.

Each new entry (such as a set item) needs a unique id. A client therefore first puts an empty
placeholder, and derives the ids from the unique version id that the store gives to that put.

    addition     put a placeholder ─► get the expiry ─► overwrite it with the new entries
    removal      get ─► put the ids of the entries to remove
    assignment   put a placeholder ─► get ─► put the field's new entries and remove its old ones

These deltas pile up as siblings until a client merges them (*compaction*). A small value is
compacted by every removal or assignment. Clients announce the compaction of a large value first, so
that only one performs it (crdt/logic/policy.py). With a TTL, every edit compacts or waits for a
compaction, so that all entries expire together. Without one, it keeps the expiry that it has read.

A removal that finds its item absent also compacts, because the compaction that removed the item may
have fewer than W copies. An empty sibling then confirms a large value, so that this happens once.

A retried put may be stored twice. That is harmless, because both copies hold the same entry ids.
For the same reason, a change whose put is unconfirmed (unconfirmed.py) can be written again, as
part of a compaction. That ends when a removal of its items may be forgotten (`TimeBudget.risked`).
"""

import math
import warnings
from collections.abc import Collection, Hashable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from dynamo_ray.add_ons.crdt.contents import TOO_MANY
from dynamo_ray.add_ons.crdt.degraded import DegradedFlag
from dynamo_ray.add_ons.crdt.deleting import Deletion, Writer, is_deleted
from dynamo_ray.add_ons.crdt.encoding import decode, encode
from dynamo_ray.add_ons.crdt.guard import OpenedKeys
from dynamo_ray.add_ons.crdt.logic import policy
from dynamo_ray.add_ons.crdt.logic.compaction import compact
from dynamo_ray.add_ons.crdt.logic.entries import Edit, finds_all, names_to_remove, shown_kind
from dynamo_ray.add_ons.crdt.logic.expiry import kept_expiry_ms
from dynamo_ray.add_ons.crdt.logic.header import compaction_notice, header, is_shared
from dynamo_ray.add_ons.crdt.logic.names import BLOCK, block_of, reserved_dot
from dynamo_ray.add_ons.crdt.logic.value import (
    Entry,
    Kind,
    Value,
    addition,
    having_seen,
    merge,
    removal,
)
from dynamo_ray.add_ons.crdt.unconfirmed import UnconfirmedError, UnconfirmedPuts
from dynamo_ray.client.arguments import Row, put_row
from dynamo_ray.client.results import CONCURRENT, Found, Written, state_of
from dynamo_ray.client.rewriting import Client, RewriteReader
from dynamo_ray.client.time_budget import Stopwatch, TimeBudget
from dynamo_ray.client.transport.shared_sessions import SharedSession
from dynamo_ray.client.update_queue import UpdateLock
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.versions.clock import EMPTY, WRITER_BYTES, Clock, Dot
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.self_contained import last_expiry_ms
from dynamo_ray.core.versions.version import Kind as VersionKind
from dynamo_ray.core.versions.version import State, Version
from dynamo_ray.core.versions.version import decode as decode_state
from dynamo_ray.errors import (
    BadRequestError,
    DynamoError,
    OperationTimeoutError,
    OverloadedError,
    TooManySiblingsError,
    UnavailableError,
    ValueTooLargeError,
    WrongTypeError,
)
from dynamo_ray.process import runtime

Seconds = float | None
TRIES = 12
PAUSE_S = 0.002  # the limit of the first random back-off, which then doubles
MAX_PAUSE_S = 0.25
MAX_POLL_S = 2.0
NOT_RENEWED = "the change was written, but the rest of the shared value may expire before it"
OLD_READ = "this process was held up for too long after it had read the shared value"
LATE_WRITE = (
    "this process was held up while it rewrote the shared value {key!r}; if the value expired or"
    " was deleted meanwhile, removed items may be back, so check its contents"
)
NOT_REPEATED = (
    "the shared value {key!r} is too large to rewrite, so an earlier removal that failed may still"
    " have fewer than W copies; remove more items, or raise the setting limits.value_bytes"
)
TOO_BUSY = "too many clients are changing this shared value at once"
SHRINK = "remove enough items in one call, and use a key per item for larger collections"


class Changes(Protocol):
    async def apply(self, target: CrdtKey, edit: Edit, size: int) -> Collection[Entry]: ...
    def on_progress(self, for_s: float) -> None: ...


class RawClient(Client, Writer, Protocol):
    """The AsyncClient methods that CRDTs need. Values are raw bytes."""

    _shared: SharedSession
    _opened: OpenedKeys

    @property
    def _changes(self) -> Changes: ...
    async def _write_back(
        self,
        key: bytes,
        value: bytes,
        found: Found,
        budget: TimeBudget,
        ttl_s: Seconds,
        expiry_ms: int,
        /,
    ) -> Written: ...
    async def _write_expiring(self, row: Row, expiry_ms: int, budget: TimeBudget, /) -> Written: ...
    async def _delete_unchecked(self, key: bytes, context: bytes) -> None: ...
    async def _lock(self, key: bytes, budget: TimeBudget) -> UpdateLock: ...
    def _change_terms(self) -> tuple[Hashable, float | None, float]: ...


class CrdtKey(NamedTuple):
    """A client's handle for reading and editing the CRDT stored under one key."""

    client: RawClient
    key: bytes
    kind: Kind
    ttl_s: float | None
    degraded: DegradedFlag

    def __reduce__(self) -> tuple[Any, ...]:
        return LazyCrdtKey, tuple(self)  # an unpickled client has yet to connect

    async def max_bytes(self) -> int:
        """Return the cluster's limit on the size of a value."""
        return self.client.session.settings.limits.value_bytes

    async def read(self) -> Value:
        """Read the key's siblings, and return them merged into one CRDT.

        Raises WrongTypeError if the key holds something other than a CRDT of type `self.kind`.
        """
        self.client._opened.add(self.key)
        found = self.degraded.note(await self.client.get(self.key))
        return _checked(merge(map(decode, found.values)), self.kind)

    async def apply(self, edit: Edit) -> Collection[Entry]:
        """Make a change in one atomic write, and return the entries that it removed."""
        if len(edit.adds) > BLOCK:
            raise BadRequestError(TOO_MANY)
        if not edit.adds and edit.removes is None:
            return ()
        # Checked before the reservation, which would stay behind.
        size = len(encode(addition(self.kind, Dot(bytes(WRITER_BYTES), 1), edit.adds)))
        if edit.adds and size > (limit := self.client.session.settings.limits.value_bytes):
            raise TooLargeError(limit, size, "use a key per item for so large a collection")
        self.client._opened.add(self.key)
        return await self.client._changes.apply(self, edit, size if edit.adds else 0)

    async def write(self, edit: Edit, budget: TimeBudget) -> Collection[Entry]:
        """Apply `edit` to the stored CRDT now, without queueing it behind the client's other edits.

        Returns the entries (such as set items) that the edit removed from the CRDT.
        """
        return await _Change(self, edit, budget).run()

    async def delete(self) -> None:
        found = self.degraded.note(await self.client.get(self.key))
        await Deletion(self.client, self.key, self.kind, TimeBudget(None), self.degraded).run(found)


class LazyCrdtKey(CrdtKey):
    """A CrdtKey whose client connects at its first call."""

    __slots__ = ()

    async def _connected(self) -> CrdtKey:
        lazy: Any = self.client
        return CrdtKey(await lazy._connected(), self.key, self.kind, self.ttl_s, self.degraded)

    async def max_bytes(self) -> int:
        return await (await self._connected()).max_bytes()

    async def read(self) -> Value:
        return await (await self._connected()).read()

    async def apply(self, edit: Edit) -> Collection[Entry]:
        return await (await self._connected()).apply(edit)

    async def delete(self) -> None:
        await (await self._connected()).delete()


class _Change:
    """Sends the gets and puts for one edit, and retries if the key has too many siblings."""

    def __init__(self, target: CrdtKey, edit: Edit, budget: TimeBudget) -> None:
        self._client, self._key, self._kind, self._ttl_s, self._degraded = target
        self._edit = edit
        self._budget = budget
        self._reader = RewriteReader(self._client, self._key, budget)
        self._unconfirmed = UnconfirmedPuts(self._client, budget)
        self._reserved: Dot | None = None
        self._context = CONCURRENT  # covers this change's reservation and compaction notices
        self._notices: list[Dot] = []
        self._decoded: dict[bytes, Value] = {}
        self._was_held_up = False
        self._was_refused = False  # for too many siblings
        self._patience_s = (budget.timeout_s or math.inf) / 2  # left for other clients' compactions
        self._lock: UpdateLock | None = None
        self._must_compact = False  # because the key has no room for another sibling
        self._expiry_ms: int | None = None  # what puts keep, by the latest read; 0 for nothing
        self._read_at: dict[int, tuple[float, int]] = {}  # when each read began, by its `id`

    @property
    def _reads(self) -> bool:
        return self._must_compact or self._ttl_s is not None or self._edit.removes is not None

    async def run(self) -> Collection[Entry]:
        try:
            return await self._with_retries()
        except WrongTypeError:
            if self._context != CONCURRENT:  # readers of a plain value would see it as a conflict
                with suppress(DynamoError):
                    await self._client._delete_unchecked(self._key, self._context)
            raise
        finally:
            if self._lock is not None:
                self._lock.end()

    async def _with_retries(self) -> Collection[Entry]:
        refusal: TooManySiblingsError | None = None
        for tries in range(TRIES):
            try:
                if refusal is not None:
                    await self._make_room(refusal, tries)
                return await self._attempt()
            except TooManySiblingsError as error:
                refusal, self._was_refused = error, True
            except _OldReadError:
                if self._budget.is_exhausted or tries == TRIES - 1:
                    raise OperationTimeoutError(0, 0, False, OLD_READ) from None
            if self._budget.is_exhausted:
                break
        raise OverloadedError(1, TOO_BUSY)

    async def _attempt(self) -> Collection[Entry]:
        if self._reads:
            await self._take_lock()
        if self._edit.adds and self._reserved is None:
            await self._reserve()
        if self._reads:
            return await self._read_and_write()
        await self._add()
        return ()

    async def _take_lock(self) -> None:
        # Concurrent compactions would each leave a copy of the whole value as a sibling.
        if self._lock is None:
            self._lock = await self._client._lock(self._key, self._budget)

    async def _reserve(self) -> None:
        for _ in range(TRIES):
            try:
                context = await self._put(header(self._kind), CONCURRENT)
            except UnconfirmedError:  # the key is probably full, which a read will show
                limits = self._client.session.settings.limits
                raise TooManySiblingsError(limits.sibling_bytes, limits.siblings) from None
            except OperationTimeoutError as error:  # a reservation alone changes nothing
                raise OperationTimeoutError(error.required, error.received, False) from None
            if (dot := reserved_dot(_clock_of(context))) is not None:
                self._reserved, self._context = dot, context
                self._reader.on_written([dot])
                return
        raise OverloadedError(1, "the owners of this shared value keep missing their deadlines")

    async def _add(self) -> None:
        assert self._reserved is not None
        if self._expiry_ms is None:
            await self._read_expiry()
        unknown = None
        is_due = policy.is_compaction_due(self._reserved)
        # A slow compaction leaves the key nearly full. The first client to get in must announce the
        # next one, or its further additions alone could leave no room for a notice.
        if is_due or self._was_refused:
            # An addition needs no read quorum, so it goes on if the compaction fails.
            try:
                await self._take_lock()
                found, may_compact = await self._get(), False
                if is_due or len(state_of(found).versions) >= policy.COMPACTION_SIBLINGS:
                    found, may_compact = await self._reserve_compaction(found)
                if may_compact:
                    await self._write(found, should_compact=True, must_compact=True)
                    return
            except OperationTimeoutError as error:
                unknown = error if error.maybe_applied else None
            except UnavailableError, OverloadedError, TooLargeError:
                pass
        try:
            await self._put_change(self._own_part())
        except DynamoError as error:
            raise unknown or error from None  # rule known-outcomes

    async def _read_expiry(self) -> None:
        """Read the expiry that an addition keeps, from no more nodes than its puts need."""
        client, settings = self._client, self._client.session.settings
        r = client._get_options.request.quorum or settings.r
        w = client._put_options.request.quorum or settings.w
        with self._budget.step() as left_s:
            found = await client.get(self._key, r=min(r, w), timeout_s=left_s)
        self._expiry_ms = self._expiry_of(self._degraded.note(found))

    def _expiry_of(self, found: Found) -> int:
        return kept_expiry_ms(state_of(found), runtime.wall_ms()) if self._ttl_s is None else 0

    def _own_part(self) -> Value:
        """Return a CRDT delta that holds only the additions of this update, not its removals.

        The delta's causal context covers all element ids that the update reserved. It includes the
        unused ids, because ranges without gaps take less space.
        """
        seen = having_seen(self._kind, ((dot.writer, block_of(dot)) for dot in self._notices))
        if self._reserved is None:
            return seen
        return merge([seen, addition(self._kind, self._reserved, self._edit.adds)])

    async def _reserve_compaction(self, found: Found) -> tuple[Found, bool]:
        """Return (the latest read of the key, whether this client may merge its siblings)."""
        if not policy.needs_notice(state_of(found)) or not all(map(is_shared, found.values)):
            return found, True
        return await self._announce_compaction(found)

    async def _announce_compaction(self, found: Found) -> tuple[Found, bool]:
        """Try to claim the right to merge the key's siblings. Return (latest read, True if won)."""
        if policy.first_notice(state_of(found)) is not None:
            return found, False
        try:
            context = await self._put(compaction_notice(self._kind), self._context)
        except OperationTimeoutError:  # a notice alone changes nothing
            return found, False
        notice = reserved_dot(_clock_of(context), _clock_of(self._context))
        self._context = context
        if notice is None:
            return found, False
        self._notices.append(notice)
        try:
            found = await self._get()
        except OperationTimeoutError, UnavailableError, OverloadedError:
            return found, False
        return found, policy.first_notice(state_of(found)) == notice

    async def _read_and_write(self) -> Collection[Entry]:
        found = await self._get()
        if not self._edit.adds and is_deleted(found):
            if await self._stays_absent(found):
                return ()
            found = await self._get()
        if self._can_renew_together(found):
            return await self._renew_together(found)
        # With a TTL, no sibling may outlive the others.
        must_compact = self._must_compact or self._ttl_s is not None
        should_compact = must_compact or policy.should_compact(state_of(found))
        if not must_compact:
            if should_compact:
                found, should_compact = await self._reserve_compaction(found)
            if self._relies_on_compaction(found):
                found = found if should_compact else await self._await_confirmation(found)
                if self._relies_on_compaction(found):
                    return await self._write_confirmed(found)
        return await self._write(found, should_compact, must_compact)

    async def _stays_absent(self, found: Found) -> bool:
        """Repeat a key's delete, which may lack W copies. Return False if it has items again."""
        if found._state is None or _has_expired_everywhere(found._state):
            return True
        deletion = Deletion(self._client, self._key, self._kind, self._budget, self._degraded)
        return await deletion.run(found, only_if_empty=True)

    def _plan(self, found: Found) -> tuple[Value, Value, list[Entry]]:
        """Compute how this update changes the CRDT, whose stored siblings are in `found`.

        Returns (the CRDT before the update, the delta to write, the elements that it removes).
        """
        siblings = self._siblings(found)
        compacted = _checked(compact(self._kind, state_of(found), siblings.__getitem__), self._kind)
        names = names_to_remove(self._edit, siblings.values())
        removed = [entry for name, entry in names.items() if compacted.holds(name)]
        return compacted, merge([removal(self._kind, names), self._own_part()]), removed

    def _siblings(self, found: Found) -> dict[bytes, Value]:
        self._decoded = {one: self._decoded.get(one) or decode(one) for one in found.values}
        return self._decoded

    def _relies_on_compaction(self, found: Found) -> bool:
        """Return whether an item may be absent only by a write with fewer than W copies.

        That is a compaction, or a removal whose item a node has erased (erasing.py).
        """
        if self._edit.removes is None:
            return False
        siblings = self._siblings(found)
        if any(one.erased for one in siblings.values()):
            return True
        is_doubtful = any(
            not (self._has_usual_quorum and self._seen([one.dot]) in siblings)
            for one in state_of(found).versions
            if one.payload in siblings and siblings[one.payload].clock_writers
        )
        return is_doubtful and not finds_all(
            self._edit, names_to_remove(self._edit, siblings.values()).values()
        )

    @property
    def _has_usual_quorum(self) -> bool:
        # A confirmation does not say how many copies there are, so it stands for the cluster's W.
        return self._client._put_options.request.quorum in (0, self._client.session.settings.w)

    async def _await_confirmation(self, found: Found) -> Found:
        """Return a read in which the value is confirmed, or which this client is to rewrite."""
        for _ in range(TRIES):
            found, may_compact = await self._reserve_compaction(found)
            if may_compact:
                break
            if (last := await self._await_compaction()) is not None:
                return last
            if not self._relies_on_compaction(found := await self._get()):
                break
        return found

    async def _write_confirmed(self, found: Found) -> Collection[Entry]:
        """Rewrite the value with this change, and tell later changes that it has W copies."""
        compacted, change, removed = self._plan(found)
        try:
            dot = await self._replace(found, _changed(compacted, change))
        except TooLargeError:
            warnings.warn(NOT_REPEATED.format(key=self._key), RuntimeWarning, stacklevel=2)
            return await self._write(found, should_compact=False, must_compact=False)
        if self._has_usual_quorum and policy.needs_notice(state_of(found)):
            await self._confirm(dot)
        return removed

    async def _confirm(self, compaction: Dot | None) -> None:
        if compaction is not None:
            with suppress(DynamoError):  # another client will compact instead
                await self._put(self._seen([compaction]), CONCURRENT)

    async def _write(
        self, found: Found, should_compact: bool, must_compact: bool
    ) -> Collection[Entry]:
        compacted, change, removed = self._plan(found)
        # Removed items stay in the older siblings until a compaction, or a node's next search.
        held = sum(len(part.entries) for part in compacted.parts.values())
        if should_compact or 0 < held <= 2 * len(removed):
            try:
                await self._replace(found, _changed(compacted, change))
                return removed
            except TooLargeError:
                if must_compact:
                    raise
        if change.parts:
            await self._put_change(change)
        return removed

    def _can_renew_together(self, found: Found) -> bool:
        if self._must_compact or (self._ttl_s is None and not self._expiry_ms):
            return False
        limit = self._client.session.settings.limits.value_bytes
        return all(
            payload.startswith(header(self._kind)) for payload in found.values
        ) and policy.can_renew_together(state_of(found), len(encode(self._own_part())), limit)

    async def _renew_together(self, first: Found) -> Collection[Entry]:
        """Apply this edit to a large CRDT with a TTL, and return the items that the edit removed.

        Renewing the TTL means rewriting the whole CRDT, so only one of several concurrent writers
        does it. The others store their edits as deltas, and wait until a rewrite includes them.
        """
        found, may_compact = await self._announce_compaction(first)
        if may_compact:
            compacted, change, removed = self._plan(found)
            await self._renew(first, found, compacted, change, self._has_waiters(found))
            return removed
        change, removed, relies = self._own_part(), [], self._relies_on_compaction(found)
        if self._edit.removes is not None:
            _, change, removed = self._plan(found)
        sent = Stopwatch()
        if (context := await self._put_change(change)) is None:
            return removed
        self._budget.risked = self._budget.risked or sent  # a renewal would repeat the change
        try:
            dot = reserved_dot(_clock_of(context), _clock_of(self._context))
            if (last := await self._await_renewal(first, dot, relies)) is not None:
                if not policy.large_versions(state_of(last)):
                    # The value may have expired meanwhile, so the first read is renewed. But it
                    # may also have been emptied, and those removals must last as long.
                    change, last = merge([change, *map(decode, last.values)]), first
                compacted = compact(self._kind, state_of(last), decode)
                await self._renew(first, last, compacted, change, has_waiters=True)
        except DynamoError as error:  # rule known-outcomes
            raise OperationTimeoutError(0, 0, True, NOT_RENEWED) from error
        return removed

    async def _await_renewal(self, first: Found, change: Dot | None, relies: bool) -> Found | None:
        """Wait for the client that is compacting the CRDT to include our stored delta, `change`.

        Compaction also renews the TTL, so one client can do that for all concurrent writers.

        Returns None on success. Otherwise, for example after a timeout, returns the latest read of
        the key, and the caller must compact the CRDT itself.
        """
        state, rng = state_of(first), runtime.rng()
        most_s = min(self._patience_s, (self._ttl_s or math.inf) / 2)
        ends_at = runtime.monotonic() + policy.renewal_patience_s(state, most_s, rng.random())
        backoff = Backoff(policy.poll_s(state), MAX_POLL_S, rng, jitter=(0.5, 1.5), factor=1.5)
        found = first
        while (left_s := ends_at - runtime.monotonic()) > 0:
            await self._sleep(min(left_s, backoff.next_s()))
            found = await self._get()
            if not policy.large_versions(state := state_of(found)):
                break
            if change is not None and self._is_renewed(state, change):
                # The other client may not have read the compaction on which this change `relies`.
                if not (relies and self._relies_on_compaction(found)):
                    return None
            context = self._context
            with suppress(TooManySiblingsError, UnconfirmedError):
                found, may_compact = await self._announce_compaction(found)
                if may_compact:
                    break
                if self._context != context:
                    await self._withdraw_notices()
        return found

    def _is_renewed(self, state: State, change: Dot) -> bool:
        if any(version.dot == change for version in state.versions):
            return False
        compactions = self._confirmed_compactions(state)
        return any(decode(one.payload).has_seen(change) for one in compactions)

    def _confirmed_compactions(self, state: State) -> list[Version]:
        small = {one.payload for one in state.versions if len(one.payload) <= policy.SMALL_BYTES}
        return [one for one in policy.large_versions(state) if self._seen([one.dot]) in small]

    def _has_waiters(self, found: Found) -> bool:
        state = state_of(found)
        others = [one for one in state.versions if one.dot not in (self._reserved, *self._notices)]
        return len(others) > 1 + len(self._confirmed_compactions(state))

    async def _renew(
        self, first: Found, found: Found, compacted: Value, change: Value, has_waiters: bool
    ) -> None:
        """Renew the CRDT's TTL by rewriting its whole value, with the delta `change` applied.

        `found` is the latest read of the key, and `compacted` is the merge of its siblings. If the
        result is too large, the earlier read `first` is used instead.

        `has_waiters` means that other clients are polling the key until the TTL is renewed. An
        empty sibling is then written to signal success to them.
        """
        try:
            dot = await self._replace(found, _changed(compacted, change))
        except TooLargeError:  # with the changes that others have made since the first read
            with suppress(DynamoError):
                await self._withdraw_notices()
            alone = compact(self._kind, state_of(first), decode)
            await self._replace(first, _changed(alone, change))
            return
        if has_waiters:
            await self._confirm(dot)

    async def _withdraw_notices(self) -> None:
        await self._put(self._seen(self._notices), self._context)

    def _seen(self, dots: list[Dot]) -> bytes:
        return encode(having_seen(self._kind, ((dot.writer, block_of(dot)) for dot in dots)))

    async def _make_room(self, refusal: TooManySiblingsError, tries: int) -> None:
        """Make room for a put that hit the sibling limit, by waiting or by merging siblings."""
        if not self._reads and (pause_s := policy.retry_pause_s(tries, refusal.siblings)):
            await self._sleep(min(pause_s, self._patience_s / 4) * runtime.rng().uniform(0.5, 1))
            return
        await self._take_lock()
        if tries > 1:
            await self._sleep(Backoff(PAUSE_S, MAX_PAUSE_S, runtime.rng()).nth_s(tries))
        if (found := await self._await_compaction()) is None:
            return
        state = state_of(found)
        if self._reserved is not None or not self._edit.adds:
            self._must_compact = True
        # If the key is not crowded, another call has probably just compacted it. But the limit also
        # counts bytes that a read does not show, so compact anyway if the refusals go on.
        elif policy.is_crowded(state, refusal.siblings, refusal.limit) or tries >= TRIES // 2:
            await self._replace(found, compact(self._kind, state, decode))

    async def _await_compaction(self) -> Found | None:
        """Wait for another client to merge the key's siblings, to make room for a rejected write.

        Returns None if the other client made progress, so that the write can be retried.
        Otherwise returns the latest read of the key, so that this client can do the merge itself.
        """
        found = await self._get()
        state = state_of(found)
        notice = policy.first_notice(state)
        if notice in self._notices or not (notice or policy.needs_notice(state)):
            return found
        patience_s = policy.patience_s(state, runtime.wall_ms(), runtime.rng().random())
        left_s = min(patience_s, self._patience_s)
        backoff = Backoff(MAX_PAUSE_S, MAX_POLL_S)
        while left_s > 0:
            began, pause_s = runtime.monotonic(), backoff.next_s()
            await self._sleep(min(left_s, pause_s))
            found = await self._get()
            took_s = max(pause_s, runtime.monotonic() - began)
            left_s, self._patience_s = left_s - took_s, self._patience_s - took_s
            later = state_of(found)
            if policy.first_notice(later) != notice or len(later.versions) < len(state.versions):
                return None
        return found

    async def _sleep(self, seconds: float) -> None:
        self._client._changes.on_progress(seconds)  # the cluster is silent because it is not asked
        with self._budget.step():
            await runtime.sleep(seconds)

    async def _get(self) -> Found:
        began = runtime.monotonic(), runtime.wall_ms()
        found = self._degraded.note(await self._reader.read())
        self._read_at[id(found)] = began
        self._expiry_ms = self._expiry_of(found)
        return found

    def _age_s(self, found: Found) -> float:
        began, began_ms = self._read_at[id(found)]
        # The monotonic clock stands still while a machine is suspended.
        return max(runtime.monotonic() - began, (runtime.wall_ms() - began_ms) / 1000)

    async def _put_change(self, change: Value) -> bytes | None:
        """Store a delta, and return its context; or None if it took a compaction to store it."""
        try:
            with self._budget.risking():
                return await self._put(encode(change), self._context)
        except UnconfirmedError as error:
            await self._write_again(change, bool(self._expiry_ms), error.timeout)
        return None

    async def _write_again(
        self, value: Value, expires: bool, timeout: OperationTimeoutError
    ) -> Dot | None:
        """Compact the key together with `value`, whose put is unconfirmed, or raise `timeout`."""
        # Planning the edit anew would be wrong: the read may show what that put has changed.
        with suppress(DynamoError):  # rule known-outcomes
            await self._take_lock()
            for tries in range(TRIES):
                with suppress(UnconfirmedError, TooManySiblingsError, _OldReadError):
                    found = await self._get()
                    if expires and not self._expiry_ms:  # its items have expired meanwhile
                        break
                    compacted = compact(self._kind, state_of(found), decode)
                    return await self._put_compaction(found, _changed(compacted, value))
                if self._budget.is_exhausted:
                    break
                await self._sleep(Backoff(PAUSE_S, MAX_PAUSE_S, runtime.rng()).nth_s(tries))
        raise timeout

    async def _put(self, payload: bytes, context: bytes) -> bytes:
        if self._expiry_ms:
            with _explaining_size(), self._unconfirmed.watch():
                row = put_row(self._key, payload, context, None)
                written = await self._client._write_expiring(row, self._expiry_ms, self._budget)
        elif self._budget.risked is not None:
            with _explaining_size(), self._unconfirmed.watch():
                row = put_row(self._key, payload, context, self._ttl_s)
                written = await self._client._write_with_retries(row, self._budget)
        else:
            with _explaining_size(), self._unconfirmed.watch(), self._budget.step() as left_s:
                written = await self._client.put(
                    self._key, payload, context, ttl_s=self._ttl_s, timeout_s=left_s
                )
        return self._degraded.note(written).context

    async def _replace(self, found: Found, whole: Value) -> Dot | None:
        try:
            return await self._put_compaction(found, whole)
        except UnconfirmedError as error:
            return await self._write_again(whole, bool(self._expiry_of(found)), error.timeout)

    async def _put_compaction(self, found: Found, whole: Value) -> Dot | None:
        client, payload = self._client, encode(whole)
        # Removals since the read may be forgotten by now (rule lasting-removals).
        if self._age_s(found) > policy.FRESH_S and not self._was_held_up:
            self._was_held_up = True  # only once, or a slow client could never compact
            raise _OldReadError(0, 0, False, OLD_READ)
        with _explaining_size(), self._unconfirmed.watch(), self._budget.risking():
            written = await client._write_back(
                self._key, payload, found, self._budget, self._ttl_s, self._expiry_of(found)
            )
        self._degraded.note(written)
        if self._age_s(found) > policy.REMEMBERED_S:
            warnings.warn(LATE_WRITE.format(key=self._key), RuntimeWarning, stacklevel=2)
        return reserved_dot(_clock_of(written.context), _clock_of(found.context))


def _changed(compacted: Value, change: Value) -> Value:
    return replace(merge([compacted, change]), clock_writers=compacted.clock_writers)


def _has_expired_everywhere(state: bytes) -> bool:
    """Return whether all that a state without values has replaced has expired too."""
    expired = (x.expiry_ms for x in decode_state(state).versions if x.kind == VersionKind.PURGED)
    return 0 < last_expiry_ms(state) <= max(expired, default=0)


def _clock_of(context: bytes) -> Clock:
    return EMPTY if context == CONCURRENT else decode_state(context[CLOCK_AT:]).clock


def _checked(value: Value, kind: Kind) -> Value:
    held = shown_kind(value, kind)
    if held != kind:
        name = held.name.lower()
        raise WrongTypeError(
            f"the key holds a shared {name}, not a {kind.name.lower()}; open it with shared_{name},"
            " or use another key"
        )
    return value


@contextmanager
def _explaining_size() -> Iterator[None]:
    try:
        yield
    except ValueTooLargeError as error:
        raise TooLargeError(error.limit, error.size) from None


class _OldReadError(OperationTimeoutError):
    """A compaction was not sent, because the read on which it is based is too old."""


class TooLargeError(ValueTooLargeError):
    """A CRDT, or one change of it, exceeds the cluster's size limit for values."""

    def __init__(self, limit: int, size: int, advice: str = SHRINK) -> None:
        super().__init__(limit, size)
        self.args = (
            f"the shared value would have {size:,} bytes but the limit is {limit:,}; {advice}, or"
            " raise the setting limits.value_bytes",
        )
