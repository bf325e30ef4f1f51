"""Tests of the confirmation prompt, on a pseudo-terminal."""

import os
import pty
import signal
import subprocess
import sys
from functools import partial

import pytest

from tests.cli.conftest import ROOT, Command

pytestmark = pytest.mark.extended

# `backup restore` prompts inside a coroutine, where asyncio has its own signal handlers. `data
# repair` prompts outside one.
ASKS = """
import sys; sys.path.insert(0, {root!r})
from cli import options, registration
from cli.confirm import confirmed
import typer
app = typer.Typer(add_completion=False)

@lambda function: registration.command(app, function, "plain")
def plain(change: options.Change) -> None:
    print("confirmed" if confirmed(change, "the plan") else "dry")

@lambda function: registration.command(app, function, "async")
async def in_a_coroutine(change: options.Change) -> None:
    print("confirmed" if confirmed(change, "the plan") else "dry")

from cli import main
main._application = lambda *typed: app
main.run()
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "async"])
@pytest.mark.parametrize(
    "typed, code, out, said",
    [
        ("y\n", 0, "confirmed\n", ""),
        ("YES\n", 0, "confirmed\n", ""),
        ("what?\ny\n", 0, "confirmed\n", "please answer y or n"),
        ("n\n", 1, "", "error: nothing was changed"),
        ("\n", 1, "", "error: nothing was changed"),
        ("\x04", 1, "", "error: nothing was changed"),
        ("\x03", 130, "", "interrupted; nothing was changed"),
    ],
    ids=["y", "YES", "what", "n", "enter", "ctrl-d", "ctrl-c"],
)
def test_confirmation_prompt_goes_to_stderr_and_the_answer_sets_the_exit_code(
    kind: str, typed: str, code: int, out: str, said: str
) -> None:
    ours, theirs = pty.openpty()
    child = subprocess.Popen(
        [sys.executable, "-c", ASKS.format(root=str(ROOT)), kind],
        stdin=theirs,
        stdout=subprocess.PIPE,  # the prompt must not go to stdout
        stderr=subprocess.PIPE,
        start_new_session=True,
        preexec_fn=partial(_take_terminal, theirs),
    )
    os.close(theirs)
    assert child.stderr is not None
    shown = b""
    while not shown.endswith(b"[y/N]: "):  # a terminal discards input typed too early
        shown += (more := os.read(child.stderr.fileno(), 1000))
        assert more, shown
    os.write(ours, typed.encode())
    answer, rest = child.communicate(timeout=280)
    os.close(ours)
    assert (child.returncode, answer.decode()) == (code, out)
    assert shown == b"the plan\nDo it? [y/N]: "
    assert said in rest.decode() and rest.count(b"error") <= 1


def _take_terminal(terminal: int) -> None:
    """Make `terminal` the controlling terminal, so that Ctrl-C on it interrupts this process."""
    import fcntl
    import termios

    fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
    signal.signal(signal.SIGINT, signal.default_int_handler)


def test_confirmation_without_terminal_requires_yes_option(dr_in_a_process: Command) -> None:
    done = dr_in_a_process("plain", code=ASKS)
    assert done.code == 2 and done.out == b""
    assert done.err.splitlines() == [
        "the plan",
        "error: cannot ask for confirmation without a terminal; add --yes",
    ]
