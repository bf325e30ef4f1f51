"""The exceptions that dynamo_ray raises.

All derive from DynamoError, and most also from the matching built-in exception, such as
TimeoutError, ConnectionError, ValueError or TypeError. An error's `retryable` is True if the same
call may succeed later. A timeout's `maybe_applied` is True if the write may have taken effect;
repeating the `put` or `delete` then makes a second, independent write. If an operation of several
steps fails midway, its error lists those that are already done.
"""

import re
import reprlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from dynamo_ray.uris import masked

# Matches the decimal values that `exact.add` can increment.
NUMBER = re.compile(rb"-?[0-9]{1,19}")


class DynamoError(Exception):
    """The base class of all errors. `retryable` is True if the same call may succeed later."""

    retryable = False

    def __reduce__(self) -> tuple[Any, ...]:
        # Makes errors picklable, whatever arguments their constructors take.
        return _rebuild, (type(self), self.args, dict(self.__dict__))


def _rebuild(cls: type[DynamoError], args: tuple[Any, ...], state: dict[str, Any]) -> DynamoError:
    error = cls.__new__(cls)
    error.args = args
    error.__dict__.update(state)
    return error


def parts_of(error: BaseException) -> tuple[str, str]:
    """Return what an error says has happened, and its advice, without a claim about the outcome.

    If the error was made from a single text, all of that counts as the first part.
    """
    return vars(error).get("_parts") or (str(error), "")


def reword[E: BaseException](error: E, happened: str, advice: str = "", details: str = "") -> E:
    """Give an error the message of these parts, and return it. `parts_of` omits the `details`."""
    first = f"{happened} ({details})" if details else happened
    error.args = (f"{first}; {advice}" if advice else first,)
    vars(error)["_parts"] = happened, advice
    return error


class UnavailableError(DynamoError, ConnectionError):
    """A request was not applied: it needs `required` nodes, but only `alive` were reachable."""

    retryable = True

    def __init__(self, required: int, alive: int, text: str = "") -> None:
        reason = text or f"{required} nodes are needed but only {alive} can be reached"
        super().__init__(f"{reason}; nothing was applied, try again later")
        self._parts = reason, "try again later"
        self.required = required
        self.alive = alive


class StepFailedError(UnavailableError):
    """A step of starting, changing or deleting a cluster failed at a member, a machine or Ray.

    It or earlier steps may have taken effect, which the message then says.
    """

    def __init__(self, text: str, required: int = 1, alive: int = 0) -> None:
        super().__init__(required, alive)
        reword(self, text)


class ClusterFullError(UnavailableError):
    """A write was rejected because the nodes are out of memory.

    Reads, deletes, and writes that do not make a value longer still succeed.
    """

    retryable = False

    def __init__(self, required: int, alive: int, text: str = "") -> None:
        super().__init__(required, alive, text)
        reason, _, advice = (text or "the nodes' memory is full").partition("; ")
        advice = advice or (
            "delete keys (`dynamo-ray usage` shows which take the memory), or make room as"
            " `dynamo-ray status` advises"
        )
        self.args = (f"{reason}; nothing was applied: {advice}",)
        self._parts = reason, advice


class RestoreStoppedError(UnavailableError):
    """A restore stopped because too few owners accepted some keys. Restored keys are kept."""

    def __init__(self, required: int, alive: int, behind: Sequence[str]) -> None:
        super().__init__(required, alive)
        reason = (
            f"the restore stopped: some keys reached only {alive} of the {required} required owners"
            f" ({', '.join(behind)} failed)"
        )
        reword(self, reason, "retry later")


class UnsafeChangeError(DynamoError):
    """A membership change was refused, because it would move under-replicated partitions.

    `partitions` lists those partitions. `least` is the number of live replicas required.
    """

    def __init__(self, partitions: Sequence[int], least: int, absent: Sequence[str] = ()) -> None:
        some = ", ".join(map(str, partitions[:5])) + (", …" if len(partitions) > 5 else "")
        super().__init__(
            f"{len(partitions)} partitions ({some}) have fewer than {least} living copies; first"
            f" bring back {', '.join(absent) or 'their nodes'}; if they are lost for good,"
            " `dynamo-ray status` says what to do"
        )
        self.partitions = tuple(partitions)
        self.least = least


class OperationTimeoutError(DynamoError, TimeoutError):
    """An operation timed out. If `maybe_applied` is True, the write may still take effect.

    `received` of the `required` replies had arrived. Both are 0 if that is unknown.
    """

    retryable = True

    def __init__(
        self, required: int, received: int, maybe_applied: bool, text: str = "", advice: str = ""
    ) -> None:
        next_step = (
            advice or "the write may have been applied; read the key, or repeat the call"
            if maybe_applied
            else "nothing was changed; repeat the call"
        )
        reason = text or f"timed out with {received} of {required} required replies"
        super().__init__(f"{reason}; {next_step}")
        self._parts = reason, next_step if maybe_applied else "repeat the call"
        self.required = required
        self.received = received
        self.maybe_applied = maybe_applied


