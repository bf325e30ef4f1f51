"""Heartbeats, by which other processes can tell that a resumed LangGraph run is still alive.

A graph that has paused for user input is resumed with `Command(resume=answer)`. The heartbeats keep
a second run from taking over with a different answer while the first is working. Safety does not
depend on timing: if a live run is mistaken for dead and replaced, its next write is refused.
"""

from collections.abc import Callable
from contextlib import suppress

from dynamo_ray.errors import DynamoError
from dynamo_ray.langgraph.threads.thread import Thread

INTERVAL_S, TIMEOUT_S = 1.0, 3.0


def start(thread: Thread, run_id: str, is_working: Callable[[], bool]) -> Callable[[], object]:
    """Write the run's heartbeats while `is_working()` is True. Return a function to stop them."""

    async def beat() -> None:
        if not is_working():
            stop()
            return
        with suppress(DynamoError):
            await thread.connection.put_many({thread.keys.heartbeat(run_id): b""}, TIMEOUT_S)

    stop = thread.connection.repeat(beat, INTERVAL_S)
    return stop


async def is_alive(thread: Thread, run_id: str) -> bool:
    """Wait for the run's next heartbeat, for up to TIMEOUT_S. Return whether it came."""
    connection, key = thread.connection, thread.keys.heartbeat(run_id)
    before = await connection.get(key)
    await connection.wait(key, before.version, TIMEOUT_S)
    after = await connection.get(key)
    return after.found and after.version != before.version
