"""Keeps the cluster's actors from inheriting the `runtime_env` of the Ray job that creates them.

Ray rebuilds a member's environment at each restart, and cannot start the member if that fails.
The job's archives, package index and setup hook may be gone by then. So members inherit only the
job's environment variables, unless the machines need the `runtime_env` to import dynamo-ray.
"""

import importlib
import logging
import subprocess
import sys
from functools import lru_cache
from importlib.util import find_spec

import ray

from dynamo_ray.actors.calls.replies import replies
from dynamo_ray.actors.hosting.actor_stub import MEMBERS
from dynamo_ray.actors.ray_cluster import placement, scheduling
from dynamo_ray.core.release import VERSION

_log = logging.getLogger("dynamo_ray.start")


def members_environment() -> scheduling.Environment:
    """Return the part of the caller's runtime_env that new members need."""
    own, bare = scheduling.own_environment(), scheduling.bare_environment()
    fields = tuple(sorted(own.keys() - bare.keys()))
    return bare if fields and _is_installed(fields, placement.candidate_ids()) else own


@lru_cache(maxsize=1)
def _is_installed(fields: tuple[str, ...], node_ids: frozenset[str]) -> bool:
    """Return whether this version of dynamo-ray is installed on the Ray nodes themselves.

    The test imports it without the runtime_env `fields` (such as "pip") that could supply it.
    """

    class Probe:  # a nested class is pickled by value
        def installed(self) -> set[str]:
            extras = {"lua"} if find_spec("lupa") else set()
            try:
                importlib.import_module(MEMBERS)
            except ImportError:
                return set()
            # Ray adds the folder of the job's script to the path, but that may be deleted.
            code = "import dynamo_ray; print(dynamo_ray.__version__)"
            done = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True)
            return {done.stdout.decode().strip(), *extras}

    probes = {
        one: scheduling.create_actor(
            Probe, scheduling.helper(placement.at_ray_node(one)), (), scheduling.bare_environment()
        )
        for one in placement.reachable_among(node_ids)
    }
    found = replies({one: probes[one].installed.remote() for one in probes}, placement.INSPECT_S)
    for probe in probes.values():
        ray.kill(probe)
    needed = {VERSION, "lua"} if find_spec("lupa") else {VERSION}
    if found and all(one >= needed for one in found.values()):
        return True
    _log.warning(
        "members will need this job's runtime_env (%s) whenever they restart; to avoid that,"
        " install this release of dynamo-ray, with the same extras, on every machine",
        ", ".join(fields),
    )
    return False
