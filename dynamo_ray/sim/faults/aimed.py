"""Injects short faults, each of which begins as a message of a write leaves its sender."""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientPut,
    Fetch,
    Merge,
    Mint,
    Minted,
    PutDone,
)
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.faults.nemesis import inject
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import WireFrame
from dynamo_ray.sim.virtual.times import MILLISECOND, SECOND
from dynamo_ray.sim.virtual.world import Process

# A freeze is missing, because many would leave most clocks wrong.
KINDS = (*["isolate"] * 6, *["pause"] * 3, "split", "cut", "sleep", "reset", "crash")
MESSAGES = (*[ClientPut.KIND] * 6, *[Mint.KIND] * 2, Minted.KIND, Merge.KIND, PutDone.KIND)
MESSAGES += ClientClocks.KIND, Fetch.KIND
# From too short for a hedge, to long enough for several calls that are hedged twice.
DURATIONS_MS = 10, 30, 60, 120, 120, 250
RESET_SHARE = 0.1


class AimedFaults:
    """The faults of one run, one at a time. `clients` are the processes whose calls they hit."""

    def __init__(self, cluster: SimCluster, clients: Sequence[Process], rng: Random) -> None:
        self._cluster, self._world, self._rng = cluster, cluster.world, rng
        self._clients = {one.host: one for one in clients}
        self.injected: list[tuple[int, Fault]] = []
        self.ends_at = 0.0
        """When the latest fault is over."""

    def aim(self) -> None:
        """Prepare a fault for one of the next messages."""
        wanted, others, key = self._rng.choice(MESSAGES), self._rng.choice((0, 0, 0, 1, 2)), b""

        def on_message(sender: str, receiver: str, frame: WireFrame) -> None:
            nonlocal others, key
            if frame.kind in (ClientClocks.KIND, ClientPut.KIND, Fetch.KIND, Mint.KIND, Merge.KIND):
                key = frame.message.keys[0]
            if frame.kind == wanted and (others := others - 1) < 0:
                self._strike(sender, receiver, key)

        self._cluster.on_message = on_message

    def miss(self) -> None:
        """Give up the fault that is prepared, if it has not begun."""
        self._cluster.on_message = None

    def _strike(self, sender: str, receiver: str, key: bytes) -> None:
        self._cluster.on_message = None
        rng, kind = self._rng, self._rng.choice(KINDS)
        for_us = rng.choice(DURATIONS_MS) * MILLISECOND
        hosts = [receiver if rng.random() < 0.85 else sender]
        if rng.random() < 0.7 and (node := self._companion(hosts[0], key)) not in hosts:
            hosts.append(node)
        if kind == "cut":
            hosts = [sender, receiver]
        elif hosts[0] in self._clients and kind != "reset":
            kind = "pause"  # a killed client would leave nobody to learn the outcome
        fault = Fault(kind, hosts[0], for_us=for_us, other=" ".join(hosts[1:]))
        self.injected.append((self._cluster.now_us, fault))
        self.ends_at = self._world.now + for_us / SECOND
        if kind in ("cut", "split", "isolate"):  # at once, to hold this very message
            self._cut(fault, hosts)
        else:  # the sender is in the middle of a callback
            self._world.next(self._upset, fault, hosts)

    def _companion(self, host: str, key: bytes) -> str:
        """Return a member to be faulty with `host`: an owner of `key`, or one on its machine."""
        machines = self._cluster.plan.machines
        machines |= {node: coordinator for coordinator, node in machines.items()}
        if host in machines and self._rng.random() < 0.3:
            return machines[host]
        return self._cluster.owners(key)[self._rng.choice((0, 0, 0, 0, 1))]

    def _cut(self, fault: Fault, side: Sequence[str]) -> None:
        cluster = self._cluster
        others = [*cluster.members, *(self._clients if fault.kind == "isolate" else ())]
        pairs = [(a, b) for a in side for b in others if b not in side]
        links = [(side[0], side[1])] if fault.kind == "cut" else pairs + [(b, a) for a, b in pairs]
        cluster.periods.look()
        for link in links:
            cluster.network.cut(*link)
            self._end_later(fault, partial(cluster.network.heal, *link))
        cluster.periods.look()
        if self._rng.random() < RESET_SHARE:
            self._end_later(fault, partial(cluster.network.reset, side[0]))

    def _upset(self, fault: Fault, hosts: Sequence[str]) -> None:
        for host in hosts:
            if (client := self._clients.get(host)) is None:
                if undo := inject(self._cluster, Fault(fault.kind, host)):
                    self._end_later(fault, undo)
            elif fault.kind == "reset":
                self._cluster.network.reset(host)
            else:
                client.pause()
                self._cluster.periods.look()
                self._end_later(fault, client.resume)

    def _end_later(self, fault: Fault, undo: Callable[[], None]) -> None:
        """Undo one part of a fault, at a moment of its own in the fault's second half."""
        self._world.after(fault.for_us / SECOND * self._rng.uniform(0.5, 1), None, undo)
