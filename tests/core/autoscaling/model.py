"""A model of a cluster without data, which follows Ray's machines."""

from dataclasses import replace
from typing import Any

import msgpack

from dynamo_ray.core.autoscaling.autoscaler import (
    REPLACE_AFTER_S,
    Autoscaler,
    AutoscalerEffect,
    Publish,
    SetWeight,
    StartNode,
    StopNode,
)
from dynamo_ray.core.autoscaling.checks import Observation, Shutdown
from dynamo_ray.core.autoscaling.journal import journal_from
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import MemberRecord, Slot, View
from dynamo_ray.core.membership.protocols import FIRST_REVISION
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.settings import Settings

ROUND_S = 10.0


class Model:
    """A cluster whose nodes start, copy and move at once. `reports` overrides their statuses."""

    def __init__(self, nodes: int = 4, zones: int = 1, each: str = "", **settings: Any) -> None:
        members = tuple(
            Member(bytes([i]) * 8, f"n{i}", f"z{i % zones}", 1.0, f"m{i}")
            for i in range(1, nodes + 1)
        )
        config = ClusterConfig(
            bytes(16), "c", Settings(**{"partitions": 16} | settings), members, each
        )
        self.placement = placed(config, View())
        self.machines = {m.machine: Machine(m.machine, m.zone, "") for m in members}
        self.draining: set[str] = set()
        self.limit = 0
        self.shut_at: dict[str, float] = {}  # by machine, according to Ray
        self.silent_since: dict[str, float] = {}
        self.broken: set[str] = set()  # the machines on which no node starts
        self.reports: dict[str, dict[str, Any]] = {}
        self.actors: dict[str, Member] = {}
        self.autoscaler, self.now, self.moves = Autoscaler("c1"), 0.0, True
        for member in members:
            self.perform(StartNode(member))

    def learn(self, view: View) -> None:
        self.placement = self.placement.learn(view)

    def perform(self, effect: AutoscalerEffect) -> None:
        match effect:
            case StartNode(m) if m.machine not in self.broken:
                self.actors[m.name] = m
                revision, place = FIRST_REVISION + int(self.now), (m.zone, m.weight, m.machine)
                record = MemberRecord(b"1", revision, m.node, "node", m.name, "h", 1, *place)
                self.learn(View().with_records([record]))
            case SetWeight(name, weight):
                self.perform(StartNode(replace(self.actors[name], weight=weight)))
            case StopNode(name):
                del self.actors[name]
            case Publish(view):
                self.learn(view)

    def statuses(self) -> dict[str, dict[str, Any]]:
        away = (m for m in self.actors.values() if m.machine not in self.machines)
        down = {m.name: self.now - self.silent_since.get(m.machine, -1e9) for m in away}
        up = {"state": "up", "doubted": 0, "hints": {}, "strays": 0, "suspected": down}
        return {
            name: {"state": "down"}
            if name in down
            else up | {"owned": len(self.placement.owned(m.node))} | self.reports.get(name, {})
            for name, m in self.actors.items()
        }

    def decide(self) -> list[AutoscalerEffect]:
        self.now += ROUND_S
        self.autoscaler.on_journal(self.autoscaler.journal, self.now)
        machines = self.machines, self.draining
        seen = Observation(self.placement, *machines, self.statuses(), REPLACE_AFTER_S)
        ended = {name: Shutdown("SIGTERM", self.now - at) for name, at in self.shut_at.items()}
        seen = replace(seen, shutdowns=ended, limit=self.limit, avoid_spot=True)
        journal, effects = self.autoscaler.decide(seen, self.now, self.now)
        if journal:
            assert journal_from(msgpack.unpackb(msgpack.packb(journal.to_dict()))) == journal
            self.autoscaler.on_journal(journal, self.now)
        return effects

    def run(self, for_s: float = 500) -> None:
        for _ in range(int(for_s / ROUND_S)):
            for effect in self.decide():
                self.perform(effect)
            moves = self.placement.under_way.items() if self.moves else ()
            self.learn(View(slots={at: Slot(m.generation + 1, m.target) for at, m in moves}))

    def add(self, name: str, zone: str = "z0", cores: int = 1, **more: Any) -> None:
        self.machines[name] = Machine(name, zone, "", cores, **more)

    def shut_down(self, machine: str) -> None:
        del self.machines[machine]
        self.draining.discard(machine)
        self.shut_at[machine] = self.silent_since[machine] = self.now

    @property
    def used(self) -> str:
        return " ".join(sorted(one.machine for one in self.placement.ring.members))

    def lose_owner(self, slot: int) -> None:
        del self.machines[f"m{self.placement.founded.slots[slot][0]}"]

    @property
    def nodes(self) -> str:
        return " ".join(sorted(one.name for one in self.placement.ring.members))

    @property
    def waiting(self) -> str:
        return " ".join(self.autoscaler.journal.waiting)
