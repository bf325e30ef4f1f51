"""Other people's work on Ray. It reads a step from each line of stdin, and prints when it runs."""

import hashlib
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import ray

CGROUP = Path("/sys/fs/cgroup")
WAIT_S = 240


def spin():
    while True:
        hashlib.sha256(bytes(1 << 20))


def fill():
    limit, used = (int((CGROUP / f"memory.{name}").read_text()) for name in ("max", "current"))
    return b"x" * (int(0.97 * limit) - used)


class Trainer:
    def fill(self, hold_s):
        self.held = fill()
        time.sleep(hold_s)


def on(node, **options):
    return ray.remote(num_cpus=0, label_selector={"ray.io/node-id": node["NodeID"]}, **options)


def reserve_all(node):
    others = dict(node["Resources"])
    del others["object_store_memory"], others["CPU"]
    options = {"memory": others.pop("memory"), "resources": others}
    return on(node, **options)(lambda: time.sleep(3600)).remote()


def wait_until_taken(*resources):
    deadline = time.monotonic() + WAIT_S
    while (free := ray.available_resources()).keys() & {*resources}:
        assert time.monotonic() < deadline, free
        time.sleep(0.5)


def expect_kills(calls):
    for call in calls:
        with suppress(ray.exceptions.OutOfMemoryError, ray.exceptions.ActorDiedError):
            ray.get(call, timeout=WAIT_S)
            raise AssertionError("Ray has spared a neighbour")


def main():
    ray.init("auto", log_to_driver=False)
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Ray prints its kills
    nodes, calls = sorted(ray.nodes(), key=lambda one: one["NodeManagerAddress"]), []
    for step in map(str.strip, sys.stdin):
        if step == "cores":
            calls = [ray.remote(spin).remote() for _ in range(int(ray.cluster_resources()["CPU"]))]
            wait_until_taken("CPU")
        elif step == "reservations":
            calls += [reserve_all(node) for node in nodes * 2]
            wait_until_taken("CPU", "memory", "node:__internal_head__")
        elif step == "memory":
            hog = [on(node, max_retries=0)(lambda: Trainer().fill(60)) for node in nodes]
            expect_kills([one.remote() for one in hog])
            trainers = [on(node)(Trainer).remote() for node in nodes]
            expect_kills([one.fill.remote(60) for one in trainers])
        elif step == "start a trainer":
            while calls:  # or Ray would kill these first
                ray.cancel(calls.pop(), force=True)
            trainer = on(nodes[-1])(Trainer).remote()
            ray.get(trainer.__ray_ready__.remote(), timeout=WAIT_S)
        elif step == "let it grow":
            ray.get(trainer.fill.remote(0), timeout=WAIT_S)
        elif step == "end it":
            ray.kill(trainer)
        print(step, file=answers, flush=True)


if __name__ == "__main__":
    main()
