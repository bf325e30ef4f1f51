"""Runs the scenarios in tests/scenarios and compares their output with the recorded one.

A scenario is a list of blocks. Each has comments, one command, `----` and the command's output.
`--rewrite` records the output again. Review that diff, because it shows a change of behaviour.
"""

import re
from collections import Counter
from pathlib import Path

import pytest

from dynamo_ray.sim.resends import UNLISTED, WAYS, count_resends
from dynamo_ray.sim.virtual.patching import Patches
from tests.scenarios.client_stage import ClientStage
from tests.scenarios.stage import Stage

SCENARIOS = sorted(Path(__file__).parent.rglob("*.txt"))
RESENDS = Path(__file__).parents[2] / "docs/internals/resends.md"
LINE = "----"
AGAIN = "sent again: "


def output_of(stage: Stage | ClientStage, command: str) -> list[str]:
    """Run a command. Return its output, and a line for each way in which it has sent again."""
    counts = Counter[str]()
    with Patches() as patches:
        count_resends(patches, counts)
        lines = stage.run(command)
    assert UNLISTED not in counts, command
    return lines + [AGAIN + way for way in counts]


def play(text: str) -> str:
    """Run a scenario and return its text with the actual output under each command."""
    stage, blocks = ClientStage() if "\nclient coordinators=" in text else Stage(), []
    for block in text.strip().split("\n\n"):
        lines = block.splitlines()
        output = lines[: lines.index(LINE)] if LINE in lines else lines
        commands = [line for line in output if line and not line.startswith("#")]
        assert len(commands) <= 1, f"a block may have only one command: {commands}"
        for command in commands:
            output += [LINE, *output_of(stage, command)]
        blocks.append("\n".join(output))
    return "\n\n".join(blocks) + "\n"


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario_matches_recorded_output(path: Path, rewrite: bool) -> None:
    written = path.read_text("utf-8")
    happened = play(written)
    if rewrite:
        path.write_text(happened, "utf-8")
    else:
        assert happened == written


def test_table_of_resends_has_each_counted_way_with_a_scenario_that_takes_it() -> None:
    rows = re.findall(r"^\| \[(.+?)\]\((.+?)\) \|", RESENDS.read_text("utf-8"), re.MULTILINE)
    assert sorted(way for way, _ in rows) == sorted(WAYS)
    for way, link in rows:
        path = (RESENDS.parent / link).resolve()
        assert path in SCENARIOS and AGAIN + way in path.read_text("utf-8").splitlines(), way


def test_at_least_eight_scenarios_exist() -> None:
    assert len(SCENARIOS) >= 8
