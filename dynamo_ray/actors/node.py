"""The storage node as a Ray actor."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dynamo_ray.actors import disk_names
from dynamo_ray.actors.fleet.cluster_info import MemberSpec
from dynamo_ray.actors.hosting import own_actor, rejoining
from dynamo_ray.actors.hosting.arrow_warm_up import warm_up_without_pandas
from dynamo_ray.actors.hosting.server_thread import REQUEST_S
from dynamo_ray.actors.hosting.watchers import in_background
from dynamo_ray.actors.member import MemberActor
from dynamo_ray.actors.pods.node import NodeInPod
from dynamo_ray.actors.ray_cluster.placement import own_machine
from dynamo_ray.actors.ray_state import copy_updates
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.node.erasure_steps import Step
from dynamo_ray.core.settings import Durability
from dynamo_ray.profiles import stop_marks
from dynamo_ray.server.host import ENVIRONMENT
from dynamo_ray.server.node.log_sync_watchdog import LogSyncWatchdog
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.wire.keys import PEER

if TYPE_CHECKING:
    from dynamo_ray.server.node.server import NodeServer


class NodeActor(MemberActor):
    """A storage node: a detached Ray actor that keeps its share of the keys in an in-memory map.

    The actor runs a `NodeServer` on a thread. That server holds the map (core/replica/replica.py),
    appends each write to a write-ahead log (storage/log.py), and takes Arrow snapshots
    (storage/snapshot.py). It also exchanges heartbeats with the other members.

    Coordinators send gets and puts straight to the server's TCP port, so the methods here are for
    administration. Ray does not restart this actor. A keeper creates a new one, which recovers the
    map from the newest snapshot and the log in `data_dir`.

    member       the node's entry in the ring: its id, name, zone, weight and machine
    host         the address at which the server listens
    hosted       the server's thread; `hosted.server` is None until the recovery has ended
    recovering   how far the recovery has got
    watchdog     a process that fsyncs the log if this one is killed, or None
    """

    _role = PEER

    def __init__(self, spec: MemberSpec, member: list[Any], data_dir: str, host: str) -> None:
        own_actor.check_release(spec)
        # This import is not at the top, because coordinators do not need Arrow. It is not in
        # `_open` either, because the package could have been upgraded by then.
        from dynamo_ray.server.node.server import open_node

        if own_actor.actor_id():  # pandas may be hidden only in a process of our own
            warm_up_without_pandas()
        self._open_node = open_node
        self.data_dir = data_dir
        self.host = host or own_machine(spec.get("spread_dir", "")).address
        self.member = Member(*member)
        # While a cluster moves from one machine to several, its old nodes name no machine yet.
        if spec.get("spread_dir") and not self.member.machine:
            self.member = replace(self.member, machine=disk_names.name_in(Path(data_dir).parent))
        if memory := spec.get("node_memory"):
            os.environ[ENVIRONMENT] = memory
        self.recovering = RecoveryProgress(self.member.name)
        self.watchdog: LogSyncWatchdog | None = None
        self._pod = NodeInPod(self.member, Path(data_dir))
        super().__init__(spec, self.member.name, member, data_dir, host)
        if own_actor.actor_id():
            in_background(self._pod.run, self.hosted, self._stopping)

    # ---- Ray calls

    def describe(self, wait_s: float = 0.0) -> dict[str, Any]:
        """Return the node's status, after waiting up to `wait_s` for its start."""
        status = super().describe(wait_s)
        if status["state"] == "starting" and self.recovering.has_begun:
            status |= {"state": "recovering", "recovery": self.recovering.to_dict()}
        # Finding the risks of a pod may take a moment, so only a caller that waits gets them.
        if wait_s and "advice" in status:
            status["advice"] += self._pod.risks()
        return {**status, "data_dir": self.data_dir, **self._pod.status()}

    def weigh(self, weight: float, if_record: bytes = b"") -> bool:
        """Set the node's weight in the ring, and return whether it was saved for the next start."""
        server = self.hosted.server
        self.hosted.call(server.weigh, weight, if_record)
        return bool(self.hosted.run(server.save_view(server.view)))

    def snapshot(self, timeout_s: float, step: int | None = None) -> dict[str, Any]:
        """Replace the files by Arrow snapshots. Return statistics, or `{"problem": message}`.

        With `step`, do that step of an erasure by all nodes (core/node/erasure_steps.py).
        """
        from dynamo_ray.storage import former_nodes

        server = self.hosted.server
        if server is None:
            return {"problem": "it has not started yet"}
        if step not in (None, Step.FILES):
            work = server.erasure.run(Step(step), timeout_s)
            return dict(self.hosted.run(work, timeout_s + REQUEST_S))
        try:
            written = dict(self.hosted.run(server.erasure.run(Step.FILES, timeout_s), timeout_s))
        except TimeoutError:
            return {"problem": f"the snapshot is still running after {timeout_s:g} s"}
        data_dir, removed = Path(self.data_dir).parent, server.view.removals
        if step and (left := former_nodes.with_values(data_dir, removed)):
            folders = ", ".join(map(str, left))
            problem = f"former nodes have left data in {folders} on {self.host}; delete that"
            written.setdefault("problem", problem)
        return written

    def stop(self, timeout_s: float = REQUEST_S) -> bool:
        """Close the log and stop the server. Raises TimeoutError after `timeout_s`."""
        super().stop(timeout_s)
        if self.watchdog is not None:
            self.watchdog.dismiss()
        return True

    # ---- starting the server

    async def _open(self) -> NodeServer:
        """Recover the node's data, and return its running server."""
        from dynamo_ray.storage.views import read_view

        await self._check_may_start()
        saved = read_view(Path(self.data_dir))
        view = self._view()
        if self._life.is_restart and saved is None:
            view = merge_views(view, await self._ask_members_for_view())
        server = await self._open_node(
            self.config,
            self.secrets,
            self.member,
            self.data_dir,
            self.host,
            view,
            self._is_first_start(),
            self.recovering,
            self.ports,
        )
        if own_actor.actor_id():
            if self._life.is_restart:
                self._announce_address(server, saved or view)
            self._watchers.watch_rate_limits(self.config, server.node.on_rate_limits)
        # Only a successful start proves that the directory belongs to this cluster.
        if self.member.machine:
            await self._keep_copy_of_cluster_file()
        await self._start_watchdog(server)
        return server

    async def _check_may_start(self) -> None:
        """Raise if the cluster was stopped meanwhile, or if this machine has the wrong disk."""
        if stop_marks.is_stopped_since(Path(self.data_dir).parent, self._life.entered_ms):
            why = "it was stopped while Ray's head was down"
            await asyncio.to_thread(self._end_cluster, why)
            raise ConnectionError(f"the node does not start, because {why}")
        if spread_dir := self.spec.get("spread_dir"):
            disk_names.check(Path(spread_dir), self.member.machine)

    async def _ask_members_for_view(self) -> View:
        """Return the running members' view, for a node that has restarted with an empty disk.

        The node's new membership record replaces its last one, so it must learn its last weight.
        """
        known = await asyncio.to_thread(rejoining.current_view, self.config.name, self.name)
        if known is None:
            raise ConnectionError(
                "the node has no saved list of members, and waits for a running member"
            )
        return known

    def _announce_address(self, server: NodeServer, earlier: View) -> None:
        """Tell others through Ray where this restarted node listens, if gossip cannot."""
        if not server.had_peers:
            in_background(rejoining.introduce_members, self.config.name, self.name)
        record = earlier.nodes().get(self.member.node)
        if self.member.machine and (record is None or record.host != self.host):
            in_background(rejoining.tell_head, self.config, server.view)

    async def _keep_copy_of_cluster_file(self) -> None:
        """Keep a copy of CLUSTER.json on this machine, so that the cluster outlives Ray's head."""
        folder, machine = Path(self.data_dir).parent, self.member.machine
        with suppress(OSError):  # the watcher reports the error, and tries again
            await asyncio.to_thread(copy_updates.save, folder, self._current_spec, machine, None)
        if own_actor.actor_id():
            self._watchers.watch_cluster_file(folder, self._current_spec, machine)

    async def _start_watchdog(self, server: NodeServer) -> None:
        """Start the watchdog if writes are acknowledged after the append, but before the fsync."""
        from dynamo_ray.storage.ownership import LOCK

        durability = Durability[self.config.settings.durability]
        if durability.survives_process and not durability.survives_power:
            arguments = self.data_dir, LOCK, server.storage.store.earlier_incarnation.hex()
            with suppress(OSError):
                self.watchdog = await asyncio.to_thread(LogSyncWatchdog, *arguments)

    def _set_memory_limit(self, server: NodeServer, limit: str) -> None:
        server.housekeeping.set_memory_limit(limit)

    def _current_spec(self) -> MemberSpec:
        return {**self.spec, "secrets": self.secrets}

    def _is_first_start(self) -> bool:
        return bool(self.spec["first_start"]) and not self._life.is_restart
