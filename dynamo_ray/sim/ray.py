"""A simulated Ray: machines that come and go, and the keepers that look after the members.

This replaces the Ray calls of actors/keeper/loop.py; the real state machines still make the
decisions. Coordinator c1 belongs on machine m1, c2 on m2, and so on.
"""

from collections.abc import Callable, Collection, Iterator
from itertools import product
from typing import Any

from dynamo_ray.core.autoscaling.autoscaler import (
    Autoscaler,
    AutoscalerEffect,
    Publish,
    SetWeight,
    StartNode,
    StopNode,
)
from dynamo_ray.core.autoscaling.checks import Observation, Shutdown, objection
from dynamo_ray.core.autoscaling.journal import Journal
from dynamo_ray.core.keeper import observation, repairs
from dynamo_ray.core.keeper.keeper import Action, Keeper, RequestMachines
from dynamo_ray.core.keeper.observation import KEEPER_ACTOR, Survey
from dynamo_ray.core.keeper.restarts import STOP_ROUNDS
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import View
from dynamo_ray.sim.actors import SimActors
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.hosts import Host, NodeHost

POLL_S, LEADER_TIMEOUT_S, REPLACE_AFTER_S = 0.2, 1.0, 2.0
DISK_WAIT_S, NOTICE_S = 0.3, 0.5
GIVE_UP_S = 2 * NOTICE_S  # how long Ray lists a machine that is cut off
WAITS = repairs.Waits(confirm_s=0.3, silent_s=1.2)


