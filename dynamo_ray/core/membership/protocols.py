"""Reads a member's protocol and the revision of its config from its membership record.

During a rolling upgrade, a new message may be sent only once `all_speak` its protocol. The same
holds for a new format on disk, which the earlier release could not read after a rollback.
"""

from collections.abc import Iterable

from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.release import PROTOCOL

REVISIONS = 1 << 32
CONFIG_UNIT = 1 << 20  # bits 20 to 31 of a node's revision number hold its config's revision


FIRST_REVISION = PROTOCOL * REVISIONS
"""The first revision of a membership record. Its upper 32 bits hold this release's protocol."""


def published_protocol(record: MemberRecord) -> int:
    return record.revision // REVISIONS


def all_speak(protocol: int, view: View) -> bool:
    """Return whether all members in `view` speak `protocol`, and so know its new messages."""
    published = (published_protocol(one) for one in view.records.values() if one.host)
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
