"""Tests that the simulator's usual plans reach every way in which a request is sent again."""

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
    """With `--rewrite`, further seeds are searched for the ways that the recorded ones miss."""
    reached: dict[int, set[str]] = {}
    missing = set(WAYS)
    further = range(MAX_SEEDS if rewrite else 0)
    for seed in dict.fromkeys(chain(json.loads(RECORDED.read_text()), further)):
        result = run_seed(seed, ladder=False)
        assert result.ok, result.report()
        reached[seed] = set(result.resends)
        assert reached[seed] <= set(WAYS), f"seed {seed}"
        if not (missing := missing - reached[seed]):
            break
    assert not missing, "the recorded seeds miss these ways; run this test with --rewrite"
    if rewrite:
        RECORDED.write_text(json.dumps(few_that_reach_all(reached)) + "\n")


def few_that_reach_all(reached: dict[int, set[str]]) -> list[int]:
    seeds, missing = [], set(WAYS)
    while missing:
        seeds.append(max(reached, key=lambda seed: len(reached[seed] & missing)))
        missing -= reached[seeds[-1]]
    return seeds