class ConflictError(DynamoError, ValueError):
    """A single value was requested, but the key has several concurrent values (`siblings`)."""

    def __init__(self, siblings: Sequence[Any], key: bytes | None = None) -> None:
        name = "the key" if key is None else f"the key {key[:100]!r}"
        super().__init__(
            f"{name} has {len(siblings)} concurrent values; read .values or pass a resolver"
        )
        self.siblings = tuple(siblings)
        self.key = key


class ConditionFailedError(DynamoError):
    """A conditional write to an exact key was rejected because its condition was false.

    `version` is the key's current version number, or 0 if the key does not exist. `value` is its
    value, or None if it does not exist. `value` may also be None after a multi-key call, or if
    another write has replaced the value in the meantime. `expected` is the required version.
    """

    def __init__(
        self,
        version: int,
        value: Any,
        expected: int | None = None,
        key: str | bytes | None = None,
    ) -> None:
        start = repr(value[:30]) if isinstance(value, bytes) else shown(value)
        held = "" if value is None else f": {start}"
        if version and not expected:
            problem = f"exists already{held} (version {version}); nothing was changed"
        else:
            held = (
                f"holds version {version}, not version {expected}{held}"
                if version
                else "does not exist"
            )
            problem = f"{held}; nothing was changed: read the key again before you retry"
        super().__init__(f"{_named(key)} {problem}")
        self.version = version
        self.value: Any = value  # a client with a codec decodes it
        self.expected = expected
        self.key = key


class NotANumberError(DynamoError, ValueError):
    """`exact.add` failed: the key's value is not a decimal number, or the sum exceeds 64 bits.

    The key is unchanged. `version` and `value` are its current version number and value.
    """

    def __init__(self, version: int, value: bytes | None, key: str | bytes | None = None) -> None:
        if value is not None and NUMBER.fullmatch(value):
            problem = f"holds {value.decode()}, and the sum would not fit in 64 bits"
            advice = "store a smaller number first"
        else:
            problem = "holds no number" + ("" if value is None else f": {value[:30]!r}")
            advice = "store a decimal number first, or delete the key"
        super().__init__(f"{_named(key)} {problem}; nothing was changed: {advice}")
        self.version = version
        self.value = value
        self.key = key


class LockBusyError(DynamoError, TimeoutError):
    """A lock could not be acquired in time. `holder` identifies its current holder."""

    retryable = True

    def __init__(self, key: bytes, holder: bytes) -> None:
        super().__init__(
            f"the lock {_named(key)} is held by {_named(holder)};"
            " try again later, pass a longer wait_s, or choose another key if this one holds data"
        )
        self.key = key
        self.holder = holder


class LockLostError(DynamoError):
    """A lock was lost. `reason` says how, and `holder` names the next holder if that is known."""

    def __init__(self, key: bytes, reason: str, holder: bytes | None = None) -> None:
        super().__init__(
            f"the lock {_named(key)} is lost ({reason});"
            " check the work that was done under it, and take the lock again"
        )
        self.key = key
        self.reason = reason
        self.holder = holder


class DecodeError(DynamoError, ValueError):
    """The value of `key` is not in the format of the codec called `codec`."""

    def __init__(self, key: str | bytes, codec: str, problem: str) -> None:
        super().__init__(f'codec "{codec}" cannot decode {_named(key)}: {problem}')
        self.key = key
        self.codec = codec


def _named(key: str | bytes | None) -> str:
    if isinstance(key, bytes):
        with suppress(UnicodeDecodeError):
            key = key.decode()
    return "the key" if key is None else repr(key[:100])


class InvalidContextError(DynamoError, ValueError):
    """The context passed to a write is malformed or was not issued by this cluster for this key."""

    def __init__(self, text: str = "") -> None:
        super().__init__(
            text or "this cluster did not issue the context for this key; read the key again"
        )


def _how_to_allow(limit: str, size: int) -> str:
    from dynamo_ray.core.setting_changes import how_to_allow  # keeps this module quick to import

    return how_to_allow(limit, size)


class KeyTooLargeError(DynamoError, ValueError):
    """The key is empty, or its `size` in bytes exceeds the `limit` of the cluster."""

    def __init__(self, limit: int, size: int) -> None:
        advice = f"; {_how_to_allow('key_bytes', size)}" if size else ""
        super().__init__(
            f"the key has {size} bytes, but must have between 1 and {limit} bytes{advice}"
        )
        self.limit = limit
        self.size = size


