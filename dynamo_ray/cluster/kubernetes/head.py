"""The command of the head's pod: it runs Ray's head, and makes the store follow the chart's values.

The store serves without this pod. It is needed only to restart members, and for changes.
"""

import json
import logging
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from dynamo_ray.admin.status import Status, statuses_of
from dynamo_ray.cluster.connecting.by_address import arguments_for, status_and_token
from dynamo_ray.cluster.kubernetes import state, storage_set
from dynamo_ray.cluster.kubernetes.api import Api, ApiError
from dynamo_ray.cluster.kubernetes.ray_start import ray_start
from dynamo_ray.cluster.kubernetes.steps import Steps
from dynamo_ray.cluster.kubernetes.storage_set import StorageSet
from dynamo_ray.core.kubernetes import Image, Report, Seen, Step, Values, next_step
from dynamo_ray.core.membership.pod_updates import IDLE, Pod, next_to_replace
from dynamo_ray.core.node.room import limit_objection
from dynamo_ray.core.release import Release
from dynamo_ray.core.settings import MIB
from dynamo_ray.errors import DynamoError
from dynamo_ray.profiles import files
from dynamo_ray.wire.keys import read_only_token

DISK = Path("/var/lib/dynamo_ray")
READY = Path("/tmp/ready")  # the pod's readiness probe looks for this file
PUBLISH_S = 30.0
USE_STEP_MIB = 16  # so that the report does not change with every write
BUSY_S, IDLE_S = 2.0, 5.0  # the pause after a step, and that after finding nothing to do
_log = logging.getLogger("dynamo_ray.kubernetes")


def main(name: str, ports: str, *ray_options: str) -> None:
    """Run until Ray's head exits. `ports` is the range in which the members listen."""
    READY.unlink(missing_ok=True)  # the folder may be a volume, which outlasts the container
    image = state.own_image()
    _make_private(DISK / name / files.CONFIG_FILE, *files.home().glob("*/*.json"))
    gcs = _folder_for_gcs(image)
    ray = subprocess.Popen(
        ray_start(
            "--head", "--num-cpus=0", "--include-dashboard=false", "--no-monitor", *ray_options
        ),
        env=os.environ | {"RAY_gcs_storage": "rocksdb", "RAY_gcs_storage_path": str(gcs)},
    )
    signal.signal(signal.SIGTERM, lambda *_: ray.terminate())
    loop = Reconciler(Api(), name, Steps(name, DISK / name, ports))
    threading.Thread(target=loop.run, daemon=True).start()
    sys.exit(ray.wait())


def _folder_for_gcs(image: Image) -> Path:
    """Return the folder of Ray's records, with those of the last head if this one can use them.

    With another Ray or Python, or a release that cannot restart the recorded members, the head
    begins afresh, and starts the store.
    """
    prefix = f"gcs-{image.ray}-{image.python}-"
    gcs = DISK / f"{prefix}{image.level}"
    for other in {*DISK.glob("gcs-*")} - {gcs}:
        protocol = other.name.removeprefix(prefix)
        if protocol.isdecimal() and image.release.works_with(Release(protocol=int(protocol))):
            other.rename(gcs)
        else:
            shutil.rmtree(other)
    return gcs


def _make_private(*paths: Path) -> None:
    """Take back the access that Kubernetes gives to a volume's `fsGroup` at some mounts."""
    for path in paths:
        with suppress(FileNotFoundError):
            path.chmod(0o600)


