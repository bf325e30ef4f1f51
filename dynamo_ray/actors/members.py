"""The two Ray actor classes, storage node and coordinator, each of which wraps one server.

Requests arrive over TCP, or as Ray calls to `handle`. A member restarts with its original
arguments. A restarted node reads its identity from its data directory and takes a new incarnation
id. Version ids include it, so they are never reused (docs/internals/invariants.md: fresh-ids).
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import ray
from ray.util.annotations import RayDeprecationWarning

from dynamo_ray.actors import disk_names, fleet, member_logs
from dynamo_ray.actors.calls.replies import replies
from dynamo_ray.actors.hosting.rejoining import introduce_members, tell_head
from dynamo_ray.actors.hosting.server_thread import REQUEST_S, HostedServer
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.keeper.loop import KeeperLoop
from dynamo_ray.actors.keeper.memory_kills import MemoryKills
from dynamo_ray.actors.pods.node import NodeInPod
from dynamo_ray.actors.ports import bind_error, port_range
from dynamo_ray.actors.ray_cluster import head, interpreter, scheduling, temporary_files
from dynamo_ray.actors.ray_cluster.placement import at_ray_node, own_machine
from dynamo_ray.actors.ray_state import (
    copy_updates,
    current_secrets,
    deployment,
    live_settings,
    rate_limits,
)
from dynamo_ray.core.membership.cluster_config import config_from
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import View, merge_views, view_from
from dynamo_ray.core.membership.pool import LEAVING
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.setting_changes import needing_restart
from dynamo_ray.core.settings import Durability
from dynamo_ray.errors import ClusterNotFoundError
from dynamo_ray.profiles import stop_marks
from dynamo_ray.profiles.restarts import SETTLED_S, CrashHistory
from dynamo_ray.server.allocator import keep_large_buffers
from dynamo_ray.server.host import ENVIRONMENT
from dynamo_ray.server.member_server import MemberServer, monotonic_ms
from dynamo_ray.server.node.log_sync_watchdog import LogSyncWatchdog
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.server.ray_worker import lower_oom_score
from dynamo_ray.storage.errors import InUseElsewhereError
from dynamo_ray.wire.keys import CLIENT, PEER, client_token, token_id
from dynamo_ray.wire.tls import encryption

Founding = dict[str, Any]
ANSWER_S = 5.0
GOSSIP_S = 2.0  # the pause before each lookup of a record that gossip has not brought
VIEWS = 16  # how many members of a role a restarted member asks; gossip supplies the rest
# After SIGTERM, a slow disk may still have to write some megabytes. Ray kills the process
# after five seconds, Kubernetes after thirty.
CLOSE_S = 30.0
_log = logging.getLogger("dynamo_ray.server")


def current_view(cluster: str, me: str = "") -> View | None:
    """Query a cluster's members through Ray, and return the merged view of those that answer.

    A member that restarts without a saved view needs this, because the view in its constructor
    arguments may be stale. A node passes its name as `me`, and then asks the coordinators too.
    Returns None if no answer has a current view and some node is silent. If every node answers
    without one, they would otherwise wait for each other for ever.
    """

    def ask(role: str) -> dict[tuple[str, str], Any]:
        names = [name for name in fleet.registry.member_names(cluster, role) if name != me]
        calls = dict.fromkeys((role, one) for one in random.sample(names, min(len(names), VIEWS)))
        for member in calls:
            with suppress(
                ClusterNotFoundError
            ):  # it is about to be restarted, and counts as silent
                calls[member] = fleet.registry.find(cluster, *member).introduce.remote()
        return calls

    with suppress(ray.exceptions.RayError, ClusterNotFoundError, ValueError, KeyError):
        nodes = ask(fleet.NODE)
        calls = nodes | (ask(fleet.COORDINATOR) if me else {})
        answers = replies({one: call for one, call in calls.items() if call is not None}, ANSWER_S)
        is_current = any(one.get("is_current", True) for one in answers.values())
        if is_current or nodes.keys() <= answers.keys():
            return fleet.polling.merged(View(), answers.values())
    return None


def _was_restarted() -> bool:
    """Return whether Ray has restarted this actor, as it does those of earlier releases."""
    with warnings.catch_warnings():
        # Ray itself reads a property here that it has deprecated. Users need not see that.
        warnings.simplefilter("ignore", RayDeprecationWarning)
        return bool(ray.get_runtime_context().was_current_actor_reconstructed)


def _life_of(founding: Founding) -> roster.Life:
    """Return how this actor was started. Its entry is "" if it is not a member's actor."""
    if roster.LIFE in founding:
        return roster.life_from(founding[roster.LIFE])
    if not (name := _actor_id() and ray.get_runtime_context().get_actor_name()):
        return roster.Life()
    # An earlier release has created it. Ray restarts it, but it takes a keeper to move it.
    here = at_ray_node(ray.get_runtime_context().get_node_id())
    return roster.Life(f"{name}/{_actor_id()}", here, scheduling.own_environment())


