"""Tests that the benchmark of shared sets checks what it reads, and compares within rounds."""

import pytest

from benchmarks.questions.shared_set_speed import VERBS, Shared, measure, table
from dynamo_ray.core.settings import Settings
from tests.support.loopback import Loopback, run


def test_benchmark_runs_all_set_implementations_and_detects_a_broken_remove(tmp_path, monkeypatch):
    async def keep(self, item):
        pass

    async def scenario():
        async with Loopback(tmp_path, 3, 1, Settings(partitions=4)) as cluster:
            await cluster.settled()
            client = await cluster.connect()
            took = await measure(client, size=5, rounds=2, changes=3)
            assert [len(rounds) for rounds in took.values()] == [2, 2, 2]
            monkeypatch.setattr(Shared, "remove", keep)
            with pytest.raises(AssertionError, match="shared set is wrong about"):
                await measure(client, size=6, rounds=1, changes=3)

    run(scenario())


def test_ratios_compare_measurements_of_the_same_benchmark_round():
    def rounds(*ms):
        return [dict.fromkeys(VERBS, one / 1000) for one in ms]

    took = {
        "shared set": rounds(1, 4, 2),
        "JSON list": rounds(2, 8, 1),
        "key per item": rounds(1, 1, 1),
    }
    assert table({1000: took})[2] == (
        "| 1,000 | add | 2,000 µs | 2,000 µs | 1,000 µs | 0.50 (0.50–2.00) | 2.00 (1.00–4.00) |"
    )