class Reconciler:
    """Compares the store with the chart's values again and again, and takes one step each time."""

    def __init__(self, api: Api, name: str, steps: Steps) -> None:
        self._api, self._name, self._steps = api, name, steps
        self._image = state.own_image()
        self._published = "", 0.0  # the token that was last put into the Secret, and when
        self._problem = ""  # why the last step failed
        self._chosen: Pod | None = None  # the pod that could be replaced in the last round
        self._done = ""  # the digest of the values for which the last round found nothing to do
        self._idle_since: dict[str, float] = {}  # of the nodes that serve nobody

    def run(self) -> None:
        while True:
            try:
                is_done = self.take_step() is Step.DONE
            except Exception as error:  # such as an API server that is down; Ray must go on
                is_done = False
                self._note(f"{type(error).__name__}: {error}")
            time.sleep(IDLE_S if is_done else BUSY_S)

    def take_step(self) -> Step:
        known, status = state.read(self._api, self._name), self._status()
        report = self._report(known, status)
        if report != known.report:
            self._write(report=report)
        self._done = ""
        if (values := known.values) is None:
            self._note("the chart's hook has not recorded any values; run `helm upgrade`")
            return Step.WAIT
        storage = storage_set.read(self._api, self._name) or StorageSet(self._name)
        pod, obstacle = self._next_to_replace(storage, status)
        before, self._chosen = self._chosen, pod
        if pod is not None:
            # The statuses of one round are not of one moment, so two rounds must agree.
            if pod == before:
                _log.info("replace pod %s", pod.name)
                self._api.delete("pods", pod.name, pod.uid)
            return Step.REPLACE_POD
        seen = None if status is None else self._seen(status, values, known, storage)
        step, names = next_step(self._name, values, seen)
        if step is Step.APPLY_SETTINGS and not self._begin_applying(known):
            step = Step.WAIT
        if obstacle and step in (Step.WAIT, Step.DONE):
            step = Step.WAIT
            self._note(f"the next outdated pod waits, because {obstacle}")
        elif step in (Step.WAIT, Step.DONE) and storage.digest != values.digest:
            # No member restarts meanwhile, so the health pod need not hold up evictions.
            self._done = storage.digest if storage.is_updated else ""
            self._note("Helm has not applied the values; if it failed, retry or `helm rollback`")
        elif step is Step.WAIT and seen and seen.lacks_room and not seen.has_memory:
            self._note(seen.lacks_room)
        elif step is Step.WAIT:
            self._note("the new settings wait until all pods are up to date and healthy")
        elif step is Step.DONE:
            self._done = storage.digest if storage.is_updated else ""
            self._note("")
        else:
            self._take(step, names, values, len(report.pods))
        return step

    def _next_to_replace(
        self, storage: StorageSet, status: Status | None
    ) -> tuple[Pod | None, str]:
        now, nodes = time.monotonic(), status.nodes if status else []
        idle = (node.name for node in nodes if node.state in IDLE)
        self._idle_since = {name: self._idle_since.get(name, now) for name in idle}
        if storage.is_updated or not storage.revision:
            return None, ""
        pods = storage_set.pods_of(self._api, storage)
        if status is None:
            return next_to_replace(pods, {}, 0, {})
        idle_s = {name: now - since for name, since in self._idle_since.items()}
        return next_to_replace(pods, statuses_of(status), status.moving, idle_s)

    def _begin_applying(self, known: state.State) -> bool:
        """Make the hook wait for the members' restarts. Return False if it has come first."""
        if known.applied == state.APPLYING:
            return True
        # The hook writes its values and then looks for this mark, so one of us sees the other.
        self._write(applied=state.APPLYING)
        if state.read(self._api, self._name).values == known.values:
            return True
        self._write(applied=known.applied)
        return False

    def _take(self, step: Step, names: list[str], values: Values, with_data: int) -> None:
        if not self._problem:  # a step that keeps failing is logged only once
            _log.info("%s", " ".join([step.name.lower().replace("_", " "), *names]))
        if step is Step.START and not self._steps.has_file():  # it may become another cluster
            self._write(applied="", memory="")
        if step is Step.SET_MEMORY:  # this pod may end before it can record the result
            self._write(memory="")
        self._note(problem := self._steps.take(step, names, values, with_data))
        if step is Step.SET_MEMORY and not problem:
            self._write(memory=values.node_memory)
        if step is Step.APPLY_SETTINGS:
            self._write(applied=state.FAILED if problem else self._settings(values))

    def _write(self, **entries: Report | str) -> None:
        state.write(self._api, self._name, **entries)

    def _status(self) -> Status | None:
        """Return the store's status, or None if no member answers. This also publishes tokens."""
        if (profile := files.load_profile(self._name)) is None:
            return None
        try:
            arguments = arguments_for(profile.addresses, profile.token)
            status, _ = status_and_token(arguments, members_only=True)
        except DynamoError:  # `start` then finds the members through Ray, and saves their addresses
            return None
        self._publish(profile.token)
        READY.touch()
        return status

    def _publish(self, token: str) -> None:
        """Put the tokens into their Secret, also from time to time, in case it has been deleted."""
        if token == self._published[0] and time.monotonic() - self._published[1] < PUBLISH_S:
            return
        tokens = {"token": token, "read-only-token": read_only_token(token)}
        self._published = token, time.monotonic()
        try:
            self._api.patch("secrets", f"{self._name}-tokens", {"stringData": tokens})
        except ApiError as error:
            _log.warning("%s", error)

    def _settings(self, values: Values) -> str:
        settings = values.r, values.durability, values.encrypt, values.redis_port
        return json.dumps([*settings, self._image.version, self._image.level])

    def _report(self, known: state.State, status: Status | None) -> Report:
        report = known.report or Report(self._image)
        report = report._replace(image=self._image, problem=self._problem, done=self._done)
        if status is None:
            return report
        pods = sorted({node.machine for node in status.nodes})
        digest = known.values.digest if known.values else ""
        report = report._replace(pods=pods, n=status.n, w=status.w, digest=digest)
        if used := max(node.memory.get("used", 0) for node in status.nodes):
            report = report._replace(used_mib=used // (USE_STEP_MIB * MIB) * USE_STEP_MIB)
        # Nodes may write new formats once all of them run the same release.
        if all(node.version == self._image.version for node in status.nodes):
            report = report._replace(level=max(report.level, self._image.level))
        return report

    def _seen(
        self, status: Status, values: Values, known: state.State, storage: StorageSet
    ) -> Seen:
        running = [node for node in status.nodes if node.pid]
        return Seen(
            {node.name: node.machine for node in status.nodes},
            is_healthy=status.healthy,
            drained=[node.name for node in running if not node.weight],
            is_moving=any(node.weight and not node.owned for node in running),
            is_full=any(node.state == "full" for node in running),
            is_updated=storage.is_updated and storage.digest == values.digest,
            is_ready=storage.is_ready,
            has_memory=known.memory == values.node_memory,
            lacks_room=limit_objection(statuses_of(status), values.node_memory),
            is_applied=known.applied == self._settings(values),
            is_applying=known.applied == state.APPLYING,
            has_failed=known.applied == state.FAILED,
        )

    def _note(self, problem: str) -> None:
        if problem != self._problem:
            _log.info("%s", problem or "the last step has succeeded")
        self._problem = problem