def _in_background(loop: Callable[..., None], *args: Any) -> None:
    threading.Thread(target=loop, args=args, daemon=True).start()


def old_port(view: View, coordinator: str, host: str) -> int:
    """Return the port that a coordinator used before restarting, or 0 if unknown or now taken."""
    port = next((record.port for record in view.coordinators() if record.name == coordinator), 0)
    return 0 if bind_error(host, port) else port


class _NoPandas:
    def find_spec(self, name: str, *_: Any) -> None:
        if name == "pandas":
            raise ModuleNotFoundError(
                "internal error: pandas cannot be imported while a storage node initialises Arrow",
                name=name,
            )


def _warm_up_without_pandas() -> None:
    """Initialise Arrow while pandas is hidden, so that Arrow never imports pandas.

    Arrow looks for pandas once, when it creates its first array. Importing those 360 modules would
    cost more CPU time than the rest of a node's startup.
    """
    from dynamo_ray.storage.codec import warm_up

    finder = _NoPandas()
    sys.meta_path.insert(0, finder)
    try:
        warm_up()
    finally:
        sys.meta_path.remove(finder)


def _actor_id() -> str:
    """Return the Ray actor id, or "" outside an actor."""
    return (ray.is_initialized() and ray.get_runtime_context().get_actor_id()) or ""


class CrashLoopError(Exception):
    """A member is in a crash loop: several times in a row, it exited soon after starting."""


