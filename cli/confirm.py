"""Shows what a command would change, and asks the user for confirmation."""

import sys

from . import render, streams
from .exits import CommandError, Exit, UsageError
from .interrupts import immediate_interrupt
from .options import Change

UNCHANGED = "nothing was changed"


def confirmed(change: Change, plan: str) -> bool:
    """Print the plan and ask the user to confirm it. Return True to proceed, False for --dry-run.

    Does not ask with --yes. Raises CommandError if the user declines or stdin is not a terminal.
    """
    render.log(plan)
    if change.dry_run or change.yes:
        return not change.dry_run
    if sys.stdin is None or not sys.stdin.isatty():
        raise UsageError("cannot ask for confirmation without a terminal; add --yes")
    if streams.STDERR in streams.errors:  # nobody would see the question
        raise CommandError(Exit.FAILED, UNCHANGED)
    try:
        with immediate_interrupt():
            is_agreed = _answer("Do it? [y/N]: ")
    except KeyboardInterrupt as error:
        render.log()  # end the prompt's line
        raise CommandError(Exit.INTERRUPTED, f"interrupted; {UNCHANGED}") from error
    if not is_agreed:
        raise CommandError(Exit.FAILED, UNCHANGED)
    return True


def _answer(question: str) -> bool:
    while True:
        print(question, end="", file=sys.stderr, flush=True)  # programs may be reading stdout
        line = sys.stdin.readline()
        if not line:  # Ctrl-D
            render.log()
        answer = line.strip().lower()
        if answer in ("", "n", "no"):
            return False
        if answer in ("y", "yes"):
            return True
        render.log("please answer y or n")
