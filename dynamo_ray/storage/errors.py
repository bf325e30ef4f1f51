"""Exceptions of the storage package."""

from dynamo_ray.errors import reword


class StorageError(Exception):
    """Base class of the storage package's exceptions."""


class UnsafePathError(StorageError, ValueError):
    """A path could lead outside the data directory, or is not a regular file or directory."""


class MissingFileError(StorageError):
    """The requested file does not exist."""


def missing_file(path: str) -> MissingFileError:
    advice = "check whether the file was moved or deleted"
    return reword(MissingFileError(), f"{path} does not exist", advice)


class ReadFailedError(StorageError):
    def __init__(self, path: str, reason: str, advice: str = "check the disk") -> None:
        reword(self, f"cannot read {path} ({reason})", advice)


class OutageError(StorageError):
    """An object store failed or did not answer. The request is safe to repeat."""


# These errors say nothing about a file: it is neither known to be damaged nor to be missing.
UNREADABLE = (ReadFailedError, OutageError)


class WriteFailedError(StorageError):
    """A write failed because the disk is full or faulty. About `written` bytes were written."""

    def __init__(
        self,
        path: str,
        written: int,
        reason: str,
        advice: str = "free some space, or check the disk",
    ) -> None:
        reword(self, f"cannot write {path} ({reason}, after {written} bytes)", advice)
        self.written = written


class SyncFailedError(StorageError):
    """An fsync failed. This is fatal, because the OS may have dropped the unsynced data."""

    def __init__(self, path: str, reason: str) -> None:
        advice = "check the disk and start the node again"
        reword(self, f"fsync of {path} failed ({reason})", advice)


class AppendFailedError(StorageError):
    """An append to the log failed.

    `cut_back` is True if the log is unchanged, and False if part of the write may remain in it.
    """

    def __init__(self, cut_back: bool, reason: str) -> None:
        outcome = "nothing was written" if cut_back else "parts may have been written"
        super().__init__(f"cannot append to the log ({outcome}): {reason}")
        self.cut_back = cut_back


class SnapshotFailedError(StorageError):
    """A snapshot could not be written. The previous snapshot and the log are unchanged."""


class RecordTooLargeError(StorageError, ValueError):
    """A record is too large for a log frame, so nothing was written."""


class MalformedBatchError(StorageError, ValueError):
    """The bytes are not a valid Arrow record batch with the storage schema."""


class DamagedFileError(StorageError):
    """A file does not match its checksum, or has invalid content."""


class DirectoryRefusedError(StorageError):
    """The node cannot use the data directory, and has left it unchanged."""


class ForeignDirectoryError(DirectoryRefusedError):
    """A data directory belongs to another cluster or node, or a folder is not a valid backup."""


class NewerFormatError(DirectoryRefusedError):
    """The directory was written by a newer release, in a format that this release cannot read."""


class DirectoryInUseError(DirectoryRefusedError):
    """The directory cannot be locked, usually because another running process has it open."""


class InUseElsewhereError(DirectoryInUseError):
    """A running process on another machine has the directory."""


class DamagedIdentityError(DirectoryRefusedError):
    """The directory's IDENTITY file is damaged, or is missing although the directory has data."""
