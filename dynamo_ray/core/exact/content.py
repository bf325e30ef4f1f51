"""The content of an exact key, and the pure function that applies an operation to it.

Besides the value, the content stores the ids and results of recent writes, so that a retry gets the
same result and is not applied twice. An id is kept until its client reports the write as finished,
or for about a minute. A write whose id is older than that is refused, because it could be a
duplicate.
"""

import struct
from bisect import bisect_left
from typing import NamedTuple

from dynamo_ray.core.exact.version_floors import VERSION_GAP as VERSION_GAP
from dynamo_ray.core.messages.exact import (
    IF_INTEGER,
    IF_PRESENT,
    OPERATIONS,
    Kind,
    Outcome,
    if_absent_since,
)
from dynamo_ray.core.messages.exact import MAX_AHEAD_MS as MAX_AHEAD_MS
from dynamo_ray.core.versions.expiry import KEEP_TTL

ID_BYTES = 16
TIME = struct.Struct(">Q")
ID_RETENTION_MS = 60_000
MAX_RECENT_IDS = 1024
NO_SUM = -(1 << 63)  # in the ENTRY of a write that returns no number
# A content is encoded as a HEAD, one ENTRY per stored id, and the value.
# HEAD: flags, version, lifetime in ms, id of the write that set the lifetime, greatest id no longer
# stored, number of entries.
HEAD = struct.Struct(">BQQ16s16sH")
LIFETIME = struct.Struct(">9xQ16s")  # of a HEAD
OUTLINE = struct.Struct(">BQQ32xH")  # of a HEAD: flags, version, lifetime, number of entries
# The flags are 0 without a value. Earlier releases test only that, and so ignore NO_MARGIN.
HAS_VALUE = 1
NO_MARGIN = 2
# ENTRY: id, ms by which the client's oldest unfinished write preceded it, outcome, version, result
# of an add.
ENTRY = struct.Struct(">16sIBQq")
ENTRY_TIMES = struct.Struct(">Q5s3xI17x")  # of an ENTRY: the id's time and client, and those ms
CLIENT = slice(8, 13)  # the bytes of an id that name its client (core/client/ids.py)
BEFORE_MS_MAX = (1 << 32) - 1
NO_ID = bytes(ID_BYTES)
# The greatest ratio between the rates of two system clocks, each of which may drift by 1 %.
MAX_DRIFT = 1.01 / 0.99


class ExactOperation(NamedTuple):
    kind: int
    value: bytes | None = None
    condition: int | None = None
    ttl_ms: int = 0
    id: bytes = b""
    settled_ms: int = 0
    """All operations that the client started before this time have finished."""
    again: bool = False
    """True if the operation may be a duplicate: another proposer may have it too."""
    floor: int = 0
    """A number that the new version must exceed (version_floors.py). The proposer sets it."""
    date: bytes = b""
    """The date for a lease (core/exact/lease_dates.py). The proposer sets it if it can."""


class Result(NamedTuple):
    """The result of an operation: its outcome, and the key's version number and value.

    The outcome is None if the operation was refused for its id: one that is too old to be checked
    for duplicates, or too far ahead.
    """

    outcome: Outcome | None
    version: int = 0
    value: bytes | None = None


