"""The calls that clients made, with their results. Times are in µs of one clock that is right."""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field

OK, FAILED, UNKNOWN = "ok", "failed", "unknown"
FOREVER = 1 << 62
SECOND = 1_000_000


@dataclass(slots=True, eq=False)
class Call:
    """A call of one key, with its options and its outcome.

    `is_final` marks a call that began after all faults had ended and the cluster had settled.
    `degraded` is what its result said, or None if it says nothing about that. `error` is the `repr`
    of what it raised.
    """

    client: str
    key: bytes
    began: int
    ended: int = FOREVER
    outcome: str = UNKNOWN
    r: int = field(default=2, kw_only=True)
    w: int = field(default=2, kw_only=True)
    strict: bool = field(default=True, kw_only=True)
    is_final: bool = field(default=False, kw_only=True)
    degraded: bool | None = field(default=None, kw_only=True)
    error: str = field(default="", kw_only=True)

    @property
    def verb(self) -> str:
        return type(self).__name__.lower()

    def __str__(self) -> str:
        end = "" if self.ended == FOREVER else f" to {self.ended / SECOND:.6f}"
        return f"{self.client}'s {self.verb} of {self.key!r} at {self.began / SECOND:.6f}{end} s"


@dataclass(slots=True, eq=False, kw_only=True)
class Put(Call):
    """A put of a value that no other put of the key has, or a delete if `value` is None.

    `context` is the one that the caller passed, and `returned` the one that it got back. Both are
    opaque. A context that no call has returned, such as `CONCURRENT`, names no value.
    `read_by` is when a write without a context was sent after its read, if that was observed.
    """

    value: bytes | None
    context: bytes | None = None
    returned: bytes | None = None
    ttl_us: int = 0
    was_repeated: bool = False
    read_by: int = FOREVER

    @property
    def verb(self) -> str:
        return "delete" if self.value is None else f"put {self.value[:20]!r}"


@dataclass(slots=True, eq=False, kw_only=True)
class Get(Call):
    """A read. `values` are a key's siblings, or the items of a shared value."""

    values: frozenset[Hashable] = frozenset()
    returned: bytes | None = None
    degraded: bool | None = False


@dataclass(slots=True, eq=False, kw_only=True)
class BackedUp(Get):
    """A backup's read of one key. The backup has reported `missing` nodes as unreadable."""

    missing: int = 0

    @property
    def verb(self) -> str:
        return "copy"


@dataclass(slots=True, eq=False, kw_only=True)
class Change(Call):
    """A change of a shared value. It removes the items that `removes` accepts, then adds some.

    `reads` is False for one that needs no read: it only adds, without a lifetime, and finds room.
    """

    adds: frozenset[Hashable] = frozenset()
    removes: Callable[[Hashable], bool] = frozenset().__contains__
    ttl_us: int = 0
    reads: bool = True


@dataclass(slots=True, eq=False, kw_only=True)
class Lock(Call):
    """An attempt to take a lock. It ends when the lock is granted, with the fencing `number`.

    `held_until` is the last time at which the lock told its holder that it was held, or 0.
    """

    number: int = 0
    held_until: int = 0


@dataclass(slots=True)
class Calls:
    """All calls of a run. Those that fit no list but the last are only checked for an answer."""

    puts: list[Put] = field(default_factory=list)
    gets: list[Get] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)
    shared_reads: list[Get] = field(default_factory=list)
    locks: list[Lock] = field(default_factory=list)
    others: list[Call] = field(default_factory=list)


def by_key[C: Call](calls: Iterable[C]) -> dict[bytes, list[C]]:
    """Group calls by their keys, each group in the order in which they began."""
    found: dict[bytes, list[C]] = {}
    for call in sorted(calls, key=lambda one: one.began):
        found.setdefault(call.key, []).append(call)
    return found
