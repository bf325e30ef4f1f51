"""Tests of rendering progress bars, durations and tables."""

import re
import sys
from collections import deque

import pytest

from cli import render
from cli.render import seconds_left


def test_remaining_time_is_estimated_from_pace() -> None:
    seen, total = deque([(1000, 0.0)]), 100
    assert seconds_left(seen, total, 10, 1001) is None  # too early for an estimate
    assert seconds_left(seen, total, 20, 1002) == pytest.approx(8)
    assert seconds_left(seen, total, 100, 1010) == 0


def test_remaining_time_depends_only_on_recent_pace() -> None:
    """A fast start does not keep the estimate too low after progress has slowed."""
    seen, total = deque([(0, 0.0)]), 1000
    seconds_left(seen, total, 500, 10)
    for second in range(11, 100):
        left_s = seconds_left(seen, total, 500 + second - 10, second)
    assert left_s == pytest.approx(1000 - 589, rel=0.05)


def test_remaining_time_is_unknown_if_progress_stalls_or_reverses() -> None:
    seen, total = deque([(0, 0.0)]), 100
    assert seconds_left(seen, total, 50, 5) == pytest.approx(5)
    assert seconds_left(seen, total, 10, 6) is None
    for second in range(7, 50):
        left_s = seconds_left(seen, total, 10, second)
    assert left_s is None


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.2, "0 s"), (59.7, "60 s"), (99.4, "99 s"), (99.6, "2 min"), (3600, "60 min")]
    + [(12_000, "3 h 20 min"), (35_999, "10 h"), (86_400 * 3, "72 h"), (86_400 * 9, "9 days")],
)
def test_duration_is_formatted_in_suitable_unit(seconds: float, text: str) -> None:
    assert render.duration(seconds) == text


class Clock:
    """A fake clock that advances only when the test sets `now_s`."""

    def __init__(self) -> None:
        self.now_s = 50.0

    def monotonic(self) -> float:
        return self.now_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    fake = Clock()
    monkeypatch.setattr(render, "time", fake)
    return fake


@pytest.mark.parametrize("columns", [40, 80, 200])
def test_progress_bar_fits_line_and_shows_remaining_time(
    columns: int,
    clock: Clock,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    bar = render.Progress("loading", 400_000)
    for _ in range(5):
        clock.now_s += 20
        done = (clock.now_s - 50) * 1000
        bar.at(done, f"{done:,.0f} objects, 12.3 MB, 1,000/s, 123.4 kB/s")
    bar.clear()
    lines = re.sub(r"\x1b\[\d*[mK]", "", capsys.readouterr().err).split("\r")[1:-1]
    assert len(lines) == 5
    assert all(len(line) < columns for line in lines)
    assert "25% 5 min left" in lines[-1]
    assert columns < 80 or "100,000 objects, 12.3 MB" in lines[-1]


def test_progress_in_pipe_prints_occasional_lines(
    clock: Clock, capsys: pytest.CaptureFixture[str]
) -> None:
    bar = render.Progress("loading", 100)
    for done in range(1, 11):
        clock.now_s += 1
        bar.at(done, f"{done} objects")
    lines = capsys.readouterr().err.splitlines()
    assert lines == [
        "loading:   5% 95 s left, 5 objects",
        "loading:  10% 90 s left, 10 objects",
    ]


def test_progress_without_total_shows_no_percentage_or_time(
    clock: Clock, capsys: pytest.CaptureFixture[str]
) -> None:
    bar = render.Progress("loading", 0)
    clock.now_s += 10
    bar.at(12, "12 objects")
    assert capsys.readouterr().err == "loading: 12 objects\n"


def test_table_in_narrow_terminal_drops_optional_columns(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    heads, rows = ("NODE", "STATE", "KEYS", "ASKED"), [("n1", "up", "400,000", "7")]

    def table() -> list[str]:
        return render.table(heads, rows, frozenset({2, 3}), spare=(3, 1))

    whole = ["NODE  STATE     KEYS  ASKED", "n1    up     400,000      7"]
    monkeypatch.setenv("COLUMNS", "13")
    assert table() == whole  # a pipe gets all columns
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert table() == ["NODE     KEYS", "n1    400,000"]
    monkeypatch.setenv("COLUMNS", "26")
    assert table() == ["NODE  STATE     KEYS", "n1    up     400,000"]
    monkeypatch.setenv("COLUMNS", "27")
    assert table() == whole
