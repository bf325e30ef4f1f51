"""Shields a function call from Ctrl-C and other exceptions raised by signal handlers."""

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread


def uninterrupted[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `work` in a thread and return its result, deferring Ctrl-C until it has finished."""
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(work(*args, **kwargs))
        except BaseException as error:
            result.set_exception(error)

    thread, interruption = Thread(target=run), None
    try:
        thread.start()
    except BaseException as error:
        interruption = error
    # An interrupted `Thread.join` can mark a running thread as stopped, so wait for the result.
    while thread.is_alive() and not result.done():
        try:
            result.exception()
        except BaseException as error:
            interruption = error
    if interruption is not None:
        raise interruption
    return result.result()
