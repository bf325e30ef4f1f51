"""Restarts the members of a simulated cluster in turn, by the rules of a real rolling restart."""

from collections.abc import Iterator, Sequence
from typing import Any

from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.rolling import (
    MemberState,
    restart_blockers,
    restart_group,
    restart_order,
)
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.release import VERSION
from dynamo_ray.sim.hosts import Host, Hosts, NodeHost

POLL_S = 0.2


class RollingRestart:
    def __init__(self, cluster: Hosts) -> None:
        self._cluster = cluster
        self._rng = cluster.world.stream("restart times")
        self._runs: dict[str, int] = {}  # how often each member had started at the beginning
        self._is_polling = False
        self._proven: set[str] = set()

    @property
    def is_done(self) -> bool:
        return not self._due()

    def begin(self) -> None:
        """Restart every member, except those that a fault restarts before their turn."""
        self._runs = {host.name: host.runs for host in self._members()}
        self._proven = set()
        if not self._is_polling:
            self._is_polling = True
            self._cluster.world.after(POLL_S, None, self._poll)

    def _due(self) -> set[str]:
        return {host.name for host in self._members() if host.runs == self._runs.get(host.name)}

    def _members(self) -> Iterator[Host]:
        for host in self._cluster.members.values():
            if not (isinstance(host, NodeHost) and not host.is_active):
                yield host

    def _poll(self) -> None:
        members = {host.name: host for host in self._members()}
        found = {name: _found(host) for name, host in members.items()}
        due = [found[name] for name in restart_order(found.values(), VERSION, self._due())]
        if due and self._may_restart(members):
            view = self._cluster.view()
            ring = placed(self._cluster.config, view).ring
            group = restart_group(due, ring, view, self._proven)
            self._check_group(group, ring)
            for name in group:
                members[name].restart(0.05 + 0.45 * self._rng.random())
            self._proven.add(due[0].role)
        self._is_polling = bool(due)
        if self._is_polling:
            self._cluster.world.after(POLL_S, None, self._poll)

    def _check_group(self, group: Sequence[str], ring: Ring) -> None:
        """Record a violation if two members of a group own the same partition."""
        cluster = self._cluster
        owners = ({cluster.directory[one].name for one in row} for row in ring.route_owners)
        if any(len(names.intersection(group)) > 1 for names in owners):
            text = f"{', '.join(group)} restart together, although they share a partition"
            cluster.history.violation("group", cluster.now_us, text)

    def _may_restart(self, members: dict[str, Host]) -> bool:
        # Do not wait for permanently lost votes. Their loss is accepted at the end of the run.
        lost = self._cluster.lost_votes()
        statuses = {name: _status(host, lost) for name, host in members.items()}
        servers = [host.server for host in members.values() if host.is_serving]
        moving = max((len(server.placement.under_way) for server in servers), default=0)
        return not any(restart_blockers(statuses, moving))


def _found(host: Host) -> MemberState:
    role = NODE_ROLE if isinstance(host, NodeHost) else COORDINATOR_ROLE
    return MemberState(host.name, role, "up", VERSION, VERSION)


def _status(host: Host, lost: set[int]) -> dict[str, Any]:
    if not host.is_serving or (isinstance(host, NodeHost) and not host.has_record):
        return {"state": "down"}
    status = {"state": "up", **host.call_inside(host.server.status)}
    if isinstance(host, NodeHost) and host.node.exact is not None:
        missing = host.node.exact.acceptor.without_votes - lost
        status["exact"] = {"without_votes": len(missing)}
    return status
