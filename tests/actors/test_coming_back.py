"""Tests that a cluster on the user's own Ray comes back, and that commands can be repeated."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest
import ray

import dynamo_ray
from dynamo_ray.actors import fleet
from dynamo_ray.cluster.changing import reconfiguring
from dynamo_ray.profiles import stop_marks
from tests.system.machines.running import wait

pytestmark = pytest.mark.ray

NAME, CUT, PARTS = "back", 137, 6
START = f"start {NAME} --nodes 3 --coordinators 2 --partitions 4"


@pytest.fixture(autouse=True)
def home(ray_here, tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    yield tmp_path
    fleet.stopping.end_remains(NAME)


def start(nodes=3, coordinators=2):
    cluster = dynamo_ray.start(NAME, nodes=nodes, coordinators=coordinators, partitions=4)
    with cluster.connect() as client:
        client.put("cart", b"milk")
    wait(lambda: "" in fleet.registry.actor_names(NAME), 60, "the keeper actor", 0.1)
    return cluster


def check_serves(cart=b"milk"):
    def is_healthy():
        with suppress(dynamo_ray.DynamoError):
            return dynamo_ray.attach(NAME).status().healthy

    wait(is_healthy, 120, "health", 0.5)
    with dynamo_ray.connect(NAME) as client:
        assert client.get("cart").value == cart and client.exact.add("visits", 1)


def pids():
    return {
        name: ray.get(one.pid.remote(), timeout=60)
        for name, one in fleet.registry.members(NAME).items()
    }


def test_start_replaces_members_that_nobody_restarts_and_a_stop_outlasts_restarts(home):
    start(nodes=1, coordinators=1)
    for pid in (members := pids().values()):
        os.kill(pid, signal.SIGSTOP)  # or they would create the keeper actor again
    ray.kill(ray.get_actor(f"{NAME}/keeper", "dynamo_ray"))
    for pid in members:
        os.kill(pid, signal.SIGKILL)
    wait(lambda: not fleet.registry.actor_names(NAME), 60, "the actors' end", 0.1)
    with pytest.raises(dynamo_ray.ClusterExistsError, match=f"dynamo-ray stop {NAME}"):
        dynamo_ray.delete_cluster(NAME)
    dynamo_ray.start(NAME, coordinators=1)
    check_serves()

    stop_marks.write(home / "data" / NAME)  # as `stop` does while Ray's head is down
    os.kill(pids()["n1"], signal.SIGKILL)
    wait(lambda: not fleet.registry.actor_names(NAME), 60, "the cluster's end", 0.1)
    assert NAME not in fleet.registry.clusters()


@pytest.mark.slow
def test_status_names_the_command_that_brings_back_a_frozen_or_ended_member():
    cluster = start()

    def advises(member):
        return f"`dynamo-ray restart {member}`" in " ".join(command("status", code=None).split())

    os.kill(pid := pids()["n2"], signal.SIGSTOP)
    wait(lambda: advises("n2"), 60, "the advice", 5)
    assert reconfiguring.restart(NAME, ["n2"], False, 120).members == ("n2",)
    assert pids()["n2"] != pid and not Path(f"/proc/{pid}/fd/0").exists()
    check_serves()
    ray.kill(fleet.registry.find(NAME, fleet.NODE, "n3"))
    wait(lambda: advises("n3"), 60, "the advice", 5)
    reconfiguring.restart(NAME, ["n3"], False, 120)
    check_serves()
    cluster.stop()


def command(line, cut_at=-1, code=0):
    """Run a command in a process of its own. Return its output, or None if it was cut."""
    variables = {"RAY_ADDRESS": ray.get_runtime_context().gcs_address, "DYNAMO_RAY_CLUSTER": NAME}
    words = [sys.executable, Path(__file__).with_name("cutting.py"), str(cut_at), *line.split()]
    done = subprocess.run(
        words, env=os.environ | variables, capture_output=True, text=True, timeout=600
    )
    print(f"{line}, step {cut_at}: {done.returncode}\n{done.stdout}{done.stderr}")
    if cut_at >= 0 and done.returncode == CUT:
        return None
    assert code in (None, done.returncode), done.stderr
    return done.stdout + done.stderr


def cuts(line, step):
    """Cut a command at a step, and repeat it. Return False if it has fewer steps."""
    if command(line, step) is not None:
        return False
    command(line)
    return True


every_step = pytest.mark.parametrize("part", range(PARTS))


@pytest.mark.slow
@pytest.mark.timeout(3000)
@every_step
def test_first_start_stop_and_deletion_finish_when_they_are_repeated(home, part):
    for step in count(part, PARTS):
        was_cut = cuts(START, step)
        check_serves(None)
        was_cut |= cuts(f"stop {NAME} --yes", step)
        wait(lambda: not fleet.registry.actor_names(NAME), 30, "the actors' end", 0.1)
        if command(f"delete-cluster {NAME} --yes", step) is None:
            was_cut = True
            command(f"delete-cluster {NAME} --yes")
        assert NAME not in fleet.registry.clusters() and not (home / "data" / NAME).exists()
        if not was_cut:
            break


@pytest.mark.slow
@pytest.mark.timeout(3000)
@every_step
@pytest.mark.parametrize("line", ["upgrade --all", "settings times.linger_s={}", "node add x{}"])
def test_change_finishes_when_it_is_repeated(line, part):
    cluster = start()
    for number, step in enumerate(count(part, PARTS), 3):
        was_cut = cuts(f"{line.format(number)} --yes", step)
        check_serves()
        if "settings" in line:
            values, outdated = reconfiguring.current(NAME)
            assert (values["times.linger_s"], outdated) == (number, [])
        elif "node" in line:
            owners = {one.name: one.state for one in cluster.status().nodes}
            assert owners[f"x{number}"] == "up" and len(owners) == number + 1
        assert fleet.registry.member_names(NAME, fleet.COORDINATOR) == ["c1", "c2"]
        if not was_cut:
            break
