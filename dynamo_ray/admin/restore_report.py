"""The report of a restore: how many keys have the backup's value, and how many do not."""

from dataclasses import asdict, dataclass, field
from enum import StrEnum, auto
from typing import Any

from dynamo_ray.admin.backup_settings import LackingSettings, settings_advice
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.storage.archive import Backup

NO_EXACT_KEYS = (
    "the backup has no exact keys, so those in the cluster are not taken back; if they are part of"
    " the mistake, use a backup that has them"
)


def lacking_in(backup: Backup) -> str:
    """Return a sentence on the data that a backup may lack, or "" if it is complete."""
    gaps = [backup.lacking] if backup.lacking else []
    if backup.exact_skipped:
        gaps.append("was made without exact keys, so those are not restored")
    what = ", and ".join(gaps)
    return what and f"the backup {what}; if you need them, use another backup"


def note_on_other_cluster(backup: Backup) -> str:
    """Return what to know about a restore into a cluster other than the backup's."""
    note = "the backup is of another cluster, so programs need this one's name and token"
    if not backup.settings:
        note += (
            f"; release {backup.origin.version} recorded only n, r and w, so compare the other"
            " settings and the Redis port yourself"
        )
    return note


class Outcome(StrEnum):
    """The outcome of restoring one key. RestoreCounts has a counter for each outcome."""

    RESTORED = auto()
    OVERWRITTEN = auto()
    PRESENT = auto()
    STAY_DELETED = auto()
    KEEP_NEWER = auto()
    MERGED = auto()
    DELETED = auto()
    WITHOUT_VALUE = auto()
    ONLY_IN_CLUSTER = auto()


@dataclass(slots=True)
class RestoreCounts:
    """The number of keys with each outcome of a restore. A dry run gives predicted numbers."""

    restored: int = 0
    """Keys that got the backup's value, and had none or an older one."""
    overwritten: int = 0
    """Keys that got the backup's value in place of another one. Only with `overwrite`."""
    present: int = 0
    """Keys that had the backup's value already."""
    stay_deleted: int = 0
    """Keys deleted or expired since the backup, which stay absent. Never with `overwrite`."""
    keep_newer: int = 0
    """Keys changed since the backup, which keep their value. Never with `overwrite`."""
    merged: int = 0
    """Keys that now have both the backup's value and their own. Never with `overwrite`."""
    deleted: int = 0
    """Keys deleted by a newer tombstone in the backup, or as parts of an overwritten object."""
    without_value: int = 0
    """Keys for which the backup has only a tombstone or an expired value."""
    only_in_cluster: int = 0
    """Keys that keep a value because the backup has none. Counted only with `overwrite`."""

    @property
    def not_restored(self) -> int:
        """The number of keys that the restore leaves different from the backup."""
        return self.stay_deleted + self.keep_newer + self.merged

    def add(self, outcome: Outcome, count: int = 1) -> None:
        setattr(self, outcome, getattr(self, outcome) + count)


@dataclass(slots=True)
class DryRunCounts:
    """A dry run's counts of backed-up keys, by how each compares with the cluster's copy."""

    new: int = 0
    newer_in_backup: int = 0
    concurrent: int = 0
    covered: int = 0  # the cluster has the same state or a newer one

    def count(self, held: bytes | None, state: bytes) -> None:
        merged = state if held is None else merge(held, state)
        if held is None:
            self.new += 1
        elif merged == held:
            self.covered += 1
        elif merged == state:
            self.newer_in_backup += 1
        else:
            self.concurrent += 1