class Content(NamedTuple):
    """The agreed state of an exact key: its value, and a record of its recent writes.

    `done` and `forgotten` make a retry count once. The id of every write that was ever applied is
    in one of three states, and `apply` runs only a write whose id is in none:

        stored     `done` has its entry                        a retry gets the stored result
        settled    its client's last entry in `done` says      a retry is refused
                   that the client has finished it
        forgotten  the id is at most `forgotten`               a retry is refused

    An id starts as stored, and `pruned` moves it down. Deletion and expiry keep both fields. When
    the tombstone goes, the partition's GC watermark takes the key's greatest id, and a new key
    starts with the watermark's id as `forgotten`.
    """

    value: bytes | None = None
    """None in a tombstone, and in a key that was never written."""
    version: int = 0
    """A number that grows with every write, deletion and expiry."""
    ttl_ms: int = 0
    since: bytes = NO_ID
    """The unique id of the operation that set the lifetime. A lease's may begin with a date."""
    forgotten: bytes = NO_ID
    """The id up to which writes may have been dropped from `done`. It never decreases."""
    done: bytes = b""
    """An ENTRY with the id and result of each recent write, in the order in which they ran."""
    has_no_margin: bool = False
    """True if the value expires on time. Otherwise its lifetime is a lease, which may end late."""

    @property
    def shown(self) -> int:
        """The version that clients see, which is 0 if the key has no value."""
        return self.version if self.value is not None else 0

    @property
    def has_history(self) -> bool:
        """True if the key has a value, or still stores the ids of recent writes."""
        return self.value is not None or bool(self.done)

    def is_expired(self, age_ms: int) -> bool:
        return self.value is not None and is_over(self.ttl_ms, self.has_no_margin, age_ms)

    def with_ids(self, forgotten: bytes, done: bytes) -> Content:
        value, version, ttl_ms, since, _, _, has_no_margin = self
        return Content(value, version, ttl_ms, since, forgotten, done, has_no_margin)

    def to_bytes(self) -> bytes:
        flags = 0 if self.value is None else HAS_VALUE | NO_MARGIN * self.has_no_margin
        count = len(self.done) // ENTRY.size
        head = HEAD.pack(flags, self.version, self.ttl_ms, self.since, self.forgotten, count)
        return b"".join((head, self.done, self.value or b""))


def decode_content(data: bytes) -> Content:
    """Decode an exact key's content (empty for b""). Raises struct.error if truncated."""
    if not data:
        return Content()
    flags, version, ttl_ms, since, forgotten, count = HEAD.unpack_from(data)
    end = HEAD.size + count * ENTRY.size
    value = data[end:] if flags else None
    done = data[HEAD.size : end]
    return Content(value, version, ttl_ms, since, forgotten, done, flags > HAS_VALUE)


def has_value(content: bytes) -> bool:
    return bool(content) and content[0] > 0


def shown_version(content: bytes) -> int:
    """Return the version number in an exact key's `content`, or 0 if it has no value."""
    return int(HEAD.unpack_from(content)[1]) if has_value(content) else 0


def history_of(content: bytes) -> tuple[bytes, int]:
    """Return (highest operation id seen, version number) from an exact key's `content`."""
    if not content:
        return NO_ID, 0
    _, version, _, _, latest, count = HEAD.unpack_from(content)
    for at in range(HEAD.size, HEAD.size + count * ENTRY.size, ENTRY.size):
        latest = max(latest, content[at : at + ID_BYTES])
    return latest, version


def lifetime_of(content: bytes) -> tuple[int, bytes]:
    """Return an exact key's TTL in ms (0 if none), and the id of the write that set it."""
    if not content or not content[0]:
        return 0, NO_ID
    ttl_ms, since = LIFETIME.unpack_from(content)
    return (ttl_ms, since) if ttl_ms else (0, NO_ID)


def has_no_margin(content: bytes) -> bool:
    """Return whether an encoded value's TTL ends without a safety margin for clock drift."""
    return bool(content) and content[0] > HAS_VALUE


def is_over(ttl_ms: int, has_no_margin: bool, age_ms: int) -> bool:
    """Return whether a value's TTL has run out at the age `age_ms`; a TTL of 0 never does.

    The TTL is extended by a safety margin for clock drift, unless `has_no_margin` is set.
    """
    return ttl_ms > 0 and age_ms >= lifetime_end_ms(ttl_ms, has_no_margin)


def lifetime_end_ms(ttl_ms: int, has_no_margin: bool) -> int:
    """Return the age in ms at which a value expires: its TTL, plus any margin for clock drift."""
    return (ttl_ms if has_no_margin else int(ttl_ms * MAX_DRIFT)) + 1


def last_write_ms(content: bytes) -> int:
    """Return the time in ms of the last write to an exact key, given its encoded content."""
    _, _, _, _, forgotten, count = HEAD.unpack_from(content)
    if not count:
        return int(TIME.unpack_from(forgotten)[0])
    return int(TIME.unpack_from(content, HEAD.size + (count - 1) * ENTRY.size)[0])


def remaining_ms(before: Content, after: Content, age_ms: int) -> int:
    """Return the TTL that remains once a write has changed a key from `before` to `after`.

    `age_ms` is the elapsed part of the old TTL. Returns 0 if the key does not expire.
    """
    passed_ms = age_ms if after.since == before.since else 0
    return max(1, after.ttl_ms - passed_ms) if after.ttl_ms else 0


