"""The loop that adds and replaces nodes as machines come and go (core/following/follower.py).

One coordinator, the leader, checks machines and nodes. The others read its journal of changes.
"""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import replace
from math import inf
from typing import Any

from dynamo_ray.actors import fleet, following_store
from dynamo_ray.actors.fleet import NODE, ClusterInfo
from dynamo_ray.actors.placement import short_waits
from dynamo_ray.actors.ray_cluster.presence import Presence, shutdowns
from dynamo_ray.actors.rolling_restart import is_upgrading
from dynamo_ray.core.following.checks import Observation
from dynamo_ray.core.following.follower import (
    Follower,
    FollowerEffect,
    Publish,
    SetWeight,
    StartNode,
    StopNode,
    is_left_empty,
)
from dynamo_ray.core.following.journal import Journal
from dynamo_ray.core.following.setting import Following
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.errors import DynamoError
from dynamo_ray.server.coordinator.server import CoordinatorServer

POLL_S, BUSY_POLL_S, MAX_POLL_S = 5.0, 1.0, 30.0
BUSY_S = 60.0  # how long rounds stay frequent after any news
REPORTERS = 3  # the coordinators that look for shutdowns if following is off
PUBLISH_S = 20.0  # a leader that was paused for longer may act on facts that no longer hold
CPU_SHARE = 0.05  # rounds compete with the coordinator's requests, so costly ones come less often
_log = logging.getLogger("dynamo_ray.following")


