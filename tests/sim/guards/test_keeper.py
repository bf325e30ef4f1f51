"""Tests that the keepers bring all members back, and that each of their rules is needed for it."""

from dataclasses import replace
from unittest.mock import ANY

import pytest

from dynamo_ray.core.autoscaling.autoscaler import Autoscaler
from dynamo_ray.core.keeper import repairs
from dynamo_ray.core.keeper.keeper import Keeper
from dynamo_ray.core.keeper.observation import KEEPER_ACTOR
from tests.sim.workloads.test_autoscaling import started

pytestmark = pytest.mark.extended
MACHINES = "m1", "m2", "m3", "m4"


def all_die(run):
    run.ray.table.remove(KEEPER_ACTOR)  # as by `ray.kill`
    run.world.run(1)
    run.ray.kill(*run.ray.table.actors)


def only_a_node_survives(run):
    run.ray.table.remove(KEEPER_ACTOR)
    run.ray.kill("c1", "c2", "c3", "n1", "n2", "n3")


def leaders_machine_is_replaced(run):
    run.ray.restart_ray("m1", is_noticed=False)


def all_coordinators_machines_are_replaced(run):
    run.ray.restart_ray("m1", "m2", "m3", is_noticed=False)


def leader_stops_in_its_own_move(run):
    run.ray.restart_ray("m1", is_noticed=True)
    assert run.cluster.run(5, lambda: any(one.has_left for one in run.ray.table.actors.values()))


def all_return_at_new_addresses(run):
    run.ray.restart_ray(*MACHINES, is_noticed=True)
    run.ray.change_addresses()


def leader_stalls_before_a_move(run):
    repair = run.ray._repair

    def stall_once(me, action):
        if isinstance(action, repairs.Move):
            run.ray._repair = repair
            yield 4.0
        yield from repair(me, action)

    run.ray._repair = stall_once
    run.ray.restart_ray("m4", is_noticed=True)


def keeper_actors_machine_is_lost_before_all_die(run):
    machine = run.ray.table.machine_of(KEEPER_ACTOR)
    run.ray.restart_ray(machine, is_noticed=False)
    run.world.run(4)
    run.ray.kill(*run.ray.table.roster)


def node_is_ended_with_ray_kill(run):
    run.ray.kill("n2", is_deliberate=True)


def leader_dies_while_it_resizes_the_pool(run):
    run.ray.kill("c3", is_deliberate=True)
    resize = run.ray._resize_pool

    def slowly():
        run.ray._resize_pool = resize
        run.world.after(0.1, None, run.ray.kill, run.ray.journal.leader)
        yield 1.0
        pytest.fail("a step has outlived its process")

    run.ray._resize_pool = slowly


def without(kind):
    def remove(patch):
        def fewer(*args):
            return (one for one in repairs.needed(*args) if not isinstance(one[0], kind))

        patch.setattr("dynamo_ray.core.keeper.keeper.needed", fewer)

    return remove


def only_the_leader_restarts(patch):
    def fewer(seen, waits):
        return repairs.needed(seen if seen.survey else replace(seen, deaths=()), waits)

    patch.setattr("dynamo_ray.core.keeper.keeper.needed", fewer)
    only_coordinators_lead(patch)


def only_coordinators_lead(patch):
    claim = Keeper.claim
    patch.setattr(Keeper, "claim", lambda k, *args: claim(k, *args) if k._me[0] == "c" else None)


def leader_stays(patch):
    only_coordinators_lead(patch)
    patch.setattr(Autoscaler, "may_take_over", lambda self, *_: not self.journal.leader)


def kills_by_name(patch):
    decide = Keeper.decide

    def by_name(*args):
        decision = decide(*args)
        for i, one in enumerate(decision.actions):
            decision.actions[i] = replace(one, actor=ANY) if isinstance(one, repairs.Move) else one
        return decision

    patch.setattr(Keeper, "decide", by_name)


def keeper_actor_stays(patch):
    patch.setattr(repairs, "_keeper_actor", lambda *_: ())


GUARDS = [
    (all_die, without(repairs.StartKeeperActor)),
    (only_a_node_survives, only_the_leader_restarts),
    (leaders_machine_is_replaced, leader_stays),
    (all_coordinators_machines_are_replaced, only_coordinators_lead),
    (leader_stops_in_its_own_move, without(repairs.ResizePool)),
    (all_return_at_new_addresses, without(repairs.ShareAddresses)),
    (leader_stalls_before_a_move, kills_by_name),
    (keeper_actors_machine_is_lost_before_all_die, keeper_actor_stays),
    (node_is_ended_with_ray_kill, without(repairs.Forget)),
    (node_is_ended_with_ray_kill, without(repairs.Recreate)),
    (leader_dies_while_it_resizes_the_pool, without(repairs.ResizePool)),
]


def recovers(fault, seed=1):
    with started(seed, partitions=4) as run:
        run.ray.replace_after_s = 0
        fault(run)
        run.world.run(7)
        hosts = run.cluster.members.values()
        are_up = all(one.is_serving and not one.server.detector.suspected for one in hosts)
        return are_up and not run.ray.misplaced() and not run.history.violations


@pytest.mark.parametrize(("fault", "remove"), GUARDS, ids=[one.__name__ for one, _ in GUARDS])
def test_members_return_to_their_machines_only_with_the_rule(fault, remove, monkeypatch):
    assert recovers(fault)
    remove(monkeypatch)
    assert not recovers(fault)


def several(run):
    """Cause three of the faults in quick succession, while keepers stall."""
    rng, run.ray.stall_share = run.world.stream("faults"), 0.2
    for _ in range(3):
        members = rng.sample(sorted(run.ray.table.roster), rng.randint(1, 3))
        match rng.randrange(3):
            case 0:
                run.ray.kill(*members)
            case 1:
                run.ray.kill(members[0], is_deliberate=True)
            case 2:
                run.ray.restart_ray(rng.choice(MACHINES), is_noticed=rng.random() < 0.5)
        run.world.run(rng.random())


@pytest.mark.parametrize("seed", range(2, 8))
def test_members_return_after_several_faults(seed):
    def fault(run):
        several(run)
        run.ray.stall_share = 0
        run.world.run(6)  # the longest stall

    assert recovers(fault, seed)


def stays_stopped(fault, seed, **how):
    with started(seed, partitions=4) as run:
        run.ray.replace_after_s = 0
        fault(run)
        run.ray.stop(**how)
        assert run.cluster.run(40, lambda: run.ray.has_stopped)
        run.world.run(7)
        return not (run.ray.table.actors or run.ray.table.roster)


@pytest.mark.parametrize("seed", range(8, 14))
def test_cluster_that_is_stopped_during_repairs_stays_stopped(seed):
    assert stays_stopped(several, seed)


def test_stop_needs_its_second_round_for_a_member_that_the_leader_has_just_added():
    def leader_adds_a_node(run):
        table = run.ray.table
        table.remove("n2")
        forget = table.forget

        def forget_and_add(member):
            forget(member)
            if not table.roster:
                table.forget = forget
                table.enter("n2", "m2")

        table.forget = forget_and_add

    assert stays_stopped(leader_adds_a_node, 1)
    assert not stays_stopped(leader_adds_a_node, 1, rounds=1)


def test_machine_that_ray_drains_is_requested_once_until_another_has_come():
    with started(nodes=3) as run:
        run.ray.limit = 3
        run.ray.draining.add("m3")
        run.world.run(1)
        assert run.ray.requested == 1
        run.ray.add("")
        run.world.run(0.5)
        assert not run.cluster.run(4, lambda: run.ray.requested > 0) and run.ray.removals
