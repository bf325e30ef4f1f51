"""A chaos drill for the Redis port: redis-py clients, while members are killed and paused."""

import os
import signal
import time
from collections import Counter

import pytest

from tests.add_ons.redis.harness import free_port
from tests.system.chaos.clusters import hurt, wait
from tests.system.chaos.redis_clients import RedisRecorder

pytestmark = [pytest.mark.ray, pytest.mark.chaos, pytest.mark.slow, pytest.mark.timeout(550)]

PAUSED_S = 5.0  # longer than the clients' time-out, so their commands arrive after they gave up
BACK_S = 90.0


def holder(cluster):
    """Return the name of the coordinator that listens on the Redis port."""

    def listening():
        return [
            one for one in cluster.status().coordinators if one.get("redis", {}).get("listening")
        ]

    (found,) = wait(listening, what="a coordinator that listens on the Redis port")
    return found["name"]


def kill(cluster, *names):
    cluster.wait_until_back(cluster.signal(signal.SIGKILL, *names), BACK_S)


def pause(cluster, *names):
    pids = cluster.signal(signal.SIGSTOP, *names)
    try:
        time.sleep(PAUSED_S)
    finally:
        for pid in pids.values():
            os.kill(pid, signal.SIGCONT)


def test_commands_are_linearizable_and_locks_exclusive_under_faults(folder):
    port = free_port()
    with hurt(folder, "redis", redis_port=port) as cluster:
        clients = RedisRecorder(port, cluster.token)

        def wait_for_progress():
            wait(cluster.is_whole, BACK_S, "a whole cluster")
            done, held = clients.done, len(clients.holds)
            wait(lambda: clients.done > done + 300, BACK_S, "successful commands")
            wait(lambda: len(clients.holds) > held + 10, BACK_S, "acquired locks")

        with clients.running():
            for names in (["n1"], ["holder"], ["n2", "n3"], ["n4", "n5", "holder"]):
                for fault in (kill, pause):
                    wait_for_progress()
                    fault(cluster, *(holder(cluster) if one == "holder" else one for one in names))
            wait_for_progress()

    assert clients.violations() == []
    history = clients.history
    ends = Counter(one.end.name for calls in history.of.values() for one in calls)
    print(f"{dict(ends)}, {len(clients.holds)} locks")
    print(f"{history.undecided} of {len(history.of)} keys were too complex to check")
    assert ends["UNKNOWN"], "the faults should interrupt some commands"
    assert history.undecided <= len(history.of) / 5
