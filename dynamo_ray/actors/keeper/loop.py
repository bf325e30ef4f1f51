"""The loop that observes Ray for a keeper, and carries out its decisions."""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray

from dynamo_ray.actors import fleet, pool
from dynamo_ray.actors.autoscaling import records
from dynamo_ray.actors.autoscaling.driver import NodeChanger
from dynamo_ray.actors.fleet import COORDINATOR, NODE, ClusterInfo
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.keeper.machine_requests import MachineRequests
from dynamo_ray.actors.keeper.watch import Watch
from dynamo_ray.actors.ray_cluster import placement, scheduling
from dynamo_ray.actors.upgrading.rolling_restart import is_upgrading
from dynamo_ray.core.autoscaling.journal import Journal
from dynamo_ray.core.keeper import repairs
from dynamo_ray.core.keeper.absences import absences
from dynamo_ray.core.keeper.keeper import Action, Keeper, RequestMachines
from dynamo_ray.core.keeper.observation import KEEPER_ACTOR, Actor, Death, Observation, Survey
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.ray_adapter import ray_internals

if TYPE_CHECKING:
    from dynamo_ray.server.member_server import MemberServer

POLL_S, BUSY_POLL_S, MAX_POLL_S = 5.0, 1.0, 30.0
BUSY_S = 60.0  # how long rounds stay frequent after any news, as machines often change in turn
CPU_SHARE = 0.05  # rounds compete with the member's requests, so costly ones come less often
LOOKERS = 4  # of the keepers that do not watch, this many look for deaths per POLL_S
_log = logging.getLogger("dynamo_ray.pool")


class KeeperActor:
    """The keeper that Ray restarts, so that the members come back even if all of them die."""

    def __init__(self, cluster: str, cluster_id: bytes) -> None:
        ray_internals.keep_output_from_drivers()
        loop = KeeperLoop(cluster, cluster_id, KEEPER_ACTOR, threading.Event())
        threading.Thread(target=loop.run, daemon=True).start()

    def pid(self) -> int:
        return os.getpid()


