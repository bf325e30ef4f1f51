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
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any

from ..connect import connected
from ..options import Target

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

    from dynamo_ray.monitor.collecting import Collector
    from dynamo_ray.monitor.history import History

INTERVAL_S = 1.0
SIZE = ("COLUMNS", "LINES")
# Computing a rate takes two samples.
POLLS = 2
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
                await _print_once(collector, history)


async def _print_once(collector: Collector, history: History) -> None:
    for sample in range(POLLS):
        await asyncio.sleep(INTERVAL_S if sample else 0)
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


async def _poll(collector: Collector, history: History, draw: Callable[[], None]) -> None:
    loop = asyncio.get_running_loop()
    while True:
        begun = loop.time()
        history.add(await collector.poll())
        draw()
        await asyncio.sleep(max(0.0, begun + INTERVAL_S - loop.time()))


@contextmanager
def _full_screen(
    console: Console, history: History, ended: asyncio.Event
) -> Iterator[Callable[[], None]]:
    from rich.live import Live
    from rich.text import Text

    live, loop = Live(console=console, screen=True, auto_refresh=False), asyncio.get_running_loop()

    def draw() -> None:
        lines = _render(history, console.width, console.height, console.options.ascii_only)
        live.update(Text("\n").join(lines or [Text("Asking the members …")]), refresh=True)

    def suspend() -> None:
        live.stop()
        keyboard.restore()
        os.kill(os.getpid(), signal.SIGSTOP)
        keyboard.capture()
        live.start()
        draw()

    with _Keyboard(ended) as keyboard, live:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, ended.set)
        loop.add_signal_handler(signal.SIGWINCH, draw)
        loop.add_signal_handler(signal.SIGTSTP, suspend)
        draw()
        yield draw


class _Keyboard:
    def __init__(self, ended: asyncio.Event) -> None:
        self._ended = ended
        self._before: list[Any] = []

    def __enter__(self) -> _Keyboard:
        if sys.stdin.isatty():
            asyncio.get_running_loop().add_reader(sys.stdin.fileno(), self._read)
            self._before = termios.tcgetattr(sys.stdin.fileno())
            self.capture()
        return self

    def __exit__(self, *_: object) -> None:
        if self._before:
            asyncio.get_running_loop().remove_reader(sys.stdin.fileno())
            self.restore()

    def capture(self) -> None:
        if self._before:
            tty.setcbreak(sys.stdin.fileno())

    def restore(self) -> None:
        if self._before:
            termios.tcsetattr(sys.stdin.fileno(), termios.TCSADRAIN, self._before)

    def _read(self) -> None:
        if os.read(sys.stdin.fileno(), 64) in (b"q", b"Q", b"\x1b", b""):
            self._ended.set()


def _render(
    history: History, width: int, height: float = math.inf, ascii_only: bool = False
) -> list[Text]:
    from dynamo_ray.monitor.summary import chart_series, summary_of

    from .screen import SHOWN_S, render_screen

    summary = summary_of(history)
    if summary is None:
        return []
    columns = chart_series(history, summary.at - SHOWN_S)
    return render_screen(summary, columns, history.runs, width, height, ascii_only)
