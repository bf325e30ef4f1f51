"""Runs the scenarios in tests/scenarios and compares their output with the recorded one.

A scenario is a list of blocks. Each has comments, one command, `----` and the command's output.
`--rewrite` records the output again. Review that diff, because it shows a change of behaviour.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.scenarios.stage import Stage

SCENARIOS = sorted(Path(__file__).parent.glob("*.txt"))
LINE = "----"


def play(text: str) -> str:
    """Run a scenario and return its text with the actual output under each command."""
    stage, blocks = Stage(), []
    for block in text.strip().split("\n\n"):
        lines = block.splitlines()
        output = lines[: lines.index(LINE)] if LINE in lines else lines
        commands = [line for line in output if line and not line.startswith("#")]
        assert len(commands) <= 1, f"a block may have only one command: {commands}"
        for command in commands:
            output += [LINE, *stage.run(command)]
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


def test_at_least_eight_scenarios_exist() -> None:
    assert len(SCENARIOS) >= 8