def expired(content: Content) -> Content:
    """Return the tombstone that replaces an expired value."""
    return Content(None, content.version + 1, 0, NO_ID, content.forgotten, content.done)


def apply(content: Content, operation: ExactOperation) -> tuple[Content, Result]:
    """Run `operation` and return (new content, result). Reuses `content` if it is unchanged."""
    if operation.kind == Kind.GET:
        return content, Result(Outcome.DONE, content.shown, content.value)
    if operation.kind == Kind.INSPECT:
        shown = content.with_ids(NO_ID, b"") if content.has_history else Content()
        return content, Result(Outcome.DONE, content.shown, shown.to_bytes())
    earlier = _stored_result(content, operation.id)
    if earlier is not None:
        return content, earlier
    if _may_be_forgotten(content, operation.id):
        return content, Result(None)
    written = _apply_write(content, operation)
    if isinstance(written, Outcome):
        refusal = Result(written, content.shown, content.value)
        # A refused retry is stored, so that a delayed duplicate gets the same result.
        return _with_result(content, operation, refusal) if operation.again else content, refusal
    total = written.value if OPERATIONS[operation.kind].is_numeric else None
    result = Result(Outcome.DONE, written.version, total)
    return _with_result(written, operation, result), result


def _apply_write(content: Content, operation: ExactOperation) -> Content | Outcome:
    """Return the content after a write, without its entry in `done`, or why it is refused."""
    kind, given, condition, ttl_ms, id_, *_ = operation
    definition = OPERATIONS.get(kind)
    version = max(content.version, operation.floor) + 1
    if definition is None or definition.new_value is None:
        return Outcome.REFUSED
    if kind == Kind.RESTORE:
        if content.has_history and content.version >= (condition or 0):
            return Outcome.REFUSED
        if not 0 < (condition or 0) < operation.floor:
            version = max(version, (condition or 0) + VERSION_GAP)
    elif condition is not None and not _is_met(condition, content):
        return Outcome.REFUSED
    value = definition.new_value(content.value, given)
    if isinstance(value, Outcome):
        return value
    if value is None:
        return Content(None, version, 0, NO_ID, content.forgotten, content.done)
    keeps_lifetime = content.value is not None if definition.keeps_ttl else ttl_ms == KEEP_TTL
    if keeps_lifetime:
        _, _, ttl_ms, since, forgotten, done, has_no_margin = content
        return Content(value, version, ttl_ms, since, forgotten, done, has_no_margin)
    since = id_ if ttl_ms else NO_ID
    has_no_margin = definition.for_redis if ttl_ms else False
    if ttl_ms and not has_no_margin:  # a lease
        since = operation.date + since[len(operation.date) :]
    return Content(value, version, ttl_ms, since, content.forgotten, content.done, has_no_margin)


def _is_met(condition: int, content: Content) -> bool:
    if condition >= 0:
        return condition == content.shown
    if condition == IF_PRESENT:
        return content.value is not None
    if condition == IF_INTEGER:
        held = content.value or b"0"
        return held == b"0" or (len(held) <= 18 and not held.startswith((b"0", b"-0")))
    # A tombstone is removed a minute after the last write, so older changes go unnoticed.
    is_unchanged = not content.has_history or condition == if_absent_since(content.version)
    return content.value is None and is_unchanged


def _stored_result(content: Content, id_: bytes) -> Result | None:
    done = content.done
    at = content.done.find(id_)
    while at >= 0 and at % ENTRY.size:  # a match counts only at the start of an entry
        at = done.find(id_, at + 1)
    if at < 0:
        return None
    *_, outcome, version, total = ENTRY.unpack_from(done, at)
    if outcome != Outcome.DONE:  # include the value only if it has not changed since the refusal
        return Result(
            Outcome(outcome), version, content.value if version == content.shown else None
        )
    return Result(Outcome.DONE, version, b"%d" % total if total != NO_SUM else None)


def _may_be_forgotten(content: Content, id_: bytes) -> bool:
    """Return whether a write that `done` lacks may have been applied all the same."""
    return id_ <= content.forgotten or TIME.unpack_from(id_)[0] < _settled_ms(content.done, id_)


def oldest_usable_ms(content: Content, id_: bytes) -> int:
    """Return the timestamp before which a key refuses new ids of the client that made `id_`."""
    return max(int(TIME.unpack_from(content.forgotten)[0]), _settled_ms(content.done, id_))


