"""The coordinator as a Ray actor."""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING, Any

from dynamo_ray.actors.fleet.cluster_info import MemberSpec
from dynamo_ray.actors.hosting import own_actor, rejoining
from dynamo_ray.actors.member import MemberActor
from dynamo_ray.actors.ports import bind_error
from dynamo_ray.actors.ray_cluster.placement import own_machine
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.pool import LEAVING

if TYPE_CHECKING:
    from dynamo_ray.server.coordinator.server import CoordinatorServer


class CoordinatorActor(MemberActor):
    """A coordinator: one of a pool of stateless, detached Ray actors that route clients' requests.

    The actor runs a `CoordinatorServer` on a thread. For each request, that server finds the key's
    N owners on the consistent-hashing ring (core/membership/ring.py). It reads from them, or has
    one create a version that the others then copy, and answers once R or W have replied
    (core/coordination/). Heartbeats tell it which nodes to avoid (core/membership/detector.py).

    A coordinator stores no data, so any one can serve any key, and a client whose coordinator dies
    resends its request to another. pool.py decides how many there are. Clients normally use the
    server's TCP port; with `transport="ray"`, they call the method `handle` instead.

    host      the address at which the server listens
    hosted    the server's thread; `hosted.server` is None until the server has started
    leaving   whether the coordinator has been told to finish its requests and stop
    """

    def __init__(self, spec: MemberSpec, name: str, host: str) -> None:
        own_actor.check_release(spec)
        # This import is not at the top, because nodes do not need it. It is not in `_open` either,
        # because the package could have been upgraded by then.
        from dynamo_ray.server.coordinator.server import open_coordinator

        self._open_coordinator = open_coordinator
        spread_dir = spec.get("spread_dir", "")
        self._machine = Machine("", "", host) if host else own_machine(spread_dir)
        self.host = self._machine.address
        self.leaving = False
        self._changes_nodes = not host and bool(self._machine.name or spread_dir)
        super().__init__(spec, name, name, host)

    # ---- Ray calls

    def describe(self, wait_s: float = 0.0) -> dict[str, Any]:
        """Return the coordinator's status, after waiting up to `wait_s` for its start."""
        server = self.hosted.server
        if self.leaving or (server is not None and server.leaving):
            return {"state": LEAVING, "pid": os.getpid(), **self._config_status()}
        return super().describe(wait_s)

    def leave(self, timeout_s: float) -> bool:
        """Give pending requests up to `timeout_s` to finish, then stop the coordinator."""
        is_first_call, self.leaving = not self.leaving, True
        if is_first_call and self.hosted.server is not None:
            self.hosted.run(self.hosted.server.leave(timeout_s))
        return self.stop()

    # ---- starting the server

    async def _open(self) -> CoordinatorServer:
        """Learn the cluster's members, and return the running server."""
        view = self._view()
        # A coordinator saves nothing, so after a restart it asks the nodes what has changed.
        if self._life.is_restart:
            known = await asyncio.to_thread(rejoining.current_view, self.config.name)
            self._began_stale = known is None
            view = merge_views(view, known or View())
        port = old_port(view, self.name, self.host)
        zone, machine = self._machine.zone, self._machine.name
        server = await self._open_coordinator(
            self.config, self.secrets, self.name, self.host, view, port, zone, machine, self.ports
        )
        server.extra_status = self._keeper.status
        if own_actor.actor_id():
            # The lambda looks `hosted` up late, because the constructor may not have set it yet.
            self._watchers.watch_add_ons(server.add_ons, lambda *call: self.hosted.call(*call))
        return server


def old_port(view: View, coordinator: str, host: str) -> int:
    """Return the port that a coordinator used before restarting, or 0 if unknown or now taken."""
    port = next((record.port for record in view.coordinators() if record.name == coordinator), 0)
    return 0 if bind_error(host, port) else port
