"""Times prepared calls under each kind of load."""

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from statistics import median
from time import perf_counter
from typing import Any, NamedTuple

from benchmarks.harness.processes import taken_s
from benchmarks.harness.workloads import key_of
from benchmarks.questions.call_cost.calls import CALLS, Prepared, Step
from benchmarks.questions.call_cost.sections import ALONE, IN_FLIGHT, TASKS, THREADS, Case
from dynamo_ray import DynamoError

CHUNKS = {IN_FLIGHT: 3000, TASKS: 1000, THREADS: 1000}


class Turn(NamedTuple):
    """One timed run of a case. Times are seconds per call, and include calls that failed."""

    wall_s: float
    cpu_s: float
    calls: int
    errors: dict[str, int]


async def take_turn(case: Case, client: Any, pids: Sequence[int], seconds: float) -> Turn:
    """Time whole chunks of calls for at least `seconds`. CPU time is that of all `pids`."""
    errors = Counter[str]()
    latencies: list[float] = []
    wall_s = cpu_s = 0.0
    while not latencies or wall_s < seconds:
        step, arguments = await prepare_chunk(case, client)
        cpu_before, began = taken_s(pids), perf_counter()
        latencies += await run_chunk(case.load, step, arguments, errors)
        wall_s += perf_counter() - began
        cpu_s += taken_s(pids) - cpu_before
    calls = len(latencies)
    uses_median = case.load in ALONE and not case.uses_mean
    return Turn(median(latencies) if uses_median else wall_s / calls, cpu_s / calls, calls, errors)


async def prepare_chunk(case: Case, client: Any) -> Prepared:
    call = CALLS[case.call]
    numbers = random.sample(range(call.keys), CHUNKS.get(case.load, call.chunk))
    return await call.prepare(client, [key_of(call.prefix, number) for number in numbers])


async def run_chunk(
    load: str, step: Step, arguments: Sequence[Any], errors: Counter[str]
) -> list[float]:
    """Call `step` with each argument, count the errors by type, and return the latencies."""
    remaining = iter(arguments)
    latencies: list[float] = []

    async def caller() -> None:
        for argument in remaining:
            began = perf_counter()
            try:
                await step(argument)
            except DynamoError as error:
                errors[type(error).__name__] += 1
            latencies.append(perf_counter() - began)

    def blocking_caller() -> None:
        with suppress(StopIteration):  # blocking calls never suspend, so they need no event loop
            caller().send(None)

    if load == THREADS:
        with ThreadPoolExecutor(50) as pool:
            for thread in [pool.submit(blocking_caller) for _ in range(50)]:
                thread.result()
    else:
        callers = {IN_FLIGHT: 64, TASKS: len(arguments)}.get(load, 1)
        await asyncio.gather(*(caller() for _ in range(callers)))
    return latencies
