"""Tests of when a keeper moves members, and of how many machines it asks for."""

from dataclasses import replace

import pytest

from dynamo_ray.core.autoscaling import checks
from dynamo_ray.core.autoscaling.journal import Journal
from dynamo_ray.core.keeper.absences import absences
from dynamo_ray.core.keeper.keeper import Keeper, RequestMachines
from dynamo_ray.core.keeper.observation import Actor, Observation, Survey
from dynamo_ray.core.keeper.repairs import Move, Recreate, ResizePool
from tests.core.autoscaling.model import Model

NODES, HOMES = ({f"{role}{i}": f"m{i}" for i in (1, 2, 3)} for role in "nc")
MACHINES = {one: frozenset([one]) for one in NODES.values()}  # with Ray nodes of the same names
MOVED = MACHINES | {"m1": frozenset(["new"])}


def on(*ray_nodes, **state):
    return Actor("id", frozenset(ray_nodes), **state)


def survey(actors=(), **changes):
    actors = {name: on(machine) for name, machine in (NODES | HOMES).items()} | dict(actors)
    actors = {name: one for name, one in actors.items() if one}
    return replace(Survey(actors, NODES, HOMES, HOMES, HOMES, MACHINES), **changes)


def first_due(*surveys):
    """Show a keeper the surveys in turn, one a second. Return when it first acts, and how."""
    keeper = Keeper("c2", 0)
    for now in range(200):
        if actions := keeper.decide(
            Observation(survey=surveys[now % len(surveys)]), now, 0
        ).actions:
            return now, *actions
    return None


def test_node_moves_only_if_it_is_silent_and_its_disk_is_on_another_ray_node():
    silent, move = {"n1": on("m1", answers=False)}, Move("n1", "id", "m1")
    assert first_due(survey(machines=MOVED)) is None, "it answers, so the other disk is a copy"
    assert first_due(survey(silent)) is first_due(survey(silent, machines={})) is None
    assert first_due(survey(silent, machines=MOVED)) == (75, move)
    assert first_due(*[survey(silent, machines=MOVED)] * 70, survey(machines=MOVED)) is None
    assert first_due(survey(silent, machines=MOVED, silent_s={"m1": 75})) == (5, move)
    pending = {"n1": on(answers=False, is_pending=True)}
    assert first_due(survey(pending, machines=MOVED, is_upgrading=True)) == (5, move)


def test_coordinators_return_one_at_a_time_while_another_serves_and_their_node_answers():
    def away(actors=(), **changes):
        actors = {"c1": on("m2"), "c3": on("m2")} | dict(actors)
        return survey(actors, coordinators=dict.fromkeys(HOMES, "m2"), **changes)

    assert first_due(away()) == (5, Move("c1", "id", "m1", is_serving=True))
    assert first_due(away({"n1": on("m1", answers=False)}))[1].member == "c3"
    assert first_due(away(dict.fromkeys(("c2", "c3"), on("m2", answers=False)))) is None
    assert first_due(away(is_upgrading=True)) is first_due(away(homes={})) is None


def test_pool_is_completed_unless_its_size_is_fixed():
    assert first_due(survey(pool=["c1", "c2", "c4"])) == (5, ResizePool())
    assert (
        first_due(survey(pool=["c1"], homes={})) is first_due(survey(pool=["c0", *HOMES])) is None
    )


def test_node_without_an_actor_is_recreated_in_a_spread_cluster_but_not_during_an_upgrade():
    assert first_due(survey({"n1": None}, is_spread=True)) == (5, Recreate("n1"))
    assert first_due(survey({"n1": None}, is_spread=True, is_upgrading=True)) is None


@pytest.mark.parametrize(
    ("draining", "size", "count"),
    [
        ([], {"limit": 8}, 0),
        ([], {"limit": 5, "kept": 5}, 1),
        (["m1"], {}, 1),
        (["m1", "m2"], {"limit": 8}, 2),
        (["m1", "m2"], {"limit": 3}, 1),
        (["m1"], {"limit": 3}, 0),
    ],
)
def test_missing_machines_are_requested_within_the_limit_and_only_by_the_leader(
    draining, size, count
):
    model, keeper = Model(4), Keeper("c1", 0)
    ring = checks.Observation(
        model.placement, model.machines, draining, model.statuses(), 300, **size
    )
    keeper.claim(Journal(1, "c1"), 0, HOMES)
    seen = Observation(survey=survey(), is_autoscaling=True, autoscaling=ring)
    request = [RequestMachines(count)] * bool(count)
    assert [keeper.decide(seen, now, 0).actions for now in (0, 599, 601)] == [request, [], request]
    assert [keeper.decide(seen, now, 0).actions for now in (1800, 1802)] == [[], request]
    keeper.claim(Journal(2, "c2"), 1803, HOMES)
    withdrawn = keeper.decide(Observation(is_autoscaling=True), 1803, 0).actions
    assert withdrawn == [RequestMachines(0)] * bool(count)


@pytest.mark.parametrize(
    "actor, kept, words",
    [
        (None, [], "ray.kill; `dynamo-ray restart n1`"),
        (None, ["n1"], ""),
        (Actor("1", answers=False, is_pending=True), ["n1"], "waits for its machine"),
        (Actor("1", answers=False, is_pending=True), ["n1"], "`dynamo-ray node replace`"),
        (Actor("1", frozenset("a"), answers=False, is_pending=True), ["n1"], ""),
        (Actor("1", frozenset("a"), False, is_frozen=True), ["n1"], "`dynamo-ray restart n1`"),
        (Actor("1", frozenset("a")), ["n1"], ""),
    ],
)
def test_status_says_why_a_member_stays_down_unless_it_is_coming_back(actor, kept, words):
    notices = [*absences(["n1"], {"n1": actor} if actor else {}, kept)]
    assert [words in one for one in notices] == [True] * bool(words)