class ValueTooLargeError(DynamoError, ValueError):
    """The value's `size` in bytes exceeds the `limit` of the cluster."""

    def __init__(self, limit: int, size: int) -> None:
        super().__init__(
            f"the value has {size:,} bytes but the limit is {limit:,};"
            f" {_how_to_allow('value_bytes', size)}"
        )
        self.limit = limit
        self.size = size


class TooManySiblingsError(DynamoError, ValueError):
    """A write was rejected because the key's siblings would be too many or too large in total.

    `limit` is the maximum total size in bytes. `siblings` is the maximum count, or 0 for no limit.
    """

    def __init__(self, limit: int, siblings: int = 0) -> None:
        most = f"{siblings:,} versions or {limit:,} bytes" if siblings else f"{limit:,} bytes"
        super().__init__(
            f"the key's concurrent values would exceed {most}; read it and write one back with its"
            " context, or raise limits.siblings or limits.sibling_bytes; see `dynamo-ray usage`"
        )
        self.limit = limit
        self.siblings = siblings


class OverloadedError(DynamoError):
    """The operation was not applied because of overload. Try again in `retry_after_s` seconds."""

    retryable = True

    def __init__(self, retry_after_s: float, text: str = "") -> None:
        reason = text or "the cluster has too many requests in flight"
        advice = f"try again in {retry_after_s:g} s (`dynamo-ray activity` shows who calls)"
        reword(self, reason, advice)
        self.retry_after_s = retry_after_s


class BadRequestError(DynamoError, ValueError):
    """The request is invalid, for example because R or W exceeds N or it has too many keys."""


class WrongTypeError(BadRequestError, TypeError):
    """An argument has the wrong type. In a multi-key call, only the affected key fails."""


class ReadOnlyTokenError(BadRequestError):
    """A client with the read-only token tried to change something. Nothing was changed."""


class AnswerTooLongError(BadRequestError):
    """The reply to a multi-key request is too large to send. The client retries with fewer keys."""

    def __init__(self) -> None:
        super().__init__("the reply exceeds the maximum frame size; request fewer keys at a time")


class ClusterNotFoundError(DynamoError, ConnectionError):
    """No cluster was found under the given name or at the given address."""


class ClusterBusyError(ClusterNotFoundError):
    """Something listens at the cluster's address, but has not let the client in within its time."""

    retryable = True


class ClusterExistsError(DynamoError, ValueError):
    """A cluster with the given name is already running."""


class AuthenticationError(DynamoError, ConnectionError):
    """The token or the secret does not belong to this cluster."""


class OtherReleaseError(AuthenticationError):
    """The cluster runs a release of dynamo_ray that cannot work with this program's."""


class DataDirectoryError(DynamoError, ValueError):
    """A data directory is unusable: damaged, in use, in a newer format, or another cluster's."""


class BackupError(DynamoError):
    """A backup could not be written or read, for instance because a disk is full."""


class BackupNotFoundError(BackupError):
    """No backup exists with the given name or at the given location."""


class BackupUnavailableError(BackupError):
    """The object store of a backup is unavailable. This says nothing about the backup itself."""

    retryable = True


class BackupRefusedError(BackupError, ValueError):
    """A backup was rejected because it is incomplete, damaged, too new, or not a backup at all.

    `damaged` maps the name of each damaged file to a description of the damage.
    """

    def __init__(self, text: str, damaged: Mapping[str, str] | None = None) -> None:
        super().__init__(text)
        self.damaged = dict(damaged or {})


class ClosedError(DynamoError, ConnectionError):
    """An operation failed because the client has been closed."""


class BatchError(DynamoError):
    """A multi-key call failed for some of its keys.

    `failures` maps each failed key to its error, and `results` maps each other key to its result.
    """

    def __init__(
        self,
        failures: Mapping[Any, DynamoError],
        results: Mapping[Any, Any] | None = None,
        text: str = "",
    ) -> None:
        self.failures = dict(failures)
        self.results = dict(results or {})
        self.retryable = all(error.retryable for error in self.failures.values())
        first = next(iter(self.failures.values()), None)
        total = len(self.failures) + len(self.results)
        super().__init__(
            f"{text or f'{len(self.failures)} of {total} keys failed'}; first error: {first}"
        )


def shown(given: object) -> str:
    """Return a short one-line `repr` of a wrong argument, however large or deeply nested it is."""
    try:
        return " ".join(_SHORT.repr(given).split())
    except ValueError:  # Python refuses to convert an int of thousands of digits
        return f"a huge {type(given).__name__}"


class _MaskingRepr(reprlib.Repr):
    def repr_str(self, x: str, level: int) -> str:
        return super().repr_str(masked(x), level)

    def repr_instance(self, x: Any, level: int) -> str:
        return masked(super().repr_instance(x, level))


_SHORT = _MaskingRepr()
_SHORT.maxlevel, _SHORT.maxstring, _SHORT.maxother = 2, 200, 200
