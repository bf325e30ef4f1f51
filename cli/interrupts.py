"""Context managers that control how Ctrl-C and termination signals are handled."""

import os
import signal
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any

INTERRUPTED = 130  # Exit.INTERRUPTED, needed before exits.py is imported


@contextmanager
def silent_interrupt() -> Iterator[None]:
    """Within the block, make Ctrl-C exit the process immediately and silently.

    Use this around imports, where a KeyboardInterrupt would print a traceback or be swallowed.
    """
    with ExitStack() as stack:
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:  # not in a background job
            with suppress(ValueError):  # only the main thread may set signal handlers
                stack.enter_context(_handled(lambda *_: os._exit(INTERRUPTED), signal.SIGINT))
        yield


@contextmanager
def _handled(handler: Any, *signums: signal.Signals) -> Iterator[None]:
    before = {signum: signal.signal(signum, handler) for signum in signums}
    try:
        yield
    finally:
        for signum, previous in before.items():
            signal.signal(signum, previous)


def signals_interrupt() -> AbstractContextManager[None]:
    """Within the block, turn SIGTERM and SIGHUP into KeyboardInterrupt, so that cleanup runs."""
    return _handled(signal.default_int_handler, signal.SIGTERM, signal.SIGHUP)


def signals_ignored() -> AbstractContextManager[None]:
    return _handled(signal.SIG_IGN, signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def immediate_interrupt() -> AbstractContextManager[None]:
    """Within the block, make Ctrl-C raise KeyboardInterrupt immediately, even in a coroutine.

    asyncio only cancels a coroutine at its next await, which a blocking prompt never reaches.
    """
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # background jobs must keep ignoring it
        return nullcontext()
    return _handled(signal.default_int_handler, signal.SIGINT)
