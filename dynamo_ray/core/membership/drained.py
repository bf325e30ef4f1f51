"""The phase that a node publishes, so that others need not wait for it once it is drained.

The phase is in the lowest bits of the revision of the node's membership record.
core/tombstones/emptying.py decides when it changes.
"""

from dataclasses import replace
from enum import IntEnum

from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.protocols import published_protocol

PHASES = 4
PHASES_PROTOCOL = 15  # in a stored record of a lower protocol, those bits mean nothing


class Phase(IntEnum):
    OPEN = 0
    CLOSED = 2  # it takes no copy of any key
    EMPTY = 3  # and it holds none


def phase_in(record: MemberRecord | None) -> Phase:
    if record is None or published_protocol(record) < PHASES_PROTOCOL:
        return Phase.OPEN
    bits = record.revision % PHASES
    return Phase(bits) if bits >= Phase.CLOSED else Phase.OPEN


def with_phase(record: MemberRecord, phase: Phase) -> MemberRecord:
    """Return the next revision of `record`, in the given phase."""
    return replace(record, revision=(record.revision // PHASES + 1) * PHASES + phase)


def phase_after(record: MemberRecord | None) -> Phase:
    """Return a node's phase after a restart or a change of weight, given its last record."""
    return min(phase_in(record), Phase.CLOSED)


def record_id(record: MemberRecord) -> bytes:
    return record.member + record.incarnation + record.revision.to_bytes(8, "big")


def record_ids(view: View) -> set[bytes]:
    return set(map(record_id, view.nodes().values()))
