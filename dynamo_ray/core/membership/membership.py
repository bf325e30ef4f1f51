"""The view: one member's knowledge of all members, and who owns each slot (partition replica).

    part               content                                     written by
    records            each member's address, zone and so on       the member itself
    slots              the owners of slots that have moved         the slot's current owner
    transfer_requests  which slots should move, and to which node  an operator's command
    removals           the nodes that were removed or replaced     an operator's command

Views are merged entry by entry: a newer membership record replaces an older one, a slot entry with
a higher generation replaces one with a lower, and the removal of a node is final. The order of
merges does not matter, so all members converge without a central service.
"""

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from math import isfinite
from typing import Any, NamedTuple

NODE_ROLE, COORDINATOR_ROLE = "node", "coordinator"
# A transfer increments a slot's generation by one. A node that inherits a slot may not know the
# latest generation, so it jumps to the next multiple of GENERATION_JUMP, which exceeds any earlier
# owner's.
GENERATION_JUMP = 1 << 32
ID_BYTES = 8
Key = tuple[str, bytes | str]


@dataclass(frozen=True, slots=True, order=True)
class MemberRecord:
    """A membership record: the address, zone and other data that a member publishes about itself.

    Of two records of the same member, the one with the greater (incarnation, revision) is newer.
    """

    # Storage nodes are identified by their id, `member`. Coordinators are identified by name,
    # because they get a new random id on every restart.

    incarnation: bytes
    revision: int
    member: bytes
    role: str
    name: str
    host: str
    port: int
    zone: str = ""
    weight: float = 1.0
    machine: str = ""

    @property
    def key(self) -> Key:
        return self.role, self.member if self.role == NODE_ROLE else self.name

    def to_row(self) -> list[Any]:
        # The cluster config may store the weight as an int. Convert it so that all members' rows
        # match.
        where = [self.name, self.host, self.port, self.zone, float(self.weight), self.machine]
        return [self.incarnation, self.revision, self.member, self.role, *where]


class Slot(NamedTuple):
    """The membership view's entry for the current owner of one replica of a partition."""

    generation: int
    owner: bytes

    @property
    def is_inherited(self) -> bool:
        return self.generation > 0 and self.generation % GENERATION_JUMP == 0


class TransferRequest(NamedTuple):
    """An operator's request to move a slot (one replica of a partition) to the node `target`.

    `generation` is the version of the slot's ownership when the request was made. The request
    lapses once that changes. Of two requests for a slot, the later timestamp (`stamp`) wins.
    """

    generation: int
    stamp: bytes
    target: bytes


@dataclass(frozen=True, slots=True)
class View:
    records: Mapping[Key, MemberRecord] = field(default_factory=dict)
    slots: Mapping[int, Slot] = field(default_factory=dict)
    transfer_requests: Mapping[int, TransferRequest] = field(default_factory=dict)
    removals: Mapping[bytes, bytes] = field(default_factory=dict)
    """Maps each node that has left to its replacement, or to b"" if it was removed."""

    def with_records(self, records: Iterable[MemberRecord]) -> View:
        latest: dict[Key, MemberRecord] = {}
        for record in records:
            latest[record.key] = max(record, latest.get(record.key, record))
        return merge_views(self, View(latest))

    def nodes(self) -> dict[bytes, MemberRecord]:
        """Return the storage nodes by id, without those that were removed or replaced."""
        return {f.member: f for f in self.records.values() if f.role == NODE_ROLE}

    def coordinators(self) -> list[MemberRecord]:
        found = (f for f in self.records.values() if f.role == COORDINATOR_ROLE)
        return sorted(found, key=lambda record: record.name)

    def includes(self, other: View) -> bool:
        """Return whether this view has every entry of `other`, in O(size of `other`) time."""
        return (
            other.slots.items() <= self.slots.items()
            and other.records.items() <= self.records.items()
            and other.transfer_requests.items() <= self.transfer_requests.items()
            and other.removals.items() <= self.removals.items()
        )

    def generation(self, slot: int) -> int:
        held = self.slots.get(slot)
        return held.generation if held is not None else 0

    def to_rows(self) -> list[Any]:
        """Serialise the view as four lists: members, replica owners, pending moves and removals."""
        return [
            [record.to_row() for _, record in sorted(self.records.items())],
            [[slot, *held] for slot, held in sorted(self.slots.items())],
            [[slot, *request] for slot, request in sorted(self.transfer_requests.items())],
            [list(end) for end in sorted(self.removals.items())],
        ]


