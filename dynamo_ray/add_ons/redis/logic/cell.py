"""A cell: one key's value and expiry, as the Redis commands on that key see and change them.

A command is a pure function of a cell. It first runs on an *unread* cell. If it finishes without
looking at the old value, as a plain SET does, the key need not be read. Otherwise the cell raises
NeedsRead, and the command runs again on a cell that holds the result of a read.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from dynamo_ray.add_ons.redis.logic.databases import PREFIXES, database_of
from dynamo_ray.add_ons.redis.logic.own_keys import (
    PROTECTED,
    is_own,
    is_own_with,
    is_surely_users,
    may_be_own,
)
from dynamo_ray.core.exact.content import TIME, decode_content
from dynamo_ray.core.messages.exact import Kind, if_absent_since
from dynamo_ray.core.setting_changes import how_to_allow
from dynamo_ray.core.settings import Limits

# If the recorded expiry and the owners' timers differ by more, some system clock is wrong.
MAX_SKEW_MS = 1000
# After a minute, nothing may show that an absent key was created and deleted meanwhile.
TRACE_S = 45.0
KEEP = -1
"""The expiry argument that leaves the key's expiry unchanged."""
UNREAD, READ, INSPECTED = range(3)


class CommandError(Exception):
    """An error reply. Its text begins with a Redis error code, such as ERR."""


class Refusal(CommandError):
    """An error for a request that this server does not allow. It aborts a script or transaction."""


class Write(NamedTuple):
    """A write to a linearizable key. `expiry_ms` is a Unix time, 0 (never) or KEEP (unchanged)."""

    kind: Kind
    value: bytes | None = None
    condition: int | None = None
    expiry_ms: int = 0


class NeedsRead(Exception):
    """Raised to tell the scheduler that a Redis command depends on a key's unread state.

    The scheduler normally reads the key's value or metadata, and reruns the command. If `shortcut`
    is set, it may instead send that equivalent atomic write, such as an increment, to the replicas.
    """

    def __init__(self, shortcut: Write | None = None) -> None:
        self.shortcut = shortcut


def size_problem(limits: Limits, key: bytes, value_bytes: int) -> str:
    """Return the error for a write that exceeds the cluster's limits, or "" if it does not."""
    if not 0 < len(key) <= limits.key_bytes:
        prefix_bytes = len(PREFIXES[database_of(key)])
        return (
            f"ERR a key has 1 to {max(0, limits.key_bytes - prefix_bytes)} bytes here, and this one"
            f" has {len(key) - prefix_bytes}; use a prefix or a hash of it, or raise"
            " limits.key_bytes"
        )
    if value_bytes > limits.value_bytes:
        return (
            f"ERR string exceeds maximum allowed size of {limits.value_bytes} bytes;"
            f" {how_to_allow('value_bytes', value_bytes)}"
        )
    return ""


