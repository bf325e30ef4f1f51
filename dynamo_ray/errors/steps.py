"""Makes the error of an operation of several steps say which of them have taken effect.

The operation runs in `reported`, and the code that makes a lasting change calls `note`. An error
after such a change then lists the steps, and no longer says that nothing was applied.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

from dynamo_ray.errors import DynamoError, parts_of, reword

SHOWN_NAMES = 8
# The names of what each step was done to, in the order of the steps.
_done: ContextVar[dict[str, list[str]] | None] = ContextVar("steps", default=None)


def note(step: str, *names: str) -> None:
    """Record that a step has taken effect, as in `note("restarted", "n1")`.

    A repeated step is listed once, with all its names. Outside of `reported`, this does nothing.
    """
    if (done := _done.get()) is not None:
        done.setdefault(step, []).extend(names)


@contextmanager
def reported() -> Iterator[None]:
    """Add the steps that were noted in the block to its error. Only the outermost block does so."""
    if _done.get() is not None:
        yield
        return
    done: dict[str, list[str]] = {}
    _done.set(done)
    try:
        yield
    except Exception as error:
        if done and (isinstance(error, DynamoError) or type(error) is TimeoutError):
            happened, advice = parts_of(error)
            reword(error, f"{happened}; {_listed(done)}", advice)
        elif done:  # other errors may not show their arguments
            error.add_note(_listed(done))
        raise
    finally:
        _done.set(None)


def _listed(done: Mapping[str, Sequence[str]]) -> str:
    steps = (f"{step} {_names([*dict.fromkeys(names)])}".strip() for step, names in done.items())
    return f"already done: {', then '.join(steps)}"


def _names(names: Sequence[str]) -> str:
    more = len(names) - SHOWN_NAMES
    return ", ".join(names[:SHOWN_NAMES]) + (f" and {more:,} more" if more > 0 else "")
