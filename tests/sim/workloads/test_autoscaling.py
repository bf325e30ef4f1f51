"""Tests that a simulated cluster follows its machines, and that each safeguard is needed."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from dynamo_ray.core.autoscaling import checks
from dynamo_ray.core.autoscaling.autoscaler import Publish, SetWeight, _Round
from dynamo_ray.core.membership.crowding import crowding
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.sim.checkers.history import OK, Write
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.ray import GIVE_UP_S, REPLACE_AFTER_S
from dynamo_ray.sim.workloads.autoscaling import AutoscalingRun, run_autoscaling
from dynamo_ray.sim.workloads.clients import Worker

pytestmark = pytest.mark.extended

PLAN = Plan(
    follows=True,
    nodes=4,
    coordinators=3,
    partitions=8,
    keys=6,
    odd_quorums=0.0,
    styles=("mixed",) * 6,
    exact_clients=1,
    exact_keys=3,
    operations=20,
    think_us=400_000,
    heartbeat_s=0.2,
    tick_s=0.2,
)
LONG_S = 3 * REPLACE_AFTER_S


@contextmanager
def started(seed: int = 1, **changes: Any) -> Iterator[AutoscalingRun]:
    with AutoscalingRun(seed, replace(PLAN, **changes), ()) as run:
        run.begin()
        run.world.run(0.5)
        yield run


def replaced(run: AutoscalingRun) -> list[str]:
    return [
        run.cluster.directory[node].name
        for node, replacement in run.ray.removals.items()
        if replacement
    ]


def follow_under_load(run: AutoscalingRun) -> None:
    """Check that every key gets its copies while machines are away, then run the checkers."""
    run.work()
    assert run.cluster.run(30, run.has_followed), run.ray.journal
    assert not any(crowding(placed(run.cluster.config, run.cluster.view()).ring))
    written = {one.key for one in run.history.writes if one.outcome == "ok"}
    assert written
    for key in written:
        owners = [run.cluster.node(name) for name in run.cluster.owners(key)]
        assert all(key in one.replica.maps[partition_of(key, PLAN.partitions)] for one in owners)
    run.heal()
    result = run.result()
    assert result.ok, result.report()


@pytest.mark.timeout(0)
def test_nodes_match_the_ray_machines_after_random_faults(seeds):
    results = [run_autoscaling(seed) for seed in range(max(1, len(seeds) // 100))]
    assert [result.report() for result in results if not result.ok] == []


def test_new_ray_machines_get_their_share_of_the_partitions():
    with started(nodes=3, operations=5) as run:
        run.ray.add("")
        run.ray.add("")
        follow_under_load(run)
        assert all(node.replica.owned for node in run.cluster.nodes[3:])


def test_new_machine_gets_partitions_while_another_nodes_disk_is_full():
    with started(nodes=3, operations=10) as run:
        full = run.cluster.node("n1")
        full.computer.disk.room, full.was_full = 0, True
        run.work()
        assert not full.replica.dots.begun
        run.ray.add("")
        run.world.run(5)
        assert run.cluster.node("n4").replica.owned and not full.placement.under_way
        full.fill(False)
        assert run.cluster.run(30, run.has_followed)
        run.heal()
        assert run.result().ok


def test_machine_can_be_drained_while_partitions_move_to_a_new_machine():
    with started(nodes=5, operations=10) as run:
        heal = []

        def stall_moves_and_drain() -> None:
            if not run.cluster.node("n1").placement.under_way:
                return run.after(0.001, stall_moves_and_drain)
            heal.append(run.ray.split(["m6"], from_head=False))
            run.ray.draining.add("m4")
            return run.after(1.5, heal[0])

        run.ray.add("")
        run.after(0, stall_moves_and_drain)
        follow_under_load(run)
        assert heal and run.ray.removals == {run.cluster.node("n4").id: b""}


def test_new_machine_takes_over_from_the_only_machine_of_a_zone():
    with started(nodes=3, zones=3) as run:
        run.after(1, lambda: run.ray.power_off("m3"))
        run.after(2, lambda: run.ray.add("z2"))
        follow_under_load(run)
        assert run.ray.removals == {run.cluster.node("n3").id: run.cluster.node("n4").id}


def test_node_on_an_isolated_machine_is_replaced_even_if_the_lead_coordinator_ran_there():
    with started() as run:
        assert run.ray.journal.leader == "c1"
        run.after(1, lambda: run.ray.split(["m1"]))
        follow_under_load(run)
        assert replaced(run) == ["n1"]


def test_machines_that_are_shut_down_in_turn_are_replaced_without_the_wait_for_lost_ones():
    with started(nodes=3) as run:
        run.ray.limit, run.ray.replace_after_s = 3, 1000
        for number in (1, 2):
            run.ray.add("")
            run.after(4 * number - 3, partial(run.ray.shut_down, f"m{number + 1}"))
        follow_under_load(run)
        assert replaced(run) == ["n2", "n3"]


@pytest.mark.parametrize("is_removed", [False, True])
def test_network_split_never_passes_for_a_shutdown(is_removed, monkeypatch):
    if is_removed:
        monkeypatch.setattr("dynamo_ray.sim.ray.NOTICE_S", 1e9)
    with started(nodes=3) as run:
        run.ray.limit, run.ray.replace_after_s = 3, 1000
        run.ray.add("")
        run.ray.split(["m3"])
        run.after(GIVE_UP_S, lambda: run.ray.record_shutdown("m3"))
        assert run.cluster.run(LONG_S, lambda: bool(replaced(run))) == is_removed
        assert ("passes for shut down" in run.result().report()) == is_removed


def write(run: AutoscalingRun, number: int, key: bytes, value: bytes | None) -> None:
    worker = Worker(run.cluster, f"writer{number}")
    one = Write(number, worker.name, key, value, None, bytes([number]) * 16, 0, 3, False, 0)
    worker.start(worker.put([one]))
    assert run.cluster.run(5, lambda: one.outcome == OK)


@pytest.mark.parametrize("is_noticed", [True, False])
def test_replaced_node_that_returns_with_an_old_hint_must_not_revive_a_deleted_key(
    is_noticed, monkeypatch
):
    with started(grace_s=0.05, purge_s=0.05, timeout_ms=300, timeout_max_s=0.3) as run:
        cluster, old = run.cluster, run.cluster.node("n4")
        key = next(one for one in map(b"%d".__mod__, range(99)) if "n4" not in cluster.owners(one))
        run.ray.power_off("m3")
        write(run, 1, key, b"old")
        heal = run.ray.split(["m4"])
        run.ray.power_on("m3")
        run.ray.add("")
        assert cluster.run(30, run.has_followed) and replaced(run) == ["n4"]
        write(run, 2, key, None)

        def holders() -> list[str]:
            return [node.name for node in cluster.nodes if key in node.witness.kept]

        assert cluster.run(30, lambda: holders() == ["n4"]) and old.replica.hints.of(key)
        if not is_noticed:  # as if the process had been suspended until it has reconnected
            monkeypatch.setattr(old.last, "_unreachable", frozenset)
            old.node.background.contact.interrupted.clear()
        heal()
        assert cluster.run(30, lambda: not old.up)
        assert holders() == ["n4"] and not run.lost_writes()


def test_node_on_a_machine_that_ray_drains_is_removed_without_a_replacement():
    with started(operations=10) as run:
        run.after(1, lambda: run.ray.draining.add("m4"))
        follow_under_load(run)
        assert run.ray.removals == {run.cluster.node("n4").id: b""}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_lost_node_is_replaced_only_once_even_if_the_coordinator_replacing_it_stalls(seed):
    with started(seed) as run:
        run.ray.stall_share = 0.5
        run.ray.split(["m4"])
        run.after(20, lambda: setattr(run.ray, "stall_share", 0.0))
        follow_under_load(run)
        assert replaced(run) == ["n4"]


@pytest.mark.parametrize(
    ("then", "seed"),
    [
        ("stays", 0),
        *(
            pytest.param(then, seed, marks=pytest.mark.slow)
            for then in ("late publish", "lost again")
            for seed in range(6)
        ),
    ],
)
def test_no_invariant_breaks_if_a_node_returns_just_before_its_replacement_is_announced(
    then, seed, monkeypatch
):
    with started(seed) as run:
        ray, old, perform = run.ray, run.cluster.node("n4"), run.ray._perform
        unsent: list[Any] = []

        def hold_back(*call: Any) -> None:
            if isinstance(call[1], Publish) and call[1].view.removals and not old.up:
                unsent.append(call)
                ray.power_on("m4")
                return
            perform(*call)
            if isinstance(call[1], Publish):
                assert not ray.removals
                monkeypatch.undo()
                if then == "late publish":
                    run.world.after(0.004 * 3**seed, None, perform, *unsent[0])
                elif then == "lost again":
                    run.world.after(0.004 * 3**seed, None, ray.power_off, "m4")

        monkeypatch.setattr(ray, "_perform", hold_back)
        run.after(1, lambda: ray.power_off("m4"))
        follow_under_load(run)
        assert unsent and replaced(run) == ["n4"]


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(i, marks=pytest.mark.slow) for i in range(1, 6))]
)
def test_machine_can_be_drained_while_the_replacement_of_another_node_is_delayed(seed, monkeypatch):
    with started(seed, nodes=5) as run:
        drained = run.cluster.node("n4")
        left = len(drained.replica.owned) // 2 * (seed % 2)  # odd seeds publish between transfers

        def hold_back(*_: Any) -> str:
            run.ray.draining.add("m4")
            return "it is held" * (len(drained.replica.owned) > left)

        monkeypatch.setattr(_Round, "_prepare_replacement", hold_back)
        run.ray.power_off("m5")
        follow_under_load(run)
        assert replaced(run) == ["n5"] and run.ray.removals[drained.id] == b""


# ---- guards: situations in which one safeguard alone prevents a replacement


def off(*machines: str, new: str | None = None) -> Callable[[AutoscalingRun], None]:
    def act(run: AutoscalingRun) -> None:
        for machine in machines:
            run.ray.power_off(machine)
        if new is not None:
            run.ray.add(new)

    return act


def hidden_from_nodes(run: AutoscalingRun) -> None:
    run.ray.split(["m4"], from_head=False)


def hidden_from_ray_and_coordinators(run: AutoscalingRun) -> None:
    reaches = run.ray.reaches
    run.ray.reaches = lambda machine: machine != "m4" and reaches(machine)
    answering = run.ray._answering
    run.ray._answering = lambda host: [n for n in answering(host) if n.name != "n4"]  # type: ignore[method-assign]


def reboot_after_a_long_crash(run: AutoscalingRun) -> None:
    run.cluster.node("n4").stop()
    run.world.run(1.5 * REPLACE_AFTER_S)
    run.ray.power_off("m4")
    run.after(0.8 * REPLACE_AFTER_S, lambda: run.ray.power_on("m4"))


def owners_off(*slots: int) -> Callable[[AutoscalingRun], None]:
    def act(run: AutoscalingRun) -> None:
        for slot in slots:
            owner = run.cluster.directory[run.cluster.config.ring().slots[slot]]
            run.ray.power_off(owner.member.machine)

    return act


def off_during_an_upgrade(run: AutoscalingRun) -> None:
    server = run.cluster.node("n1").last
    summary = server.summary
    server.summary = lambda: summary() | {"version": "the next one"}
    off("m4")(run)


def is_down(seen: checks.Observation, node: Any) -> bool:
    return seen.state(node) == "down"


GUARDS: dict[str, tuple[Any, dict[str, Any], Callable[[AutoscalingRun], None], str]] = {
    "is_gone": (checks.Observation, {}, hidden_from_nodes, ""),
    "_too_early": (_Round, {}, reboot_after_a_long_crash, ""),
    "owners_hear_it": (checks, {}, hidden_from_ray_and_coordinators, "have not missed it"),
    "zone_is_missing": (checks, {"zones": 4}, off("m4"), "all of zone z3 is missing"),
    "many_are_missing": (checks, {"nodes": 6, "partitions": 2, "w": 3}, owners_off(0, 3), "2 of 6"),
    "only_copy": (checks, {"n": 1, "r": 1, "w": 1}, off("m4"), "only copy"),
    "owners_lack_data": (checks, {"nodes": 8, "w": 3}, owners_off(0, 1), "other owners are not up"),
    "no_place": (checks, {"nodes": 3}, off("m3"), "start another machine"),
    "mixed_releases": (checks, {}, off_during_an_upgrade, "different releases"),
}


@pytest.mark.parametrize("is_removed", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("guard", GUARDS)
def test_each_safety_check_is_needed_to_prevent_an_unsafe_node_replacement(
    guard, is_removed, monkeypatch
):
    owner, changes, fault, reason = GUARDS[guard]
    if is_removed:
        monkeypatch.setattr(owner, guard, is_down if guard == "is_gone" else lambda *_: "")
        monkeypatch.setattr("dynamo_ray.sim.ray.Autoscaler.needs_statuses", lambda *_: True)
    with started(**changes) as run:
        fault(run)
        assert run.cluster.run(LONG_S, lambda: bool(replaced(run))) == is_removed, run.ray.journal
        assert is_removed or reason in " ".join(run.ray.journal.waiting)


@pytest.mark.slow
def test_replacing_two_replicas_of_a_partition_blocks_its_linearizable_keys(monkeypatch):
    monkeypatch.setattr(checks, "owners_lack_data", lambda *_: "")
    monkeypatch.setattr(checks, "owners_lack_votes", lambda *_: "")
    monkeypatch.setattr(
        _Round, "_other_change", lambda self, _: "busy" if self.journal.ending else ""
    )
    monkeypatch.setattr("dynamo_ray.sim.workloads.autoscaling.SETTLE_S", 5.0)
    with started(nodes=8, w=3) as run:
        run.after(1, lambda: owners_off(0, 1)(run))
        run.work()
        run.heal()
        assert "exact keys are blocked" in run.result().report()


@pytest.mark.slow
@pytest.mark.parametrize("is_removed", [False, True])
def test_safety_check_prevents_a_node_replacement_that_would_lose_the_only_copies_of_writes(
    is_removed, monkeypatch
):
    if is_removed:
        monkeypatch.setattr(checks, "only_copy", lambda *_: "")
    with started(nodes=9, partitions=3, strict_share=0.0, operations=40, exact_clients=0) as run:
        ring, first = run.cluster.config.ring(), run.cluster.node("n1").id
        sharing = next(ring.owners(one) for one in range(3) if first in ring.owners(one))
        other = next(one.machine for one in ring.members[::-1] if one.node not in sharing)
        run.ray.split(["m1", other])
        run.work()
        assert bool(run.lost_writes()) == is_removed


@pytest.mark.parametrize("delay_s", [0.0, 0.4])  # at least one falls between two regular saves
def test_removal_of_a_drained_node_outlasts_a_kill_of_all_members_right_after_it(delay_s):
    with started(operations=5) as run:
        run.world.run(delay_s)
        run.ray.draining.add("m4")
        assert run.cluster.run(30, lambda: bool(run.ray.removals))
        run.world.run(0.02)
        run.ray.kill(*run.ray.table.actors)
        run.ray.shut_down("m4")
        others, removed = run.cluster.nodes[:3], run.cluster.node("n4").id
        assert run.cluster.run(30, lambda: all(one.is_serving for one in others))
        assert all(one.placement.view.removals == {removed: b""} for one in others)
        follow_under_load(run)


@pytest.mark.parametrize("has_begun", [False, True])
def test_deposed_leader_does_not_drain_a_node_whose_machine_stays(monkeypatch, has_begun):
    with started(operations=5) as run:
        perform, late = run.ray._perform, []

        def stall(host, effect, view):
            if isinstance(effect, SetWeight) and not effect.weight:
                late.append(partial(perform, host, effect, view))
                run.ray.draining.clear()
                if not has_begun:
                    return
            perform(host, effect, view)

        monkeypatch.setattr(run.ray, "_perform", stall)
        run.ray.draining.add("m4")
        assert run.cluster.run(30, lambda: bool(late) and not run.ray.journal.emptying)
        late[0]()
        assert run.cluster.node("n4").last.record.weight == 1
        follow_under_load(run)
