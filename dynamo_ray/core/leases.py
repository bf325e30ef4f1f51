"""The rules of a lease, which keeps a directory to one machine where file locks do not.

A lease is an empty file whose name describes its holder, who renews it by renaming it. Another
machine may remove a name that it has seen for EXPIRY_S. Of a rename and a removal of one name, only
one succeeds, so no two clocks are compared. See the rule one-holder in
docs/internals/invariants.md.
"""

from collections.abc import Iterable
from typing import NamedTuple

PREFIX = "LEASE"
RENEW_S = 3.0
VALID_S = 10.0  # how long the holder may write after the beginning of a renewal
EXPIRY_S = 15.0
# Only one kernel at a time mounts these, so its file locks are the only ones.
LOCAL_FILE_SYSTEMS = frozenset(
    "bcachefs btrfs ext2 ext3 ext4 f2fs jfs overlay ramfs tmpfs xfs zfs".split()
)
LOCAL = "local"


class Holder(NamedTuple):
    """The process that holds a lease, as of one renewal."""

    host: str  # only for messages, as host names change and repeat
    machine: str  # the same for processes that share a loopback address, until a reboot
    locks: str  # the same for processes that are sure to see each other's file locks
    id: str
    renewals: int
    renewed_s: int  # by the holder's wall clock

    def file_name(self, prefix: str = PREFIX) -> str:
        return "_".join(map(str, (prefix, *self)))

    def renewed(self, wall_s: float) -> Holder:
        return self._replace(renewals=self.renewals + 1, renewed_s=int(wall_s))

    def seems_alive(self, wall_s: float, seen_for_s: float) -> bool:
        """Guess whether the holder runs. This compares clocks, so no data may depend on it."""
        return max(wall_s - self.renewed_s, seen_for_s) < EXPIRY_S


def holders_among(names: Iterable[str], prefix: str = PREFIX) -> list[Holder]:
    """Return the holders that these file names describe. Other names are ignored."""
    found = []
    for name in sorted(names):
        match name.split("_"):
            case [_, host, machine, locks, own_id, count, at] if count.isdecimal() & at.isdecimal():
                holder = Holder(host, machine, locks, own_id, int(count), int(at))
                if holder.file_name(prefix) == name:
                    found.append(holder)
    return found


def has_renewed(holder: Holder, earlier: Iterable[Holder]) -> bool:
    """Return whether a holder has renewed its lease since the directory listed `earlier`."""
    counts = [one.renewals for one in earlier if one.id == holder.id]  # a copy may have several
    return bool(counts) and holder.renewals > max(counts)


def has_expired(seen_for_s: float) -> bool:
    return seen_for_s >= EXPIRY_S
