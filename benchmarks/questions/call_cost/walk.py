"""Times a call with an option beside the default call, in short turns that alternate."""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from inspect import isawaitable
from statistics import median
from time import perf_counter
from typing import Any, NamedTuple
from unittest.mock import patch

from benchmarks.harness.processes import taken_s
from benchmarks.questions.call_cost.calls import LIFETIME_S, Prepared
from benchmarks.questions.call_cost.loads import run_chunk
from benchmarks.questions.call_cost.options import CALL, COPY, READ, Variant
from benchmarks.questions.call_cost.sections import ALONE, IN_FLIGHT

LOADS = (*ALONE, IN_FLIGHT)
BATCH = 100
LISTINGS = ("keys", "scan")
SINGLE = ("get", "put", "delete", "update", "add", "renew")
REST_S = 0.002  # for the last copies of the writes that prepare a turn


class Ratios(NamedTuple):
    time: float
    cpu: float
    failed: int

    def __str__(self) -> str:
        return f"{self.time:.2f}; {self.cpu:.2f}" + f", {self.failed} failed" * bool(self.failed)


def calls_per_turn(variant: Variant, load: str) -> int:
    """Return the length of a turn, or 0 if the call is not measured under this load."""
    if variant.method.removeprefix("exact.") in SINGLE:
        return 256 if load == IN_FLIGHT else 30
    return 0 if load == IN_FLIGHT else 5


async def compare(
    variant: Variant, load: str, clients: Sequence[Any], pids: Sequence[int], rounds: int
) -> Ratios:
    """Return the medians of the rounds. `clients` has the variant's, and then the default one."""
    sides, errors = (variant, Variant(variant.method)), Counter[str]()
    times, cpus = [], []
    for number in range(rounds):
        wall_s, cpu_s = [0.0, 0.0], [0.0, 0.0]
        for side in (0, 1) if number % 2 else (1, 0):
            count = calls_per_turn(variant, load)
            step, arguments = await prepare(sides[side], clients[side], count + 1)
            await asyncio.sleep(REST_S)
            await run_chunk(load, step, arguments[:1], errors)  # opens the fast path
            cpu_before, began = taken_s(pids), perf_counter()
            latencies = await run_chunk(load, step, arguments[1:], errors)
            wall_s[side] = median(latencies) if load in ALONE else perf_counter() - began
            cpu_s[side] = taken_s(pids) - cpu_before
        times.append(wall_s[0] / wall_s[1])
        cpus.append(cpu_s[0] / cpu_s[1])
    return Ratios(median(times), median(cpus), errors.total())


async def prepare(variant: Variant, client: Any, count: int) -> Prepared:
    """Write the keys for `count` calls of a blocking or asynchronous client."""
    name, value = variant.method.removeprefix("exact."), variant.value
    client = client.with_options(**variant.given_at(COPY))
    patient = client.with_options(timeout_s=20, w=3)
    if name != variant.method:
        client, patient = client.exact, patient.exact
    size = BATCH if name.endswith("_many") or name in LISTINGS else 1
    groups = [[f"{name}:{call}:{at}" for at in range(size)] for call in range(count)]
    items = {key: value for keys in groups for key in keys}
    written = await _result(patient.put_many(items))
    if variant.option == "if_absent":
        await _result(patient.delete_many(items))
    calls = [(_arguments(name, keys, value), _options(variant, keys, written)) for keys in groups]
    method, finish = getattr(client, name), _FINISH.get(name, _result)
    return lambda call: finish(method(*call[0], **call[1])), calls


def _arguments(name: str, keys: list[str], value: Any) -> tuple[Any, ...]:
    match name:
        case "put":
            return keys[0], value
        case "update":
            return keys[0], lambda _: value
        case "renew":
            return keys[0], LIFETIME_S
        case "renew_many":
            return keys, LIFETIME_S
        case "get_many" | "delete_many":
            return (keys,)
        case "put_many" | "add_many":
            return (dict.fromkeys(keys, value if name == "put_many" else 1),)
        case "keys" | "scan":
            return (keys[0].removesuffix("0"),)
        case "first_seen":
            return ([random.randbytes(16) for _ in range(BATCH)],)
        case "lock" | "shared_set" | "shared_dict" | "shared_flag":
            return (random.randbytes(16),)
    return (keys[0],)


def _options(variant: Variant, keys: list[str], written: dict[str, Any]) -> dict[str, Any]:
    if variant.sample == READ:
        field = "context" if "context" in variant.option else "version"
        known = {key: getattr(written[key], field) for key in keys}
        return {variant.option: known if len(keys) > 1 else known[keys[0]]}
    return variant.given_at(CALL) | ({"after": 0} if variant.method == "exact.wait" else {})


async def _result(outcome: Any) -> Any:
    return await outcome if isawaitable(outcome) else outcome


async def _value(outcome: Any) -> Any:
    return (await _result(outcome)).value  # a codec decodes only now


async def _rows(listing: Any) -> Any:
    return [row async for row in listing] if hasattr(listing, "__aiter__") else list(listing)


async def _enter(lock: Any) -> None:
    if hasattr(lock, "__aenter__"):
        async with lock:
            return
    with lock:
        return


_FINISH: dict[str, Any] = {
    "get": _value,
    "keys": _rows,
    "scan": _rows,
    "lock": _enter,
    "shared_set": lambda shared: _result(shared.add(1)),
    "shared_dict": lambda shared: _result(shared.update(field=1)),
    "shared_flag": lambda shared: _result(shared.set()),
}


@contextmanager
def tracer_provider() -> Iterator[None]:
    """Provide a tracer without an exporter. OpenTelemetry's own setter cannot be undone."""
    from opentelemetry.sdk.trace import TracerProvider

    provider = TracerProvider()
    with patch("opentelemetry.trace.get_tracer_provider", lambda: provider):
        yield
