"""Tests that the benchmark of ratios runs its calls, counts failures and compares within rounds."""

import os
from dataclasses import replace

import pytest

from benchmarks.questions.call_cost.__main__ import main
from benchmarks.questions.call_cost.calls import CALLS
from benchmarks.questions.call_cost.loads import Turn, take_turn
from benchmarks.questions.call_cost.sections import (
    ASYNCIO,
    IN_FLIGHT,
    SECTIONS,
    Case,
    Row,
    cases_of,
)
from benchmarks.questions.call_cost.table import table
from dynamo_ray.core.settings import Limits, Settings
from tests.support.loopback import Loopback, run


def test_every_benchmarked_operation_runs_and_failures_are_counted(tmp_path, monkeypatch):
    names = {case.call for rows in SECTIONS.values() for case in cases_of(rows)}
    assert names == CALLS.keys()
    for name, call in CALLS.items():
        monkeypatch.setitem(CALLS, name, call._replace(chunk=2))

    async def scenario():
        settings = Settings(partitions=4, limits=replace(Limits(), value_bytes=200_000))
        async with Loopback(tmp_path, 3, 1, settings) as cluster:
            await cluster.settled()
            client = await cluster.connect()
            return {
                name: await take_turn(Case(name, ASYNCIO), client, [os.getpid()], 0)
                for name in sorted(names)
                if not name.startswith("Redis")
            }

    turns = run(scenario())
    assert {turn.calls for turn in turns.values()} == {2}
    failed = {name: turn.errors for name, turn in turns.items() if turn.errors}
    assert failed == {"put of 1 MB": {"ValueTooLargeError": 2}}


def test_ratios_compare_measurements_of_the_same_benchmark_round():
    def turns(*ms, errors=()):
        return [Turn(one / 1000, one / 500, 10, dict(errors)) for one in ms]

    case, beside = Case("delete", IN_FLIGHT), Case("put", IN_FLIGHT)
    here = {case: turns(1, 4, 2, errors={"OverloadedError": 1}), beside: turns(2, 8, 1)}
    other = {case: turns(4, 16, 8), beside: turns(1, 4, 2)}
    assert table([Row(case, beside)], {case: [1.0, 0.5]}, here, other)[2:] == [
        "| delete | 64 in flight | 500/s | 100%; 50% | put | 2.00 × pace (0.50 … 2.00) | 0.50"
        " | 0.25 × pace (0.25 … 0.25) | 4.00 × pace (4.00 … 4.00) | 0.25 |",
        "this checkout, delete, 64 in flight: 3 of 30 calls failed (OverloadedError)",
    ]


@pytest.mark.ray
@pytest.mark.slow
def test_benchmark_reports_a_result_for_puts_on_ray_with_one_of_five_nodes_killed(capsys):
    main(["dead", "--only", "put, blocking", "--rounds", "1", "--seconds", "0"])
    assert "| put, strict, 1 of 5 dead | blocking |" in capsys.readouterr().out