class Cell:
    """A working copy of one key, which Redis commands change. A failed command changes nothing."""

    __slots__ = (
        "_condition",
        "_expiry_ms",
        "_has_new_expiry",
        "_knowledge",
        "_limits",
        "_value",
        "is_changed",
        "key",
        "now_ms",
    )

    def __init__(
        self,
        key: bytes,
        limits: Limits,
        now_ms: int,
        value: bytes | None = None,
        version: int | None = None,
        left_ms: int = 0,
    ) -> None:
        """Create a working copy of a key. `version` is None if the key has not been read."""
        self.key, self._limits, self.now_ms = key, limits, now_ms
        self._knowledge = UNREAD if version is None else READ
        self._value, self._condition = value, version
        self._expiry_ms = now_ms + left_ms if left_ms else 0
        self.is_changed = self._has_new_expiry = False

    @classmethod
    def inspected(
        cls, key: bytes, limits: Limits, now_ms: int, content: bytes | None, left_ms: int
    ) -> Cell:
        """Build a key's state from an INSPECT, a read that also returns the stored metadata."""
        value, version, ttl_ms, since, *_ = decode_content(content or b"")
        condition = if_absent_since(version) if value is None else version
        cell = cls(key, limits, now_ms, value, condition, left_ms)
        cell._knowledge = INSPECTED
        recorded_ms = TIME.unpack_from(since)[0] + ttl_ms
        if ttl_ms and abs(recorded_ms - cell._expiry_ms) <= MAX_SKEW_MS:
            cell._expiry_ms = recorded_ms
        return cell

    def fields(self) -> tuple[Any, ...]:
        """Return this key's state as plain values for a Lua worker; `from_fields` restores it."""
        return self.key, self.now_ms, self._knowledge, self._condition, self.save()

    @classmethod
    def from_fields(cls, fields: Sequence[Any], limits: Limits) -> Cell:
        key, now_ms, knowledge, condition, saved = fields
        cell = cls(key, limits, now_ms, None, condition)
        cell._knowledge = knowledge
        cell.restore(saved)
        return cell

    # ---- reading

    def require_read(self) -> None:
        if self._knowledge == UNREAD:
            raise NeedsRead

    @property
    def value(self) -> bytes | None:
        if self._knowledge == UNREAD and not self.is_changed:
            raise NeedsRead
        return self._value

    @property
    def size(self) -> int:
        """The value's length in bytes, or 0 if the key does not exist or has not been read."""
        return len(self._value or b"")

    @property
    def left_ms(self) -> int | None:
        """The remaining TTL in ms, or None if the key has no expiry or no value."""
        if self.value is None or not self._expiry_ms:
            return None
        return max(1, self._expiry_ms - self.now_ms)

    @property
    def expiry_ms(self) -> int | None:
        """The Unix time in ms at which the value expires, or None if it is absent or has no TTL."""
        if self.left_ms is None:
            return None
        if self._knowledge != INSPECTED and not self._has_new_expiry:
            raise NeedsRead  # a get gives it only to within a few ms
        return self._expiry_ms

    @property
    def revision(self) -> int | None:
        """A number that differs after each write, and is negative while the key is absent.

        None once a command has changed this local copy.
        """
        if self.is_changed:
            return None
        if self.value is None and self._knowledge != INSPECTED:
            raise NeedsRead  # a get shows version 0 for every absent key
        return self._condition

    @property
    def is_own(self) -> bool:
        """True if the key is internal to dynamo_ray, so that Redis clients may not change it."""
        return is_own(self.key) or (may_be_own(self.key) and is_own_with(self.key, self.value))

    # ---- changing

    def offer(self, shortcut: Write) -> None:
        """Offer the scheduler an atomic write, `shortcut`, in place of a read-modify-write.

        Does nothing if the key was already read or changed. Otherwise, stops the current Redis
        command by raising NeedsRead. The scheduler catches that, and either sends `shortcut` to the
        replicas, or reads the key and reruns the command.

        If `shortcut` is sent, the client's reply is the new total for an increment. For other
        writes it is 1 if the write applied, else 0.
        """
        self._check_owner()
        if self._knowledge == UNREAD and not self.is_changed:
            raise NeedsRead(shortcut)

    def _check_owner(self, new_value: bytes | None = None) -> None:
        if is_surely_users(self.key):
            return
        # A client could never again delete a value that looks like internal data.
        if self.is_own or (may_be_own(self.key) and is_own_with(self.key, new_value)):
            raise Refusal(PROTECTED)

    def check_size(self, value_bytes: int) -> None:
        if problem := size_problem(self._limits, self.key, value_bytes):
            raise Refusal(problem)

    def put(self, value: bytes, expiry_ms: int = 0) -> None:
        """Set the key's value. `expiry_ms` is a Unix time, 0 (never) or KEEP (unchanged)."""
        self.check_size(len(value))
        self._check_owner(value)
        if expiry_ms == KEEP and self.value is not None:
            self._value, self.is_changed = value, True
        elif 0 < expiry_ms <= self.now_ms:
            self.delete()
        else:
            self._value, self._expiry_ms = value, expiry_ms if expiry_ms > 0 else 0
            self.is_changed = self._has_new_expiry = True

    def put_own(self, value: bytes, expiry_ms: int) -> None:
        """Set an internal key, such as a cached script, which clients are not allowed to write."""
        self.check_size(len(value))
        self._value, self._expiry_ms = value, expiry_ms
        self.is_changed = self._has_new_expiry = True

    def delete(self) -> None:
        self._check_owner()
        self._value, self._expiry_ms = None, 0
        self.is_changed = self._has_new_expiry = True

    def save(self) -> tuple[bytes | None, int, bool, bool]:
        """Return a snapshot with which `restore` undoes later changes."""
        return self._value, self._expiry_ms, self.is_changed, self._has_new_expiry

    def restore(self, saved: tuple[bytes | None, int, bool, bool]) -> None:
        self._value, self._expiry_ms, self.is_changed, self._has_new_expiry = saved

    def write(self) -> Write:
        """Return a Write that stores the changes, using compare-and-set if the key was read."""
        if self._value is None:
            return Write(Kind.DELETE, None, self._condition)
        expiry_ms = self._expiry_ms if self._has_new_expiry else KEEP
        return Write(Kind.SET, self._value, self._condition, expiry_ms)