class SimRay:
    """Simulates Ray machines that come and go, and the membership changes that follow.

    `stall_share` is the probability that a keeper stalls before a step.
    """

    def __init__(self, cluster: SimCluster, stall_share: float = 0.0) -> None:
        self.cluster, self.stall_share = cluster, stall_share
        self.machines = {m.machine: Machine(m.machine, m.zone, "") for m in cluster.config.members}
        self.off: set[str] = set()
        self.draining: set[str] = set()
        self.shutdowns: dict[str, float] = {}
        """When Ray last recorded each machine's end as a shutdown, rightly or not."""
        self.limit, self.replace_after_s = 0, REPLACE_AFTER_S
        self.has_head, self.has_stopped = True, False
        self.journal = Journal()
        self.removals: dict[bytes, bytes] = {}
        """The records of removed nodes that coordinators have published."""
        self._splits: list[tuple[Collection[str], bool]] = []
        self._cuts: list[tuple[str, str]] = []
        self._stopped: set[str] = set()
        self._rng = cluster.world.stream("ray")
        self._acting: set[str] = set()
        self.requested = 0
        """The number of machines for which the autoscaler was last asked."""
        self.table = SimActors(self.reaches)
        self._on: dict[str, str] = {}  # the machine of each member's latest process
        self._running: dict[str, str] = {}  # the id of the actor that each member's host runs
        self._share_addresses: list[Callable[[], None]] = []
        for machine in self.machines:
            self.table.join(machine)

    @property
    def is_acting(self) -> bool:
        """True while any coordinator has decided on a membership change but not yet applied it."""
        return bool(self._acting)

    # ---- machines

    def add(self, zone: str) -> None:
        name = f"m{len(self.machines) + 1}"
        self.machines[name] = Machine(name, zone, "")
        self.table.join(name)

    def power_off(self, machine: str) -> None:
        self.off.add(machine)
        self.draining.discard(machine)
        self._update_processes()

    def shut_down(self, machine: str) -> None:
        if self.reaches(machine):
            self.record_shutdown(machine)
        self.power_off(machine)

    def record_shutdown(self, machine: str) -> None:
        self.shutdowns[machine] = self.cluster.world.now

    def power_on(self, machine: str) -> None:
        self.shutdowns.pop(machine, None)
        self.off.discard(machine)
        self._update_processes()

    def kill(self, *members: str, is_deliberate: bool = False) -> None:
        for member in members:
            self.table.kill(member, is_deliberate)
        self._update_processes()

    def stop(self, rounds: int = STOP_ROUNDS) -> None:
        """Begin the steps of `fleet.stopping.end_all`."""
        self._take_steps(self._stop(rounds), lambda: True)

    def _stop(self, rounds: int) -> Iterator[float]:
        table = self.table
        for _ in range(rounds):
            actors = {name: one for name, one in table.actors.items() if name != KEEPER_ACTOR}
            yield self._delay(True)
            for actor in actors.values():
                actor.has_left = True
            for name in [*table.roster]:
                table.forget(name)
            yield self._delay(True)
            self.kill(*(n for n in actors if table.actors.get(n) is actors[n]), is_deliberate=True)
            yield self._delay(True)
            table.actors.pop(KEEPER_ACTOR, None)
        self.has_stopped = True

    def _take_steps(self, steps: Iterator[float], is_alive: Callable[[], bool]) -> None:
        """Run `steps`, which yields its pauses, beside the keepers' rounds while `is_alive()`."""
        if is_alive() and (pause_s := next(steps, None)) is not None:
            self.cluster.world.after(pause_s, None, self._take_steps, steps, is_alive)
        self._update_processes()

    def restart_ray(self, *machines: str, is_noticed: bool) -> None:
        """Restart Ray on these machines. Unless that is noticed, their old nodes stay listed."""
        for machine in machines:
            old = self.table.current[machine]
            self.table.join(machine)
            if is_noticed:
                self.table.declare_dead(old)
        self._update_processes()

    def change_addresses(self) -> None:
        """Cut the links between all machines, until a keeper shares the addresses."""
        self._share_addresses += [self.split([one], from_head=False) for one in self.machines]

    def _update_processes(self) -> None:
        """Start and stop the hosts whose actors or machines have changed."""
        self.table.schedule()
        for name, before in self._running.items():
            host, actor = self.cluster.members[name], self.table.actors.get(name)
            if (machine := self.table.machine_of(name)) and machine != self._on[name]:
                self._on[name] = machine
                self._update_cuts()
            now = actor.id if actor and machine and not actor.has_left else ""
            now = before if name in self._stopped else now  # StopNode decides when it ends
            self._running[name] = now = "" if self._on[name] in self.off else now
            if now != before:
                self.cluster.powered_off.add(name)
                if host.up:
                    host.stop()
                if now:
                    self.cluster.powered_off.discard(name)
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
        self._share_addresses = []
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
        return any(
            (self._on[a.name] in side) != (self._on[b.name] in side) for side, _ in self._splits
        )

    def reaches(self, machine: str) -> bool:
        is_cut = any(from_head and machine in side for side, from_head in self._splits)
        return self.has_head and machine not in self.off and not is_cut

    # ---- keepers

    def follow(self) -> None:
        self.table.roaming |= {host.name for host in self.cluster.coordinators}
        for host in (*self.cluster.coordinators, *self.cluster.nodes):
            self._enter(host)
        # Nodes create it as their first step, while `start` still waits for them.
        self.table.create(KEEPER_ACTOR, self.table.current["m1"])
        self._advance(KEEPER_ACTOR, None, iter(()))

    def _enter(self, host: Host) -> None:
        self._on[host.name] = _home(host)
        self.table.enter(host.name, _home(host))
        self._running[host.name] = self.table.actors[host.name].id
        self.cluster.world.after(0, None, self._advance, host.name, None, iter(()))

    def _advance(self, me: str, process: object, loop: Iterator[float]) -> None:
        host, actor = self.cluster.members.get(me), self.table.actors.get(me)
        if host is None:
            self._update_processes()  # for the actors that wait until Ray reaches their machine
        if (now := (actor and actor.id, host and host.runs)) != process:
            loop = self._loop(me, host)  # a new process remembers nothing
            self._acting.discard(me)
        # Calls to Ray block while its head cannot be reached.
        can_call = (machine := self.table.machine_of(me)) and self.reaches(machine)
        pause_s = next(loop) if can_call and (host is None or host.is_serving) else POLL_S
        self.cluster.world.after(pause_s, None, self._advance, me, now, loop)

    def _loop(self, me: str, host: Host | None) -> Iterator[float]:
        """Run the keeper of a member, or of the keeper actor. Yield each pause in seconds."""
        world, table = self.cluster.world, self.table
        keeper = Keeper(me or "keeper", world.now, WAITS, LEADER_TIMEOUT_S)
        autoscaler = keeper.autoscaler
        while True:
            self._acting.discard(me)
            yield POLL_S
            if not table.roster:
                if host is None:
                    table.actors.pop(KEEPER_ACTOR, None)
                continue
            if claim := keeper.claim(self.journal, world.now, self._serving()):
                self.write(autoscaler, claim)
            is_autoscaling = host in self.cluster.coordinators and bool(self.replace_after_s)
            ring = self.observe(host) if host and is_autoscaling and autoscaler.leads else None
            survey = self._survey(host) if autoscaler.leads else None
            deaths, has_actor = [*table.deaths.values()], KEEPER_ACTOR in table.actors
            seen = observation.Observation(deaths, has_actor, survey, is_autoscaling, ring)
            wall_s = host.wall_ms / 1000 if host else 0
            actions, journal, changes = keeper.decide(seen, world.now, wall_s)
            if ring:
                self._check_shutdowns(ring)
                yield self._delay(bool(changes))
            is_saved = journal is not None and self.write(autoscaler, journal)
            for action in actions:
                self._acting.add(me)
                yield self._delay(True)
                yield from self._repair(me, action)
                self._update_processes()
            for change in changes if is_saved else ():
                if not (host and ring and self.write(autoscaler, autoscaler.renewed())):
                    break
                self._acting.add(me)
                yield self._delay(True)
                self._perform(host, change, ring.placement.view)

    def _serving(self) -> list[str]:
        left = {name for name, one in self.table.actors.items() if one.has_left}
        return [host.name for host in self.cluster.coordinators if host.name not in left]

    def _survey(self, host: Host | None) -> Survey:
        nodes = [one.member for one in self.cluster.nodes if one.name not in self._stopped]
        silent_s = host.call_inside(host.server.silences) if host else {}
        suspected = [one for one in nodes if one.node in silent_s]
        homes = {one.name: _home(one) for one in self.cluster.coordinators}
        return Survey(
            self.table.observed(),
            {one.name: one.machine for one in nodes},
            {name: self._on[name] for name in self._serving()},
            [name for name in homes if name in self.table.roster],
            homes,
            {m: frozenset([one]) for m, one in self.table.current.items() if self.reaches(m)},
            {one.machine: silent_s[one.node] for one in suspected},
            [one.name for one in suspected],
            is_spread=True,
        )

    def _repair(self, me: str, action: Action) -> Iterator[float]:
        table = self.table
        match action:
            case repairs.Restart(death) if table.is_of_entry(death):
                table.create(death.member, table.roster[death.member])
            case repairs.Forget(death) if table.is_of_entry(death):
                table.forget(death.member)
            case repairs.Recreate(node) if node not in table.actors and node not in self._stopped:
                table.enter(node, _home(self.cluster.node(node)))
            case repairs.Move():
                yield from self._move(action)
            case repairs.ResizePool():
                own = table.actors[me]
                self._take_steps(self._resize_pool(), lambda: table.actors.get(me) is own)
            case repairs.ShareAddresses():
                while self._share_addresses:
                    self._share_addresses.pop()()
            case repairs.StartKeeperActor(replaces):
                here = table.actors[me].ray_node
                if KEEPER_ACTOR in table.actors and replaces == table.actors[KEEPER_ACTOR].id:
                    table.remove(KEEPER_ACTOR)
                table.create(KEEPER_ACTOR, here)
            case RequestMachines(count):
                self.requested = count

    def _resize_pool(self) -> Iterator[float]:
        table, serving = self.table, self.table.roster.keys() & self._serving()
        for host in [one for one in self.cluster.coordinators if one.name not in serving]:
            yield self._delay(True)
            table.remove(host.name)
            yield self._delay(True)
            if host.name not in table.actors:
                table.enter(host.name, _home(host))

    def _move(self, move: repairs.Move) -> Iterator[float]:
        table, name = self.table, move.member
        if (actor := table.actors.get(name)) is None or move.actor != actor.id:
            return
        if table.machine_of(name) == move.machine and actor.wanted == actor.ray_node:
            self.cluster.nodes[0].violation("keeper", f"{name} was killed on its own machine")
        if move.is_serving:
            actor.has_left = True
            self._update_processes()
            yield self._delay(True)
        if table.actors.get(name) is actor and name in table.roster:
            table.roster[name] = table.current[move.machine]
            table.kill(name)

    def misplaced(self) -> list[str]:
        """Return the members that do not serve on their own machines, although they could."""
        hosts = [self.cluster.members[name] for name in self.table.roster]
        used = {_home(one) for one in hosts if isinstance(one, NodeHost)}
        hosts = [one for one in hosts if _home(one) in used and self.reaches(_home(one))]
        return [h.name for h in hosts if not self._running[h.name] or self._on[h.name] != _home(h)]

    def _check_shutdowns(self, seen: Observation) -> None:
        for node in filter(seen.is_shut_down, seen.owners):
            if node.machine not in self.off and not objection(seen, node):
                host = self.cluster.node(node.name)
                host.violation("following", f"{node.name} is cut off, but passes for shut down")

    def _delay(self, may_stall: bool) -> float:
        stalls = may_stall and self._rng.random() < self.stall_share
        return self._rng.random() * (6 * LEADER_TIMEOUT_S if stalls else 0.02)

    def write(self, autoscaler: Autoscaler, journal: Journal) -> bool:
        if journal.version != self.journal.version + 1:
            return False
        self.journal = journal
        autoscaler.on_journal(journal, self.cluster.world.now)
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

    def _perform(self, host: Host, effect: AutoscalerEffect, view: View) -> None:
        cluster, answering = self.cluster, self._answering(host)
        match effect:
            case StartNode(new) if new.name not in cluster.members and self.reaches(new.machine):
                cluster.add_node(new, view)
                self._enter(cluster.node(new.name))
                self._update_cuts()
            case StopNode(name):
                self._stopped.add(name)
                self.table.remove(name)
                node = cluster.node(name)
                # A node that is cut off from Ray keeps serving until it learns of its end.
                if not node.ended and (not node.up or self.reaches(node.member.machine)):
                    node.ended = True
                    if node.has_started and node.is_zombie:
                        node.lose(node.witness.kept)
                    if node.up:
                        node.stop()
            case SetWeight(name, weight, if_record) if (node := cluster.node(name)) in answering:
                node.call_inside(node.last.weigh, weight, if_record)
                assert node.last.record is not None
                node.weight = node.last.record.weight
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


def _home(host: Host) -> str:
    return host.member.machine if isinstance(host, NodeHost) else f"m{host.name[1:]}"
