"""Measures a blocking client as programs call it: from many threads, and from short Ray tasks.

    python -m benchmarks thread_and_task_speed [--threads 1 2 4 16] [--seconds 1] [--tasks 100]
        [--rounds 5]

Threads share one client, as in a web server, and each gets a key and puts it with its context.
Redis is called through redis-py's pool of connections. With one or two threads, the members take
most of the CPU time, because each request wakes a coordinator and three nodes. With more threads,
they handle several requests each time they wake.

Each task makes one get, and is timed from the driver. A task that is passed a client, or connects
by name, is compared with one that asks a dict in an actor, and with one that does nothing. A
worker's first task takes longer, because it opens the connections that later tasks reuse.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any

import ray

import dynamo_ray
from benchmarks.harness.arguments import parser_for
from benchmarks.harness.ray_cluster import own_ray
from benchmarks.harness.workloads import VALUE_BYTES, Missing
from benchmarks.peers import dict_actors, redis_servers

NAME, KEY, VALUE = "bench-callers", b"key", bytes(VALUE_BYTES)
KEYS_PER_THREAD = 100
OURS, REDIS, ACTOR = "dynamo_ray", "Redis", "asks a dict in an actor"

Step = Callable[[bytes], object]
Rounds = Mapping[Any, Sequence[float]]


def pace(step: Step, threads: int, seconds: float) -> float:
    """Return the calls of `step` per second, made by `threads` threads with keys of their own."""

    def work(thread: int) -> int:
        done = 0
        while not done or perf_counter() < began + seconds:
            step(b"%07d:%08d" % (thread, done % KEYS_PER_THREAD))
            done += 1
        return done

    began = perf_counter()
    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(work, range(threads))) / (perf_counter() - began)


def task_s(run: Callable[[], object], count: int) -> float:
    """Return the median time of `count` tasks, each of which must return VALUE."""
    times = []
    for _ in range(count):
        began = perf_counter()
        found = run()
        times.append(perf_counter() - began)
        assert found == VALUE, f"a task has returned {found!r}"
    return median(times)


def in_turns(measures: Mapping[Any, Callable[[], float]], rounds: int) -> Rounds:
    """Take each measure once per round, after a round for warming up. The order rotates."""
    names, taken = list(measures), {name: list[float]() for name in measures}
    for number in range(rounds + 1):
        first = number % len(names)
        for name in names[first:] + names[:first]:
            taken[name].append(measures[name]())
    return {name: figures[1:] for name, figures in taken.items()}


def ratio(taken: Rounds, name: Any, baseline: Any) -> str:
    """Format the median and the range of the ratios within each round."""
    ratios = [one / other for one, other in zip(taken[name], taken[baseline], strict=True)]
    return f"{median(ratios):.2f} × ({min(ratios):.2f} to {max(ratios):.2f})"


@contextmanager
def redis_step() -> Iterator[Step]:
    redis_servers.require_redis(hiredis=True)
    import redis

    def step(key: bytes) -> None:
        client.get(key)
        pipe = client.pipeline(transaction=False).set(key, VALUE).execute_command("WAIT", 1, 1000)
        assert pipe.execute()[-1] >= 1, "no replica acknowledged"

    servers = redis_servers.RedisServers(redis_servers.Redis.fsync)
    try:
        servers.start()
        with closing(redis.Redis("127.0.0.1", servers.ports[0])) as client:
            redis_servers.wait_for_replicas(client)
            yield step
    finally:
        servers.stop()


def compare_threads(client: dynamo_ray.Client, options: argparse.Namespace) -> None:
    steps: dict[str, Step] = {OURS: lambda key: client.put(key, VALUE, client.get(key).context)}
    with ExitStack() as held:
        try:
            steps[REDIS] = held.enter_context(redis_step())
        except Missing as missing:
            print(f"Redis is left out: {missing}")
        measures = {
            (name, count): partial(pace, step, count, options.seconds)
            for count in options.threads
            for name, step in steps.items()
        }
        taken = in_turns(measures, options.rounds)
    fewest = min(options.threads)
    for count in options.threads:
        ours = OURS, count
        line = f"{count} threads: {median(taken[ours]):,.0f} pairs/s"
        line += f", {ratio(taken, ours, (OURS, fewest))} the pace of {fewest}"
        if REDIS in steps:
            line += f", {ratio(taken, ours, (REDIS, count))} that of Redis"
        print(line, flush=True)


def compare_tasks(client: dynamo_ray.Client, options: argparse.Namespace) -> None:
    table = ray.remote(dict_actors.DictActor).options(**dict_actors.ACTOR).remote()
    ray.get(table.put.remote(KEY, VALUE))
    client.put(KEY, VALUE)
    tasks: dict[str, tuple[Any, ...]] = {
        ACTOR: (lambda actor: ray.get(actor.get.remote(KEY)), table),
        "does nothing": (lambda: VALUE,),
        "is passed a client": (lambda passed: passed.get(KEY).value, client),
        "connects by name": (lambda: dynamo_ray.connect(NAME).get(KEY).value,),
    }

    def measure(function: Callable[..., Any], *arguments: Any) -> Callable[[], float]:
        task = ray.remote(function)
        return partial(task_s, lambda: ray.get(task.remote(*arguments)), options.tasks)

    taken = in_turns({name: measure(*task) for name, task in tasks.items()}, options.rounds)
    for name, times in taken.items():
        print(f"a task that {name}: {1000 * median(times):.2f} ms, {ratio(taken, name, ACTOR)}")


def main(argv: Sequence[str]) -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 2, 4, 16])
    parser.add_argument("--seconds", type=float, default=1, help="the length of the threads' turn")
    parser.add_argument("--tasks", type=int, default=100, help="the number of tasks in a turn")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args(argv)
    with (
        own_ray(),
        tempfile.TemporaryDirectory(prefix="drb", dir="/tmp") as folder,
        dynamo_ray.start(
            NAME, nodes=3, coordinators=1, data_dir=Path(folder) / "data", durability="written"
        ),
        dynamo_ray.connect(NAME) as client,
    ):
        compare_threads(client, options)
        compare_tasks(client, options)


if __name__ == "__main__":
    main(sys.argv[1:])
