"""Tests of the comparison of two releases: its turns, its marks and its exit code."""

import random
from itertools import count

import pytest

from benchmarks.questions.beside_release import __main__ as command
from benchmarks.questions.beside_release.rows import Row
from benchmarks.questions.beside_release.table import compare


def turns(*figures):
    return [dict.fromkeys(Row, figure) for figure in figures]


def test_row_is_marked_only_beyond_its_noise():
    old = turns(10, 20, 10, 20)  # the machine's speed changes for both alike
    steady = compare(Row.START, old, turns(11, 22.1, 11.1, 22))
    assert steady.is_worse and steady.ratio == pytest.approx(1.104, abs=0.001)
    # The logarithms of these ratios have a standard deviation of 0.4, and t is 10.215.
    noisy = compare(Row.START, old, turns(10, 40, 20, 20))
    assert not noisy.is_worse and noisy.noise == pytest.approx(7.72, abs=0.01)
    faster = compare(Row.START, old, turns(5, 10.1, 5.1, 10))
    assert faster.is_better and not faster.is_worse


@pytest.mark.extended
@pytest.mark.parametrize("rounds", [4, 6, 8, 10, 12])
def test_chance_marks_about_one_row_in_a_thousand(rounds):
    rng = random.Random(rounds)

    def drawn():
        return [{Row.KILL: rng.lognormvariate(3, 0.5)} for _ in range(rounds)]

    assert sum(compare(Row.KILL, drawn(), drawn()).is_worse for _ in range(4000)) <= 12


@pytest.mark.parametrize(("seconds", "rounds"), [(0, 4), (350, 6), (100_000, 12)])
def test_releases_go_first_equally_often_until_the_time_is_up(monkeypatch, seconds, rounds):
    order = []
    monkeypatch.setattr(command, "perf_counter", lambda: 25 * len(order))
    old, new = command.take_turns("a", "b", seconds, lambda one: order.append(one) or one)
    assert "".join(order) == "abba" * (rounds // 2)
    assert (old, new) == (["a"] * rounds, ["b"] * rounds)


@pytest.mark.parametrize(("options", "code"), [("", 1), ("--accept kill", 1), ("--accept idle", 0)])
def test_worse_row_fails_the_run_unless_it_is_accepted(monkeypatch, capsys, options, code):
    old = turns(1, 2, 3, 4)
    new = [turn | {Row.IDLE: 2.1 * number} for number, turn in zip(count(1), old)]
    monkeypatch.setattr(command, "full_name", str)
    monkeypatch.setattr(command, "installed", str)
    monkeypatch.setattr(command, "take_turns", lambda *_: (old, new))
    with pytest.raises(SystemExit) as ended:
        command.main(["v1", *options.split()])
    output = capsys.readouterr().out
    assert ended.value.code == code and output.count("**worse**") == 1
    assert output.endswith("Worse than v1 in 4 rounds: idle processor time (idle).\n")


def test_unknown_commit_is_refused(capsys):
    with pytest.raises(SystemExit):
        command.main(["no-such-tag"])
    assert "no commit no-such-tag" in capsys.readouterr().err
