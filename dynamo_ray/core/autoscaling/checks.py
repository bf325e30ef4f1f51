"""The safety checks before a lost node is replaced automatically.

Each check returns why the node must not be replaced now, or "" if it may be.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.protocols import published_protocol
from dynamo_ray.core.membership.replacement import possible_spread
from dynamo_ray.core.membership.ring import Member, NodeId, by_name
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.release import PROTOCOL

MAX_MISSING_SHARE = 0.25
MAX_NAMES = 4
DISK_WAIT_S = 5.0
NOTICE_S = 30.0  # even with its default settings, Ray takes a minute to give up on a silent machine


class Shutdown(NamedTuple):
    """Ray's report that a machine was ended on purpose, `age_s` seconds ago."""

    reason: str
    age_s: float


@dataclass(frozen=True)
class Observation:
    """The state of the machines and storage nodes, as Ray and those nodes report it."""

    placement: Placement
    machines: Mapping[str, Machine]
    """The machines that Ray has and can reach, by name."""
    draining: Collection[str]
    """The names of the machines that Ray is about to take away, or has taken after a drain."""
    statuses: Mapping[str, Mapping[str, Any]]
    """The status of each node that has an actor, by name. It is "down" if there was no answer."""
    replace_after_s: float
    without_disk: Collection[str] = ()
    """The names of the machines whose hosts seem to be in Ray without their disks."""
    shutdowns: Mapping[str, Shutdown] = field(default_factory=dict)
    limit: int = 0
    """The number of machines beyond which none gets a node, or 0 for no limit."""
    kept: int = 0
    """The number of machines that the cluster keeps, or 0 if it takes what Ray has."""
    avoid_spot: bool = False
    disk_wait_s: float = DISK_WAIT_S
    """How long the disk of a machine that was shut down has to turn up, if a spare is there."""
    notice_s: float = NOTICE_S
    """How far apart a shutdown and the last sign of life of its nodes may be."""

    @cached_property
    def members(self) -> dict[NodeId, Member]:
        return {one.node: one for one in sorted(self.placement.ring.members, key=by_name)}

    @cached_property
    def slots(self) -> Counter[NodeId]:
        return Counter(self.placement.ring.slots)

    @cached_property
    def owners(self) -> list[Member]:
        return [one for one in self.members.values() if self.slots[one.node]]

    @cached_property
    def missing(self) -> list[Member]:
        """The nodes that own partitions and do not answer."""
        return [one for one in self.owners if self.state(one) == "down"]

    @cached_property
    def away(self) -> list[Member]:
        """The nodes that may hold a copy of a key and do not answer."""
        down = (one for one in self.members.values() if self.state(one) == "down")
        return [one for one in down if one.node not in self.placement.empty]

    @cached_property
    def staying(self) -> list[Member]:
        """The nodes that can be given partitions: those that are up and not being drained."""
        up = filter(self.is_up, self.members.values())
        return [one for one in up if one.weight > 0 and self.stays(one.machine)]

    @property
    def is_minority(self) -> bool:
        """True if most storage nodes do not answer, so the observer itself may be cut off."""
        return 2 * len(self.missing) > len(self.owners)

    def has_room_beside(self, node: Member) -> bool:
        """Return whether `node` would have enough memory if its machine ran one more node."""
        memory = self.statuses[node.name].get("memory", {})
        count = sum(one.machine == node.machine for one in self.members.values())
        return not memory.get("bound") or memory["used"] * (count + 1) < memory["bound"] * count

    def stays(self, machine: str) -> bool:
        return machine in self.machines and machine not in self.draining

    def state(self, node: Member) -> str:
        return str(self.statuses.get(node.name, {}).get("state", "down"))

    def is_up(self, node: Member) -> bool:
        return self.state(node) == "up"

    def is_serving(self, node: Member) -> bool:
        return self.state(node) in ("up", "read-only")

    def is_gone(self, node: Member) -> bool:
        return node.machine not in self.machines and self.state(node) == "down"

    def is_shut_down(self, node: Member) -> bool:
        """Return whether a node is gone because its machine was shut down, and not cut off."""
        if not self.is_gone(node) or (shutdown := self.shutdowns.get(node.machine)) is None:
            return False
        # Ray also reports a shutdown if a machine is cut off past the deadline of its drain, and
        # it remembers the shutdowns of machines that have run since.
        silences = (one.get("suspected", {}).get(node.name, 0) for one in self.statuses.values())
        return bool(abs(max(silences, default=0) - shutdown.age_s) <= self.notice_s)

    def has_data(self, node: Member) -> bool:
        """Return whether a node is up and has a complete copy of all its partitions."""
        status = self.statuses.get(node.name, {})
        is_current = self.is_up(node) and status["owned"] == self.slots[node.node]
        return is_current and not status["doubted"]

    def lacks_votes(self, node: Member) -> bool:
        return bool(self.statuses.get(node.name, {}).get("exact", {}).get("without_votes"))

    def is_unused(self, node: Member) -> bool:
        """Return whether a node is up, owns no partition, and is not about to get one."""
        return not self.slots[node.node] and self.has_data(node) and not self._is_target(node)

    def is_empty(self, node: Member) -> bool:
        """Return whether a node holds nothing and is to get nothing, even if its disk is full."""
        if self.slots[node.node] or not self.is_serving(node) or self._is_target(node):
            return False
        return holds_nothing({**self.statuses[node.name], "state": "up"})

    def _is_target(self, node: Member) -> bool:
        return any(one.target == node.node for one in self.placement.under_way.values())

    def other_owners(self, node: Member) -> list[Member]:
        """Return the nodes that share a partition with `node`, or all owners if it owns none."""
        ring = self.placement.ring
        found = {one for part in self.placement.owned(node.node) for one in ring.owners(part)}
        # A node that appears to own nothing may have just received a partition from any owner.
        return [one for one in self.owners if one != node and (one.node in found or not found)]