class MemberActor:
    """The base class of the node and coordinator actors, each of which hosts one server."""

    # Do not rename or remove methods. In a cluster started by release 0.1, Ray holds pickled
    # references to them, so an upgrade would fail (tests/actors/hosting/test_actor_stub.py).

    _role = CLIENT
    _began_stale = False  # it restarted with no view but the one from its creation
    _changes_nodes = False  # whether its keeper can add and replace nodes
    _asking_ray: asyncio.Task[None] | None = None

    def __init__(self, founding: Founding, name: str, *args: Any) -> None:
        """Start the server in the background. `args` are the actor's arguments after `founding`."""
        self._life = _life_of(founding)
        founding = {**founding, roster.LIFE: vars(self._life)}
        if self._life.entry and not roster.record(self._life, _actor_id(), [founding, *args]):
            os._exit(0)  # a keeper has restarted a member that was stopped meanwhile
        lower_oom_score()
        keep_large_buffers()
        self.founding = founding
        self.name = name
        self.config = config_from(founding["charter"])
        self.secrets: list[bytes] = founding["secrets"]
        self.ports = port_range(founding.get("ports", ""))
        if encrypt := founding.get("encrypt"):
            os.environ[encryption.ENVIRONMENT] = encrypt
        self._stopping = threading.Event()
        if _actor_id():
            member_logs.register(self.config.name, name)
        self._run = CrashHistory(self.config.name, name, self._life.entry or _actor_id())
        self._memory = MemoryKills(self.config.name, name, self._life)
        self._keeper = KeeperLoop(self.config.name, self.config.cluster_id, name, self._stopping)
        self._begin_at = time.monotonic() + self._run.pause_s
        self.hosted = HostedServer(self._begin)
        if self._life.entry:
            _in_background(self._keeper.run)
            _in_background(self._memory.follow, self.hosted, self._stopping)
        if _actor_id() and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self._on_sigterm)

    async def _open(self) -> MemberServer:
        raise NotImplementedError

    def _is_restart(self) -> bool:
        return self._life.is_restart or _was_restarted()

    async def _begin(self) -> MemberServer:
        """Start the server, or raise CrashLoopError during the backoff after a crash loop."""
        if time.monotonic() < self._begin_at:
            raise CrashLoopError(self._run.describe())
        self._run.begin()
        try:
            self._memory.check()
            if _actor_id():
                changed = await asyncio.to_thread(current_secrets.read, self.config.cluster_id)
                self.secrets = changed or self.secrets
                own = await asyncio.to_thread(deployment.id_of, self.config)
                self.config = replace(self.config, deployment_id=own)
                live = await asyncio.to_thread(live_settings.read, self.config.cluster_id)
                self._adopt(None, live)
            server = await self._open()
        except Exception as error:
            self._run.note(f"{type(error).__name__}: {error}")
            if isinstance(error, InUseElsewhereError) and self._life.is_restart:
                await asyncio.to_thread(self._give_way, error)
            raise
        self._run.note("")
        asyncio.get_running_loop().call_later(SETTLED_S, self._run.forget)
        if _actor_id():
            in_loop: Callable[..., object] = asyncio.get_running_loop().call_soon_threadsafe
            apply = partial(in_loop, self._set_secrets, server)
            _in_background(current_secrets.follow, self.config.cluster_id, apply, self._stopping)
            adopt = partial(in_loop, self._adopt, server)
            _in_background(live_settings.follow, self.config.cluster_id, adopt, self._stopping)
            data_dir = self.data_dir if isinstance(self, NodeActor) else ""
            _in_background(temporary_files.protect, data_dir, self._stopping)
            server.on_unknown_process = partial(self._ask_ray_soon, server)
            server.actor_advice = lambda: [
                *self._memory.advice(),
                *self._keeper.notices,
                *interpreter.advice(),
            ]
            self._keeper.on_serving(
                server, fleet.cluster_info.info_from(self.founding), self._changes_nodes
            )
        return server

    def _give_way(self, error: Exception) -> None:
        """End this run of a cluster on one machine, since another machine has taken it over.

        Its nodes would otherwise take each directory back as soon as the other run lets go of it.
        """
        if fleet.cluster_info.info_from(
            self.founding
        ).has_machines:  # the holder may be this node's predecessor
            return
        nodes = fleet.polling.describe(
            fleet.registry.members(self.config.name, fleet.NODE), ANSWER_S
        ).values()
        if not any(one["state"] in fleet.SERVING for one in nodes):  # or it is an offline command
            self._end_cluster(str(error))

    def _end_cluster(self, why: str) -> None:
        _log.warning("the cluster stops on this machine, because %s", why)
        fleet.stopping.end_all(self.config.name, but=self.name)
        fleet.stopping.end_own_actor()

    def _ask_ray_soon(self, server: MemberServer) -> None:
        """Get the members' records through Ray, since gossip may have no way to bring them."""

        async def ask() -> None:
            await asyncio.sleep(GOSSIP_S)
            known = await asyncio.to_thread(current_view, self.config.name)
            server.learn(known or View())

        if self._asking_ray is None or self._asking_ray.done():
            self._asking_ray = server.spawn(ask())

    def _adopt(self, server: Any, live: live_settings.LiveSettings) -> None:
        """Apply what has changed since this actor's creation. `server` is None before it starts."""
        if live.node_memory:
            os.environ[ENVIRONMENT] = live.node_memory
            self.founding = {**self.founding, "node_memory": live.node_memory}
            if server is not None and isinstance(self, NodeActor):
                server.housekeeping.set_memory_limit(live.node_memory)
        if (new := live.config) is None or new.revision <= self.config.revision:
            return
        if needing_restart(self.config.settings, new.settings):
            return  # an earlier change was interrupted, and must be finished in its safe steps
        self.config = replace(self.config, settings=new.settings, revision=new.revision)
        self.founding = {**self.founding, "charter": self.config.to_dict()}
        if server is not None:
            server.set_config(self.config)

    def _set_secrets(self, server: MemberServer, secrets: list[bytes]) -> None:
        server.set_secrets(secrets)
        self.secrets = secrets

    def _secret_report(self) -> dict[str, Any]:
        if (server := self.hosted.server) is None:
            return {}
        ids = [token_id(client_token(one)) for one in self.secrets]
        return {"token_ids": ids, "old_users": self.hosted.call(server.old_secret_users)}

    def _on_sigterm(self, *_: Any) -> None:
        """Stop the server, then exit with an error so that the member is restarted."""
        try:
            self.stop(CLOSE_S)
        finally:
            os._exit(1)

    def _view(self) -> View:
        return view_from(self.founding["view"])

    def describe(self, wait_s: float = 0.0) -> dict[str, Any]:
        rotated = {"has_new_secret": True} if self.secrets != self.founding["secrets"] else {}
        return self.hosted.describe(wait_s) | self._config_status() | rotated

    def _config_status(self) -> dict[str, Any]:
        config = self.config
        return {"charter": {"settings": config.settings.to_dict(), "revision": config.revision}}

    def introduce(self) -> Founding:
        rows = self.hosted.view_rows(ANSWER_S)
        is_current = bool(rows) and not self._began_stale
        current = {"secrets": self.secrets, "view": rows or self.founding["view"]}
        current["deployment_id"] = self.config.deployment_id
        return {**self.founding, **current, "is_current": is_current}

    def learn(self, rows: list[Any]) -> None:
        self.hosted.call(lambda: self.hosted.server.learn(view_from(rows)))

    def handle(self, request: bytes) -> bytes:
        return self.hosted.handle(request, self._role)

    def reading(self) -> int:
        """Return this process's monotonic time in ms, which clients use to compute deadlines."""
        return monotonic_ms()

    def pid(self) -> int:
        return os.getpid()

    def stop(self, timeout_s: float = REQUEST_S) -> bool:
        """Stop the server gracefully and return True. Raises TimeoutError after `timeout_s`."""
        self._stopping.set()
        self._run.forget()
        self.hosted.close(timeout_s)
        return True


