"""Feature levels, which let members of different releases work together during an upgrade.

Each member publishes its level in its membership record, and a new feature is enabled only when all
nodes have its level. Otherwise a member could receive requests that it does not understand, or
write files that its old release cannot read after a rollback.
"""

# A release gets a new level only if it adds such a feature. Older members reject records with extra
# fields, so the level is stored in the upper 32 bits of the record's revision number. Members of
# the earliest releases publish no level, so theirs is inferred from their reply to a status
# request.

from collections.abc import Iterable, Mapping
from enum import IntEnum

from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.ring import NodeId
from dynamo_ray.core.release import PROTOCOL

REVISIONS = 1 << 32
CONFIG_UNIT = 1 << 20  # bits 20 to 31 of a node's revision number hold its config's revision


class Level(IntEnum):
    """The protocol versions ("feature levels"), oldest first. Each adds features to the last."""

    FIRST = 1
    """The messages and formats of release 0.1."""
    DELTAS = 2
    """Log records may hold a delta instead of a whole state (since release 0.2)."""
    EXACT = 3
    """Exact keys are supported (since release 0.3)."""
    PUBLISHED = 4
    """Members publish their level."""
    ENDS = 5
    """Puts may carry an absolute expiry time (since release 0.6)."""
    QUORUM_READS = 6
    """Nodes answer a coordinator's quorum reads of exact keys (since release 0.7)."""
    REDIS = 7
    """Nodes run the operations on exact keys that Redis commands need (since release 0.7)."""
    MORE_EXACT = 8
    """More operations on exact keys, such as renewals and waits (since release 0.7)."""
    CUTOFFS = 9
    """Tombstones of exact keys are removed while an owner is down (since release 0.7)."""
    BULK_ROUNDS = 10
    """Owners accept all exact writes of a request in one Paxos round (since release 0.7)."""
    EARLY_REMOVAL = 11
    """Nodes compare clocks, recognise old disks, and remove dead keys early (since release 0.7)."""
    BLOCKS = 12
    """Nodes compare fingerprints, and exchange what differs in blocks (since release 0.7)."""
    SURVIVORS = 13
    """Owners report what a put without a context has not replaced (since release 0.8)."""
    DIGESTS = 14
    """Nodes omit the large values that a coordinator does not need (since release 0.8)."""
    DRAINED = 15
    """Nodes name the partitions that they hold, or publish being empty (since release 0.9)."""


LATEST = PROTOCOL
FIRST_REVISION = PROTOCOL * REVISIONS
"""The initial revision of a membership record. Its upper 32 bits hold this release's level."""


def published_level(record: MemberRecord) -> int:
    return record.revision // REVISIONS


def all_speak(protocol: int, view: View) -> bool:
    """Return whether all members speak `protocol`, so that its new messages may be sent."""
    published = (published_level(one) for one in view.records.values() if one.host)
    return min(published, default=0) >= protocol


def config_bits(config_revision: int) -> int:
    """Encode a config revision number as a bit field, for publishing in a membership record."""
    return config_revision * CONFIG_UNIT % REVISIONS


def published_configs(nodes: Iterable[MemberRecord]) -> set[int]:
    """Return the distinct revisions of the cluster config that these nodes publish."""
    return {config_bits(one.revision // CONFIG_UNIT) for one in nodes}


def agree_on_other_config(nodes: Iterable[MemberRecord], config_revision: int) -> bool:
    """Return whether all `nodes` agree on a config revision that differs from the given one."""
    published = published_configs(nodes)
    return len(published) == 1 and config_bits(config_revision) not in published


def level_from_status(status: Mapping[str, object]) -> int:
    if "exact" in status:
        return Level.EXACT
    return Level.DELTAS if "lane" in status else Level.FIRST


class Levels:
    """Tracks which features each storage node's release supports (its feature level)."""

    def __init__(self) -> None:
        self._from_status: dict[NodeId, dict[bytes, int]] = {}  # for one incarnation each
        # Requests and ticks ask for levels, so they are grouped only when the records change.
        self._records: object = None
        self._groups: dict[int, list[MemberRecord]] = {}

    def without_level(self, view: View) -> list[MemberRecord]:
        return list(self._by_level(view).get(0, ()))

    def on_status(self, record: MemberRecord, status: Mapping[str, object]) -> None:
        self._from_status[record.member] = {record.incarnation: level_from_status(status)}
        self._records = None

    def all_support(self, level: int, view: View, nodes: Iterable[NodeId]) -> bool:
        groups = (group for theirs, group in self._by_level(view).items() if theirs >= level)
        return {one.member for group in groups for one in group}.issuperset(nodes)

    def members_below(self, level: int, view: View) -> list[str]:
        """Return the names of the nodes known to run a release too old for feature `level`."""
        groups = (group for theirs, group in self._by_level(view).items() if 0 < theirs < level)
        return sorted(one.name for group in groups for one in group)

    def _by_level(self, view: View) -> dict[int, list[MemberRecord]]:
        if view.records is not self._records:
            self._records, self._groups = view.records, {}
            for record in view.nodes().values():
                inferred = self._from_status.get(record.member, {}).get(record.incarnation, 0)
                self._groups.setdefault(published_level(record) or inferred, []).append(record)
        return self._groups
