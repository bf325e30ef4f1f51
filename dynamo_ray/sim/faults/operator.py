"""A simulated operator, who adds, removes and replaces nodes by sending commands to running nodes.

At intervals, the operator picks a random node, and requests the transfers that would balance the
ring as that node sees it. This tests commands that rest on stale views or overlap earlier commands.
"""

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.plan import rebalance_moves
from dynamo_ray.sim.hosts import Hosts, NodeHost

POLL_S = 0.33


class Operator:
    def __init__(self, cluster: Hosts) -> None:
        self._cluster = cluster
        self._rng = cluster.world.stream("operator")
        self._leaving: list[NodeHost] = []
        self._is_polling = False
        self._stamps = 0

    @property
    def is_done(self) -> bool:
        """True if all requested joins and removals are complete, and the ring is balanced."""
        if not self._is_polling:
            return True
        up = self._up()
        coordinators = [host.server for host in self._cluster.coordinators if host.is_serving]
        servers = [*(node.last for node in up), *filter(None, coordinators)]
        rings = {server.ring.epoch for server in servers}
        quiet = all(node.node.background.source.is_idle for node in up)
        is_settled = bool(up) and len(rings) == 1 and quiet and not rebalance_moves(up[0].placement)
        return is_settled and not self._leaving

    def join(self, node: NodeHost, instead_of: NodeHost | None = None) -> bool:
        """Add `node`, optionally replacing `instead_of`. Return False if no other node is up."""
        up = [one for one in self._up() if one is not instead_of]
        if not up:
            return False
        placement = self._rng.choice(up).placement
        if instead_of is not None:
            placement = placement.learn(View(removals={instead_of.id: node.id}))
        cluster = self._cluster
        cluster.nodes.append(node)
        cluster.members[node.name] = node
        node.join(placement.view)
        self._start_polling()
        return True

    def leave(self, node: NodeHost) -> bool:
        """Start removing `node` from the cluster, and return whether the removal has started."""
        staying = [one for one in self._cluster.nodes if one.is_active and one.weight > 0]
        if len(staying) <= self._cluster.plan.n or node.weight == 0 or node.ended or not node.up:
            return False
        node.leave()
        self._leaving.append(node)
        self._start_polling()
        return True

    def _up(self) -> list[NodeHost]:
        return [node for node in self._cluster.nodes if node.has_record and not node.ended]

    def _start_polling(self) -> None:
        if not self._is_polling:
            self._is_polling = True
            self._cluster.world.after(POLL_S, None, self._poll)

    def _poll(self) -> None:
        self._remove_empty()
        if up := self._up():
            node = self._rng.choice(up)
            if node.is_active:
                self._update_isolated(node)
            moves = rebalance_moves(node.placement)
            if moves:
                self._stamps += 1
                stamp = self._cluster.now_us.to_bytes(8, "big") + bytes([self._stamps % 256])
                node.learn(node.placement.with_transfer_requests(sorted(moves.items()), stamp))
        self._cluster.world.after(POLL_S, None, self._poll)

    def _update_isolated(self, node: NodeHost) -> None:
        # A member whose known peers are all gone cannot find the cluster without an admin command.
        cluster = self._cluster
        zombies = [one for one in cluster.nodes if one.is_zombie and not one.ended]
        for host in (*cluster.coordinators, *zombies):
            if host.is_serving and host.server is not None:
                known = (cluster.directory[one] for one in host.server.peers)
                if not any(one.is_active for one in known):
                    host.learn(node.placement.view)

    def _remove_empty(self) -> None:
        for node in list(self._leaving):
            others = [one for one in self._up() if one.is_active and one.weight > 0]
            if node.ended:
                self._leaving.remove(node)
            elif node.is_drained and others:
                self._leaving.remove(node)
                view = node.placement.learn(View(removals={node.id: b""})).view
                others[0].learn(view)  # `node remove` sends it through Ray, not by gossip
                node.learn(view)
            else:
                node.leave()