class NodeActor(MemberActor):
    _role = PEER

    def __init__(self, founding: Founding, member: list[Any], data_dir: str, host: str) -> None:
        # Not imported at the top, because coordinators do not need Arrow. Not imported later,
        # because the package could have been upgraded by then.
        from dynamo_ray.server.node.server import open_node

        if _actor_id():  # hide pandas only in a dedicated actor process
            _warm_up_without_pandas()
        self._open_node = open_node
        self.data_dir = data_dir
        self.host = host or own_machine(founding.get("spread_dir", "")).address
        self.member = Member(*member)
        if founding.get("spread_dir") and not self.member.machine:  # its cluster is spreading
            self.member = replace(self.member, machine=disk_names.name_in(Path(data_dir).parent))
        if memory := founding.get("node_memory"):
            os.environ[ENVIRONMENT] = memory
        self.recovering = RecoveryProgress(self.member.name)
        self.closer: LogSyncWatchdog | None = None
        self._pod = NodeInPod(self.member, Path(data_dir))
        super().__init__(founding, self.member.name, member, data_dir, host)
        if _actor_id():
            _in_background(self._pod.run, self.hosted, self._stopping)

    def describe(self, wait_s: float = 0.0) -> dict[str, Any]:
        status = super().describe(wait_s)
        if status["state"] == "starting" and self.recovering.has_begun:
            status |= {"state": "recovering", "recovery": self.recovering.to_dict()}
        if wait_s and "advice" in status:  # `start` shows the risks, which may take a moment
            status["advice"] += self._pod.risks()
        return {**status, "data_dir": self.data_dir, **self._pod.status()}

    def weigh(self, weight: float, if_record: bytes = b"") -> bool:
        """Set the node's weight, and return whether it was saved for the next start."""
        server = self.hosted.server
        self.hosted.call(server.weigh, weight, if_record)
        return bool(self.hosted.run(server.save_view(server.view)))

    def snapshot(self, timeout_s: float) -> dict[str, Any]:
        server = self.hosted.server
        if server is None:
            return {"problem": "it has not started yet"}

        async def take() -> Any:
            return await server.snapshot()  # even the call must be made in the server's loop

        try:
            return dict(self.hosted.run(take(), timeout_s))
        except TimeoutError:
            return {"problem": f"the snapshot is still running after {timeout_s:g} s"}

    def stop(self, timeout_s: float = REQUEST_S) -> bool:
        super().stop(timeout_s)
        if self.closer is not None:
            self.closer.dismiss()
        return True

    async def _open(self) -> MemberServer:
        from dynamo_ray.storage.ownership import LOCK
        from dynamo_ray.storage.views import read_view

        if stop_marks.is_stopped_since(Path(self.data_dir).parent, self._life.entered_ms):
            why = "it was stopped while Ray's head was down"
            await asyncio.to_thread(self._end_cluster, why)
            raise ConnectionError(f"the node does not start, because {why}")
        if spread_dir := self.founding.get("spread_dir"):
            disk_names.check(Path(spread_dir), self.member.machine)
        view, saved = self._view(), read_view(Path(self.data_dir))
        # The node's new record overrides its last one, so it must first know its last weight.
        if self._is_restart() and saved is None:
            if _actor_id() and not self.member.machine:  # earlier releases did not pin such a node
                await asyncio.to_thread(head.check_node_is_there)
            known = await asyncio.to_thread(current_view, self.config.name, self.name)
            if known is None:
                raise ConnectionError(
                    "the node has no saved list of members, and waits for a running member"
                )
            view = merge_views(view, known)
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
        if not server.had_peers and _actor_id() and self._is_restart():
            _in_background(introduce_members, self.config.name, self.name)
        before = (saved or view).nodes().get(self.member.node)
        has_moved = self.member.machine and (before is None or before.host != self.host)
        if has_moved and _actor_id() and self._is_restart():
            _in_background(tell_head, self.config, server.view)
        if _actor_id():
            in_loop: Callable[..., object] = asyncio.get_running_loop().call_soon_threadsafe
            apply = partial(in_loop, server.node.on_rate_limits)
            _in_background(rate_limits.follow, self.config, apply, self._stopping)
        if self.member.machine:  # only now is the directory known to be this cluster's
            copy = Path(self.data_dir).parent, self._current_founding, self.member.machine
            with suppress(OSError):  # `follow` reports it, and tries again
                await asyncio.to_thread(copy_updates.save, *copy, None)
            if _actor_id():
                _in_background(copy_updates.follow, *copy, self._stopping)
        durability = Durability[self.config.settings.durability]
        if durability.survives_process and not durability.survives_power:
            earlier = server.storage.store.earlier_incarnation.hex()
            with suppress(OSError):
                self.closer = await asyncio.to_thread(LogSyncWatchdog, self.data_dir, LOCK, earlier)
        return server

    def _current_founding(self) -> Founding:
        return {**self.founding, "secrets": self.secrets}

    def _is_first_start(self) -> bool:
        return bool(self.founding["first_start"]) and not self._is_restart()


