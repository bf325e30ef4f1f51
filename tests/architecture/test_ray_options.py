"""Checks that actors and tasks get their options for Ray in one place."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_only_one_module_makes_actors_and_tasks():
    sources = [*ROOT.glob("dynamo_ray/**/*.py"), *ROOT.glob("cli/**/*.py")]
    making = [one for one in sources if re.search(r"ray\.remote\(|\.options\(", one.read_text())]
    assert making == [ROOT / "dynamo_ray/actors/ray_cluster/scheduling.py"]
