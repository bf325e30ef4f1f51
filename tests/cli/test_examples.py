"""Checks that the examples run unchanged and print the expected output."""

import runpy

import pytest

from tests.cli.conftest import ROOT

PROMISED = {
    "01_quickstart.py": "many       332833500",
    "02_async.py": "5,000 visits",
    "03_conflicts.py": 'merged      : b\'{"book": 2, "chair": 1, "lamp": 1, "pen": 1}\'',
    "04_leader.py": "the schedule  ['by bob']",
    "05_once_only.py": "149,997, and it should be 149,997",
    "06_agent.py": "each of the 8 steps is in the plan once, by 2 actors",
    "07_shop.py": (
        "orders [1, 2, 3, 4] are worth 505.20\n"
        "bestsellers: {'Fountain pen': 12, 'Dynamo, annotated': 8, 'Reading lamp': 4}"
    ),
    "08_features.py": "5,000 of 5,000 rows came back unchanged",
}
IN_CI = ("01_quickstart.py", "03_conflicts.py")


def test_expected_example_files_exist() -> None:
    assert {path.name for path in (ROOT / "examples").glob("*.py")} == PROMISED.keys()


@pytest.mark.slow
@pytest.mark.ray
@pytest.mark.parametrize(
    "name", [pytest.param(one, marks=() if one in IN_CI else pytest.mark.slow) for one in PROMISED]
)
def test_example_runs_and_prints_expected_output(
    name: str, ray_here: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each example runs on the shared Ray cluster. tests/test_docs.py covers starting Ray."""
    runpy.run_path(str(ROOT / "examples" / name), run_name="__main__")
    printed = capsys.readouterr().out
    assert PROMISED[name] in printed
    assert name != "03_conflicts.py" or "shared set  : ['bread', 'milk']" in printed
