"""Tells a node of its machine's risks and drain, and tells the readiness check of the node."""

import logging
import os
import threading
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import ray

from dynamo_ray.actors.hosting.server_thread import HostedServer
from dynamo_ray.actors.pods import profile, risks
from dynamo_ray.actors.ray_cluster.placement import TASK_S
from dynamo_ray.core.autoscaling.readiness import keeps_pod_ready
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.sites import SPILLING
from dynamo_ray.process.polling import follow_changes
from dynamo_ray.profiles.files import NODES, home
from dynamo_ray.profiles.pod import BEAT_S, Pod, pod_of
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.server.ray_worker import RAYLET, takes_spills
from dynamo_ray.storage.disk import LOCK, disk_at
from dynamo_ray.storage.errors import StorageError

POLL_S = 1.0
_log = logging.getLogger("dynamo_ray.server")


class NodeInPod:
    def __init__(self, member: Member, folder: Path) -> None:
        self._member, self._folder = member, folder
        self._is_ephemeral = risks.is_ephemeral(folder)
        self._pod = pod_of(os.environ.get(RAYLET, ""))
        self._risks: list[str] = []  # shared with the server, which shows them in its status
        self._unknown: list[str] = []  # shown only at a start, as nothing need be wrong
        self._has_looked = threading.Event()
        # A cluster on one machine is told so anyway, and outside Kubernetes it is often a trial.
        self._matters = bool(member.machine or risks.is_in_kubernetes())

    def status(self) -> dict[str, Any]:
        return {"ephemeral": self._is_ephemeral, "ray_node": self._pod and self._pod.ray_node}

    def risks(self) -> list[str]:
        """Return what a start says about the node's machine, once that is known."""
        if self._matters and self._pod:
            self._has_looked.wait(TASK_S)
        return self._risks + self._unknown

    def run(self, hosted: HostedServer, stopping: threading.Event) -> None:
        """Keep the node and the readiness check informed, until `stopping`."""
        if self._pod:  # in its own thread, as calls to Ray block while its head is down
            threading.Thread(target=_beat, args=(self._pod, hosted, stopping), daemon=True).start()
        if self._pod and takes_spills(self._folder, self._pod.raylet):
            self._risks.append(f"{self._member.name}: {SPILLING}")
        context = ray.get_runtime_context()
        if self._matters:
            threading.Thread(target=self._look, args=(context, stopping), daemon=True).start()
        while hosted.server is None:
            if stopping.wait(POLL_S / 10):
                return
        hosted.server.risks = self._risks
        if not self._member.machine:
            arguments = hosted.server.config.name, self._folder, stopping
            threading.Thread(target=show_in_home, args=arguments, daemon=True).start()
        if self._member.machine and self._pod and risks.is_in_kubernetes():
            kept = hosted, self._folder, self._pod.ray_address, stopping
            threading.Thread(target=profile.keep, args=kept, daemon=True).start()
        if not self._matters:
            return
        ray_node = context.get_node_id()
        follow_changes(
            None,
            lambda: ray_internals.drain_deadlines(ray_node).get(ray_node),
            lambda deadline_s: hosted.call(hosted.server.health.on_drain, deadline_s),
            lambda error: _log.warning("could not ask Ray for drains, will retry: %r", error),
            lambda: stopping.wait(POLL_S),
        )

    def _look(self, context: Any, stopping: threading.Event) -> None:
        def named(*texts: str) -> list[str]:
            return [f"{self._member.name}: {text}" for text in texts]

        def pause(pause_s: float) -> bool:
            self._has_looked.set()  # a start waits only for the first attempt
            return stopping.wait(pause_s)

        try:
            labels: Mapping[str, str] = context.get_node_labels()
            self._risks += named(*risks.risks_of(self._folder, labels))
            self._unknown = named(*risks.unknown_risks(self._member, self._folder, labels))
            if risks.is_autoscaled(pause):
                self._risks += named(risks.AUTOSCALED)
        finally:
            self._has_looked.set()


def show_in_home(cluster: str, folder: Path, stopping: threading.Event) -> None:
    """Hold a lease in the home folder, for the machines that share it but cannot see `folder`."""
    with suppress(OSError, StorageError):  # no data depends on it
        if home().is_dir() and not folder.resolve().is_relative_to(home().resolve()):
            with closing(disk_at(home() / NODES / cluster / folder.name)) as disk:
                disk.lock(LOCK)
                stopping.wait()


def _beat(pod: Pod, hosted: HostedServer, stopping: threading.Event) -> None:
    while not stopping.is_set():
        with suppress(OSError):  # a missing beat makes the pod not ready
            if pod.is_probed:
                server = hosted.server
                pod.beat(server is not None and keeps_pod_ready(hosted.call(server.summary)))
        stopping.wait(BEAT_S)
