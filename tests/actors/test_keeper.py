"""Tests of the keeper and of the members' options, on a Ray with its default settings."""

import os
import signal
from contextlib import suppress

import pytest
import ray
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

import dynamo_ray
from dynamo_ray.actors import fleet
from tests.system.machines.running import wait

pytestmark = pytest.mark.ray
ACTORS = "kept/node/n1", "kept/coordinator/c1", "kept/keeper"


def names():
    return {one["name"] for one in ray.util.list_named_actors(all_namespaces=True)} & {*ACTORS}


def ask(name, function):
    call = ray.get_actor(name, "dynamo_ray").__ray_call__.remote(lambda _: function())
    return ray.get(call, timeout=60)


def test_cluster_from_a_full_placement_group_outlives_it_and_the_death_of_all_its_processes(
    ray_here, tmp_path
):
    everything = {n: one for n, one in ray.cluster_resources().items() if "object_store" not in n}
    group, home = ray.util.placement_group([everything]), os.environ["DYNAMO_RAY_HOME"]

    @ray.remote(
        scheduling_strategy=PlacementGroupSchedulingStrategy(group, -1, True),
        runtime_env={"env_vars": {"TRIAL": "7", "DYNAMO_RAY_HOME": home}},
    )
    def trial():
        dynamo_ray.start("kept", nodes=1, coordinators=1, partitions=4, data_dir=tmp_path / "d")
        return os.nice(0)

    try:
        task_niceness = ray.get(trial.remote(), timeout=120)
    finally:
        ray.util.remove_placement_group(group)
    with dynamo_ray.attach("kept"), dynamo_ray.connect("kept", transport="ray") as db:
        db.put("cart", b"milk")
        wait(lambda: names() == {*ACTORS}, 60, "the keeper actor", 0.1)
        for pid in [ask(name, os.getpid) for name in reversed(ACTORS)]:
            os.kill(pid, signal.SIGKILL)
        assert "kept" in fleet.registry.clusters()

        def is_back():
            with suppress(dynamo_ray.DynamoError):
                return db.get("cart").value == b"milk"

        wait(is_back, 120, "the members' return", 0.1)
        for name in ACTORS:
            assert ask(name, lambda: os.environ["TRIAL"]) == "7"
            assert ask(name, lambda: os.nice(0)) == os.nice(0)
        assert task_niceness == min(19, os.nice(0) + 15)

        for name in ACTORS[:2]:
            ray.kill(ray.get_actor(name, "dynamo_ray"))
        wait(lambda: not names(), 60, "the keeper actor's end", 0.1)
