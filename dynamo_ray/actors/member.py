"""What the actors of storage nodes (node.py) and coordinators (coordinator.py) have in common."""

import asyncio
import logging
import os
import signal
import threading
import time
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from dynamo_ray.actors import fleet, member_logs
from dynamo_ray.actors.calls.sealing import Key
from dynamo_ray.actors.fleet.cluster_info import RELEASE, MemberSpec
from dynamo_ray.actors.hosting import own_actor
from dynamo_ray.actors.hosting.server_thread import REQUEST_S, HostedServer, refusal
from dynamo_ray.actors.hosting.watchers import Watchers, in_background
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.keeper.loop import KeeperLoop
from dynamo_ray.actors.keeper.memory_kills import MemoryKills
from dynamo_ray.actors.ports import port_range
from dynamo_ray.actors.ray_cluster import interpreter
from dynamo_ray.actors.ray_state import current_secrets, deployment, live_settings, ray_key
from dynamo_ray.core.membership.cluster_config import config_from
from dynamo_ray.core.membership.membership import View, view_from
from dynamo_ray.core.release import OWN, Release, mismatch
from dynamo_ray.core.setting_changes import needing_restart
from dynamo_ray.profiles.restarts import SETTLED_S, CrashHistory
from dynamo_ray.server.allocator import keep_large_buffers
from dynamo_ray.server.host import ENVIRONMENT
from dynamo_ray.server.member_server import MemberServer, monotonic_ms
from dynamo_ray.server.ray_worker import lower_oom_score
from dynamo_ray.storage.errors import InUseElsewhereError
from dynamo_ray.wire.keys import CLIENT, client_token, token_id
from dynamo_ray.wire.tls import encryption

ANSWER_S = 5.0
# After SIGTERM, a slow disk may still have to write some megabytes. Ray kills the process
# after five seconds, Kubernetes after thirty.
CLOSE_S = 30.0
_log = logging.getLogger("dynamo_ray.server")


class CrashLoopError(Exception):
    """A member is in a crash loop: several times in a row, it exited soon after starting."""


