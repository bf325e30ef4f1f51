"""Exit codes, and the mapping from an error to its exit code and message."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import NamedTuple

from dynamo_ray import errors
from dynamo_ray.errors import steps


class Exit(IntEnum):
    """The exit codes of `dynamo-ray`, as documented in docs/reference/cli.md."""

    OK = 0
    FAILED = 1
    USAGE = 2
    NOT_FOUND = 3
    UNAVAILABLE = 4
    UNKNOWN = 5
    CONFLICT = 6
    CANNOT_CONNECT = 7
    REFUSED = 8
    DEGRADED = 9
    NOT_MET = 10
    INTERRUPTED = 130


class ExitStatus(NamedTuple):
    code: Exit
    sentence: str = ""


class CommandError(Exception):
    def __init__(self, code: Exit, sentence: str) -> None:
        super().__init__(sentence)
        self.ending = ExitStatus(code, sentence)


class UsageError(CommandError):
    """Raised for invalid arguments or unusable input. The command exits with code 2."""

    def __init__(self, sentence: str) -> None:
        super().__init__(Exit.USAGE, sentence)


@contextmanager
def explaining(interrupted: str, timed_out: str = "") -> Iterator[None]:
    """Turn Ctrl-C or a timeout in the block into a CommandError with the given advice."""
    try:
        with steps.reported():
            yield
    except KeyboardInterrupt as error:
        raise CommandError(Exit.INTERRUPTED, f"interrupted; {interrupted}") from error
    except TimeoutError as error:
        raise CommandError(Exit.DEGRADED, f"{error}{timed_out and '; '}{timed_out}") from error


def exit_status_of(error: BaseException) -> ExitStatus | None:
    """Return the exit code and message for an error, or None if it is unexpected (a bug)."""
    if isinstance(error, CommandError):
        return error.ending
    # Ctrl-C during class creation (in an import, say) arrives wrapped in a RuntimeError.
    if isinstance(error, KeyboardInterrupt) or isinstance(error.__cause__, KeyboardInterrupt):
        return ExitStatus(Exit.INTERRUPTED, "interrupted")
    if type(error).__module__.partition(".")[0] == "ray":
        first_line = (str(error).strip().splitlines() or [type(error).__name__])[0]
        return ExitStatus(Exit.CANNOT_CONNECT, _with_notes(f"Ray: {first_line}", error))
    code = _code_of(error)
    if code is not None and type(error).__module__ == "builtins" and isinstance(error, OSError):
        return ExitStatus(code, _with_notes(_format_os_error(error), error))
    return None if code is None else ExitStatus(code, _with_notes(str(error), error))


def _with_notes(text: str, error: BaseException) -> str:
    return "; ".join([text, *getattr(error, "__notes__", ())])


def _code_of(error: BaseException) -> Exit | None:
    from dynamo_ray.core.settings import SettingsError
    from dynamo_ray.profiles.lookup import OtherClusterError

    if isinstance(error, errors.OperationTimeoutError):
        # A read that timed out changed nothing, so its outcome is known.
        return Exit.UNKNOWN if error.maybe_applied else Exit.UNAVAILABLE
    codes: tuple[tuple[type[Exception], Exit], ...] = (
        (errors.UnavailableError, Exit.UNAVAILABLE),
        (errors.BackupUnavailableError, Exit.UNAVAILABLE),
        (errors.OverloadedError, Exit.UNAVAILABLE),
        (errors.ConflictError, Exit.CONFLICT),
        (errors.ConditionFailedError, Exit.NOT_MET),
        (errors.LockBusyError, Exit.NOT_MET),
        (errors.LockLostError, Exit.DEGRADED),
        (OtherClusterError, Exit.REFUSED),
        (errors.OtherReleaseError, Exit.REFUSED),
        (errors.ClusterNotFoundError, Exit.CANNOT_CONNECT),
        (errors.AuthenticationError, Exit.CANNOT_CONNECT),
        (errors.ClusterExistsError, Exit.REFUSED),
        (errors.UnsafeChangeError, Exit.REFUSED),
        (errors.DataDirectoryError, Exit.REFUSED),
        (errors.BackupNotFoundError, Exit.NOT_FOUND),
        (errors.BackupRefusedError, Exit.REFUSED),
        (errors.BadRequestError, Exit.USAGE),
        (SettingsError, Exit.USAGE),
        (errors.DynamoError, Exit.FAILED),
        (OSError, Exit.FAILED),
    )
    return next((code for kind, code in codes if isinstance(error, kind)), None)


def _format_os_error(error: OSError) -> str:
    if error.errno == errno.ENOENT and not _cwd_exists():
        return "the current folder was deleted; `cd` to one that exists"
    reason = error.strerror or str(error)
    return reason if error.filename is None else f"{reason}: {os.fsdecode(error.filename)}"


def _cwd_exists() -> bool:
    try:
        return bool(os.getcwd())
    except FileNotFoundError:
        return False