class FollowingLoop:
    def __init__(self, me: str, server: CoordinatorServer, stopping: threading.Event) -> None:
        self._server, self._stopping = server, stopping
        self._cluster, self._cluster_id = server.config.name, server.config.cluster_id
        self._follower, self._presence = Follower(me), Presence()
        self._info: ClusterInfo | None = None
        self._me, self._setting = me, Following()
        self._shutdowns: list[str] = []
        self._news_at = -inf
        self._switched_on_at = 0.0
        self._problem = ""
        self._failures: list[str] = []

    def status(self) -> dict[str, Any]:
        """Report progress in adding and replacing nodes as machines come and go. Thread-safe."""
        if not self._setting.replace_after_s:
            return {"following": {}, "shutdowns": self._shutdowns}
        journal = self._follower.journal
        since = max(self._follower.changed_at, self._switched_on_at)
        report = {name: getattr(journal, name) for name in ("version", "leader", "done", "waiting")}
        report |= {"replace_after_s": self._setting.replace_after_s, "problem": self._problem}
        report["max_machines"] = self._setting.limit
        return {
            "following": report | {"age_s": round(time.monotonic() - since, 1)},
            "shutdowns": [],
        }

    def run(self) -> None:
        """Keep adding and replacing storage nodes as machines join or leave the Ray cluster.

        Polls until this coordinator stops. Only the leader acts, and only with `--follow-machines`.
        """
        pause_s = BUSY_POLL_S
        while not self._stopping.wait(pause_s):
            began, has_acted, problem = time.thread_time(), False, ""
            try:
                has_acted = self.run_round()
            except Exception as error:  # Ray's head node may be down
                problem = f"Ray's machines cannot be checked ({error})"
            if problem and problem != self._problem:
                _log.warning("%s", problem)
            self._problem = problem
            rest_s = min(MAX_POLL_S, (time.thread_time() - began) / CPU_SHARE)
            is_busy = has_acted or time.monotonic() - self._news_at < BUSY_S
            pause_s = max(rest_s, BUSY_POLL_S if is_busy else POLL_S)

    @short_waits()  # a round that takes LEADER_TIMEOUT_S restarts the time until a replacement
    def run_round(self) -> bool:
        """Add, drain or replace storage nodes as machines join or leave the Ray cluster.

        Does nothing unless this coordinator is the leader. Returns whether it made a change.
        """
        if not self._leads():
            return False
        follower, before = self._follower, self._follower.journal
        seen = self._observe()
        journal, effects = follower.decide(seen, time.monotonic(), time.time(), self._failures)
        if journal is None or not self._write(journal):
            return False
        news = [text for at, text in journal.done if (at, text) not in before.done]
        for text in (*news, *(one for one in journal.waiting if one not in before.waiting)):
            _log.warning("%s", text)
            self._news_at = time.monotonic()
        self._failures = []
        for effect in effects:
            # A new node could copy its encryption mode from a member that has not restarted yet.
            if isinstance(effect, StartNode) and is_upgrading(self._cluster):
                self._failures.append(f"{effect.member.name} starts once the upgrade has finished")
                continue
            try:
                self._perform(effect, seen)
            except DynamoError as error:
                self._failures.append(str(error))
            if not self._write(follower.renewed()):
                break
        return len(effects) > len(self._failures)

    def _leads(self) -> bool:
        follower = self._follower
        if not self._setting.replace_after_s:
            self._switched_on_at = time.monotonic()
        self._setting = following_store.read_setting(self._cluster_id) or Following()
        if not self._setting.replace_after_s:
            self._shutdowns = self._describe_shutdowns()
            return False
        follower.on_journal(following_store.read_journal(self._cluster_id), time.monotonic())
        pool = [one.name for one in serving(self._server.view)]
        if not follower.leads and follower.may_take_over(time.monotonic(), pool):
            self._write(follower.renewed())
        return follower.leads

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

    def _write(self, journal: Journal) -> bool:
        if self._stopping.is_set() or not following_store.write_journal(self._cluster_id, journal):
            return False
        self._follower.on_journal(journal, time.monotonic())
        return True

    def _observe(self) -> Observation:
        info = self._info = self._info or fleet.locate(self._cluster)
        placement, suspected = self._server.placement, self._server.detector.suspected
        members, heard = placement.ring.members, placement.view.nodes().keys() - suspected
        used = {one.machine for one in members}
        answering = {one.machine for one in members if one.node in heard}

        def is_in_doubt(machine: str) -> bool:
            matters = machine in used or not is_left_empty(machine, placement.view)
            return matters and machine not in answering

        info = replace(info, view=placement.view)
        setting, presence = self._setting, self._presence
        limit = 0 if self._follower.journal.starting else setting.limit
        machines, draining, without_disk = presence.look(info, members, is_in_doubt, limit)
        seen = Observation(placement, machines, draining, {}, setting.replace_after_s, without_disk)
        seen = replace(seen, limit=setting.limit, avoid_spot=setting.avoid_spot)
        if not self._follower.needs_statuses(seen):
            return seen
        # Calls to an actor that waits for its machine would pile up.
        nodes = [*members, *self._follower.journal.starting]
        gone = {one.name for one in nodes if one.machine not in machines and one.node not in heard}
        actors = fleet.members(self._cluster, NODE)
        asked = {name: actor for name, actor in actors.items() if name not in gone}
        statuses: dict[str, dict[str, Any]] = {name: {"state": "down"} for name in actors}
        statuses |= fleet.brief(asked, placement.view, fleet.POLL_S)
        placement = placement.learn(fleet.merged(placement.view, statuses.values()))
        kinds = {one.get("ephemeral") for one in statuses.values() if one["state"] == "up"}
        presence.are_disks_ephemeral = kinds == {True}
        ended = shutdowns(placement.view, [one for one in nodes if one.name in gone])
        return replace(seen, placement=placement, statuses=statuses, shutdowns=ended)

    def _perform(self, effect: FollowerEffect, seen: Observation) -> None:
        cluster, statuses = self._cluster, seen.statuses
        match effect:
            case StartNode(new):
                folder = fleet.dir_for_new_node(cluster, new.machine, seen.placement.view, statuses)
                info = replace(fleet.locate(cluster), view=seen.placement.view)
                if not self._stopping.is_set():
                    fleet.create_node(info, new, str(folder / new.name))
            case StopNode(name) if statuses[name]["state"] == "down":
                fleet.remove(cluster, NODE, [name])
            case StopNode(name):
                fleet.end(cluster, name)
            case SetWeight(name, weight):
                fleet.set_weight(cluster, name, weight)
            case Publish(view):
                fleet.publish_within(cluster, view, statuses, PUBLISH_S)
