"""Tests of rendering progress bars, durations and tables."""

import re
import sys
from collections import deque

import pytest
from rich.cells import cell_len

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


def use_terminal(monkeypatch: pytest.MonkeyPatch, columns: int = 80, kind: str = "xterm") -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("TERM", kind)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)


def drawn(output: str) -> list[str]:
    """Return the successive contents of the bar's line."""
    return [line for line in re.sub(r"\x1b\[[\d;?]*\w", "", output).split("\r") if line]


@pytest.mark.parametrize("columns", [40, 80, 200])
def test_progress_bar_fits_line_and_shows_remaining_time(
    columns: int,
    clock: Clock,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    use_terminal(monkeypatch, columns)
    bar = render.Progress("loading", 400_000)
    for _ in range(5):
        clock.now_s += 20
        done = (clock.now_s - 50) * 1000
        bar.at(done, f"{done:,.0f} objects, 12.3 MB, 1,000/s, 123.4 kB/s")
    lines = drawn(capsys.readouterr().err)
    bar.clear()
    assert len(lines) == 5
    assert all(len(line) < columns and line.startswith("loading ") for line in lines)
    assert "25% 5 min left" in lines[-1]
    assert columns < 80 or "100,000 objects, 12.3 MB" in lines[-1]


@pytest.mark.parametrize("total", [0, 10])
@pytest.mark.parametrize("columns", [2, 12, 20, 41])
def test_bar_never_takes_a_second_line(columns, total, capsys, monkeypatch) -> None:
    use_terminal(monkeypatch, columns)
    with render.Progress("would load", total) as bar:
        bar.at(5, "東京 " * 30)
        output = capsys.readouterr().err
    assert "\n" not in output and all(cell_len(line) < columns for line in drawn(output))


def test_bar_shows_text_as_it_is_without_its_control_characters(capsys, monkeypatch) -> None:
    use_terminal(monkeypatch)
    with render.Progress("[bold]a", 0) as bar:
        bar.at(1, "[/b] :smile: {c} \x1b[2J")
        assert drawn(capsys.readouterr().err) == ["[bold]a [/b] :smile: {c} \\x1b[2J"]


def test_bar_leaves_the_cursor_visible_and_the_streams_alone(capsys, monkeypatch) -> None:
    use_terminal(monkeypatch)
    monkeypatch.setenv("NO_COLOR", "1")
    streams = sys.stdout, sys.stderr
    with render.Progress("loading", 2) as bar:
        bar.at(1, "half")
        output = capsys.readouterr()
        assert (sys.stdout, sys.stderr) == streams and not output.out
    assert "\x1b[?25l" not in output.err
    assert "━" in output.err and not re.search(r"\x1b\[[\d;]+m", output.err)


def test_bar_is_erased_for_a_message_and_by_ctrl_c(clock, capsys, monkeypatch) -> None:
    use_terminal(monkeypatch)
    erase = "\r\x1b[K"
    with pytest.raises(KeyboardInterrupt), render.Progress("loading", 3) as bar:
        bar.at(1, "first")
        render.log("a message")
        assert capsys.readouterr().err.endswith(f"{erase}a message\n")
        clock.now_s += 1
        bar.at(2, "second")
        assert "second" in capsys.readouterr().err
        raise KeyboardInterrupt
    assert capsys.readouterr().err.endswith(erase)


@pytest.mark.parametrize("is_terminal", [False, True])
def test_progress_in_pipe_or_dumb_terminal_prints_occasional_lines(
    is_terminal, clock, capsys, monkeypatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    if is_terminal:
        use_terminal(monkeypatch, kind="dumb")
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


def test_table_aligns_wide_and_combining_characters() -> None:
    rows = [("東京都", "1"), ("e\u0301", "円")]
    assert render.table(("KEY", "SIZE"), rows, {1}) == [
        "KEY     SIZE",
        "東京都     1",
        "e\u0301         円",
    ]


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
