"""Times calls beside Ray tasks that use every core, and measures what idle members cost.

    python -m benchmarks beside_tasks [latency] [idle] [restart] [--rounds 3]

latency  An actor gets a key and puts it with its context every 5 ms, timed from the scheduled
         start. Three nodes take turns with a Redis master that waits for one of two replicas.
idle     The CPU time of three nodes, two coordinators and the keeper actor, beside that of as many
         actors as there are members, which do nothing.
restart  The time from SIGKILL until the members are up again.

Ray runs with its default priorities and its memory monitor. The latency is measured without tasks,
with a task on each core, and with a task of four threads on each core. A restart is timed for an
empty node, for all members, and for all members and the keeper actor. Most of that time is the
start of Python, so it depends on the number of cores.
"""

from __future__ import annotations

import hashlib
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from statistics import median, quantiles

import dynamo_ray
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.processes import taken_s
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.retries import until
from benchmarks.peers.redis_servers import RedisServers, require_redis, wait_for_replicas

PERIOD_S, TURN_S, IDLE_S, SETTLE_S = 0.005, 4, 10, 12
LOADS = {"no tasks": 0, "a task on each core": 1, "a task of four threads on each core": 4}
VALUE = bytes(100)


class Caller:
    def __init__(self, redis_port: int) -> None:
        import redis

        self._ours, self._redis = dynamo_ray.connect("busy"), redis.Redis(port=redis_port)
        wait_for_replicas(self._redis)

    def turn(self, is_ours: bool) -> list[float]:
        """Return the latencies of one turn, in ms."""
        began, found = time.perf_counter(), list[float]()
        while time.perf_counter() < began + TURN_S:
            due, key = began + PERIOD_S * len(found), f"key{len(found)}"
            time.sleep(max(0, due - time.perf_counter()))
            if is_ours:
                self._ours.put(key, VALUE, self._ours.get(key).context)
            else:
                self._redis.get(key)
                self._redis.pipeline(transaction=False).set(key, VALUE).wait(1, 1000).execute()
            found.append(1000 * (time.perf_counter() - due))
        return found


def _work(threads: int) -> None:
    def spin(block: bytes) -> None:
        while True:
            hashlib.sha256(block)  # releases the GIL

    list(ThreadPoolExecutor(threads).map(spin, [bytes(2**20)] * threads))


def latency(rounds: int) -> None:
    import ray

    require_redis(hiredis=False)
    with ExitStack() as stack:
        stack.callback((servers := RedisServers("everysec")).stop)
        servers.start()
        caller = ray.remote(num_cpus=0)(Caller).remote(servers.ports[0])
        ray.get([caller.turn.remote(True), caller.turn.remote(False)])
        print(
            "| | p50; p99, ms | Redis | p99 beside Redis' | in the worst round |\n"
            + "|---" * 5
            + "|"
        )
        for name, threads in LOADS.items():
            cores = int(ray.cluster_resources()["CPU"]) if threads else 0
            tasks = [ray.remote(_work).remote(threads) for _ in range(cores)]
            time.sleep(TURN_S)
            turns = ray.get([caller.turn.remote(one) for one in (True, False) * rounds])
            for task in tasks:
                ray.cancel(task, force=True)
            ours, redis = ([ms for turn in turns[at::2] for ms in turn] for at in (0, 1))
            worst = max(_p99(a) / _p99(b) for a, b in zip(turns[::2], turns[1::2], strict=True))
            cells = " | ".join(f"{median(one):.2f}; {_p99(one):.1f}" for one in (ours, redis))
            print(f"| {name} | {cells} | {_p99(ours) / _p99(redis):.2f} × | {worst:.2f} × |")


def _p99(values: list[float]) -> float:
    return quantiles(values, n=100)[-1]


def _pids() -> dict[str, int]:
    import ray

    actors = {one["name"]: ray.get_actor(**one) for one in ray.util.list_named_actors(True)}
    return {name: ray.get(actor.pid.remote()) for name, actor in actors.items()}


def idle(rounds: int) -> None:
    import ray

    kind = ray.remote(num_cpus=0)(type("Empty", (), {"pid": lambda _: os.getpid()}))
    empty = [kind.remote() for _ in range(5)]
    groups = [*_pids().values()], ray.get([one.pid.remote() for one in empty])
    time.sleep(SETTLE_S)
    before = [*map(taken_s, groups)]
    time.sleep(seconds := IDLE_S * rounds)
    ours, rays = ((taken_s(one) - was) / seconds for one, was in zip(groups, before, strict=True))
    print(f"idle: {ours:.1%} of a core, {ours / rays:.1f} × the {rays:.1%} of five empty actors")


def restart(rounds: int) -> None:
    from dynamo_ray.actors import fleet

    def back_after_s(prefixes: tuple[str, ...]) -> float:
        time.sleep(SETTLE_S)  # or the restart is delayed, as in a crash loop
        killed = [pid for name, pid in _pids().items() if name.startswith(prefixes)]
        began = time.perf_counter()
        for pid in killed:
            os.kill(pid, signal.SIGKILL)

        def are_up() -> bool:
            time.sleep(0.05)
            found = fleet.polling.describe(fleet.registry.members("busy"), 30).values()
            return sum(one["state"] == "up" and one["pid"] not in killed for one in found) == 5

        until(are_up, "the restart", 120)
        return time.perf_counter() - began

    cases = {"a node": ("busy/node/n1",), "all members": ("busy/n", "busy/c"), "all actors": ("",)}
    for name, prefixes in cases.items():
        times = [back_after_s(prefixes) for _ in range(rounds)]
        print(f"restart of {name}: median {median(times):.1f} s, worst {max(times):.1f} s")


def main() -> None:
    sections = {one.__name__: one for one in (idle, latency, restart)}
    parser = parser_for(__doc__)
    parser.add_argument("sections", nargs="*", help="by default, all")
    parser.add_argument("--rounds", type=int, default=3, help="the number of measurements")
    options = parser.parse_args()
    if unknown := {*options.sections} - {*sections}:
        parser.error(f"there is no section {min(unknown)}; choose from {', '.join(sections)}")
    os.environ.setdefault("RAY_memory_monitor_refresh_ms", "250")  # as on a user's own Ray
    with (
        own_ray() as folder,
        dynamo_ray.start("busy", nodes=3, data_dir=folder / "d", durability="written"),
    ):
        for name in options.sections or sections:
            sections[name](options.rounds)


if __name__ == "__main__":
    main()
