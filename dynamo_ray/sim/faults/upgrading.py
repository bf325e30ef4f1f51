"""Rolling upgrades of a simulated cluster."""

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
from dynamo_ray.sim.hosts import Host, Hosts, NodeHost
from dynamo_ray.sim.plan import CURRENT

POLL_S = 0.2


class RollingUpgrade:
    def __init__(self, cluster: Hosts) -> None:
        self._earlier = cluster.installed
        self._cluster = cluster
        self._rng = cluster.world.stream("upgrade")
        self._is_polling = False
        self._proven: set[str] = set()

    @property
    def is_done(self) -> bool:
        return all(host.level == self._cluster.installed for host in self._members())

    @property
    def is_latest(self) -> bool:
        return self._cluster.installed == CURRENT

    def begin(self) -> None:
        self._install(CURRENT)

    def roll_back(self) -> bool:
        """Start rolling back an unfinished upgrade. Return False if no upgrade is in progress."""
        nodes = [host for host in self._members() if isinstance(host, NodeHost)]
        if not self.is_latest or all(node.level == CURRENT for node in nodes):
            return False
        self._install(self._earlier)
        return True

    def _install(self, release: int) -> None:
        self._cluster.installed = release
        if not self._is_polling:
            self._is_polling = True
            self._cluster.world.after(POLL_S, None, self._poll)

    def _members(self) -> Iterator[Host]:
        for host in self._cluster.members.values():
            if not (isinstance(host, NodeHost) and not host.is_active):
                yield host

    def _poll(self) -> None:
        members = {host.name: host for host in self._members()}
        wanted = str(self._cluster.installed)
        found = {name: _found(host, wanted) for name, host in members.items()}
        due = [found[name] for name in restart_order(found.values(), wanted)]
        if due and self._may_restart(members):
            view = self._cluster.view()
            ring = placed(self._cluster.config, view).ring
            group = restart_group(due, ring, view, self._proven)
            self._check_group(group, ring)
            for name in group:
                members[name].restart(0.05 + 0.45 * self._rng.random())
            self._proven.add(due[0].role)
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


def _found(host: Host, installed: str) -> MemberState:
    role = NODE_ROLE if isinstance(host, NodeHost) else COORDINATOR_ROLE
    return MemberState(host.name, role, "up", str(host.level), installed)


def _status(host: Host, lost: set[int]) -> dict[str, Any]:
    if not host.is_serving or (isinstance(host, NodeHost) and not host.has_record):
        return {"state": "down"}
    status = {"state": "up", **host.call_inside(host.server.status)}
    if isinstance(host, NodeHost) and host.node.exact is not None:
        missing = host.node.exact.acceptor.without_votes - lost
        status["exact"] = {"without_votes": len(missing)}
    return status
