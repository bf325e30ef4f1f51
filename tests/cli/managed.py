"""A cluster over loopback that the commands can change: only their calls to Ray are replaced."""

import os
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path

from dynamo_ray.actors import additions, fleet, placement, pool, rolling_restart
from dynamo_ray.actors.calls.briefing import FIELDS
from dynamo_ray.actors.ray_cluster import presence
from dynamo_ray.admin import status
from dynamo_ray.cluster import node_changes
from dynamo_ray.cluster.changing import autoscaling, reconfiguring
from dynamo_ray.cluster.starting import start_arguments
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.server.host import ENVIRONMENT
from dynamo_ray.server.node import housekeeping
from dynamo_ray.storage.disk import RealDisk
from tests.cli.conftest import known_as
from tests.server import joining
from tests.support.loopback import Threaded

NAME = "shop"
SETTINGS = Settings(partitions=8, times=Times(suspect_s=60.0))


class Managed(node_changes.NodeChanges):
    """Three nodes. With `machines`, Ray has these, and each of the first three has a node.

    `zones` has the zone of each machine, or without machines that of each node.
    `disk_bytes` is the size of each machine's disk. All files of its nodes count against it.
    """

    name = NAME

    def __init__(self, folder, patch, stack: ExitStack, machines=(), disk_bytes=0, zones=()):
        self._patch, self._machines, self._disk_bytes = patch, machines, disk_bytes
        self._kv, self._zones = {}, zones or [""] * 4
        self.threaded = Threaded(folder, nodes=3, coordinators=1, settings=SETTINGS)
        self.cluster, self.run = self.threaded.cluster, self.threaded.run
        homes = zip(self.cluster.config.members, machines or [""] * 3, self._zones, strict=False)
        members = tuple(replace(one, machine=machine, zone=zone) for one, machine, zone in homes)
        self.config = self.cluster.config = replace(self.cluster.config, name=NAME, members=members)
        self._replace_ray()
        known_as(NAME, stack.enter_context(self.threaded))
        self.run(self.cluster.healthy())

    def _replace_ray(self):
        def patch(module, **replacements):
            for name, one in replacements.items():
                self._patch.setattr(module, name, one)

        def nothing(*_):
            return None

        for module in ("cli.nodes.node", "cli.cluster.settings"):
            self._patch.setattr(f"{module}.attached", lambda *_, **__: self)
        patch(node_changes, acting_on=nullcontext, POLL_S=0.02)
        patch(fleet.lookup, survey=self._survey, locate=lambda _: self._survey()[0])
        patch(fleet.announcing, publish=self._publish, announce_settings=self._announce_settings)
        patch(fleet.node_calls, join=self._join, set_weight=self._set_weight, check_release=nothing)
        patch(fleet.stopping, end=nothing)
        patch(pool, reconcile=nothing)
        patch(additions, interrupted=nothing, noted=lambda *_: nullcontext())
        patch(autoscaling, on_resize=nothing)
        patch(placement, do_on=lambda _, work, *given: work(*given), name_disks=nothing)
        machines = [Machine(*one, "") for one in zip(self._machines, self._zones, strict=False)]
        patch(presence, machines_for_node=lambda *_: machines)
        patch(rolling_restart, observe=self._observe, upgrade_lock=nullcontext)
        patch(reconfiguring, _save=nothing)
        patch(ray_internals, kv_get=lambda key, namespace: self._kv.get(key), kv_put=self._kv_put)
        patch(start_arguments, MIN_MEMORY=0)
        patch(status, REQUEST_S=60.0)  # so that no node seems silent on a busy machine
        if self._machines:
            patch(housekeeping, nodes_on_host=lambda *_: (1, 1))
        if self._disk_bytes:
            patch(RealDisk, room=lambda disk: self._room(Path(disk.name)))

    def inside(self, function):
        """Call `function` in the cluster's event loop."""

        async def call():
            return function()

        return self.run(call())

    def _room(self, folder):
        if self._machines:
            folder = self.cluster.folder / folder.relative_to(self.cluster.folder).parts[0]
        used = 0
        for parent, _, names in os.walk(folder if self._machines else self.cluster.folder):
            for name in names:
                try:
                    used += os.stat(os.path.join(parent, name)).st_size
                except FileNotFoundError:
                    continue
        return max(0, self._disk_bytes - used), self._disk_bytes

    def free(self, size):
        """Make room on each disk, as if other files had been deleted."""
        self._disk_bytes += size

    def _survey(self, name=NAME):
        def ask():
            view, described = View(), {}
            for name, node in self.cluster.nodes.items():
                view, own = merge_views(view, node.view), node.summary()
                described[name] = {field: own[field] for field in FIELDS if field in own}
                described[name]["data_dir"] = str(self.cluster.folder / name)
            return fleet.ClusterInfo(self.config, view, []), described

        return self.inside(ask)

    def _observe(self, name):
        place, described = self._survey()
        return rolling_restart.ObservedCluster(place, 0, described, (), frozenset())

    def _publish(self, name, view):
        members = [*self.cluster.nodes.values(), *self.cluster.coordinators.values()]
        self.inside(lambda: [one.learn(view) for one in members])

    def _kv_put(self, key, value, namespace):
        self._kv[key] = value.encode()

    def _announce_settings(self, name):
        limit = reconfiguring.live_settings.read(self.config.cluster_id).node_memory
        self._patch.setenv(ENVIRONMENT, limit)
        nodes = self.cluster.nodes.values()
        self.inside(lambda: [one.housekeeping.set_memory_limit(limit) for one in nodes])

    def _join(self, name, member, folder, view, is_repeated=False):
        known = merge_views(self._survey()[0].view, view)
        self._publish(name, self.run(joining.start(self.cluster, member, known)).view)

    def _set_weight(self, name, node, weight):
        self.inside(lambda: self.cluster.nodes[node].weigh(weight))
