"""Carries out the steps of core/kubernetes.py, each in a process of its own.

Most are the commands that an operator would run. A process that has joined Ray ends with Ray's
head, and the loop that takes the steps must not.
"""

import logging
import subprocess
import sys
import time
from pathlib import Path

from dynamo_ray.core.kubernetes import Step, Values, may_be_absent
from dynamo_ray.errors import DynamoError
from dynamo_ray.process.subprocesses import command_for
from dynamo_ray.profiles.files import CONFIG_FILE

# A step that takes longer is ended and taken again, in case the values have changed meanwhile.
MOVE_S = 120.0
LIMIT_S = 6 * 3600.0  # for a step that does not end by itself
_log = logging.getLogger("dynamo_ray.kubernetes")


class Steps:
    """Changes the cluster `name`, whose data directory is `folder` on every pod."""

    def __init__(self, name: str, folder: Path, ports: str) -> None:
        self._name, self._folder, self._ports = name, folder, ports
        self._began = time.monotonic()

    def has_file(self) -> bool:
        """Return whether the head's disk knows the cluster."""
        return (self._folder / CONFIG_FILE).exists()

    def take(self, step: Step, names: list[str], values: Values, with_data: int) -> str:
        """Carry out a step. Return "" if it has succeeded, and else the error.

        `with_data` counts the pods that had a node in the last report, which a new store lacks.
        """
        for command in self.commands(step, names, values, with_data):
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=LIMIT_S
            )
            if done.returncode:
                lines = done.stderr.strip().splitlines() or [f"exit code {done.returncode}"]
                return next((x for x in reversed(lines) if x.startswith("error")), lines[-1])
            if output := (done.stderr + done.stdout).strip():
                _log.info("%s", output)
        return ""

    def commands(
        self, step: Step, names: list[str], values: Values, with_data: int
    ) -> list[list[str]]:
        def change(*words: str) -> list[str]:
            return ["dynamo-ray", *words, "--cluster", self._name, "--yes"]

        if step is Step.START:
            return self._start(values, with_data)
        if step is Step.SET_MEMORY:
            return [change("settings", f"node_memory={values.node_memory}")]
        if step is Step.REFILL_NODE:
            return [change("node", "drain", *names, "--weight=1", f"--wait={MOVE_S}")]
        if step is Step.ADD_NODE:
            return [command_for(__name__, "add_node", [self._name, *names])]
        if step is Step.REMOVE_NODE:
            return [change("node", "remove", *names, f"--wait={MOVE_S}")]
        if step is Step.FINISH_MOVES:
            return [change("ring", "commit", f"--wait={MOVE_S}")]
        assert step is Step.APPLY_SETTINGS
        settings = f"r={values.r}", f"durability={values.durability}"
        redis = change("redis", "--port", values.redis_port)
        commands = [
            change("upgrade", "--encrypt", values.encrypt),
            change("settings", *settings, "--force"),
        ]
        # The Redis port cannot be open while the cluster is encrypted with its secret.
        return [redis, *commands] if values.redis_port == "off" else [*commands, redis]

    def _start(self, values: Values, with_data: int) -> list[list[str]]:
        start = ["dynamo-ray", "start", self._name, "--data-dir", str(self._folder)]
        start += ["--ray-address", "auto", "--exist-ok", "--yes"]
        start += [f"--n={values.n}", f"--w={values.w}", f"--ports={self._ports}"]
        if self.has_file() and with_data:
            return [start]
        absent = may_be_absent(with_data, time.monotonic() - self._began)
        waiting = command_for(__name__, "check_joined", [str(absent), *values.pods(self._name)])
        start += [f"--r={values.r}", f"--durability={values.durability}"]
        start += [f"--encrypt={values.encrypt}", f"--redis-port={values.redis_port}"]
        # The memory limit is a step of its own, because one below the present use fails a start.
        return [waiting, start]


def check_joined(absent: str, *pods: str) -> None:
    """Exit with an error unless these pods have joined Ray, except for `absent` of them."""
    from dynamo_ray.actors.ray_cluster import attaching, placement

    try:
        attaching.attach_ray("auto")
        joined = {machine.name for machine in placement.machines()}
    except DynamoError as error:
        sys.exit(f"error: {error}")
    missing = [pod for pod in pods if pod not in joined]
    if len(missing) > int(absent):
        sys.exit(f"waiting for {', '.join(missing)} to join Ray")


def add_node(name: str, *pods: str) -> None:
    """Give a node to one of these pods, or exit with an error if none of them is ready for it."""
    from dynamo_ray.cluster import attach, node_changes
    from dynamo_ray.cluster.finding.ownership import acting_on

    try:
        with acting_on(attach(name).config):
            site = node_changes.site_for(name, None)
            # `node add` would fall back to a pod that has a node already.
            if site.member.machine not in pods and not site.is_repeated:
                sys.exit(f"waiting for {', '.join(pods)} to join Ray")
            node_changes.join(name, site, timeout_s=MOVE_S)
    except (DynamoError, TimeoutError) as error:
        sys.exit(f"error: {error}")
    print(f"added {site.member.name} on {site.member.machine}")
