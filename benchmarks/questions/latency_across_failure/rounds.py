"""Measures one round of one store: a run on healthy servers, and a run with each fault."""

import gc
import random
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from time import perf_counter

from benchmarks.harness.faults import KILLED, Fault, run_with
from benchmarks.harness.schedule import EXACT_PERIOD_S, PERIOD_S, count_siblings, run_schedule
from benchmarks.harness.scheduled_stores import Dynamo
from benchmarks.harness.workloads import KEYS, KEYS_PER_CALL, VALUE, key_of
from benchmarks.questions.latency_across_failure.etcd import Etcd
from benchmarks.questions.latency_across_failure.sentinel import WatchedRedis
from benchmarks.questions.latency_across_failure.table import Results, Speed

WARM_UP_S = 0.5
BATCHES = 30

Servers = Dynamo | WatchedRedis | Etcd
Starter = Callable[[], AbstractContextManager[Servers]]


def measure_round(
    start: Starter,
    faults: Sequence[Fault],
    seconds: float,
    results: Results,
    is_exact: bool = False,
    stored: int = KEYS,
    measure_speed: Callable[[Servers, Sequence[bytes]], Speed] | None = None,
) -> None:
    """Add a healthy run and a run with each fault to `results`. Only a kill ends the servers."""
    period_s = EXACT_PERIOD_S if is_exact else PERIOD_S
    count = round(seconds / period_s)
    keys = [
        key_of(b"key", number)
        for number in range(max(KEYS_PER_CALL if is_exact else stored, count))
    ]
    kills = [fault for fault in faults if fault.kind == KILLED]
    first = [None, *(fault for fault in faults if fault not in kills), *kills[:1]]
    for turns in first, *([kill] for kill in kills[1:]):
        with start() as store:
            for at in range(0, len(keys), KEYS_PER_CALL):
                store.put_many(dict.fromkeys(keys[at : at + KEYS_PER_CALL], VALUE))
            store.wait_until_healthy()
            for fault in turns:
                gc.collect()
                gc.freeze()  # a full collection of this process would count as a pause of the store
                run_schedule(store, keys[: round(WARM_UP_S / period_s)], period_s)
                if fault is None and not is_exact:  # etcd has no call that reads so many keys
                    results.batches_s += [_time_batch(store, keys) for _ in range(BATCHES)]
                if fault is None and measure_speed:
                    results.speeds.append(measure_speed(store, keys))
                    store.wait_until_healthy()
                used = random.sample(keys, count)
                run = run_with(fault, store, used, period_s)
                if store.has_siblings:
                    run.siblings = count_siblings(store, used)
                results.runs.setdefault(fault, []).append(run)


def _time_batch(store: Servers, keys: Sequence[bytes]) -> float:
    assert not isinstance(store, Etcd)
    batch = random.sample(keys, KEYS_PER_CALL)
    began = perf_counter()
    store.get_many(batch)
    return perf_counter() - began
