"""Keeps one long call open at each actor of a cluster, which fails when the actor dies."""

import random
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle
from math import inf
from typing import Any

import ray

from dynamo_ray.actors.calls import briefing
from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.actors.ray_cluster.scheduling import named_actor
from dynamo_ray.core.keeper.observation import Actor
from dynamo_ray.ray_adapter import ray_internals

HOLD_S = 15.0  # how long an actor holds a call; one whose caller has died takes a thread till then
# Calls end in groups: all at once they delay clients, and one by one a large cluster's would keep
# waking the watcher.
GROUPS = 16
LATE_S = 5.0
FIRST_ANSWER_S = 0.5
# After a death, requests fail over first. A restart would take the processors that they need.
SURVIVORS_S = 0.2


@dataclass
class _Watched:
    """An actor, its open call if it has one, and the time and content of its last answer."""

    handle: Any
    phase_s: float  # when its calls end, modulo HOLD_S
    call: Any = None
    asked_at: float = -inf
    ray_node: str = ""  # "" until it has answered
    problem: str = ""

    def ask(self) -> None:
        self.asked_at = time.monotonic()
        hold_s = HOLD_S - (self.asked_at - self.phase_s) % HOLD_S if self.ray_node else 0
        self.call = self.handle.__ray_call__.remote(briefing.hold, hold_s)

    @property
    def answers(self) -> bool:
        return bool(self.ray_node) and not self.is_overdue

    @property
    def is_overdue(self) -> bool:
        return time.monotonic() >= self.asked_at + HOLD_S + LATE_S


class Watch:
    """The watched actors by member. `died` has the members whose actors died in the last `wait`."""

    def __init__(self) -> None:
        self._actors: dict[str, _Watched] = {}
        self.died: set[str] = set()
        self._has_paused = False  # in this `wait`
        first_s = random.uniform(0, HOLD_S)  # another watcher may have the same clock
        self._phases_s = cycle(first_s + group * HOLD_S / GROUPS for group in range(GROUPS))

    def watch(self, names: Mapping[str, str]) -> None:
        """Watch exactly these members, which are given with the names of their actors."""
        actors = {member: one for member, one in self._actors.items() if member in names}
        for member in names.keys() - actors.keys():
            with suppress(ValueError):  # it has just died
                handle = named_actor(names[member])
                actors[member] = _Watched(handle, next(self._phases_s))
        self._actors = actors
        for one in actors.values():
            if one.call is None:
                one.ask()

    def wait(self, limit_s: float) -> None:
        """Wait until an actor has died, or for `limit_s` seconds."""
        self.died, deadline = set(), time.monotonic() + limit_s
        self._has_paused = False
        while calls := {one.call: member for member, one in self._actors.items() if one.call}:
            left_s = 0 if self.died else max(0, deadline - time.monotonic())
            if not ray.wait([*calls], timeout=left_s)[0]:
                return
            for call in ray.wait([*calls], num_returns=len(calls), timeout=0)[0]:
                self._on_reply(calls[call])
        if not self.died:
            time.sleep(max(0, deadline - time.monotonic()))

    def _on_reply(self, member: str) -> None:
        one = self._actors[member]
        try:
            one.ray_node, one.problem = ray.get(one.call, timeout=LATE_S)
        except ray.exceptions.RayError, TimeoutError:
            one.call, one.ray_node, one.problem = None, "", ""
            if not self._has_paused:
                self._has_paused = True
                time.sleep(SURVIVORS_S)
            if ray_internals.actor_record(ray_internals.actor_id(one.handle)).is_dead:
                del self._actors[member]
                self.died.add(member)
        else:
            one.ask()

    def handle_of(self, member: str) -> Any:
        return self._actors[member].handle

    def problems(self) -> dict[str, str]:
        """Return why members that have a process do not serve."""
        return {member: one.problem for member, one in self._actors.items() if one.problem}

    def actors(self) -> dict[str, Actor]:
        """Return the state of each actor. Those that were just asked get a moment to answer."""
        for member, one in [*self._actors.items()]:
            left_s = one.asked_at + FIRST_ANSWER_S - time.monotonic()
            if one.call and not one.ray_node and ray.wait([one.call], timeout=max(0, left_s))[0]:
                self._on_reply(member)
        found, labels = {}, None
        for member, one in self._actors.items():
            actor = ray_internals.actor_id(one.handle)
            if one.answers:
                found[member] = Actor(actor, frozenset([one.ray_node]))
            else:
                record, labels = ray_internals.actor_record(actor), labels or placement.ray_labels()
                at = placement.ray_nodes_of(record, labels)
                is_frozen = bool(record.ray_node and one.call) and one.is_overdue
                found[member] = Actor(actor, at, False, not record.ray_node, is_frozen)
        return found
