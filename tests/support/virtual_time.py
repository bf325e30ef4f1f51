"""Virtual time for blocking clients, which the simulator lacks."""

import asyncio
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_ray.client.blocking import background
from dynamo_ray.process import green, runtime
from tests.support.loopback import is_in_thread, run


class _SimulatedBackground(background.BackgroundLoop):
    """A background loop that is the simulated process's own loop, and so never ends."""

    may_lend = False  # a simulated connection has no socket

    @property
    def in_own_thread(self) -> bool:
        return not is_in_thread()

    def leave(self, user: background.User) -> None:
        self.users.discard(user)


def run_with_blocking_clients(scenario: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """Like `loopback.run`, but the scenario may use blocking clients in `asyncio.to_thread`."""
    process = background._Process()

    async def main() -> Any:
        with pytest.MonkeyPatch.context() as briefly:
            briefly.setattr(background.uvloop, "new_event_loop", asyncio.get_running_loop)
            briefly.setattr(green, "RealThread", lambda *_: SimpleNamespace(start=lambda: None))
            process.shared[False] = _SimulatedBackground(process, False)
        patch.setattr(green, "Completion", runtime.Event)
        return await scenario()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(background, "_here", lambda: process)
        return run(main())
