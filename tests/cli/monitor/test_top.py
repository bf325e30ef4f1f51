"""Tests of `dynamo-ray top`: its layout at every size, and restoring the terminal."""

import contextlib
import fcntl
import os
import pty
import re
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Iterator

import pytest

from cli.monitor.screen import SHOWN_S, render_screen
from dynamo_ray.admin.status import NodeStatus
from dynamo_ray.monitor.history import History
from dynamo_ray.monitor.summary import chart_series, outdated, summary_of
from tests.cli.conftest import IN_A_PROCESS, ROOT, Command
from tests.monitor.samples import counts, node, sample
from tests.support.loopback import Threaded


def history_of(nodes: int, killed: str = "n2") -> History:
    """Return one minute of cluster history in which node `killed` is down for the last 30 s."""
    history = History()
    for second in range(60):
        these = [node(f"n{number + 1}") for number in range(nodes)]
        if second >= 30:
            these = [NodeStatus(killed, "down") if n.name == killed else n for n in these]
        metrics = {"c1": counts(50 * second)}
        history.add(sample(1000.0 + second, *these, metrics=metrics))
    return history


def lines_of(history: History, width: int, height: float, ascii_only: bool = False) -> list[str]:
    summary = summary_of(history)
    assert summary is not None
    columns = chart_series(history, summary.at - SHOWN_S)
    shown = render_screen(summary, columns, width, height, ascii_only)
    return [line.plain for line in shown]


@pytest.mark.extended
@pytest.mark.parametrize("nodes", [3, 30])
@pytest.mark.parametrize("width, height", [(60, 20), (80, 24), (120, 40), (250, 60)])
def test_top_fits_terminal_and_reports_down_node(nodes: int, width: int, height: int) -> None:
    shown = lines_of(history_of(nodes), width, height)
    assert len(shown) <= height and max(map(len, shown)) <= width
    assert "n2 is down; reads and writes go on." in " ".join(" ".join(shown).split())
    [row] = [line for line in shown if line.startswith("n2 ") and "╳" in line]
    assert row.split()[1] == "down" and "━" in row


def test_top_shows_an_estimated_key_count_with_a_tilde() -> None:
    history = History()
    nodes = node("n1", live_keys=7000, live_keys_estimated=True), node("n2", live_keys=8000)
    history.add(sample(1000.0, *nodes))
    shown = " ".join(lines_of(history, 120, 40))
    assert " ~7,000" in shown and " 8,000" in shown


def test_top_shows_a_node_with_weight_zero_as_drained() -> None:
    history = History()
    nodes = node("n1"), node("n2", weight=0, owned=0), node("n3", weight=0, owned=5)
    history.add(sample(1000.0, *nodes))
    states = [line.split()[1] for line in lines_of(history, 120, 40) if line[:2] in history.runs]
    assert states[:3] == ["up", "drained", "draining"]


@pytest.mark.extended
def test_top_in_tiny_terminal_keeps_summary_sentence() -> None:
    shown = lines_of(history_of(30), 40, 6)
    assert len(shown) <= 6 and max(map(len, shown)) <= 40
    assert "n2 is down; reads and writes go on." in shown[1]


@pytest.mark.extended
def test_top_lists_troubled_members_first() -> None:
    shown = lines_of(history_of(30, killed="n29"), 80, 24)
    head = next(place for place, line in enumerate(shown) if line.startswith("MEMBER"))
    assert shown[head + 1].startswith("n29")
    assert any(re.fullmatch(r"and \d+ more", line) for line in shown)


def test_top_shows_the_numbers_of_nodes_and_keys() -> None:
    history = History()
    history.add(sample(1000.0, *(node(f"n{at}", exact={"live_keys": 2}) for at in (1, 2, 3))))
    assert "  3 of 3 nodes up, 9 keys, 2 of them exact" in lines_of(history, 80, 24)


def test_top_shows_no_state_after_a_failed_poll() -> None:
    history = history_of(3, killed="")
    lines = render_screen(outdated(summary_of(history), "Why."), chart_series(history), 80)
    shown = [line.plain for line in lines]
    assert shown[1:3] == ["? The cluster's state is unknown.", "  Why."]
    assert " up" not in "".join(shown) and "/s" not in "".join(shown)


def test_top_lists_events_with_time() -> None:
    clock = time.strftime("%H:%M:%S", time.localtime(1030))
    assert f"{clock}  n2 does not answer any more" in lines_of(history_of(3), 80, 24)