# Programs compare results with ones that they construct, so later fields are not compared.
@dataclass(slots=True)
class ExactRestoreResult:
    """The part of a RestoreResult that is about exact (linearizable) keys."""

    keys: int = 0
    written: int = 0
    comparison: DryRunCounts | None = None
    counts: RestoreCounts = field(default_factory=RestoreCounts, compare=False)
    locks: int = field(default=0, compare=False)
    """Keys left alone, and not in `counts`, because the backup or the cluster has a lock there."""
    lock_keys: list[str] = field(default_factory=list, compare=False)
    """The first few of those keys."""
    expired: int = field(default=0, compare=False)
    """Keys that are absent, and not restored because their lifetime in the backup has ended."""
    revived: int = field(default=0, compare=False)
    """Always 0, because a merge that could bring back a deleted key is refused."""
    replaced: int = field(default=0, compare=False)
    """Always 0, because a merge that could replace a newer value is refused."""

    def count(self, held: int, version: int) -> None:
        comparison = self.comparison = self.comparison or DryRunCounts()
        comparison.new += not held
        comparison.newer_in_backup += 0 < held < version
        comparison.covered += held >= version


@dataclass(slots=True)
class RestoreResult:
    """The report of a restore or of its dry run. Its `advice()` says what was not restored."""

    keys: int
    """The number of the backup's ordinary keys that were selected, including shared values."""
    behind: list[str]
    """The owners that did not receive all of their keys."""
    comparison: DryRunCounts | None = None
    """Set only by a dry run."""
    exact: ExactRestoreResult | None = None
    """None if the backup has no exact keys."""
    ordinary: RestoreCounts = field(default_factory=RestoreCounts, compare=False)
    shared: RestoreCounts = field(default_factory=RestoreCounts, compare=False)
    lacking: str = field(default="", compare=False)
    """A warning if the backup may lack exact keys, which no count includes. Otherwise empty."""
    not_raised: list[str] = field(default_factory=list, compare=False)
    """The nodes that may still give out version numbers which the backup's cluster has used."""
    cluster: str = field(default="", compare=False)
    """The name of the cluster that was restored into."""
    only_missing: bool = field(default=False, compare=False)
    """Whether the restore was limited to missing keys."""
    lacking_settings: LackingSettings = field(default_factory=dict, compare=False)
    """The settings of the backup's cluster that this one lacks, with `original` and `target`."""
    note: str = field(default="", compare=False)
    """The other differences, if the backup is of another cluster. Otherwise empty."""

    @property
    def selected(self) -> int:
        """The number of the backup's keys, of all kinds, that match the restore's `prefix`."""
        return self.keys + (self.exact.keys if self.exact else 0)

    @property
    def not_restored(self) -> int:
        """The number of backed-up keys, of all types, that still differ from the backup."""
        exact = self.exact.counts.not_restored if self.exact else 0
        return self.ordinary.not_restored + self.shared.not_restored + exact

    def advice(self, option: str = "overwrite=True", for_missing: str = "only_missing=True") -> str:
        """Describe what needs attention ("" if nothing), suggesting the options that would help."""
        exact = self.exact or ExactRestoreResult()
        has_deleted = any(one.stay_deleted for one in (self.ordinary, self.shared, exact.counts))
        undelete = f" to bring back only deleted keys, restore with {for_missing};" * has_deleted
        sentences = [
            self.not_restored
            and not self.only_missing
            and f"a restore keeps later changes, so it leaves {counted(self.not_restored)}"
            f" different from the backup;{undelete} to undo all changes, restore with {option}",
            settings_advice(self.lacking_settings, self.cluster),
            self.lacking,
            exact.locks
            and f"the restore leaves out {counted(exact.locks, 'exact key')} with a lock's value,"
            f" such as {', '.join(map(repr, exact.lock_keys))}; write again any that is no lock",
            exact.expired
            and f"the restore leaves out {counted(exact.expired, 'exact key')} whose lifetime has"
            " ended since the backup; if they were renewed, use a later backup",
            self.not_raised
            and f"fencing numbers may repeat, because {', '.join(self.not_raised)} did not raise"
            " them; if you use locks, restore again once all nodes are healthy",
        ]
        return ". Also, ".join(str(one) for one in sentences if one)

    def to_dict(self) -> dict[str, Any]:
        """Return the report as plain values, for JSON."""
        return {**asdict(self), "not_restored": self.not_restored}


def counted(count: int, noun: str = "key") -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"
