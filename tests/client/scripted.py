"""An AsyncClient whose session gives scripted replies."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from dynamo_ray.core.messages.messages import ClientClocks, GetDone
from dynamo_ray.core.settings import Limits, Settings
from tests.support.fake_sessions import FakeSession
from tests.support.loopback import run

TICKET, READ_CONTEXT = b"t" * 16, b"what was read"


def clocks_for(read):
    return GetDone([TICKET] * len(read.keys), [READ_CONTEXT] * len(read.keys), False)


class ScriptedSession(FakeSession):
    """A fake session that answers each request at once with `answer(request)`.

    Reads of clocks are answered by `answer_read`, and recorded in `reads`.
    """

    def __init__(self, answer: Callable[[Any], Any], **limits: int) -> None:
        super().__init__(Settings(limits=Limits(**limits)))
        self.asked: list[Any] = []
        self.reads: list[Any] = []
        self.answer_read = clocks_for
        self._answer = answer

    def ask(
        self, message: Any, timeout_s: float, on_answer: Callable[[Any], None], *_: Any
    ) -> None:
        is_read = isinstance(message, ClientClocks)
        (self.reads if is_read else self.asked).append(message)
        on_answer((self.answer_read if is_read else self._answer)(message))

    @property
    def sizes(self) -> list[int]:
        sizes = [len(message.keys) for message in self.asked]
        self.asked.clear()
        return sizes


def run_scenario(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    run(scenario(), 10)


either_clock = pytest.mark.parametrize("clock", ["monotonic", "wall"])


def pass_time(clock, seconds):
    """Move one clock of the simulated process, as if it had been stopped or suspended."""
    process = asyncio.get_running_loop()
    setattr(process, f"{clock}_offset_s", getattr(process, f"{clock}_offset_s") + seconds)
