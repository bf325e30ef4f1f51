"""Formats the command line's output: tables, colours, sizes and progress bars."""

import base64
import logging
import os
import shutil
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Self, TextIO

from dynamo_ray.monitor import formatting
from dynamo_ray.uris import masked_in

from .escaping import escaped, json_text
from .keys.object_text import object_text

STYLES = {"bold": "1", "dim": "2", "red": "31", "green": "32", "yellow": "33", "cyan": "36"}
CLEAR_SCREEN = "\x1b[H\x1b[2J"
ERASE_LINE = "\r\x1b[K"
BAR_EVERY_S = 0.1
LINE_EVERY_S = 5.0
TICK_S = 0.5
WINDOW_S = 30.0  # ignore older samples, which may reflect cold caches or a node that was down
MIN_ELAPSED_S = 2.0  # shorter tasks finish before the user could read an estimate
BAR_CELLS, MIN_CELLS = 30, 10
MAX_PADDED = 72  # a longer cell of a table widens only its own row

Rows = Sequence[Sequence[object]]
size, duration = formatting.size, formatting.duration
owes_json = False  # whether --json was given, and no JSON has been printed yet
arguments: Sequence[str] = ()  # of the running command


def masked_error(text: str) -> str:
    """Mask the secrets of the URIs among the command's arguments, which any error may quote."""
    for argument in arguments:
        text = masked_in(text, argument)
    return text


def uses_colour(stream: TextIO) -> bool:
    if os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return False
    return bool(os.environ.get("FORCE_COLOR")) or stream.isatty()


def styled(text: str, style: str, stream: TextIO | None = None) -> str:
    """Return `text` ready for `stream`: escaped, and in `style` if the stream uses colours."""
    stream = stream or sys.stdout
    if stream is sys.stderr or stream.isatty():
        text = text.encode(errors="backslashreplace").decode()  # a file's name may not be text
    text = escaped(text)
    return f"\x1b[{STYLES[style]}m{text}\x1b[0m" if style and uses_colour(stream) else text


def log(text: str = "", style: str = "") -> None:
    Progress.clear()
    print(styled(text, style, sys.stderr), file=sys.stderr, flush=True)


@contextmanager
def print_logs(logger_name: str) -> Iterator[None]:
    class Printer(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            log(record.getMessage(), "dim" if record.levelno < logging.WARNING else "yellow")

    logger, handler = logging.getLogger(logger_name), Printer()
    before = logger.level, logger.propagate
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.level, logger.propagate = before


def show(text: str = "", style: str = "") -> None:
    show_parts((text, style))


def show_parts(*parts: tuple[str, str]) -> None:
    """Print one line that consists of several texts, each with its style."""
    print("".join(styled(text, style) for text, style in parts))


def show_value(value: bytes) -> None:
    """Print a stored value: as readable text to a terminal, and as raw bytes to a pipe or file."""
    if not sys.stdout.isatty():
        sys.stdout.flush()
        sys.stdout.buffer.write(value)
        sys.stdout.buffer.flush()
        return
    if text := object_text(value, shutil.get_terminal_size().columns):
        print(escaped(text), flush=True)
        log('note: decoded with the codec "objects"; redirect the output for the bytes', "dim")
        return
    text = escaped(value.decode(errors="backslashreplace"))
    print(text, end="" if text.endswith("\n") else "\n", flush=True)
    if text.encode() != value:
        log("note: unprintable bytes are escaped; redirect the output for the exact value", "dim")


def warn(text: str) -> None:
    show(f"! {text}", "yellow")


def show_json(value: Any, *, pretty: bool = True) -> None:
    global owes_json
    owes_json = False
    show(json_text(value, 1 if pretty else None))


def show_result(schema: str, /, **fields: Any) -> None:
    """Print a command's result as a JSON object, with a versioned `schema` such as "load/1"."""
    show_json({"schema": f"dynamo_ray.{schema}", **fields})


def table(
    heads: Sequence[str], rows: Rows, right: Container[int], spare: Sequence[int] = ()
) -> list[str]:
    """Format a table as aligned lines of text, header first.

    `right` holds the indexes of right-aligned columns. `spare` holds the indexes of optional
    columns, which are dropped one by one while the table is too wide for the terminal.
    """
    every = [[escaped(str(cell)) for cell in row] for row in (heads, *rows)]
    widths = {
        at: max(
            _width(row[at]) for row in every if row is every[0] or _width(row[at]) <= MAX_PADDED
        )
        for at in range(len(heads))
    }

    def aligned(row: list[str]) -> str:
        gaps = {at: " " * (width - _width(row[at])) for at, width in widths.items()}
        cells = (gap + row[at] if at in right else row[at] + gap for at, gap in gaps.items())
        return "  ".join(cells).rstrip()

    for column in spare if sys.stdout.isatty() else ():
        if max(_width(aligned(row)) for row in every) > shutil.get_terminal_size().columns:
            del widths[column]
    return [aligned(row) for row in every]


def _width(text: str) -> int:
    """Return how many cells of a terminal `text` takes."""
    if text.isascii():  # most tables then do without importing rich
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def show_table(
    heads: Sequence[str],
    rows: Rows,
    right: Container[int] = (),
    spare: Sequence[int] = (),
    show: Callable[..., None] = show,
) -> None:
    head, *lines = table(heads, rows, right, spare)
    show(head, "dim")
    for line in lines:
        show(line)


def as_text(value: bytes) -> dict[str, str]:
    try:
        return {"utf8": value.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(value).decode()}


def named(name: str, value: bytes) -> dict[str, str]:
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(value).decode()}


