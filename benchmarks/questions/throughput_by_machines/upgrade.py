"""Calculates the time of a large cluster's rolling restart, without the loading of data.

The parts are measured on a small, idle cluster on Ray. The groups and pauses are those that the
product chooses for a ring that has grown from three machines. A group is taken to last as long as
one member does, plus the command's work for each further member, plus two polls of all members:
one that comes just too early, and one that finds the cluster healthy.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from statistics import mean, median
from typing import NamedTuple

import dynamo_ray
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.questions.throughput_by_machines import shape
from benchmarks.questions.throughput_by_machines.trial import Trial, print_head, print_row
from dynamo_ray import actors
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, NODE_ROLE, View, view_from
from dynamo_ray.core.membership.pool import coordinator_of
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.rolling import (
    MemberState,
    in_order,
    must_await_clients,
    restart_group,
)
from dynamo_ray.core.membership.slots import placed

POLLS = 2


class Parts(NamedTuple):
    node_s: float  # from its stop until the cluster is healthy
    coordinator_s: float
    command_s: float  # the command's processor time for the restart of one member
    poll_s: float  # for each member


def measure(cluster: str, has_new_settings: bool) -> Parts:
    """Restart each member as an upgrade does, or with a new actor as a change of settings does."""
    rollout = upgrading.Rollout(cluster, 120)
    observed = rollout._next()[0]
    took_s: dict[str, list[float]] = {NODE_ROLE: [], COORDINATOR_ROLE: []}
    command_s = []
    for member in observed.members:
        if has_new_settings:
            config = observed.place.config
            observed = observed.aiming_at(replace(config, revision=config.revision + 1))
        began, used = time.perf_counter(), time.process_time()
        rollout._restart(observed, [member])
        command_s.append(time.process_time() - used)
        observed = rollout._next()[0]
        took_s[member.role].append(time.perf_counter() - began)
    poll_s = _median_s(lambda: actors.rolling_restart.observe(cluster)) / len(observed.members)
    return Parts(*map(mean, took_s.values()), mean(command_s), poll_s)


def grown(machines: int, zones: int) -> tuple[Ring, View, float]:
    """Return a cluster's ring and view, and the time that a poll spends on that view."""
    from dynamo_ray.actors.calls import briefing

    whole = shape.config_of(machines, zones=zones)
    config = replace(whole, members=whole.members[:3])
    nodes = [*map(shape.record_of, whole.members)]
    pool = [replace(one, role=COORDINATOR_ROLE, name=coordinator_of(one.name)) for one in nodes]
    view = shape.view_after_joins(config, whole.members[3:]).with_records([*nodes, *pool])

    def poll() -> None:
        placed(config, view_from(view.to_rows()))
        for _ in "command", "members":  # the members work side by side
            briefing.digests(view.to_rows())

    return placed(config, view).ring, view, _median_s(poll)


def steps_s(ring: Ring, view: View, view_s: float, parts: Parts) -> Iterator[float]:
    """Yield the time of each group's restart."""
    waiting = in_order(MemberState(o.name, o.role, "up", "", "") for o in view.records.values())
    polls_s = POLLS * (view_s + len(waiting) * parts.poll_s)
    proven, unnoticed = set[str](), 0
    while waiting:
        role, group = waiting[0].role, restart_group(waiting, ring, view, proven)
        proven.add(role)
        waiting = tuple(one for one in waiting if one.name not in group)
        took_s = parts.node_s if role == NODE_ROLE else parts.coordinator_s
        if role != NODE_ROLE:
            unnoticed += len(group)
            if must_await_clients(unnoticed, ring, view):
                took_s, unnoticed = took_s + upgrading.DETECT_S, 0
        yield took_s + (len(group) - 1) * parts.command_s + polls_s


def _median_s(work: Callable[[], object]) -> float:
    def once() -> float:
        began = time.perf_counter()
        work()
        return time.perf_counter() - began

    return median(once() for _ in range(15))


def upgrade(trial: Trial) -> None:
    """The time of a rolling restart, calculated from parts that are measured on Ray"""
    with (
        own_ray() as folder,
        dynamo_ray.start("timed", nodes=5, data_dir=folder / "d", durability="written"),
    ):
        measured = {"upgrade": measure("timed", False), "settings": measure("timed", True)}
    print_head("measured, s", "a node", "a coordinator", "the command's work", "a poll, per member")
    for name, parts in measured.items():
        print_row(name, *parts)
    print()
    print_head("machines", "zones", "groups", *(f"{name}, minutes" for name in measured))
    for machines in trial.sizes(12, 48, 200):
        for zones in shape.ZONES, 1:
            cluster = grown(machines, zones)
            steps = [[*steps_s(*cluster, parts)] for parts in measured.values()]
            print_row(machines, zones, len(steps[0]), *(sum(one) / 60 for one in steps))
