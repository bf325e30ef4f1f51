"""Tests that the simulator's usual plans reach every way in which a request is sent again."""

from __future__ import annotations

import json
from itertools import chain
from pathlib import Path

import pytest

from dynamo_ray.native import module
from dynamo_ray.sim.resends import WAYS
from dynamo_ray.sim.run import run_seed

RECORDED = Path(__file__).with_name("resend_seeds.json")
MAX_SEEDS = 300


@pytest.mark.extended
@pytest.mark.timeout(0)
@pytest.mark.skipif(module() is None, reason="some ways begin on the fast path")
def test_usual_seeds_reach_every_listed_way_and_no_other(rewrite: bool) -> None:
    """The recorded seeds come first. If they miss a way, the search is slow until `--rewrite`."""
    reached: dict[int, set[str]] = {}
    missing = set(WAYS)
    for seed in dict.fromkeys(chain(json.loads(RECORDED.read_text()), range(MAX_SEEDS))):
        result = run_seed(seed, ladder=False)
        assert result.ok, result.report()
        reached[seed] = set(result.resends)
        assert reached[seed] <= set(WAYS), f"seed {seed}"
        if not (missing := missing - reached[seed]):
            break
    assert not missing
    if rewrite:
        RECORDED.write_text(json.dumps(few_that_reach_all(reached)) + "\n")


def few_that_reach_all(reached: dict[int, set[str]]) -> list[int]:
    seeds, missing = [], set(WAYS)
    while missing:
        seeds.append(max(reached, key=lambda seed: len(reached[seed] & missing)))
        missing -= reached[seeds[-1]]
    return seeds
