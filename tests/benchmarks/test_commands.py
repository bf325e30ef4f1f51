"""Tests of the command that lists and runs the benchmarks, and of their old names."""

from __future__ import annotations

import argparse
import ast
import pkgutil
import re
import runpy
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

import pytest

from benchmarks import moved, questions
from benchmarks.__main__ import main
from benchmarks.catalog import QUESTIONS

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "benchmarks/README.md").read_text("utf-8")
# What earlier releases documented after `python -m benchmarks`, and the benchmark that it runs.
OLD_COMMANDS = {
    "": "speed_beside_peers",
    " --only =dynamo_ray --only Redis": "speed_beside_peers",
    ".callers": "thread_and_task_speed",
    ".entropy": "recovery_time",
    ".exact": "exact_key_speed",
    ".expiry": "expiry_pace",
    ".failover --exact": "latency_across_failure",
    ".failover --only 'node hung' --svg FILE": "latency_across_failure",
    ".first_seen": "first_seen_speed",
    ".gossip": "gossip_rounds",
    ".healing": "recovery_time",
    ".joining": "recovery_time",
    ".langgraph_savers --rounds 19": "langgraph_speed",
    ".machines --svg FILE --clients 16 --callers 1": "throughput_by_machines",
    ".machines unzoned": "throughput_by_machines",
    ".metrics --than FOLDER": "cpu_beside_checkout",
    ".moves": "membership_change_cost",
    ".objects": "object_codec_cost",
    ".overload --against PYTHON": "hedging_under_overload",
    ".prefixes": "prefix_search_time",
    ".processor --encryption": "cpu_per_operation",
    ".ratios exact --against PYTHON": "call_cost",
    ".recovery --keys 1000 --exact --pairs 500": "recovery_time",
    ".redis_port --seconds 1 --rounds 3": "redis_port_speed",
    ".scaling": "cpu_by_cluster_size",
    ".sessions faults --seconds 9 --life 3 --rate 5 --json FILE --svg FILE": "session_memory",
    ".sessions freeing --seconds 240": "session_memory",
    ".sessions removal --seconds 300": "session_memory",
    ".shared_values": "shared_set_speed",
    ".storage": "storage_cost",
    ".upkeep": "recovery_time",
    ".waiting": "waiter_cost",
    ".watching": "monitoring_cost",
}


class Parsed(Exception):
    """Stops a benchmark once it has accepted its options."""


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


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*found in sys.modules:RuntimeWarning")
@pytest.mark.parametrize(("command", "name"), OLD_COMMANDS.items())
def test_old_and_new_command_give_the_same_benchmark_their_options(
    command: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if name == "langgraph_speed":
        pytest.importorskip("langgraph")
    module, *options = shlex.split(f"benchmarks{command}")
    parse = argparse.ArgumentParser.parse_args

    def parse_and_stop(
        parser: argparse.ArgumentParser, argv: Sequence[str] | None = None
    ) -> NoReturn:
        values = {key: one for key, one in vars(parse(parser, argv)).items() if not callable(one)}
        raise Parsed(sys.modules["__main__"].__file__, values)

    def parsed(*words: str) -> tuple[str, dict[str, object]]:
        monkeypatch.setattr(sys, "argv", list(words))
        with pytest.raises(Parsed) as stop:
            runpy.run_module(words[0], run_name="__main__", alter_sys=True)
        return stop.value.args

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_and_stop)
    _, *implied = moved.REPLACED.get(module.partition(".")[2], name).split()
    file, values = parsed("benchmarks", name, *implied, *options)
    assert f"/questions/{name}" in file
    assert parsed(module, *options) == (file, values)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["benchmarks.gossip", "benchmarks gossip"])
def test_interpreter_runs_an_old_name(command: str) -> None:
    assert "--seeds" in output_of("-m", *command.split(), "--help")


@pytest.mark.slow
def test_old_imports_for_adding_a_store_give_the_current_modules() -> None:
    program = """
import inspect, benchmarks.floor
from benchmarks import workloads
print(workloads.Contestant.__module__, *inspect.signature(benchmarks.floor.main).parameters)
"""
    assert output_of("-c", program) == "benchmarks.harness.workloads argv extra\n"
