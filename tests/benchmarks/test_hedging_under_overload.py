"""Tests that the overload benchmark counts siblings and failures, and compares round by round."""

import asyncio
import sys
from collections import Counter
from functools import partial
from itertools import count
from threading import Barrier
from types import SimpleNamespace

import pytest

from benchmarks.harness.checkout import worker_of
from benchmarks.harness.schedule import Run
from benchmarks.questions.hedging_under_overload import loads
from benchmarks.questions.hedging_under_overload.__main__ import measure
from benchmarks.questions.hedging_under_overload.loads import Load, Turn
from benchmarks.questions.hedging_under_overload.table import table
from dynamo_ray import DynamoError


class Scripted:
    """A client whose second key has siblings, and whose third cannot be written."""

    async def get(self, key: str) -> SimpleNamespace:
        return SimpleNamespace(siblings=[b"v"] * (1 + (key == "a:1")), context=key)

    async def put(self, key: str, value: bytes, context: str) -> None:
        assert context == key
        if key == "a:2":
            raise DynamoError("refused")


def test_caller_counts_puts_siblings_and_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loads, "perf_counter", count().__next__)
    counts = Counter[str]()
    asyncio.run(loads.call(Scripted(), "a", False, 5, counts))
    assert counts == Counter(puts=4, siblings=1, failed=1)


def test_checkouts_get_their_load_at_once() -> None:
    both, load = Barrier(2, timeout=30), Load(False)

    def ask(name, load, seconds):
        if seconds == 7:  # not while it warms up
            both.wait()
        return name

    turns = measure([partial(ask, "a"), partial(ask, "b")], [load], rounds=2, seconds=7)
    assert turns == [{load: ["a", "a"]}, {load: ["b", "b"]}]


def test_table_compares_the_throughput_of_each_round() -> None:
    def turns(*puts: int) -> dict[Load, list[Turn]]:
        light = Run([0.001] * 100)
        return {Load(False): [Turn(2, Counter(puts=n, hedged=6, siblings=1), light) for n in puts]}

    assert table(turns(900, 1100, 4000), turns(1000, 1000, 8000))[2] == (
        "| get and put | this | 550 | 0.90 × (0.50–1.10) | 3.00 | 3 | 0 | 1.00 / 1.00 |"
    )


@pytest.mark.slow
@pytest.mark.parametrize("load", [Load(False, has_hogs=True), Load(False, in_bursts=True)])
def test_worker_saturates_a_real_cluster(load) -> None:
    with worker_of(sys.executable, f"{loads.__package__}.worker", "5") as ask:
        [turn] = measure([ask], [load], rounds=1, seconds=5)[0][load]
    assert turn.counts["puts"] and turn.light.puts_s and not turn.light.lost
