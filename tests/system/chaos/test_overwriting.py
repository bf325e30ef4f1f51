"""A drill in which programs put, overwrite and delete without contexts, judged by what they see."""

import asyncio
import os
import signal
import sys
import time
from pathlib import Path
from random import Random

import pytest

from dynamo_ray.sim.black_box.calls import OK
from dynamo_ray.sim.black_box.limits import EVERY_MEMBER, Limits, Loss, Span
from dynamo_ray.sim.black_box.promises import judge
from dynamo_ray.sim.workloads.programs import Programs
from tests.system.chaos.clusters import DrillCluster, _ran, hurt, wait
from tests.system.chaos.recording import now_us
from tests.system.chaos.test_changes import END

pytestmark = [pytest.mark.ray, pytest.mark.chaos, pytest.mark.timeout(400)]

# So many that keys which were put during one fault are still being replaced after it.
KEYS_IN_USE = 600
TIMEOUT_S = 2.0


def injure(cluster: DrillCluster, home: Path, limits: Limits) -> None:
    """Kill and suspend nodes and coordinators, replace a node, and add one."""
    time.sleep(1)
    limits.faults.append(Span(EVERY_MEMBER, now_us()))  # each fault begins before the last is over
    for name in "n1", "c1":
        pid = cluster.signal(signal.SIGSTOP, name)[name]
        time.sleep(1.5)
        os.kill(pid, signal.SIGCONT)
        time.sleep(0.5)
    began, killed = now_us(), cluster.signal(signal.SIGKILL, "n2", "c2")
    limits.breaks.append(Span("n2 and c2", began, now_us()))
    cluster.wait_until_back(killed)
    wait(cluster.is_whole, what="the return of the killed members")
    began = now_us()
    _ran([sys.executable, "-c", END, cluster.name, "n3"], cluster.ray, home)
    limits.breaks.append(Span("n3", began, now_us()))
    limits.losses.append(Loss("n3", began, now_us()))
    cluster.command(home, "node", "replace", "n3", "--by", "n4")
    cluster.command(home, "node", "add", "n5")
    wait(cluster.is_whole, what="a whole cluster")


async def run_programs(cluster: DrillCluster, home: Path, limits: Limits) -> Programs:
    programs = Programs(now_us, lambda: asyncio.sleep(0.05), Random(1))
    programs.add_keys("key", KEYS_IN_USE)
    clients = {
        "first": await cluster.client(timeout_s=TIMEOUT_S),
        "second": await cluster.client(timeout_s=TIMEOUT_S),
        "itself": (await cluster.client_by_itself()).with_options(timeout_s=TIMEOUT_S),
    }
    work = [programs.overwrite(client, who) for who, client in clients.items()]
    work.append(programs.update(clients["first"], "first"))
    work += [programs.compete(clients[who], who, b"lock", 2) for who in ("first", "itself")]
    working = asyncio.gather(*work)
    try:
        try:
            await asyncio.to_thread(injure, cluster, home, limits)
        finally:
            programs.is_over = True
            await working
        await programs.finish(clients["first"].with_options(timeout_s=30), "first")
    finally:
        for client in clients.values():
            await client.close()
    return programs


def test_writes_without_contexts_keep_the_promises_through_faults_and_changes(folder: Path) -> None:
    limits = Limits(timeout_us=int(TIMEOUT_S * 1e6))
    with hurt(folder, "overwriting", nodes=3) as cluster:
        calls = asyncio.run(run_programs(cluster, folder / "home", limits)).calls
        assert {node.name for node in cluster.status().nodes} == {"n1", "n2", "n4", "n5"}
    assert {rule: found for rule, found in judge(calls, limits).items() if found} == {}
    done = [put for put in calls.puts if put.outcome == OK and put.context is None]
    assert len(done) > 1000 and sum(put.value is None for put in done) > 200
    assert any(lock.held_until for lock in calls.locks)
