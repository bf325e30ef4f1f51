"""Keeps the cluster's actors from inheriting the `runtime_env` of the Ray job that creates them.

Ray rebuilds an actor's environment when it restarts the actor, and gives up for good if that fails.
The job's archives, package index and setup hook may be gone by then. So members inherit only the
job's environment variables, unless the machines need the `runtime_env` to import dynamo-ray.
"""

from __future__ import annotations

import importlib
import logging
from collections.abc import Mapping, Sequence
from functools import lru_cache
from importlib.util import find_spec
from typing import Any

import ray

from dynamo_ray.actors import placement
from dynamo_ray.actors.actor_stub import MEMBERS
from dynamo_ray.actors.replies import replies
from dynamo_ray.ray_compat.ray_internals import create_without

INHERITED = {"env_vars", "config", "excludes", "_ray_commit"}
_log = logging.getLogger("dynamo_ray.start")


def create_actor(kind: type, options: Mapping[str, Any], args: Sequence[Any]) -> Any:
    """Create and return an actor that, if possible, does not depend on this job's runtime_env."""
    context = ray.get_runtime_context()
    fields = tuple(sorted({name for name, one in context.runtime_env.items() if one} - INHERITED))
    if fields and _is_installed(fields, placement.candidate_ids()):
        if (actor := create_without(fields, kind, options, args)) is not None:
            return actor
    return ray.remote(kind).options(**options).remote(*args)


@lru_cache(maxsize=1)
def _is_installed(fields: tuple[str, ...], node_ids: frozenset[str]) -> bool:
    """Return whether this version of dynamo-ray is installed on the Ray nodes themselves.

    The test imports it without the runtime_env `fields` (such as "pip") that could supply it.
    """

    class Probe:  # a nested class is pickled by value
        def installed(self) -> set[str]:
            try:
                importlib.import_module(MEMBERS)
            except ImportError:
                return set()
            version = importlib.import_module("dynamo_ray.core.release").VERSION
            return {version, "lua"} if find_spec("lupa") else {version}

    probes = {
        one: create_without(fields, Probe, {"num_cpus": 0, **placement.at_ray_node(one)}, ())
        for one in placement.reachable_among(node_ids)
    }
    probes = {one: probe for one, probe in probes.items() if probe is not None}
    found = replies({one: probes[one].installed.remote() for one in probes}, placement.INSPECT_S)
    for probe in probes.values():
        ray.kill(probe)
    if found and all(one >= Probe().installed() for one in found.values()):
        return True
    _log.warning(
        "members will need this job's runtime_env (%s) whenever they restart; to avoid that,"
        " install this release of dynamo-ray, with the same extras, on every machine",
        ", ".join(fields),
    )
    return False
