"""Tests of the command that lists and runs the benchmarks."""

import ast
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import questions
from benchmarks.__main__ import main
from benchmarks.catalog import QUESTIONS

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "benchmarks/README.md").read_text("utf-8")


def output_of(*arguments: str) -> str:
    return subprocess.check_output([sys.executable, *arguments], cwd=ROOT, text=True, timeout=120)


def test_list_shows_every_benchmark_with_its_question() -> None:
    listed = re.findall(r"(?m)^(\w+) +.+\?$", output_of("-m", "benchmarks", "list"))
    assert set(listed) == {one.name for one in pkgutil.iter_modules(questions.__path__)}


def test_readme_names_only_real_benchmarks() -> None:
    assert set(re.findall(r"-m benchmarks ([a-z_]+)", README)) <= {"list", *QUESTIONS}


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*found in sys.modules:RuntimeWarning")
@pytest.mark.parametrize("name", QUESTIONS)
def test_help_describes_the_method(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if name == "langgraph_speed":
        pytest.importorskip("langgraph")
    path = ROOT / "benchmarks/questions" / name
    file = path / "__main__.py" if path.is_dir() else path.with_suffix(".py")
    docstring = ast.get_docstring(ast.parse(file.read_text("utf-8")), clean=False) or ""
    _, *paragraphs = docstring.split("\n\n")
    method = " ".join(one for one in paragraphs if not one.startswith(" "))  # without the commands
    assert len(method.split()) >= 25

    monkeypatch.setattr(sys, "argv", ["benchmarks"])
    with pytest.raises(SystemExit):
        main([name, "--help"])
    assert docstring in capsys.readouterr().out


def test_unknown_name_is_refused_with_the_list() -> None:
    with pytest.raises(SystemExit, match=r"(?s)no benchmark gosip.*gossip_rounds"):
        main(["gosip"])
