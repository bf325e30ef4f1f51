"""The `top` command, which shows a cluster's state in the terminal and refreshes it each second."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import sys
import termios
import tty
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING

from dynamo_ray.errors import ClusterNotFoundError

from ..connect import connected
from ..options import Target

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

    from dynamo_ray.monitor.collecting import Collector
    from dynamo_ray.monitor.history import History

MAX_MISSED = 5  # polls in a row that a slow or reopened forwarded port may cost
INTERVAL_S = 1.0
SIZE = ("COLUMNS", "LINES")
PLAIN_WIDTH = 100


async def top(target: Target) -> None:
    """Monitor a cluster's requests, members and events in the terminal. Press q to quit."""
    from dynamo_ray.monitor.collecting import Collector
    from dynamo_ray.monitor.history import History

    history = History()
    async with connected(target, members_only=True) as connection:
        with closing(Collector(connection.client.session, connection.credentials)) as collector:
            if sys.stdout.isatty():
                await _monitor(collector, history)
            else:
                history.add(await collector.poll())
                await asyncio.sleep(INTERVAL_S)  # computing a rate takes two samples
                history.add(await collector.poll())
                for text in _render(history, PLAIN_WIDTH):
                    print(text.plain)


async def _monitor(collector: Collector, history: History) -> None:
    from rich.console import Console

    # Ignore $COLUMNS and $LINES, which become outdated when the terminal is resized.
    environ = {name: value for name, value in os.environ.items() if name not in SIZE}
    console, ended = Console(highlight=False, _environ=environ), asyncio.Event()
    with _full_screen(console, history, ended) as draw:
        polling = asyncio.ensure_future(_poll(collector, history, draw))
        waiting = asyncio.ensure_future(ended.wait())
        await asyncio.wait({polling, waiting}, return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        if polling.done():
            polling.result()
        polling.cancel()


async def _poll(collector: Collector, history: History, draw: Callable[[str], None]) -> None:
    loop, missed = asyncio.get_running_loop(), 0
    while True:
        begun = loop.time()
        try:
            history.add(await collector.poll())
            missed, problem = 0, ""
        except ClusterNotFoundError as error:
            if (missed := missed + 1) > MAX_MISSED:
                raise
            problem = str(error)
        draw(problem)
        await asyncio.sleep(max(0.0, begun + INTERVAL_S - loop.time()))


@contextmanager
def _full_screen(
    console: Console, history: History, ended: asyncio.Event
) -> Iterator[Callable[[str], None]]:
    from rich.live import Live
    from rich.text import Text

    live, loop = Live(console=console, screen=True, auto_refresh=False), asyncio.get_running_loop()

    problem = ""  # why the last poll failed

    def update(found: str) -> None:
        nonlocal problem
        problem = found
        draw()

    def draw() -> None:
        size = console.width, console.height
        lines = _render(history, *size, console.options.ascii_only, problem)
        live.update(Text("\n").join(lines or [Text("Asking the members …")]), refresh=True)

    def take_terminal() -> None:
        terminal.enter_context(_keyboard(ended))
        terminal.enter_context(live)
        draw()

    def suspend() -> None:
        terminal.close()
        os.kill(os.getpid(), signal.SIGSTOP)
        take_terminal()

    with ExitStack() as terminal:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, ended.set)
        loop.add_signal_handler(signal.SIGWINCH, draw)
        loop.add_signal_handler(signal.SIGTSTP, suspend)
        take_terminal()
        yield update


@contextmanager
def _keyboard(ended: asyncio.Event) -> Iterator[None]:
    """Within the block, read single key presses, and set `ended` for q, Escape or end of input."""
    if not sys.stdin.isatty():
        yield
        return

    def read() -> None:
        if os.read(stdin, 64) in (b"q", b"Q", b"\x1b", b""):
            ended.set()

    stdin, loop = sys.stdin.fileno(), asyncio.get_running_loop()
    before = termios.tcgetattr(stdin)
    loop.add_reader(stdin, read)
    tty.setcbreak(stdin)
    try:
        yield
    finally:
        loop.remove_reader(stdin)
        termios.tcsetattr(stdin, termios.TCSADRAIN, before)


def _render(
    history: History,
    width: int,
    height: float = math.inf,
    ascii_only: bool = False,
    problem: str = "",
) -> list[Text]:
    from dynamo_ray.monitor.summary import chart_series, outdated, summary_of

    from .screen import SHOWN_S, render_screen

    summary = summary_of(history)
    if summary is None:
        return []
    columns = chart_series(history, summary.at - SHOWN_S)
    shown = outdated(summary, f"The last poll failed: {problem}.") if problem else summary
    return render_screen(shown, columns, width, height, ascii_only)