class KeeperLoop:
    """The keeper of the member `me`, or of the keeper actor.

    `_server` is set once the member serves, and `_changer` if it is a coordinator that can add and
    replace nodes. `_entries`, `_names` (of the actors, by member) and `_ended` are from the last
    look at the roster. `_problems` has the last error of each kind of step, to log it only once.
    """

    def __init__(self, cluster: str, cluster_id: bytes, me: str, stopping: threading.Event) -> None:
        self._cluster, self._cluster_id, self._me = cluster, cluster_id, me
        self._stopping = stopping
        self._keeper = Keeper(me or fleet.registry.keeper_name(cluster), time.monotonic())
        self._watch, self._requests = Watch(), MachineRequests()
        self._server: MemberServer | None = None
        self._info: ClusterInfo | None = None
        self._changer: NodeChanger | None = None
        self._entries: list[roster.Entry] = []
        self._names: dict[str, str] = {}
        self._ended: dict[Death, roster.Ended] = {}
        self._look_at = self._news_at = -inf
        self._slow_steps: dict[str, threading.Thread] = {}
        self._problems: dict[str, str] = {}
        self.notices: list[str] = []
        """Why members are down, for the status."""

    def on_serving(self, server: MemberServer, info: ClusterInfo, changes_nodes: bool) -> None:
        self._info, self._server = info, server
        if changes_nodes:
            self._changer = NodeChanger(self._me, server, self._stopping)

    def status(self) -> dict[str, Any]:
        """Report progress in adding and replacing nodes. Thread-safe."""
        problem = self._problems.get("round") or self._problems.get("machines", "")
        return self._changer.status(self._keeper.autoscaler, problem) if self._changer else {}

    def run(self) -> None:
        while not self._stopping.is_set():
            began = time.thread_time()
            self._try("round", self.run_round)
            rest_s = min(MAX_POLL_S, (time.thread_time() - began) / CPU_SHARE)
            is_busy = self._keeper.is_waiting or time.monotonic() - self._news_at < BUSY_S
            is_busy |= bool(self._me) and self._server is None  # it may have to lead once it serves
            if not self._try(
                "wait", self._watch.wait, max(rest_s, BUSY_POLL_S if is_busy else POLL_S)
            ):
                self._stopping.wait(BUSY_POLL_S)

    def _try(self, kind: str, step: Any, *args: Any) -> bool:
        """Take a step whose failure must not hold up the others. Return whether it worked."""
        try:
            step(*args)
        except Exception as error:  # Ray's head may be down
            if self._problems.get(kind) != str(error):
                _log.warning(
                    "a step of the keeper (%s) failed, and will be retried: %r", kind, error
                )
            self._problems[kind] = str(error)
            return False
        self._problems.pop(kind, None)
        return True

    @placement.short_waits()  # a round that takes as long as the leader's time-out loses the lead
    def run_round(self) -> None:
        if (seen := self._observe()) is None:
            return
        autoscaler, changer = self._keeper.autoscaler, self._changer
        before, failures = autoscaler.journal, changer.failures if changer else []
        actions, journal, changes = self._keeper.decide(
            seen, time.monotonic(), time.time(), failures
        )
        is_saved = journal is not None and self._write(journal)
        for action in actions:
            if not self._stopping.is_set():
                self._try(type(action).__name__, self._perform, action)
        if changer and seen.autoscaling and is_saved:
            news = changer.report(before, autoscaler.journal)
            for change in changes:
                if not self._write(autoscaler.renewed()):
                    break
                news |= changer.perform(change, seen.autoscaling)
            self._news_at = time.monotonic() if news else self._news_at

    def _write(self, journal: Journal) -> bool:
        if self._stopping.is_set() or not records.write_journal(self._cluster_id, journal):
            return False
        self._keeper.autoscaler.on_journal(journal, time.monotonic())
        return True

    # ---- observing

    def _observe(self) -> Observation | None:
        """Return what this keeper sees, or None if it is not its turn to look."""
        is_turn = time.monotonic() >= self._look_at or self._keeper.is_waiting or bool(self.notices)
        is_turn |= not self._me or self._keeper.autoscaler.leads
        is_autoscaling = self._changer is not None and self._changer.is_autoscaling()
        leads = (is_turn or self._me in self._coordinators()) and self._leads()
        if not (is_turn or leads):
            return None
        self._look(is_watching=leads or not self._me)
        if not self._entries:  # the cluster has stopped
            if not self._me:
                fleet.stopping.end_own_actor()
            return Observation()
        survey = autoscaling = None

        def look_at_machines() -> None:
            nonlocal survey, autoscaling
            if leads:
                survey = self._survey(info := self._current_info())
                if self._changer and is_autoscaling:
                    autoscaling = self._changer.observe(info, self._keeper.autoscaler)

        self._try("machines", look_at_machines)
        has_actor = KEEPER_ACTOR in self._names
        return Observation([*self._ended], has_actor, survey, is_autoscaling, autoscaling)

    def _coordinators(self) -> set[str]:
        return {one.name for one in serving(self._server.view)} if self._server else set()

    def _leads(self) -> bool:
        if self._me and self._server is None:
            return False
        journal = records.read_journal(self._cluster_id)
        if claim := self._keeper.claim(journal, time.monotonic(), self._coordinators()):
            self._write(claim)
        return self._keeper.autoscaler.leads

    def _look(self, is_watching: bool) -> None:
        self._entries, self._names = (
            roster.entries(self._cluster),
            fleet.registry.actor_names(self._cluster),
        )
        self._look_at = time.monotonic() + random.uniform(
            0, 2 * POLL_S * len(self._entries) / LOOKERS
        )
        alive = self._names.keys() - self._watch.died
        absent = (one for one in self._entries if one.member not in alive)
        self._ended = {one.death: one for one in map(roster.ended, absent) if one}
        environments = [one.life.environment for one in self._ended.values()]
        environments += [scheduling.own_environment()] if is_watching else []
        if any(map(ray_internals.packages_of, environments)):
            self._try("packages", roster.keep_packages, self._cluster)
        self._watch.watch(self._names if is_watching else {})
        causes = {
            one.member: self._ended[one].life.cause for one in self._ended if one.failures > 1
        }
        causes |= self._watch.problems()
        self.notices = [f"{name} does not serve: {why}" for name, why in causes.items() if name]

    def _current_info(self) -> ClusterInfo:
        if self._server and self._info:
            return replace(self._info, view=self._server.view)
        return fleet.lookup.locate(self._cluster)

    def _survey(self, info: ClusterInfo) -> Survey:
        actors, server = self._watch.actors(), self._server
        nodes = (server.ring if server else placed(info.config, info.view).ring).members
        silent_s = server.silences() if server else {}
        suspected = [one for one in nodes if one.node in silent_s]
        missed = [one.name for one in suspected] + [one.name for one in serving(info.view)]
        self.notices += absences(missed, actors, {one.member for one in self._entries})
        if not info.has_machines:
            return Survey(actors, {}, {}, ())
        joining = {one.machine for one in info.view.nodes().values()}
        placement.note_used(joining | {one.machine for one in nodes})
        for death, ended in self._ended.items():
            if death.failures > 1:  # an autoscaler may end the actors that wait for their machines
                places = placement.candidates(ended.life.where)
                actors[death.member] = Actor(death.actor, places, answers=False, is_pending=True)
        survey = Survey(
            actors,
            {one.name: one.machine for one in nodes},
            {one.name: one.machine for one in serving(info.view)},
            fleet.registry.member_names(self._cluster, COORDINATOR),
            fleet.cluster_info.coordinator_homes(info),
            silent_s={one.machine: silent_s[one.node] for one in suspected},
            suspected=[one.name for one in suspected],
            is_spread=bool(info.spread_dir),
            is_upgrading=is_upgrading(self._cluster),
        )
        machines = fleet.cluster_info.known_machines(info) if survey.needs_machines else []
        return replace(survey, machines={one.name: frozenset(one.ray_nodes) for one in machines})

    # ---- acting

    def _perform(self, action: Action) -> None:
        cluster = self._cluster
        match action:
            case repairs.Restart(death):
                fleet.creating.restart(self._ended[death])
                self._news_at = time.monotonic()
            case repairs.Forget(death):
                roster.forget(self._ended[death].entry.key)
            case repairs.Move():
                self._move(action)
            case repairs.Recreate(node):
                _log.warning("recreating node %s, which has no actor", node)
                info = fleet.lookup.survey(cluster)[0]
                fleet.creating.recreate(info, NODE, node, Path(info.spread_dir))
            case repairs.ResizePool():
                self._begin_slow_step(pool.reconcile)
            case repairs.ShareAddresses():
                self._begin_slow_step(self._share_addresses)
            case repairs.StartKeeperActor(replaces):
                if replaces:
                    ray.kill(self._watch.handle_of(KEEPER_ACTOR))
                fleet.creating.create_keeper_actor(cluster, self._cluster_id)
            case RequestMachines(count):
                self._requests.request(
                    count, bool(self._changer and self._changer.setting.avoid_spot)
                )

    def _begin_slow_step(self, step: Callable[[str], object]) -> None:
        """Take a step that may wait for silent members, beside the rounds."""
        if (kind := step.__name__) not in self._slow_steps or not self._slow_steps[kind].is_alive():
            args = kind, step, self._cluster
            self._slow_steps[kind] = threading.Thread(target=self._try, args=args, daemon=True)
            self._slow_steps[kind].start()

    def _share_addresses(self, cluster: str) -> None:
        view = fleet.lookup.survey(cluster)[0].view
        if view.nodes() != self._current_info().view.nodes():
            fleet.announcing.publish(cluster, view)

    def _move(self, move: repairs.Move) -> None:
        if not (entries := [one for one in self._entries if one.member == move.member]):
            return  # a command is stopping it
        _log.warning("restarting %s on the Ray node of machine %s", move.member, move.machine)
        where = placement.pinned(move.machine)
        if entries[0].role == COORDINATOR:
            machines = fleet.cluster_info.known_machines(self._current_info())
            where = placement.preferred([m.name for m in machines].index(move.machine), machines)
        if any(one.actor == move.actor for one in self._ended):
            return roster.note_move(entries[0], move.actor, where)
        handle = self._watch.handle_of(move.member)
        if move.is_serving:
            ray.wait([handle.leave.remote(pool.LEAVE_S)], timeout=pool.LEAVE_S + pool.ANSWER_S)
        fleet.creating.kill_to_restart(entries, handle, where)
        self._news_at = time.monotonic()