def usable_ms(content: Content, id_: bytes, wall_ms: int) -> int:
    """Return the timestamp at which the client that made `id_` should write the key again."""
    # An id that is only just usable would be too old again by the time that it reaches a busy key.
    recent_ms = min(
        max((began_ms for began_ms, _, _ in ENTRY_TIMES.iter_unpack(content.done)), default=0),
        TIME.unpack_from(content.forgotten)[0] + ID_RETENTION_MS,
    )
    return int(max(wall_ms, oldest_usable_ms(content, id_) + 1, recent_ms))


def is_ahead_of_key(content: Content, id_: bytes, wall_ms: int) -> bool:
    """True if a new operation's id is over a day ahead of both `wall_ms` and the key's old ids.

    A wrong clock may have left a key that refuses all ids before some day in the future. Those ids
    may have been used, so the key goes on from there (rule usable-ids).
    """
    if not is_ahead(id_, wall_ms) or _stored_result(content, id_) is not None:
        return False
    oldest_ms = oldest_usable_ms(content, id_)
    return oldest_ms < wall_ms + MAX_AHEAD_MS // 2 or is_ahead(id_, oldest_ms)


def _settled_ms(done: bytes, id_: bytes) -> int:
    """Return a timestamp such that the client of `id_` has finished all its earlier writes."""
    client = id_[CLIENT]
    at = done.rfind(client)
    while at >= 0 and at % ENTRY.size != CLIENT.start:
        at = done.rfind(client, 0, at + len(client) - 1)
    if at < 0:
        return 0
    last, before_ms, *_ = ENTRY.unpack_from(done, at - CLIENT.start)
    return int(TIME.unpack_from(last)[0]) - int(before_ms)


def _with_result(content: Content, operation: ExactOperation, result: Result) -> Content:
    """Return `content` with an entry in `done` for the operation's result."""
    is_sum = result.outcome == Outcome.DONE and result.value is not None
    total = int(result.value or b"0") if is_sum else NO_SUM
    id_ = operation.id
    assert result.outcome is not None
    (began_ms,) = TIME.unpack_from(id_)
    settled_ms = max(operation.settled_ms, _settled_ms(content.done, id_))
    before_ms = max(0, min(began_ms - settled_ms, BEFORE_MS_MAX))
    entry = ENTRY.pack(id_, before_ms, result.outcome, result.version, total)
    return content.with_ids(content.forgotten, content.done + entry)


def pruned(content: Content) -> Content:
    """Drop the settled and the old writes from `done`, and raise `forgotten` over the old ones."""
    if len(content.done) <= ENTRY.size:
        return content
    rows = list(ENTRY_TIMES.iter_unpack(content.done))
    # Each client's last entry says which of its writes are settled, and is never one of them.
    settled = {client: began_ms - before_ms for began_ms, client, before_ms in rows}
    kept = [
        content.done[at * ENTRY.size : (at + 1) * ENTRY.size]
        for at, (began_ms, client, _) in enumerate(rows)
        if began_ms >= settled[client]
    ]
    by_age = sorted(kept)  # an entry begins with its id, which begins with a timestamp
    # Measure age against the median timestamp, so that no single wrong system clock decides it.
    (median_ms,) = TIME.unpack_from(by_age[(len(by_age) - 1) // 2])
    minute_ago = TIME.pack(max(0, median_ms - ID_RETENTION_MS)).ljust(ID_BYTES, b"\0")
    oldest_kept = minute_ago
    if len(by_age) > MAX_RECENT_IDS:
        oldest_kept = max(oldest_kept, by_age[-MAX_RECENT_IDS][:ID_BYTES])
    # Refuse all older ids: they would be forgotten at once, so a retry would count twice.
    forgotten = max(content.forgotten, minute_ago)
    if dropped := bisect_left(by_age, oldest_kept):
        forgotten = max(forgotten, by_age[dropped - 1][:ID_BYTES])
        kept = [entry for entry in kept if entry >= oldest_kept]
    return content.with_ids(forgotten, b"".join(kept))


def is_ahead(id_: bytes, wall_ms: int) -> bool:
    """True if the timestamp in an operation id is more than a day ahead of `wall_ms`."""
    # Such an id would make the ids of all other clients look too old.
    return bool(wall_ms) and bool(id_) and TIME.unpack_from(id_)[0] > wall_ms + MAX_AHEAD_MS