class CoordinatorActor(MemberActor):
    def __init__(self, founding: Founding, name: str, host: str) -> None:
        from dynamo_ray.server.coordinator.server import open_coordinator  # as in NodeActor

        self._open_coordinator = open_coordinator
        spread_dir = founding.get("spread_dir", "")
        self._machine = Machine("", "", host) if host else own_machine(spread_dir)
        self.host = self._machine.address
        self.leaving = False
        self._changes_nodes = not host and bool(self._machine.name or spread_dir)
        super().__init__(founding, name, name, host)

    def describe(self, wait_s: float = 0.0) -> dict[str, Any]:
        server = self.hosted.server
        if self.leaving or (server is not None and server.leaving):
            return {"state": LEAVING, "pid": os.getpid(), **self._config_status()}
        return super().describe(wait_s)

    def leave(self, timeout_s: float) -> bool:
        """Give pending requests up to `timeout_s` to finish, then stop the coordinator."""
        first, self.leaving = not self.leaving, True
        if first and self.hosted.server is not None:
            self.hosted.run(self.hosted.server.leave(timeout_s))
        return self.stop()

    async def _open(self) -> MemberServer:
        view = self._view()
        if self._is_restart():
            known = await asyncio.to_thread(current_view, self.config.name)
            self._began_stale = known is None
            view = merge_views(view, known or View())
        port = old_port(view, self.name, self.host)
        zone, machine = self._machine.zone, self._machine.name
        server = await self._open_coordinator(
            self.config, self.secrets, self.name, self.host, view, port, zone, machine, self.ports
        )
        server.extra_status = self._keeper.status
        if _actor_id():
            # `hosted` is looked up late, because it may not be assigned yet.
            arguments = self.config.cluster_id, lambda *call: self.hosted.call(*call)
            for service in server.add_ons:
                _in_background(service.follow_settings, *arguments)
        return server