def quoted(key: str) -> str:
    try:
        key.encode()
    except UnicodeEncodeError:
        return f"'{key.encode(errors='surrogateescape').decode(errors='backslashreplace')}'"
    return repr(key)


def preview(value: bytes, width: int = 60) -> str:
    text = value[: width * 4].decode(errors="backslashreplace")
    line = "".join(c if c.isprintable() else " " for c in text)
    return line if len(line) <= width and len(value) <= width * 4 else line[: width - 1] + "…"


def value_preview(value: bytes, width: int = 60) -> str:
    """Return the beginning of a stored value as one readable line."""
    return preview(object_text(value).encode() or value, width)


def seconds_left(
    samples: deque[tuple[float, float]], total: float, done: float, now_s: float
) -> float | None:
    """Estimate a task's remaining seconds from its recent speed, or return None if unknown.

    `samples` holds earlier (time, amount done) pairs. This call appends (`now_s`, `done`).
    Unlike the estimate of `rich.progress`, this one grows while a task stands still.
    """
    if done < samples[-1][1]:  # the task began again, or has more to do than expected
        samples.clear()
    samples.append((now_s, done))
    while len(samples) > 2 and samples[1][0] <= now_s - WINDOW_S:
        samples.popleft()
    passed_s, moved = now_s - samples[0][0], done - samples[0][1]
    if passed_s < MIN_ELAPSED_S or moved <= 0:
        return None
    return max(0.0, total - done) * passed_s / moved


class Progress:
    """Reports progress on stderr, as a bar or as plain lines. `total` is 0 if it is unknown."""

    _drawn = False

    def __init__(self, label: str, total: float) -> None:
        self._label = label
        self._total = total
        self._is_tty = sys.stderr.isatty() and os.environ.get("TERM") not in ("dumb", "unknown")
        self._started = time.monotonic()
        self._next = self._started + (0 if self._is_tty else LINE_EVERY_S)
        self._seen = deque([(self._started, 0.0)])
        self._cells = BAR_CELLS

    def at(self, done: float, text: str) -> None:
        """Show the amount `done` and `text`, unless the progress was shown only a moment ago."""
        time_now = time.monotonic()
        if time_now < self._next:
            return
        self._next = time_now + (BAR_EVERY_S if self._is_tty else LINE_EVERY_S)
        if 0 < done < self._total:
            left_s = seconds_left(self._seen, self._total, done, time_now)
            text = text if left_s is None else f"{duration(left_s)} left, {text}"
        share = min(1.0, done / self._total) if self._total else None
        if self._is_tty:
            self._draw(share, text)
        else:
            log(f"{self._label}: {'' if share is None else f'{share:4.0%} '}{text}")

    def _draw(self, share: float | None, text: str) -> None:
        # rich's live display would hide the cursor, which a signal then leaves hidden.
        from rich.console import Console
        from rich.progress_bar import ProgressBar
        from rich.table import Column, Table
        from rich.text import Text

        console, parts = Console(stderr=True), list[Text | ProgressBar]([Text(self._label)])
        if share is not None:
            text = f"{share:4.0%} {text}"
            # The bar only shrinks: a bar that changes its length with each digit is hard to read.
            room = console.width - len(f"{self._label}  {text} ")
            self._cells = max(MIN_CELLS, min(self._cells, room))
            parts.append(ProgressBar(1, share, self._cells, complete_style="green"))
        line = Table.grid(*(Column(no_wrap=True) for _ in parts), padding=(0, 1))
        line.add_row(*parts, Text(escaped(text), no_wrap=True, overflow="crop"))
        with console.capture() as drawn:
            console.print(line, width=console.width - 1)
        print(ERASE_LINE + drawn.get().rstrip(), end="", file=sys.stderr, flush=True)
        Progress._drawn = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()

    @classmethod
    def clear(cls) -> None:
        if cls._drawn:
            print(ERASE_LINE, end="", file=sys.stderr, flush=True)
            cls._drawn = False

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._started


@contextmanager
def elapsed_timer(label: str) -> Iterator[None]:
    """Show `label` and the elapsed time on stderr while the block runs."""
    is_done = threading.Event()

    def tick() -> None:
        while not is_done.wait(TICK_S):
            progress.at(0, f"for {progress.seconds:.0f} s")

    ticker = threading.Thread(target=tick, daemon=True)
    with Progress(label, 0) as progress:
        ticker.start()
        try:
            yield
        finally:
            is_done.set()
            ticker.join()