def holds_nothing(status: Mapping[str, Any]) -> bool:
    """Return whether a node's status shows that it is up, and has no key in memory or on disk."""
    has_copies = any(status.get(what) for what in ("owned", "hints", "strays", "erasing"))
    return status.get("state") == "up" and not has_copies


def objection(seen: Observation, lost: Member) -> str:
    """Return why automatic removal of the dead node `lost` is unsafe now, or "" if it is safe."""
    return objection_despite_spare(seen, lost) or no_place(seen, lost)


def objection_despite_spare(seen: Observation, lost: Member) -> str:
    checks = [host_is_back, zone_is_missing, many_are_missing] if seen.slots[lost.node] else []
    checks += [owners_lack_data, owners_lack_votes, only_copy, owners_hear_it]
    why = next(filter(None, (check(seen, lost) for check in checks)), "")
    return (why and _shut_down_together(seen, lost)) or why or mixed_releases(seen)


def _shut_down_together(seen: Observation, lost: Member) -> str:
    away = seen.away
    count = len({one.machine for one in away})
    if count < 2 or not all(map(seen.is_shut_down, away)):
        return ""
    return (
        f"{count} machines were shut down, and only their disks may have some writes; bring the"
        f" disks back, or give those writes up with `dynamo-ray node replace {lost.name} --force`"
    )


def host_is_back(seen: Observation, lost: Member) -> str:
    if lost.machine not in seen.without_disk:
        return ""
    return (
        "Ray has a machine with its address or host name, on which its disk was not found; mount"
        f" the disk, or run `dynamo-ray node replace {lost.name}` if it is lost"
    )


def zone_is_missing(seen: Observation, lost: Member) -> str:
    answering = {one.zone for one in seen.owners if seen.state(one) != "down"}
    in_ray = {one.zone for one in seen.machines.values()}
    missing = Counter(zone for zone, _ in {one.place for one in seen.missing})
    for zone, machines in sorted(missing.items()):
        # If a zone had only one machine, a new machine there shows that the zone is reachable.
        if zone and zone not in answering and (machines > 1 or zone not in in_ray):
            return f"all of zone {zone} is missing" + "; start a machine there" * (machines == 1)
    return ""


def many_are_missing(seen: Observation, lost: Member) -> str:
    missing, total = (len({one.machine for one in some}) for some in (seen.missing, seen.owners))
    if missing > max(1, total * MAX_MISSING_SHARE):
        return f"{missing} of {total} machines are missing, which may be a fault of the network"
    return ""


def only_copy(seen: Observation, lost: Member) -> str:
    w = seen.placement.config.settings.w
    if w == 1 and seen.slots[lost.node]:
        return "it may hold the only copy of a write, as W is 1"
    # Any W machines that are cut off together can go on acknowledging writes, as stand-ins.
    away = seen.away
    if len({one.machine for one in away}.difference(seen.draining)) >= w:
        return (
            f"the missing nodes ({listed(away)}) may hold the only copies of a write, as W is {w};"
            " bring them back, or run `dynamo-ray node replace`"
        )
    return ""


def owners_lack_data(seen: Observation, lost: Member) -> str:
    lacking = listed(one for one in seen.other_owners(lost) if not seen.has_data(one))
    return lacking and f"other owners are not up, or lack data ({lacking})"


def owners_lack_votes(seen: Observation, lost: Member) -> str:
    lacking = listed(filter(seen.lacks_votes, seen.other_owners(lost)))
    return lacking and f"that could block exact keys, as other owners lack votes ({lacking})"


def owners_hear_it(seen: Observation, lost: Member) -> str:
    if lost.node not in seen.placement.view.nodes():  # nobody has its address
        return ""
    after_s = seen.disk_wait_s if seen.is_shut_down(lost) else seen.replace_after_s
    hearing = listed(
        one
        for one in filter(seen.is_up, seen.other_owners(lost))
        if seen.statuses[one.name]["suspected"].get(lost.name, 0) < after_s
    )
    return hearing and f"other owners have not missed it for {after_s:g} s ({hearing})"


def no_place(seen: Observation, lost: Member) -> str:
    if not seen.slots[lost.node]:
        return ""
    copies = seen.placement.ring.copies
    before = possible_spread([*seen.members.values(), replace(lost, weight=1)], copies)
    after = possible_spread(seen.staying, copies)
    if after.zones < before.zones:
        return f"two copies of a key would share a zone; start a machine in zone {lost.zone}"
    if after.machines < copies:
        return "two copies of a key would share a machine; start another machine"
    return ""


def mixed_releases(seen: Observation) -> str:
    records = seen.placement.view.nodes()
    up = [one for one in seen.members.values() if seen.is_up(one) and one.node in records]
    versions = {seen.statuses[one.name].get("version") for one in up}
    if len(versions) > 1 or any(published_protocol(records[one.node]) != PROTOCOL for one in up):
        return "members run different releases; finish `dynamo-ray upgrade`"
    return ""


def listed(nodes: Iterable[Member]) -> str:
    """Format the nodes' names for a message, such as "n1, n2, n3, n4 and 2 more"."""
    names = [one.name for one in nodes]
    more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + more
