"""A simulated Ray: machines that come and go, and coordinators that add and remove nodes.

This replaces the Ray calls of actors/following.py; the real state machine still makes the
decisions. Coordinator c1 runs on machine m1, c2 on m2, and so on.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from itertools import product
from typing import Any

from dynamo_ray.core.following.checks import Observation, Shutdown, objection
from dynamo_ray.core.following.follower import (
    Follower,
    FollowerEffect,
    Publish,
    SetWeight,
    StartNode,
    StopNode,
)
from dynamo_ray.core.following.journal import Journal
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import View
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.hosts import Host, NodeHost

POLL_S, LEADER_TIMEOUT_S, REPLACE_AFTER_S = 0.2, 1.0, 2.0
DISK_WAIT_S, NOTICE_S = 0.3, 0.5
GIVE_UP_S = 2 * NOTICE_S  # how long Ray lists a machine that is cut off


class SimRay:
    """Simulates Ray machines that come and go, and the membership changes that follow.

    One coordinator at a time is in charge of adding and removing storage nodes. `stall_share` is
    the probability that it stalls before a step of such a change.
    """

    def __init__(self, cluster: SimCluster, stall_share: float = 0.0) -> None:
        self.cluster, self.stall_share = cluster, stall_share
        self.machines = {m.machine: Machine(m.machine, m.zone, "") for m in cluster.config.members}
        self.off: set[str] = set()
        self.draining: set[str] = set()
        self.shutdowns: dict[str, float] = {}
        """When Ray last recorded each machine's end as a shutdown, rightly or not."""
        self.limit, self.replace_after_s = 0, REPLACE_AFTER_S
        self.has_head = True
        self.journal = Journal()
        self.removals: dict[bytes, bytes] = {}
        """The records of removed nodes that coordinators have published."""
        self._splits: list[tuple[Collection[str], bool]] = []
        self._cuts: list[tuple[str, str]] = []
        self._stopped: set[str] = set()
        self._rng = cluster.world.stream("ray")
        self._acting: set[str] = set()

    @property
    def is_acting(self) -> bool:
        """True while any coordinator has decided on a membership change but not yet applied it."""
        return bool(self._acting)

    # ---- machines

    def add(self, zone: str) -> None:
        name = f"m{len(self.machines) + 1}"
        self.machines[name] = Machine(name, zone, "")

    def power_off(self, machine: str) -> None:
        self.off.add(machine)
        self.draining.discard(machine)
        for host in self._hosts_on([machine]):
            self.cluster.powered_off.add(host.name)
            if host.up:
                host.stop()

    def shut_down(self, machine: str) -> None:
        if self.reaches(machine):
            self.record_shutdown(machine)
        self.power_off(machine)

    def record_shutdown(self, machine: str) -> None:
        self.shutdowns[machine] = self.cluster.world.now

    def power_on(self, machine: str) -> None:
        self.shutdowns.pop(machine, None)
        self.off.discard(machine)
        for host in self._hosts_on([machine]):
            self.cluster.powered_off.discard(host.name)
            host.start_again()

    def split(self, machines: Collection[str], from_head: bool = True) -> Callable[[], None]:
        """Cut `machines` off from other machines, but not from clients. Return an undo function."""
        self._splits.append((machines, from_head))
        self._update_cuts()

        def undo() -> None:
            self._splits.remove((machines, from_head))
            self._update_cuts()

        return undo

    def heal(self) -> None:
        self._splits, self.has_head, self.stall_share = [], True, 0.0
        self._update_cuts()

    def _update_cuts(self) -> None:
        pairs = product(self.cluster.members.values(), repeat=2)
        before = self._cuts
        self._cuts = [(a.name, b.name) for a, b in pairs if self._are_apart(a, b)]
        for pair in self._cuts:
            self.cluster.network.cut(*pair)
        for pair in before:
            self.cluster.network.heal(*pair)

    def _are_apart(self, a: Host, b: Host) -> bool:
        return any((_machine(a) in side) != (_machine(b) in side) for side, _ in self._splits)

    def _hosts_on(self, machines: Collection[str]) -> list[Host]:
        return [host for host in self.cluster.members.values() if _machine(host) in machines]

    def reaches(self, machine: str) -> bool:
        is_cut = any(from_head and machine in side for side, from_head in self._splits)
        return self.has_head and machine not in self.off and not is_cut

    # ---- coordinators

    def follow(self) -> None:
        for host in self.cluster.coordinators:
            self._advance(host, host.runs, self._loop(host))

    def _advance(self, host: Host, run: int, loop: Iterator[float]) -> None:
        if run != host.runs:  # a new process remembers nothing
            loop = self._loop(host)
        # Calls to Ray block while its head cannot be reached.
        pause_s = next(loop) if host.is_serving and self.reaches(_machine(host)) else POLL_S
        self.cluster.world.after(pause_s, None, self._advance, host, host.runs, loop)

    def _loop(self, host: Host) -> Iterator[float]:
        """Run a coordinator's loop that adds and removes nodes. Yield each pause in seconds."""
        follower, world = Follower(host.name, LEADER_TIMEOUT_S), self.cluster.world
        while True:
            self._acting.discard(host.name)
            yield POLL_S
            follower.on_journal(self.journal, world.now)
            if not follower.leads and follower.may_take_over(world.now, self.cluster.members):
                self.write(follower, follower.renewed())
            if not follower.leads:
                continue
            seen = self.observe(host)
            journal, effects = follower.decide(seen, world.now, host.wall_ms / 1000)
            self._check_shutdowns(seen)
            yield self._delay(bool(effects))
            if journal is None or not self.write(follower, journal):
                continue
            for effect in effects:
                self._acting.add(host.name)
                yield self._delay(True)
                self._perform(host, effect, seen.placement.view)
                if not self.write(follower, follower.renewed()):
                    break

    def _check_shutdowns(self, seen: Observation) -> None:
        for node in filter(seen.is_shut_down, seen.owners):
            if node.machine not in self.off and not objection(seen, node):
                host = self.cluster.node(node.name)
                host.violation("following", f"{node.name} is cut off, but passes for shut down")

    def _delay(self, may_stall: bool) -> float:
        stalls = may_stall and self._rng.random() < self.stall_share
        return self._rng.random() * (6 * LEADER_TIMEOUT_S if stalls else 0.02)

    def write(self, follower: Follower, journal: Journal) -> bool:
        if journal.version != self.journal.version + 1:
            return False
        self.journal = journal
        follower.on_journal(journal, self.cluster.world.now)
        return True

    def _answering(self, host: Host) -> list[NodeHost]:
        nodes = (node for node in self.cluster.nodes if node.name not in self._stopped)
        return [node for node in nodes if node.has_record and not self._are_apart(host, node)]

    def observe(self, host: Host) -> Observation:
        names = (node.name for node in self.cluster.nodes if node.name not in self._stopped)
        statuses: dict[str, Any] = {name: {"state": "down"} for name in names}
        placement = host.server.placement
        for node in self._answering(host):
            statuses[node.name] = node.call_inside(node.last.summary)
            placement = placement.learn(node.placement.view)
        machines = {name: one for name, one in self.machines.items() if self.reaches(name)}
        now = self.cluster.world.now
        return Observation(
            placement,
            machines,
            {*self.draining},
            statuses,
            self.replace_after_s,
            shutdowns={name: Shutdown("SIGTERM", now - at) for name, at in self.shutdowns.items()},
            limit=self.limit,
            disk_wait_s=DISK_WAIT_S,
            notice_s=NOTICE_S,
        )

    def _perform(self, host: Host, effect: FollowerEffect, view: View) -> None:
        cluster, answering = self.cluster, self._answering(host)
        match effect:
            case StartNode(new) if new.name not in cluster.members and self.reaches(new.machine):
                cluster.add_node(new, view)
                self._update_cuts()
            case StopNode(name):
                self._stopped.add(name)
                node = cluster.node(name)
                # A node that is cut off from Ray keeps serving until it learns of its end.
                if not node.ended and (not node.up or self.reaches(node.member.machine)):
                    node.ended = True
                    if node.has_started and node.is_zombie:
                        node.lose(node.witness.kept)
                    if node.up:
                        node.stop()
            case SetWeight(name, weight) if (node := cluster.node(name)) in answering:
                node.weight = weight
                node.call_inside(node.last.weigh, weight)
            case Publish(news) if answering:
                self._on_ends(news)
                for member in answering:
                    member.learn(news)

    def _on_ends(self, view: View) -> None:
        for node, replacement in view.removals.items():
            host = self.cluster.directory.get(node)
            if host and self.removals.setdefault(node, replacement) != replacement:
                host.violation("following", f"{host.name} was ended in two different ways")
            if host and replacement and host.is_active:
                host.oust()


def _machine(host: Host) -> str:
    return host.member.machine if isinstance(host, NodeHost) else f"m{host.name[1:]}"