def test_top_charts_only_the_time_since_it_began_to_poll() -> None:
    history = History()
    for second in range(31):
        history.add(sample(1000.0 + second, metrics={"c1": counts(50 * second)}))
    shown = lines_of(history, 120, 24)
    [requests] = [line for line in shown if line.startswith("attempts")]
    assert requests.endswith("█" * 30) and "30 s ago" in "".join(shown)


def test_top_uses_ascii_in_terminal_without_unicode() -> None:
    shown = "".join(lines_of(history_of(3), 80, 24, ascii_only=True))
    assert shown.isascii() and "XXXX" in shown


@pytest.mark.extended
def test_top_in_pipe_prints_once(dr: Command, carts: Threaded) -> None:
    for _ in range(10):  # a node that answers one poll late does not count as up
        done = dr("top")
        assert done.code == 0 and b"\x1b" not in done.out
        text = done.out.decode()
        is_well = "All is well" in text or "short of CPU time" in text
        if is_well and "5 of 5 nodes up" in text:
            break
    assert is_well and "5 of 5 nodes up" in text
    assert [line for line in text.splitlines() if line.startswith("n5 ")]


class Terminal:
    """Runs `dynamo-ray top` on a pseudo-terminal."""

    def __init__(self) -> None:
        self.screen, inside = pty.openpty()
        self.resize(80, 24)
        self.before = termios.tcgetattr(self.screen)
        code = IN_A_PROCESS.format(root=str(ROOT))
        self.process = subprocess.Popen(
            [sys.executable, "-c", code, "top"],
            stdin=inside,
            stdout=inside,
            stderr=inside,
            env={**os.environ, "TERM": "xterm", "COLUMNS": "80"},  # some shells export COLUMNS
            start_new_session=True,
        )
        os.close(inside)
        self.seen = b""

    def resize(self, width: int, height: int) -> None:
        fcntl.ioctl(self.screen, termios.TIOCSWINSZ, struct.pack("HHHH", height, width, 0, 0))

    def until(self, words: bytes) -> bytes:
        """Read the screen until `words` appear and return the new output. Fail after 100 s."""
        start, deadline = len(self.seen), time.monotonic() + 100
        while words not in self.seen[start:]:
            ready, _, _ = select.select([self.screen], [], [], deadline - time.monotonic())
            assert ready, self.seen[-3000:]
            self.seen += os.read(self.screen, 65536)
        return self.seen[start:]


@pytest.fixture
def terminal(carts: Threaded) -> Iterator[Terminal]:
    opened = Terminal()
    try:
        yield opened
    finally:
        with contextlib.suppress(ProcessLookupError):
            opened.process.kill()
        opened.process.wait()
        os.close(opened.screen)


@pytest.mark.slow
@pytest.mark.parametrize("ending", [b"q", signal.SIGINT, signal.SIGTERM])
def test_top_restores_terminal_on_exit(terminal: Terminal, ending: bytes | int) -> None:
    terminal.until(b"nodes up")
    assert termios.tcgetattr(terminal.screen) != terminal.before
    if isinstance(ending, bytes):
        os.write(terminal.screen, ending)
    else:
        terminal.process.send_signal(ending)
    terminal.until(b"\x1b[?1049l")  # leaves the alternate screen
    assert terminal.process.wait(60) == 0
    assert termios.tcgetattr(terminal.screen) == terminal.before


@pytest.mark.slow
def test_top_restores_terminal_while_suspended(terminal: Terminal) -> None:
    terminal.until(b"nodes up")
    terminal.process.send_signal(signal.SIGTSTP)
    terminal.until(b"\x1b[?1049l")
    _, state = os.waitpid(terminal.process.pid, os.WUNTRACED)
    assert os.WIFSTOPPED(state)
    assert termios.tcgetattr(terminal.screen) == terminal.before
    terminal.process.send_signal(signal.SIGCONT)
    terminal.until(b"nodes up")
    os.write(terminal.screen, b"q")
    assert terminal.process.wait(60) == 0


@pytest.mark.slow
def test_top_redraws_after_terminal_resize(terminal: Terminal) -> None:
    terminal.until(b"nodes up")
    terminal.resize(130, 30)
    terminal.process.send_signal(signal.SIGWINCH)
    assert b"MEMORY" in terminal.until(b"HINTS")