class MemberActor:
    """The base class of the two actors. It runs one server on a thread, and answers Ray's calls.

    The constructor returns at once, and the server starts in the background. A restarted member
    gets the `spec` that it was first created with, so it reads later changes from Ray.

    spec      the cluster config, secrets and view from which the member started
    config    the cluster config, with the settings that have changed since
    secrets   the cluster's current secrets
    ports     the range in which the server may listen
    hosted    the server and its thread

    Tests also use these classes without Ray. `own_actor.actor_id()` is then empty.
    """

    _role = CLIENT  # the kind of requests that `handle` accepts
    _began_stale = False  # whether it restarted with no newer view than the one in `spec`
    _changes_nodes = False  # whether its keeper can add and replace nodes

    def __init__(self, spec: MemberSpec, name: str, *args: Any) -> None:
        """Start the server in the background. `args` are the actor's arguments after `spec`."""
        self._life = own_actor.life_of(spec)
        actor_id = own_actor.actor_id()
        if self._life.entry and not roster.record(self._life, actor_id, [spec, *args]):
            os._exit(0)  # a keeper has restarted a member that was stopped meanwhile
        lower_oom_score()
        keep_large_buffers()
        self.spec = spec
        self.name = name
        self.config = config_from(spec["charter"])
        self.secrets: list[bytes] = spec.get("secrets", [])  # sealed ones are opened later
        self.ports = port_range(spec.get("ports", ""))
        if encrypt := spec.get("encrypt"):
            os.environ[encryption.ENVIRONMENT] = encrypt
        self._stopping = threading.Event()
        if actor_id:
            member_logs.register(self.config.name, name)
        self._crashes = CrashHistory(self.config.name, name, self._life.entry or actor_id)
        self._memory = MemoryKills(self.config.name, name, self._life)
        self._keeper = KeeperLoop(self.config.name, self.config.cluster_id, name, self._stopping)
        self._watchers = Watchers(self.config.cluster_id, self._stopping)
        self._begin_at = time.monotonic() + self._crashes.pause_s
        self.hosted = HostedServer(self._begin)
        if self._life.entry:
            in_background(self._keeper.run)
            in_background(self._memory.follow, self.hosted, self._stopping)
        if actor_id and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self._on_sigterm)

    # ---- Ray calls

    def handle(self, request: bytes, *release: Any) -> bytes:
        """Serve one request that comes as a Ray call instead of over TCP, and return the reply.

        Such a call has no handshake, so it names the caller's `Release`. The request and the reply
        are sealed.
        """
        request = self._key.open(request)
        if not OWN.works_with(theirs := Release(*release)):
            return self._key.seal(refusal(request, mismatch(OWN, theirs)))
        return self._key.seal(self.hosted.handle(request, self._role))

    def describe(self, wait_s: float = 0.0) -> dict[str, Any]:
        """Return the member's status, after waiting up to `wait_s` for its start."""
        rotated = {"has_new_secret": True} if self.secrets != self.spec.get("secrets", []) else {}
        return self.hosted.describe(wait_s) | self._config_status() | rotated | {RELEASE: [*OWN]}

    def introduce(self) -> MemberSpec:
        """Return an up-to-date spec, with which a caller can connect or create another member."""
        rows = self.hosted.view_rows(ANSWER_S)
        is_current = bool(rows) and not self._began_stale
        current = {"secrets": [], "view": rows or self.spec["view"]}  # only the sealed ones travel
        current["deployment_id"] = self.config.deployment_id
        return {**self.spec, **current, "is_current": is_current, RELEASE: [*OWN]}

    def learn(self, rows: list[Any]) -> None:
        """Merge a membership view into the member's own."""
        self.hosted.call(lambda: self.hosted.server.learn(view_from(rows)))

    def reading(self) -> int:
        """Return this process's monotonic time in ms, which clients use to compute deadlines."""
        return monotonic_ms()

    def pid(self) -> int:
        return os.getpid()

    def stop(self, timeout_s: float = REQUEST_S) -> bool:
        """Stop the server gracefully and return True. Raises TimeoutError after `timeout_s`."""
        self._stopping.set()
        self._crashes.forget()
        self.hosted.close(timeout_s)
        return True

    @cached_property
    def _key(self) -> Key:
        return ray_key.get(fleet.registry.some_members(self.config.name, but=self.name))

    def _config_status(self) -> dict[str, Any]:
        config = self.config
        return {"charter": {"settings": config.settings.to_dict(), "revision": config.revision}}

    def _secret_report(self) -> dict[str, Any]:
        """Return which secrets the member has, and who still uses an old one."""
        if (server := self.hosted.server) is None:
            return {}
        ids = [token_id(client_token(secret)) for secret in self.secrets]
        return {"token_ids": ids, "old_users": self.hosted.call(server.old_secret_users)}

    # ---- starting the server

    async def _begin(self) -> MemberServer:
        """Make one attempt to start the server. After an error, `hosted` calls this again."""
        if time.monotonic() < self._begin_at:
            raise CrashLoopError(self._crashes.describe())
        self._crashes.begin()
        try:
            self._memory.check()
            if own_actor.actor_id():
                await self._read_changes()
            server = await self._open()
        except Exception as error:
            self._crashes.note(f"{type(error).__name__}: {error}")
            if isinstance(error, InUseElsewhereError) and self._life.is_restart:
                await asyncio.to_thread(self._give_way, error)
            raise
        self._crashes.note("")
        asyncio.get_running_loop().call_later(SETTLED_S, self._crashes.forget)
        if own_actor.actor_id():
            self._link_to_ray(server)
        return server

    async def _open(self) -> MemberServer:
        """Return the member's running server."""
        raise NotImplementedError

    def _view(self) -> View:
        return view_from(self.spec["view"])

    async def _read_changes(self) -> None:
        """Open the secrets in `spec`, and read from Ray what has changed since it was made."""
        cluster_id, key = self.config.cluster_id, await asyncio.to_thread(lambda: self._key)
        changed = await asyncio.to_thread(current_secrets.read, cluster_id, key)
        self.spec = fleet.cluster_info.opened(self.spec, key)
        self.secrets = changed or self.spec["secrets"]
        deployment_id = await asyncio.to_thread(deployment.id_of, self.config)
        self.config = replace(self.config, deployment_id=deployment_id)
        self._apply_settings(None, await asyncio.to_thread(live_settings.read, cluster_id))

    def _link_to_ray(self, server: MemberServer) -> None:
        """Let a running server learn of later changes through Ray, and tell the keeper of it."""
        self._watchers.watch_secrets(self._key, partial(self._set_secrets, server))
        self._watchers.watch_settings(partial(self._apply_settings, server))
        self._watchers.protect_files(getattr(self, "data_dir", ""))  # a coordinator has none
        server.actor_advice = lambda: [
            *self._memory.advice(),
            *self._keeper.notices,
            *interpreter.advice(),
        ]
        info = fleet.cluster_info.info_from(self.spec)
        self._keeper.on_serving(server, info, self._changes_nodes)

    # ---- changes while it runs

    def _set_secrets(self, server: MemberServer, secrets: list[bytes]) -> None:
        server.set_secrets(secrets)
        self.secrets = secrets

    def _apply_settings(self, server: Any, live: live_settings.LiveSettings) -> None:
        """Apply the settings that can change without a restart. `server` is None at the start."""
        if live.node_memory:
            os.environ[ENVIRONMENT] = live.node_memory
            self.spec = {**self.spec, "node_memory": live.node_memory}
            if server is not None:
                self._set_memory_limit(server, live.node_memory)
        if (new := live.config) is None or new.revision <= self.config.revision:
            return
        # Settings that need a restart are ignored. They are left from an interrupted change, which
        # only its command may finish.
        if needing_restart(self.config.settings, new.settings):
            return
        self.config = replace(self.config, settings=new.settings, revision=new.revision)
        self.spec = {**self.spec, "charter": self.config.to_dict()}
        if server is not None:
            server.set_config(self.config)

    def _set_memory_limit(self, server: Any, limit: str) -> None:
        """Give the running server a new memory limit. Only a node has one."""

    # ---- ending

    def _on_sigterm(self, *_: Any) -> None:
        """Stop the server, then exit with an error so that the member is restarted."""
        try:
            self.stop(CLOSE_S)
        finally:
            os._exit(1)

    def _give_way(self, error: Exception) -> None:
        """Stop a cluster on one machine, if another machine has taken over its data directory.

        Otherwise these nodes would take the directory back as soon as the other machine stops.
        """
        # In a cluster on several machines, the holder may be an earlier process of this very node.
        if fleet.cluster_info.info_from(self.spec).has_machines:
            return
        nodes = fleet.registry.members(self.config.name, fleet.NODE)
        statuses = fleet.polling.describe(nodes, ANSWER_S).values()
        # If another node still serves, the holder is only a command such as `data repair`.
        if not any(status["state"] in fleet.SERVING for status in statuses):
            self._end_cluster(str(error))

    def _end_cluster(self, why: str) -> None:
        _log.warning("the cluster stops on this machine, because %s", why)
        fleet.stopping.end_all(self.config.name, but=self.name)
        fleet.stopping.end_own_actor()
