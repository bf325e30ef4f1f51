"""Ends a node's or coordinator's process when an assertion in `dynamo_ray.core` fails.

The failed step logs and acknowledges nothing, but may leave memory half updated. Exiting at once
keeps that data out of replies. The member restarts, and a storage node recovers from its log.

This applies only to an event loop that belongs to a member's actor. A coordinator inside a user's
program holds no data, and only logs or raises the error.
"""

import asyncio
from traceback import format_exception, walk_tb
from typing import Any

from dynamo_ray.process import runtime


def enable_fail_stop(loop: asyncio.AbstractEventLoop) -> None:
    loop.set_exception_handler(_on_unhandled)


def stop_if_invariant_failed(error: BaseException | None) -> None:
    """End the process if the caught `error` is an assertion that failed in `dynamo_ray.core`."""
    if not isinstance(error, AssertionError):
        return
    modules = [frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__)]
    is_from_core = bool(modules) and modules[-1].startswith("dynamo_ray.core.")
    if is_from_core and asyncio.get_running_loop().get_exception_handler() is _on_unhandled:
        runtime.end_process(
            "".join(format_exception(error))
            + "internal error: an invariant does not hold, so this member stops to protect the"
            " data; please report this traceback"
        )


def _on_unhandled(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    stop_if_invariant_failed(context.get("exception"))
    loop.default_exception_handler(context)
