"""Observes Ray's machines for the autoscaler (core/autoscaling/), and carries out its changes.

The keeper's loop calls it in every coordinator. Only the leader looks at machines and nodes.
"""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from dynamo_ray.actors import fleet
from dynamo_ray.actors.autoscaling import records
from dynamo_ray.actors.fleet import NODE, ClusterInfo
from dynamo_ray.actors.ray_cluster.presence import Presence, shutdowns
from dynamo_ray.actors.upgrading.rolling_restart import is_upgrading
from dynamo_ray.core.autoscaling.autoscaler import (
    Autoscaler,
    AutoscalerEffect,
    Publish,
    SetWeight,
    StartNode,
    StopNode,
    is_left_empty,
)
from dynamo_ray.core.autoscaling.checks import Observation
from dynamo_ray.core.autoscaling.journal import Journal
from dynamo_ray.core.autoscaling.setting import AutoscalingSetting
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.errors import DynamoError

if TYPE_CHECKING:
    from dynamo_ray.server.member_server import MemberServer

REPORTERS = 3  # the coordinators that look for shutdowns if autoscaling is off
PUBLISH_S = 20.0  # a leader that was paused for longer may act on facts that no longer hold
_log = logging.getLogger("dynamo_ray.following")


class NodeChanger:
    """Observes the machines for a coordinator's keeper, and makes its changes of the ring.

    `setting` is the cluster's, as last read. `failures` has the errors of the last round's changes.
    """

    def __init__(self, me: str, server: MemberServer, stopping: threading.Event) -> None:
        self._server, self._stopping = server, stopping
        self._cluster, self._cluster_id = server.config.name, server.config.cluster_id
        self._presence = Presence()
        self._me, self.setting = me, AutoscalingSetting()
        self._shutdowns: list[str] = []
        self.failures: list[str] = []

    def status(self, autoscaler: Autoscaler, error: str) -> dict[str, Any]:
        if not self.setting.replace_after_s:
            return {"following": {}, "shutdowns": self._shutdowns}
        journal, problem = (
            autoscaler.journal,
            error and f"Ray's machines cannot be checked ({error})",
        )
        report = {name: getattr(journal, name) for name in ("version", "leader", "done", "waiting")}
        report |= {"replace_after_s": self.setting.replace_after_s, "problem": problem}
        age_s = round(time.monotonic() - autoscaler.changed_at, 1) if journal.version else 0.0
        report |= {"max_machines": self.setting.limit, "age_s": age_s}
        return {"following": report, "shutdowns": []}

    def is_autoscaling(self) -> bool:
        """Read the setting, and return whether the cluster follows Ray's machines."""
        self.setting = records.read_setting(self._cluster_id) or AutoscalingSetting()
        if not self.setting.replace_after_s:
            self._shutdowns = self._describe_shutdowns()
        return bool(self.setting.replace_after_s)

    def report(self, before: Journal, journal: Journal) -> bool:
        """Log what is new in a journal that was just saved, and return whether anything is."""
        self.failures = []  # the journal has them
        news = [text for at, text in journal.done if (at, text) not in before.done]
        news += [one for one in journal.waiting if one not in before.waiting]
        for text in news:
            _log.warning("%s", text)
        return bool(news)

    def perform(self, effect: AutoscalerEffect, seen: Observation) -> bool:
        """Try to make a change, and return whether that worked."""
        # A new node could copy its encryption mode from a member that has not restarted yet.
        if isinstance(effect, StartNode) and is_upgrading(self._cluster):
            self.failures.append(f"{effect.member.name} starts once the upgrade has finished")
            return False
        try:
            self._perform(effect, seen)
        except DynamoError as error:
            self.failures.append(str(error))
            return False
        return True

    def _describe_shutdowns(self) -> list[str]:
        server = self._server
        absent = [one for one in server.ring.members if one.node in server.detector.suspected]
        away = {one.machine for one in absent}
        earlier = (m for m in serving(server.view) if m.name < self._me and m.machine not in away)
        if not absent or len(list(earlier)) >= REPORTERS:
            return []
        ended = shutdowns(server.view, absent)
        return [
            f"machine {one.machine} was shut down ({ended[one.machine].reason}); start Ray on it"
            f" again, or if it is lost, run `dynamo-ray node replace {one.name}`"
            for one in absent
            if one.machine in ended
        ]

    def observe(self, info: ClusterInfo, autoscaler: Autoscaler) -> Observation:
        placement, suspected = self._server.placement, self._server.detector.suspected
        members, heard = placement.ring.members, placement.view.nodes().keys() - suspected
        used = {one.machine for one in members}
        answering = {one.machine for one in members if one.node in heard}

        def is_in_doubt(machine: str) -> bool:
            matters = machine in used or not is_left_empty(machine, placement.view)
            return matters and machine not in answering

        info = replace(info, view=placement.view)
        setting, presence = self.setting, self._presence
        limit = 0 if autoscaler.journal.starting else setting.limit
        machines, draining, without_disk = presence.look(info, members, is_in_doubt, limit)
        seen = Observation(placement, machines, draining, {}, setting.replace_after_s, without_disk)
        seen = replace(
            seen, limit=setting.limit, kept=setting.kept_machines, avoid_spot=setting.avoid_spot
        )
        if not autoscaler.needs_statuses(seen):
            return seen
        # Calls to an actor that waits for its machine would pile up.
        nodes = [*members, *autoscaler.journal.starting]
        gone = {one.name for one in nodes if one.machine not in machines and one.node not in heard}
        actors = fleet.registry.members(self._cluster, NODE)
        asked = {name: actor for name, actor in actors.items() if name not in gone}
        names = fleet.registry.member_names(self._cluster, NODE)
        statuses: dict[str, dict[str, Any]] = {name: {"state": "down"} for name in names}
        statuses |= fleet.polling.brief(asked, placement.view, fleet.timeouts.POLL_S)
        placement = placement.learn(fleet.polling.merged(placement.view, statuses.values()))
        kinds = {one.get("ephemeral") for one in statuses.values() if one["state"] == "up"}
        presence.are_disks_ephemeral = kinds == {True}
        ended = shutdowns(placement.view, [one for one in nodes if one.name in gone])
        return replace(seen, placement=placement, statuses=statuses, shutdowns=ended)

    def _perform(self, effect: AutoscalerEffect, seen: Observation) -> None:
        cluster, statuses = self._cluster, seen.statuses
        match effect:
            case StartNode(new):
                folder = fleet.node_calls.dir_for_new_node(
                    cluster, new.machine, seen.placement.view, statuses
                )
                info = replace(fleet.lookup.locate(cluster), view=seen.placement.view)
                if not self._stopping.is_set():
                    fleet.creating.create_node(info, new, str(folder / new.name))
            case StopNode(name) if statuses[name]["state"] == "down":
                fleet.stopping.remove(cluster, NODE, [name])
            case StopNode(name):
                fleet.stopping.end(cluster, name)
            case SetWeight(name, weight, if_record):
                fleet.node_calls.set_weight(cluster, name, weight, if_record)
            case Publish(view):
                fleet.announcing.publish_within(cluster, view, statuses, PUBLISH_S)