def merge_views(a: View, b: View) -> View:
    """Return the merge of two views, which is `a` itself if `b` adds nothing.

    The unchanged parts of `a` are reused, not copied.
    """
    slots = _greater(a.slots, b.slots)
    removals = _lower(a.removals, b.removals)
    requests = _greater(a.transfer_requests, b.transfer_requests)
    lapsed = {
        slot
        for slot, request in requests.items()
        if slot in slots and request.generation < slots[slot].generation
    }
    transfer_requests = _without(requests, lapsed)
    records = _greater(a.records, b.records)
    records = _without(records, records.keys() & {(NODE_ROLE, node) for node in removals})
    parts = records, slots, transfer_requests, removals
    # Tuples compare their items by identity first, so unchanged parts cost nothing.
    return a if parts == (a.records, a.slots, a.transfer_requests, a.removals) else View(*parts)


def _without[K, V: ("MemberRecord", "Slot", "TransferRequest")](
    entries: Mapping[K, V], keys: Set[K]
) -> Mapping[K, V]:
    return {key: one for key, one in entries.items() if key not in keys} if keys else entries


def _greater[K, V: ("MemberRecord", "Slot", "TransferRequest")](
    a: Mapping[K, V], b: Mapping[K, V]
) -> Mapping[K, V]:
    newer = {key: one for key, one in b.items() if (held := a.get(key)) is None or one > held}
    return {**a, **newer} if newer else a


def _lower(a: Mapping[bytes, bytes], b: Mapping[bytes, bytes]) -> Mapping[bytes, bytes]:
    newer = {node: by for node, by in b.items() if (held := a.get(node)) is None or by < held}
    return {**a, **newer} if newer else a


def view_from(rows: Iterable[Any]) -> View:
    """Build a View from the output of `to_rows`. Raises ValueError or TypeError if invalid."""
    records, slots, transfer_requests, removals = list(rows) or ([], [], [], [])
    view = View(
        {},
        {_number(slot): Slot(_number(number), _id(owner)) for slot, number, owner in slots},
        {
            _number(slot): TransferRequest(_number(number), _bytes(stamp), _id(target))
            for slot, number, stamp, target in transfer_requests
        },
        {_id(node): _bytes(by) for node, by in removals},
    )
    return merge_views(view, View().with_records(map(_record, records)))


def _record(row: Iterable[Any]) -> MemberRecord:
    incarnation, revision, member, role, name, host, port, zone, weight, machine = row
    if role not in (NODE_ROLE, COORDINATOR_ROLE) or not 0 < port < 65_536:
        raise ValueError(
            f"internal error: a membership view gives member {name!r} the role {role!r} and port"
            f" {port!r}; expected the role 'node' or 'coordinator' and a port from 1 to 65535"
        )
    if not isinstance(weight, float | int) or not (isfinite(weight) and weight >= 0):
        raise ValueError(
            f"internal error: a membership view gives member {name!r} the weight {weight!r};"
            " expected a finite number >= 0"
        )
    return MemberRecord(
        _bytes(incarnation),
        _number(revision),
        _bytes(member),
        role,
        str(name),
        str(host),
        port,
        str(zone),
        float(weight),
        str(machine),
    )


def _number(raw: object) -> int:
    if type(raw) is not int or raw < 0:
        raise ValueError(
            f"internal error: a membership view has {raw!r} as a slot number, generation or"
            " revision; expected an integer >= 0"
        )
    return raw


def _bytes(raw: object) -> bytes:
    if not isinstance(raw, bytes):
        raise ValueError(
            f"internal error: a membership view has {raw!r} as an id or timestamp; expected bytes"
        )
    return raw


def _id(raw: object) -> bytes:
    node = _bytes(raw)
    if len(node) != ID_BYTES:
        raise ValueError(
            f"internal error: a membership view has a node id of {len(node)} bytes; expected"
            f" {ID_BYTES}"
        )
    return node
